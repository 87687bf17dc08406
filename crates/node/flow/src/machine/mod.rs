//! The flow machine: a deterministic state machine that runs all flows of a node.
//!
//! The caller passes the current time and an [`Event`] to [`Machine::handle`], and carries out the
//! returned [`Action`]s in order. For each [`Action::Commit`], the caller reports
//! [`Event::Committed`] once the commit is durable, or [`Event::CommitFailed`]. The flow makes no
//! progress until then. A step's messages are sent only after its commit, so an uncommitted step is
//! never visible to peers. [`Machine::next_wakeup`] returns the time at which to send
//! [`Event::Tick`].
//!
//! # Flow hospital
//!
//! A host request that fails transiently is retried with backoff, and the flow is hospitalised
//! after [`RetryPolicy::attempts`] attempts. A flow is also hospitalised if its code panics, is not
//! deterministic or requests an operator, or if the store rejects its step. A hospitalised flow
//! keeps its durable state, loses only the failed step, and continues to queue incoming messages
//! until it is retried or killed. Restarting the node retries it. A flow with an unreadable
//! checkpoint is held in the same way, with its messages, and does not prevent other flows from
//! starting.
//!
//! # Memory limits
//!
//! Exceeding the memory budget never loses a message, because evicted data remains in the store. An
//! evicted message is loaded from the inbox when its flow consumes it ([`Action::Fetch`]). The body
//! of a suspended flow is dropped, and rebuilt by replay when the flow is ready to continue
//! ([`Action::Load`]).
//!
//! Start reading at [`Event`] and [`Action`]. The submodules cover step execution, message routing
//! and the flow hospital.

mod hospital;
mod interface;
mod messages;
mod run;
mod step;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;

use crate::budget::MemoryBudget;
use crate::commit::{Checkpoint, FlowStart, FlowStatus, Origin};
use crate::context::Context;
use crate::ids::{FlowId, SessionId};
use crate::journal::Entry;
use crate::message::Owner;
use crate::registry::{Body, FlowRegistry};
use crate::standard;
use crate::state::FlowState;
use crate::trace::FlowTrace;

pub use interface::{
    Action, Event, FlowStartError, FlowTimeout, FlowView, Limits, NetworkView, RetryPolicy,
    SigningRetries, TransientFailure,
};
use messages::{DeliveryQueue, HeldSessions};
use run::{ActiveFlow, DurableHeader, FlowHeader, FlowRun, decode_journal, lock};

/// The deterministic state machine that runs all flows of a node.
pub struct Machine {
    registry: Arc<FlowRegistry>,
    network: Arc<NetworkView>,
    owner: Owner,
    limits: Limits,
    retries: RetryPolicy,
    runs: BTreeMap<FlowId, FlowRun>,
    counts: FlowCounts,
    /// The number of slots in use for each category of flow.
    slots: SlotUsage,
    /// The number of flows whose checkpoint is unreadable.
    unreadable: usize,
    /// Maps each session to the flow that receives its messages. The flag is true if that flow is
    /// the initiator.
    routes: BTreeMap<(SessionId, bool), FlowId>,
    timers: Timers,
    held: HeldSessions,
    /// The memory used by pending messages and suspended flows, in bytes.
    memory_budget: MemoryBudget,
    /// The budget for the number of pending messages.
    message_budget: MemoryBudget,
    /// The bytes stored on behalf of each peer's flows. There is a quota per peer but no overall
    /// limit.
    storage_usage: MemoryBudget,
    tombstones: Tombstones,
    draining: bool,
    /// True until all messages that were in the inbox at start-up have been delivered.
    replaying_inbox: bool,
}

/// Tombstones for flows that finished while a load from the store was outstanding, each with the
/// number of outstanding loads. They prevent a stale load from resurrecting the flow.
#[derive(Default)]
struct Tombstones(BTreeMap<FlowId, u32>);

impl Tombstones {
    /// Maximum number of tombstones. A load may fail without a result, so some tombstones are never
    /// consumed.
    const MAX_ENTRIES: usize = 1_000;

    fn insert(&mut self, flow: FlowId, loads: u32) {
        if loads > 0 {
            self.0.insert(flow, loads);
        }
        while self.0.len() > Self::MAX_ENTRIES {
            self.0.pop_first();
        }
    }

    /// Accounts for one completed load of `flow`. Returns true if the flow has a tombstone, in
    /// which case the load's result must be ignored.
    fn consume(&mut self, flow: FlowId) -> bool {
        let Some(loads) = self.0.get_mut(&flow) else {
            return false;
        };
        *loads -= 1;
        if *loads == 0 {
            self.0.remove(&flow);
        }
        true
    }
}

