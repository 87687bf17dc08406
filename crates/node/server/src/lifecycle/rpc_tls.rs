//! The certificate of the gRPC and HTTP servers, which follows its files.

use std::sync::Arc;

use quorate_identity::Clock;
use quorate_identity::mutual_tls::Credentials;
use quorate_identity::rpc_tls::{
    RpcIdentity, RpcTlsError, mutual_rpc_server_config, rpc_server_config,
};
use quorate_node_config::{RpcSettings, RpcTls};
use quorate_runtime::reload::WatchedFiles;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Metrics, Tasks};

use super::warnings::{Warning, Warnings};

/// The name of the certificate in warnings and metrics.
pub(crate) const PURPOSE: &str = "RPC TLS";

const RELOAD_REMEDY: &str =
    "Correct the files in `rpcSettings.ssl` before the next restart, which would use them.";

pub(crate) struct RpcServerTls {
    /// It presents `credentials`.
    pub(crate) config: Arc<rustls::ServerConfig>,
    pub(crate) credentials: Credentials,
    source: RpcTls,
    files: WatchedFiles,
    clock: Clock,
}

impl RpcServerTls {
    /// Reads the files, and blocks meanwhile. Returns `None` if TLS is off.
    pub(crate) fn load(settings: &RpcSettings, clock: Clock) -> Result<Option<Self>, RpcTlsError> {
        let Some(source) = settings.tls.clone() else { return Ok(None) };
        let files = match source.clone() {
            RpcTls::KeyStore { path, .. } => WatchedFiles::new([path]),
            RpcTls::Pem { certificate, key } => WatchedFiles::new([certificate, key]),
        };
        let credentials = read(&source)?;
        let config = match &settings.client_ca {
            Some(path) => {
                let is_required = settings.requires_client_certificate;
                mutual_rpc_server_config(&credentials, path, is_required, clock.clone())?
            }
            None => rpc_server_config(&credentials, &[b"h2"], clock.clone()),
        };
        Ok(Some(Self { config, credentials, source, files, clock }))
    }

    /// Replaces the certificate whenever its files change, until `tasks` stops. Raises a warning
    /// while they are unusable.
    pub(crate) fn follow_files(&self, metrics: &Metrics, warnings: &Warnings, tasks: &Tasks) {
        let credentials = self.credentials.clone();
        let clock = self.clock.clone();
        let source = self.source.clone();
        let metrics = metrics.clone();
        let warnings = warnings.clone();
        let reload = move || {
            credentials.replace(&read(&source)?, clock())?;
            if let Some(expiry) = credentials.expires_at() {
                metrics.set_certificate_expiry(PURPOSE, expiry.0);
            }
            Ok::<_, RpcTlsError>(())
        };
        self.files.clone().watch(tasks, "the RPC certificate", move || {
            let result = reload();
            warnings.set("rpc-certificate-reload", result.as_ref().err().map(reload_warning));
            result
        });
    }
}

fn reload_warning(error: &RpcTlsError) -> Warning {
    let cause = error_chain(error);
    let message = format!("This instance does not use its changed RPC certificate files: {cause}");
    Warning::new(message, RELOAD_REMEDY)
}

fn read(source: &RpcTls) -> Result<Credentials, RpcTlsError> {
    let identity = match source.clone() {
        RpcTls::KeyStore { path, password } => RpcIdentity::load(&path, password.expose())?,
        RpcTls::Pem { certificate, key } => RpcIdentity::load_files(&[certificate, key], "")?,
    };
    identity.credentials()
}
