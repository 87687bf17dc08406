//! This instance's lease row, and its view of the node's other instances.
//!
//! The module translates between lease rows and the inputs of [`placement`], refuses to run beside
//! an incompatible instance, and revokes lapsed leases in hot-hot.

pub(super) mod compatibility;
pub(super) mod copies;
pub(super) mod instances;
pub(super) mod renewal;

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_identity::SecureHash;
use quorate_ledger::Timestamp;
use quorate_ledger::network::NetworkHostAndPort;
use quorate_messaging::{Handle as Messaging, OtherInstance};
use quorate_node_config::{Mode, MutualExclusion, WhenHeld};
use quorate_runtime::tasks::{error_chain, lock};
use quorate_storage::lease::{self, AcquireOutcome, Candidate, Holder, Lease, Member, Policy};
use quorate_storage::{Engine, Error as StoreError, Fence, Store, migrate};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::compatibility::{Compatibility, hash_grants};
use self::copies::{PortClaim, Standing};
use super::forwarding::Endpoint;
use super::placement::reach::ReachMonitor;
use super::placement::round_trip::{RoundTrips, quantise};
use super::placement::{self, Instance, Reach, State, Step, SwitchBackoff, YieldCause, Yielding};
use super::prepared::{LEASE_RESOURCE, PreparedNode};
use super::warnings::{Warning, Warnings};
use crate::cordapps::{Stages, SwitchProgress};
use crate::error::NodeError;
use crate::metrics::RoleMetrics;

/// What an instance publishes with its lease, as JSON. Other releases read it, so a new field needs
/// a default.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) compatibility: Compatibility,
    /// Whether the instance can own partitions. In hot-hot, this is false until its services run.
    pub(crate) ready: bool,
    /// The URLs of the instance's console on its web port and on its operations port.
    pub(crate) web_url: Option<String>,
    pub(crate) operations_url: Option<String>,
    /// How far the instance has switched to each list of packages.
    pub(crate) apps: Stages,
    /// The nodes that the instance can connect to. `None` if it would not take over by itself.
    #[serde(default)]
    reach: Option<Reach>,
    /// The round-trip time to the database. Only hot-hot instances on PostgreSQL measure it.
    #[serde(default)]
    round_trip_millis: Option<u64>,
    /// Why the instance leaves the work to others, if it does.
    #[serde(default)]
    yields: Option<YieldCause>,
    /// Whether an instance of the node has reached an advertised address.
    #[serde(default)]
    has_inbound_worked: bool,
    /// The hash of the configured signers and grants of packages.
    #[serde(default)]
    pub(crate) grants: Option<SecureHash>,
    /// The forwarding port of an active hot-hot instance.
    #[serde(default)]
    forwarding: Option<Endpoint>,
}

impl Profile {
    /// Returns `None` for the lease of a recovery command, which has no profile.
    pub(crate) fn of(lease: &Lease) -> Option<Self> {
        serde_json::from_str(&lease.profile).ok()
    }

    fn encode(&self) -> String {
        serde_json::to_string(self).expect("a profile has only strings as keys")
    }
}

/// Returns the URL of the console at a listen address. The machine name replaces a wildcard host.
fn console_url(prepared: &PreparedNode, address: Option<&NetworkHostAndPort>) -> Option<String> {
    let address = prepared.console.as_ref().and(address)?;
    let host = match address.host().parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => &prepared.configuration.mutual_exclusion.machine_name,
        _ => address.host(),
    };
    let address = NetworkHostAndPort::new(host, address.port()).ok()?;
    let scheme = prepared.rpc_tls.as_ref().map_or("http", |_| "https");
    Some(format!("{scheme}://{address}/console/"))
}

/// Describes the holder of an active lease to messaging.
fn forwarding_target(lease: &Lease) -> Option<OtherInstance> {
    if lease.released {
        return None;
    }
    Some(Profile::of(lease)?.forwarding?.into_instance(lease))
}

pub(crate) fn state_of(Member { lease, expires_in }: &Member) -> State {
    match Profile::of(lease) {
        _ if expires_in.is_zero() => State::Gone,
        _ if lease.released => State::Standby,
        Some(profile) if !profile.ready => State::Starting,
        _ => State::Active,
    }
}

