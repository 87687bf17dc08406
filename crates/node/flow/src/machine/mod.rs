//! The flow machine: a deterministic state machine that runs all flows of a node.
//!
//! The caller passes the current time and an [`Event`] to [`Machine::handle`], and carries out the
//! returned [`Action`]s in order. For each [`Action::Commit`], the caller reports
//! [`Event::Committed`] once the commit is durable, or else [`Event::CommitFailed`] or
//! [`Event::StepOutdated`]. The flow makes no progress until then. A step's messages are sent only
//! after its commit, so an uncommitted step is never visible to peers. [`Machine::next_wakeup`]
//! returns the time at which to send [`Event::Tick`].
//!
//! # Flow hospital
//!
//! A host request that fails transiently is retried with backoff, and the flow is hospitalised
//! after [`RetryPolicy::attempts`] attempts. A flow is also hospitalised if its code panics, is not
//! deterministic or requests an operator, or if its commit fails. A hospitalised flow
//! keeps its durable state, loses only the failed step, and continues to queue incoming messages
//! until it is retried or killed. Restarting the node retries it. A flow with an unreadable
//! checkpoint is held in the same way, with its messages, and does not prevent other flows from
//! starting.
//!
//! # Session reset
//!
//! A peer's [reset](crate::Envelope::resets) is replaced, in one commit, by two messages for each
//! session with that peer in its partition. One fails the local flow and travels through this node's own
//! queue, so it also reaches a flow that is paused or not in memory. The other ends the peer's side,
//! in case the session's first message is still on its way. In addition, a node replies to a
//! message for a session that it does not know, so that the sending flow does not wait for ever.
//! A responder whose first message has waited sends a confirmation, in order to get that reply.
//!
//! # Partitions
//!
//! Each instance of a node has one machine, which runs the flows in the partitions that the
//! instance owns. All partitions share the machine's limits. To adopt partitions, call
//! [`Machine::begin_adoption`], restore their flows, deliver their stored messages, and call
//! [`Machine::finish_adoption`]. To give them up, call [`Machine::begin_release`], wait for the
//! actions that are in progress, and call [`Machine::release`]. For a flow, a move is the same as a
//! restart of its node. Many flows can be restored in the background instead, see [`takeover`].
//!
//! # Memory limits
//!
//! Exceeding the memory budget never loses a message, because evicted data remains in the store. An
//! evicted message is loaded from the inbox when its flow consumes it ([`Action::Fetch`]). The body
//! of a suspended flow is dropped, and rebuilt by replay when the flow is ready to continue
//! ([`Action::Load`]).
//!
//! Start reading at [`Event`] and [`Action`]. The machine routes messages ([`routing`]) and keeps
//! the flows in a [`FlowTable`]. Each flow's own state transitions are in [`FlowInstance`].

mod environment;
mod guest_memory;
mod held;
mod instance;
mod interface;
mod routing;
mod table;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_identity::{HmacKey, X500Name};
use quorate_ledger::{Timestamp, TxId};

use crate::commit::{Checkpoint, FlowStatus, Origin, RecoveryToken};
use crate::header::FlowHeader;
use crate::ids::{ClientTag, FlowId, PartitionSet};
use crate::journal::HostRequest;
use crate::mailbox::Mailboxes;
use crate::message::{Owner, SessionMessage};
use crate::network::NetworkView;
use crate::quota::Quota;
use crate::registry::FlowRegistry;
use crate::session::SenderInfo;
use crate::standard;
use crate::trace::FlowTrace;

use environment::Environment;
use guest_memory::GuestMemory;
use held::HeldSessions;
use instance::{Command, FlowInstance, Lifecycle};
pub use interface::{
    Action, Event, FlowStartError, FlowView, Limits, RetryPolicy, SigningRetries, StoredHeader,
    TransientFailure,
};
use table::{Category, FlowTable};
use takeover::ParkedMessages;

/// The number of users who can use their reserve of flows at once. The reserves together are as large
/// as the limit on started flows.
const USERS_PER_RESERVE: usize = 50;

/// Maximum number of flows that one timer event wakes. The rest wait for the next event, so that
/// many simultaneous timers do not delay other events.
const MAX_WAKEUPS_PER_TICK: usize = 128;

