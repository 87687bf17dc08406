//! The client functions that the method table cannot generate, because they stream, fetch several
//! pages or share one gRPC method. Their entries in the table of RPC methods say `grpc: custom`.

mod attachments;
mod flows;
mod tracking;

pub use self::attachments::AttachmentDownload;
pub use self::flows::RunningFlow;
pub use self::tracking::{FlowWatcher, NetworkMapWatcher, TrackFrom, VaultTracker};
