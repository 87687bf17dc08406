//! The in-process transport through which the web console calls the API.
//!
//! The node does not depend on the console. It receives the pages as a router ([`ConsoleHost`]),
//! serves them on the web and operations ports, and adds a [`ConsoleApi`] to each request. Calls go
//! through the same dispatcher as those of gRPC and HTTP clients.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::Request;
use axum::{Extension, Router, middleware};
use ipnet::IpNet;
use quorate_identity::X500Name;
use quorate_rpc::methods::Call;
use quorate_rpc::{ErrorCode, Method, RpcError, RpcResult};
use quorate_runtime::listener::Listener;
use quorate_runtime::{Shutdown, Tasks, http};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tower::Layer as _;

use super::access::{Caller, Connection};
use super::dispatcher::{RpcDispatcher, ServerState, log_call, log_failed_login};
use super::listen::{Admission, Admitted, IoStream, handshake, tls_acceptor};
use super::logins::{Claims, Logins};
use super::oidc::{Oidc, OidcCallback, login_not_configured};
use super::{CONSOLE_INTERFACE, OIDC_USER_PREFIX};

/// The first byte of a TLS connection: the handshake record type (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;
/// How long a client of the operations port may take to send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// The port on which a console request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsolePort {
    /// `webAddress`, which offers all methods but is open only while the instance serves.
    Web,
    /// `operations.address`, which is open in every role but offers only the methods about the
    /// node's instances.
    Operations,
}

/// Serves the console's pages on a node's ports. Cheap to clone.
#[derive(Clone)]
pub struct ConsoleHost {
    pages: Router,
    /// Empty until the node has opened its database. The operations port opens earlier.
    backend: Arc<OnceLock<Backend>>,
}

struct Backend {
    logins: Arc<Logins>,
    tls: Option<TlsAcceptor>,
    operations_port: ServerState,
}

impl ConsoleHost {
    /// Creates a host for `pages`, whose routes must be below `/console`.
    pub fn new(pages: Router) -> Self {
        Self { pages, backend: Arc::default() }
    }

    /// Serves `operations` and the console on the operations port, until `tasks` is stopped.
    ///
    /// If RPC uses TLS, the port accepts both protocols. Probes keep using plain HTTP, and the
    /// passwords of RPC users are still never sent without encryption.
    ///
    /// `trusted_proxies` may name the client's address with the PROXY protocol.
    pub fn serve_operations(
        &self,
        listener: Listener,
        trusted_proxies: Vec<IpNet>,
        tasks: &Tasks,
        operations: Router,
    ) {
        let host = self.clone();
        let router = operations.merge(self.routes(None));
        let admission = Admission::new(http::MAX_CONNECTIONS, trusted_proxies);
        http::serve_admitted(listener, tasks, move |tcp, peer| {
            let dispatcher = host.backend.get().map(|backend| &backend.operations_port.dispatcher);
            let known = dispatcher.map(|dispatcher| dispatcher.known_logins.clone());
            let (slot, admitted) = admission.admit(tcp, peer, known.unwrap_or_default());
            (slot, host.clone().accept(admitted, router.clone()))
        });
    }

    async fn accept(
        self,
        admitted: Admitted,
        router: Router,
    ) -> Option<(Box<dyn IoStream>, Router)> {
        let (stream, mut connection) = admitted.open().await.ok()?;
        let mut stream = BufReader::new(stream);
        let received = timeout(FIRST_BYTE_TIMEOUT, stream.fill_buf()).await.ok()?.ok()?;
        let is_tls = received.first() == Some(&TLS_HANDSHAKE);
        let tls = self.backend.get().and_then(|backend| backend.tls.as_ref()).filter(|_| is_tls);
        let stream = handshake(Box::new(stream), tls, &mut connection).await.ok()?;
        // `Router::layer` would copy every route for each connection.
        let extensions = (Extension(http::ClientAddress(connection.peer)), Extension(connection));
        Some((stream, Router::new().fallback_service(extensions.layer(router))))
    }

    /// Connects the pages to the node. `dispatcher` serves the calls from the operations port.
    pub fn connect(
        &self,
        logins: Logins,
        tls: Option<&rustls::ServerConfig>,
        dispatcher: Arc<RpcDispatcher>,
        shutdown: Shutdown,
    ) {
        self.backend.get_or_init(|| Backend {
            logins: Arc::new(logins),
            tls: tls.map(|tls| tls_acceptor(tls, &[b"http/1.1"])),
            operations_port: ServerState { dispatcher, shutdown },
        });
    }