/// The deterministic state machine that runs all flows of a node.
pub struct Machine {
    env: Environment,
    flows: FlowTable,
    held: HeldSessions,
    parked: ParkedMessages,
    /// The quota for the number of received messages that their flows have not processed yet.
    message_budget: Quota,
    client_tag_key: Option<HmacKey>,
    draining: bool,
}

impl Machine {
    /// Creates the state machine that runs the flows of the node instance `owner`, with no flows.
    /// It owns all partitions until some are released.
    pub fn new(
        registry: Arc<FlowRegistry>,
        network: Arc<NetworkView>,
        owner: Owner,
        limits: Limits,
        retries: RetryPolicy,
    ) -> Self {
        let app_versions = registry.app_versions();
        Self {
            message_budget: Quota::new(limits.waiting_messages),
            env: Environment {
                memory_budget: Quota::new(limits.waiting_bytes),
                guest_memory: GuestMemory::new(limits.waiting_bytes),
                storage_usage: Quota::new(usize::MAX),
                sender: Arc::new(SenderInfo { owner, app_versions }),
                registry,
                network,
                availability: Arc::default(),
                limits,
                retries,
                routes: BTreeMap::new(),
                owned: PartitionSet::ALL,
                adopting: PartitionSet::EMPTY,
                now: Timestamp::EPOCH,
                actions: Vec::new(),
            },
            flows: FlowTable::default(),
            held: HeldSessions::default(),
            parked: ParkedMessages::default(),
            client_tag_key: None,
            draining: false,
        }
    }

    /// Replaces the flows that start or resume from now on, and the code of each contract that new states get.
    pub fn set_applications(
        &mut self,
        registry: Arc<FlowRegistry>,
        contracts: BTreeMap<String, quorate_identity::SecureHash>,
    ) {
        let owner = self.env.sender.owner.clone();
        self.env.sender = Arc::new(SenderInfo { owner, app_versions: registry.app_versions() });
        self.env.registry = registry;
        self.replace_view(Arc::new(NetworkView {
            contracts,
            ..NetworkView::clone(&self.env.network)
        }));
    }

    /// Replaces the network information that subsequent flow operations use, except for its contracts,
    /// which only [`Self::set_applications`] changes.
    pub fn set_network_view(&mut self, mut network: Arc<NetworkView>) {
        if network.contracts != self.env.network.contracts {
            Arc::make_mut(&mut network).contracts.clone_from(&self.env.network.contracts);
        }
        self.replace_view(network);
    }

    fn replace_view(&mut self, network: Arc<NetworkView>) {
        for instance in self.flows.iter() {
            instance.set_network(&network);
        }
        self.env.network = network;
    }

    /// Replaces the set of notary workers that are known to be unavailable.
    ///
    /// While a notary has an available worker, flows neither choose the others nor wait for them.
    /// Flows that are backing off retry when a notary has an available worker again. Both take
    /// effect at [`Self::next_wakeup`].
    pub fn set_unavailable_workers(&mut self, now: Timestamp, workers: BTreeSet<X500Name>) {
        let availability = Arc::make_mut(&mut self.env.availability);
        let affected = availability.update(workers, &self.env.network, now);
        let waiting = self.flows.iter();
        let waiting = waiting.filter(|flow| flow.awaits_worker(|worker| affected.contains(worker)));
        for flow in waiting.map(FlowInstance::id).collect::<Vec<_>>() {
            self.flows.update(flow, |instance| instance.wake_early(now));
        }
    }

    /// Sets a notary's token to the one in the store. Call this at the start, and when the store has
    /// rejected a step because of that token.
    pub fn set_recovery_token(&mut self, token: RecoveryToken) {
        Arc::make_mut(&mut self.env.availability).set_recovery_token(token);
    }

    /// Returns true if a flow is waiting for one of these notary workers, or to retry one of them.
    pub fn awaits_any_worker(&self, workers: &[X500Name]) -> bool {
        let mut flows = self.flows.iter();
        flows.any(|flow| flow.awaits_worker(|worker| workers.contains(worker)))
    }

