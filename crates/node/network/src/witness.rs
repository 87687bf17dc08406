//! Detects a rollback of this node's database from what its peers have received.
//!
//! A *witness* is the frontier of the node's last commits, signed by the node. It travels with the
//! node's messages, and a peer keeps the last one of each stream. The peer returns the highest one of
//! each lease term when the node connects,
//! and the node sends nothing until it has checked that its database contains those commits. In a
//! *survey*, a node asks all members for their witnesses: when it becomes active, or else when it
//! finds a gap in a peer's messages. See [`Survey`].
//!
//! A worker of a notary cluster recovers from a rollback by reading the ordering channel. Its
//! witness also has the length of the notary's history, which shows if the channel has lost spends.
//!
//! A notary that retires leaves a *retirement witness* with the members. It stops any copy of the
//! notary, whose signatures would become invalid (decision 0056). An open notary polls for it.
//!
//! The identity key may be in an HSM, so it only certifies one temporary key per lease term, which
//! signs the positions. A peer can withhold a witness or return an old one, but cannot forge one.
//! Comparing a position with the database, and the quarantine, are left to `quorate-storage`.

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use futures::StreamExt;
use futures::future::BoxFuture;
use quorate_flow::Partition;
use quorate_identity::{KeyPair, PublicKey, Signature, SignatureScheme, SigningKey, X500Name};
use quorate_messaging::{
    DeliveryError, Durable, Handle, Inbound, Incoming, MAX_RETURNED_WITNESS_BYTES,
    MAX_WITNESS_BYTES, MessageId, OutboundQueue, Outgoing, PerStream, QueueError, Stored,
};
use quorate_notary::cluster::Worker;
use quorate_runtime::tasks::{blocking, error_chain, lock};
use quorate_runtime::{Backoff, Shutdown, Tasks};
use quorate_storage::{CommitError, Error as StoreError, Evidence, Frontier, Store, UnitOfWork};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::map::NetworkSnapshot;
use super::peer_queries::{PeerClient, PeerQuery, QueryFailure, QueryRouter};
use super::router::{MessageRouter, stream_number};

/// The prefixes of the signed messages, which no other use of these keys shares.
const KEY_DOMAIN: &[u8] = b"Quorate witness key v1\0";
const POSITIONS_DOMAIN: &[u8] = b"Quorate witness positions v1\0";
const RETIREMENT_MESSAGE: &[u8] = b"Quorate notary retirement v1\0";

/// How long an instance waits for members, and for its HSM, before it starts to send.
const SURVEY_WAIT: Duration = Duration::from_secs(1);
/// How long a member may take to respond to a survey. A late witness is still checked.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before a survey asks the members that have not responded again.
const SURVEY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10));
/// Maximum number of members that a survey asks at a time.
const SURVEY_CONCURRENCY: usize = 64;
/// Maximum number of nodes whose witnesses one member returns in a survey.
const MAX_SURVEY_NODES: usize = 16;
/// Maximum size in bytes of the witnesses of one node's messages in a survey's response.
const MAX_SURVEY_BYTES_PER_NODE: usize = 3 * MAX_WITNESS_BYTES;
/// Maximum number of witnesses that a member holds for one node: one for each stream, that of a status
/// response, and a retirement witness.
const MAX_WITNESSES_PER_NODE: usize = Partition::COUNT + 2;
/// The poll interval while a survey waits for a firewall bridge to connect.
const BRIDGE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often an open notary asks one member for a retirement witness, and how long it waits.
const RETIREMENT_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before retrying after the database or the HSM has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
struct Positions {
    /// The frontier of the node's own database.
    own: Frontier,
    /// The frontier of the database that a notary's workers share. It is empty on other nodes.
    shared: Frontier,
    /// The number of pages that the history of the node's notary cluster has reached, or 0.
    pages: u64,
}

#[derive(Clone, BorshSerialize, BorshDeserialize)]
struct SignedPositions {
    key: PublicKey,
    /// The identity key's signature on `key`.
    certificate: Signature,
    /// Orders the witnesses of `key`. Their counts cannot, because a new log with a low count may
    /// replace a position that a restore has made void.
    number: u64,
    positions: Positions,
    /// The signature of `key` on `number` and `positions`.
    signature: Signature,
}

/// The wire format of a witness. It is opaque to the peer that stores it.
#[derive(BorshSerialize, BorshDeserialize)]
enum Witness {
    V1(Box<SignedPositions>),
    /// The signature of a retired notary's key on [`RETIREMENT_MESSAGE`].
    Retirement(Signature),
}

