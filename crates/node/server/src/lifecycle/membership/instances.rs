//! The operator's view of all instances of a node: `quorate node status`, `prefer`, `drain` and
//! `remove-instance`, and the failover history.
//!
//! The commands only set flags in the lease rows. Each instance reads them and acts for itself.

use std::time::Duration;

use quorate_node_config::Mode;
use quorate_rpc::api::{self, InstanceStatus, Partitions};
use quorate_storage::lease::{self, Candidate, Holder, Member, Policy};
use quorate_storage::{Error as StoreError, Store};

use super::{Profile, state_of};
use crate::lifecycle::placement::State;
use crate::lifecycle::prepared::{LEASE_RESOURCE, PreparedNode};

/// How long a node instance waits to retake the lease after an operator made it hand over.
pub(crate) const HANDOVER_BACKOFF: Duration = Duration::from_secs(30);

/// The maximum number of characters of an unknown instance name that an error quotes.
const MAX_QUOTED_CHARS: usize = 300;

/// The reason why a command failed. Its text is sent to the operator.
#[derive(Debug, thiserror::Error)]
pub enum InstancesError {
    #[error("only hot-warm has a preferred instance, but this node runs {0}")]
    NoPreference(Mode),
    #[error(
        "an instance can be drained only in hot-warm and hot-hot; in hot-cold, use `quorate node \
         handover`"
    )]
    NoDraining,
    #[error("this instance is read-only; run the command on another instance")]
    ReadOnly,
    #[error("this node has no instance '{0}'; `quorate node status` lists its instances")]
    Unknown(String),
    #[error("several instances run on '{0}'; name one in the form machine:directory")]
    Ambiguous(String),
    #[error(
        "the instance {0} is not down, or no other has taken over from it; stop it, and wait until \
         `quorate node status` shows it as down and another as active"
    )]
    NotDown(String),
    #[error("cannot use the database")]
    Store(#[from] StoreError),
}

/// The lease rows of a node's instances.
pub(crate) struct Instances {
    store: Store,
    holder: Holder,
    policy: Policy,
    is_read_only: bool,
    is_single: bool,
    failback_delay: Duration,
    pub(crate) mode: Mode,
}

impl Instances {
    pub(crate) fn new(prepared: &PreparedNode, holder: Holder) -> Self {
        let configuration = &prepared.configuration;
        let mut settings = configuration.mutual_exclusion.clone();
        // Without mutual exclusion, every lease would count as expired.
        settings.enabled = true;
        if !configuration.mutual_exclusion.enabled {
            (settings.update_interval, settings.wait_interval) =
                configuration.database.lease_intervals;
        }
        Self {
            store: prepared.store.clone(),
            holder,
            policy: settings.lease_policy(),
            is_read_only: configuration.read_only,
            is_single: !configuration.mutual_exclusion.enabled,
            failback_delay: settings.failback_delay,
            mode: configuration.mode(),
        }
    }

    pub(crate) async fn list(&self) -> Result<Vec<InstanceStatus>, InstancesError> {
        Ok(self.statuses(&self.members().await?).await?)
    }

    pub(crate) async fn history(&self) -> Result<api::FailoverHistory, InstancesError> {
        let members = self.members().await?;
        let timeline = lease::timeline(&self.store, &members).await?;
        let mode = if self.is_single { "single" } else { self.mode.name() };
        Ok(api::FailoverHistory {
            mode: mode.to_owned(),
            instance: self.own_name(),
            now: timeline.now,
            failback_delay_millis: self.failback_delay.as_millis() as u64,
            handover_backoff_millis: HANDOVER_BACKOFF.as_millis() as u64,
            instances: self.statuses(&members).await?,
            periods: timeline.periods.into_iter().map(period).collect(),
            transfers: timeline.transfers.into_iter().map(transfer).collect(),
        })
    }

    /// Returns whether `name` is the full name or the machine of this instance.
    pub(crate) fn is_own(&self, name: &str) -> bool {
        self.holder.machine == name || self.holder.instance() == name
    }

    fn own_name(&self) -> Option<String> {
        (!self.is_read_only).then(|| self.holder.instance())
    }

    async fn statuses(&self, members: &[Member]) -> Result<Vec<InstanceStatus>, StoreError> {
        let own = self.own_name();
        let is_quarantined = self.store.quarantine_status().await?.is_some();
        let status = |member: &Member| {
            let role = match state_of(member) {
                State::Gone if own == Some(member.lease.holder.instance()) => "waiting",
                state => role_name(state, is_quarantined),
            };
            status(member, role)
        };
        Ok(members.iter().map(status).collect())
    }

    /// Makes the instance `name` the preferred instance.
    pub(crate) async fn prefer(&self, name: &str) -> Result<(), InstancesError> {
        self.check_has_preference()?;
        let instance = self.resolve(name).await?;
        match lease::set_preferred(&self.store, LEASE_RESOURCE, &instance).await? {
            true => Ok(()),
            false => Err(InstancesError::Unknown(instance)),
        }
    }

