//! Checks that the network is idle, and that the results and vaults of the honest members agree with
//! the notary.
//!
//! A hostile submitter can have a transaction notarised without offering it to the payee, or withhold
//! the other parties' signatures. Such a transaction is exempt until the member has fetched it from
//! a validating notary. A non-validating notary cannot supply it.

mod books;

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::standard::KEEP_COPY;
use quorate_flow::{Flow as _, FlowError, FlowId};
use quorate_identity::SecureHash;
use quorate_ledger::{Account, NotaryError, SignedTransaction, StateRef, TxId};
use quorate_runtime::Clock;
use quorate_storage::Spends;
use rusqlite::Row;

use self::books::Books;
use crate::app::{
    Ask, Chat, ChatMode, Cheat, Chores, EffectRecord, Merge, Pay, Swap, flow_of, owner_of,
    verdicts_of,
};
use crate::history::Record;
use crate::history::changes::FlowRow;
use crate::nodes::{Node, World};
use crate::template::{identity_key, legal_name};
use crate::workload::{Outcome, Request, Workload};

/// What has yet to happen.
pub(crate) type Pending = String;

macro_rules! expect {
    ($condition:expr, $($text:tt)*) => {
        if !$condition {
            return Err(format!($($text)*));
        }
    };
}

/// The work that an idle node does not have, and the query that describes each item.
const LEFTOVERS: [(&str, &str); 5] = [
    ("a quarantine", "SELECT quarantine FROM database_state WHERE quarantine IS NOT NULL"),
    (
        "flows",
        "SELECT class || ' ' || status || ': ' || COALESCE(progress, '') FROM flows
         WHERE finished_at IS NULL",
    ),
    ("messages from", "SELECT peer FROM inbox"),
    ("messages for", "SELECT peer FROM outbox"),
    ("soft locks", "SELECT hex(flow_id) FROM vault_locks"),
];

/// Returns the first thing that should happen and has not. Panics at what must never happen.
pub(crate) fn check_ledgers(world: &World, workload: &Workload) -> Result<(), Pending> {
    for node in &world.nodes {
        expect!(!node.is_recovering.get(), "{} is being recovered", node.name);
        for (kind, sql) in LEFTOVERS {
            let left = node.database.column::<String>(sql);
            expect!(left.is_empty(), "{} has {kind} {left:?}", node.name);
        }
    }
    for request in workload.requests.borrow().iter() {
        expect!(request.waiting_clients.get() == 0, "{} has no outcome", request.client_id);
    }
    let history = world.history.read();
    let ledger = Ledger::read(world, &history)?;
    let books = Books::new(world, &history, &ledger);
    books.check_orders();
    for node in world.members().iter().filter(|node| !node.is_hostile) {
        let exempt = check_vault(world, &history, &ledger, node)?;
        if let Some(pending) = books.find_missing_account(workload, node) {
            return Err(pending);
        }
        books.check_balances(node, &exempt);
        check_responders(&history, &ledger, node);
    }
    for request in workload.requests.borrow().iter().filter(|it| !it.node.is_hostile) {
        if let Some(id) = check_effects(&history, &ledger, request) {
            books.check_transfer(request, id);
        }
    }
    Ok(())
}

/// The gauges that are zero on an idle instance.
const IDLE_GAUGES: [&str; 3] =
    ["quorate_flows_in_flight", "quorate_flows_held_messages", "quorate_flows_waiting_for_states"];

/// Returns the first instance that is not healthy and idle.
pub(crate) async fn check_health(world: &World) -> Result<(), Pending> {
    for node in &world.nodes {
        expect!(node.active_instance().is_some(), "{} has no active instance", node.name);
    }
    for instance in world.instances() {
        let running = instance.running().ok_or(format!("{} is down", instance.name))?;
        let check = async { running.control.check_health(&Clock::system()).await };
        let health = running.os.run(check).await.ok_or(format!("{} has exited", instance.name))?;
        expect!(health.ok, "{} is unhealthy: {}", instance.name, health.message);
        for gauge in running.metrics.gather().iter().filter(|it| IDLE_GAUGES.contains(&it.name())) {
            let value = gauge.get_metric()[0].get_gauge().get_value();
            expect!(value == 0.0, "{} has {} {value}", instance.name, gauge.name());
        }
    }
    Ok(())
}

