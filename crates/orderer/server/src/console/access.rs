//! Authenticates the clients of an operations endpoint that also serves the console.
//!
//! The TLS handshake must accept certificates from both `Operations.TLS.ClientRootCAs` and
//! `Admin.TLS.ClientRootCAs`, so a successful handshake grants nothing. The client's chain is
//! validated against each list separately afterwards.
//!
//! A certificate that the admin endpoint accepts lets the console show ledger content, and grants
//! nothing else on the operations endpoint.

use std::sync::Arc;

use axum::extract::Request;
use axum::{Extension, Router};
use hyper::StatusCode;
use quorate_identity::mutual_tls::{ClientAuth, MAX_PEER_CERTIFICATES, ServerTls};
use quorate_identity::x509::{Certificate, ChainOptions, ExtendedUsage, Pool, build_chains};
use quorate_runtime::Tasks;
use quorate_runtime::listener::Listener;
use rustls_pki_types::CertificateDer;
use tower::ServiceExt as _;

use crate::transport::https::{self, ConnectionSecurity};

/// The sender of a request to the console.
#[derive(Debug, Clone)]
pub enum Client {
    /// The endpoint uses TLS, and the client has no accepted certificate. It may see nothing.
    Anonymous,
    /// The client may see the status, as at `/healthz/detailed`, but no ledger content.
    Monitor {
        /// Whether `Operations.TLS` is enabled. Without it, no client is an administrator.
        operations_tls: bool,
        /// Whether `Admin.TLS` requires client certificates. If not, no client is an administrator.
        admin_tls: bool,
    },
    /// The client may see the status and the ledgers.
    Administrator(Administrator),
}

/// Proof that a client presented a TLS certificate that the admin endpoint accepts.
#[derive(Debug, Clone)]
pub struct Administrator(Arc<Certificate>);

impl Administrator {
    /// Returns the subject of the administrator's certificate.
    pub fn subject(&self) -> &str {
        self.0.subject()
    }

    /// Returns the common name in the administrator's certificate. It may be empty.
    pub fn name(&self) -> &str {
        self.0.common_name()
    }
}

/// Serves `console` below `/console`, and `operations` at all other paths. `tls` and `admin` are the
/// TLS settings of the operations endpoint and of the admin endpoint.
pub(crate) fn serve(
    listener: Listener,
    tasks: &Tasks,
    tls: Option<ServerTls>,
    admin: Option<ServerTls>,
    operations: Router,
    console: Router,
) {
    let admin = admin.filter(|admin| admin.client_auth == ClientAuth::Required);
    let monitor = Client::Monitor { operations_tls: tls.is_some(), admin_tls: admin.is_some() };
    let Some(tls) = tls else {
        return https::serve(listener, tasks, None, dispatch(operations, console, monitor));
    };
    let handshake = handshake_settings(&tls, admin.as_ref());
    https::serve_tls(listener, tasks, handshake, move |chain| {
        let is_monitor = validate(&tls, chain).is_some();
        let client = match admin.as_ref().and_then(|admin| validate(admin, chain)) {
            Some(certificate) => Client::Administrator(Administrator(Arc::new(certificate))),
            None if is_monitor => monitor.clone(),
            None => Client::Anonymous,
        };
        let operations = if tls.client_auth == ClientAuth::Required && !is_monitor {
            // Without the console, this client's handshake would have failed.
            Router::new().fallback(async || StatusCode::UNAUTHORIZED)
        } else {
            operations.clone()
        };
        let security = ConnectionSecurity::Tls { has_client_certificate: is_monitor };
        dispatch(operations, console.clone(), client).layer(Extension(security))
    });
}

fn dispatch(operations: Router, console: Router, client: Client) -> Router {
    Router::new().fallback(move |mut request: Request| {
        let path = request.uri().path();
        if path != "/console" && !path.starts_with("/console/") {
            return operations.oneshot(request);
        }
        request.extensions_mut().insert(client);
        console.oneshot(request)
    })
}

/// Returns TLS settings that accept the clients of both endpoints.
fn handshake_settings(operations: &ServerTls, admin: Option<&ServerTls>) -> ServerTls {
    let mut tls = operations.clone();
    if let Some(admin) = admin {
        let roots = [tls.roots.certificates(), admin.roots.certificates()];
        tls.roots = Pool::from_iter(roots.concat()).into();
        tls.grace = tls.grace.max(admin.grace);
        if tls.client_auth == ClientAuth::None {
            // A health probe that has a certificate from an unrelated CA must still connect.
            tls.client_auth = ClientAuth::Requested;
        }
    }
    tls
}

/// Returns the client's certificate if `chain` is valid for an endpoint with the settings `tls`. The
/// handshake has already proved that the client has the private key.
fn validate(tls: &ServerTls, chain: &[CertificateDer<'_>]) -> Option<Certificate> {
    if chain.len() > MAX_PEER_CERTIFICATES {
        return None;
    }
    let mut chain = chain.iter().map(|der| Certificate::from_der(der).ok());
    let leaf = chain.next()??;
    let options = ChainOptions {
        roots: &Pool::from_iter(tls.roots.certificates()),
        intermediates: &Pool::from_iter(chain.flatten()),
        at: (tls.clock)(),
        grace: tls.grace,
        usage: ExtendedUsage::Client,
    };
    build_chains(&leaf, &options).is_ok().then_some(leaf)
}