/// Asks a member to keep the retirement witness of the caller's notary.
#[derive(Clone, BorshSerialize, BorshDeserialize)]
pub struct KeepRetirement(Vec<u8>);

impl KeepRetirement {
    /// Signs the witness with the notary's key, which may block on an HSM.
    pub fn sign(notary: &SigningKey) -> Result<Self, quorate_identity::SigningError> {
        Ok(Self(encode(&[], &Witness::Retirement(notary.sign(RETIREMENT_MESSAGE)?))))
    }
}

impl PeerQuery for KeepRetirement {
    const NAME: &'static str = "notary-retirement";
    const MAX_RESPONSE_BYTES: usize = 0;
    type Response = ();
}

fn is_retirement(witness: &[u8], notary: &PublicKey) -> bool {
    let Ok(Witness::Retirement(signature)) = borsh::from_slice(witness) else { return false };
    notary.verify(RETIREMENT_MESSAGE, &signature).is_ok()
}

/// Returns the key of the current notary of which `node` is a worker.
fn notary_key(network: &NetworkSnapshot, node: &X500Name) -> Option<PublicKey> {
    let mut notaries = network.notaries().iter().map(|it| &it.identity);
    notaries.find(|it| network.can_act_for(node, &it.name)).map(|it| it.owning_key.clone())
}

fn retirement_setting(notary: &PublicKey) -> String {
    format!("retirementWitness {notary}")
}

async fn retirement_witness(
    store: &Store,
    notary: Option<PublicKey>,
) -> Result<Option<Vec<u8>>, StoreError> {
    let Some(notary) = notary else { return Ok(None) };
    let stored = store.setting(&retirement_setting(&notary)).await?;
    Ok(stored.and_then(|json| serde_json::from_str(&json).ok()))
}

async fn keep_retirement(
    store: Store,
    notary: Option<PublicKey>,
    KeepRetirement(witness): KeepRetirement,
) -> Result<(), QueryFailure> {
    let Some(notary) = notary.filter(|key| is_retirement(&witness, key)) else {
        return Err(QueryFailure::refused("the caller's notary has not signed this witness"));
    };
    let value = serde_json::json!(witness).to_string();
    Ok(store.acknowledge(&[(&retirement_setting(&notary), Some(value))]).await?)
}

fn encode(domain: &[u8], value: &impl BorshSerialize) -> Vec<u8> {
    let mut bytes = domain.to_vec();
    let encoded = value.serialize(&mut bytes);
    encoded.expect("writing to memory cannot fail");
    bytes
}

/// The temporary key of one lease term.
struct TermKey {
    pair: KeyPair,
    certificate: Signature,
}

impl TermKey {
    /// Generates a key and certifies it with `identity`, which may block on an HSM.
    fn certify(identity: &SigningKey) -> Result<Self, quorate_identity::SigningError> {
        let pair = KeyPair::generate(SignatureScheme::Ed25519);
        let certificate = identity.sign(&encode(KEY_DOMAIN, pair.public()))?;
        Ok(Self { pair, certificate })
    }

    fn sign(&self, number: u64, positions: &Positions) -> Vec<u8> {
        let signed = SignedPositions {
            key: self.pair.public().clone(),
            certificate: self.certificate.clone(),
            signature: self.pair.sign(&encode(POSITIONS_DOMAIN, &(number, positions))),
            number,
            positions: positions.clone(),
        };
        encode(&[], &Witness::V1(Box::new(signed)))
    }
}

/// Returns the positions in a witness, if the holder of `identity` has signed it.
fn authenticate(witness: &[u8], identity: &PublicKey) -> Option<Positions> {
    let Witness::V1(signed) = borsh::from_slice(witness).ok()? else { return None };
    let SignedPositions { key, certificate, number, positions, signature } = *signed;
    identity.verify(&encode(KEY_DOMAIN, &key), &certificate).ok()?;
    key.verify(&encode(POSITIONS_DOMAIN, &(number, &positions)), &signature).ok()?;
    Some(positions)
}

