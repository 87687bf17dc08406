//! Negotiates TLS with a PostgreSQL server ("SSL Session Encryption" in the protocol's manual).
//!
//! The driver can do this too, but it reports an overloaded server as one without TLS. A node would
//! then exit instead of waiting.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use quorate_runtime::tasks::blocking;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;

use super::cork::CorkedSocket;
use super::{Stream, closed};
use crate::error::{DriverError, SqlResult};
use crate::options::{ClientCertificate, Tls};

/// The `SSLRequest` message: its length, and the code 80877103.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// The TLS settings of a database. Each new connection reads the files that they name.
#[derive(Clone)]
pub(crate) struct TlsSettings {
    mode: Tls,
    client: Option<ClientCertificate>,
    /// The system's CAs if the mode trusts them, and otherwise empty. They are read only once.
    system_roots: Arc<RootCertStore>,
}

impl TlsSettings {
    /// Returns an error if a file that the settings need is unusable.
    pub(crate) fn new(mode: Tls, client: Option<ClientCertificate>) -> SqlResult<Self> {
        let mut roots = RootCertStore::empty();
        if mode == (Tls::Verify { root: None }) {
            let found = rustls_native_certs::load_native_certs();
            roots.add_parsable_certificates(found.certs);
            if roots.is_empty() {
                let cause = found.errors.first().map(|error| format!(" ({error})"));
                return Err(DriverError::Settings(format!(
                    "this machine trusts no CAs{}; name the server's CA in sslrootcert, or \
                     install ca-certificates",
                    cause.unwrap_or_default()
                )));
            }
        }
        let settings = Self { mode, client, system_roots: Arc::new(roots) };
        settings.client_config()?;
        Ok(settings)
    }

    /// Returns the stream on which to log in to `host`.
    pub(super) async fn negotiate(
        &self,
        mut tcp: CorkedSocket,
        host: &str,
    ) -> SqlResult<Box<dyn Stream>> {
        if self.mode == Tls::Off {
            return Ok(Box::new(tcp));
        }
        tcp.write_all(&SSL_REQUEST).await?;
        // This read is unbuffered, so that an attacker cannot inject data before the handshake.
        match tcp.read_u8().await {
            Ok(b'S') => {}
            Ok(b'N') if self.mode == Tls::Prefer => return Ok(Box::new(tcp)),
            Ok(b'N') => {
                return Err(DriverError::Settings("the server does not support TLS".into()));
            }
            Ok(b'E') => {
                let reason = "the server rejected the connection; it may be overloaded";
                return Err(std::io::Error::other(reason).into());
            }
            Ok(_) => return Err(DriverError::Protocol("the server is not PostgreSQL".into())),
            Err(error) => {
                // A proxy without a server closes the connection.
                let kinds = [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset];
                return Err(if kinds.contains(&error.kind()) { closed() } else { error.into() });
            }
        }
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|_| DriverError::Settings(format!("{host} is not a host name")))?;
        let settings = self.clone();
        let config = blocking("reading the database's TLS files", move || settings.client_config());
        let config = config.await.map_err(std::io::Error::other)??;
        Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, tcp).await?))
    }

    fn client_config(&self) -> SqlResult<ClientConfig> {
        let provider = crypto::aws_lc_rs::default_provider();
        let algorithms = provider.signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions");
        let builder = match &self.mode {
            Tls::Verify { root: Some(file) } => builder.with_root_certificates(read_roots(file)?),
            Tls::Verify { root: None } => builder.with_root_certificates(self.system_roots.clone()),
            Tls::Off | Tls::Prefer | Tls::Require => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyServer(algorithms))),
        };
        let Some(ClientCertificate { certificate, key: key_file }) = &self.client else {
            return Ok(builder.with_no_client_auth());
        };
        let chain = read_certificates("sslcert", certificate)?;
        let key = PrivateKeyDer::from_pem_file(key_file)
            .map_err(|error| pem_error("sslkey", key_file, "unencrypted PRIVATE KEY", error))?;
        builder.with_client_auth_cert(chain, key).map_err(|error| {
            let file = key_file.display();
            DriverError::Settings(format!("sslkey {file} cannot be used with sslcert: {error}"))
        })
    }
}

fn read_roots(file: &Path) -> SqlResult<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates("sslrootcert", file)? {
        roots.add(certificate).map_err(|error| {
            DriverError::Settings(format!(
                "sslrootcert {} has an invalid CA: {error}",
                file.display()
            ))
        })?;
    }
    Ok(roots)
}

fn read_certificates(parameter: &str, file: &Path) -> SqlResult<Vec<CertificateDer<'static>>> {
    let unusable = |error: pem::Error| pem_error(parameter, file, "CERTIFICATE", error);
    let text = std::fs::read(file).map_err(|error| unusable(pem::Error::Io(error)))?;
    quorate_identity::pem::check(&text).map_err(|error| {
        DriverError::Settings(format!("{parameter} {}: {error}", file.display()))
    })?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let found = found.map_err(unusable)?;
    if found.is_empty() { Err(unusable(pem::Error::NoItemsFound)) } else { Ok(found) }
}

fn pem_error(parameter: &str, file: &Path, expected: &str, error: pem::Error) -> DriverError {
    let name = format!("{parameter} {}", file.display());
    let pem::Error::Io(error) = error else {
        let advice = "convert it with openssl";
        return DriverError::Settings(format!("{name} has no {expected} in PEM format; {advice}"));
    };
    let reason = format!("{name} cannot be read: {error}");
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::PermissionDenied => DriverError::Settings(reason),
        // A lack of file descriptors, for example, can end by itself.
        _ => std::io::Error::other(reason).into(),
    }
}

/// Accepts any certificate, for the modes that only encrypt.
#[derive(Debug)]
struct AnyServer(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
