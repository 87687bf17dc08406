//! Completes the histories of former notaries before a flow needs them, so that verification does
//! not depend on the network map service, and a missing file is reported early.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;

use super::NetworkSnapshot;

const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the network map stops. Cancellation-safe.
pub(super) async fn keep_complete(mut snapshots: watch::Receiver<Arc<NetworkSnapshot>>) {
    let mut complete = BTreeSet::new();
    loop {
        let network = Arc::clone(&snapshots.borrow_and_update());
        let mut has_failed = false;
        for former in &network.parameters().former_notaries {
            if complete.contains(&former.history)
                && network.notary_histories().failure(former).is_none()
            {
                continue;
            }
            if let Err(error) = network.notary_histories().complete(former).await {
                has_failed = true;
                tracing::error!(notary = %former.identity, error = error_chain(&error),
                    "this node cannot verify backchains that use a retired notary");
            } else {
                complete.insert(former.history);
            }
        }
        if has_failed {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if let Ok(Err(_)) = tokio::time::timeout(RETRY_INTERVAL, snapshots.changed()).await {
            return;
        }
    }
}
