//! Transactions that no honest node sends: whoever receives one must find out for itself.

use std::sync::Arc;

use quorate_cash::{CashContract, IssuanceReference, Token, cash};
use quorate_identity::{KeyPair, Party, SecureHash, SignatureScheme};
use quorate_ledger::limits::MAX_SIGNATURES;
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{
    Command, Contract, ContractRef, SignedTransaction, StateRef, TimeWindow, Timestamp,
    TransactionBuilder, TransactionState, sign_transaction,
};
use quorate_rpc::ErrorCode;
use serde_json::json;

use crate::world::*;

#[tokio::test(flavor = "multi_thread")]
async fn forged_transactions_are_refused_and_leave_no_trace() {
    let judge = plan("OtherNotary").with("notary { validating = true }");
    let mut plans = three();
    plans.push(judge);
    let world = World::new(plans).await;
    let [a, b, notary, judge] = world
        .start_all(["PartyA", "PartyB", "Notary", "OtherNotary"])
        .await;
    let (client_a, client_b) = (a.client().await, b.client().await);
    let victim = client_b.party_from_name(&name("PartyB")).await.unwrap();
    let victim = victim.unwrap();
    let guard = client_b.notary_identities().await.unwrap().remove(0);
    let key = KeyPair::generate(SignatureScheme::Ed25519);
    let forger = Party::new(name("Forger"), key.public().clone());

    let token = |issuer: &Party| Token {
        currency: "GBP".parse().unwrap(),
        issuer: issuer.clone(),
        reference: IssuanceReference::default(),
    };
    let coin = |issuer: &Party, owner: &Party, quantity: i64| {
        let cash = token(issuer).held_by(owner, quantity);
        TransactionState::new(&cash, CashContract.code(), guard.clone())
    };
    // Whoever should sign, only the forger does.
    let signed = |builder: TransactionBuilder| {
        let wire = builder.build([7; 32]).unwrap();
        SignedTransaction::unsigned(wire).sign(&key).unwrap()
    };
    let made = |state: TransactionState, command: Command| {
        let builder = TransactionBuilder::new(guard.clone());
        signed(builder.add_output(state).add_command(command))
    };
    let spent = |coins: StateRef, state: TransactionState| {
        let builder = TransactionBuilder::new(guard.clone()).add_input(coins);
        let command = cash::moved([forger.owning_key.clone()]);
        signed(builder.add_output(state).add_command(command))
    };

    // The forger's own money is as good as any, but the notary has never heard that it was moved.
    let own = made(coin(&forger, &forger, 100), cash::issue(&token(&forger)));
    let own_coin = StateRef::new(own.id(), 0);
    let moved = spent(own_coin, coin(&forger, &forger, 100));
    let moved_coin = StateRef::new(moved.id(), 0);
    let not_notarised = format!("transaction {} lacks the signatures", moved.id());

    let signed_otherwise =
        SignedTransaction::new(Arc::clone(own.wire()), moved.signatures().to_vec()).unwrap();
    let debt = coin(&victim, &victim, 100);
    let debtor_signs = cash::issue(&token(&victim));
    let forger_signs = Command {
        signers: vec![forger.owning_key.clone()],
        ..debtor_signs.clone()
    };
    let notarys_gift = coin(&guard, &victim, 100);
    let notary_signs = cash::issue(&token(&guard));
    let nowhere = StateRef::new(own.id(), 1);
    let gift = coin(&forger, &victim, 100);
    let paper = TransactionState {
        contract: ContractRef {
            name: "forger.Paper".to_owned(),
            code: SecureHash::ZERO,
        },
        ..gift.clone()
    };
    // Money whose notary is the forger, under another key: nobody else knows how often it is spent.
    let own_notary = KeyPair::generate(SignatureScheme::Ed25519);
    let own_notary = Party::new(forger.name.clone(), own_notary.public().clone());
    let under_forger = |state: TransactionState| TransactionState {
        notary: own_notary.clone(),
        ..state
    };
    let unguarded = signed(
        TransactionBuilder::new(own_notary.clone())
            .add_output(under_forger(coin(&forger, &forger, 100)))
            .add_command(cash::issue(&token(&forger))),
    );
    let spent_at_will = signed(
        TransactionBuilder::new(own_notary.clone())
            .add_input(StateRef::new(unguarded.id(), 0))
            .add_output(under_forger(gift.clone()))
            .add_command(cash::moved([forger.owning_key.clone()])),
    );
    // Its attachment has to be there before it can be judged.
    let file = client_a.upload_attachment(b"a file").await.unwrap();
    let with_file = signed(
        TransactionBuilder::new(guard.clone())
            .add_output(debt.clone())
            .add_command(debtor_signs.clone())
            .add_attachment(file),
    );
    for (forged, reason) in [
        (with_file, "lacks the signatures"),
        (spent_at_will, "is no notary of the network"),
        (signed_otherwise, "carries a bad signature"),
        (made(debt.clone(), debtor_signs), "lacks the signatures"),
        (made(notarys_gift, notary_signs), "lacks the signatures"),
        (made(debt, forger_signs.clone()), "the issuer must sign"),
        (
            spent(own_coin, coin(&forger, &victim, 101)),
            "neither create nor destroy cash",
        ),
        (spent(nowhere, gift.clone()), "unknown states"),
        (made(paper, forger_signs), "forger.Paper is unknown here"),
        (spent(moved_coin, gift), not_notarised.as_str()),
    ] {
        let offer = json!({
            "peer": victim.name,
            "history": [own, moved, unguarded],
            "transaction": forged,
        });
        let refused = run(&client_a, "test.Offer", offer).await;
        let error = refused.expect_err(reason).to_string();
        assert!(error.contains(reason), "not '{reason}': {error}");
        for sent in [&own, &moved, &unguarded, &forged] {
            let unknown = client_b.transaction(sent.id()).await.unwrap_err();
            assert_eq!(unknown.code(), Some(ErrorCode::NotFound), "{reason}");
        }
    }

    // Money in the name of the notary's node: the time window makes the notary sign. Nobody can build that, so the issuer's key
    // takes the place of the forger's in the bytes.
    let command = Command {
        signers: vec![forger.owning_key.clone()],
        ..cash::issue(&token(&guard))
    };
    let issue_by_notary = signed(
        TransactionBuilder::new(guard.clone())
            .add_output(coin(&guard, &victim, 100))
            .add_command(command)
            .time_window(TimeWindow::from_time(Timestamp::EPOCH)),
    );
    let mut bytes = issue_by_notary.encode();
    let [signer, notary_key] =
        [&forger, &guard].map(|party| borsh::to_vec(&party.owning_key).unwrap());
    let at = bytes.windows(signer.len()).position(|part| part == signer);
    let at = at.unwrap();
    bytes[at..at + signer.len()].copy_from_slice(&notary_key);
    let offer = json!({ "peer": victim.name, "transaction": bytes });
    let refused = run(&client_a, "test.Smuggle", offer).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("is no consent"), "{error}");
    assert!(!client_b.attachment_exists(file).await.unwrap());
    let everything = VaultQuery::new(Criteria::All);
    assert_eq!(client_b.vault_query(&everything).await.unwrap().total, 0);

    // One of those who were offered a transaction passes it on with as many signatures as it can have. The notary's finds a
    // place all the same.
    let gift = signed(
        TransactionBuilder::new(guard.clone())
            .add_output(coin(&forger, &victim, 100))
            .add_command(cash::issue(&token(&forger)))
            .time_window(TimeWindow::from_time(Timestamp::EPOCH)),
    );
    let strangers = (1..MAX_SIGNATURES).map(|_| {
        let stranger = KeyPair::generate(SignatureScheme::Ed25519);
        sign_transaction(&stranger, &gift.id())
    });
    let crowded = gift.with_signatures(strangers).unwrap();
    let offer = json!({ "peer": victim.name, "history": [], "transaction": crowded });
    run(&client_a, "test.Offer", offer).await.unwrap();
    let gift = json!({ "peer": victim.name, "transaction": gift });
    run(&client_a, "test.Finish", gift).await.unwrap();
    eventually("the gift has arrived", || async {
        balance(&client_b).await == 100
    })
    .await;

    // A coin that went to a false notary and came back as two, which a validating notary does not believe either.
    let issued = issue(&client_a, "10").await;
    let coin = json!({ "state": StateRef::new(issued, 0), "notary": name("OtherNotary") });
    let coins = run(&client_a, "test.Counterfeit", coin).await.unwrap();
    let coins: Vec<SignedTransaction> = serde_json::from_value(coins).unwrap();
    assert_eq!(coins.len(), 2);
    for coin in coins {
        let offer = json!({ "peer": victim.name, "history": [], "transaction": coin });
        let spending = json!({ "states": [StateRef::new(coin.id(), 0)] });
        for (flow, arguments) in [("test.Offer", offer), ("test.SpendAgain", spending)] {
            let refused = run(&client_a, flow, arguments).await;
            let error = refused.expect_err(flow).to_string();
            assert!(
                error.contains("is no notary of the network"),
                "{flow}: {error}"
            );
        }
    }

    // The two go on dealing with each other.
    issue(&client_a, "10").await;
    pay(&client_a, "4", "PartyB").await.unwrap();
    eventually("the money has arrived", || async {
        balance(&client_b).await == 500
    })
    .await;
    for node in [a, b, notary, judge] {
        node.stop().await;
    }
}