    /// Returns the pages for the web port that `web` serves, or else for the operations port.
    pub(crate) fn routes(&self, web: Option<ServerState>) -> Router {
        let backend = Arc::clone(&self.backend);
        let add_api = move |mut request: Request| {
            let connection = request.extensions().get::<Connection>().cloned();
            if let Some((backend, connection)) = backend.get().zip(connection) {
                let (port, server) = match &web {
                    Some(web) => (ConsolePort::Web, web),
                    None => (ConsolePort::Operations, &backend.operations_port),
                };
                request.extensions_mut().insert(ConsoleApi {
                    port,
                    requires_tls: backend.tls.is_some(),
                    server: server.clone(),
                    logins: Arc::clone(&backend.logins),
                    connection,
                });
            }
            std::future::ready(request)
        };
        self.pages.clone().layer(middleware::map_request(add_api))
    }
}

/// A console request's access to the node. It is an extension of the request, unless the node is
/// still starting.
#[derive(Clone)]
pub struct ConsoleApi {
    /// The port on which the request arrived.
    pub port: ConsolePort,
    /// Whether RPC uses TLS, so that the console must use it too.
    pub requires_tls: bool,
    server: ServerState,
    logins: Arc<Logins>,
    connection: Connection,
}

impl ConsoleApi {
    /// Returns the node's legal name.
    pub fn legal_name(&self) -> &X500Name {
        &self.server.dispatcher.legal_name
    }

    /// Returns whether the request arrived over TLS.
    pub fn is_tls(&self) -> bool {
        self.connection.is_tls
    }

    /// Verifies an RPC user's password, and returns the secret token of a new login session.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` for wrong credentials, and `TOO_MANY_ATTEMPTS` after repeated failures.
    pub async fn log_in(&self, user: &str, password: &str) -> RpcResult<String> {
        let caller = self.server.dispatcher.log_in(&self.connection, user, password).await?;
        self.logins.issue(&caller.user)
    }

    /// Returns whether users can log in through an OIDC provider.
    pub fn has_oidc_login(&self) -> bool {
        self.oidc().and_then(Oidc::code_flow).is_ok()
    }

    /// Returns the URL of the OIDC provider's login page, and a secret token that the browser must
    /// keep for [`Self::finish_oidc_login`]. `host` is the request's `Host` header.
    ///
    /// # Errors
    /// `NOT_READY` if the provider's endpoints cannot be fetched.
    pub async fn start_oidc_login(
        &self,
        host: &str,
        destination: String,
    ) -> RpcResult<(String, String)> {
        let (url, pending) = self.oidc()?.code_flow()?.start(host).await?;
        Ok((url, self.logins.issue_pending(pending, destination)?))
    }

    /// Completes an OIDC login that any instance has started, and writes the outcome to the audit
    /// log. Returns the login's destination and the secret token of a new session.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if a check fails, `PERMISSION_DENIED` for a user without a configured role,
    /// and `NOT_READY` if the provider is unavailable.
    pub async fn finish_oidc_login(
        &self,
        pending: &str,
        callback: OidcCallback,
    ) -> RpcResult<(String, String)> {
        let oidc = self.oidc()?;
        let log = |error: &RpcError| self.log_refusal(error);
        let pending = self.logins.verify_pending(pending).ok_or_else(|| {
            let message = "the login has expired, or was not started in this browser";
            RpcError::new(ErrorCode::Unauthenticated, message)
                .with_remedy("log in again, at an address in oidc.console.redirectUrls")
        });
        let pending = pending.inspect_err(log)?;
        let user =
            oidc.finish_login(&pending.login, callback, &self.connection).await.inspect_err(log)?;
        let caller = oidc.caller(&self.connection, &user, CONSOLE_INTERFACE);
        let token = self.logins.issue_oidc(user);
        log_call(&caller, "login", None, token.as_ref().err());
        Ok((pending.destination, token?))
    }

    /// Returns the URL of the OIDC provider's logout page, or `UNIMPLEMENTED` if it has none.
    pub async fn oidc_logout_url(&self) -> RpcResult<String> {
        self.oidc()?.code_flow()?.logout_url().await
    }

