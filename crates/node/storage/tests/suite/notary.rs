//! Tests that the notary's tables prevent double spends and that repeated requests get the same
//! result.

use std::sync::Arc;

use quorate_flow::Envelope;
use quorate_identity::SecureHash;
use quorate_ledger::{ConsumingTx, StateRef, TxId};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{
    DoubleSpend, Engine, NotaryEntry, NotaryRepair, NotaryResult, Operation, SignedSpends,
    UnitOfWork,
};
use rstest::rstest;

use crate::support::*;

fn tx(name: &str) -> TxId {
    TxId::new(SecureHash::sha256(name.as_bytes()))
}

fn state(name: &str) -> StateRef {
    StateRef::new(tx(name), 0)
}

fn entry(name: &str, inputs: &[&str], references: &[&str]) -> NotaryEntry {
    NotaryEntry {
        tx: tx(name),
        inputs: inputs.iter().map(|name| state(name)).collect(),
        references: references.iter().map(|name| state(name)).collect(),
        requester: them().name,
        request_signature: vec![1, 2, 3],
        within_time_window: true,
    }
}

fn request(entries: Vec<NotaryEntry>) -> UnitOfWork {
    // Send one response per result. The response's sequence number encodes the kind of result.
    let respond = |results: &[NotaryResult]| {
        let number = |result: &NotaryResult| match result {
            NotaryResult::Committed => 1,
            NotaryResult::Conflict(_) => 2,
            NotaryResult::OutsideTimeWindow => 3,
            NotaryResult::Undecided => 4,
        };
        let response = |result| envelope(&them(), number(result));
        Ok(results.iter().map(response).collect())
    };
    notarising(entries, Arc::new(respond))
}

fn conflict(with: &str, by: &str, as_reference: bool) -> NotaryResult {
    let tx = tx(by);
    NotaryResult::Conflict([(state(with), ConsumingTx::new(tx, as_reference))].into())
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn states_are_spent_once_and_requests_are_idempotent(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let decide = async |entry| node.commit(request(vec![entry])).await.notary;
    let results = decide(entry("a", &["1", "2"], &["r"])).await;
    assert_eq!(results, [NotaryResult::Committed]);
    // Entries in a batch apply in order. The inputs of a rejected entry stay unspent.
    let late = NotaryEntry { within_time_window: false, ..entry("late", &["9"], &[]) };
    let batch = vec![
        entry("b", &["3"], &[]),
        entry("c", &["3", "4"], &[]),
        entry("d", &["4"], &[]),
        entry("e", &["5"], &["4"]),
        late,
        entry("f", &["9"], &["r"]),
        entry("b", &["3"], &[]),
        entry("twice", &["7", "7"], &[]),
    ];
    let committed = node.commit(request(batch)).await;
    let expected = [
        NotaryResult::Committed,
        conflict("3", "b", false),
        NotaryResult::Committed,
        conflict("4", "d", true),
        NotaryResult::OutsideTimeWindow,
        NotaryResult::Committed,
        NotaryResult::Committed,
        NotaryResult::Committed,
    ];
    assert_eq!(committed.notary, expected);
    // The same commit queues the responses, in order.
    let responses = committed.outgoing.iter();
    let responses = responses.map(|queued| Envelope::decode(&queued.envelope).unwrap().sequence);
    let responses: Vec<u64> = responses.collect();
    assert_eq!(responses, [1, 2, 1, 2, 3, 1, 1, 1]);
    assert_eq!(node.queued_after(0).await, 9);
    // A notarised transaction is confirmed again, even after its reference state is spent and its
    // time window has passed.
    decide(entry("g", &["r"], &[])).await;
    let again = NotaryEntry { within_time_window: false, ..entry("a", &["1", "2"], &["r"]) };
    assert_eq!(decide(again).await, [NotaryResult::Committed]);
    let results = decide(entry("h", &[], &["r"])).await;
    assert_eq!(results, [conflict("r", "g", true)]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn only_one_concurrent_spend_succeeds(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let requests = (0..64u32).map(|number| {
        let shared = format!("shared {}", number % 8);
        let own = format!("own {number}");
        request(vec![entry(&format!("tx {number}"), &[&shared, &own], &[])])
    });
    let mut winners = 0;
    for result in node.commit_concurrently(requests.collect()).await {
        winners += u32::from(result.unwrap().notary[0] == NotaryResult::Committed);
    }
    assert_eq!(winners, 8);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn spent_states_can_be_listed(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let entries = vec![entry("one", &["a", "b"], &["r"]), entry("two", &["c"], &[])];
    node.commit(request(entries)).await;
    let all = node.store.spent_states(None, 100).await.unwrap();
    let mut expected =
        vec![(state("a"), tx("one")), (state("b"), tx("one")), (state("c"), tx("two"))];
    expected.sort();
    let found: Vec<_> = all.iter().map(|spent| (spent.state, spent.consumed_by)).collect();
    assert_eq!(found, expected, "reference states must not be spent");
    for spent in &all {
        assert_eq!(spent.request.as_ref().unwrap().0, them().name);
    }
    // Paginated reads return the same rows.
    let mut paged = Vec::new();
    let mut after = None;
    while let [row] = &node.store.spent_states(after, 1).await.unwrap()[..] {
        after = Some(row.state);
        paged.push(row.clone());
    }
    assert_eq!(paged, all);
    let spent = node.store.spent_state(&state("b")).await.unwrap();
    assert_eq!(spent.unwrap().consumed_by, tx("one"));
    assert_eq!(node.store.spent_state(&state("r")).await.unwrap(), None);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn signed_transactions_override_later_decisions(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let repair = async |repair| node.commit(UnitOfWork::of(Operation::RepairNotary(repair))).await;
    let signed = |name, inputs: &[&str], is_proof| {
        NotaryRepair::Import(SignedSpends {
            member: them().name,
            is_proof,
            cancelled: Vec::new(),
            spends: [(tx(name), entry(name, inputs, &[]).inputs)].into(),
        })
    };
    let later = vec![entry("unsent", &["1", "2"], &[]), entry("sent", &["3", "4"], &[])];
    node.commit(request(later)).await;
    for _ in 0..2 {
        repair(signed("lost", &["1", "3"], true)).await;
        repair(signed("sent", &["3", "4"], true)).await;
        // The notary's own copy of a transaction does not show that the signature has left it.
        repair(signed("unsent", &["1", "2"], false)).await;
    }
    for input in ["1", "2", "3", "4"] {
        repair(NotaryRepair::ReleaseOverridden(tx(input).as_bytes()[0])).await;
    }
    let double_spend = DoubleSpend { state: state("3"), transactions: [tx("lost"), tx("sent")] };
    assert_eq!(node.store.double_spends(9).await.unwrap(), [double_spend]);
    assert_eq!(node.store.overridden_decisions().await.unwrap(), 1);
    let requests = vec![
        entry("unsent", &["1", "2"], &[]),
        entry("freed", &["2"], &[]),
        entry("kept", &["4"], &[]),
        entry("lost", &["1", "3"], &[]),
    ];
    let expected = [
        conflict("1", "lost", false),
        NotaryResult::Committed,
        conflict("4", "sent", false),
        NotaryResult::Committed,
    ];
    assert_eq!(node.commit(request(requests)).await.notary, expected);
}
