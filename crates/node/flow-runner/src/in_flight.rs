//! Resolves in-flight transactions whose flow was killed, has failed or waits for a silent peer.
//!
//! The resolver asks the notary what it has committed, and cancels the transactions that are
//! abandoned or have expired. It never requests notarisation. Recording a transaction is
//! idempotent, so it does not matter if a flow records the same outcome.
//!
//! It runs on one instance of the node, and considers the flows of all of them.
//!
//! `Schedule` decides when to ask, and [`InFlightResolver::run`] does the I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use prometheus::IntGauge;
use quorate_flow::standard::RecoverFinality;
use quorate_flow::{Finality, Recording, RecoveryToken, StatesToRecord};
use quorate_identity::{Party, X500Name};
use quorate_ledger::{SignaturesError, StateRef, Timestamp, TransactionSignature, TxId};
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::peer_queries::PeerClient;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Shutdown};
use quorate_storage::{CommitError, InFlightTransaction, Store, UnitOfWork, Writer};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::host::FlowHost;
use super::node_flows::NodeFlows;
use super::notary_status::{NotaryStatus, ask_notary, missing_signatures};
use super::system::run_flow;

/// The interval between rounds. Each round reads one page of transaction ids.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const PAGE_SIZE: u32 = 5_000;

/// The maximum number of transactions that one round asks about.
const MAX_TRANSACTIONS_PER_ROUND: usize = 256;

/// A round takes no further transaction once it has this many states to ask about.
const MAX_STATES_PER_ROUND: usize = 5_000;

/// The maximum number of transactions with a backoff. Any others are due in every round.
const MAX_SCHEDULED: usize = 100_000;

/// How long a transaction is left to the flow that is working on it. The flow may be waiting for a
/// peer that has had the transaction notarised and will never say so.
const FLOW_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How long a transaction is polled in every round before backoff starts. After a notary's outage,
/// the request may stay queued until its sender reconnects, so this exceeds the longest delay
/// between attempts to reconnect.
const QUEUED_REQUEST_PERIOD: Duration = Duration::from_secs(120);
const MAX_BACKOFF: Duration = Duration::from_secs(600);

/// How long the notary must have been responding before a transaction is cancelled. A request that
/// was queued during an outage can arrive meanwhile.
const CANCELLATION_DELAY: Duration = Duration::from_secs(10);

/// Each cancellation takes one of the slots for system flows, which health checks need too.
const MAX_CONCURRENT_CANCELLATIONS: usize = 16;

/// How long a round waits for a cancellation, whose flow may be paused or hospitalised.
const CANCELLATION_TIMEOUT: Duration = Duration::from_secs(70);