/// Returns the latest of `witnesses` in each lease term, in the order of the terms' first ones, as
/// far as their encoding fits into `max_bytes`. Within a term, a witness implies the earlier ones.
/// Signatures are not checked, because a peer can only displace its own witnesses.
fn latest_per_term(witnesses: Vec<Vec<u8>>, max_bytes: usize) -> Vec<Vec<u8>> {
    let mut terms: Vec<(PublicKey, u64, Vec<u8>)> = Vec::new();
    for witness in witnesses {
        let Ok(Witness::V1(signed)) = borsh::from_slice(&witness) else { continue };
        match terms.iter_mut().find(|(key, ..)| *key == signed.key) {
            Some((_, latest, _)) if *latest >= signed.number => {}
            Some(term) => *term = (signed.key, signed.number, witness),
            None => terms.push((signed.key, signed.number, witness)),
        }
    }
    // The list and each witness have a length prefix.
    let mut bytes = size_of::<u32>();
    let fits = |witness: &Vec<u8>| {
        bytes += size_of::<u32>() + witness.len();
        bytes <= max_bytes
    };
    terms.into_iter().map(|(.., witness)| witness).take_while(fits).collect()
}

/// Asks for the caller's witnesses, and for those of the other workers of its notary.
#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) struct WitnessQuery;

impl PeerQuery for WitnessQuery {
    const NAME: &'static str = "witnesses";
    // A node also has a legal name, a status witness and a retirement witness.
    const MAX_RESPONSE_BYTES: usize =
        MAX_SURVEY_NODES * (MAX_SURVEY_BYTES_PER_NODE + 2 * MAX_WITNESS_BYTES);
    type Response = Vec<(X500Name, Vec<Vec<u8>>)>;
}

/// Returns the other nodes that provide one of the services of `node`.
fn fellow_workers(network: &NetworkSnapshot, node: &X500Name) -> BTreeSet<X500Name> {
    let parties = network.node(node).into_iter().flat_map(|info| info.parties());
    let served = parties.filter(|party| network.can_act_for(node, &party.name));
    let workers = served.flat_map(|party| network.serving_nodes(&party.name));
    workers.filter(|worker| worker != node).collect()
}

fn status_setting(worker: &X500Name) -> String {
    format!("statusWitness {worker}")
}

/// Returns the witness of a worker's last status response. It is kept apart from the witness of the
/// worker's messages, because either may be the newer one.
pub async fn status_witness(
    store: &Store,
    worker: &X500Name,
) -> Result<Option<Vec<u8>>, StoreError> {
    let stored = store.setting(&status_setting(worker)).await?;
    Ok(stored.and_then(|json| serde_json::from_str(&json).ok()))
}

/// Returns the change that replaces the [`status_witness`] of `worker`.
pub fn keep_status_witness(worker: &X500Name, witness: &[u8]) -> UnitOfWork {
    UnitOfWork::setting(status_setting(worker), Some(serde_json::json!(witness).to_string()))
}

/// Responds to the surveys of other members, and keeps retirement witnesses.
pub fn serve(
    router: &mut QueryRouter,
    store: &Store,
    network: &watch::Receiver<Arc<NetworkSnapshot>>,
) {
    router.register({
        let store = store.clone();
        let network = network.clone();
        move |peer: X500Name, query: KeepRetirement| {
            keep_retirement(store.clone(), notary_key(&network.borrow(), &peer), query)
        }
    });
    let store = store.clone();
    let network = network.clone();
    router.register(move |peer: X500Name, _: WitnessQuery| {
        let store = store.clone();
        let notary = notary_key(&network.borrow(), &peer);
        let workers = fellow_workers(&network.borrow(), &peer);
        let mut nodes = vec![peer];
        nodes.extend(workers.into_iter().take(MAX_SURVEY_NODES - 1));
        async move {
            let mut retirement = retirement_witness(&store, notary).await?;
            let mut response = Vec::new();
            for node in nodes {
                let mut witnesses = Vec::from_iter(retirement.take());
                witnesses.extend(status_witness(&store, &node).await?);
                let stored = store.received_from(&node).await?.witnesses;
                witnesses.extend(latest_per_term(stored, MAX_SURVEY_BYTES_PER_NODE));
                response.push((node, witnesses));
            }
            Ok::<_, QueryFailure>(response)
        }
    });
}

/// Connects the history of a notary cluster's worker with the witnesses.
pub struct WitnessedHistory {
    worker: Worker,
    /// The page up to which the operator has accepted a loss. New witnesses count from there, so
    /// that they reveal a second loss even while the history is shorter than it once was.
    accepted_loss: u64,
    /// The highest number of pages in a witness that a peer has returned, minus `accepted_loss`.
    witnessed: AtomicU64,
}