    /// Sets the key from which flows derive the [`ClientTag`] of their client ID. Flows that start
    /// without a key send no tag.
    pub fn set_client_tag_key(&mut self, key: HmacKey) {
        self.client_tag_key = Some(key);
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

    /// Returns the partitions whose flows may run, including those that are being adopted.
    pub fn partitions(&self) -> PartitionSet {
        self.env.owned
    }

    /// Starts to accept the flows and messages of `partitions`. Their timers do not fire yet,
    /// because an awaited message may have reached the inbox before its timeout expired.
    pub fn begin_adoption(&mut self, partitions: PartitionSet) {
        let owned = self.env.owned;
        let adopting = self.env.adopting;
        self.set_partitions(owned.union(partitions), adopting.union(partitions));
    }

    /// Records that all stored messages of `partitions` have been delivered. Send [`Event::Tick`]
    /// afterwards to fire the timers that are due.
    pub fn finish_adoption(&mut self, partitions: PartitionSet) {
        self.set_partitions(self.env.owned, self.env.adopting.difference(partitions));
    }

    /// Stops the flows in `partitions`, and ignores their messages from now on.
    ///
    /// The flows stay visible until [`release`](Self::release), and the results of their commits
    /// still apply, so that the caller can report a flow that finishes in the meantime. The only
    /// further action for such a flow is the commit of a kill or pause that was already accepted.
    pub fn begin_release(&mut self, partitions: PartitionSet) {
        self.held.release(partitions);
        self.parked.release(partitions);
        let owned = self.env.owned;
        let adopting = self.env.adopting;
        self.set_partitions(owned.difference(partitions), adopting.difference(partitions));
    }

    /// Forgets everything about `partitions`, as a crash would. The caller must not report the
    /// result of an earlier action after it adopts them again. Send [`Event::Tick`] afterwards to
    /// start the responders that now fit within the limits.
    pub fn release(&mut self, partitions: PartitionSet) {
        self.begin_release(partitions);
        self.flows.release(partitions);
        let routes = &mut self.env.routes;
        routes.retain(|_, flow| !partitions.contains_flow(*flow));
    }

    fn set_partitions(&mut self, owned: PartitionSet, adopting: PartitionSet) {
        self.env.owned = owned;
        self.env.adopting = adopting;
        let untimed = PartitionSet::ALL.difference(owned).union(adopting);
        self.flows.set_untimed(untimed);
    }

    /// Checks that `origin` may now start the flow named `class` with these JSON arguments. Only the
    /// node itself may start a flow that is not startable by clients.
    pub fn check_start(
        &self,
        origin: &Origin,
        class: &str,
        arguments: &str,
    ) -> Result<(), FlowStartError> {
        let is_allowed = match origin {
            Origin::Scheduled { .. } | Origin::Service => self.env.registry.has_flow(class),
            Origin::Rpc { .. } | Origin::Peer { .. } => self.env.registry.is_startable(class),
        };
        if self.draining {
            return Err(FlowStartError::Draining);
        }
        let (category, limit) = match standard::is_system(class) {
            true => (Category::SystemStarted, self.env.limits.system_flows),
            false => (Category::Started, self.env.limits.flows),
        };
        // One user's flows must not stop the others, so a user with few flows may exceed the limit.
        let has_reserve = matches!(category, Category::Started)
            && self.flows.started_by(origin) < limit / USERS_PER_RESERVE;
        let reserve = if has_reserve { limit } else { 0 };
        if self.flows.in_category(category) >= limit.saturating_add(reserve) {
            return Err(FlowStartError::Busy { limit });
        }
        if !is_allowed {
            let known: Vec<_> = self.env.registry.startable().collect();
            return Err(FlowStartError::UnknownFlow {
                class: class.to_owned(),
                known: known.join(", "),
            });
        }
        self.env.registry.check_arguments(class, arguments).map_err(|error| {
            FlowStartError::InvalidArguments { class: class.to_owned(), reason: error.to_string() }
        })
    }

    /// Returns the time at which the next [`Event::Tick`] is due.
    pub fn next_wakeup(&self) -> Option<Timestamp> {
        self.flows.next_timer().map(|(at, _)| at)
    }

    /// Returns the number of unfinished flows, including those that are not restored yet.
    pub fn len(&self) -> usize {
        self.flows.iter().len() + self.flows.expected_count()
    }

    /// Returns true if there are no unfinished flows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of messages that are held because their responder flows cannot start yet.
    pub fn held(&self) -> usize {
        self.held.messages()
    }

    /// Returns the memory used by pending messages and suspended flows, in bytes.
    pub fn waiting_bytes(&self) -> usize {
        self.env.memory_budget.used()
    }

    /// Returns the number of flows in each status. Statuses with no flows are omitted.
    pub fn counts(&self) -> BTreeMap<FlowStatus, usize> {
        FlowStatus::ALL
            .into_iter()
            .map(|status| (status, self.flows.with_status(status)))
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    /// Returns a summary of every unfinished flow, for operators.
    pub fn views(&self) -> impl Iterator<Item = FlowView> + '_ {
        self.flows.iter().map(FlowInstance::view)
    }

    /// Returns the flows that are hospitalised or are retrying a failed operation.
    pub fn hospital_views(&self) -> impl Iterator<Item = FlowView> + '_ {
        let failing = self.flows.iter().filter(|flow| {
            flow.status() == FlowStatus::Hospitalised || flow.transient_failure().is_some()
        });
        failing.map(FlowInstance::view)
    }