const ISOLATED_MESSAGE: &str = "This instance leaves the work to others, because they can connect \
    to notaries or members that it cannot.";
const ISOLATED_REMEDY: &str = "Check its network path to the peers, and its firewall bridges. It \
    rejoins by itself.";
const SLOW_REMEDY: &str = "Check its network path to the database, and the load on its machine. It \
    rejoins by itself.";

/// How long a revocation may take before the instance reports it.
const REVOCATION_REPORT_DELAY: Duration = Duration::from_secs(2);

/// Since when, and why, a lapsed lease has not been revoked. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct PendingRevocation(Arc<Mutex<Option<(Instant, String)>>>);

impl PendingRevocation {
    /// Describes the revocation if it is overdue.
    pub(crate) fn problem(&self) -> Option<String> {
        let (since, problem) = lock(&self.0).clone()?;
        (since.elapsed() >= REVOCATION_REPORT_DELAY).then_some(problem)
    }

    /// Records an attempt to revoke `lease`, or its `failure`. Logs each new failure once.
    fn record(&self, lease: &Lease, failure: Option<&StoreError>) {
        let holder = lease.holder.instance();
        let cause = match failure {
            Some(error) => error_chain(error),
            None => "the database is slow or locked".to_owned(),
        };
        let problem = format!("cannot take over from {holder}, whose lease has lapsed: {cause}");
        let mut pending = lock(&self.0);
        let (_, known) = pending.get_or_insert_with(|| (Instant::now(), problem.clone()));
        if failure.is_some() && *known != problem {
            tracing::warn!("{problem}");
            *known = problem;
        }
    }

    fn clear(&self) {
        *lock(&self.0) = None;
    }
}

/// This instance as a member of its node. It lasts through all role changes.
pub(crate) struct Membership {
    store: Store,
    candidate: Candidate,
    holder: Holder,
    settings: MutualExclusion,
    writers: usize,
    profile: Profile,
    metrics: RoleMetrics,
    switch_backoff: SwitchBackoff,
    pending_revocation: PendingRevocation,
    reach: ReachMonitor,
    apps: tokio::sync::watch::Receiver<SwitchProgress>,
    round_trips: RoundTrips,
    yielding: Yielding,
    warnings: Warnings,
    /// Whether the lease row may have an outdated profile.
    is_profile_changed: bool,
    /// Whether this process may have written its lease row since it last left.
    has_joined: bool,
    standing: Standing,
    /// When a standby last found the database quarantined.
    quarantined_at: Option<Instant>,
    /// The latest renewal of an active lease in the first observation that had one.
    first_renewal: Option<Timestamp>,
    has_seen_database_in_use: Arc<AtomicBool>,
}

impl Membership {
    pub(crate) fn new(prepared: &PreparedNode, holder: Holder) -> Self {
        let store = &prepared.store;
        let settings = &prepared.configuration.mutual_exclusion;
        let profile = Profile {
            compatibility: Compatibility::of(prepared),
            ready: settings.mode != Mode::HotHot,
            apps: prepared.app_loader.progress().borrow().stages,
            reach: None,
            round_trip_millis: None,
            yields: None,
            has_inbound_worked: false,
            forwarding: None,
            grants: Some(hash_grants(&prepared.configuration.cordapps)),
            web_url: console_url(prepared, prepared.configuration.web_address.as_ref()),
            operations_url: console_url(
                prepared,
                prepared.configuration.operations_address.as_ref(),
            ),
        };
        let policy = settings.lease_policy();
        let mut candidate = Candidate::new(store, LEASE_RESOURCE, holder.clone(), policy);
        let writers = prepared.configuration.writers();
        candidate.set_writers(writers);
        candidate.set_profile(profile.encode());
        Self {
            store: store.clone(),
            candidate,
            holder,
            settings: settings.clone(),
            writers,
            profile,
            metrics: RoleMetrics::new(&prepared.metrics),
            switch_backoff: SwitchBackoff::default(),
            pending_revocation: PendingRevocation::default(),
            reach: prepared.reach.clone(),
            apps: prepared.app_loader.progress(),
            round_trips: RoundTrips::default(),
            yielding: Yielding::default(),
            warnings: prepared.warnings.clone(),
            is_profile_changed: false,
            has_joined: false,
            standing: Standing::Unchecked,
            quarantined_at: None,
            first_renewal: None,
            has_seen_database_in_use: Arc::clone(&prepared.has_seen_database_in_use),
        }
    }