impl WitnessedHistory {
    pub fn new(worker: Worker, accepted_loss: u64) -> Self {
        Self { worker, accepted_loss, witnessed: AtomicU64::new(0) }
    }

    /// Keeps the worker from signing with fewer pages than a witness shows.
    fn require(&self, witnessed: u64) {
        let pages = witnessed.saturating_sub(self.accepted_loss);
        if pages > 0 {
            self.witnessed.fetch_max(pages, Ordering::Relaxed);
            self.worker.require_pages(pages);
        }
    }

    /// Returns the number for a new witness, which must not replace the evidence of a loss.
    fn pages(&self) -> u64 {
        let applied = self.worker.status().borrow().history.pages;
        applied.max(self.witnessed.load(Ordering::Relaxed)).saturating_add(self.accepted_loss)
    }
}

/// How an instance asks the members for their witnesses when it becomes active.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Survey {
    /// It asks each member until that has responded.
    Complete,
    /// It asks each member once, and completes the survey only after a gap.
    OneRound,
    /// It asks only after a gap, so a failover does not wait for any member.
    AfterGap,
}

pub struct WitnessContext {
    pub router: Arc<MessageRouter>,
    /// The key of the node's legal identity.
    pub identity: SigningKey,
    /// The node's own database.
    pub own: Evidence,
    /// The database that a notary's workers share.
    pub shared: Option<Evidence>,
    /// Set on a worker of a notary cluster.
    pub history: Option<WitnessedHistory>,
    /// The key of the node's notary, unless it has none or is closed.
    pub open_notary: Option<PublicKey>,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The signal through which a rollback stops all services of the active instance.
    pub shutdown: Shutdown,
}

struct LatestWitness {
    number: u64,
    positions: Positions,
    bytes: Arc<[u8]>,
}

/// Sits between messaging and the [`MessageRouter`]. It supplies and checks witnesses, and holds
/// back messages in both directions until the survey's first round is over.
pub struct Witnesses {
    context: WitnessContext,
    key: OnceLock<TermKey>,
    /// The last witness that was signed.
    latest: Mutex<Option<LatestWitness>>,
    cleared: watch::Sender<bool>,
}

impl Witnesses {
    pub fn new(context: WitnessContext) -> Arc<Self> {
        Arc::new(Self {
            context,
            key: OnceLock::new(),
            latest: Mutex::default(),
            cleared: watch::Sender::new(false),
        })
    }

    /// Returns a flag that is set once the instance may send and receive messages.
    pub fn cleared(&self) -> watch::Receiver<bool> {
        self.cleared.subscribe()
    }

    /// Certifies the term's key, and starts the `survey`.
    /// Returns once the instance may send, or if no firewall bridge connects in time. In that case,
    /// messages stay blocked until a bridge has connected and the survey's first round is over.
    ///
    /// # Errors
    /// Returns an error if a witness proves a rollback.
    pub async fn start(
        self: &Arc<Self>,
        peers: PeerClient,
        survey: Survey,
        messaging: &Handle,
        tasks: &Tasks,
    ) -> Result<(), CommitError> {
        let (attempted, mut certifying) = watch::channel(());
        let witnesses = Arc::clone(self);
        tasks.spawn("witness key", async move {
            let shutdown = &witnesses.context.shutdown;
            shutdown.run(witnesses.certify(attempted)).await;
        });
        let _ = timeout(SURVEY_WAIT, certifying.changed()).await;
        if self.context.open_notary.is_some() {
            let witnesses = Arc::clone(self);
            let peers = peers.clone();
            tasks.spawn("retirement poll", async move {
                witnesses.context.shutdown.run(witnesses.poll_for_retirement(&peers)).await;
            });
        }
        let witnesses = Arc::clone(self);
        let handle = messaging.clone();
        tasks.spawn("witness survey", async move {
            let shutdown = &witnesses.context.shutdown;
            shutdown.run(witnesses.survey(survey, &peers, handle)).await;
        });
        if survey == Survey::AfterGap {
            self.cleared.send_replace(true);
            return Ok(());
        }
        if timeout(SURVEY_WAIT, wait_for_bridge(messaging)).await.is_ok() {
            self.wait_until_cleared().await;
        }
        let failure = self.context.shutdown.failure::<CommitError>();
        failure.map_or(Ok(()), |error| Err(CommitError::clone(&error)))
    }