/// How long after the end of its time window a transaction is cancelled. It allows for clock skew.
const EXPIRY_GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// The age from which an in-flight transaction counts as overdue in the metrics.
const OVERDUE_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
enum ResolveError {
    #[error(transparent)]
    Read(#[from] quorate_storage::Error),
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error(transparent)]
    Signatures(#[from] SignaturesError),
}

/// The background task that makes in-flight transactions final or discards them.
pub struct InFlightResolver {
    pub store: Store,
    pub writer: Writer,
    pub flows: Arc<NodeFlows>,
    pub host: Arc<FlowHost>,
    pub peers: PeerClient,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
    pub clock: Clock,
    pub overdue: IntGauge,
    pub shutdown: Shutdown,
}

/// The parts of an in-flight transaction that decide its outcome.
struct Question {
    tx: TxId,
    /// The states that must be unspent.
    states: Vec<StateRef>,
    /// Whether the transaction is abandoned or has expired.
    should_cancel: bool,
}

enum Verdict {
    /// The transaction is notarised with this signature.
    Committed(TransactionSignature),
    /// The transaction can never be notarised.
    Void,
}

impl Question {
    fn verdict(&self, status: &NotaryStatus) -> Option<Verdict> {
        if let Some(signature) = status.signatures.get(&self.tx) {
            return Some(Verdict::Committed(signature.clone()));
        }
        status.rules_out(self.tx, &self.states).then_some(Verdict::Void)
    }
}

impl InFlightResolver {
    /// Runs for ever. Cancellation-safe, because each outcome is recorded in one commit.
    pub async fn run(self) {
        let mut ticker = interval(ROUND_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut schedule = Schedule::default();
        let mut unreachable = BTreeSet::new();
        let mut after = None;
        let mut overdue = 0;
        loop {
            ticker.tick().await;
            let now = Timestamp::from_micros(self.clock.now_micros());
            // Another instance's clock may have been ahead when it recorded a transaction.
            let before = now + OVERDUE_AFTER;
            let page = self.store.transactions_in_flight(before, after, PAGE_SIZE);
            // The writer and the health check report a database outage.
            let Ok(page) = page.await else { continue };
            let round = self.round(&page, now, &mut schedule, &mut unreachable);
            if let Err(error) = round.await {
                let error = error_chain(&error);
                tracing::warn!(error, "cannot read in-flight transactions");
            }
            let old = page.iter().filter(|it| it.since + OVERDUE_AFTER < now);
            overdue += old.count();
            after = page.last().copied();
            if page.len() < PAGE_SIZE as usize {
                self.overdue.set(overdue as i64);
                after = None;
                overdue = 0;
                schedule.end_pass();
            }
        }
    }

    /// Asks about the transactions of `page` that are due, and records the outcomes.
    async fn round(
        &self,
        page: &[InFlightTransaction],
        now: Timestamp,
        schedule: &mut Schedule,
        unreachable: &mut BTreeSet<X500Name>,
    ) -> Result<(), quorate_storage::Error> {
        let mut due = schedule.due(page.iter().map(|found| found.tx), Instant::now());
        if due.is_empty() {
            return Ok(());
        }
        let active = self.flows.active_transactions(&due).await;
        schedule.select(&mut due, &active, Instant::now());

        let mut questions: BTreeMap<X500Name, Vec<(Party, Question)>> = BTreeMap::new();
        let mut verdicts = Vec::new();
        let mut to_cancel = Vec::new();
        let mut states = 0;
        for tx in due {
            let stored = self.store.transactions(&[tx]).await;
            let stored = stored.inspect_err(|_| schedule.unresolved(tx, Instant::now()));
            let Some(stored) = stored?.remove(&tx).filter(|stored| !stored.is_final) else {
                continue;
            };
            let wire = stored.transaction.wire();
            let Some(notary) = wire.notary().filter(|_| wire.needs_notary()) else {
                // An issuance cannot be cancelled, so `RecoverFinality` deposits and completes it.
                to_cancel.extend(self.store.is_abandoned(tx).await?.then_some(tx));
                verdicts.push((tx, None));
                continue;
            };
            let until = wire.time_window().and_then(|window| window.until());
            let has_expired = until.is_some_and(|until| until + EXPIRY_GRACE_PERIOD < now);
            let should_cancel = has_expired || self.store.is_abandoned(tx).await?;
            let question = Question { tx, states: wire.required_unspent(), should_cancel };
            states += question.states.len();
            let same_notary = questions.entry(notary.name.clone()).or_default();
            same_notary.push((notary.clone(), question));
            if states >= MAX_STATES_PER_ROUND {
                break;
            }
        }

        let network = Arc::clone(&self.network.borrow());
        let groups = questions.values();
        let groups: Vec<_> = groups.flat_map(|group| group.chunk_by(|a, b| a.0 == b.0)).collect();
        let mut asking = Vec::new();
        let mut tokens = Vec::new();
        for group in &groups {
            let states = Vec::from_iter(group.iter().flat_map(|(_, it)| &it.states).copied());
            let ids: Vec<TxId> = group.iter().map(|(_, it)| it.tx).collect();
            let peers = &self.peers;
            let database = Some((&self.store, &self.writer));
            let network = &network;
            let notary = &group[0].0;
            tokens.push(self.store.recovery_token(&notary.name).await?);
            asking.push(async move {
                ask_notary(peers, database, network, notary, &states, &ids).await
            });
        }
        let responses = join_all(asking).await;
        for ((group, response), token) in groups.iter().zip(responses).zip(&tokens) {
            let notary = &group[0].0.name;
            match response {
                Ok(status) => {
                    unreachable.remove(notary);
                    for (_, question) in *group {
                        let verdict = question.verdict(&status);
                        if verdict.is_none()
                            && question.should_cancel
                            && schedule.may_cancel(question.tx, Instant::now())
                        {
                            to_cancel.push(question.tx);
                        }
                        verdicts.push((question.tx, verdict.map(|verdict| (verdict, token))));
                    }
                }
                Err(error) => {
                    if unreachable.insert(notary.clone()) {
                        tracing::warn!(%error,
                            "in-flight transactions stay unresolved until their notary responds");
                    }
                    for (_, question) in *group {
                        schedule.unanswered(question.tx, Instant::now());
                    }
                }
            }
        }

        for (tx, verdict) in verdicts {
            // A transaction that is resolved leaves the schedule at the end of the next pass.
            schedule.unresolved(tx, Instant::now());
            if let Some((verdict, token)) = verdict
                && let Err(error) = self.record(tx, verdict, token, schedule).await
            {
                tracing::warn!(transaction = %tx, error = error_chain(&error),
                    "cannot record the outcome of an in-flight transaction");
            }
        }
        // A failed cancellation is repeated when its transaction is next due.
        for chunk in to_cancel.chunks(MAX_CONCURRENT_CANCELLATIONS) {
            let decided = join_all(chunk.iter().map(|tx| self.cancel(*tx))).await;
            if !decided.contains(&true) {
                break;
            }
        }
        Ok(())
    }

    /// Cancels a transaction, and returns whether it is now void or final.
    async fn cancel(&self, tx: TxId) -> bool {
        let flow = RecoverFinality { transaction: Some(tx) };
        let error =
            match timeout(CANCELLATION_TIMEOUT, run_flow(&self.flows, &self.clock, &flow)).await {
                Ok(Ok(results)) => results.into_iter().find_map(|result| result.error),
                Ok(Err(error)) => Some(error_chain(&error)),
                Err(_) => Some("its flow has not finished; see `flow list`".to_owned()),
            };
        match &error {
            None => tracing::info!(transaction = %tx, "settled an abandoned transaction"),
            Some(error) => tracing::warn!(transaction = %tx, error, "cannot cancel a transaction"),
        }
        error.is_none()
    }

    /// Records the verdict from a query that was sent after `token` was read.
    async fn record(
        &self,
        tx: TxId,
        verdict: Verdict,
        token: &RecoveryToken,
        schedule: &mut Schedule,
    ) -> Result<(), ResolveError> {
        let stored = self.store.transactions(&[tx]).await?.remove(&tx);
        let Some(stored) = stored.filter(|stored| !stored.is_final) else {
            return Ok(());
        };
        let mut unit = UnitOfWork::new();
        unit.recovery_tokens.insert(token.clone());
        let (transaction, finality) = match verdict {
            Verdict::Void => (stored.transaction, Finality::Void),
            Verdict::Committed(signature) => {
                let signed = stored.transaction.with_signatures([signature])?;
                let network = Arc::clone(&self.network.borrow());
                let withheld = missing_signatures(&self.peers, &network, &signed).await;
                let signed = signed.with_signatures(withheld)?;
                if signed.verify_required_signatures().is_ok() {
                    (signed, Finality::Final)
                } else if signed.missing_signers() == stored.transaction.missing_signers()
                    && !schedule.needs_report(tx)
                {
                    return Ok(());
                } else {
                    // No peer would accept the outputs without the other signatures, but the inputs
                    // are spent all the same.
                    let inputs = signed.wire().inputs().iter();
                    unit.consumed_elsewhere = inputs.map(|input| (*input, tx)).collect();
                    (signed, Finality::InFlight)
                }
            }
        };
        let missing = transaction.missing_signers();
        unit.recordings.push(Recording::of_stored(
            transaction,
            StatesToRecord::OnlyRelevant,
            finality,
        ));
        let forgeries = self.host.forgeries();
        let now = Timestamp::from_micros(self.clock.now_micros());
        let permit = forgeries.permit(&unit.recordings, now, &self.shutdown).await;
        let Some(permit) = permit else { return Ok(()) };
        unit.settings.extend(permit.setting.clone());
        self.writer.commit(unit).await?;
        drop(permit);
        match finality {
            Finality::Final => {
                tracing::info!(transaction = %tx, "an in-flight transaction is now final");
            }
            Finality::Void => tracing::info!(transaction = %tx,
                "discarded an in-flight transaction that can never be notarised"),
            Finality::InFlight => {
                schedule.set_reported(tx);
                tracing::error!(transaction = %tx, ?missing,
                    "a transaction that this node signed was notarised, but this node lacks other \
                     parties' signatures; its inputs are spent and its outputs are not in the \
                     vault; ask the counterparty for the complete transaction");
            }
        }
        Ok(())
    }
}

/// When to ask about each in-flight transaction. It is not durable: after a restart, every
/// transaction starts without backoff.
#[derive(Default)]
struct Schedule {
    entries: HashMap<TxId, Entry>,
}

struct Entry {
    first_seen: Instant,
    due: Instant,
    /// When the notary first responded without resolving the transaction. A failed query resets it.
    unresolved_since: Option<Instant>,
    seen_in_pass: bool,
    /// Whether the transaction was recorded and logged as notarised without some parties' signatures.
    is_reported: bool,
}

impl Schedule {
    /// Notes that `transactions` are in flight, and returns those that are due, longest due first.
    /// A new transaction is not due yet, because its flow normally finishes within a round.
    fn due(&mut self, transactions: impl Iterator<Item = TxId>, now: Instant) -> Vec<TxId> {
        let mut due = Vec::new();
        for tx in transactions {
            let has_room = self.entries.len() < MAX_SCHEDULED;
            if let Some(entry) = self.entries.get_mut(&tx) {
                entry.seen_in_pass = true;
                due.extend((entry.due <= now).then_some((entry.due, tx)));
            } else if has_room {
                let entry = Entry {
                    first_seen: now,
                    due: now,
                    unresolved_since: None,
                    seen_in_pass: true,
                    is_reported: false,
                };
                self.entries.insert(tx, entry);
            } else {
                due.push((now, tx));
            }
        }
        due.sort_unstable();
        due.into_iter().map(|(_, tx)| tx).collect()
    }

