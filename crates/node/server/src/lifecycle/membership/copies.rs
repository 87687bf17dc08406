//! Keeps a copy of a node from becoming active, and reports one that has (decision 0059).
//!
//! The checks precede the lease. A copy that fails them neither contacts peers nor fences the node
//! whose database it shares.

use std::fs::{File, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_messaging::{HostAndPort, probe_directly};
use quorate_node_network::map::NetworkSnapshot;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::error::NodeError;
use crate::lifecycle::prepared::PreparedNode;

/// Limits the delay of a start if an advertised address drops packets.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long after a quarantine a recovery command in another base directory may still have its P2P port open.
pub(super) const RECOVERY_GRACE: Duration = Duration::from_secs(15);

/// The file of the [`PortClaim`], in the base directory.
const PORT_LOCK_FILE: &str = ".p2p-port.lock";

/// Whether this process duplicates one that serves the node's addresses.
#[derive(PartialEq, Eq)]
pub(crate) enum Standing {
    Unchecked,
    /// No other process responded, or the database has shown an active instance. The addresses are
    /// not probed again, which would delay a failover.
    Genuine,
    /// Another process responded at this address. The probe is not repeated, because a copy would
    /// then start during the node's next restart.
    Duplicate(HostAndPort),
}

/// Shows that a command may listen on the P2P port, until it is dropped. An instance would mistake
/// that command for a copy, or fail to bind the port. It is a shared lock on a file that no
/// other user can open.
pub(crate) struct PortClaim {
    _lock: File,
}

impl PortClaim {
    /// Returns `None` if the file cannot be locked. The command works without the claim.
    pub(crate) fn take(prepared: &PreparedNode) -> Option<Self> {
        let path = prepared.configuration.base_directory.join(PORT_LOCK_FILE);
        let file =
            File::options().read(true).append(true).create(true).mode(0o600).open(path).ok()?;
        // Only `check_absent` takes the exclusive lock, and releases it at once.
        file.lock_shared().ok()?;
        Some(Self { _lock: file })
    }

    /// Fails while a command has a claim.
    pub(crate) fn check_absent(prepared: &PreparedNode) -> Result<(), NodeError> {
        let path = prepared.configuration.base_directory.join(PORT_LOCK_FILE);
        match File::options().append(true).open(path).map(|it| it.try_lock()) {
            Ok(Err(TryLockError::WouldBlock)) => Err(NodeError::PortUsedByCommand),
            _ => Ok(()),
        }
    }
}

/// Fails if the network knows this node at other addresses.
pub(crate) fn check_addresses(prepared: &PreparedNode) -> Result<(), NodeError> {
    let network = prepared.network.borrow();
    if network.has_unknown_addresses() {
        return Err(NodeError::AddressUnknown);
    }
    let conflict = network.address_conflict();
    conflict.map_or(Ok(()), |conflict| Err(NodeError::AddressUnconfirmed(conflict)))
}

/// Looks for a process that authenticates as this node at an advertised address.
pub(crate) async fn probe(prepared: &PreparedNode) -> Standing {
    let configuration = &prepared.configuration;
    // Behind a firewall, only the bridges may dial, and they are not connected yet.
    if !configuration.check_p2p_addresses || configuration.external_bridge.is_some() {
        return Standing::Genuine;
    }
    let security = &prepared.messaging_security();
    let probes = configuration.advertised_addresses.iter().map(|it| async move {
        let address = HostAndPort { host: it.host().to_owned(), port: it.port() };
        let addresses = std::slice::from_ref(&address);
        let probe = Box::pin(probe_directly(security, &configuration.my_legal_name, addresses));
        let is_served = matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(())));
        is_served.then_some(address)
    });
    let served = join_all(probes).await.into_iter().flatten().next();
    served.map_or(Standing::Genuine, Standing::Duplicate)
}

/// Calls `report` with each new failure of an active instance's health check, and with `None` when
/// it clears. Cancellation-safe.
pub(crate) async fn monitor(
    mut network: watch::Receiver<Arc<NetworkSnapshot>>,
    report: impl Fn(Option<String>),
) {
    let mut reported = None;
    network.mark_changed();
    while network.changed().await.is_ok() {
        let conflict = network.borrow_and_update().address_conflict();
        if conflict == reported {
            continue;
        }
        let failure = conflict.as_ref().map(|conflict| {
            format!(
                "{conflict}, so peers may be connecting to a copy of this node; stop the copy and \
                 run `quorate node generate-node-info` in this base directory, or, if the node is \
                 moving, stop this instance [errorCode=copied-node]"
            )
        });
        if let Some(reason) = &failure {
            tracing::error!(reason, "this instance has not published the node's newest node info");
        }
        report(failure);
        reported = conflict;
    }
}
