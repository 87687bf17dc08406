//! The RPC methods about a node's instances, which work in every role.
//!
//! A serving instance reaches them through the fallback of its other operations. The console on
//! the operations port has only these.

use std::sync::{Arc, Mutex, Weak};

use quorate_rpc::methods::Operations;
use quorate_rpc::{ErrorCode, Method, RpcError, RpcResult, api, async_trait};
use quorate_runtime::Tasks;
use quorate_runtime::tasks::lock;

use super::control::{NodeControl, RequestError};
use super::instance::Node;
use super::instances::{Instances, InstancesError};
use super::overview::Overview;
use crate::api::{AuditedCall, Caller, NodeOperations};

/// Implements the methods that need no lease. It lives as long as the process.
pub(crate) struct InstanceOperations {
    overview: Overview,
    /// Whether the configuration requires calls to be recorded in the database.
    is_audited: bool,
    /// The operations of the RPC servers, while this instance serves.
    serving: Mutex<Option<Weak<dyn NodeOperations>>>,
    control: NodeControl,
    /// Admits one call at a time to the lease rows. Lease renewals use the same connection pool, and
    /// must not wait behind many calls.
    lease_access: tokio::sync::Mutex<()>,
}

impl InstanceOperations {
    pub(super) fn new(node: &Node, tasks: &Tasks) -> Self {
        Self {
            overview: Overview::start(&node.prepared, &node.control, node.holder.clone(), tasks),
            is_audited: node.prepared.configuration.events_to_record.includes_rpc(),
            serving: Mutex::default(),
            control: node.control.clone(),
            lease_access: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn set_serving(&self, operations: &Arc<dyn NodeOperations>) {
        *lock(&self.serving) = Some(Arc::downgrade(operations));
    }

    async fn one_at_a_time<T>(&self, work: impl Future<Output = T>) -> T {
        let _access = self.lease_access.lock().await;
        work.await
    }

    fn serving(&self) -> Option<Arc<dyn NodeOperations>> {
        let operations = lock(&self.serving).as_ref()?.upgrade()?;
        operations.ready().is_ok().then_some(operations)
    }
}

#[async_trait]
impl NodeOperations for InstanceOperations {
    fn records_calls(&self) -> bool {
        self.is_audited
    }

    /// Only an active instance can write audit records. The others only log their queries, as a
    /// read-only node does, and reject changes.
    async fn record_call(&self, call: AuditedCall) -> RpcResult<()> {
        let method = call.action.parse::<Method>();
        let is_query = method.is_ok_and(|method| method.spec().read_only);
        match self.serving().filter(|serving| serving.records_calls()) {
            Some(serving) => serving.record_call(call).await,
            None if is_query || !call.allowed => Ok(()),
            None => {
                let message = "RPC auditing is on, and only an active instance can record a change";
                let error = RpcError::new(ErrorCode::Conflict, message);
                Err(error.with_remedy("use the console of an active instance"))
            }
        }
    }
}

#[async_trait]
impl Operations<Caller> for InstanceOperations {
    async fn node_overview(&self, _: &Caller) -> RpcResult<api::NodeOverview> {
        Ok(self.overview.node().await)
    }

    async fn installed_apps(&self, _: &Caller) -> RpcResult<api::InstalledApps> {
        Ok(self.control.apps()?)
    }

    async fn notary_status(&self, _: &Caller) -> RpcResult<api::NotaryStatus> {
        Ok(self.overview.notaries().await)
    }

    async fn failover_history(&self, _: &Caller) -> RpcResult<api::FailoverHistory> {
        let history = |all| self.one_at_a_time(Instances::history(all));
        Ok(self.control.with_instances(history).await?)
    }

    /// Does not wait for the handover, because the instance waits for this call before it stops.
    async fn hand_over(&self, _: &Caller, instance: String, generation: u64) -> RpcResult<()> {
        Ok(self.control.request_handover(Some((&instance, generation)))?)
    }

    async fn set_instance_preferred(
        &self,
        _: &Caller,
        instance: String,
        preferred: bool,
    ) -> RpcResult<()> {
        let changed = self.control.change_instances(|all| {
            self.one_at_a_time(async move {
                match preferred {
                    true => all.prefer(Some(&instance)).await.map(drop),
                    false => all.clear_preferred(&instance).await,
                }
            })
        });
        Ok(changed.await?)
    }

    async fn set_instance_drained(
        &self,
        _: &Caller,
        instance: String,
        drained: bool,
    ) -> RpcResult<()> {
        let change =
            |all| self.one_at_a_time(Instances::set_drained(all, Some(&instance), drained));
        Ok(self.control.change_instances(change).await.map(drop)?)
    }
}

impl From<RequestError> for RpcError {
    fn from(error: RequestError) -> Self {
        let code = match &error {
            RequestError::Instances(InstancesError::Unknown(_)) => ErrorCode::NotFound,
            RequestError::Instances(InstancesError::Ambiguous(_)) => ErrorCode::InvalidArgument,
            RequestError::Instances(InstancesError::Store(error)) => match error.is_transient() {
                true => ErrorCode::Overloaded,
                false => ErrorCode::Internal,
            },
            RequestError::DatabaseTimeout => ErrorCode::TimedOut,
            RequestError::InTransition(_) | RequestError::StillStarting => ErrorCode::NotReady,
            _ => ErrorCode::Conflict,
        };
        Self::new(code, error.to_string())
    }
}
