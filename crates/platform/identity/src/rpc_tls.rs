//! TLS for RPC. The server presents a certificate, and the client logs in with a password. The
//! server can also require a client certificate.
//!
//! RPC clients have no legal names, and operators supply their own certificates, so the standard
//! Web PKI rules apply, with one addition. If the client's trust file contains the server's exact
//! certificate, that certificate is accepted for any host name, because pinning a certificate is
//! stricter than matching a name. The certificates from [`RpcIdentity::self_signed`] are meant to
//! be used this way.
//!
//! [`crate::tls`] implements TLS between nodes.

#![cfg(not(target_family = "wasm"))]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rcgen::{CertificateParams, DnType};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError as TlsCertificateError, ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime as TlsTime,
};
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use zeroize::Zeroizing;

use crate::certificate::UnixTime;
use crate::handshake::{impl_handshake_signature_checks, provider};
use crate::key_file::{self, KeyFileError};
use crate::key_store::{Entry, KeyStore, KeyStoreError};
use crate::mutual_tls::{Credentials, MutualTlsError};
use crate::pem;
use crate::tls::{Clock, PROTOCOL_VERSIONS, client_builder, server_builder};

/// The validity period of a generated RPC certificate, in days.
pub const RPC_CERTIFICATE_DAYS: i64 = 3_650;

/// The maximum number of certificates in an RPC client's PEM file of trusted certificates.
pub const MAX_TRUSTED_CERTIFICATES: usize = 64;

const ALIAS: &str = "rpcssl";

