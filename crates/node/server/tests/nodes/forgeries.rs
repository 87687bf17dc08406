//! Tests that a node verifies received transactions itself and rejects forgeries.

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
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::world::*;

#[tokio::test(flavor = "multi_thread")]
async fn forged_transactions_are_rejected_and_not_stored() {
    let validating_notary = node_spec("OtherNotary").with("notary { validating = true }");
    let mut plans = two_parties_and_notary();
    plans.push(validating_notary);
    let world = TestNetwork::new(plans).await;
    let [a, b, notary, validating_notary] =
        world.start_all(["PartyA", "PartyB", "Notary", "OtherNotary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let victim = client_b.party_from_name(name("PartyB")).await.unwrap();
    let victim = victim.unwrap();
    let notary_party = client_b.notary_identities().await.unwrap().remove(0);
    let key = KeyPair::generate(SignatureScheme::Ed25519);
    let forger = Party::new(name("Forger"), key.public().clone());

    let token = |issuer: &Party| Token {
        unit: "GBP".parse().unwrap(),
        issuer: issuer.clone(),
        reference: IssuanceReference::default(),
    };
    let coin = |issuer: &Party, owner: &Party, quantity: i64| {
        let cash = token(issuer).held_by(owner, quantity);
        TransactionState::new(&cash, CashContract.code(), notary_party.clone())
    };
    // Only the forger signs, regardless of the required signers.
    let signed = |builder: TransactionBuilder| {
        let wire = builder.build([7; 32]).unwrap();
        SignedTransaction::unsigned(wire).sign(&key).unwrap()
    };
    let issuance = |state: TransactionState, command: Command| {
        let builder = TransactionBuilder::new(notary_party.clone());
        signed(builder.add_output(state).add_command(command))
    };
    let spend = |coins: StateRef, state: TransactionState| {
        let builder = TransactionBuilder::new(notary_party.clone()).add_input(coins);
        let command = cash::move_command([forger.owning_key.clone()]);
        signed(builder.add_output(state).add_command(command))
    };

    // The forger's own issuance is valid, but the move was never notarised.
    let own = issuance(coin(&forger, &forger, 100), token(&forger).issue_command());
    let own_coin = StateRef::new(own.id(), 0);
    let moved = spend(own_coin, coin(&forger, &forger, 100));
    let moved_coin = StateRef::new(moved.id(), 0);
    let not_notarised = format!("transaction {} lacks the signatures", moved.id());

    let wrongly_signed =
        SignedTransaction::new(Arc::clone(own.wire()), moved.signatures().to_vec()).unwrap();
    let debt = coin(&victim, &victim, 100);
    let debtor_signs = token(&victim).issue_command();
    let forger_signs = Command { signers: vec![forger.owning_key.clone()], ..debtor_signs.clone() };
    let notarys_gift = coin(&notary_party, &victim, 100);
    let notary_signs = token(&notary_party).issue_command();
    let missing_state = StateRef::new(own.id(), 1);
    let gift = coin(&forger, &victim, 100);
    let imitation = TransactionState {
        contract: ContractRef { name: "forger.Paper".to_owned(), code: SecureHash::ZERO },
        ..gift.clone()
    };
    // Cash whose notary is the forger under a second key, so the forger could spend it any number
    // of times.
    let own_notary = KeyPair::generate(SignatureScheme::Ed25519);
    let own_notary = Party::new(forger.name.clone(), own_notary.public().clone());
    let under_forger =
        |state: TransactionState| TransactionState { notary: own_notary.clone(), ..state };
    let forger_notary_issue = signed(
        TransactionBuilder::new(own_notary.clone())
            .add_output(under_forger(coin(&forger, &forger, 100)))
            .add_command(token(&forger).issue_command()),
    );
    let forger_notary_spend = signed(
        TransactionBuilder::new(own_notary.clone())
            .add_input(StateRef::new(forger_notary_issue.id(), 0))
            .add_output(under_forger(gift.clone()))
            .add_command(cash::move_command([forger.owning_key.clone()])),
    );
    // The receiver must download the attachment before it can verify this transaction.
    let file = client_a.upload_attachment(b"a file").await.unwrap();
    let with_file = signed(
        TransactionBuilder::new(notary_party.clone())
            .add_output(debt.clone())
            .add_command(debtor_signs.clone())
            .add_attachment(file),
    );
    let unknown_contract =
        TransactionState { state_type: "forger.Paper.State".to_owned(), ..imitation.clone() };
    for (forged, reason) in [
        (with_file, "lacks the signatures"),
        (forger_notary_spend, "is not a notary of the network"),
        (wrongly_signed, "has an invalid signature"),
        (issuance(debt.clone(), debtor_signs), "lacks the signatures"),
        (issuance(notarys_gift, notary_signs), "lacks the signatures"),
        (issuance(debt, forger_signs.clone()), "the issuer must sign"),
        (spend(own_coin, coin(&forger, &victim, 101)), "neither create nor destroy cash"),
        (spend(missing_state, gift.clone()), "unknown states"),
        (
            issuance(unknown_contract, forger_signs.clone()),
            "forger.Paper is not installed on this node",
        ),
        (
            issuance(imitation, forger_signs),
            "forger.Paper cannot have a state of type cash.Cash.State",
        ),
        (spend(moved_coin, gift), not_notarised.as_str()),
    ] {
        let offer = json!({
            "peer": victim.name,
            "history": [own, moved, forger_notary_issue],
            "transaction": forged,
        });
        let rejected = run(&client_a, "test.Offer", offer).await;
        assert_contains(&rejected.expect_err(reason), reason);
        for sent in [&own, &moved, &forger_notary_issue, &forged] {
            let unknown = client_b.transaction(sent.id()).await.unwrap_err();
            assert_eq!(unknown.code(), Some(ErrorCode::NotFound), "{reason}");
        }
    }

    // Cash with the notary's node as issuer, where the time window makes the notary sign. The
    // builder rejects such a transaction, so the test replaces the forger's key with the issuer's
    // in the encoded bytes.
    let command = Command {
        signers: vec![forger.owning_key.clone()],
        ..token(&notary_party).issue_command()
    };
    let issue_by_notary = signed(
        TransactionBuilder::new(notary_party.clone())
            .add_output(coin(&notary_party, &victim, 100))
            .add_command(command)
            .time_window(TimeWindow::from_time(Timestamp::EPOCH)),
    );
    let mut bytes = issue_by_notary.encode();
    let [signer, notary_key] =
        [&forger, &notary_party].map(|party| borsh::to_vec(&party.owning_key).unwrap());
    let at = bytes.windows(signer.len()).position(|part| part == signer);
    let at = at.unwrap();
    bytes[at..at + signer.len()].copy_from_slice(&notary_key);
    let offer = json!({ "peer": victim.name, "transaction": bytes });
    let error = run_err(&client_a, "test.Smuggle", offer).await;
    assert_contains(&error, "does not express consent");
    assert!(!client_b.attachment_exists(file).await.unwrap());
    let everything = VaultQuery::new(Criteria::All);
    assert_eq!(client_b.vault_query(everything).await.unwrap().total, Some(0));

    // A counterparty forwards a transaction padded with the maximum number of signatures. The
    // notary's signature must still be added.
    let gift = signed(
        TransactionBuilder::new(notary_party.clone())
            .add_output(coin(&forger, &victim, 100))
            .add_command(token(&forger).issue_command())
            .time_window(TimeWindow::from_time(Timestamp::EPOCH)),
    );
    let extra_signatures = (1..MAX_SIGNATURES).map(|_| {
        let unrelated_key = KeyPair::generate(SignatureScheme::Ed25519);
        sign_transaction(&unrelated_key, &gift.id())
    });
    let with_max_signatures = gift.with_signatures(extra_signatures).unwrap();
    let offer = json!({
        "peer": victim.name, "history": [], "transaction": with_max_signatures, "linger": true,
    });
    start_flow(&client_a, "test.Offer", offer).await;
    until("the gift is in flight", async || client_b.transaction(gift.id()).await.is_ok()).await;
    let gift = json!({ "peer": victim.name, "transaction": gift });
    run_ok(&client_a, "test.Finish", gift).await;
    until("the gift has arrived", async || balance(&client_b).await == 100).await;

    // A coin is duplicated through a fake notary. Both the peer and a validating notary reject the
    // copies.
    let issued = issue(&client_a, "10").await;
    let coin = json!({ "state": StateRef::new(issued, 0), "notary": name("OtherNotary") });
    let coins = run_ok(&client_a, "test.Counterfeit", coin).await;
    let coins: Vec<SignedTransaction> = serde_json::from_value(coins).unwrap();
    assert_eq!(coins.len(), 2);
    for coin in coins {
        let offer = json!({ "peer": victim.name, "history": [], "transaction": coin });
        let spending = json!({ "states": [StateRef::new(coin.id(), 0)] });
        for (flow, arguments) in [("test.Offer", offer), ("test.SpendAgain", spending)] {
            let error = run_err(&client_a, flow, arguments).await;
            assert_contains(&error, "is not a notary of the network");
        }
    }

    // The two nodes can still transact.
    issue(&client_a, "10").await;
    pay(&client_a, "4", "PartyB").await.unwrap();
    until("the money has arrived", async || balance(&client_b).await == 500).await;
    stop_all([a, b, notary, validating_notary]).await;
}