    /// Returns the status of each unfinished flow and its [`FlowView::since`].
    /// This is much cheaper than [`views`](Self::views).
    pub fn statuses(&self) -> impl Iterator<Item = (FlowId, FlowStatus, Timestamp)> + '_ {
        self.flows.iter().map(FlowInstance::status_since)
    }

    /// Returns a summary of one unfinished flow, for operators.
    pub fn view(&self, flow: FlowId) -> Option<FlowView> {
        self.flows.get(flow).map(FlowInstance::view)
    }

    /// Returns how a flow was started. Unlike [`Self::view`], it copies nothing.
    pub fn start_record(&self, flow: FlowId) -> Option<&crate::commit::FlowStart> {
        self.flows.get(flow).map(FlowInstance::start_record)
    }

    /// Returns the transactions that flows are working on. Paused and hospitalised flows do not
    /// count.
    pub fn active_transactions(&self) -> impl Iterator<Item = TxId> + '_ {
        self.flows.iter().flat_map(FlowInstance::active_transactions)
    }

    /// Returns the retry status of a flow whose pending operation has failed transiently.
    pub fn transient_failure(&self, flow: FlowId) -> Option<&TransientFailure> {
        self.flows.get(flow)?.transient_failure()
    }

    /// Returns the soft lock request that follows a flow's [`Action::Commit`], if any, with its
    /// sequence number.
    ///
    /// The caller may attempt it in the commit's database transaction. The machine emits
    /// [`Action::Execute`] after the commit regardless, which the caller can then answer at once.
    pub fn pending_lock(&self, flow: FlowId) -> Option<(u32, HostRequest)> {
        self.flows.get(flow)?.pending_lock()
    }

    /// Returns the trace context of a flow, if the flow is traced.
    pub fn trace(&self, flow: FlowId) -> Option<FlowTrace> {
        self.flows.get(flow)?.trace()
    }

    /// Returns the registered name of a flow and whether the flow is a responder.
    pub fn class(&self, flow: FlowId) -> Option<(&str, bool)> {
        let instance = self.flows.get(flow)?;
        Some((instance.class(), instance.is_responder()))
    }

    /// Applies an event at time `now` and returns the actions that the caller must carry out.
    pub fn handle(&mut self, now: Timestamp, event: Event) -> Vec<Action> {
        self.env.now = now;
        let owned = self.env.owned;
        if event.flow().is_none_or(|flow| owned.contains_flow(flow)) {
            self.apply(event);
        } else if matches!(
            event,
            Event::Committed { .. }
                | Event::CommitFailed { .. }
                | Event::StepOutdated { .. }
                | Event::LookupOutdated { .. }
        ) {
            // The flow is being released. The next owner repeats its remaining work, but would not
            // know of an operator's command that waited for this commit.
            self.apply(event);
            self.env.actions.retain(|action| {
                matches!(action, Action::Commit(step)
                    if matches!(step.status, FlowStatus::Killed | FlowStatus::Paused))
            });
        }
        self.unpark_rest();
        self.release_held();
        std::mem::take(&mut self.env.actions)
    }

    fn apply(&mut self, event: Event) {
        let flows = &mut self.flows;
        let env = &mut self.env;
        match event {
            Event::Start { flow, start, scope, trace, seed } => {
                if flows.get(flow).is_none() {
                    let mut header = FlowHeader::new(env.network.me.clone(), trace);
                    header.package = env.registry.current_package(&start.class).map(|it| it.hash());
                    header.scope = scope;
                    let keyed = self.client_tag_key.as_ref().zip(start.scoped_client_id());
                    header.client_tag = keyed.map(|(key, id)| ClientTag::new(key, &id));
                    let mailboxes = Mailboxes::default();
                    let instance = FlowInstance::start(flow, start, header, mailboxes, seed, env);
                    flows.insert(flow, instance);
                }
            }
            Event::Restore { checkpoint, seed } => self.on_restore(*checkpoint, seed),
            Event::RestoreHeader { stored, seed } => self.on_restore_header(*stored, seed),
            Event::Deliver { inbox, envelope, seed } => match envelope.body {
                SessionMessage::Reset => self.on_reset(inbox, &envelope),
                _ => self.on_deliver(inbox, *envelope, seed),
            },
            Event::Fetched { flow, inbox, result } => {
                flows.update(flow, |instance| instance.on_fetched(&inbox, result, env));
            }
            Event::NotRestored { flow, reason } => {
                if flows.forget_expected(flow) {
                    self.unpark(flow);
                } else if !flows.consume_tombstone(flow) {
                    flows.update(flow, |instance| instance.on_not_restored(&reason, env));
                }
            }
            Event::HostResult { flow, sequence, result } => {
                flows.update(flow, |instance| instance.on_host_result(sequence, result, env));
            }
            Event::Committed { flow } => {
                let lifecycle = flows.update(flow, |instance| instance.on_committed(env));
                self.remove_if_ended(flow, lifecycle);
            }
            Event::CommitFailed { flow, reason } => {
                let lifecycle =
                    flows.update(flow, |instance| instance.on_commit_failed(&reason, env));
                self.remove_if_ended(flow, lifecycle);
            }
            Event::StepOutdated { flow } => {
                let lifecycle = flows.update(flow, |instance| instance.on_step_outdated(env));
                self.remove_if_ended(flow, lifecycle);
            }
            Event::LookupOutdated { flow } => drop(flows.update(flow, |it| it.repeat_step(env))),
            Event::Tick => self.on_tick(),
            Event::Kill { flow } => self.on_command(flow, Command::Kill),
            Event::Pause { flow } => self.on_command(flow, Command::Pause),
            Event::Retry { flow } => self.on_command(flow, Command::Retry),
        }
    }

    fn on_restore(&mut self, checkpoint: Checkpoint, seed: [u8; 32]) {
        let flow = checkpoint.flow;
        let flows = &mut self.flows;
        let env = &mut self.env;
        if flows.consume_tombstone(flow)
            || flows.update(flow, |instance| instance.accept_reload(&checkpoint)) == Some(false)
        {
            return;
        }
        let mut previous = flows.remove(flow);
        let unrouted = previous.as_mut().map(|previous| previous.unroute(env));
        flows.insert(flow, FlowInstance::restore(checkpoint, seed, previous, env));
        self.reroute(unrouted.unwrap_or_default());
        self.unpark(flow);
    }

    fn on_tick(&mut self) {
        for _ in 0..MAX_WAKEUPS_PER_TICK {
            match self.flows.next_timer() {
                Some((at, flow)) if at <= self.env.now => {
                    self.flows.update(flow, |instance| instance.on_timer(&mut self.env));
                    // The flow has used a whole time slice, so other events go first.
                    if self.flows.get(flow).is_some_and(FlowInstance::is_preempted) {
                        break;
                    }
                }
                _ => break,
            }
        }
    }

    fn on_command(&mut self, flow: FlowId, command: Command) {
        self.flows.update(flow, |instance| instance.on_command(command, &mut self.env));
    }

    fn remove_if_ended(&mut self, flow: FlowId, lifecycle: Option<Lifecycle>) {
        if lifecycle == Some(Lifecycle::Ended)
            && let Some(mut instance) = self.flows.remove(flow)
        {
            self.flows.add_tombstone(flow, instance.outstanding_loads());
            let unrouted = instance.unroute(&mut self.env);
            self.reroute(unrouted);
            instance.discard_messages(&mut self.env);
        }
    }
}