    /// Returns `false` if the instance stops first.
    async fn wait_until_cleared(&self) -> bool {
        let mut cleared = self.cleared();
        if *cleared.borrow() {
            return true;
        }
        let waiting = async { cleared.wait_for(|cleared| *cleared).await.is_ok() };
        self.context.shutdown.run(waiting).await == Some(true)
    }

    /// Retries until the term's key is certified, and signals `attempted` after each attempt.
    async fn certify(&self, attempted: watch::Sender<()>) {
        let mut is_logged = false;
        loop {
            let identity = self.context.identity.clone();
            let certify = move || TermKey::certify(&identity);
            let error = match blocking("certify the witness key", certify).await {
                Ok(Ok(key)) => {
                    self.key.get_or_init(|| key);
                    return attempted.send_replace(());
                }
                Ok(Err(error)) => error_chain(&error),
                Err(error) => error_chain(&error),
            };
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!(error, "messages carry no witness until the identity key can sign");
            }
            attempted.send_replace(());
            sleep(RETRY_DELAY).await;
        }
    }

    /// A complete survey also asks the members that join later.
    async fn survey(&self, survey: Survey, peers: &PeerClient, messaging: Handle) {
        wait_for_bridge(&messaging).await;
        drop(messaging);
        if survey == Survey::OneRound {
            self.ask_members(peers, &mut BTreeSet::new()).await;
        }
        if survey != Survey::Complete {
            // A gap suggests that the database has lost messages, but does not prove it.
            self.context.router.wait_for_gap().await;
        }
        let mut responded = BTreeSet::new();
        for retries in 0..u32::MAX {
            self.ask_members(peers, &mut responded).await;
            sleep(SURVEY_BACKOFF.delay(retries)).await;
        }
    }

    /// Asks each member that is not in `responded` once. Unblocks messages when all have responded
    /// or failed, or after [`SURVEY_WAIT`] once the witnesses received so far are checked.
    async fn ask_members(&self, peers: &PeerClient, responded: &mut BTreeSet<X500Name>) {
        let network = Arc::clone(&self.context.network.borrow());
        let own_name = network.own().identities[0].name();
        let workers = fellow_workers(&network, own_name);
        let mut requests = Vec::new();
        for node in network.nodes() {
            let member = node.identities[0].name();
            if member == own_name || responded.contains(member) {
                continue;
            }
            let asking = peers.ask(member, WitnessQuery, SURVEY_TIMEOUT);
            requests.push(async move { (member, asking.await) });
        }
        let mut responses = futures::stream::iter(requests).buffer_unordered(SURVEY_CONCURRENCY);
        let mut deadline = pin!(sleep(SURVEY_WAIT));
        loop {
            let is_cleared = *self.cleared.borrow();
            let (member, response) = tokio::select! {
                biased;
                next = responses.next() => match next {
                    Some(next) => next,
                    None => break,
                },
                () = &mut deadline, if !is_cleared => {
                    self.cleared.send_replace(true);
                    continue;
                }
            };
            if response.is_ok() {
                responded.insert(member.clone());
            }
            let witnesses = response.unwrap_or_else(|error| {
                let error = error_chain(&error);
                tracing::debug!(peer = %member, error, "a member did not return its witness");
                Vec::new()
            });
            let mut signed = Vec::new();
            for (signer, witnesses) in witnesses.into_iter().take(MAX_SURVEY_NODES) {
                let witnesses = witnesses.into_iter().take(MAX_WITNESSES_PER_NODE);
                signed.extend(witnesses.map(|witness| (signer.clone(), witness)));
            }
            for (signer, witness) in signed {
                if self.check_not_retired(member, &witness).is_err() {
                    // Messages must stay blocked until the instance has stopped.
                    std::future::pending::<()>().await;
                }
                let is_own = signer == *own_name;
                let Some(party) = network.party(&signer) else {
                    continue;
                };
                let key = network.key_successions().signing_key_of(&party.owning_key);
                let authentic = authenticate(&witness, key);
                let Some(mut positions) = authentic.filter(|_| is_own || workers.contains(&signer))
                else {
                    log_invalid(member, &witness);
                    continue;
                };
                // Another worker has only the shared database or the history in common with this one.
                if !is_own {
                    positions.own = Frontier::default();
                }
                // Messages must not be unblocked while a valid witness is unchecked.
                while self.verify(member, &positions).await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
            }
        }
        self.cleared.send_replace(true);
    }

    /// Stops a copy of a notary that was already connected when the notary retired. Every member
    /// has the witness, so one query per interval suffices, however large the network is.
    async fn poll_for_retirement(&self, peers: &PeerClient) {
        for turn in 0_usize.. {
            sleep(RETIREMENT_POLL_INTERVAL).await;
            let network = Arc::clone(&self.context.network.borrow());
            let own_name = network.own().identities[0].name();
            let workers = fellow_workers(&network, own_name);
            let mut members = Vec::from_iter(network.member_names());
            members.retain(|member| *member != own_name && !workers.contains(member));
            let Some(index) = turn.checked_rem(members.len()) else { continue };
            let member = members[index];
            let response = peers.ask(member, WitnessQuery, RETIREMENT_POLL_INTERVAL).await;
            // A retirement witness comes first.
            if let Some((_, witnesses)) = response.unwrap_or_default().first()
                && let Some(witness) = witnesses.first()
                && self.check_not_retired(member, witness).is_err()
            {
                return;
            }
        }
    }

    /// Checks the untrusted witnesses that `peer` has returned, once the instance may send.
    ///
    /// # Errors
    /// Returns an error if one proves a rollback or a retirement, or if the database cannot be read.
    pub async fn check_returned(
        &self,
        peer: &X500Name,
        witnesses: Vec<Vec<u8>>,
    ) -> Result<(), QueueError> {
        if !self.wait_until_cleared().await {
            return Err(QueueError::new("this node is stopping"));
        }
        for witness in witnesses.into_iter().take(MAX_WITNESSES_PER_NODE) {
            self.check_not_retired(peer, &witness)?;
            match authenticate(&witness, self.context.identity.public()) {
                Some(positions) => self.verify(peer, &positions).await?,
                None => log_invalid(peer, &witness),
            }
        }
        Ok(())
    }

    /// Stops the instance if `witness` shows that its notary has retired.
    fn check_not_retired(&self, peer: &X500Name, witness: &[u8]) -> Result<(), QueueError> {
        if !self.context.open_notary.as_ref().is_some_and(|key| is_retirement(witness, key)) {
            return Ok(());
        }
        tracing::error!(%peer, "a member has proof that this notary has retired; to export this \
            copy's history, start it with notary.closed = true");
        let failure = CommitError::Fenced(Arc::new(StoreError::NotarySealed));
        self.context.shutdown.fail(Arc::new(failure));
        Err(QueueError::new("this notary has retired"))
    }

    /// Checks that the databases contain the commits that `peer` has witnessed. Otherwise they are
    /// quarantined, and the instance stops serving.
    async fn verify(&self, peer: &X500Name, positions: &Positions) -> Result<(), QueueError> {
        if let Some(history) = &self.context.history {
            history.require(positions.pages);
        }
        let source = format!("the witness that {peer} holds");
        let shared = self.context.shared.as_ref().map(|it| (it.store(), &positions.shared));
        let own = (self.context.own.store(), &positions.own);
        let mut checks = Vec::from_iter(shared.into_iter().chain([own]));
        checks.retain(|(_, frontier)| !frontier.is_empty());
        // Check both, so that the operator learns of both rollbacks at once.
        let mut failure = None;
        for (store, frontier) in checks {
            if let Err(error) = store.verify_frontier(frontier, &source).await
                && !matches!(failure, Some(StoreError::Quarantined { .. }))
            {
                failure = Some(error);
            }
        }
        let Some(error) = failure.map(Arc::new) else {
            return Ok(());
        };
        if matches!(*error, StoreError::Quarantined { .. }) {
            let failure = CommitError::Fenced(Arc::clone(&error));
            self.context.shutdown.fail(Arc::new(failure));
        }
        let message = format!("cannot verify the database against {source}");
        Err(QueueError::with_source(message, error))
    }
}

