//! The RPC methods about a node's instances, which work in every role.
//!
//! A serving instance reaches them through the fallback of its other operations. The console on
//! the operations port has only these. The control socket has those that need no prepared node, and
//! the local-only methods.

use std::path::Path;
use std::sync::Arc;

use quorate_identity::X500Name;
use quorate_node_api::{
    AuditedCall, Caller, ControlSocket, KnownLogins, NodeOperations, RpcOptions, Users,
    new_dispatcher,
};
use quorate_node_config::Redactor;
use quorate_rpc::control::CONTROL_SOCKET;
use quorate_rpc::methods::Operations;
use quorate_rpc::{ErrorCode, Method, RpcError, RpcResult, api, async_trait};
use quorate_runtime::{Clock, Entropy, Shutdown, ShutdownReason, Tasks, Traces};

use crate::error::NodeError;
use crate::lifecycle::control::{NodeControl, RequestError, check_not_running};
use crate::lifecycle::instance::Node;
use crate::lifecycle::membership::instances::{Instances, InstancesError};
use crate::lifecycle::overview::Overview;
use crate::lifecycle::prepared::ServingOperations;
use crate::lifecycle::warnings::Warnings;

/// The maximum length of a Unix socket path on Linux, in bytes.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// Implements the methods that need no lease. It lives as long as the process.
pub(crate) struct InstanceOperations {
    overview: Arc<Overview>,
    /// Whether the configuration requires calls to be recorded in the database.
    is_audited: bool,
    serving: Arc<ServingOperations>,
    control: ControlOperations,
    configuration: api::NodeConfiguration,
}