    /// Adopts the applications to which `prepared` has switched.
    pub(crate) fn switch_apps(&mut self, prepared: &PreparedNode) {
        self.store = prepared.store.clone();
        self.candidate.set_store(&self.store);
        self.follow_apps();
    }

    /// Puts the progress of a switch to other applications into the profile.
    fn follow_apps(&mut self) {
        let progress = self.apps.borrow().clone();
        if progress.stages != self.profile.apps {
            self.profile.apps = progress.stages;
            self.profile.compatibility.set_schemas(&progress.schemas);
            self.candidate.set_profile(self.profile.encode());
            self.is_profile_changed = true;
        }
    }

    /// Replaces the term of `fence` by a new one. Returns `None` if the lease has been lost.
    pub(crate) async fn next_term(&mut self, fence: &Fence) -> Result<Option<Fence>, StoreError> {
        self.candidate.next_term(fence).await
    }

    /// Returns whether an instance with an active lease has completed `stage` only for an older list of
    /// packages. Revokes lapsed leases, so that a lost instance does not count for ever.
    pub(crate) async fn has_member_behind(
        &mut self,
        stage: fn(Stages) -> usize,
    ) -> Result<bool, StoreError> {
        let members = self.observe().await?;
        let ours = stage(self.profile.apps);
        let active = members.iter().filter(|member| !member.lease.released);
        let is_behind = active
            .filter_map(|member| Profile::of(&member.lease))
            .any(|other| stage(other.apps) < ours);
        if is_behind {
            self.revoke_lapsed(&members).await?;
        }
        Ok(is_behind)
    }

    /// Returns whether the services of another instance run.
    pub(crate) async fn has_serving_member(&mut self) -> Result<bool, StoreError> {
        let members = self.observe().await?;
        Ok(members.iter().any(|it| !self.is_own(&it.lease) && state_of(it) == State::Active))
    }

    /// Publishes the stages of a switch while this instance is still starting.
    pub(crate) async fn publish_stages(&mut self, fence: &Fence) -> Result<(), StoreError> {
        self.follow_apps();
        lease::set_profile(&self.store, fence, &self.profile.encode()).await
    }

    pub(crate) fn pending_revocation(&self) -> PendingRevocation {
        self.pending_revocation.clone()
    }

    pub(crate) fn holder(&self) -> &Holder {
        &self.holder
    }

    pub(crate) async fn observe(&mut self) -> Result<Vec<Member>, StoreError> {
        self.follow_apps();
        let started = Instant::now();
        let members = self.candidate.observe().await?;
        self.compare_round_trip(&members, started.elapsed());
        let is_active = |it: &Member| !it.lease.released && it.lease.is_valid_for_holder();
        if self.settings.enabled && members.iter().any(is_active) {
            self.standing = Standing::Genuine;
        }
        // A copied lease can still be valid, but no instance renews it.
        let others = members.iter().filter(|it| is_active(it) && !self.is_own(&it.lease));
        if let Some(renewal) = others.map(|it| it.lease.renewed_at).max()
            && renewal > *self.first_renewal.get_or_insert(renewal)
        {
            self.has_seen_database_in_use.store(true, Ordering::Relaxed);
        }
        self.compare_reach(&members);
        if self.settings.mode != Mode::HotHot {
            let instances = self.instances(&members);
            let this = self.own_instance(&members, &instances);
            // Work that returns because the operator has changed the flags is no failed switch.
            if !placement::is_outranked(self.settings.mode, &instances, &this) {
                self.switch_backoff = SwitchBackoff::default();
            }
        }
        Ok(members)
    }

    /// Returns why this instance leaves the work to others, if it does.
    pub(crate) fn yields(&self) -> Option<YieldCause> {
        self.profile.yields
    }