async fn wait_for_bridge(messaging: &Handle) {
    while messaging.bridges() == Some(0) {
        sleep(BRIDGE_POLL_INTERVAL).await;
    }
}

/// Decodes the list of witnesses that `peer` has returned. An invalid list counts as empty, because
/// the peer could as well have withheld it.
fn decode_returned(peer: &X500Name, bytes: &[u8]) -> Vec<Vec<u8>> {
    borsh::from_slice(bytes).unwrap_or_else(|error| {
        tracing::warn!(%peer, %error, "ignoring a list of witnesses that cannot be decoded");
        Vec::new()
    })
}

fn log_invalid(peer: &X500Name, witness: &[u8]) {
    // A closed worker expects retirement witnesses.
    if !matches!(borsh::from_slice(witness), Ok(Witness::Retirement(_))) {
        tracing::warn!(%peer, "ignoring a witness that this node has not signed");
    }
}

impl OutboundQueue for Witnesses {
    fn fetch(
        &self,
        peer: &X500Name,
        after: PerStream<u64>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Outgoing>, QueueError>> {
        let peer = peer.clone();
        Box::pin(async move { self.context.router.fetch(&peer, after, limit).await })
    }

    fn settled(&self, peer: &X500Name, id: MessageId) {
        self.context.router.settled(peer, id);
    }

    fn replace_oversized(
        &self,
        peer: &X500Name,
        id: MessageId,
        reason: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        let peer = peer.clone();
        let reason = reason.to_owned();
        Box::pin(async move { self.context.router.replace_oversized(&peer, id, &reason).await })
    }

    fn witness(&self) -> Option<Arc<[u8]>> {
        let key = self.key.get()?;
        let shared = self.context.shared.as_ref();
        let mut latest = lock(&self.latest);
        let positions = Positions {
            own: self.context.own.frontier(),
            shared: shared.map(Evidence::frontier).unwrap_or_default(),
            pages: self.context.history.as_ref().map_or(0, WitnessedHistory::pages),
        };
        // An empty witness would replace the one that the peer holds.
        if positions.own.is_empty() {
            return None;
        }
        if latest.as_ref().is_none_or(|latest| latest.positions != positions) {
            let number = latest.as_ref().map_or(0, |latest| latest.number + 1);
            let bytes = key.sign(number, &positions).into();
            *latest = Some(LatestWitness { number, positions, bytes });
        }
        latest.as_ref().map(|latest| Arc::clone(&latest.bytes))
    }

    fn check_witnesses(
        &self,
        peer: X500Name,
        witnesses: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        Box::pin(async move {
            let decoded = witnesses.map(|bytes| decode_returned(&peer, &bytes));
            self.check_returned(&peer, decoded.unwrap_or_default()).await
        })
    }
}

impl Inbound for Witnesses {
    fn deliver(
        &self,
        from: X500Name,
        batch: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<Durable<'_>, DeliveryError>> {
        Box::pin(async move {
            if !self.wait_until_cleared().await {
                return Err(DeliveryError::temporary("the receiving node is stopping"));
            }
            self.context.router.deliver(from, batch).await
        })
    }