    /// Reduces `due` to one round's work. The `active` transactions, which have a flow, come last.
    fn select(&self, due: &mut Vec<TxId>, active: &HashSet<TxId>, now: Instant) {
        let is_new = |entry: &Entry| now < entry.first_seen + FLOW_GRACE_PERIOD;
        due.retain(|tx| !(active.contains(tx) && self.entries.get(tx).is_some_and(is_new)));
        due.sort_by_key(|tx| active.contains(tx));
        due.truncate(MAX_TRANSACTIONS_PER_ROUND);
    }

    /// Notes that the notary did not respond. Requests may be queueing up for it, so the backoff
    /// starts again.
    fn unanswered(&mut self, tx: TxId, now: Instant) {
        if let Some(entry) = self.entries.get_mut(&tx) {
            entry.due = now;
            entry.unresolved_since = None;
        }
    }

    /// Notes a response after which the transaction may still be in flight.
    fn unresolved(&mut self, tx: TxId, now: Instant) {
        if let Some(entry) = self.entries.get_mut(&tx) {
            let waited = now - *entry.unresolved_since.get_or_insert(now);
            let backoff = waited.saturating_sub(QUEUED_REQUEST_PERIOD) / 4;
            entry.due = now + backoff.min(MAX_BACKOFF);
        }
    }

