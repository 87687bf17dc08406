//! Durable flows: multi-party business processes that survive crashes.
//!
//! A flow is an ordinary async function. Each of its interactions with the outside world is an
//! *operation* that is recorded in a journal. After a crash, the flow is replayed from the start,
//! and takes the results of its operations from the journal until it reaches the point where it
//! stopped. The function's memory is never serialised.
//!
//! This crate is pure: it uses no async runtime, I/O, clock or randomness. The [`Machine`] turns
//! events (a message arrived, a commit completed, a timer fired) into actions (commit this step,
//! perform this request), which the caller carries out. The simulator therefore runs the same code
//! as the node. Other crates make a [`StepCommit`] durable (`storage`), deliver an [`Envelope`]
//! (`messaging`) and perform a [`HostRequest`] (`node`).
//!
//! To write an application, start with [`Flow`], [`Responder`], [`Context`] and [`App`], and
//! compose the flows in [`standard`]. To understand how flows are executed, start with [`Machine`].

mod arguments;
mod availability;
mod commit;
mod context;
mod doubt;
mod error;
mod header;
mod holding;
mod ids;
mod journal;
mod machine;
mod mailbox;
mod message;
mod network;
mod quota;
mod registry;
mod session;
pub mod standard;
mod state;
mod trace;
mod transfer;

pub use commit::{
    Checkpoint, Direction, Distribution, Finality, FlowOutcome, FlowStart, FlowStatus, InboxId,
    Origin, Recording, StatesToRecord, StepCommit, TimelineEvent, TimelineKind,
};
pub use context::{Context, Flow, Responder, Session};
pub use doubt::{Commitments, UnknownOutcome};
pub use error::{FlowError, HostError};
pub use header::API_VERSION;
pub use holding::Holding;
pub use ids::{
    ClientId, ClientTag, FlowId, IdError, MAX_CLIENT_ID_BYTES, Partition, PartitionSet, SessionId,
};
pub use journal::{
    ENTRY_VERSION, HostRequest, LockQuery, LockTarget, Reply, Selected, Selection,
    SelectionRequest, Shortage, SignaturePolicy, describe_entry,
};
pub use machine::{
    Action, Event, FlowStartError, FlowView, Limits, Machine, RetryPolicy, SigningRetries,
    StoredHeader, TransientFailure,
};
pub use message::{Envelope, MessageError, Owner, SessionMessage};
pub use network::{FlowTimeout, NetworkView};
pub use registry::{App, FlowRegistry, RegistryError, SideEffect};
pub use trace::{FlowTrace, TraceContext, TraceContextError};
pub use transfer::{
    AncestorQuery, BackchainLimits, StagedWrites, StagingUsage, TransferId, TransferStatus,
};
