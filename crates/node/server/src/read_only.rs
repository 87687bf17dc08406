//! A node that only answers questions: for reports beside the instance that serves, from its database or a copy of it, and
//! for the books of a node that takes part in nothing any more.
//!
//! It wants no lease, signs nothing, and peers cannot reach it. What would change something is refused.

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::{Cursor, VaultQuery};
use quorate_ledger::{AttachmentId, Timestamp, TxId};
use quorate_rpc::{ErrorCode, RpcError, api};
use quorate_runtime::tasks::chain;
use quorate_runtime::{Shutdown, Tasks, Traces};
use tokio::time::{Instant, sleep};

use crate::active::open_doors;
use crate::instance::{Milestone, Node, NodeError};
use crate::reading::{Reading, client_id, flow_id, not_known};
use crate::rpc::{Answer, Caller, NodeOperations};

/// What `/readyz` and `quorate node status` call such a node.
pub(crate) const READ_ONLY: &str = "read-only";

/// Between two looks at a database that somebody else writes, while a caller waits for news.
const LOOK_EVERY: Duration = Duration::from_millis(500);

impl Node {
    /// Answers clients until shutdown is requested.
    pub(crate) async fn answer_questions(
        &self,
        tasks: &Tasks,
        told: &mut impl FnMut(Milestone),
    ) -> Result<(), NodeError> {
        let shutdown = tasks.shutdown().clone();
        let operations = Arc::new(ReadOnly {
            reading: Reading::of(&self.prepared),
            shutdown: shutdown.root(),
        });
        let (rpc, web) = open_doors(&self.prepared, operations, Traces::off(), tasks).await?;
        let store = self.prepared.store.clone();
        self.health.register("database", move || {
            let store = store.clone();
            async move { store.ping().await.map_err(|error| chain(&error)) }
        });
        self.publish(self.report(true, READ_ONLY));
        told(Milestone::ReadOnly { rpc, web });
        shutdown.requested().await;
        Ok(())
    }
}

struct ReadOnly {
    reading: Reading,
    /// Ends the process.
    shutdown: Shutdown,
}

fn refused<T: Send + 'static>(what: &str) -> Answer<'static, T> {
    let message = format!("this node is read-only (enterpriseConfiguration.readOnlyMode): {what}");
    let refusal = RpcError::new(ErrorCode::Unimplemented, message);
    Box::pin(std::future::ready(Err(refusal)))
}

const NO_FLOWS: &str = "it runs no flows";
const NO_CHANGES: &str = "it changes nothing";

impl NodeOperations for ReadOnly {
    fn start_flow<'a>(&'a self, _: &'a Caller, _: api::StartFlow) -> Answer<'a, api::FlowHandle> {
        refused(NO_FLOWS)
    }