/// The number of flows in each category. Each category has its own limit, so that it cannot starve
/// the others.
#[derive(Default)]
struct SlotUsage {
    started: usize,
    responders: usize,
    system_started: usize,
    system_responders: usize,
    /// The number of responder flows for each peer.
    peers: BTreeMap<X500Name, usize>,
}

impl SlotUsage {
    fn counter_for(&mut self, run: &FlowRun) -> &mut usize {
        match (run.is_responder(), standard::is_system(&run.start.class)) {
            (false, false) => &mut self.started,
            (false, true) => &mut self.system_started,
            (true, false) => &mut self.responders,
            (true, true) => &mut self.system_responders,
        }
    }

    fn used_by(&self, peer: &X500Name) -> usize {
        self.peers.get(peer).copied().unwrap_or_default()
    }

    fn release_peer_slot(&mut self, peer: &X500Name) {
        if let Some(count) = self.peers.get_mut(peer) {
            *count -= 1;
            if *count == 0 {
                self.peers.remove(peer);
            }
        }
    }
}

/// The number of flows in each status, maintained incrementally.
#[derive(Default)]
struct FlowCounts([usize; FlowStatus::ALL.len()]);

impl FlowCounts {
    fn increment(&mut self, status: FlowStatus) {
        self.0[status as usize] += 1;
    }

    fn decrement(&mut self, status: FlowStatus) {
        self.0[status as usize] -= 1;
    }

    fn transition(&mut self, run: &mut FlowRun, to: FlowStatus) {
        self.decrement(run.status);
        self.increment(to);
        run.status = to;
    }
}

/// The wake-up times of flows, at most one per flow.
#[derive(Default)]
struct Timers(BTreeSet<(Timestamp, FlowId)>);

impl Timers {
    fn set(&mut self, flow: FlowId, run: &mut FlowRun, at: Option<Timestamp>) {
        if run.timer == at {
            return;
        }
        if let Some(previous) = std::mem::replace(&mut run.timer, at) {
            self.0.remove(&(previous, flow));
        }
        self.0.extend(at.map(|at| (at, flow)));
    }
}

impl Machine {
    /// Creates a flow machine with no flows for the node instance `owner`.
    pub fn new(
        registry: Arc<FlowRegistry>,
        network: Arc<NetworkView>,
        owner: Owner,
        limits: Limits,
        retries: RetryPolicy,
    ) -> Self {
        Self {
            memory_budget: MemoryBudget::new(limits.waiting_bytes),
            message_budget: MemoryBudget::new(limits.waiting_messages),
            storage_usage: MemoryBudget::new(usize::MAX),
            registry,
            network,
            owner,
            limits,
            retries,
            runs: BTreeMap::new(),
            counts: FlowCounts::default(),
            slots: SlotUsage::default(),
            unreadable: 0,
            routes: BTreeMap::new(),
            timers: Timers::default(),
            held: HeldSessions::default(),
            tombstones: Tombstones::default(),
            draining: false,
            replaying_inbox: false,
        }
    }

    /// Replaces the network information that subsequent flow operations use.
    pub fn set_network_view(&mut self, network: Arc<NetworkView>) {
        for run in self.runs.values_mut() {
            if let Some(active) = &run.active {
                active.state().network = Arc::clone(&network);
            }
        }
        self.network = network;
    }

    /// Enables or disables draining mode, in which new flows are rejected and sessions opened by
    /// peers are held. Sessions that local flows open to this node are still accepted, because
    /// draining could not complete otherwise.
    pub fn set_draining(&mut self, draining: bool) {
        self.draining = draining;
    }

    /// Returns true if the node is in draining mode and starts no new flows.
    pub fn draining(&self) -> bool {
        self.draining
    }

    /// Sets whether messages left in the inbox by a previous run of the node are still being
    /// delivered.
    ///
    /// Timers do not fire during this time, because an awaited message may have arrived before its
    /// timeout expired. Send [`Event::Tick`] afterwards to fire the timers that are due.
    pub fn set_replaying_inbox(&mut self, replaying_inbox: bool) {
        self.replaying_inbox = replaying_inbox;
    }

