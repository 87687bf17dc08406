//! Tests ledger recovery with a hostile member on either side.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::time::Duration;

use quorate_cash::{CashContract, IssuanceReference, Token, cash};
use quorate_flow::{Direction, StatesToRecord};
use quorate_identity::{KeyPair, Party, SecureHash, SignatureScheme};
use quorate_ledger::{
    AttachmentId, Command, Contract, SignedTransaction, StateRef, TransactionBuilder,
    TransactionState, TxId, try_sign_transaction,
};
use quorate_node::{OfflineNode, acknowledge};
use quorate_node_admin::recovery::{RecoveryOptions, recover_node};
use quorate_node_network::ledger_queries::{
    CountExchanges, Delivery, Exchange, FetchAttachment, FetchTransactions, FindArchived,
    ListExchanges, NamedAttachment, ProveAttachment, Ticket,
};
use quorate_node_network::peer_queries::QueryRouter;
use quorate_testkit::assert_contains;
use rstest::rstest;
use serde_json::json;

use crate::ledger_recovery::{delete_database, lose_deposits, recover, rows};
use crate::map_service::keys_in;
use crate::notary_recovery::command;
use crate::world::*;

/// Builds cash transactions that only its own key signs.
struct Forger {
    key: KeyPair,
    party: Party,
    notary: Party,
}

impl Forger {
    fn new(notary: Party) -> Self {
        let key = KeyPair::generate(SignatureScheme::Ed25519);
        let party = Party::new(name("Forger"), key.public().clone());
        Self { key, party, notary }
    }

    fn token(issuer: &Party) -> Token {
        Token {
            unit: "GBP".parse().unwrap(),
            issuer: issuer.clone(),
            reference: IssuanceReference::default(),
        }
    }

    fn output(&self, issuer: &Party, owner: &Party) -> TransactionBuilder {
        let cash = Self::token(issuer).held_by(owner, 100);
        let state = TransactionState::new(&cash, CashContract.code(), self.notary.clone());
        TransactionBuilder::new(self.notary.clone()).add_output(state)
    }

    fn issuance(&self, issuer: &Party, owner: &Party) -> TransactionBuilder {
        let command = Self::token(issuer).issue_command();
        self.output(issuer, owner).add_command(command)
    }

    fn sign(&self, builder: TransactionBuilder) -> SignedTransaction {
        let wire = builder.build([7; 32]).unwrap();
        SignedTransaction::unsigned(wire).sign(&self.key).unwrap()
    }
}