/// The transactions that have taken effect.
struct Ledger<'a> {
    transactions: BTreeMap<TxId, &'a SignedTransaction>,
    spent: BTreeMap<StateRef, TxId>,
}

fn tx_id(row: &Row<'_>, column: usize) -> TxId {
    TxId::new(SecureHash::from_bytes(row.get_unwrap(column)))
}

fn state_ref(row: &Row<'_>) -> StateRef {
    StateRef::new(tx_id(row, 0), row.get_unwrap(1))
}

fn stored_transactions(node: &Node) -> BTreeMap<TxId, bool> {
    let sql = "SELECT tx_id, status FROM transactions UNION ALL SELECT tx_id, 1 FROM archived_transactions";
    node.database.query(sql, |row| (tx_id(row, 0), row.get_unwrap(1))).into_iter().collect()
}

fn history_pages(node: &Node) -> Vec<Spends> {
    let decode = |row: &Row<'_>| borsh::from_slice(&row.get_unwrap::<_, Vec<u8>>(0)).unwrap();
    node.database.query("SELECT spends FROM notary_history", decode)
}

fn notarised_transactions(node: &Node) -> Vec<TxId> {
    let mut ids = node.database.query("SELECT tx_id FROM notary_transactions", |row| tx_id(row, 0));
    ids.extend(history_pages(node).into_iter().flat_map(|page| page.transactions).map(|it| it.tx));
    ids
}

/// Reads the table of a database notary, or the history of a cluster's worker.
fn spent_states(node: &Node) -> BTreeMap<StateRef, TxId> {
    let sql = "SELECT tx_id, idx, consumed_by FROM notary_states";
    let mut spent =
        BTreeMap::from_iter(node.database.query(sql, |row| (state_ref(row), tx_id(row, 2))));
    for (state, consumer) in history_pages(node).into_iter().flat_map(|page| page.states) {
        assert_eq!(spent.insert(state, consumer), None, "{state} is spent twice in the history");
    }
    spent
}

impl<'a> Ledger<'a> {
    /// Takes the notarised transactions, and the issuances that a member has.
    fn read(world: &World, history: &'a Record) -> Result<Self, Pending> {
        let mut replicas = world.notary_nodes().iter().map(|node| spent_states(node));
        let spent = replicas.next().unwrap();
        expect!(replicas.all(|other| other == spent), "the notary's workers disagree");
        let mut effective = BTreeSet::from_iter(spent.values().copied());
        // An issuance that an account signs is notarised, although it spends nothing.
        let has_no_inputs = |id: &TxId| {
            history.transactions.get(id).is_some_and(|it| it.wire().inputs().is_empty())
        };
        let notarised = notarised_transactions(&world.notary_nodes()[0]);
        effective.extend(notarised.into_iter().filter(has_no_inputs));
        for member in world.members() {
            let stored = stored_transactions(member).into_iter();
            let finals = stored.filter_map(|(id, is_final)| is_final.then_some(id));
            effective.extend(finals.filter(|id| !history.transactions[id].wire().needs_notary()));
        }
        let known = history.transactions.iter().filter(|(id, _)| effective.contains(*id));
        let transactions = BTreeMap::from_iter(known.map(|(id, transaction)| (*id, transaction)));
        for id in &history.finalised {
            let is_issuance = !history.transactions[id].wire().needs_notary();
            expect!(is_issuance || effective.contains(id), "the notary lacks the final {id}");
        }
        for (id, transaction) in &transactions {
            for input in transaction.wire().inputs() {
                expect!(transactions.contains_key(&input.tx), "the source of {input} is lost");
                assert_eq!(spent.get(input), Some(id), "{input} is spent twice");
            }
        }
        Ok(Self { transactions, spent })
    }
}

