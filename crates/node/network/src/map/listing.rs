//! The members and parameters that a network map service provides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_identity::X500Name;
use tokio::sync::Notify;

use super::{ParametersProposal, VerifiedNodeInfo, VerifiedParameters};
use crate::notary_history::HistoryService;

/// The verified content of the service's map. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MapListing {
    pub nodes: Arc<BTreeMap<X500Name, Arc<VerifiedNodeInfo>>>,
    /// The members whose node infos are invalid or yet to be fetched.
    pub missing: Arc<BTreeSet<X500Name>>,
    /// The members that the service no longer lists.
    pub former: Arc<BTreeSet<X500Name>>,
    /// The parameters in effect on this node.
    pub parameters: Arc<VerifiedParameters>,
    pub proposed: Option<Arc<ParametersProposal>>,
    /// Requests a poll before the next regular one.
    pub(crate) poll_requests: Arc<Notify>,
    pub(crate) history_service: Arc<HistoryService>,
}

impl MapListing {
    pub(crate) fn differs_from(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|it| it.nodes.values().map(Arc::as_ptr));
        ours.ne(theirs)
            || self.missing != other.missing
            || self.former != other.former
            || self.parameters != other.parameters
            || self.proposed != other.proposed
    }
}