impl InstanceOperations {
    pub(crate) fn new(node: &Node, warnings: Warnings, tasks: &Tasks) -> Self {
        node.control.set_serving_operations(&node.prepared.serving);
        let findings = &node.prepared.configuration.findings;
        let redactor = Redactor::new(&node.prepared.configuration);
        let settings = redactor.settings(&node.prepared.configuration).into_iter();
        let settings = settings.map(|setting| api::ConfigurationSetting {
            key: setting.key,
            value: setting.value,
            source: setting.origin.as_ref().map(ToString::to_string),
        });
        let holder = node.holder.clone();
        Self {
            overview: Overview::start(&node.prepared, &node.control, warnings, holder, tasks),
            is_audited: node.prepared.configuration.events_to_record.includes_rpc(),
            serving: Arc::clone(&node.prepared.serving),
            control: ControlOperations::new(node.control.clone()),
            configuration: api::NodeConfiguration {
                instance: node.holder.instance(),
                settings: settings.collect(),
                warnings: findings
                    .warnings
                    .iter()
                    .map(|it| redactor.redact(it.to_string()))
                    .collect(),
            },
        }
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
        match self.serving.get().filter(|serving| serving.records_calls()) {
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
    fn fallback(&self, _: Method) -> RpcResult<&dyn Operations<Caller>> {
        Ok(&self.control)
    }

    async fn node_overview(&self, _: &Caller) -> RpcResult<api::NodeOverview> {
        Ok(self.overview.node().await)
    }

    async fn node_activity(
        &self,
        _: &Caller,
        seconds: Option<u32>,
    ) -> RpcResult<api::NodeActivity> {
        self.overview.activity(seconds).await
    }

    async fn node_configuration(&self, _: &Caller) -> RpcResult<api::NodeConfiguration> {
        Ok(self.configuration.clone())
    }

    async fn notary_status(&self, _: &Caller) -> RpcResult<api::NotaryStatus> {
        Ok(self.overview.notaries().await)
    }
}

/// Implements the methods that the control socket shares with remote users.
struct ControlOperations {
    control: NodeControl,
    /// Admits one call at a time to the lease rows. Lease renewals use the same connection pool, and
    /// must not wait behind many calls.
    lease_access: tokio::sync::Mutex<()>,
}

impl ControlOperations {
    fn new(control: NodeControl) -> Self {
        Self { control, lease_access: tokio::sync::Mutex::default() }
    }

    async fn one_at_a_time<T>(&self, work: impl Future<Output = T>) -> T {
        let _access = self.lease_access.lock().await;
        work.await
    }
}

#[async_trait]
impl Operations<Caller> for ControlOperations {
    async fn installed_apps(&self, _: &Caller) -> RpcResult<api::InstalledApps> {
        Ok(self.control.apps()?)
    }

    async fn failover_history(&self, _: &Caller) -> RpcResult<api::FailoverHistory> {
        let history = |all| self.one_at_a_time(Instances::history(all));
        Ok(self.control.with_instances(history).await?)
    }

    /// Does not wait for the handover, because the instance waits for this call before it stops.
    async fn hand_over(&self, _: &Caller, instance: String, generation: u64) -> RpcResult<()> {
        Ok(self.control.request_handover(&instance, generation)?)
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
                    true => all.prefer(&instance).await,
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
        let change = |all| self.one_at_a_time(Instances::set_drained(all, &instance, drained));
        Ok(self.control.change_instances(change).await?)
    }

    async fn remove_instance(&self, _: &Caller, instance: String) -> RpcResult<()> {
        let change = |all| self.one_at_a_time(Instances::remove(all, &instance));
        Ok(self.control.change_instances(change).await?)
    }
}

/// Implements the control socket. Its calls are never recorded in the database, because they must
/// work without one.
struct SocketOperations {
    control: NodeControl,
    /// Has its own queue for the lease rows, so that remote users cannot delay the operator.
    shared: ControlOperations,
    clock: Clock,
    shutdown: Shutdown,
}

impl NodeOperations for SocketOperations {}

#[async_trait]
impl Operations<Caller> for SocketOperations {
    fn fallback(&self, method: Method) -> RpcResult<&dyn Operations<Caller>> {
        match method {
            Method::InstalledApps
            | Method::HandOver
            | Method::SetInstancePreferred
            | Method::SetInstanceDrained
            | Method::RemoveInstance => Ok(&self.shared),
            _ => {
                let message = format!("the control socket does not serve {method}");
                let error = RpcError::new(ErrorCode::Unimplemented, message);
                Err(error.with_remedy("use the node's RPC or web address"))
            }
        }
    }

    /// An instance that runs no flows stops at once.
    async fn graceful_shutdown(
        &self,
        caller: &Caller,
        drain: bool,
        timeout_seconds: Option<u32>,
    ) -> RpcResult<()> {
        if let Some(active) = self.control.active_operations().filter(|_| drain) {
            return active.graceful_shutdown(caller, drain, timeout_seconds).await;
        }
        self.shutdown.request(ShutdownReason::Operator);
        Ok(())
    }

    async fn instance_report(&self, _: &Caller) -> RpcResult<api::InstanceReport> {
        Ok(self.control.report())
    }

    async fn list_instances(&self, _: &Caller) -> RpcResult<Vec<api::InstanceStatus>> {
        let list = |all| self.shared.one_at_a_time(Instances::list(all));
        Ok(self.control.with_instances(list).await?)
    }

    async fn promote(&self, _: &Caller, force: bool) -> RpcResult<String> {
        Ok(self.control.promote(force)?)
    }

    async fn check_health(&self, _: &Caller) -> RpcResult<api::HealthCheck> {
        Ok(self.control.check_health(&self.clock).await)
    }

    async fn ping(
        &self,
        _: &Caller,
        name: Option<String>,
        notaries: bool,
    ) -> RpcResult<Vec<api::PingResult>> {
        Ok(self.control.ping(name.as_deref(), notaries, &self.clock).await?)
    }

    async fn monitoring_snapshot(&self, _: &Caller) -> RpcResult<api::MonitoringSnapshot> {
        Ok(self.control.monitoring_snapshot().await?)
    }

    async fn notary_worker_status(&self, _: &Caller) -> RpcResult<api::NotaryWorkerStatus> {
        Ok(self.control.notary_worker()?)
    }
}

impl NodeControl {
    /// Opens the control socket in `base_directory` and serves calls until `tasks` is stopped.
    ///
    /// A socket left by a dead process is replaced. A socket that a running process serves is left
    /// alone, and an error is returned.
    pub fn listen(
        &self,
        base_directory: &Path,
        legal_name: &X500Name,
        release: &str,
        tasks: &Tasks,
    ) -> Result<(), NodeError> {
        let path = base_directory.join(CONTROL_SOCKET);
        if path.as_os_str().len() > MAX_SOCKET_PATH_BYTES {
            // Only the local operator commands need the socket, so the node can still run.
            tracing::warn!(
                path = %path.display(),
                "the control socket is disabled, because its path is longer than \
                 {MAX_SOCKET_PATH_BYTES} bytes; move the base directory to a shorter path to \
                 use `quorate node status`, `promote`, `handover`, `health` and the watchdog"
            );
            return Ok(());
        }
        check_not_running(base_directory)?;
        let socket = ControlSocket::bind(path).map_err(NodeError::ControlSocket)?;
        let operations = SocketOperations {
            control: self.clone(),
            shared: ControlOperations::new(self.clone()),
            clock: Clock::system(),
            shutdown: tasks.shutdown().root(),
        };
        let options = RpcOptions {
            users: Users::default(),
            known_logins: KnownLogins::default(),
            oidc: None,
            legal_name: legal_name.clone(),
            release: release.to_owned(),
            traces: Traces::disabled(),
            entropy: Entropy::system(),
            clock: Clock::system(),
        };
        socket.serve(tasks, new_dispatcher(Arc::new(operations), options));
        Ok(())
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