    /// Checks that a client may start the flow `class` with these JSON arguments now.
    pub fn check_start(&self, class: &str, arguments: &str) -> Result<(), FlowStartError> {
        if self.draining {
            return Err(FlowStartError::Draining);
        }
        let (used, limit) = match standard::is_system(class) {
            true => (self.slots.system_started, self.limits.system_flows),
            false => (self.slots.started, self.limits.flows),
        };
        if used >= limit {
            return Err(FlowStartError::Busy { limit });
        }
        if !self.registry.is_startable(class) {
            let known: Vec<_> = self.registry.startable().collect();
            return Err(FlowStartError::UnknownFlow {
                class: class.to_owned(),
                known: known.join(", "),
            });
        }
        let probe = self.new_flow_state(FlowId::from_bytes([0; 16]), self.new_header(), [0; 32]);
        let ctx = context(&probe, "");
        match self.registry.start(class, ctx, arguments) {
            Some(Err(reason)) => Err(FlowStartError::InvalidArguments {
                class: class.to_owned(),
                reason,
            }),
            _ => Ok(()),
        }
    }

    /// Returns the time at which the next [`Event::Tick`] is due.
    pub fn next_wakeup(&self) -> Option<Timestamp> {
        let (at, _) = self.timers.0.first().filter(|_| !self.replaying_inbox)?;
        Some(*at)
    }

    /// Returns the number of unfinished flows.
    pub fn len(&self) -> usize {
        self.runs.len()
    }

    /// Returns true if there are no unfinished flows.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Returns the number of messages that are held because their responder flows cannot start yet.
    pub fn held(&self) -> usize {
        self.held.messages()
    }

    /// Returns the memory used by pending messages and suspended flows, in bytes.
    pub fn waiting_bytes(&self) -> usize {
        self.memory_budget.used()
    }

    /// Returns the number of flows in each status. Statuses with no flows are omitted.
    pub fn counts(&self) -> BTreeMap<FlowStatus, usize> {
        FlowStatus::ALL
            .into_iter()
            .map(|status| (status, self.counts.0[status as usize]))
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    /// Returns a summary of every unfinished flow, for operators.
    pub fn views(&self) -> impl Iterator<Item = FlowView> + '_ {
        self.runs.iter().map(|(flow, run)| run.view(*flow))
    }

    /// Returns a summary of one unfinished flow, for operators.
    pub fn view(&self, flow: FlowId) -> Option<FlowView> {
        self.runs.get(&flow).map(|run| run.view(flow))
    }

    /// Returns the retry status of a flow whose pending operation has failed transiently.
    pub fn transient_failure(&self, flow: FlowId) -> Option<&TransientFailure> {
        self.runs.get(&flow)?.transient_failure.as_ref()
    }

    /// Returns the trace context of a flow, if the flow is traced.
    pub fn trace(&self, flow: FlowId) -> Option<FlowTrace> {
        self.runs.get(&flow)?.trace()
    }

    /// Returns the registered name of a flow and whether the flow is a responder.
    pub fn class(&self, flow: FlowId) -> Option<(&str, bool)> {
        let run = self.runs.get(&flow)?;
        Some((run.start.class.as_str(), run.is_responder()))
    }

    /// Applies an event at time `now` and returns the actions that the caller must carry out.
    pub fn handle(&mut self, now: Timestamp, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        match event {
            Event::Start {
                flow,
                start,
                trace,
                seed,
            } => self.on_start(now, flow, start, trace, seed, &mut actions),
            Event::Restore { checkpoint, seed } => {
                self.on_restore(now, *checkpoint, seed, &mut actions);
            }
            Event::Deliver {
                inbox,
                envelope,
                seed,
            } => self.on_deliver(now, inbox, *envelope, seed, &mut actions),
            Event::Fetched {
                flow,
                inbox,
                result,
            } => self.on_fetched(
                now,
                flow,
                &inbox,
                result.map(|envelope| *envelope),
                &mut actions,
            ),
            Event::NotRestored { flow, reason } => {
                self.on_not_restored(now, flow, &reason, &mut actions);
            }
            Event::HostResult {
                flow,
                sequence,
                result,
            } => self.on_host_result(now, flow, sequence, result, &mut actions),
            Event::Committed { flow } => self.on_committed(now, flow, &mut actions),
            Event::CommitFailed { flow, reason } => {
                self.on_commit_failed(now, flow, &reason, &mut actions);
            }
            Event::Tick => self.on_tick(now, &mut actions),
            Event::Kill { flow } => self.on_kill(now, flow, &mut actions),
            Event::Pause { flow } => self.on_pause(now, flow, &mut actions),
            Event::Retry { flow } => self.on_retry(now, flow, &mut actions),
        }
        self.release_held(now, &mut actions);
        actions
    }