    /// Returns the user of the bearer token in an `authorization` header. Returns `None` if the
    /// header has none, or if this node does not accept bearer tokens. Fails like
    /// [`Self::finish_oidc_login`].
    pub async fn authenticate_bearer(
        &self,
        authorization: &[u8],
    ) -> RpcResult<Option<ConsoleUser>> {
        let dispatcher = &self.server.dispatcher;
        let verified = dispatcher.verify_bearer(&self.connection, authorization, CONSOLE_INTERFACE);
        let caller = verified.await.transpose().inspect_err(|error| self.log_refusal(error))?;
        Ok(caller.map(|caller| ConsoleUser {
            api: self.clone(),
            caller,
            claims: None,
            may_be_revoked: false,
        }))
    }

    /// Returns the user of a login session, or `None` if `token` is invalid, expired or revoked.
    pub async fn authenticate(&self, token: &str) -> Option<ConsoleUser> {
        let claims = self.logins.verify(token)?;
        let is_revoked = self.logins.is_revoked(&claims).await;
        if is_revoked == Some(true) {
            return None;
        }
        let caller = match claims.oidc_user() {
            Some(user) => self.oidc().ok()?.caller(&self.connection, &user, CONSOLE_INTERFACE),
            None => self.server.dispatcher.resume(&self.connection, &claims.user)?,
        };
        Some(ConsoleUser {
            caller,
            claims: Some(claims),
            may_be_revoked: is_revoked.is_none(),
            api: self.clone(),
        })
    }

    fn oidc(&self) -> RpcResult<&Oidc> {
        self.logins.oidc.as_deref().ok_or_else(login_not_configured)
    }

    fn log_refusal(&self, error: &RpcError) {
        log_failed_login(None, &self.connection, "/console", error);
    }
}

/// An RPC user who has logged in to the console. It is valid for one request.
#[derive(Clone)]
pub struct ConsoleUser {
    api: ConsoleApi,
    caller: Caller,
    /// The login session, or `None` for a bearer token.
    claims: Option<Claims>,
    /// Whether the database was unavailable when the session was checked.
    may_be_revoked: bool,
}

impl ConsoleUser {
    /// Returns the user's login name.
    pub fn name(&self) -> &str {
        &self.caller.user
    }

    /// Returns whether an OIDC provider has authenticated the user.
    pub fn is_oidc_user(&self) -> bool {
        self.name().starts_with(OIDC_USER_PREFIX)
    }

    /// Returns whether the user has a login session. The node cannot revoke a bearer token.
    pub fn can_log_out(&self) -> bool {
        self.claims.is_some()
    }

    /// Returns whether the user may call `method` with at least some arguments.
    pub fn may_call(&self, method: Method) -> bool {
        self.require(method).is_ok()
    }

    /// Like [`Self::may_call`], but returns the `PERMISSION_DENIED` error that a call would return.
    pub fn require(&self, method: Method) -> RpcResult<()> {
        self.caller.require_for_some_arguments(method)
    }

    /// Returns `PERMISSION_DENIED` unless the user may start flows of this class.
    pub fn require_start(&self, flow: &str) -> RpcResult<()> {
        self.caller.require_start(flow)
    }

    /// Returns the incarnation of the database, which a gRPC client receives when it connects. A
    /// flow start that may be repeated must carry it.
    pub fn incarnation(&self) -> u64 {
        self.api.server.dispatcher.incarnation()
    }

    /// Calls an RPC method as this user. During a database outage, only the diagnostic methods work,
    /// and the others return `NOT_READY`.
    pub async fn call<C: Call>(&self, request: C) -> RpcResult<C::Response> {
        let spec = C::METHOD.spec();
        if self.may_be_revoked && !(spec.always_available && spec.read_only) {
            let error = RpcError::new(ErrorCode::NotReady, "the database does not respond");
            return Err(error.with_remedy("see the overview for the node's health"));
        }
        let caller = self.api.server.dispatcher.traced(self.caller.clone());
        self.api.server.call(&caller, request).await
    }

    /// Revokes the login session on all instances. Fails if the database cannot be written.
    pub async fn log_out(&self) -> RpcResult<()> {
        let no_session = || RpcError::invalid("a bearer token has no login session");
        let claims = self.claims.as_ref().ok_or_else(no_session)?;
        let outcome = self.api.logins.revoke(claims).await;
        log_call(&self.caller, "logout", None, outcome.as_ref().err());
        outcome
    }
}