/// Returns the transactions that a hostile member may have withheld from the node.
fn check_vault(
    world: &World,
    history: &Record,
    ledger: &Ledger<'_>,
    node: &Node,
) -> Result<BTreeSet<TxId>, Pending> {
    let name = node.name;
    let record = history.node(name);
    let stored = stored_transactions(node);
    let sql = "SELECT tx_id, idx, status FROM vault_states WHERE state IS NOT NULL";
    let vault = node.database.query(sql, |row| (state_ref(row), row.get_unwrap::<_, bool>(2)));
    let vault = BTreeMap::from_iter(vault);
    let archived =
        node.database.query("SELECT tx_id FROM archived_transactions", |row| tx_id(row, 0));
    let own_key = identity_key(name).public().clone();
    let hostile_key = world.hostile_member().map(|it| identity_key(it.name).public().clone());
    let mut exempt = BTreeSet::new();
    for (id, transaction) in &ledger.transactions {
        let wire = transaction.wire();
        let may_be_withheld = hostile_key.is_some()
            && wire.needs_notary()
            && wire.submitter().is_none_or(|key| Some(key) == hostile_key.as_ref());
        let can_complete = record.agreed.contains(id)
            && (world.notary.is_validating || record.fully_signed.contains(id));
        if may_be_withheld && !can_complete && !node.has_fetched_withheld.get() {
            exempt.insert(*id);
            continue;
        }
        for output in wire.outputs_with_refs() {
            let state = output.reference;
            let is_own = *owner_of(&output.state.participants[0]).host() == own_key;
            let is_archived = archived.contains(id) && ledger.spent.contains_key(&state);
            let is_kept = vault.contains_key(&state) || is_archived;
            expect!(is_kept || !is_own, "{name} lacks its state {state}");
            let may_have = is_own || output.state.is::<Account>();
            assert!(!vault.contains_key(&state) || may_have, "{name} has another's state {state}");
        }
    }
    for (id, is_final) in &stored {
        expect!(*is_final || exempt.contains(id), "{name} has not resolved {id}");
    }
    for (state, is_consumed) in &vault {
        assert!(ledger.transactions.contains_key(&state.tx), "{name} has the void state {state}");
        match ledger.spent.get(state) {
            None => expect!(!is_consumed, "{name} cannot spend {state}"),
            Some(by) if exempt.contains(by) => {}
            Some(by) => expect!(
                *is_consumed && stored.get(by) == Some(&true),
                "{name} lacks {by}, which has spent {state}"
            ),
        }
    }
    Ok(exempt)
}

/// Checks that what a responder has learnt about a transaction agrees with the notary.
fn check_responders(history: &Record, ledger: &Ledger<'_>, node: &Node) {
    for (id, is_final) in verdicts_of(&legal_name(node.name)) {
        if history.node(node.name).agreed.contains(&id) {
            let is_effective = ledger.transactions.contains_key(&id);
            assert_eq!(is_final, is_effective, "a responder of {} is wrong about {id}", node.name);
        }
    }
}

/// Checks that a request has taken effect at most once, and as its client was told. Returns its
/// transaction of coins.
fn check_effects(history: &Record, ledger: &Ledger<'_>, request: &Request) -> Option<TxId> {
    let client_id = &request.client_id;
    let flows = &history.node(request.node.name).flows;
    let is_ours = |flow: &FlowId| {
        flows.get(flow).is_some_and(|(row, _)| row.client_id.as_ref() == Some(client_id))
    };
    let by_flow = ledger.transactions.iter().filter_map(|(id, it)| Some((flow_of(it)?, *id)));
    let effects = Vec::from_iter(by_flow.filter(|(flow, _)| is_ours(flow)));
    assert!(effects.len() <= 1, "{client_id} has taken effect twice: {effects:?}");
    for outcome in request.outcomes.borrow().iter() {
        let Outcome::Finished(row) = outcome else { continue };
        let effect = effects.iter().find(|(by, _)| *by == row.id).map(|(_, id)| *id);
        let is_true = match (row.status.as_str(), &row.outcome) {
            ("COMPLETED", Some(result)) => effect == serde_json::from_str(result).ok(),
            // The outcome is unknown.
            ("KILLED", Some(_)) => true,
            _ => effect.is_none(),
        };
        assert!(is_true, "the ledger has {effect:?}, but {client_id} got {row:?}");
    }
    effects.first().map(|(_, id)| *id)
}