    fn commit_latency(&self) -> Duration {
        self.context.router.commit_latency()
    }

    fn stored(&self, peer: X500Name) -> BoxFuture<'_, Result<Stored, DeliveryError>> {
        Box::pin(async move {
            if self.context.network.borrow().node(&peer).is_none() {
                return Ok(Stored::default());
            }
            self.context.router.store_buffered_from(&peer).await?;
            let notary = notary_key(&self.context.network.borrow(), &peer);
            read_stored(self.context.own.store(), &peer, notary).await.map_err(|error| {
                let error = error_chain(&error);
                tracing::warn!(%peer, error, "cannot read a peer's witness; the peer will retry");
                DeliveryError::temporary(
                    "the receiving node is temporarily unable to store messages",
                )
            })
        })
    }
}

async fn read_stored(
    store: &Store,
    peer: &X500Name,
    notary: Option<PublicKey>,
) -> Result<Stored, StoreError> {
    let received = store.received_from(peer).await?;
    let witnesses = match retirement_witness(store, notary).await? {
        Some(retirement) => vec![retirement],
        None => latest_per_term(received.witnesses, MAX_RETURNED_WITNESS_BYTES),
    };
    let id = |(partition, epoch, sequence)| MessageId {
        stream: stream_number(partition),
        epoch,
        sequence,
    };
    Ok(Stored {
        witnesses: (!witnesses.is_empty()).then(|| encode(&[], &witnesses)),
        last: received.last.into_iter().map(id).collect(),
    })
}

#[cfg(test)]
mod tests {
    use quorate_ledger::Timestamp;
    use quorate_storage::{Position, SLOTS};
    use quorate_testkit::log_capture::LogCapture;

    use super::*;

