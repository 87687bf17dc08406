//! The singleton job with which a validating notary's worker replaces the copies of transactions
//! that another worker has lost (decision 0054).
//!
//! It only finds the transactions and stores their late copies, which [`crate::deliveries`] sends.
//! One database setting holds its state, so a repair survives a crash or a failover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_flow::Delivery;
use quorate_flow::standard::late_copy;
use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::{Timestamp, TxId, canonical};
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::notary_queries::{Copies, FindCopies};
use quorate_node_network::peer_queries::{PeerClient, QueryFailure, QueryRouter};
use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{CopyLevel, CoveredStore, DatabaseIncarnation, Store, UnitOfWork, Writer};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::forgeries::Forgeries;
use crate::job_error::JobError;

/// The setting with the job's state. Deleting it starts a repair.
pub const SETTING: &str = "copyRepair";

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a scan waits for a silent worker, before that worker counts as having no copies.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(300);

/// The pause between two pages of a scan, which leaves the databases to payments.
const PAGE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct State {
    /// All workers, each with its database as of its last response.
    workers: BTreeMap<X500Name, Option<DatabaseIncarnation>>,
    /// Whether all other workers have last reported a finished repair for the same `workers`.
    is_confirmed: bool,
    repair: Option<Repair>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Repair {
    started_at: Timestamp,
    /// How many flows from before `started_at` were copying when the last scan began. They may
    /// have relied on the lost database, and the scan may miss their transactions.
    copying_flows: u64,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Phase {
    Scanning { after: Option<TxId> },
    AwaitingFlows,
}

impl State {
    /// An unknown value counts as absent, which starts a repair.
    async fn load(store: &Store) -> Result<Self, quorate_storage::Error> {
        Ok(Self::decode(store.setting(SETTING).await?.as_deref()))
    }

    fn decode(text: Option<&str>) -> Self {
        text.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default()
    }

    fn workers_hash(&self) -> SecureHash {
        SecureHash::sha256(&canonical::encode(&self.workers))
    }

    /// A repair stores its deliveries before it ends, so they are read after the state.
    async fn owes_copies(
        &self,
        store: &Store,
        notary: &Party,
    ) -> Result<bool, quorate_storage::Error> {
        Ok(self.repair.is_some() || store.delivery_recipients().await?.contains(&notary.owning_key))
    }
}

/// The validating notary of which this node is a worker.
struct OwnNotary {
    identity: Party,
    me: X500Name,
    others: Vec<X500Name>,
}

impl OwnNotary {
    fn find(network: &NetworkSnapshot) -> Option<Self> {
        let me = network.own().identities[0].party().name;
        let mut validating = network.notaries().iter().filter(|it| it.validating);
        let notary = validating.find(|it| network.can_act_for(&me, &it.identity.name))?;
        let mut others = network.serving_nodes(&notary.identity.name);
        others.retain(|worker| *worker != me);
        Some(Self { identity: notary.identity.clone(), me, others })
    }

    fn has_never_had_others(&self, state: &State) -> bool {
        self.others.is_empty() && state.workers.is_empty()
    }

    async fn own_database(
        &self,
        store: &Store,
    ) -> Result<DatabaseIncarnation, quorate_storage::Error> {
        Ok(store.deposit_account(&self.me).await?.database)
    }
}

/// Returns whether this node is a worker of a validating notary that may lack a second copy.
pub async fn is_pending(
    store: &Store,
    network: &NetworkSnapshot,
) -> Result<bool, quorate_storage::Error> {
    let Some(notary) = OwnNotary::find(network) else {
        return Ok(false);
    };
    let state = State::load(store).await?;
    if notary.has_never_had_others(&state) {
        return Ok(false);
    }
    let database = notary.own_database(store).await?;
    let is_current = state.workers.get(&notary.me) == Some(&Some(database))
        && state.workers.len() == notary.others.len() + 1
        && notary.others.iter().all(|worker| state.workers.contains_key(worker));
    Ok(!is_current || !state.is_confirmed || state.owes_copies(store, &notary.identity).await?)
}

/// Registers the handler of [`FindCopies`].
pub fn serve(
    router: &mut QueryRouter,
    store: CoveredStore,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
) {
    router.register(move |peer, query: FindCopies| {
        let notary = OwnNotary::find(&network.borrow());
        find_copies(store.clone(), notary, peer, query)
    });
}

async fn find_copies(
    store: CoveredStore,
    notary: Option<OwnNotary>,
    peer: X500Name,
    FindCopies(ids): FindCopies,
) -> Result<Copies, QueryFailure> {
    let Some(notary) = notary.filter(|it| it.others.contains(&peer)) else {
        return Err(QueryFailure::refused("only this notary's workers may ask for its copies"));
    };
    if ids.len() > FindCopies::MAX_TRANSACTIONS as usize {
        return Err(QueryFailure::refused("the query names too many transactions"));
    }
    let database = notary.own_database(&store).await?;
    let state = State::load(&store).await?;
    let owes_copies = state.owes_copies(&store, &notary.identity).await?;
    let mut levels = Vec::new();
    if !ids.is_empty() {
        levels = store.copy_levels(&ids).await?;
    }
    Ok(Copies { database, repaired_for: (!owes_copies).then(|| state.workers_hash()), levels })
}

/// The job. It does nothing unless the node is a worker of a validating notary.
pub struct CopyRepair {
    pub store: Store,
    pub writer: Writer,
    pub peers: PeerClient,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
    pub forgeries: Arc<Forgeries>,
    pub clock: Clock,
}

impl CopyRepair {
    /// Runs for ever. Cancellation-safe, because each step is one commit.
    pub async fn run(self) {
        let mut all_responded_at = Instant::now();
        let mut last_error = String::new();
        loop {
            let pause = self.step(&mut all_responded_at).await.unwrap_or_else(|error| {
                let error = error_chain(&error);
                if error != last_error {
                    tracing::warn!(error, "cannot check the workers' copies");
                    last_error = error;
                }
                POLL_INTERVAL
            });
            sleep(pause).await;
        }
    }

    /// Polls the other workers, and advances a repair by one page. Returns the pause that follows.
    async fn step(&self, all_responded_at: &mut Instant) -> Result<Duration, JobError> {
        let Some(notary) = OwnNotary::find(&self.network.borrow()) else {
            return Ok(POLL_INTERVAL);
        };
        let setting = self.store.setting(SETTING).await?;
        let stored = State::decode(setting.as_deref());
        if notary.has_never_had_others(&stored) {
            return Ok(POLL_INTERVAL);
        }
        let mut page = Vec::new();
        if let Some(Repair { phase: Phase::Scanning { after }, .. }) = stored.repair {
            let limit = FindCopies::MAX_TRANSACTIONS;
            let rows = self.store.transactions_to_deposit(after, limit).await?;
            page.extend(rows.into_iter().map(|it| it.id));
        }
        let responses = self.ask(&notary.others, &page).await;
        let have_all_responded = responses.len() == notary.others.len();
        if have_all_responded {
            *all_responded_at = Instant::now();
        }
        // A silent worker's transactions would seem to have one copy.
        let may_compare = !responses.is_empty()
            && (have_all_responded || all_responded_at.elapsed() >= SILENCE_TIMEOUT);

        let mut state = State { repair: stored.repair, ..State::default() };
        state.workers.insert(notary.me.clone(), Some(notary.own_database(&self.store).await?));
        for worker in &notary.others {
            let last = stored.workers.get(worker).copied().flatten();
            let database = responses.get(worker).map(|it| it.database).or(last);
            state.workers.insert(worker.clone(), database);
        }
        let hash = Some(state.workers_hash());
        state.is_confirmed =
            have_all_responded && responses.values().all(|it| it.repaired_for == hash);

        let mut unit = UnitOfWork::new();
        if state.workers != stored.workers {
            tracing::info!("the notary's workers or their databases have changed; checking copies");
            let now = Timestamp::from_micros(self.clock.now_micros());
            state.repair = Some(self.begin_scan(now).await?);
        } else if let Some(repair) = stored.repair {
            state.repair = match (repair.phase, page.last()) {
                (Phase::AwaitingFlows, _) => {
                    let next = self.begin_scan(repair.started_at).await?;
                    // A member can influence the count, but can cause only a few scans this way.
                    let has_halved = next.copying_flows <= repair.copying_flows / 2;
                    Some(if has_halved { next } else { repair })
                }
                (_, None) if repair.copying_flows == 0 => None,
                (_, None) => Some(Repair { phase: Phase::AwaitingFlows, ..repair }),
                (_, Some(_)) if !may_compare => Some(repair),
                (_, Some(last)) => {
                    unit.deliveries =
                        self.missing_copies(&notary.identity, &page, &responses).await?;
                    Some(Repair { phase: Phase::Scanning { after: Some(*last) }, ..repair })
                }
            };
        }
        if stored.is_confirmed && !have_all_responded {
            let silent = notary.others.iter().filter(|it| !responses.contains_key(it));
            let workers = Vec::from_iter(silent.map(ToString::to_string)).join("; ");
            tracing::warn!(workers, "workers do not report their copies");
        }
        if state == stored {
            return Ok(POLL_INTERVAL);
        }
        // An import of archived history restarts the repair.
        unit.expected_settings.push((SETTING.to_owned(), setting));
        unit.settings.push((SETTING.to_owned(), serde_json::to_string(&state).ok()));
        self.writer.commit(unit).await?;
        Ok(PAGE_PAUSE)
    }

    /// Returns the responses of the workers that are not silent.
    async fn ask(&self, workers: &[X500Name], ids: &[TxId]) -> BTreeMap<X500Name, Copies> {
        let mut queries = Vec::new();
        for worker in workers {
            queries.push(self.peers.ask(worker, FindCopies(ids.to_vec()), QUERY_TIMEOUT));
        }
        let results = workers.iter().cloned().zip(join_all(queries).await);
        results.filter_map(|(worker, result)| Some((worker, result.ok()?))).collect()
    }

    async fn begin_scan(&self, started_at: Timestamp) -> Result<Repair, quorate_storage::Error> {
        let copying_flows = self.store.count_copying_flows(started_at).await?;
        Ok(Repair { started_at, copying_flows, phase: Phase::Scanning { after: None } })
    }

    /// Returns the late copies of those transactions in `page` that only this worker can serve.
    async fn missing_copies(
        &self,
        notary: &Party,
        page: &[TxId],
        responses: &BTreeMap<X500Name, Copies>,
    ) -> Result<Vec<Delivery>, JobError> {
        let own_levels = self.store.copy_levels(page).await?;
        let mut deliveries = Vec::new();
        // Mere ancestors are copied too. A member could otherwise build a backchain in steps, until
        // it exceeds the limits of a single transfer. No worker would accept a forgery.
        for (index, (id, own)) in page.iter().zip(own_levels).enumerate() {
            let best = responses.values().filter_map(|it| it.levels.get(index).copied()).max();
            if best.unwrap_or(CopyLevel::Absent) < own && !self.forgeries.contains(*id).await? {
                deliveries.push(late_copy(*id, &notary.owning_key));
            }
        }
        Ok(deliveries)
    }
}