    /// Returns whether a standby should send its heartbeat early.
    pub(crate) fn is_profile_changed(&self) -> bool {
        self.is_profile_changed
    }

    /// Returns the reach that this instance should publish.
    fn own_reach(&self) -> Option<Reach> {
        let is_automatic = self.settings.enabled && self.settings.when_held == WhenHeld::Wait;
        is_automatic.then(|| self.reach.latest().reach)
    }

    fn compare_reach(&mut self, members: &[Member]) {
        let Some(own) = self.own_reach() else { return };
        let live = members.iter().filter(|it| !it.expires_in.is_zero() && !self.is_own(&it.lease));
        let profiles = Vec::from_iter(live.filter_map(|member| Profile::of(&member.lease)));
        if profiles.iter().any(|it| it.has_inbound_worked) {
            self.reach.record_inbound_worked();
        }
        if self.reach.has_inbound_worked() && !self.profile.has_inbound_worked {
            self.profile.has_inbound_worked = true;
            self.candidate.set_profile(self.profile.encode());
        }
        let reach_of = |it: &Profile| Some((it.reach?, it.yields == Some(YieldCause::Isolated)));
        let others = Vec::from_iter(profiles.iter().filter_map(reach_of));
        let differs = others.iter().any(|(reach, _)| ![own, Reach::Untested].contains(reach));
        self.reach.suspect(|it| it.others_differ = differs);
        let failback_delay = self.settings.failback_delay;
        let was_isolated = self.yielding.has(YieldCause::Isolated);
        self.yielding.compare_reach(own, &others, failback_delay, Instant::now());
        let is_isolated = self.yielding.has(YieldCause::Isolated);
        if is_isolated != was_isolated {
            match is_isolated {
                true => tracing::warn!(reach = ?own, "{ISOLATED_MESSAGE}"),
                false => tracing::info!("this instance no longer counts as isolated"),
            }
            let problem = Some("This instance is cut off from peers.");
            let warning = Warning { problem, ..Warning::new(ISOLATED_MESSAGE, ISOLATED_REMEDY) };
            self.warnings.set("isolated", is_isolated.then_some(warning));
        }
        let yields = self.yielding.cause();
        if (self.profile.reach, self.profile.yields) != (Some(own), yields) {
            self.profile.reach = Some(own);
            self.profile.yields = yields;
            self.candidate.set_profile(self.profile.encode());
            self.is_profile_changed = true;
        }
    }

    /// Records that the poll which returned `members` took `elapsed`, and decides whether this
    /// instance is slow. Instances on SQLite share a host, so none is farther away than another.
    fn compare_round_trip(&mut self, members: &[Member], elapsed: Duration) {
        if self.settings.mode != Mode::HotHot || self.store.engine() != Engine::Postgres {
            return;
        }
        let now = Instant::now();
        let Some(own) = self.round_trips.record(elapsed, now) else { return };
        let mut others = self.instances(members);
        if let Some(index) = members.iter().position(|member| self.is_own(&member.lease)) {
            others.remove(index);
        }
        let was_slow = self.yielding.has(YieldCause::Slow);
        let failback_delay = self.settings.failback_delay;
        let theirs = self.yielding.compare_round_trip(own, &others, failback_delay, now);
        match (was_slow, self.yielding.has(YieldCause::Slow)) {
            (false, true) => {
                let message = format!(
                    "This instance leaves the work to others, because its round trip to the \
                     database took {} ms, and theirs about {} ms.",
                    own.as_millis(),
                    theirs.unwrap_or_default().as_millis()
                );
                tracing::warn!("{message}");
                let problem = Some("This instance is far slower than the others.");
                let warning = Warning { problem, ..Warning::new(message, SLOW_REMEDY) };
                self.warnings.set("slow", Some(warning));
            }
            (true, false) => {
                tracing::info!(round_trip = ?own, "this instance no longer counts as slow");
                self.warnings.set("slow", None);
            }
            _ => {}
        }
        let millis = Some(quantise(own, self.profile.round_trip_millis));
        let yields = self.yielding.cause();
        if (self.profile.round_trip_millis, self.profile.yields) != (millis, yields) {
            self.profile.round_trip_millis = millis;
            self.profile.yields = yields;
            self.candidate.set_profile(self.profile.encode());
            self.is_profile_changed = true;
        }
    }

