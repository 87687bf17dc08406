//! RPC auditing: each call is durably recorded in the database before it is executed.

use std::sync::Mutex;
use std::time::Duration;

use prometheus::IntCounter;
use quorate_node_api::{AuditedCall, Shares};
use quorate_rpc::{ErrorCode, RpcError};
use quorate_runtime::tasks::{error_chain, lock};
use quorate_runtime::{Clock, Entropy, Metrics};
use quorate_storage::{CommitError, InvocationId, RpcInvocation, UnitOfWork, Writer};

/// The maximum number of audit records waiting to be committed. One user gets at most half.
const MAX_PENDING: usize = 4_096;

/// The timeout for committing an audit record.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum lengths of the names and parameters in an RPC audit record, in characters. These are
/// Corda's limits.
const MAX_NAME_CHARS: usize = 130;
const MAX_PARAMETERS_CHARS: usize = 255;

/// The character that marks truncated text in an RPC audit record.
const ELLIPSIS: char = '…';

/// Records RPC calls in the database.
pub(crate) struct RpcAudit {
    writer: Writer,
    permits: Shares,
    ids: InvocationIdGenerator,
    recorded: IntCounter,
    rejected: IntCounter,
}

impl RpcAudit {
    pub(crate) fn new(writer: Writer, clock: Clock, entropy: Entropy, metrics: &Metrics) -> Self {
        Self {
            writer,
            permits: Shares::new(MAX_PENDING),
            ids: InvocationIdGenerator { clock, entropy, last: Mutex::default() },
            recorded: metrics
                .counter("quorate_rpc_audit_recorded_total", "RPC calls recorded in the database."),
            rejected: metrics.counter(
                "quorate_rpc_audit_refused_total",
                "RPC calls rejected because they could not be recorded.",
            ),
        }
    }

    /// Writes an RPC call's audit record and returns once it is durable. If this fails or is
    /// cancelled, the record may still have been written.
    pub(crate) async fn record(&self, call: AuditedCall) -> Result<(), RpcError> {
        let recorded = self.try_record(call).await;
        match &recorded {
            Ok(()) => self.recorded.inc(),
            Err(_) => self.rejected.inc(),
        }
        recorded
    }

    async fn try_record(&self, call: AuditedCall) -> Result<(), RpcError> {
        let rejection = |code, reason: &str| {
            let message = format!(
                "the call was not executed, because its audit record cannot be written: \
                 {reason}"
            );
            RpcError::new(code, message).with_remedy("try again in a moment")
        };
        let Some(_permit) = self.permits.try_acquire_for_user(&call.user) else {
            let reason = "too many calls of this user are waiting to be recorded";
            return Err(rejection(ErrorCode::Overloaded, reason));
        };
        let invocation = RpcInvocation {
            id: self.ids.next(),
            username: truncate(&call.user, MAX_NAME_CHARS),
            interface: call.interface,
            action: truncate(call.action, MAX_NAME_CHARS),
            parameters: truncate(&call.parameters, MAX_PARAMETERS_CHARS),
            allowed: call.allowed,
        };
        let commit = self.writer.commit(UnitOfWork::rpc_invocation(invocation));
        match tokio::time::timeout(COMMIT_TIMEOUT, commit).await {
            Ok(Ok(_)) => Ok(()),
            // The database rejected the record, so a retry would not help.
            Ok(Err(error @ CommitError::Rejected(_))) => {
                Err(rejection(ErrorCode::Internal, &error_chain(&error))
                    .with_remedy("see the node's log"))
            }
            Ok(Err(error @ CommitError::Transient(_))) => {
                Err(rejection(ErrorCode::Overloaded, &error_chain(&error)))
            }
            Ok(Err(error)) => Err(rejection(ErrorCode::NotReady, &error_chain(&error))),
            Err(_) => Err(rejection(ErrorCode::Overloaded, "the database did not respond in time")),
        }
    }
}

/// Removes control characters from `text` and truncates it to `max_chars` characters.
fn truncate(text: &str, max_chars: usize) -> String {
    let mut printable = text.chars().filter(|c| !c.is_control());
    let mut truncated: String = printable.by_ref().take(max_chars).collect();
    if printable.next().is_some() {
        truncated.pop();
        truncated.push(ELLIPSIS);
    }
    truncated
}

/// Generates the ids of audit records. An id has 8 strictly increasing bytes derived from the
/// clock, followed by 8 random bytes. Calls made at the same instant therefore keep their order.
struct InvocationIdGenerator {
    clock: Clock,
    entropy: Entropy,
    last: Mutex<u64>,
}

impl InvocationIdGenerator {
    fn next(&self) -> InvocationId {
        let now = u64::try_from(self.clock.now_micros()).unwrap_or(0);
        let mut last = lock(&self.last);
        *last = now.max(last.saturating_add(1));
        let mut id = [0; 16];
        let (timestamp, random) = id.split_at_mut(8);
        timestamp.copy_from_slice(&last.to_be_bytes());
        self.entropy.fill(random);
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncate_limits_length_and_strips_controls() {
        assert_eq!(truncate("flow: a\n\u{1b}[2J", 255), "flow: a[2J");
        assert_eq!(truncate(&"ä".repeat(255), 255), "ä".repeat(255));
        let truncated = truncate(&"ä".repeat(256), 255);
        assert_eq!(truncated.chars().count(), 255);
        assert!(truncated.ends_with("ä…"));
    }

    #[test]
    fn ids_increase_with_frozen_clock() {
        let (clock, _manual) = Clock::manual(1_000);
        let ids =
            InvocationIdGenerator { clock, entropy: Entropy::seeded(1), last: Mutex::default() };
        let generated: Vec<InvocationId> = (0..100).map(|_| ids.next()).collect();
        assert!(generated.is_sorted_by(|a, b| a < b));
    }
}
