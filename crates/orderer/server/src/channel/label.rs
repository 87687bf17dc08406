//! Labels log messages with the channel's name and this orderer's Raft ID, as Fabric does.

use std::sync::Arc;

use quorate_consensus::RaftId;

/// The log target, which is the name of Fabric's logger for the same messages.
pub(super) const LOG: &str = "orderer.consensus.etcdraft";

/// The channel name and Raft ID that label this orderer's log messages. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Label {
    channel: Arc<str>,
    raft_id: RaftId,
}

impl Label {
    pub(super) fn new(channel: &str, raft_id: RaftId) -> Self {
        Self { channel: channel.into(), raft_id }
    }

    pub(super) fn channel(&self) -> &str {
        &self.channel
    }

    pub(super) fn raft_id(&self) -> RaftId {
        self.raft_id
    }
}

/// Logs a message with the fields of a [`Label`]: `log!(info, label, "text {value}")`.
macro_rules! labelled_log {
    ($level:ident, $label:expr, $($message:tt)+) => {
        tracing::$level!(
            target: $crate::channel::label::LOG,
            channel = %$label.channel(),
            node = $label.raft_id().0,
            $($message)+
        )
    };
}
pub(super) use labelled_log as log;

/// Formats Raft IDs as Fabric's log messages do: `[1 2 3]`.
pub(super) fn format_ids(ids: &[RaftId]) -> String {
    let ids: Vec<String> = ids.iter().map(RaftId::to_string).collect();
    format!("[{}]", ids.join(" "))
}
