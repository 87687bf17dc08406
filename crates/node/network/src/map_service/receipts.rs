//! Returns the receipt of the held map whenever the service sends another one.
//!
//! Serials follow the clock, so a node cannot see that a map comes from a restored database. The
//! service can, because that database lacks the previous map.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_ledger::network::MapReceipt;
use quorate_runtime::http_client::{HttpError, StatusCode};
use quorate_runtime::tasks::error_chain;
use tokio::time::timeout;

use super::MapContext;

/// The maximum number of unsent receipts. The oldest ones are kept.
const MAX_UNSENT: usize = 16;

/// How long sending may delay the follower after a poll.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_RESPONSE_BYTES: usize = 4 * 1024;

#[derive(Default)]
pub(super) struct Receipts {
    unsent: VecDeque<MapReceipt>,
}

impl Receipts {
    pub(super) fn add(&mut self, receipt: MapReceipt) {
        if self.unsent.len() < MAX_UNSENT && !self.unsent.contains(&receipt) {
            self.unsent.push_back(receipt);
        }
    }

    /// Sends the receipts, and keeps those that may succeed later. Cancellation-safe.
    pub(super) async fn send(&mut self, context: &MapContext) {
        let url = context.url.join("receipt");
        let sending = async {
            while let Some(receipt) = self.unsent.front() {
                let sent = context.client.post(&url, receipt.encode(), MAX_RESPONSE_BYTES).await;
                if let Err(error) = sent {
                    tracing::debug!(error = error_chain(&error), "cannot return a map receipt");
                    if !is_refusal(&error) {
                        return;
                    }
                }
                self.unsent.pop_front();
            }
        };
        let _ = timeout(SEND_TIMEOUT, sending).await;
    }
}

fn is_refusal(error: &HttpError) -> bool {
    matches!(error, HttpError::Status(_, StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN, _))
}
