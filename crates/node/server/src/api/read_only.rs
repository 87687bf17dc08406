//! Read-only mode, in which a node only serves queries.
//!
//! Use it for reporting next to the active instance, against the same database or a replica, or to
//! keep the ledger of a retired node accessible. A read-only node takes no lease, signs nothing and
//! accepts no peer connections. It rejects every operation that would change state.

use std::time::Duration;

use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::{Cursor, VaultQuery};
use quorate_ledger::{AttachmentId, Timestamp, TxId};
use quorate_rpc::{ErrorCode, RpcError, api};
use quorate_runtime::Shutdown;
use tokio::time::{Instant, sleep};

use super::queries::{Queries, client_id, flow_id, flow_not_found};
use super::{Caller, NodeOperations, RpcFuture};

/// How often a read-only node polls the database while a client waits for an update.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct ReadOnlyOperations {
    pub(crate) queries: Queries,
    /// Shuts down the whole process.
    pub(crate) shutdown: Shutdown,
}

fn reject<T: Send + 'static>(reason: &str) -> RpcFuture<'static, T> {
    let message =
        format!("this node is read-only (enterpriseConfiguration.readOnlyMode): {reason}");
    let error = RpcError::new(ErrorCode::Unimplemented, message);
    Box::pin(std::future::ready(Err(error)))
}

const NO_FLOWS: &str = "it runs no flows";
const NO_CHANGES: &str = "it accepts no changes";