fn exchange(position: i64, tx: TxId) -> Exchange {
    Exchange {
        position,
        tx,
        direction: Direction::Received,
        is_final: true,
        caller_states: StatesToRecord::AllVisible,
        server_states: StatesToRecord::OnlyRelevant,
        client_tag: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_pieces_leave_nothing_in_a_recovered_database() {
    let specs = vec![node_spec("PartyA"), node_spec("Spy"), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    let [a, spy, notary] = world.start_all(["PartyA", "Spy", "Notary"]).await;
    stop_all([a, spy]).await;
    let forger = Forger::new(keys_in(&world.directory("Notary")).legal_identity().party());
    let issuance = forger.issuance(&forger.party, &forger.party);
    // The size of the attachment and of each piece: wrong, endless, empty and too large.
    let responses = [(1 << 21, 1 << 20), (3, 2), (3, 0), (u64::MAX, 1)];
    let attachment = |index: usize| AttachmentId::of(&[index as u8]);
    let baits = [0, 1, 2, 3].map(|it| forger.sign(issuance.clone().add_attachment(attachment(it))));
    let ids = baits.each_ref().map(SignedTransaction::id);
    let mut router = QueryRouter::new();
    router.register(|_, _: CountExchanges| ready(Ok(4)));
    router.register(|_, _: FindArchived| ready(Ok(Vec::new())));
    router.register(move |_, FetchAttachment(named, _)| {
        let index = (0..4).find(|index| attachment(*index) == named.attachment).unwrap();
        let (size, length) = responses[index];
        ready(Ok(Some((size, vec![7; length]))))
    });
    router.register(move |_, query: ListExchanges| {
        let listed = (0..).zip(ids).map(|(at, id)| exchange(at, id));
        ready(Ok(Vec::from_iter(listed.filter(|_| query.after.is_none()))))
    });
    router.register(move |_, query: FetchTransactions| {
        let transactions = baits.iter().map(|it| (it.clone(), Vec::new())).collect();
        ready(Ok(Delivery { covered: query.wanted.len() as u32, transactions }))
    });
    let hostile = OfflineNode::open(world.node_options("Spy")).await.unwrap();
    hostile.serve(router);
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    let member = report.members.iter().find(|it| it.name == name("Spy")).unwrap();
    assert_eq!(member.unrecovered.count, 4, "{member:?}");
    for table in ["transactions", "attachments", "attachment_drafts", "attachment_pieces"] {
        assert!(rows(&world, "PartyA", &format!("SELECT 1 FROM {table}")).await.is_empty());
    }
    hostile.close().await;
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_gets_only_what_it_exchanged() {
    let mut specs = two_parties_and_notary();
    specs.push(node_spec("Spy"));
    let world = TestNetwork::new(specs).await;
    let [a, b, spy, notary] = world.start_all(["PartyA", "PartyB", "Spy", "Notary"]).await;
    let client_a = a.client().await;
    let shared_issue = issue(&client_a, "5").await;
    let shared = pay(&client_a, "5", "Spy").await.unwrap();
    let secret_issue = issue(&client_a, "100").await;
    let secret = pay(&client_a, "10", "PartyB").await.unwrap();
    let attachment = client_a.upload_attachment(b"terms").await.unwrap();
    let note = json!({ "attachment": attachment, "peer": name("PartyB") });
    let note: TxId = serde_json::from_value(run_ok(&client_a, "test.Share", note).await).unwrap();

    let open = async |organisation| {
        let node = OfflineNode::open(world.node_options(organisation));
        node.await.unwrap()
    };
    let as_spy = open("Spy").await;
    let as_b = open("PartyB").await;
    let victim = name("PartyA");
    let fetch = async |node: &OfflineNode, wanted: Vec<(TxId, Option<Ticket>)>| {
        let ancestors = u32::MAX;
        let query = FetchTransactions { wanted, ancestors };
        let delivery = node.peers().ask(&victim, query, TIMEOUT).await;
        delivery.unwrap().transactions
    };
    let list = ListExchanges { after: None };
    let listed = as_spy.peers().ask(&victim, list, TIMEOUT).await.unwrap();
    let listed = Vec::from_iter(listed.iter().map(|exchange| exchange.tx));
    assert_eq!(listed, [shared]);

    let own = fetch(&as_spy, vec![(shared, None)]).await[0].1[0].1;
    let stolen = fetch(&as_b, vec![(secret, None)]).await[0].1[0].1;
    for ticket in [None, Some(own), Some(stolen)] {
        let all = [shared, secret, secret_issue, note];
        let delivered = fetch(&as_spy, all.map(|id| (id, ticket)).into()).await;
        let delivered = BTreeSet::from_iter(delivered.iter().map(|(it, _)| it.id()));
        assert_eq!(delivered, [shared, shared_issue].into());
    }
    let fetch_attachment = async |node: &OfflineNode, tx: TxId, attachment: AttachmentId| {
        let query = FetchAttachment(NamedAttachment { transaction: (tx, None), attachment }, 0);
        node.peers().ask(&victim, query, TIMEOUT).await.unwrap()
    };
    assert!(fetch_attachment(&as_b, note, attachment).await.is_some());
    assert_eq!(fetch_attachment(&as_spy, note, attachment).await, None);
    assert_eq!(fetch_attachment(&as_spy, shared, attachment).await, None);
    as_spy.close().await;
    as_b.close().await;
    stop_all([a, b, spy, notary]).await;
}

/// The spy has learnt a state's reference and an attachment's ID. A node that accepted a transaction
/// that names them would serve them with its backchain.
#[tokio::test(flavor = "multi_thread")]
async fn member_cannot_name_stored_data_that_it_lacks() {
    let specs = vec![node_spec("PartyA"), node_spec("Spy"), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    let [a, spy, notary] = world.start_all(["PartyA", "Spy", "Notary"]).await;
    let client_a = a.client().await;
    let client_spy = spy.client().await;
    let secret = issue(&client_a, "100").await;
    let attachment = client_a.upload_attachment(b"terms").await.unwrap();
    let notary_identity = keys_in(&world.directory("Notary")).legal_identity().clone();
    let forger = Forger::new(notary_identity.party());
    // A non-validating notary signs whatever states a transaction names.
    let notarised = |builder| {
        let signed = forger.sign(builder);
        let signature = try_sign_transaction(notary_identity.key(), &signed.id()).unwrap();
        signed.with_signatures([signature]).unwrap()
    };
    let issuance = forger.issuance(&forger.party, &forger.party);
    let referring = notarised(issuance.clone().add_reference(StateRef::new(secret, 0)));
    let spending = notarised(issuance.clone().add_input(StateRef::new(secret, 0)));
    let child = notarised(issuance.clone().add_reference(StateRef::new(referring.id(), 0)));
    let attaching = forger.sign(issuance.add_attachment(attachment));

    let victim = name("PartyA");
    for (history, bait) in [(None, &referring), (None, &spending), (Some(&referring), &child)] {
        let history = Vec::from_iter(history);
        let offer = json!({ "peer": victim, "history": history, "transaction": bait });
        let error = run_err(&client_spy, "test.Offer", offer).await;
        assert_contains(&error, &format!("the peer does not have transaction {secret}"));
    }
    let guess = json!({ "peer": victim, "transaction": attaching });
    let error = run_err(&client_spy, "test.GuessProof", guess).await;
    assert_contains(&error, &format!("the peer does not have attachment {attachment}"));
    stop_all([a, spy]).await;

    // The spy offers the same transactions to a recovery.
    let baits = [referring, spending, attaching];
    let ids = baits.each_ref().map(SignedTransaction::id);
    let mut router = QueryRouter::new();
    router.register(|_, _: CountExchanges| ready(Ok(3)));
    router.register(|_, _: FindArchived| ready(Ok(Vec::new())));
    router.register(|_, _: ProveAttachment| ready(Ok(Some(SecureHash::sha256(b"terms")))));
    router.register(move |_, query: ListExchanges| {
        let listed = (0..).zip(ids).map(|(at, id)| exchange(at, id));
        ready(Ok(Vec::from_iter(listed.filter(|_| query.after.is_none()))))
    });
    router.register(move |_, query: FetchTransactions| {
        let delivered = baits.iter().filter(|it| query.wanted.iter().any(|id| id.0 == it.id()));
        ready(Ok(Delivery {
            covered: query.wanted.len() as u32,
            transactions: delivered.map(|it| (it.clone(), Vec::new())).collect(),
        }))
    });
    let hostile = OfflineNode::open(world.node_options("Spy")).await.unwrap();
    hostile.serve(router);
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    let member = report.members.iter().find(|it| it.name == name("Spy")).unwrap();
    let reasons = BTreeMap::from_iter(member.unrecovered.first.iter().cloned());
    for (id, reason) in ids.iter().zip(["is not available", "is not available", "its attachment"]) {
        assert_contains(&reasons[id], reason);
    }
    assert_eq!(rows(&world, "PartyA", "SELECT 1 FROM transactions").await.len(), 1);
    hostile.close().await;
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_cannot_inject_transactions_or_stall_a_recovery() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    let secret = issue(&client, "1").await;
    let victim = client.party_from_name(name("PartyA")).await;
    let victim = victim.unwrap().unwrap();
    let forger = Forger::new(client.notary_identities().await.unwrap().remove(0));
    a.stop().await;

    let me = &forger.party;
    let valid = forger.sign(forger.issuance(me, me));
    let spend = |input: TxId| {
        let builder = forger.output(me, &victim);
        let builder = builder.add_input(StateRef::new(input, 0));
        forger.sign(builder.add_command(cash::move_command([me.owning_key.clone()])))
    };
    let by_forger = Forger::token(me).issue_command();
    let gift = forger.issuance(me, &victim).build([8; 32]).unwrap();
    let forged = [
        (spend(valid.id()), "lacks the signatures"),
        (forger.sign(forger.issuance(&victim, &victim)), "lacks the signatures"),
        (forger.sign(forger.output(&victim, &victim).add_command(by_forger)), "is not valid"),
        (SignedTransaction::new(gift, valid.signatures().to_vec()).unwrap(), "invalid signature"),
    ];
    let mut offered = Vec::from_iter(forged.iter().map(|(it, _)| it.clone()));
    // The victim's signature would count as its consent.
    let mut claimed = valid.signatures()[0].clone();
    claimed.by = victim.owning_key.clone();
    offered.push(valid.with_signatures([claimed]).unwrap());
    // It also claims a transaction of which it knows only the ID, in order to fetch it later.
    let ids = Vec::from_iter(offered.iter().map(SignedTransaction::id).chain([secret]));
    let valid_id = valid.id();

    let mut router = QueryRouter::new();
    router.register(|_, _: CountExchanges| ready(Ok(u64::MAX)));
    router.register(|_, _: FindArchived| ready(Ok(Vec::new())));
    router.register(move |_, query: ListExchanges| {
        ready(Ok(match query.after {
            None => Vec::from_iter((0..).zip(&ids).map(|(at, id)| exchange(at, *id))),
            // The list never ends.
            Some((at, _)) => vec![exchange(at + 1, valid_id)],
        }))
    });
    router.register(move |_, query: FetchTransactions| {
        let is_wanted = |it: &&SignedTransaction| query.wanted.iter().any(|id| id.0 == it.id());
        let delivered = offered.iter().filter(is_wanted);
        ready(Ok(Delivery {
            covered: query.wanted.len() as u32,
            transactions: delivered.map(|it| (it.clone(), Vec::new())).collect(),
        }))
    });
    let hostile = OfflineNode::open(world.node_options("PartyB")).await;
    let hostile = hostile.unwrap();
    hostile.serve(router);

    let options =
        RecoveryOptions { member_timeout: Duration::from_secs(2), ..RecoveryOptions::default() };
    let report = recover(&world, "PartyA", options).await;
    let member = report.members.iter().find(|it| it.name == name("PartyB"));
    let member = member.unwrap();
    assert_contains(member.failure.as_ref().unwrap(), "member timeout");
    assert_eq!((member.recovered, member.unrecovered.count), (1, 5));
    let reasons = forged.iter().map(|(it, reason)| (it.id(), *reason));
    for (id, reason) in reasons.chain([(secret, "did not deliver")]) {
        let found = member.unrecovered.first.iter().find(|it| it.0 == id);
        assert_contains(&found.unwrap().1, reason);
    }
    let count = async |table: &str| {
        let sql = format!("SELECT 1 FROM {table}");
        rows(&world, "PartyA", &sql).await.len()
    };
    assert_eq!(count("transactions").await, 2);
    assert_eq!(count("vault_states WHERE state IS NOT NULL").await, 1);
    assert_eq!(count("distributions").await, 1);
    assert_eq!(count("distributions WHERE sent = 1").await, 0);

    // The operator confirms that the node observes this member's transactions.
    let options = RecoveryOptions {
        observed: vec!["partyb".parse().unwrap()],
        member_timeout: Duration::from_secs(1),
        ..RecoveryOptions::default()
    };
    recover(&world, "PartyA", options).await;
    assert_eq!(count("vault_states WHERE state IS NOT NULL").await, 2);
    hostile.close().await;
    notary.stop().await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn member_cannot_plant_states_without_consent(#[values(false, true)] is_oracle: bool) {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let notary = world.start("Notary").await;
    let identity = |organisation| keys_in(&world.directory(organisation)).legal_identity().clone();
    let victim = identity("PartyA").party();
    let notary_identity = identity("Notary");
    let forger = Forger::new(notary_identity.party());
    let me = &forger.party;
    // An oracle signs any transaction whose tear-off shows its command.
    let sign_issuance = |builder: TransactionBuilder| {
        if !is_oracle {
            return forger.sign(builder);
        }
        let attest = Command::new("oracle.Attest", [victim.owning_key.clone()]);
        let signed = forger.sign(builder.add_command(attest));
        let signature = try_sign_transaction(identity("PartyA").key(), &signed.id()).unwrap();
        signed.with_signatures([signature]).unwrap()
    };
    let gift = sign_issuance(forger.issuance(me, &victim));
    // Both payments are in cash that pairs a member's name with the forger's key.
    let [(first, payment), (second, in_flight)] = ["PartyB", "Notary"].map(|bank| {
        let issuer = Party::new(name(bank), me.owning_key.clone());
        let issued = sign_issuance(forger.issuance(&issuer, me));
        let builder = forger.output(&issuer, &victim).add_input(StateRef::new(issued.id(), 0));
        (issued, forger.sign(builder.add_command(cash::move_command([me.owning_key.clone()]))))
    });
    let notarised = try_sign_transaction(notary_identity.key(), &payment.id()).unwrap();
    let payment = payment.with_signatures([notarised]).unwrap();
    let ids = [gift.id(), payment.id(), in_flight.id()];
    let listed = vec![
        exchange(0, ids[0]),
        exchange(1, ids[1]),
        Exchange { is_final: false, caller_states: StatesToRecord::None, ..exchange(2, ids[2]) },
        Exchange { caller_states: StatesToRecord::None, ..exchange(3, first.id()) },
    ];
    let offered = [gift, first, payment, second, in_flight];
    let mut router = QueryRouter::new();
    router.register(|_, _: CountExchanges| ready(Ok(4)));
    router.register(|_, _: FindArchived| ready(Ok(Vec::new())));
    router.register(move |_, query: ListExchanges| {
        ready(Ok(if query.after.is_none() { listed.clone() } else { Vec::new() }))
    });
    router.register(move |_, query: FetchTransactions| {
        let delivered = offered.iter().filter(|it| query.wanted.iter().any(|id| id.0 == it.id()));
        ready(Ok(Delivery {
            covered: query.wanted.len() as u32,
            transactions: delivered.map(|it| (it.clone(), Vec::new())).collect(),
        }))
    });
    let hostile = OfflineNode::open(world.node_options("PartyB")).await.unwrap();
    hostile.serve(router);
    let count =
        async |table: &str| rows(&world, "PartyA", &format!("SELECT 1 FROM {table}")).await.len();

    // Observing a member is no consent to states of one's own.
    let options =
        RecoveryOptions { observed: vec![name("PartyB").into()], ..RecoveryOptions::default() };
    let report = recover(&world, "PartyA", options.clone()).await;
    assert_eq!(count("vault_states WHERE state IS NOT NULL").await, 0);
    assert_eq!(count("transactions WHERE status = 0").await, 0);
    assert_eq!(count("distributions WHERE sent = 1").await, 0);
    assert!(!report.is_complete() && !report.can_fetch_more(), "{report:?}");
    for (id, reason) in ids.iter().zip(["other than cash.Move", "list O=PartyB", "O=Notary"]) {
        assert_contains(&report.held[id], "1.00 GBP issued by the unknown key");
        assert_contains(&report.held[id], reason);
    }

    command(&world, "PartyA", acknowledge::recovery).await.unwrap();
    assert!(recover(&world, "PartyA", options.clone()).await.is_complete());
    assert_eq!(count("vault_states WHERE state IS NOT NULL").await, 0);

    // The operator can still accept one transaction, even without the member.
    hostile.close().await;
    recover(&world, "PartyA", RecoveryOptions { accepted: [ids[1]].into(), ..options }).await;
    assert_eq!(count("vault_states WHERE state IS NOT NULL").await, 1);
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_holds_states_under_an_unlisted_notary() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    run_ok(&a.client().await, "cash.IssueAndPay", payment("5", "PartyB")).await;
    b.stop().await;
    delete_database(&world, "PartyB");
    // A deposit would prove that the node has consented.
    lose_deposits(&world, "PartyB").await;

    for (listed, held, states) in [("Other", 1, 0), ("Notary", 0, 1)] {
        let mut node = world.node_options("PartyB");
        let settings = json!({ "acceptedNotaries": [name(listed)] });
        node.configuration.app_settings.insert("quorate".to_owned(), settings);
        let report = recover_node(node, &RecoveryOptions::default(), &|_, _, _| {}).await.unwrap();
        assert_eq!(report.held.len(), held, "{report:?}");
        assert_eq!(rows(&world, "PartyB", VAULT_STATES).await.len(), states);
    }
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: fetches 21,000 transactions"]
async fn invalid_old_segment_ends_the_recovery_of_a_long_backchain() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    let forger = Forger::new(client.notary_identities().await.unwrap().remove(0));
    a.stop().await;

    // Only the issuance is valid. The moves have a copy of its signature.
    let me = &forger.party;
    let issuance = forger.sign(forger.issuance(me, me));
    let mut tip = issuance.id();
    let signatures = issuance.signatures().to_vec();
    let mut chain = BTreeMap::from([(tip, issuance)]);
    for _ in 0..21_000 {
        let builder = forger.output(me, me).add_input(StateRef::new(tip, 0));
        let builder = builder.add_command(cash::move_command([me.owning_key.clone()]));
        let wire = builder.build([7; 32]).unwrap();
        let transaction = SignedTransaction::new(wire, signatures.clone()).unwrap();
        tip = transaction.id();
        chain.insert(tip, transaction);
    }
    let mut router = QueryRouter::new();
    router.register(|_, _: CountExchanges| ready(Ok(1)));
    router.register(|_, _: FindArchived| ready(Ok(Vec::new())));
    router.register(move |_, query: ListExchanges| {
        ready(Ok(match query.after {
            None => vec![exchange(0, tip)],
            Some(_) => Vec::new(),
        }))
    });
    router.register(move |_, query: FetchTransactions| {
        let mut next = Some(query.wanted[0].0);
        let mut transactions = Vec::new();
        while let Some(id) = next.filter(|_| transactions.len() <= query.ancestors as usize) {
            let transaction = chain[&id].clone();
            next = transaction.wire().inputs().first().map(|input| input.tx);
            transactions.push((transaction, Vec::new()));
        }
        ready(Ok(Delivery { covered: 1, transactions }))
    });
    let hostile = OfflineNode::open(world.node_options("PartyB")).await;
    let hostile = hostile.unwrap();
    hostile.serve(router);

    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    let member = report.members.iter().find(|it| it.name == name("PartyB"));
    let member = member.unwrap();
    let failure = member.failure.as_ref().unwrap();
    assert_contains(failure, "of a long backchain could not be recorded");
    assert_contains(failure, "it is not valid");
    assert_eq!(member.recovered, 1);
    hostile.close().await;
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_do_not_hide_the_rest_of_a_notarys_list() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    stop_all(world.start_all(["PartyA", "Notary"]).await).await;
    let mut router = QueryRouter::new();
    router.register(|_, _: CountExchanges| ready(Ok(10_001)));
    router.register(|_, _: FindArchived| ready(Ok(Vec::new())));
    router.register(|_, query: ListExchanges| {
        let first = query.after.map_or(0, |(position, _)| position + 1);
        let id = |position: i64| TxId::new(SecureHash::sha256(&position.to_le_bytes()));
        ready(Ok(Vec::from_iter((first..10_001).take(1_000).map(|it| exchange(it, id(it))))))
    });
    router.register(|_, query: FetchTransactions| {
        ready(Ok(Delivery { covered: query.wanted.len() as u32, transactions: Vec::new() }))
    });
    let notary = OfflineNode::open(world.node_options("Notary")).await.unwrap();
    notary.serve(router);

    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert_eq!(report.members[0].unrecovered.count, 10_001, "{report:?}");
    notary.close().await;
}
