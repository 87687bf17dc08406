//! The members and parameters that a network map service provides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::X500Name;
use tokio::sync::{Notify, watch};

use super::{NetworkSnapshot, ParametersProposal, VerifiedNodeInfo, VerifiedParameters};

/// How long a request waits for an additional poll to find an unknown member.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The verified content of the service's map. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MapListing {
    pub nodes: Arc<BTreeMap<X500Name, Arc<VerifiedNodeInfo>>>,
    /// The members whose node infos are invalid or yet to be fetched.
    pub missing: Arc<BTreeSet<X500Name>>,
    /// The parameters in effect on this node.
    pub parameters: Arc<VerifiedParameters>,
    pub proposed: Option<Arc<ParametersProposal>>,
    /// Requests a poll before the next regular one.
    pub(crate) poll_requests: Arc<Notify>,
}

impl MapListing {
    pub(crate) fn differs_from(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|it| it.nodes.values().map(Arc::as_ptr));
        ours.ne(theirs)
            || self.missing != other.missing
            || self.parameters != other.parameters
            || self.proposed != other.proposed
    }
}

/// Polls the network map service, if there is one and one of `names` is unknown, and waits briefly
/// for all of them to appear. They may have joined since the last poll. Cancellation-safe.
pub async fn look_up(network: &watch::Receiver<Arc<NetworkSnapshot>>, names: &[X500Name]) {
    let has_all = |it: &Arc<NetworkSnapshot>| names.iter().all(|name| it.node(name).is_some());
    let snapshot = Arc::clone(&network.borrow());
    if snapshot.has_service() && !has_all(&snapshot) {
        snapshot.request_poll();
        let _ = tokio::time::timeout(LOOKUP_TIMEOUT, network.clone().wait_for(has_all)).await;
    }
}
