//! Durable flows: multi-party business processes that survive crashes.
//!
//! A flow is an ordinary async function. Each of its interactions with the outside world is an
//! *operation* that is recorded in a journal. After a crash, the flow is replayed from the start,
//! and takes the results of its operations from the journal until it reaches the point where it
//! stopped. The function's memory is never serialised.
//!
//! To write an application, import the [`prelude`], start with [`Flow`], [`Responder`], [`Context`]
//! and [`App`], and compose the flows in [`standard`]. This API also compiles to WebAssembly, where
//! each operation is a call to the node. See [`export_app!`].

// The items that only the node uses are hidden from the documentation.
//
// This crate is pure: it uses no async runtime, I/O, clock or randomness. The `Machine` turns events
// (a message arrived, a commit completed, a timer fired) into actions (commit this step, perform this
// request), which the caller carries out. Other crates make a `StepCommit` durable (`storage`), deliver
// an `Envelope` (`messaging`) and perform a `HostRequest` (`node-flow-runner`). To understand how flows
// are executed, start with `machine`. `abi` has the calls of a package.

#![warn(missing_docs)]
// The shared modules contain helpers that only the flow machine uses.
#![cfg_attr(target_family = "wasm", allow(dead_code))]

#[doc(hidden)]
pub mod abi;
mod api;
mod arguments;
mod error;
mod failure;
mod holding;
mod ids;
pub mod prelude;
mod recovered;
mod registry;
mod state_types;
mod values;

#[cfg_attr(target_family = "wasm", path = "guest/context.rs")]
mod context;
#[cfg(target_family = "wasm")]
#[doc(hidden)]
pub mod guest;
#[cfg_attr(target_family = "wasm", path = "guest/standard.rs")]
pub mod standard;

#[cfg(not(target_family = "wasm"))]
mod attachment;
#[cfg(not(target_family = "wasm"))]
mod availability;
#[cfg(not(target_family = "wasm"))]
mod commit;
#[cfg(not(target_family = "wasm"))]
mod header;
#[cfg(not(target_family = "wasm"))]
mod in_doubt;
#[cfg(not(target_family = "wasm"))]
mod journal;
#[cfg(not(target_family = "wasm"))]
mod machine;
#[cfg(not(target_family = "wasm"))]
mod mailbox;
#[cfg(not(target_family = "wasm"))]
mod message;
#[cfg(not(target_family = "wasm"))]
mod network;
#[cfg(not(target_family = "wasm"))]
mod quota;
#[cfg(not(target_family = "wasm"))]
mod received_signatures;
#[cfg(not(target_family = "wasm"))]
mod session;
#[cfg(not(target_family = "wasm"))]
mod settings;
#[cfg(not(target_family = "wasm"))]
mod state;
#[cfg(not(target_family = "wasm"))]
mod trace;
#[cfg(not(target_family = "wasm"))]
mod transfer;

pub use api::http::{HTTP_EFFECT_SUFFIX, HttpMethod, HttpRequest, HttpResponse};
pub use api::{Flow, Responder};
pub use context::{Context, Session};
pub use error::{FlowError, HostError};
pub use failure::{Failure, FailureKind};
pub use holding::Holding;
pub use ids::FlowId;
#[doc(hidden)]
pub use ids::{
    ClientId, ClientTag, IdError, MAX_CLIENT_ID_BYTES, Partition, PartitionSet, ScopedClientId,
    SessionId, StreamId,
};
#[cfg(not(target_family = "wasm"))]
pub use network::Grants;
pub use recovered::{Consent, Recovered};
pub use registry::{App, Dependency, FlowRegistry, SideEffect};
#[doc(hidden)]
pub use registry::{FlowFuture, FlowInput, FlowPackage, RegistryError};
pub use state_types::StateType;
#[doc(hidden)]
pub use state_types::state_tables;
#[doc(hidden)]
pub use values::AccountScope;
pub use values::{
    Finality, LockTarget, LogLevel, Selected, Selection, SelectionRequest, Shortage,
    SignaturePolicy, StatesToRecord,
};

#[cfg(not(target_family = "wasm"))]
#[doc(hidden)]
pub use {
    attachment::{AttachmentDigest, AttachmentHandle, ContentId, DraftPiece, PIECE_BYTES, pieces},
    commit::{
        Audience, Checkpoint, Delivery, Deposit, Direction, Distribution, FlowOutcome, FlowStart,
        FlowStatus, Found, InboxId, Origin, Recording, RecoveryToken, ScheduledAttempt,
        ScheduledRetry, StepCommit, TimelineEvent, TimelineKind,
    },
    context::{Offer, supervisor::Supervisor},
    header::{API_VERSION, pinned_package},
    in_doubt::{Commitments, UnknownOutcome},
    journal::{ENTRY_VERSION, HostRequest, Inquirer, LockQuery, Reply, describe_entry},
    machine::{
        Action, Event, FlowStartError, FlowView, Limits, Machine, RetryPolicy, SigningRetries,
        StoredHeader, TransientFailure,
    },
    message::{Envelope, MessageError, Owner, SessionMessage},
    network::{FlowTimeout, NetworkView},
    received_signatures::{ReceivedSignature, ReceivedSignatures},
    settings::Settings,
    trace::{FlowTrace, TraceContext, TraceContextError},
    transfer::{
        AncestorQuery, BackchainLimits, StagedWrites, StagingUsage, TransferId, TransferStatus,
    },
};

/// Makes an [`App`] the entry point of the package that `quorate app build` builds from this crate.
///
/// Write `quorate_flow::export_app!(MyApp);` once, at the top level of the crate. The argument is
/// an expression that creates the application. The macro has no effect in a native build, or when
/// the crate is a dependency of another application.
#[macro_export]
macro_rules! export_app {
    ($app:expr) => {
        const _: fn() -> u32 = || $crate::App::version(&$app);

        // The build sets `quorate_module` only for the crate that it packages.
        #[cfg(target_family = "wasm")]
        #[allow(unexpected_cfgs)]
        const _: () = {
            #[cfg(quorate_module = "contract")]
            $crate::guest::export!(|input: &[u8]| $crate::guest::run_contracts(&$app, input));
            #[cfg(quorate_module = "flow")]
            $crate::guest::export!(|input: &[u8]| $crate::guest::run_flows(&$app, input));
        };
    };
}
