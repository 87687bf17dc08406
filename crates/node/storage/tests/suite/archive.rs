//! Tests which history is archived, and what its tombstones do.

use std::collections::BTreeSet;

use quorate_flow::{Audience, Direction, Distribution, Finality, StatesToRecord};
use quorate_identity::SecureHash;
use quorate_ledger::vault::Cursor;
use quorate_ledger::{
    AttachmentId, Command, SignedTransaction, StateRef, Timestamp, TransactionBuilder, TxId,
};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{
    ArchivePlan, CommitError, Engine, Import, MAX_ARCHIVE_BATCH_STATES, Operation, Pruning,
    RejectionError, Relevance, RunId, Store, UnitOfWork,
};
use rstest::rstest;

use crate::support::*;

pub(crate) fn signed(transaction: SignedTransaction) -> SignedTransaction {
    let by_us = transaction.sign(&key("PartyA")).unwrap();
    by_us.sign(&key("Notary")).unwrap()
}

/// Records a final transaction whose one output is ours.
async fn receive(node: &Node, inputs: &[StateRef]) -> SignedTransaction {
    let received = signed(transaction(inputs, [coin(1, "GBP", &us())]));
    node.record(&received).await;
    received
}

/// Records a final transaction that gives the first output of `parent` away.
async fn spend(node: &Node, parent: &SignedTransaction) -> SignedTransaction {
    let spent = signed(transaction(&[output(parent, 0)], [coin(1, "GBP", &them())]));
    node.record(&spent).await;
    spent
}

/// Records a final transaction whose output belongs to another party.
async fn record_foreign(
    node: &Node,
    build: impl FnOnce(TransactionBuilder) -> TransactionBuilder,
) -> SignedTransaction {
    let builder = TransactionBuilder::new(notary())
        .add_command(Command::new("coin.Move", [us().owning_key]))
        .add_output(coin(1, "GBP", &them()));
    let wire = build(builder).build([1; 32]).unwrap();
    let foreign = signed(SignedTransaction::unsigned(wire));
    node.record(&foreign).await;
    foreign
}

/// Returns a time after all earlier commits, and not after any later one.
pub(crate) async fn cutoff(store: &Store) -> Timestamp {
    clock_tick(store).await;
    store.now().await.unwrap()
}

async fn open_run(node: &Node) -> RunId {
    node.store.open_archive_run().await.unwrap().unwrap_or(RunId([0; 16]))
}

/// Opens a run, and plans it.
pub(crate) async fn plan(node: &Node, cutoff: Timestamp) -> ArchivePlan {
    let id = RunId(quorate_runtime::Entropy::system().bytes());
    node.commit(UnitOfWork::of(Operation::OpenArchiveRun { id, cutoff })).await;
    node.store.plan_archive(cutoff, |_, _, _| async {}).await.unwrap()
}

async fn first_batch(node: &Node, plan: &mut ArchivePlan) -> UnitOfWork {
    let batch = plan.batch(0).await.unwrap();
    UnitOfWork::prune(Pruning {
        run: open_run(node).await,
        checksum: SecureHash::ZERO,
        file: "file".to_owned(),
        transactions: batch.transactions.iter().map(|id| (*id, None)).collect(),
        attachments: batch.prunable.iter().map(|(id, _)| *id).collect(),
    })
}

/// Prunes a plan that has one batch, and returns what an archive would hold.
pub(crate) async fn prune(node: &Node, mut plan: ArchivePlan) -> Import {
    assert_eq!(plan.batches(), 0..1);
    let ids = plan.batch(0).await.unwrap().transactions;
    let transactions = node.store.export_transactions(&ids).await.unwrap();
    node.commit(first_batch(node, &mut plan).await).await;
    Import { run: open_run(node).await, transactions }
}