    fn flow_status<'a>(
        &'a self,
        user: &'a str,
        key: api::FlowKey,
        wait: Duration,
    ) -> Answer<'a, api::FlowStatus> {
        Box::pin(async move {
            let deadline = Instant::now() + wait;
            let flow = match &key {
                api::FlowKey::Flow(id) => flow_id(id)?,
                api::FlowKey::Client(id) => {
                    let found = self.reading.of_client(Some(user), &client_id(id)?).await?;
                    found.ok_or_else(|| not_known(&key))?
                }
            };
            loop {
                let stored = self.reading.stored_flow(flow).await?;
                let status = stored.ok_or_else(|| not_known(&key))?;
                if status.state.ended() || Instant::now() >= deadline {
                    return Ok(status);
                }
                sleep(LOOK_EVERY).await;
            }
        })
    }

    fn remove_client_id<'a>(&'a self, _: Option<&'a str>, _: api::ClientId) -> Answer<'a, bool> {
        refused(NO_CHANGES)
    }

    fn finished_flows_with_client_ids<'a>(
        &'a self,
        user: Option<&'a str>,
        after: Option<api::ClientId>,
    ) -> Answer<'a, Vec<api::FinishedFlow>> {
        Box::pin(self.reading.finished_flows_with_client_ids(user, after))
    }

    fn flows(&self) -> Answer<'_, Vec<api::FlowStatus>> {
        refused(
            "flows run at the instance that serves; `dumpCheckpoints` shows what is stored of them",
        )
    }

    fn flow_updates(&self, _: u64, _: Duration) -> Answer<'_, api::FlowUpdates> {
        refused(NO_FLOWS)
    }

    fn kill_flow(&self, _: api::FlowId) -> Answer<'_, bool> {
        refused(NO_FLOWS)
    }

    fn pause_flow(&self, _: api::FlowId) -> Answer<'_, bool> {
        refused(NO_FLOWS)
    }

    fn retry_flow(&self, _: api::FlowId) -> Answer<'_, bool> {
        refused(NO_FLOWS)
    }

    fn control_flows(&self, _: api::FlowControl) -> Answer<'_, u64> {
        refused(NO_FLOWS)
    }

    fn hospital(&self) -> Answer<'_, Vec<api::HospitalRecord>> {
        refused(NO_FLOWS)
    }

    fn dump_checkpoints(&self) -> Answer<'_, Vec<api::Checkpoint>> {
        Box::pin(self.reading.dump_checkpoints())
    }

    fn registered_flows(&self) -> Answer<'_, Vec<api::RegisteredFlow>> {
        Box::pin(self.reading.registered_flows())
    }

    fn vault_query(&self, query: VaultQuery) -> Answer<'_, api::VaultPage> {
        Box::pin(self.reading.vault_query(query))
    }

    fn vault_cursor(&self) -> Answer<'_, Cursor> {
        Box::pin(self.reading.vault_cursor())
    }

    fn vault_updates(
        &self,
        after: Cursor,
        limit: usize,
        wait: Duration,
    ) -> Answer<'_, api::VaultUpdates> {
        Box::pin(async move {
            let deadline = Instant::now() + wait;
            loop {
                if let Some(updates) = self.reading.vault_updates_since(after, limit).await? {
                    return Ok(updates);
                }
                if Instant::now() >= deadline {
                    return Ok(api::VaultUpdates {
                        cursor: after,
                        updates: Vec::new(),
                    });
                }
                sleep(LOOK_EVERY).await;
            }
        })
    }

    fn transaction(&self, id: TxId) -> Answer<'_, api::Transaction> {
        Box::pin(self.reading.transaction(id))
    }

    fn upload_attachment<'a>(&'a self, _: &'a Caller, _: Vec<u8>) -> Answer<'a, AttachmentId> {
        refused(NO_CHANGES)
    }

    fn attachment_exists(&self, id: AttachmentId) -> Answer<'_, bool> {
        Box::pin(self.reading.attachment_exists(id))
    }

    fn query_attachments(
        &self,
        query: api::AttachmentQuery,
    ) -> Answer<'_, Vec<api::AttachmentInfo>> {
        Box::pin(self.reading.query_attachments(query))
    }

    fn open_attachment(&self, id: AttachmentId) -> Answer<'_, Vec<u8>> {
        Box::pin(self.reading.open_attachment(id))
    }

    fn node_info(&self) -> Answer<'_, api::NodeInfo> {
        Box::pin(self.reading.node_info())
    }

    fn network_map_snapshot(&self) -> Answer<'_, Vec<api::NodeInfo>> {
        Box::pin(self.reading.network_map_snapshot())
    }

    fn network_map_updates(
        &self,
        known: Option<SecureHash>,
        wait: Duration,
    ) -> Answer<'_, api::NetworkMap> {
        Box::pin(self.reading.network_map_updates(known, wait))
    }

    fn notary_identities(&self) -> Answer<'_, Vec<Party>> {
        Box::pin(self.reading.notary_identities())
    }

    fn network_parameters(&self) -> Answer<'_, api::NetworkParameters> {
        Box::pin(self.reading.network_parameters())
    }

    fn accept_new_network_parameters(&self, _: SecureHash) -> Answer<'_, ()> {
        refused(NO_CHANGES)
    }

    fn party_from_name(&self, name: X500Name) -> Answer<'_, Option<Party>> {
        Box::pin(self.reading.party_from_name(name))
    }

    fn current_node_time(&self) -> Answer<'_, Timestamp> {
        Box::pin(self.reading.current_node_time())
    }

    fn diagnostics(&self) -> Answer<'_, api::Diagnostics> {
        Box::pin(self.reading.diagnostics(api::Role::ReadOnly))
    }

    fn set_flows_draining_mode(&self, _: bool) -> Answer<'_, ()> {
        refused(NO_CHANGES)
    }

    fn is_flows_draining_mode(&self) -> Answer<'_, bool> {
        Box::pin(self.reading.is_flows_draining_mode())
    }

    fn graceful_shutdown(&self, drain: bool) -> Answer<'_, ()> {
        if drain {
            return refused("there is nothing to drain; ask it to stop at once");
        }
        self.shutdown.request("an operator asked for it");
        Box::pin(std::future::ready(Ok(())))
    }
}
