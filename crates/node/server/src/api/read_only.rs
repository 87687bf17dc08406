//! Read-only mode, in which a node only serves queries.
//!
//! Use it for reporting next to the active instance, against the same database or a replica, or to
//! keep the ledger of a retired node accessible. A read-only node takes no lease, writes and signs
//! nothing, and accepts no peer connections. It rejects every operation that would change state.

use std::time::Duration;

use quorate_node_api::{Caller, NodeOperations};
use quorate_rpc::methods::Operations;
use quorate_rpc::{ErrorCode, Method, RpcError, RpcResult, api, async_trait};
use quorate_runtime::{Shutdown, ShutdownReason};
use tokio::time::{Instant, sleep};

use super::queries::{Queries, flow_id, flow_not_found, scoped_client_id};

/// How often a read-only node polls the database while a client waits for an update.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct ReadOnlyOperations {
    pub(crate) queries: Queries,
    /// The signal through which an RPC call shuts down the whole process.
    pub(crate) shutdown: Shutdown,
}

fn rejection(reason: &str) -> RpcError {
    let message =
        format!("this node is read-only (enterpriseConfiguration.readOnlyMode): {reason}");
    RpcError::new(ErrorCode::Unimplemented, message)
}

impl ReadOnlyOperations {
    /// Returns the stored status of a flow once it has finished, or after `wait` at the latest.
    async fn poll_flow(
        &self,
        caller: &Caller,
        key: api::FlowKey,
        wait: Duration,
    ) -> RpcResult<api::FlowStatus> {
        let deadline = Instant::now() + wait;
        let flow = match &key {
            api::FlowKey::Flow(id) => flow_id(id)?,
            api::FlowKey::Client(id) => {
                let id = scoped_client_id(&caller.user, id)?;
                let found = self.queries.find_by_client_id(&id).await?;
                found.ok_or_else(|| flow_not_found(&key))?.flow
            }
        };
        loop {
            let stored = self.queries.stored_flow(caller, flow).await?;
            let status = stored.ok_or_else(|| flow_not_found(&key))?;
            if status.state.is_finished() || Instant::now() >= deadline {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl NodeOperations for ReadOnlyOperations {}

#[async_trait]
impl Operations<Caller> for ReadOnlyOperations {
    fn fallback(&self, method: Method) -> RpcResult<&dyn Operations<Caller>> {
        Err(rejection(match method {
            Method::StateMachinesSnapshot => {
                "flows run on the active instance; `dumpCheckpoints` shows their stored state"
            }
            Method::StartFlow
            | Method::StateMachinesFeed
            | Method::HospitalSnapshot
            | Method::KillFlow
            | Method::ForceKillFlow
            | Method::PauseFlow
            | Method::RetryFlow
            | Method::PauseAllFlows
            | Method::PauseAllHospitalizedFlows
            | Method::RetryAllPausedFlows
            | Method::RetryAllPausedHospitalizedFlows => "it runs no flows",
            _ if method.spec().read_only => return Ok(&self.queries),
            _ => "it accepts no changes",
        }))
    }

    async fn flow_status(
        &self,
        caller: &Caller,
        id: api::FlowId,
        wait: api::WaitMillis,
    ) -> RpcResult<api::FlowStatus> {
        let key = api::FlowKey::Flow(id);
        self.poll_flow(caller, key, wait.duration()).await
    }

    async fn flow_status_by_client_id(
        &self,
        caller: &Caller,
        id: api::ClientId,
        wait: api::WaitMillis,
    ) -> RpcResult<api::FlowStatus> {
        let key = api::FlowKey::Client(id);
        self.poll_flow(caller, key, wait.duration()).await
    }

    async fn vault_updates(
        &self,
        caller: &Caller,
        cursor: Option<api::VaultCursor>,
        limit: usize,
        wait: api::WaitMillis,
    ) -> RpcResult<api::VaultUpdates> {
        let deadline = Instant::now() + wait.duration();
        let mut after = self.queries.cursor_or_latest(cursor).await?;
        loop {
            let updates = self.queries.vault_updates_since(caller, &mut after, limit);
            if let Some(updates) = updates.await? {
                return Ok(updates);
            }
            if Instant::now() >= deadline {
                return Ok(api::VaultUpdates { cursor: after, updates: Vec::new() });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn diagnostics(&self, _: &Caller) -> RpcResult<api::Diagnostics> {
        self.queries.stored_diagnostics(api::Role::ReadOnly).await
    }

    async fn graceful_shutdown(&self, _: &Caller, drain: bool, _: Option<u32>) -> RpcResult<()> {
        if drain {
            let reason = "there are no flows to drain; request an immediate shutdown instead";
            return Err(rejection(reason));
        }
        self.shutdown.request(ShutdownReason::Operator);
        Ok(())
    }
}