    /// Checks that this instance can use the database schema and may run beside the live `members`.
    pub(crate) async fn check_compatible(&self, members: &[Member]) -> Result<(), NodeError> {
        for Member { lease, expires_in } in members {
            // An instance in another mode may renew less often than this one's lease lasts.
            let is_live = !expires_in.is_zero() || lease.is_valid_for_holder();
            if is_live && !self.is_own(lease) && !lease.profile.is_empty() {
                let (ours, instance) = (&self.profile.compatibility, lease.holder.instance());
                match Profile::of(lease) {
                    Some(other) => ours.check(&other.compatibility, &instance)?,
                    None => return Err(ours.mismatch_with_unreadable(instance)),
                }
            }
        }
        Ok(migrate::check_current(&self.store).await.map(drop)?)
    }

    /// Records that the database is quarantined now, so that a recovery may be running.
    pub(crate) fn note_quarantine(&mut self) {
        self.quarantined_at = Some(Instant::now());
    }

    /// Checks that no process outside this node's instances serves the node's addresses. The result is
    /// [`Standing::Unchecked`] if one does that may be another instance's recovery command.
    pub(crate) async fn check_genuine(
        &mut self,
        prepared: &PreparedNode,
    ) -> Result<Standing, NodeError> {
        PortClaim::check_absent(prepared)?;
        if self.standing == Standing::Unchecked {
            let standing = copies::probe(prepared).await;
            // A command may have started during the probe.
            PortClaim::check_absent(prepared)?;
            let follows_recovery =
                self.quarantined_at.is_some_and(|at| at.elapsed() < copies::RECOVERY_GRACE);
            if standing != Standing::Genuine && follows_recovery {
                return Ok(Standing::Unchecked);
            }
            self.standing = standing;
            if self.standing != Standing::Genuine {
                // The process may be an instance that has become active during the probe.
                self.observe().await?;
            }
        }
        match &self.standing {
            Standing::Duplicate(address) => Err(NodeError::AlreadyServed(address.clone())),
            Standing::Unchecked | Standing::Genuine => Ok(Standing::Genuine),
        }
    }

    /// Repeats [`Self::check_compatible`] after the acquisition of `fence`, because incompatible
    /// instances that start together both pass it beforehand. The one that acquired first stays.
    pub(crate) async fn check_admitted(&mut self, fence: &Fence) -> Result<(), NodeError> {
        let mut members = self.observe().await?;
        members.retain(|member| member.lease.generation < fence.generation());
        self.check_compatible(&members).await
    }

    /// Sends a standby's heartbeat.
    pub(crate) async fn stand_by(&mut self) -> Result<(), StoreError> {
        self.has_joined = true;
        self.candidate.stand_by().await?;
        self.reach.set_joined();
        self.is_profile_changed = false;
        Ok(())
    }

    /// Acquires the lease if it is free. With `force`, fences its holder.
    pub(crate) async fn try_acquire(&mut self, force: bool) -> Result<AcquireOutcome, StoreError> {
        self.has_joined = true;
        if !force {
            return self.candidate.try_acquire().await;
        }
        let holder = self.holder.clone();
        let mut forced = Candidate::new(&self.store, LEASE_RESOURCE, holder, Policy::Always);
        forced.set_profile(self.profile.encode());
        forced.set_writers(self.writers);
        forced.try_acquire().await
    }

    /// Stops being a standby, so that no instance waits for this one or hands over to it. The
    /// fail-back delay starts again with the next heartbeat.
    pub(crate) async fn leave(&mut self) -> Result<(), StoreError> {
        match std::mem::take(&mut self.has_joined) {
            true => self.candidate.leave().await,
            false => Ok(()),
        }
    }