impl NodeOperations for ReadOnlyOperations {
    fn start_flow<'a>(
        &'a self,
        _: &'a Caller,
        _: api::StartFlow,
    ) -> RpcFuture<'a, api::FlowHandle> {
        reject(NO_FLOWS)
    }

    fn flow_status<'a>(
        &'a self,
        user: &'a str,
        key: api::FlowKey,
        wait: Duration,
    ) -> RpcFuture<'a, api::FlowStatus> {
        Box::pin(async move {
            let deadline = Instant::now() + wait;
            let flow = match &key {
                api::FlowKey::Flow(id) => flow_id(id)?,
                api::FlowKey::Client(id) => {
                    let found = self
                        .queries
                        .find_by_client_id(Some(user), &client_id(id)?)
                        .await?;
                    found.ok_or_else(|| flow_not_found(&key))?
                }
            };
            loop {
                let stored = self.queries.stored_flow(flow).await?;
                let status = stored.ok_or_else(|| flow_not_found(&key))?;
                if status.state.is_finished() || Instant::now() >= deadline {
                    return Ok(status);
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }

    fn remove_client_id<'a>(&'a self, _: Option<&'a str>, _: api::ClientId) -> RpcFuture<'a, bool> {
        reject(NO_CHANGES)
    }

    fn finished_flows_with_client_ids<'a>(
        &'a self,
        user: Option<&'a str>,
        after: Option<api::ClientId>,
    ) -> RpcFuture<'a, Vec<api::FinishedFlow>> {
        Box::pin(self.queries.finished_flows_with_client_ids(user, after))
    }

    fn flows(&self) -> RpcFuture<'_, Vec<api::FlowStatus>> {
        reject("flows run on the active instance; `dumpCheckpoints` shows their stored state")
    }

    fn flow_updates(&self, _: u64, _: Duration) -> RpcFuture<'_, api::FlowUpdates> {
        reject(NO_FLOWS)
    }

    fn kill_flow(&self, _: api::FlowId) -> RpcFuture<'_, bool> {
        reject(NO_FLOWS)
    }

    fn pause_flow(&self, _: api::FlowId) -> RpcFuture<'_, bool> {
        reject(NO_FLOWS)
    }

    fn retry_flow(&self, _: api::FlowId) -> RpcFuture<'_, bool> {
        reject(NO_FLOWS)
    }

    fn control_flows(&self, _: api::FlowControl) -> RpcFuture<'_, u64> {
        reject(NO_FLOWS)
    }

    fn hospital(&self) -> RpcFuture<'_, Vec<api::HospitalRecord>> {
        reject(NO_FLOWS)
    }

    fn dump_checkpoints(&self) -> RpcFuture<'_, Vec<api::Checkpoint>> {
        Box::pin(self.queries.dump_checkpoints())
    }

    fn registered_flows(&self) -> RpcFuture<'_, Vec<api::RegisteredFlow>> {
        Box::pin(self.queries.registered_flows())
    }

    fn vault_query(&self, query: VaultQuery) -> RpcFuture<'_, api::VaultPage> {
        Box::pin(self.queries.vault_query(query))
    }

    fn vault_cursor(&self) -> RpcFuture<'_, Cursor> {
        Box::pin(self.queries.vault_cursor())
    }

    fn vault_updates(
        &self,
        after: Cursor,
        limit: usize,
        wait: Duration,
    ) -> RpcFuture<'_, api::VaultUpdates> {
        Box::pin(async move {
            let deadline = Instant::now() + wait;
            loop {
                if let Some(updates) = self.queries.vault_updates_since(after, limit).await? {
                    return Ok(updates);
                }
                if Instant::now() >= deadline {
                    return Ok(api::VaultUpdates {
                        cursor: after,
                        updates: Vec::new(),
                    });
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }

    fn transaction(&self, id: TxId) -> RpcFuture<'_, api::Transaction> {
        Box::pin(self.queries.transaction(id))
    }

    fn upload_attachment<'a>(&'a self, _: &'a Caller, _: Vec<u8>) -> RpcFuture<'a, AttachmentId> {
        reject(NO_CHANGES)
    }

    fn attachment_exists(&self, id: AttachmentId) -> RpcFuture<'_, bool> {
        Box::pin(self.queries.attachment_exists(id))
    }

    fn query_attachments(
        &self,
        query: api::AttachmentQuery,
    ) -> RpcFuture<'_, Vec<api::AttachmentInfo>> {
        Box::pin(self.queries.query_attachments(query))
    }

    fn open_attachment(&self, id: AttachmentId) -> RpcFuture<'_, Vec<u8>> {
        Box::pin(self.queries.open_attachment(id))
    }

    fn node_info(&self) -> RpcFuture<'_, api::NodeInfo> {
        Box::pin(self.queries.node_info())
    }

    fn network_map_snapshot(&self) -> RpcFuture<'_, Vec<api::NodeInfo>> {
        Box::pin(self.queries.network_map_snapshot())
    }

    fn network_map_updates(
        &self,
        known: Option<SecureHash>,
        wait: Duration,
    ) -> RpcFuture<'_, api::NetworkMap> {
        Box::pin(self.queries.network_map_updates(known, wait))
    }

    fn notary_identities(&self) -> RpcFuture<'_, Vec<Party>> {
        Box::pin(self.queries.notary_identities())
    }

    fn network_parameters(&self) -> RpcFuture<'_, api::NetworkParameters> {
        Box::pin(self.queries.network_parameters())
    }

    fn accept_new_network_parameters(&self, _: SecureHash) -> RpcFuture<'_, ()> {
        reject(NO_CHANGES)
    }

    fn party_from_name(&self, name: X500Name) -> RpcFuture<'_, Option<Party>> {
        Box::pin(self.queries.party_from_name(name))
    }

    fn current_node_time(&self) -> RpcFuture<'_, Timestamp> {
        Box::pin(self.queries.current_node_time())
    }

    fn diagnostics(&self) -> RpcFuture<'_, api::Diagnostics> {
        Box::pin(self.queries.diagnostics(api::Role::ReadOnly))
    }

    fn set_flows_draining_mode(&self, _: bool) -> RpcFuture<'_, ()> {
        reject(NO_CHANGES)
    }

    fn is_flows_draining_mode(&self) -> RpcFuture<'_, bool> {
        Box::pin(self.queries.is_flows_draining_mode())
    }

    fn graceful_shutdown(&self, drain: bool) -> RpcFuture<'_, ()> {
        if drain {
            return reject("there are no flows to drain; request an immediate shutdown instead");
        }
        self.shutdown.request("an operator requested shutdown");
        Box::pin(std::future::ready(Ok(())))
    }
}
