//! The control socket: the HTTP transport on a Unix domain socket, for local operator commands.
//!
//! Only the process's user can open the socket, so its calls need no credentials. They are the only
//! calls that can reach the local-only methods. Each connection carries one call.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::HttpBody as _;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use quorate_rpc::{ErrorCode, RpcError};
use quorate_runtime::Tasks;
use quorate_runtime::listener::accept_loop;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use super::access::LocalConnection;
use super::dispatcher::{RpcDispatcher, ServerState};
use super::web::{ErrorResponse, local_router};

/// The maximum size of a request's headers, and of its body, in bytes.
const MAX_REQUEST_BYTES: usize = 64 * 1024;

/// The maximum number of concurrent connections.
const MAX_CONNECTIONS: usize = 16;

/// The maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 1024;

/// The time limit for a request's headers, so that idle clients cannot occupy all connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for one connection, from request to response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// A control socket that is bound but not yet served.
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl ControlSocket {
    /// Binds the socket with mode 0600, replacing any file at `path`.
    pub fn bind(path: PathBuf) -> io::Result<Self> {
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&SockAddr::unix(&path)?)?;
        // Before listening, because the umask may let another user connect until then.
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
        socket.listen(BACKLOG)?;
        socket.set_nonblocking(true)?;
        let listener = UnixListener::from_std(socket.into())?;
        Ok(Self { listener, path })
    }

    /// Serves calls until `tasks` is stopped, and then removes the socket.
    pub fn serve(self, tasks: &Tasks, dispatcher: Arc<RpcDispatcher>) {
        let owner = tasks.child("control");
        let router = local_router(ServerState { dispatcher, shutdown: owner.shutdown().clone() })
            .layer(middleware::from_fn(limit_body))
            .layer(Extension(LocalConnection));
        let connection_tasks = owner.clone();
        owner.spawn("accept", async move {
            // Only the node's own user can connect, so further clients wait and none is evicted.
            let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
            let accept = || async {
                let permit = permits.clone().acquire_owned().await;
                let (stream, _) = self.listener.accept().await?;
                Ok(((stream, permit), "a local client"))
            };
            accept_loop("control socket", &connection_tasks, accept, |(stream, permit), _| {
                let router = router.clone();
                // The end of the accept loop must not abort a call, such as the request to stop.
                let owner = connection_tasks.clone();
                Some(async move {
                    let _owner = owner;
                    let _permit = permit;
                    serve_connection(stream, router).await;
                })
            })
            .await;
            let _ = std::fs::remove_file(&self.path);
        });
    }
}

async fn serve_connection(stream: UnixStream, router: Router) {
    let exchange = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .keep_alive(false)
        .max_buf_size(MAX_REQUEST_BYTES)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    match tokio::time::timeout(CONNECTION_TIMEOUT, exchange).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "a control socket connection closed early"),
        Err(_) => tracing::debug!("a control socket connection timed out"),
    }
}

async fn limit_body(request: Request, next: Next) -> Response {
    let length = request.body().size_hint().upper();
    if length.is_some_and(|bytes| bytes <= MAX_REQUEST_BYTES as u64) {
        return next.run(request).await;
    }
    let message = format!("a request needs a Content-Length of at most {MAX_REQUEST_BYTES} bytes");
    ErrorResponse(RpcError::new(ErrorCode::TooLarge, message)).into_response()
}