async fn rejection(node: &Node, unit: UnitOfWork) -> std::sync::Arc<RejectionError> {
    match node.writer.commit(unit).await {
        Err(CommitError::Rejected(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

async fn stored(node: &Node) -> BTreeSet<TxId> {
    node.store.transactions_from(&[], 100).await.unwrap().into_iter().map(|(id, _)| id).collect()
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn history_that_comes_into_use_after_the_planning_stays(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let terms = AttachmentId::of(b"terms");
    node.commit(UnitOfWork::attachment(b"terms", "flow 1".to_owned())).await;
    let root = record_foreign(&node, |builder| builder.add_attachment(terms)).await;
    let parent = record_foreign(&node, |builder| builder.add_input(output(&root, 0))).await;
    spend(&node, &receive(&node, &[]).await).await;
    let mut plan = plan(&node, cutoff(&node.store).await).await;
    assert_eq!((plan.summary().transactions, plan.summary().attachments), (4, 1));

    let child = receive(&node, &[output(&parent, 0)]).await;
    let reason = rejection(&node, first_batch(&node, &mut plan).await).await;
    let RejectionError::Pinned(ids) = &*reason else { panic!("{reason:?}") };
    plan.keep(ids).await.unwrap();
    prune(&node, plan).await;
    assert_eq!(stored(&node).await, BTreeSet::from([root.id(), parent.id(), child.id()]));
    assert_eq!(node.store.missing_attachments(&[terms]).await.unwrap(), []);
}

/// All writers wait while a batch is pruned.
#[tokio::test(flavor = "multi_thread")]
async fn transactions_with_many_states_do_not_share_a_batch() {
    let node = new_node(Sqlite).await;
    for amount in [1, 2] {
        let coins = vec![coin(amount, "GBP", &us()); MAX_ARCHIVE_BATCH_STATES as usize];
        let issued = signed(transaction(&[], coins));
        node.record(&issued).await;
        let outputs =
            Vec::from_iter(issued.wire().outputs_with_refs().iter().map(|it| it.reference));
        node.record(&signed(transaction(&outputs, [coin(amount, "GBP", &them())]))).await;
    }
    let plan = plan(&node, Timestamp::MAX).await;
    assert_eq!(plan.summary().transactions, 4);
    assert_eq!(plan.batches(), 0..2);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn what_a_flow_has_found_stays_until_it_finishes(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let old = record_foreign(&node, |builder| builder).await;
    let mut earlier = plan(&node, cutoff(&node.store).await).await;
    let mut first = start(flow(1), None);
    first.found.transactions.insert(old.id());
    node.commit(UnitOfWork::step(first)).await;
    let reason = rejection(&node, first_batch(&node, &mut earlier).await).await;
    assert!(matches!(*reason, RejectionError::Pinned(_)), "{reason:?}");
    assert_eq!(plan(&node, Timestamp::MAX).await.summary().transactions, 0);

    node.commit(UnitOfWork::of(Operation::CloseArchiveRun(open_run(&node).await))).await;
    assert!(node.store.outdated_pins().await.unwrap().is_empty());
    let reason = rejection(&node, first_batch(&node, &mut earlier).await).await;
    assert!(matches!(*reason, RejectionError::RunClosed), "{reason:?}");
    node.commit(UnitOfWork::step(end(flow(1), "null"))).await;
    let swept = node.commit(UnitOfWork::cleanup(node.store.outdated_pins().await.unwrap())).await;
    assert_eq!(swept.removed_rows, 1);
    prune(&node, plan(&node, Timestamp::MAX).await).await;
    assert!(stored(&node).await.is_empty());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn step_that_relies_on_pruned_history_is_rejected(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let terms = AttachmentId::of(b"terms");
    node.commit(UnitOfWork::attachment(b"terms", "flow 1".to_owned())).await;
    let old = record_foreign(&node, |builder| builder.add_attachment(terms)).await;
    prune(&node, plan(&node, Timestamp::MAX).await).await;
    let child = signed(transaction(&[output(&old, 0)], [coin(1, "GBP", &us())]));
    let recording_of = |it| recording(it, StatesToRecord::OnlyRelevant, Finality::Final).recordings;

    let mut steps = [(); 3].map(|()| start(flow(1), None));
    steps[0].found.transactions.insert(old.id());
    steps[1].found.attachments.insert(terms);
    steps[2].recordings = recording_of(&child);
    for step in steps {
        let reason = rejection(&node, UnitOfWork::step(step)).await;
        assert!(matches!(*reason, RejectionError::Archived), "{reason:?}");
    }

    node.commit(UnitOfWork::attachment(b"terms", "flow 1".to_owned())).await;
    let mut step = start(flow(1), None);
    step.recordings = [recording_of(&old), recording_of(&child)].concat();
    node.commit(UnitOfWork::step(step)).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn only_old_unneeded_history_is_planned(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let store = &node.store;
    let first = receive(&node, &[]).await;
    let second = receive(&node, &[output(&first, 0)]).await;
    let third = spend(&node, &second).await;

    // The parent of an unconsumed state stays, but its other child does not.
    let coins = [coin(1, "GBP", &us()), coin(2, "GBP", &us())];
    let shared = signed(transaction(&[], coins));
    node.record(&shared).await;
    receive(&node, &[output(&shared, 1)]).await;
    let sibling = spend(&node, &shared).await;

    let referenced = record_foreign(&node, |builder| builder).await;
    let reference = output(&referenced, 0);
    let referring = record_foreign(&node, |builder| builder.add_reference(reference)).await;
    receive(&node, &[output(&referring, 0)]).await;

    let proposed = spend(&node, &receive(&node, &[]).await).await;
    let proposal = signed(transaction(&[output(&proposed, 0)], []));
    let unit = recording(&proposal, StatesToRecord::None, Finality::InFlight);
    node.commit(unit).await;

    let unsigned = transaction(&[], [coin(1, "GBP", &them())]);
    node.record(&unsigned).await;

    let lost = output(&receive(&node, &[]).await, 0);
    let unit = UnitOfWork::consumed_elsewhere(vec![(
        lost,
        TxId::new(SecureHash::sha256(b"a lost transaction")),
    )]);
    node.commit(unit).await;

    let resent = spend(&node, &receive(&node, &[]).await).await;
    let spent_recently = receive(&node, &[]).await;
    let cutoff = cutoff(store).await;
    spend(&node, &spent_recently).await;
    let mut unit = UnitOfWork::new();
    unit.distributions.push(Distribution {
        tx: resent.id(),
        peer: Audience::Node(them().name),
        direction: Direction::Sent,
        visibility: StatesToRecord::None,
        client_tag: None,
    });
    node.commit(unit).await;

    let mut plan = plan(&node, cutoff).await;
    let planned = BTreeSet::from_iter(plan.batch(0).await.unwrap().transactions);
    let expected = [&first, &second, &third, &sibling].map(SignedTransaction::id);
    assert_eq!(planned, BTreeSet::from(expected));
    let summary = plan.summary();
    let counts = (summary.transactions, summary.states, summary.kept);
    assert_eq!(counts, (4, 2, 14));

    // A recovery does not take a state with an archived consumer for a loss.
    prune(&node, plan).await;
    let consumed = store.consumed_references(None, 100).await.unwrap();
    let without_consumer = consumed.iter().filter(|(_, lost_at)| lost_at.is_some());
    assert!(without_consumer.map(|(state, _)| *state).eq([lost]));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn needed_and_uploaded_attachments_stay(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let mut ids = Vec::new();
    for uploader in ["flow unneeded", "flow needed", "user a"] {
        let id = AttachmentId::of(uploader.as_bytes());
        node.commit(UnitOfWork::attachment(uploader.as_bytes(), uploader.to_owned())).await;
        ids.push(id);
    }
    let add_all = |builder| ids.iter().copied().fold(builder, TransactionBuilder::add_attachment);
    record_foreign(&node, add_all).await;
    let needed = record_foreign(&node, |builder| builder.add_attachment(ids[1])).await;
    receive(&node, &[output(&needed, 0)]).await;

    let mut plan = plan(&node, Timestamp::MAX).await;
    assert_eq!(plan.unwritten_attachments(0).await.unwrap().len(), 3);
    let summary = plan.summary();
    assert_eq!((summary.attachments, summary.attachment_bytes), (1, 13));
    prune(&node, plan).await;
    let missing = node.store.missing_attachments(&ids).await.unwrap();
    assert_eq!(missing, [ids[0]]);
}

/// A client that books each produced state must not book a replayed payment twice.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn pruned_transaction_changes_the_vault_only_once(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let store = &node.store;
    let updates = async |cursor| store.vault_updates_since(cursor, 100).await.unwrap();
    let received = receive(&node, &[]).await;
    spend(&node, &received).await;
    let history = updates(Cursor::START).await;
    let cursor = store.vault_cursor().await;
    let cursor = cursor.unwrap();
    let archive = prune(&node, plan(&node, Timestamp::MAX).await).await;
    assert_eq!(updates(Cursor::START).await, []);

    for finality in [Finality::InFlight, Finality::Void, Finality::InFlight] {
        let unit = recording(&received, StatesToRecord::None, finality);
        node.commit(unit).await;
    }
    node.record(&received).await;
    assert_eq!(updates(Cursor::START).await, []);
    assert_eq!(store.unconsumed_references(None, 10).await.unwrap(), []);
    let stored = store.transactions(&[received.id()]).await.unwrap();
    assert!(stored[&received.id()].is_final);

    // The second archive has the transaction without its vault state.
    let again = prune(&node, plan(&node, Timestamp::MAX).await).await;
    for (archive, tombstones) in [(again, 1), (archive, 0)] {
        node.commit(UnitOfWork::import(Import { run: open_run(&node).await, ..archive })).await;
        assert_eq!(store.tombstones(&[received.id()]).await.unwrap().len(), tombstones);
    }
    node.record(&received).await;
    assert_eq!(updates(Cursor::START).await, history);
    assert_eq!(updates(cursor).await, []);
}

/// Records a final transaction with our output and a foreign one, and spends ours.
async fn receive_and_spend_first_of_two(node: &Node) -> SignedTransaction {
    let received = signed(transaction(&[], [coin(1, "GBP", &us()), coin(2, "GBP", &them())]));
    node.record(&received).await;
    spend(node, &received).await;
    received
}

/// Without its key, the archived output looks like a foreign one that the vault has never had.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn observing_after_a_key_loss_does_not_revive_an_archived_state(
    #[values(Sqlite, Postgres)] engine: Engine,
    #[values(false, true)] arrives_in_backchain: bool,
) {
    let mut node = new_node(engine).await;
    let received = receive_and_spend_first_of_two(&node).await;
    let archive = prune(&node, plan(&node, Timestamp::MAX).await).await;

    let fence = take_lease(&node.store, "b").await;
    let (without_keys, service) = node.store.writer(fence, Relevance::default());
    node.writer = without_keys;
    node.service = tokio::spawn(service.run());
    if arrives_in_backchain {
        node.commit(recording(&received, StatesToRecord::None, Finality::Final)).await;
    }
    node.commit(recording(&received, StatesToRecord::AllVisible, Finality::Final)).await;
    assert_eq!(node.store.vault_indexes(&received.id()).await.unwrap(), [1]);

    node.commit(UnitOfWork::import(archive)).await;
    assert!(node.store.unimported_archives().await.unwrap().is_empty());
    assert_eq!(node.store.vault_indexes(&received.id()).await.unwrap(), [0, 1]);
    let spent = output(&received, 0);
    assert!(node.store.consumed_among(&[spent]).await.unwrap().contains(&spent));
}

/// A recovery that holds a transaction resets its visibility, although the vault keeps some outputs.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn recording_a_held_transaction_does_not_revive_an_archived_state(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let received = receive_and_spend_first_of_two(&node).await;
    node.commit(UnitOfWork::of(Operation::ReviewOutputs(vec![output(&received, 1)]))).await;
    let archive = prune(&node, plan(&node, Timestamp::MAX).await).await;

    node.record(&received).await;
    assert_eq!(node.store.unconsumed_references(None, 10).await.unwrap(), []);
    node.commit(UnitOfWork::import(archive)).await;
    assert!(node.store.unimported_archives().await.unwrap().is_empty());
}
