//! The orderer's interface to the web console, whose pages are in a crate above this one.
//!
//! The pages read the orderer through an [`OrdererView`]. Every request to them carries a
//! [`Client`] extension. The pages must refuse [`Client::Anonymous`]. Blocks can be read only with
//! an [`Administrator`], which only the validation of a TLS client certificate creates.

mod access;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use quorate_blockstore::BlockStore;
use quorate_identity::UnixTime;
use quorate_orderer_admin::status::ChannelOverview;
use quorate_runtime::Clock;
use quorate_runtime::operations::{Operations, describe_check};

pub(crate) use self::access::serve;
pub use self::access::{Administrator, Client};
use crate::channel::LeaderHistory;
use crate::registrar::Registrar;

/// How long the console waits for the Raft status of the channels. A channel that waits for its
/// disk or for an HSM must not hide the status of the others.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Builds the console's router, which receives the requests for `/console` and the paths below it.
pub type ConsolePages = fn(OrdererView) -> axum::Router;

/// The state that the console and `/healthz/detailed` report in addition to the health checks.
pub(crate) struct OverviewState {
    /// The registrar, which tracks the orderer's channels, or `None` until all of them are open.
    pub registrar: Option<Registrar>,
    /// The role and expiry time of each of this orderer's certificates.
    pub certificates: Vec<(&'static str, UnixTime)>,
}

/// The console's view of a starting or running orderer. Cheap to clone.
#[derive(Clone)]
pub struct OrdererView {
    pub(crate) name: Arc<str>,
    pub(crate) state: Arc<ArcSwap<OverviewState>>,
    pub(crate) operations: Operations,
}

impl OrdererView {
    /// Returns the common name in the orderer's cluster TLS certificate. It may be empty.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the release version of the binary.
    pub fn version(&self) -> &str {
        &self.operations.version.version
    }

    /// Returns the orderer's clock.
    pub fn clock(&self) -> &Clock {
        &self.operations.clock
    }

    /// Returns whether the orderer is still opening its channels. It reports none until then.
    pub fn is_starting(&self) -> bool {
        self.registrar().is_none()
    }

    /// Runs the checks of `/healthz`, and returns the name and error of each one that fails.
    pub async fn failed_checks(&self) -> Vec<(String, String)> {
        let checks = self.operations.health.run().await.into_iter();
        let failed = checks.filter(|(_, outcome)| outcome.is_err());
        failed.map(|(name, outcome)| (name, describe_check(&outcome))).collect()
    }

    /// Returns the role and expiry time of each of the orderer's own certificates.
    pub fn certificates(&self) -> Vec<(&'static str, UnixTime)> {
        self.state.load().certificates.clone()
    }

    /// Returns the name and status of the channels that `select` accepts, ordered by name. A channel
    /// that does not respond within two seconds has no Raft status.
    pub async fn channels(&self, select: impl Fn(&str) -> bool) -> Vec<(String, ChannelOverview)> {
        match self.registrar() {
            Some(registrar) => registrar.overviews(select, STATUS_TIMEOUT).await,
            None => Vec::new(),
        }
    }

    /// Returns the names of all channels.
    pub fn channel_names(&self) -> Vec<String> {
        self.registrar().map(|registrar| registrar.channels()).unwrap_or_default()
    }

    /// Returns a channel's recent leaders, or `None` unless this orderer is one of its consenters.
    pub fn leader_history(&self, channel: &str) -> Option<LeaderHistory> {
        Some(self.registrar()?.consenter(channel)?.leader_history())
    }

    /// Returns a channel's blocks, and logs that `reader` reads `content` from them. Returns `None`
    /// if the channel does not exist, has failed or is being removed.
    pub fn ledger(
        &self,
        reader: &Administrator,
        channel: &str,
        content: &str,
    ) -> Option<BlockStore> {
        let store = self.registrar()?.store(channel)?;
        tracing::info!(target: "orderer.console", channel, subject = reader.subject(),
            "An administrator reads {content}");
        Some(store)
    }

    fn registrar(&self) -> Option<Registrar> {
        self.state.load().registrar.clone()
    }
}