    /// Returns true if a queued request for the transaction has had time to reach the notary.
    fn may_cancel(&self, tx: TxId, now: Instant) -> bool {
        self.entries.get(&tx).is_none_or(|entry| {
            entry.unresolved_since.is_some_and(|since| since + CANCELLATION_DELAY <= now)
        })
    }

    fn needs_report(&self, tx: TxId) -> bool {
        self.entries.get(&tx).is_some_and(|entry| !entry.is_reported)
    }

    fn set_reported(&mut self, tx: TxId) {
        self.entries.entry(tx).and_modify(|entry| entry.is_reported = true);
    }

    /// Forgets the transactions that a complete pass over the database no longer found.
    fn end_pass(&mut self) {
        self.entries.retain(|_, entry| std::mem::take(&mut entry.seen_in_pass));
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::SecureHash;

    use super::*;

    #[test]
    fn backoff_starts_late_grows_to_its_limit_and_restarts_after_an_outage() {
        let tx = TxId::new(SecureHash::sha256(b"abandoned"));
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut asked = Vec::new();
        for second in 0..10_000 {
            if schedule.due([tx].into_iter(), at(second)) == [tx] {
                schedule.unresolved(tx, at(second));
                asked.push(second);
            }
            schedule.end_pass();
        }
        assert_eq!(asked[..120], Vec::from_iter(1..=120));
        assert_eq!(asked[asked.len() - 1] - asked[asked.len() - 2], 600);
        schedule.unanswered(tx, at(10_000));
        schedule.unresolved(tx, at(10_001));
        assert_eq!(schedule.due([tx].into_iter(), at(10_002)), [tx]);
        schedule.end_pass();
        schedule.end_pass();
        assert!(schedule.entries.is_empty());
    }
}