/// The reason why TLS for RPC cannot be configured.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RpcTlsError {
    /// A PEM text does not contain the expected certificate or private key.
    #[error("the PEM text contains no valid {expected}")]
    Pem {
        /// What the PEM text should have contained: `certificate` or `private key`.
        expected: &'static str,
    },
    /// A PEM text of certificates is truncated or damaged.
    #[error(transparent)]
    MalformedPem(#[from] pem::MalformedBlock),
    /// The private key is unsupported or does not match the certificate.
    #[error(
        "the private key is unsupported or does not match the certificate, or the certificate is \
         not of X.509 version 3"
    )]
    Key(#[source] rustls::Error),
    /// The RPC client's PEM file of trusted certificates contains too many certificates.
    #[error(
        "a trust file must contain 1 to {MAX_TRUSTED_CERTIFICATES} certificates, but this \
         file contains {count}"
    )]
    TrustCount {
        /// The number of certificates in the trust file.
        count: usize,
    },
    /// A certificate in the RPC client's trust file cannot be used as a trust anchor.
    #[error("certificate {position} of the trust file is not a valid trust anchor")]
    Trust {
        /// The position of the certificate in the trust file, starting at 1.
        position: usize,
        /// The reason why rustls rejected the certificate.
        source: rustls::Error,
    },
    /// A certificate verifier cannot be built from the trusted certificates.
    #[error("cannot build a certificate verifier from the trust file")]
    Verifier(#[source] VerifierBuilderError),
    /// A self-signed certificate cannot be generated, for example because a host name is invalid.
    #[error("cannot generate a certificate for the given host names")]
    Generate(#[source] rcgen::Error),
    /// The validity period of the certificate would be outside the supported date range.
    #[error("cannot generate a certificate: the time {0} is out of range")]
    Time(UnixTime),
    /// The RPC key store cannot be read or written.
    #[error("cannot access the RPC key store")]
    KeyStore(#[source] KeyStoreError),
    /// The RPC server's PKCS#12 or PEM files cannot be used.
    #[error("cannot load the RPC certificate and key")]
    KeyFile(#[from] KeyFileError),
    /// A running server cannot switch to a new certificate.
    #[error(transparent)]
    Replacement(#[from] MutualTlsError),
    /// The RPC server's files contain only certificates.
    #[error(
        "the RPC certificate has no private key; add the key to the file, or set \
         rpcSettings.ssl.certificatePath and keyPath"
    )]
    NoKey,
    /// The file with the CAs of client certificates cannot be read or used.
    #[error("cannot use {}; set clientCaPath to a PEM file of CA certificates", path.display())]
    ClientCa {
        /// The configured file.
        path: PathBuf,
        /// The I/O error, or the fault in the file's content.
        source: std::io::Error,
    },
}

/// The TLS certificate chain and private key of an RPC server or client.
pub struct RpcIdentity {
    /// The certificate chain, leaf first.
    certificates: Vec<CertificateDer<'static>>,
    /// The private key, in PKCS#8, PKCS#1 or SEC1 format.
    key: PrivateKeyDer<'static>,
}

impl RpcIdentity {
    /// Generates a P-256 key and a self-signed certificate for the given host names and IP
    /// addresses. Pass at least one.
    ///
    /// # Errors
    /// Returns [`RpcTlsError::Generate`] if a host name is invalid.
    pub fn self_signed(host_names: &[String], now: UnixTime) -> Result<Self, RpcTlsError> {
        let to_date_time = |time: UnixTime| {
            OffsetDateTime::from_unix_timestamp(time.0).map_err(|_| RpcTlsError::Time(time))
        };
        let mut params =
            CertificateParams::new(host_names.to_vec()).map_err(RpcTlsError::Generate)?;
        params.distinguished_name.push(DnType::CommonName, "Quorate RPC");
        params.not_before = to_date_time(now.plus_days(-crate::ca::BACKDATING_DAYS))?;
        params.not_after = to_date_time(now.plus_days(RPC_CERTIFICATE_DAYS))?;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(RpcTlsError::Generate)?;
        let certificate = params.self_signed(&key).map_err(RpcTlsError::Generate)?;
        Ok(Self {
            certificates: vec![certificate.der().clone()],
            key: PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der())),
        })
    }

    /// Parses an RPC server identity from a PEM certificate chain, leaf first, and a PEM private
    /// key.
    ///
    /// # Errors
    /// Returns an error if either text is malformed or does not have the expected content.
    pub fn from_pem(certificates: &[u8], key: &[u8]) -> Result<Self, RpcTlsError> {
        Ok(Self {
            certificates: certificates_from_pem(certificates)?,
            key: PrivateKeyDer::from_pem_slice(key)
                .map_err(|_| RpcTlsError::Pem { expected: "private key" })?,
        })
    }

    /// Writes the private key and the certificates to an encrypted key store.
    ///
    /// # Errors
    /// Returns [`RpcTlsError::KeyStore`] if the file cannot be written.
    pub fn save(&self, path: &Path, password: &str) -> Result<(), RpcTlsError> {
        let mut store = KeyStore::new();
        store.insert_key(
            ALIAS,
            Zeroizing::new(self.key.secret_der().to_vec()),
            self.certificates.iter().map(|c| c.to_vec()).collect(),
        );
        store.write(path, password).map_err(RpcTlsError::KeyStore)
    }

    /// Loads an RPC server identity from a key store written by [`RpcIdentity::save`], a PKCS#12
    /// file or a PEM file. The content determines the format.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, or lacks a private key with its certificate.
    pub fn load(path: &Path, password: &str) -> Result<Self, RpcTlsError> {
        let store = match KeyStore::read(path, password) {
            Err(KeyStoreError::UnknownFormat { .. }) => {
                return Self::load_files(&[path.to_owned()], password);
            }
            other => other.map_err(RpcTlsError::KeyStore)?,
        };
        Self::from_entry(store.entry(ALIAS).ok_or_else(|| {
            RpcTlsError::KeyStore(KeyStoreError::MissingEntry {
                path: path.to_owned(),
                alias: ALIAS.to_owned(),
            })
        })?)
    }

    /// Loads an RPC server identity from the combined content of PKCS#12 and PEM files.
    ///
    /// # Errors
    /// As for [`RpcIdentity::load`].
    pub fn load_files(files: &[PathBuf], password: &str) -> Result<Self, RpcTlsError> {
        Self::from_entry(&key_file::read(files, password, None)?)
    }

    fn from_entry(entry: &Entry) -> Result<Self, RpcTlsError> {
        let key = entry.private_key.as_ref().ok_or(RpcTlsError::NoKey)?;
        Ok(Self {
            key: PrivateKeyDer::try_from(key.to_vec()).map_err(|_| KeyFileError::UnsupportedKey)?,
            certificates: entry.certificates.iter().cloned().map(Into::into).collect(),
        })
    }

    /// Returns a copy of `config` that presents this identity as the client certificate.
    ///
    /// # Errors
    /// Returns [`RpcTlsError::Key`] if the key is unsupported or does not match the certificate.
    pub fn client_config(&self, config: &ClientConfig) -> Result<Arc<ClientConfig>, RpcTlsError> {
        let mut config = config.clone();
        config.client_auth_cert_resolver = self.credentials()?.resolver();
        Ok(Arc::new(config))
    }

    /// Returns this identity in the form in which a listener presents it.
    ///
    /// # Errors
    /// Returns [`RpcTlsError::Key`] if the key is unsupported or does not match the certificate.
    pub fn credentials(&self) -> Result<Credentials, RpcTlsError> {
        let key = any_supported_type(&self.key).map_err(RpcTlsError::Key)?;
        let certified = CertifiedKey::new(self.certificates.clone(), key);
        certified.keys_match().map_err(RpcTlsError::Key)?;
        Ok(Credentials::new(certified))
    }

    /// Encodes the server's certificates as PEM, for use in a client's trust file.
    #[must_use]
    pub fn certificates_pem(&self) -> String {
        let ders = self.certificates.iter();
        ders.map(|der| pem::encode("CERTIFICATE", der)).collect()
    }
}

