//! Keeps a client id from starting a second flow after a database restore has erased the first.
//!
//! There are two kinds of evidence of such a flow. Ledger recovery brings back the tag of its
//! client id from its deposits and from its peers. A client's automatic retry names the
//! incarnation of the database that received the first attempt. While the node's deposits are
//! unread, the first kind is incomplete, so every unknown client id is refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_flow::{ClientTag, ScopedClientId};
use quorate_identity::HmacKey;
use quorate_ledger::TxId;
use quorate_node_api::store_error;
use quorate_rpc::{ErrorCode, RpcError, RpcResult};
use quorate_storage::CoveredStore;

/// The setting that holds the time since which a restored database has not read all its deposits.
pub(crate) const UNREAD_SETTING: &str = "recoveryUnreadSince";

/// Detects the client ids that may belong to lost flows. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RestoredIds {
    store: CoveredStore,
    incarnation: u64,
    /// The key of the client tags, or `None` if no tag was recovered, which saves a query for each
    /// flow start. Recovery never runs while an instance is active.
    key: Option<HmacKey>,
    /// Whether [`UNREAD_SETTING`] was set when it was last read. Only its removal can happen while
    /// an instance is active.
    was_unread: Arc<AtomicBool>,
}

impl RestoredIds {
    /// Reads the state of the database. Call it each time the instance becomes active.
    pub(crate) async fn load(
        store: CoveredStore,
        key: HmacKey,
    ) -> Result<Self, quorate_storage::Error> {
        let key = store.has_recovered_client_tags().await?.then_some(key);
        let was_unread = Arc::new(AtomicBool::new(store.setting(UNREAD_SETTING).await?.is_some()));
        Ok(Self { incarnation: store.incarnation().await?, store, key, was_unread })
    }

    pub(super) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Returns the tag of a client id and its transaction, if ledger recovery brought them back.
    pub(super) async fn recovered(
        &self,
        id: &ScopedClientId,
    ) -> RpcResult<Option<(ClientTag, TxId)>> {
        let Some(key) = &self.key else {
            return Ok(None);
        };
        let tag = ClientTag::new(key, id);
        let tx = self.store.recovered_transaction(tag).await;
        Ok(tx.map_err(store_error)?.map(|tx| (tag, tx)))
    }

    /// Fails if a lost flow had or may have had this client id. `first_seen` is the incarnation
    /// that a retry carries. The error does not apply if the database still has the flow.
    pub(super) async fn check(
        &self,
        scoped: &ScopedClientId,
        first_seen: Option<u64>,
    ) -> RpcResult<()> {
        let id = &scoped.id;
        if let Some((_, tx)) = self.recovered(scoped).await? {
            let message = format!(
                "client id '{id}' belongs to a flow that was lost when the database was restored; \
                 that flow made transaction {tx}, which may be final or cancelled"
            );
            return Err(RpcError::new(ErrorCode::Conflict, message).with_remedy(
                "look up the transaction instead of repeating the request; \
                 removeClientIdAsAdmin, given the user, frees the client id",
            ));
        }
        if first_seen.is_some_and(|incarnation| incarnation != self.incarnation) {
            let message = format!(
                "outcome unknown: the database was restored after the first attempt to start a \
                 flow with client id '{id}', so that flow may have run"
            );
            return Err(RpcError::new(ErrorCode::OutcomeUnknown, message).with_remedy(
                "check the vault and the counterparty before you repeat the request",
            ));
        }
        if self.has_unread_deposits().await? {
            let message = format!(
                "outcome unknown: the database was restored and its deposits with the notary have \
                 not all been read, so client id '{id}' may belong to a lost flow"
            );
            return Err(RpcError::new(ErrorCode::OutcomeUnknown, message).with_remedy(
                "repeat the request after the operator has run `quorate node recover \
                 --take-over --fetch-only` with all notary workers running, or has accepted the \
                 loss with `quorate node acknowledge recovery`",
            ));
        }
        Ok(())
    }

    async fn has_unread_deposits(&self) -> RpcResult<bool> {
        if !self.was_unread.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let is_unread = self.store.setting(UNREAD_SETTING).await.map_err(store_error)?.is_some();
        self.was_unread.fetch_and(is_unread, Ordering::Relaxed);
        Ok(is_unread)
    }
}