    fn on_start(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        start: FlowStart,
        trace: Option<FlowTrace>,
        seed: [u8; 32],
        actions: &mut Vec<Action>,
    ) {
        if self.runs.contains_key(&flow) {
            return;
        }
        let mut header = self.new_header();
        header.trace = trace;
        let base = DurableHeader::Decoded(Box::new(header));
        self.register(flow, FlowRun::new(start, base, seed, now));
        self.start_body(now, flow, VecDeque::new(), actions);
    }

    fn on_restore(
        &mut self,
        now: Timestamp,
        checkpoint: Checkpoint,
        seed: [u8; 32],
        actions: &mut Vec<Action>,
    ) {
        let Checkpoint {
            flow,
            start,
            status,
            header,
            progress,
            entries,
            damage,
        } = checkpoint;
        if self.tombstones.consume(flow) {
            return;
        }
        if let Some(existing) = self.runs.get_mut(&flow) {
            existing.outstanding_loads = existing.outstanding_loads.saturating_sub(1);
            // This is a reload. Ignore it if it was cancelled or predates the flow's last commit. A
            // corrupt checkpoint may lack entries but must still be reported.
            let is_idle = existing.active.is_none() && existing.committing.is_none();
            let is_current = damage.is_some() || entries.len() >= existing.durable_entries;
            if !(is_idle && existing.loading && is_current) {
                return;
            }
        }
        let existing = self.unregister(flow);
        let was_requested = existing.is_some();
        let read_only = damage.is_some();
        let (base, read_error) = match FlowHeader::decode(&header) {
            Ok(header) => (DurableHeader::Decoded(Box::new(header)), damage),
            Err(reason) => {
                let sessions = self.possible_sessions(flow, entries.len());
                let base = DurableHeader::Unreadable {
                    bytes: header,
                    sessions,
                };
                (base, damage.or(Some(reason)))
            }
        };
        let (replay, read_error) = match (read_error, decode_journal(&entries)) {
            (None, Ok(replay)) => (replay, None),
            (Some(reason), _) | (None, Err(reason)) => (VecDeque::new(), Some(reason)),
        };
        let mut run = FlowRun::new(start, base, seed, now);
        run.start_committed = true;
        run.status = status;
        run.durable_status = status;
        run.progress = progress;
        run.durable_entries = entries.len();
        run.journal_bytes = entries.iter().map(|(_, entry)| entry.len()).sum();
        run.read_only = read_only;
        let mut unrouted = DeliveryQueue::new();
        if let Some(existing) = existing {
            run.mailboxes = existing.mailboxes;
            unrouted = existing.unrouted;
            run.host_request = existing.host_request;
            run.outstanding_loads = existing.outstanding_loads;
            // Keep the hospital record in case the header is still unreadable.
            run.hospital_record = existing.hospital_record;
        }
        if let DurableHeader::Decoded(header) = &run.durable_header {
            run.hospital_record.clone_from(&header.hospital_record);
        }
        self.register(flow, run);
        match read_error {
            Some(reason) => {
                let reason = format!("cannot read the flow's checkpoint: {reason}");
                self.hospitalise(now, flow, &reason, actions);
            }
            None if status == FlowStatus::Paused && !was_requested => {}
            None => self.start_body(now, flow, replay, actions),
        }
        self.reroute(now, unrouted, actions);
    }

    /// Returns the IDs of all sessions that a local flow could have opened in the given number of
    /// operations.
    fn possible_sessions(&self, flow: FlowId, operations: usize) -> Vec<SessionId> {
        let NetworkView { me, services, .. } = &*self.network;
        let identities = std::iter::once(me).chain(services);
        let numbers = 0..u32::try_from(operations).unwrap_or(u32::MAX);
        identities
            .flat_map(|party| {
                let numbers = numbers.clone();
                numbers.map(|number| SessionId::opened_by(&party.name, flow, number))
            })
            .collect()
    }

    /// Adds a flow to the machine and updates the counters and session routes.
    fn register(&mut self, flow: FlowId, mut run: FlowRun) {
        run.update_storage_usage(&self.storage_usage);
        self.counts.increment(run.status);
        *self.slots.counter_for(&run) += 1;
        if let Some(peer) = run.charged_peer() {
            *self.slots.peers.entry(peer.clone()).or_default() += 1;
        }
        let sessions = run.durable_header.sessions().into_iter();
        self.routes.extend(sessions.map(|session| (session, flow)));
        self.unreadable += usize::from(matches!(
            run.durable_header,
            DurableHeader::Unreadable { .. }
        ));
        self.runs.insert(flow, run);
    }

