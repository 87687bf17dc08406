//! The client functions that the method table cannot generate, because they stream, fetch several
//! pages or share an `rpc` line of `node.proto`. Their table entries say `grpc: custom`.

mod attachments;
mod flows;
mod tracking;

pub use self::flows::RunningFlow;
pub use self::tracking::{FlowWatcher, NetworkMapWatcher, TrackFrom, VaultTracker};
