//! Leases, which decide which instances may write to the database, and lease takeover.
//!
//! Each instance has one lease row for a resource. A standby's lease is *released*. An instance
//! becomes *active* by acquiring its lease, which starts a new *term* with a new *generation*. Both
//! form the fencing token: the [`Writer`](crate::Writer) checks it and locks its commit log in every
//! database transaction. Ending a term closes that log, so a takeover happens either entirely
//! before or entirely after a write. Configuration and clocks determine how soon a failed holder is
//! detected, but the guarantee that it can no longer write depends on neither.
//!
//! Either one exclusive lease or any number of shared leases are active on a resource. The holder
//! of an exclusive lease on [`NODE_RESOURCE`] owns all partitions. Holders of shared leases claim
//! and release partitions through their writers. The module `row_locks` has the order in which a
//! transaction locks rows.
//!
//! A holder that stalls in the middle of a transaction keeps its locks. Other instances do not wait
//! for it. On PostgreSQL, they terminate its session. On SQLite, which is shared only within one
//! host, they kill its process.
//!
//! Every write of a node is fenced, with four exceptions:
//!
//! * Schema migrations precede the lease, and take a database lock instead.
//! * A rollback check sets the quarantine flag and records the timeline without a lease.
//! * A restore replaces the database while no instance holds a lease.
//! * Standby heartbeats, revocations of lapsed leases, the drained and preferred flags, the
//!   removal of an instance, known logins, logouts from the console, the samples of charts and an
//!   operator's acknowledgements need no active lease.
//!
//! Start reading at [`Candidate`].

mod active;
mod candidate;
mod events;
mod eviction;
mod expiry;
mod fence;
mod flags;
mod holder;
mod locking;
mod rows;
mod timeline;

pub(crate) use active::renewal_step;
pub use active::{
    overload_factor, record_renewal, release, renew, renew_for, set_profile, step_down,
};
pub use candidate::{ACQUIRE_POLL_INTERVAL, AcquireOutcome, Candidate, Member};
pub use events::LossReason;
pub(crate) use events::{record_gain, record_loss, record_restore};
pub use eviction::evict_stalled_writer;
pub(crate) use eviction::{EVICTION_INTERVAL, WriterBackends, begin_operation, evict_while};
pub use expiry::Policy;
pub use fence::Fence;
pub(crate) use fence::fenced_error;
pub use flags::{clear_preferred, remove, set_drained, set_preferred};
pub use holder::{Holder, ProcessIdentity};
pub(crate) use locking::begin;
pub(crate) use rows::active_holders;
pub use rows::{Lease, LeaseTerm, all, current, history, others};
pub use timeline::{Owner, OwnershipPeriod, Timeline, Transfer, timeline};

/// The resource of a node's instances. Only leases on it own partitions.
pub const NODE_RESOURCE: &str = "node";