    /// Returns a frontier with a position in each of the first `slots`.
    pub(super) fn frontier(slots: u8) -> Frontier {
        let started = Timestamp::from_seconds(4);
        let position = |slot| Position {
            database: [1; 16],
            slot,
            log: [3; 16],
            generation: 2,
            started,
            commit: 5,
        };
        (0..slots).map(position).collect()
    }

    #[test]
    fn largest_witness_is_within_the_limit() {
        let identity = SigningKey::from(KeyPair::generate(SignatureScheme::EcdsaP256));
        let positions = Positions { own: frontier(SLOTS), shared: frontier(SLOTS), pages: 7 };
        assert!(
            TermKey::certify(&identity).unwrap().sign(0, &positions).len() <= MAX_WITNESS_BYTES
        );
    }

    #[test]
    fn latest_witness_of_each_term_is_returned() {
        let identity = SigningKey::from(KeyPair::ed25519_from_seed(&[1; 32]));
        let [one, other] = [(); 2].map(|()| TermKey::certify(&identity).unwrap());
        // Later witnesses have fewer commits, as after a restore.
        let sign = |key: &TermKey, number: u8| {
            let positions = Positions { own: frontier(9 - number), shared: frontier(0), pages: 0 };
            key.sign(number.into(), &positions)
        };
        // A delayed connection may store an earlier witness last.
        let stored = vec![sign(&one, 1), vec![0xff], sign(&other, 1), sign(&one, 3), sign(&one, 2)];
        let expected = vec![sign(&one, 3), sign(&other, 1)];
        let size = encode(&[], &expected).len();
        assert_eq!(latest_per_term(stored.clone(), size), expected);
        assert_eq!(latest_per_term(stored, size - 1), expected[..1]);
    }

    #[test]
    fn undecodable_list_of_witnesses_is_logged() {
        let logs = LogCapture::start(|_| true);
        let peer = X500Name::new("PartyB", "London", "GB").unwrap();
        let witnesses = vec![vec![1_u8, 2]];
        let bytes = encode(&[], &witnesses);
        assert_eq!(decode_returned(&peer, &bytes), witnesses);
        assert!(logs.take().is_empty());
        assert!(decode_returned(&peer, &bytes[..5]).is_empty());
        let lines = logs.take();
        assert!(matches!(&lines[..], [line] if line.contains("PartyB")), "{lines:?}");
    }

    #[test]
    fn only_unchanged_witness_of_own_identity_is_authentic() {
        let [ours, theirs] =
            [1, 2].map(|seed| SigningKey::from(KeyPair::ed25519_from_seed(&[seed; 32])));
        let positions = Positions { own: frontier(1), shared: frontier(0), pages: 7 };
        let witness = TermKey::certify(&ours).unwrap().sign(0, &positions);
        assert_eq!(authenticate(&witness, ours.public()), Some(positions));
        assert_eq!(authenticate(&witness, theirs.public()), None);
        for index in 0..witness.len() {
            let mut changed = witness.clone();
            changed[index] ^= 1;
            assert_eq!(authenticate(&changed, ours.public()), None, "{index}");
            assert_eq!(authenticate(&witness[..index], ours.public()), None);
        }
    }
}

#[cfg(test)]
mod hostile_tests {
    use std::sync::LazyLock;

    use proptest::prelude::*;
    use quorate_testkit::{hostile, own_process};

    use super::tests::frontier;
    use super::*;

    /// A witness, and the identity that signed it.
    static SIGNED: LazyLock<([Vec<u8>; 1], PublicKey)> = LazyLock::new(|| {
        let identity = SigningKey::from(KeyPair::ed25519_from_seed(&[1; 32]));
        let key = TermKey::certify(&identity).unwrap();
        let witness = key.sign(0, &Positions { own: frontier(2), shared: frontier(1), pages: 0 });
        ([witness], identity.public().clone())
    });

    fn check(input: &[u8]) {
        let ([witness], identity) = &*SIGNED;
        let is_authentic = authenticate(input, identity).is_some();
        assert_eq!(is_authentic, input == witness.as_slice());
    }

    #[test]
    fn false_lengths_allocate_nothing() {
        own_process::run(|| hostile::check_false_lengths(&SIGNED.0, check));
    }

    proptest! {
        #[test]
        fn hostile_witness_is_not_authentic(seed: u64, noise: Vec<u8>) {
            for input in hostile::inputs(&SIGNED.0, seed, &noise) {
                check(&input);
            }
        }
    }
}
