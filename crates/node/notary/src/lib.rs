//! The notary service. It guarantees that each state is consumed at most once, and that repeated
//! requests are idempotent.
//!
//! A request is either queued or, under overload, rejected with a retry delay. The service
//! validates the tear-off, the requester's signature and the notary's identity, and adds the
//! request to a batch. A [`UniquenessProvider`] commits the batch's inputs and
//! the responses, and the notary signs the batch's Merkle root once. A request leaves the inbox in
//! the commit that queues its response, so it is answered if and only if its decision is durable.
//!
//! Every active instance of a notary's node runs a service for the requests in its partitions. The
//! store serialises their decisions.
//!
//! Message transport is in `node-network` and the tables are in `storage`. For a validating notary,
//! a flow of the standard application verifies the whole transaction and then calls
//! [`NotaryHandle::notarise`]. Start reading at [`Service`].

mod check;
pub mod cluster;
mod conflicts;
mod cut_off;
mod metrics;
mod queue;
mod responses;
mod service;
mod shares;
mod uniqueness;

pub use conflicts::{Conflict, RecentConflicts};
pub use cut_off::KeySuccessionFeed;
pub use metrics::NotaryMetrics;
pub use queue::NotaryHandle;
pub use responses::Identity;
pub use service::{
    BATCH_INPUT_STATES, BATCH_SIZE, Directory, ETA_THRESHOLD, MEMBER_STATES_PER_SECOND, Options,
    QUEUE_SIZE, Service, Sink,
};
pub use uniqueness::{
    Batch, Conditions, LocalDatabaseProvider, SharedDatabaseProvider, UniquenessError,
    UniquenessProvider,
};