/// Checks the results that do not concern the ledger. A flow may fail only as its code anticipates,
/// unless one of its parties is hostile or has lost flows. A hostile party alone cannot leave the
/// outcome unknown.
pub(crate) fn check_results(world: &World, workload: &Workload) {
    for request in workload.requests.borrow().iter().filter(|it| !it.node.is_hostile) {
        let is_disturbed = is_disturbed(world, request);
        if let Some(first) =
            request.outcomes.borrow().first().filter(|_| request.must_complete.get())
        {
            let is_completed = matches!(first, Outcome::Finished(row) if row.status == "COMPLETED");
            assert!(is_completed, "{} {} ended as {first:?}", request.client_id, request.arguments);
        }
        for outcome in request.outcomes.borrow().iter() {
            let is_expected = match outcome {
                Outcome::Finished(row) if row.status == "COMPLETED" => {
                    is_correct(world, request, row)
                }
                Outcome::Finished(row) if row.status == "FAILED" => {
                    is_disturbed
                        || is_anticipated(request, row, workload.skips_locking)
                        || (world.has_key_succession.get() && is_cut_off(row))
                }
                _ => request.node.has_lost_flows.get(),
            };
            assert!(
                is_expected,
                "{} {} ended as {outcome:?}",
                request.client_id, request.arguments
            );
        }
    }
}

/// Returns whether a client waits for a flow that [`check_results`] does not allow to time out.
pub(crate) fn awaits_undisturbed_flow(world: &World, workload: &Workload) -> bool {
    let requests = workload.requests.borrow();
    requests.iter().any(|it| {
        it.waiting_clients.get() > 0 && (it.must_complete.get() || !is_disturbed(world, it))
    })
}

/// Returns whether a notary worker was restored, and each unfinished flow is a `KeepCopy` flow whose
/// session has ended.
pub(crate) fn awaits_only_orphaned_copies(world: &World) -> bool {
    let sql = format!(
        r#"SELECT class = '{KEEP_COPY}' AND instr(COALESCE(checkpoint, ''), '"peer_ended":true') > 0
           FROM flows WHERE finished_at IS NULL"#
    );
    let is_orphaned =
        Vec::from_iter(world.nodes.iter().flat_map(|node| node.database.column::<bool>(&sql)));
    world.notary_nodes().iter().any(|node| node.has_lost_flows.get())
        && !is_orphaned.is_empty()
        && !is_orphaned.contains(&false)
}

fn is_disturbed(world: &World, request: &Request) -> bool {
    let mut parties = world.nodes.iter().filter(|node| request.involves(node));
    parties.any(|node| node.is_hostile || node.has_lost_flows.get())
}

fn is_correct(world: &World, request: &Request, row: &FlowRow) -> bool {
    let result = row.outcome.as_deref().unwrap();
    match request.class {
        Chores::NAME => {
            let effects: Vec<EffectRecord> = serde_json::from_str(result).unwrap();
            effects.iter().all(|effect| world.effects.has_returned(effect))
        }
        Chat::NAME => {
            let chat: Chat = serde_json::from_value(request.arguments.clone()).unwrap();
            let may_time_out = matches!(chat.mode, ChatMode::WithTimeout(_));
            result == "\"done\"" || (may_time_out && result == "\"timed out\"")
        }
        Ask::NAME => result == "\"answered\"" || Ask::timed_out_token(result).is_some(),
        _ => true,
    }
}

/// Returns whether a flow failed because one of its parties learnt of a key succession before another.
fn is_cut_off(row: &FlowRow) -> bool {
    let error: FlowError = serde_json::from_str(row.outcome.as_deref().unwrap()).unwrap();
    matches!(error, FlowError::Notary { error: NotaryError::CutOff, .. })
        || error.failure().code.as_deref() == Some("quorate.CutOff")
        || error.to_string().contains("key successions, and this node knows fewer")
}

fn is_anticipated(request: &Request, row: &FlowRow, skips_locking: bool) -> bool {
    let error: FlowError = serde_json::from_str(row.outcome.as_deref().unwrap()).unwrap();
    let spends = [Pay::NAME, Swap::NAME, Merge::NAME, Cheat::NAME].contains(&request.class);
    let chat = serde_json::from_value::<Chat>(request.arguments.clone()).ok();
    match (error, chat.map(|chat| chat.mode)) {
        (FlowError::Insufficient { .. }, _) => spends,
        (FlowError::Notary { error: NotaryError::Conflict { .. }, .. }, _) => skips_locking,
        (FlowError::Counterparty { message, .. }, Some(ChatMode::ResponderFails(_))) => {
            message == "no more"
        }
        (FlowError::Counterparty { message, .. }, None) => message.contains("not enough"),
        (FlowError::Failed(message), Some(ChatMode::InitiatorFails(_))) => message == "enough",
        (FlowError::Rejected { .. }, Some(ChatMode::NoResponder)) => true,
        _ => false,
    }
}