impl std::fmt::Debug for RpcIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RpcIdentity")
            .field("certificates", &self.certificates.len())
            .finish_non_exhaustive()
    }
}

/// Builds the TLS configuration of an RPC listener. `protocols` are ALPN names, such as `h2`.
#[must_use]
pub fn rpc_server_config(
    credentials: &Credentials,
    protocols: &[&[u8]],
    clock: Clock,
) -> Arc<ServerConfig> {
    server_config(credentials, WebPkiClientVerifier::no_client_auth(), protocols, clock)
}

/// Builds the TLS configuration of an RPC listener that validates client certificates against the
/// PEM file `client_ca`. Unless `is_required`, a client may also present none.
///
/// # Errors
/// Returns [`RpcTlsError::ClientCa`] if the file is unusable.
pub fn mutual_rpc_server_config(
    credentials: &Credentials,
    client_ca: &Path,
    is_required: bool,
    clock: Clock,
) -> Result<Arc<ServerConfig>, RpcTlsError> {
    let unusable = |source| RpcTlsError::ClientCa { path: client_ca.to_owned(), source };
    let text = std::fs::read(client_ca).map_err(unusable)?;
    let roots = certificates_from_pem(&text).and_then(|trusted| root_store(&trusted));
    let roots = roots.map_err(std::io::Error::other).map_err(unusable)?;
    let mut verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    if !is_required {
        verifier = verifier.allow_unauthenticated();
    }
    Ok(server_config(credentials, verifier.build().map_err(RpcTlsError::Verifier)?, &[], clock))
}

fn server_config(
    credentials: &Credentials,
    clients: Arc<dyn ClientCertVerifier>,
    protocols: &[&[u8]],
    clock: Clock,
) -> Arc<ServerConfig> {
    let mut config = server_builder(PROTOCOL_VERSIONS, clock)
        .with_client_cert_verifier(clients)
        .with_cert_resolver(credentials.resolver());
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    Arc::new(config)
}

/// Builds the TLS configuration of an RPC client. `trust_pem` contains the server's own certificate
/// or that of its CA.
///
/// # Errors
/// Returns an error if `trust_pem` contains no certificate, too many certificates or an unusable
/// one.
pub fn rpc_client_config(
    trust_pem: &[u8],
    protocols: &[&[u8]],
    clock: Clock,
) -> Result<Arc<ClientConfig>, RpcTlsError> {
    let trusted = certificates_from_pem(trust_pem)?;
    let roots = root_store(&trusted)?;
    let web_pki = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
        .build()
        .map_err(RpcTlsError::Verifier)?;
    let verifier = PinnedOrWebPkiVerifier { trusted, web_pki };
    let mut config = client_builder(PROTOCOL_VERSIONS, clock, verifier).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Ok(Arc::new(config))
}

fn root_store(trusted: &[CertificateDer<'static>]) -> Result<RootCertStore, RpcTlsError> {
    if trusted.len() > MAX_TRUSTED_CERTIFICATES {
        return Err(RpcTlsError::TrustCount { count: trusted.len() });
    }
    let mut roots = RootCertStore::empty();
    for (index, certificate) in trusted.iter().enumerate() {
        roots
            .add(certificate.clone())
            .map_err(|source| RpcTlsError::Trust { position: index + 1, source })?;
    }
    Ok(roots)
}

fn certificates_from_pem(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, RpcTlsError> {
    pem::check(text)?;
    let expected = "certificate";
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(RpcTlsError::Pem { expected }),
    }
}

/// Accepts a server certificate that is itself in the trust file and within its validity period.
/// Validates any other certificate by the Web PKI rules.
#[derive(Debug)]
struct PinnedOrWebPkiVerifier {
    trusted: Vec<CertificateDer<'static>>,
    web_pki: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for PinnedOrWebPkiVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: TlsTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if !self.trusted.contains(end_entity) {
            return self.web_pki.verify_server_cert(
                end_entity,
                intermediates,
                server_name,
                ocsp_response,
                now,
            );
        }
        let reject = |reason| Err(rustls::Error::InvalidCertificate(reason));
        let Ok((_, parsed)) = X509Certificate::from_der(end_entity) else {
            return reject(TlsCertificateError::BadEncoding);
        };
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if now < parsed.validity().not_before.timestamp() {
            return reject(TlsCertificateError::NotValidYet);
        }
        if now > parsed.validity().not_after.timestamp() {
            return reject(TlsCertificateError::Expired);
        }
        Ok(ServerCertVerified::assertion())
    }

    impl_handshake_signature_checks!();
}
