//! Finds out that another instance has put network parameters into effect that need a later release.
//!
//! This instance must then not serve, because peers may send what it does not understand.

use std::time::Duration;

use quorate_ledger::network::NetworkError;
use quorate_runtime::Clock;
use quorate_storage::{Error as StoreError, Store};

use crate::{agreement, map_service};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns why this release cannot use the parameters in the database, if it cannot.
pub async fn unsupported_parameters(store: &Store) -> Result<Option<NetworkError>, StoreError> {
    let agreed = agreement::stored_parameters(store).await?;
    let listed = map_service::stored_parameters(store).await?;
    Ok(agreed.iter().chain(&listed).find_map(|signed| agreement::usable(signed).err()))
}

/// Waits until there are [`unsupported_parameters`]. Cancellation-safe.
pub async fn wait_for_unsupported_parameters(store: &Store, clock: &Clock) -> NetworkError {
    loop {
        clock.sleep(CHECK_INTERVAL).await;
        // The health check of the database reports an outage.
        if let Ok(Some(unsupported)) = unsupported_parameters(store).await {
            return unsupported;
        }
    }
}