    /// Clears the preference if it is for the instance `name`.
    pub(crate) async fn clear_preferred(&self, name: &str) -> Result<(), InstancesError> {
        self.check_has_preference()?;
        let instance = self.resolve(name).await?;
        Ok(lease::clear_preferred(&self.store, LEASE_RESOURCE, &instance).await?)
    }

    /// Sets or clears the drained flag of the instance `name`.
    pub(crate) async fn set_drained(
        &self,
        name: &str,
        drained: bool,
    ) -> Result<(), InstancesError> {
        if self.is_read_only {
            return Err(InstancesError::ReadOnly);
        } else if self.mode == Mode::HotCold {
            return Err(InstancesError::NoDraining);
        }
        let instance = self.resolve(name).await?;
        match lease::set_drained(&self.store, LEASE_RESOURCE, &instance, drained).await? {
            true => Ok(()),
            false => Err(InstancesError::Unknown(instance)),
        }
    }

    /// Removes the instance `name`, which must be down.
    pub(crate) async fn remove(&self, name: &str) -> Result<(), InstancesError> {
        if self.is_read_only {
            return Err(InstancesError::ReadOnly);
        }
        let instance = self.resolve(name).await?;
        let members = self.members().await?;
        let is_quarantined = self.store.quarantine_status().await?.is_some();
        let is_down = |it: &&Member| {
            it.lease.holder.instance() == instance
                && role_name(state_of(it), is_quarantined) == "down"
        };
        match members.iter().find(is_down).filter(|_| !self.is_own(&instance)) {
            Some(down) if lease::remove(&self.store, &down.lease).await? => Ok(()),
            _ => Err(InstancesError::NotDown(instance)),
        }
    }

    fn check_has_preference(&self) -> Result<(), InstancesError> {
        match self.mode {
            _ if self.is_read_only => Err(InstancesError::ReadOnly),
            Mode::HotWarm => Ok(()),
            mode => Err(InstancesError::NoPreference(mode)),
        }
    }

    /// Returns the full name of the instance that an operator has named in full or by its machine.
    async fn resolve(&self, name: &str) -> Result<String, InstancesError> {
        let leases = lease::all(&self.store, LEASE_RESOURCE).await?;
        let holders = leases.into_iter().map(|lease| lease.holder);
        let mut found =
            holders.filter(|holder| holder.machine == name || holder.instance() == name);
        match (found.next(), found.next()) {
            (Some(holder), None) => Ok(holder.instance()),
            (Some(_), Some(_)) => Err(InstancesError::Ambiguous(name.to_owned())),
            (None, _) => {
                Err(InstancesError::Unknown(name.chars().take(MAX_QUOTED_CHARS).collect()))
            }
        }
    }

    pub(crate) async fn members(&self) -> Result<Vec<Member>, StoreError> {
        let holder = self.holder.clone();
        let mut observer = Candidate::new(&self.store, LEASE_RESOURCE, holder, self.policy);
        observer.observe().await
    }
}

/// Returns the role under which another instance is listed.
pub(crate) fn role_name(state: State, is_quarantined: bool) -> &'static str {
    match state {
        // No instance sends heartbeats to a quarantined database, even if it is running.
        State::Gone if is_quarantined => "unknown",
        State::Gone => "down",
        State::Standby => "standby",
        State::Starting => "starting",
        State::Active => "active",
    }
}

fn status(member: &Member, role: &str) -> InstanceStatus {
    let lease = &member.lease;
    let profile = Profile::of(lease);
    InstanceStatus {
        instance: lease.holder.instance(),
        role: role.to_owned(),
        web_url: profile.as_ref().and_then(|it| it.web_url.clone()),
        operations_url: profile.as_ref().and_then(|it| it.operations_url.clone()),
        release: profile.map(|profile| profile.compatibility.release),
        generation: (!lease.released).then_some(lease.generation),
        renewed_millis_ago: lease.age().as_millis() as u64,
        partitions: Partitions(lease.partitions.bits()),
        drained: lease.drained,
        preferred: lease.preferred,
    }
}

fn period(period: lease::OwnershipPeriod) -> api::OwnershipPeriod {
    api::OwnershipPeriod {
        instance: period.owner.instance,
        generation: period.owner.generation,
        partitions: Partitions(period.partitions.bits()),
        from: period.from,
        until: period.until,
    }
}

fn transfer(transfer: lease::Transfer) -> api::OwnershipTransfer {
    api::OwnershipTransfer {
        from: transfer.from.map(|owner| owner.instance),
        generation: transfer.to.as_ref().map(|owner| owner.generation),
        to: transfer.to.map(|owner| owner.instance),
        partitions: Partitions(transfer.partitions.bits()),
        reason: transfer.reason,
        error_code: transfer.error_code,
        planned: transfer.planned,
        lost_at: transfer.lost_at,
        gained_at: transfer.gained_at,
        gap_millis: transfer.gap.map(|gap| gap.as_millis() as u64),
    }
}
