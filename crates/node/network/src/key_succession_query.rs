//! Fetches key successions from a peer that knows more of them (decision 0069).
//!
//! The root has signed them, so any member may pass them on. They thus spread faster than the network map.

use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::X500Name;
use quorate_ledger::network::SignedKeySuccession;
use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;

use crate::map::{AddKeySuccessionsError, MapHandle, NetworkSnapshot};
use crate::peer_queries::{PeerClient, PeerQuery, QueryError, QueryRouter};

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks for the key successions that follow this number of them.
#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) struct KeySuccessionsAfter(u32);

impl PeerQuery for KeySuccessionsAfter {
    const NAME: &'static str = "key-successions";
    type Response = Vec<SignedKeySuccession>;
}

/// Serves the key successions that this node knows.
pub fn serve(router: &mut QueryRouter, network: watch::Receiver<Arc<NetworkSnapshot>>) {
    router.register(move |_, KeySuccessionsAfter(count)| {
        let known = network.borrow().key_successions().clone();
        async move { Ok(known.as_slice().iter().skip(count as usize).cloned().collect()) }
    });
}

/// The reason why a peer's key successions were not adopted.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The peer has not returned them.
    #[error("cannot ask for its key successions")]
    Query(#[from] QueryError),
    /// They are invalid, or cannot be stored.
    #[error("cannot adopt its key successions")]
    Adopt(#[from] AddKeySuccessionsError),
}

/// Adds a peer's key successions to the network map. Cheap to clone.
#[derive(Clone)]
pub struct KeySuccessionFetcher {
    /// Sends the query.
    pub peers: PeerClient,
    /// Verifies and stores the result.
    pub map: MapHandle,
    /// The snapshots of that map.
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
}

impl KeySuccessionFetcher {
    /// Like [`Self::try_fetch`], but only logs a failure, because the next poll of the network map
    /// service brings them too.
    pub async fn fetch(&self, peer: &X500Name) {
        if let Err(error) = self.try_fetch(peer).await {
            tracing::warn!(%peer, error = error_chain(&error), "cannot fetch key successions");
        }
    }

    /// Adopts those that `peer` knows and this node lacks. Cancellation-safe.
    ///
    /// # Errors
    /// Fails if the peer does not respond, or if its key successions are invalid or cannot be stored.
    pub async fn try_fetch(&self, peer: &X500Name) -> Result<(), FetchError> {
        let known = self.network.borrow().key_successions().count();
        let later = self.peers.ask(peer, KeySuccessionsAfter(known), QUERY_TIMEOUT).await?;
        Ok(self.map.add_key_successions(later).await?)
    }
}
