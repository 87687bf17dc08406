//! The client of a node's control socket, for the operator's commands on the node's machine.
//!
//! The socket is a Unix domain socket in the node's base directory. It serves the
//! [method table](crate::methods) as JSON over HTTP, like the web port, but in every role and without
//! credentials. Only the methods about instances are implemented there.
//!
//! A suspended process accepts a connection but never responds, so callers need a timeout.

use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use crate::api::{self, InstanceReport, InstanceStatus};
use crate::error::{ErrorCode, RpcError};
use crate::methods::{self, Call, HTTP_PREFIX, HttpVerb};

/// The file name of the control socket in the node's base directory.
pub const CONTROL_SOCKET: &str = "control.sock";

/// How long a request to drain or prefer an instance waits for the responding instance to start.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum length of a response, in bytes. It may hold all metrics, or a result for each peer.
const MAX_RESPONSE_BYTES: usize = 32 * 1024 * 1024;

/// How long a handover waits for the active instance to release its lease.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a handover then waits for another instance to take over. A standby normally does so
/// within a second.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);

/// The poll interval while waiting for the instance's role to change.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why a call on the control socket failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// No valid response arrived.
    #[error(
        "no node responds at {}; check that it is running, with this base directory, as this user \
         and from the same build",
        .socket.display()
    )]
    Unreachable {
        /// The path of the control socket.
        socket: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The node responded, but rejected or did not complete the operation.
    #[error(transparent)]
    Node(#[from] RpcError),
}

/// Calls the node process that runs in a base directory. Each call opens a new connection, and all
/// are cancellation-safe. Every function returns [`ControlError`] on failure.
#[derive(Debug, Clone)]
pub struct ControlClient {
    socket: PathBuf,
}

impl ControlClient {
    /// Creates a client without connecting.
    pub fn new(base_directory: &Path) -> Self {
        Self { socket: base_directory.join(CONTROL_SOCKET) }
    }

    /// Calls [`methods::InstanceReport`].
    pub async fn report(&self) -> Result<InstanceReport, ControlError> {
        self.call(methods::InstanceReport {}).await
    }

    /// Calls [`methods::CheckHealth`].
    pub async fn check_health(&self) -> Result<api::HealthCheck, ControlError> {
        self.call(methods::CheckHealth {}).await
    }

    /// Calls [`methods::Promote`].
    pub async fn promote(&self, force: bool) -> Result<String, ControlError> {
        self.call(methods::Promote { force }).await
    }

    /// Calls [`methods::Ping`].
    pub async fn ping(
        &self,
        name: Option<String>,
        notaries: bool,
    ) -> Result<Vec<api::PingResult>, ControlError> {
        self.call(methods::Ping { name, notaries }).await
    }

    /// Calls [`methods::MonitoringSnapshot`].
    pub async fn monitoring_snapshot(&self) -> Result<api::MonitoringSnapshot, ControlError> {
        self.call(methods::MonitoringSnapshot {}).await
    }

    /// Calls [`methods::NotaryWorkerStatus`].
    pub async fn notary_worker_status(&self) -> Result<api::NotaryWorkerStatus, ControlError> {
        self.call(methods::NotaryWorkerStatus {}).await
    }

    /// Calls [`methods::InstalledApps`].
    pub async fn installed_apps(&self) -> Result<api::InstalledApps, ControlError> {
        self.call(methods::InstalledApps {}).await
    }

    /// Lists all instances of the node, which needs its database.
    pub async fn instances(&self) -> Result<Vec<InstanceStatus>, ControlError> {
        self.call(methods::ListInstances {}).await
    }

    /// Makes the active instance release its lease, and waits until it has. Describes the outcome.
    pub async fn hand_over(&self) -> Result<String, ControlError> {
        let before = self.report().await?;
        // An instance that lacks these is not active, and its error says so.
        let instance = before.instance().unwrap_or_default().to_owned();
        let generation = before.generation().unwrap_or_default();
        self.call(methods::HandOver { instance, generation }).await?;
        // A short time on standby may fall between two polls.
        let has_stepped_down = |now: &InstanceReport| {
            now.role == "standby" || now.role == "active" && now.generation() != Some(generation)
        };
        if !has_stepped_down(&self.poll(HANDOVER_TIMEOUT, has_stepped_down).await?) {
            let message = "the handover has not finished: this instance has not stepped down yet; see its log";
            return Err(RpcError::new(ErrorCode::TimedOut, message).into());
        }
        let has_successor =
            |now: &InstanceReport| now.report.get(InstanceReport::HANDED_OVER_KEY).is_none();
        let after = self.poll(SUCCESSOR_TIMEOUT, has_successor).await?;
        Ok(match after.no_active_instance_notice() {
            Some(notice) => format!("this instance has released the lease, and {notice}"),
            None if after.role == "active" => {
                "this instance has released the lease and acquired it again".to_owned()
            }
            None => "this instance has released the lease and is now a standby".to_owned(),
        })
    }

    /// Makes an instance the preferred one, and describes the outcome. `name` is a machine name or
    /// `machine:base_directory`, and defaults to the responding instance.
    pub async fn prefer(&self, name: Option<&str>) -> Result<String, ControlError> {
        let (instance, _) = self.resolve(name).await?;
        let request = methods::SetInstancePreferred { instance: instance.clone(), preferred: true };
        self.call(request).await?;
        Ok(format!(
            "{instance} is the preferred instance; it takes over once it has been running for \
             highAvailability.failbackDelay"
        ))
    }

    /// Clears the preference for whichever instance has it, and describes the outcome.
    pub async fn prefer_none(&self) -> Result<String, ControlError> {
        let (own, all) = self.resolve(None).await?;
        // Even without a preferred instance, the node must reject a mode that has no preference.
        let instance = all.into_iter().find(|it| it.preferred).map_or(own, |it| it.instance);
        self.call(methods::SetInstancePreferred { instance, preferred: false }).await?;
        Ok("no instance is preferred".to_owned())
    }

    /// Drains an instance or lets it take work again, and describes the outcome. `name` is as for
    /// [`Self::prefer`].
    pub async fn set_drained(
        &self,
        name: Option<&str>,
        drained: bool,
    ) -> Result<String, ControlError> {
        let (instance, all) = self.resolve(name).await?;
        self.call(methods::SetInstanceDrained { instance: instance.clone(), drained }).await?;
        let can_take_over = |other: &InstanceStatus| {
            let is_running = api::is_running(&other.role) && other.role != "waiting";
            other.instance != instance && is_running && !other.drained
        };
        Ok(if !drained {
            format!("{instance} takes work again")
        } else if all.iter().any(can_take_over) {
            format!("{instance} is drained; it can be stopped once it is a standby")
        } else {
            format!("{instance} is drained, but keeps working until another instance can take over")
        })
    }

    /// Removes an instance that is down, and describes the outcome. `name` is as for [`Self::prefer`].
    pub async fn remove(&self, name: &str) -> Result<String, ControlError> {
        let (instance, _) = self.resolve(Some(name)).await?;
        self.call(methods::RemoveInstance { instance: instance.clone() }).await?;
        Ok(format!("{instance} is removed; it is listed again if it starts"))
    }

    /// Asks the instance to stop, after waiting for its flows for up to `timeout_seconds`.
    /// Returns its process id, if this process can see it.
    pub async fn stop(&self, timeout_seconds: Option<u32>) -> Result<Option<i32>, ControlError> {
        let stream = UnixStream::connect(&self.socket).await.ok();
        let process = stream.and_then(|it| it.peer_cred().ok()?.pid()).filter(|id| *id > 0);
        let drain = timeout_seconds.is_some();
        self.call(methods::Terminate { drain, timeout_seconds }).await?;
        Ok(process)
    }

    /// Waits for the responding instance to start. Returns the full name for `name`, and all
    /// instances. An unknown or ambiguous name is returned unchanged, for the node to reject.
    async fn resolve(
        &self,
        name: Option<&str>,
    ) -> Result<(String, Vec<InstanceStatus>), ControlError> {
        let report = self.poll(STARTUP_TIMEOUT, |now| now.instance().is_some()).await?;
        let own = report.instance().ok_or_else(still_starting)?;
        let name = name.unwrap_or(own);
        let all = self.instances().await?;
        let machine = format!("{name}:");
        let mut on_machine = all.iter().filter(|it| it.instance.starts_with(&machine));
        let full_name = match (on_machine.next(), on_machine.next()) {
            (Some(only), None) => only.instance.clone(),
            _ => name.to_owned(),
        };
        Ok((full_name, all))
    }

    /// Returns the first report that satisfies `is_done`, or the last one after `timeout`.
    async fn poll(
        &self,
        timeout: Duration,
        is_done: impl Fn(&InstanceReport) -> bool,
    ) -> Result<InstanceReport, ControlError> {
        let deadline = Instant::now() + timeout;
        loop {
            let report = self.report().await?;
            if is_done(&report) || Instant::now() >= deadline {
                return Ok(report);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Calls a method that has no arguments in its URL.
    async fn call<C>(&self, call: C) -> Result<C::Response, ControlError>
    where
        C: Call<Response: DeserializeOwned>,
    {
        #[derive(Deserialize)]
        struct ErrorBody {
            error: RpcError,
        }
        let unreachable =
            |source: io::Error| ControlError::Unreachable { socket: self.socket.clone(), source };
        let request = http_request(&call).map_err(unreachable)?;
        let (status, body) = self.exchange(request).await.map_err(unreachable)?;
        let json: &[u8] = if body.is_empty() { b"null" } else { &body };
        let outcome = match status.is_success() {
            true => serde_json::from_slice(json).map(Ok),
            false => serde_json::from_slice(json).map(|body: ErrorBody| Err(body.error.into())),
        };
        outcome.map_err(|error| unreachable(error.into()))?
    }

    async fn exchange(&self, request: Request<String>) -> io::Result<(StatusCode, Vec<u8>)> {
        let stream = TokioIo::new(UnixStream::connect(&self.socket).await?);
        let (mut sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
        let response = async move {
            let response = sender.send_request(request).await.map_err(io::Error::other)?;
            let status = response.status();
            read_body(response.into_body()).await.map(|body| (status, body))
        };
        // The connection ends once `sender` is dropped, and its errors also fail the response.
        futures::future::join(response, connection).await.0
    }
}

/// Returns the error for an instance that has no role after [`STARTUP_TIMEOUT`].
pub fn still_starting() -> RpcError {
    let message = format!(
        "this instance has not finished starting after {STARTUP_TIMEOUT:?}; see `quorate node \
         status` and its log, and repeat the command once it has started"
    );
    RpcError::new(ErrorCode::NotReady, message)
}

fn http_request<C: Call>(call: &C) -> io::Result<Request<String>> {
    let spec = C::METHOD.spec();
    let verb = match spec.http_verb {
        HttpVerb::Get => "GET",
        HttpVerb::Post => "POST",
        HttpVerb::Put => "PUT",
        HttpVerb::Delete => "DELETE",
    };
    let body = match C::FIELD_COUNT {
        0 => String::new(),
        _ => serde_json::to_string(call)?,
    };
    Request::builder()
        .method(verb)
        .uri(format!("{HTTP_PREFIX}{}", spec.http_path))
        .header(HOST, "localhost")
        .header(CONTENT_TYPE, "application/json")
        .body(body)
        .map_err(io::Error::other)
}

async fn read_body(mut body: Incoming) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        let data = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        if bytes.len() + data.len() > MAX_RESPONSE_BYTES {
            let message = format!("the response exceeds {MAX_RESPONSE_BYTES} bytes");
            return Err(io::Error::other(message));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}