    /// Returns a live instance that has priority over this standby, if there is one.
    pub(crate) fn better_instance<'a>(&self, members: &'a [Member]) -> Option<&'a Member> {
        let instances = self.instances(members);
        let this = self.own_instance(members, &instances);
        placement::better_instance(self.settings.mode, &instances, &this).map(|it| &members[it])
    }

    /// Returns what this instance does next. It must be active under `fence`, with its services
    /// running. Also tells `messaging` where to forward messages. Cancellation-safe.
    pub(crate) async fn next_step(
        &mut self,
        fence: &Fence,
        messaging: &Messaging,
    ) -> Result<Step, NodeError> {
        // Hot-cold needs no database poll unless this instance may have to hand over.
        if self.settings.mode == Mode::HotCold
            && self.own_reach() == self.profile.reach
            && !self.reach.suspicions().others_differ
            && self.yields().is_none()
            && !(self.is_profile_changed || self.reach.latest().is_lacking)
        {
            return Ok(Step::Stay);
        }
        let mut members = self.observe().await?;
        if fence.is_shared() && self.revoke_lapsed(&members).await? {
            members = self.observe().await?;
        }
        let is_ours = |lease: &Lease| !lease.released && lease.generation == fence.generation();
        let Some(own) = members.iter().position(|member| is_ours(&member.lease)) else {
            // The lease is lost. Its next renewal fails and reports the reason.
            return Ok(Step::Stay);
        };
        let others = members.iter().filter(|member| !is_ours(&member.lease));
        messaging.set_instances(others.filter_map(|it| forwarding_target(&it.lease)).collect());
        let mut instances = self.instances(&members);
        let is_starting = instances[own].state == State::Starting;
        if is_starting {
            // An incompatible instance whose lease had lapsed may have renewed it since.
            self.check_admitted(fence).await?;
        }
        if is_starting || self.is_profile_changed {
            let forwarding = Endpoint::of(messaging, &self.settings.machine_name);
            let profile = Profile { ready: true, forwarding, ..self.profile.clone() };
            lease::set_profile(&self.store, fence, &profile.encode()).await?;
            self.is_profile_changed = false;
        }
        instances[own].state = State::Active;
        let step = placement::next_step(self.settings.mode, &instances, own);
        Ok(match self.settings.mode {
            Mode::HotCold | Mode::HotWarm => self.switch_backoff.limit(step, Instant::now()),
            Mode::HotHot => step,
        })
    }

    /// Frees the partitions of lost instances. Returns whether there were any such instances.
    async fn revoke_lapsed(&mut self, members: &[Member]) -> Result<bool, StoreError> {
        let mut has_lapsed = false;
        for Member { lease, expires_in } in members {
            if expires_in.is_zero() && !lease.released && !self.is_own(lease) {
                has_lapsed = true;
                self.pending_revocation.record(lease, None);
                let revoked = self.candidate.revoke(lease).await;
                if revoked
                    .inspect_err(|error| self.pending_revocation.record(lease, Some(error)))?
                {
                    self.metrics.revocations.inc();
                }
            }
        }
        self.pending_revocation.clear();
        Ok(has_lapsed)
    }

    fn instances(&self, members: &[Member]) -> Vec<Instance> {
        let instance = |member: &Member| {
            let lease = &member.lease;
            let present_for = lease.database_now.as_micros() - lease.present_since.as_micros();
            let present_for = u128::try_from(present_for).unwrap_or(0);
            let profile = Profile::of(lease);
            let round_trip_millis = profile.as_ref().and_then(|it| it.round_trip_millis);
            Instance {
                state: state_of(member),
                partitions: lease.partitions,
                drained: lease.drained,
                // The own row may not have the latest result yet.
                yields: match self.is_own(lease) {
                    true => self.profile.yields,
                    false => profile.and_then(|it| it.yields),
                },
                round_trip: round_trip_millis.map(Duration::from_millis),
                preferred: lease.preferred,
                is_stable: present_for >= self.settings.failback_delay.as_micros(),
            }
        };
        members.iter().map(instance).collect()
    }

    fn own_instance(&self, members: &[Member], instances: &[Instance]) -> Instance {
        let own = members.iter().position(|member| self.is_own(&member.lease));
        own.map_or_else(Instance::default, |own| instances[own])
    }

    fn is_own(&self, lease: &Lease) -> bool {
        lease.holder.instance() == self.holder.instance()
    }
}