    /// Removes a flow from the machine, along with its timer and session routes, and updates the
    /// counters.
    fn unregister(&mut self, flow: FlowId) -> Option<FlowRun> {
        let mut run = self.runs.remove(&flow)?;
        self.counts.decrement(run.status);
        *self.slots.counter_for(&run) -= 1;
        if let Some(peer) = run.charged_peer() {
            self.slots.release_peer_slot(peer);
        }
        self.timers.set(flow, &mut run, None);
        for session in run.durable_header.sessions() {
            self.routes.remove(&session);
        }
        self.unreadable -= usize::from(matches!(
            run.durable_header,
            DurableHeader::Unreadable { .. }
        ));
        Some(run)
    }

    /// Creates the flow's body and runs it, replaying the journal entries in `replay` first.
    fn start_body(
        &mut self,
        now: Timestamp,
        flow: FlowId,
        replay: VecDeque<Entry>,
        actions: &mut Vec<Action>,
    ) {
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        let DurableHeader::Decoded(header) = &run.durable_header else {
            return;
        };
        let (header, start, seed) = (header.as_ref().clone(), run.start.clone(), run.seed);
        let mailboxes = std::mem::take(&mut run.mailboxes);
        let state = self.new_flow_state(flow, header, seed);
        {
            let mut guard = lock(&state);
            guard.now = now;
            guard.replay = replay;
            guard.mailboxes = mailboxes;
        }
        let result = self.create_body(&start, &state);
        let Some(run) = self.runs.get_mut(&flow) else {
            return;
        };
        match result {
            Ok(body) => {
                run.active = Some(ActiveFlow { state, body });
                run.transient_failure = None;
                run.since = now;
                self.counts.transition(run, FlowStatus::Runnable);
                self.advance(now, flow, actions);
            }
            Err(reason) => {
                run.mailboxes = std::mem::take(&mut lock(&state).mailboxes);
                self.hospitalise(now, flow, &reason, actions);
            }
        }
    }

    fn create_body(
        &self,
        start: &FlowStart,
        state: &Arc<Mutex<FlowState>>,
    ) -> Result<Body, String> {
        let missing = || {
            format!(
                "the flow '{}' is no longer installed; install its application and retry, or \
                 kill the flow",
                start.class
            )
        };
        if let Origin::Peer { name } = &start.origin {
            let session = {
                let guard = lock(state);
                guard
                    .sessions
                    .iter()
                    .find(|(_, session)| !session.initiator)
                    .map(|(id, _)| *id)
            };
            let session = session
                .ok_or("the responder flow's checkpoint does not contain its initiating session")?;
            let initiating = self
                .registry
                .responder_name(&start.class)
                .ok_or_else(missing)?;
            let ctx = context(state, initiating);
            let session = ctx.attach_session(session, name.clone());
            return self
                .registry
                .respond(&start.class, ctx, session)
                .ok_or_else(missing);
        }
        let name = self.registry.flow_name(&start.class).ok_or_else(missing)?;
        match self
            .registry
            .start(&start.class, context(state, name), &start.arguments)
        {
            None => Err(missing()),
            Some(Err(reason)) => Err(format!("cannot deserialise the flow's arguments: {reason}")),
            Some(Ok(body)) => Ok(body),
        }
    }

    /// Returns the header for a new flow.
    fn new_header(&self) -> FlowHeader {
        FlowHeader::new(self.network.me.clone())
    }

    fn new_flow_state(
        &self,
        flow: FlowId,
        header: FlowHeader,
        seed: [u8; 32],
    ) -> Arc<Mutex<FlowState>> {
        Arc::new(Mutex::new(FlowState {
            flow,
            me: header.me,
            owner: self.owner.clone(),
            trace: header.trace,
            registry: Arc::clone(&self.registry),
            network: Arc::clone(&self.network),
            now: Timestamp::EPOCH,
            seed,
            replay: VecDeque::new(),
            next_sequence: 0,
            restored_deadline: header.deadline,
            sessions: header.sessions,
            next_session: header.next_session,
            mailboxes: BTreeMap::new(),
            received_attachments: BTreeMap::new(),
            pending: None,
            reply: None,
            misuse: None,
            yield_requested: false,
            entries: Vec::new(),
            consumed: Vec::new(),
            outgoing: Vec::new(),
            recordings: Vec::new(),
            attachments: Vec::new(),
            progress: None,
        }))
    }
}

fn context(state: &Arc<Mutex<FlowState>>, flow: &'static str) -> Context {
    Context {
        state: Arc::clone(state),
        flow,
    }
}
