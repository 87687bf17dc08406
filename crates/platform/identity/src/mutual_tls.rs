//! Fabric-style TLS, with certificates and keys in PEM files and root CA pools that can change at
//! run time.
//!
//! Certificates are validated by the rules of Go's library ([`crate::x509`]), because Fabric
//! components apply those rules. Every rejected certificate causes a `bad_certificate` alert,
//! because operators' scripts search the peer's log for that text. The actual reason is recorded
//! for the local log ([`HandshakeRejection`]), and [`failure_text`] describes a failed handshake
//! with Go's messages.
//!
//! Start with [`ServerTls`] and [`ClientTls`]. Each handshake gets its own configuration, which is
//! cheap to build. Changed roots therefore take effect immediately, and each rejection is
//! attributed to its handshake. Sessions are never resumed, because resumption would skip
//! certificate validation. Callers manage the sockets.

#![cfg(not(target_family = "wasm"))]

mod signature;
mod verify;

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DistinguishedName, ServerConfig,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime as TlsTime};
use zeroize::Zeroizing;

use crate::certificate::UnixTime;
use crate::handshake::impl_handshake_signature_checks;
use crate::pem;
use crate::tls::{Clock, PROTOCOL_VERSIONS, client_builder, server_builder};
use crate::x509::{Certificate, Pool};

pub use verify::{MAX_PEER_CERTIFICATES, ServerNameError};
use verify::{PeerCertificateError, Purpose};

/// The maximum number of certificates in one PEM text.
pub const MAX_PEM_CERTIFICATES: usize = 256;

const LAST_DAY_SECONDS: i64 = 24 * 60 * 60;

/// The reason why TLS certificates or keys cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MutualTlsError {
    /// The input cannot be parsed as the expected TLS certificate or private key.
    #[error("cannot parse the input as {expected}: {reason}")]
    Unreadable {
        /// A description of the expected content, such as `a private key`.
        expected: &'static str,
        /// The reason why the TLS certificate or private key could not be parsed.
        reason: String,
    },
    /// The private key does not match the certificate.
    #[error(
        "the private key does not match the certificate; configure a matching key and \
         certificate"
    )]
    KeyMismatch,
    /// A replacement for a certificate is outside its validity period.
    #[error(
        "the new certificate has expired or is not yet valid; check it and this machine's clock"
    )]
    NotCurrent,
    /// A replacement lacks an intermediate CA that it needs and that the previous chain had.
    #[error(
        "the new chain lacks the intermediate CA '{0}', which the previous one had; append its \
         certificate, or restart if all clients trust it directly"
    )]
    ChainShortened(String),
}

fn unreadable(expected: &'static str, reason: impl fmt::Display) -> MutualTlsError {
    let reason = reason.to_string();
    MutualTlsError::Unreadable { expected, reason }
}

/// A replaceable certificate chain and its private key. Clones share them, and a replacement applies
/// to all later handshakes.
#[derive(Clone)]
pub struct Credentials {
    certified: Arc<RwLock<Arc<CertifiedKey>>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl Credentials {
    /// Parses a PEM certificate chain, leaf first, and a PEM private key in PKCS#8, SEC1 or PKCS#1
    /// format.
    ///
    /// # Errors
    /// Returns an error if either input cannot be parsed, or if the key does not match the leaf
    /// certificate.
    pub fn from_pem(certificates: &[u8], key: &[u8]) -> Result<Self, MutualTlsError> {
        let chain = parse_pem_certificates(certificates)?;
        let key = parse_pem_key(key)?;
        let leaf =
            Certificate::from_der(&chain[0]).map_err(|error| unreadable("a certificate", error))?;
        if key.public_key().as_deref() != Some(leaf.public_key().spki_der()) {
            return Err(MutualTlsError::KeyMismatch);
        }
        Ok(Self::new(CertifiedKey::new(chain, key)))
    }

    pub(crate) fn new(certified: CertifiedKey) -> Self {
        Self { certified: Arc::new(RwLock::new(Arc::new(certified))) }
    }

    /// Presents the certificate of `renewed` from now on. Open connections are not affected.
    ///
    /// # Errors
    /// Changes nothing, and returns [`MutualTlsError::NotCurrent`] if it is not valid at `now`, or
    /// [`MutualTlsError::ChainShortened`] if its chain ends early, as in a file that was truncated
    /// between two certificates. That is accepted in the last day of the current certificate, because
    /// a CA may also shorten its chain on purpose.
    pub fn replace(&self, renewed: &Self, now: UnixTime) -> Result<(), MutualTlsError> {
        if let Ok(leaf) = Certificate::from_der(&renewed.certificate())
            && (now < leaf.not_before() || now > leaf.not_after())
        {
            return Err(MutualTlsError::NotCurrent);
        }
        let renewed = renewed.current();
        if self.expires_at().is_some_and(|expiry| expiry.0 - now.0 > LAST_DAY_SECONDS)
            && let Some(missing) = dropped_intermediate(&self.current().cert, &renewed.cert)
        {
            return Err(MutualTlsError::ChainShortened(missing.subject().to_owned()));
        }
        *self.certified.write().unwrap_or_else(PoisonError::into_inner) = renewed;
        Ok(())
    }

    /// Returns the DER encoding of the leaf certificate.
    #[must_use]
    pub fn certificate(&self) -> Vec<u8> {
        self.current().cert.first().map_or_else(Vec::new, |der| der.to_vec())
    }

    /// Returns the last second at which the leaf certificate is valid, if Go could parse it.
    #[must_use]
    pub fn expires_at(&self) -> Option<UnixTime> {
        Certificate::from_der(&self.certificate()).ok().map(|leaf| leaf.not_after())
    }

    fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.certified.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn resolver(&self) -> Arc<Self> {
        Arc::new(self.clone())
    }
}

/// Returns a CA of the `previous` chain that is an issuer in the `renewed` one, but is missing from it.
/// Clients must have a root anyway, so it may be omitted.
fn dropped_intermediate(
    previous: &[CertificateDer<'_>],
    renewed: &[CertificateDer<'_>],
) -> Option<Certificate> {
    let parse = |der: &CertificateDer<'_>| Certificate::from_der(der).ok();
    let renewed = Vec::from_iter(renewed.iter().filter_map(parse));
    previous.iter().skip(1).filter_map(parse).find(|ca| {
        let name = ca.raw_subject();
        name != ca.raw_issuer()
            && renewed.iter().any(|it| it.raw_issuer() == name)
            && renewed.iter().all(|it| it.raw_subject() != name)
    })
}

impl ResolvesServerCert for Credentials {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for Credentials {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Parses the first private key in a PEM text. As in Go, the label need not match the format.
fn parse_pem_key(text: &[u8]) -> Result<Arc<dyn SigningKey>, MutualTlsError> {
    let error = |reason| unreadable("a private key", reason);
    let block = pem::all(text)
        .find(|block| block.label.ends_with("PRIVATE KEY"))
        .ok_or_else(|| error("the input contains no PRIVATE KEY PEM block"))?;
    let der = Zeroizing::new(block.bytes);
    let formats = [
        PrivateKeyDer::Pkcs8(der[..].into()),
        PrivateKeyDer::Sec1(der[..].into()),
        PrivateKeyDer::Pkcs1(der[..].into()),
    ];
    let key = formats
        .iter()
        .find_map(|key| rustls::crypto::aws_lc_rs::sign::any_supported_type(key).ok());
    key.ok_or_else(|| {
        error("expected an unencrypted P-256, P-384, P-521, Ed25519 or RSA (2048 to 8192 bits) key")
    })
}

/// Parses all certificates in a PEM text, skipping blocks of other types. Rejects malformed blocks.
fn parse_pem_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, MutualTlsError> {
    pem::check(pem).map_err(|error| unreadable("certificates", error))?;
    let mut found = Vec::new();
    for block in pem::all(pem).filter(|block| block.label == "CERTIFICATE") {
        if found.len() == MAX_PEM_CERTIFICATES {
            let reason =
                format!("the input contains more than {MAX_PEM_CERTIFICATES} certificates");
            return Err(unreadable("certificates", reason));
        }
        found.push(block.bytes.into());
    }
    if found.is_empty() {
        let reason = "the input contains no CERTIFICATE PEM block";
        return Err(unreadable("certificates", reason));
    }
    Ok(found)
}

/// A replaceable pool of trusted CA certificates. Clones share the pool, and a replacement applies
/// to all later handshakes.
#[derive(Debug, Clone, Default)]
pub struct Roots {
    pool: Arc<RwLock<Arc<Pool>>>,
}

impl Roots {
    /// Creates a pool of all certificates in the given PEM texts.
    ///
    /// # Errors
    /// Returns an error if a text contains a malformed PEM block or no valid certificate.
    pub fn from_pem<'a>(pems: impl IntoIterator<Item = &'a [u8]>) -> Result<Self, MutualTlsError> {
        let roots = Self::default();
        roots.replace(pems)?;
        Ok(roots)
    }

    /// Returns the CA certificates that are currently trusted.
    #[must_use]
    pub fn certificates(&self) -> Vec<Certificate> {
        self.current().certificates().to_vec()
    }

    /// Replaces the trusted certificates with those in the given PEM texts. On error, the previous
    /// certificates stay in effect.
    ///
    /// # Errors
    /// Returns an error if a text contains a malformed PEM block or no valid certificate.
    pub fn replace<'a>(
        &self,
        pems: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<(), MutualTlsError> {
        let mut pool = Pool::default();
        for pem in pems {
            // Go skips the certificates of a bundle that it cannot parse.
            let ders = parse_pem_certificates(pem)?;
            let parsed: Vec<_> = ders.iter().map(|der| Certificate::from_der(der)).collect();
            if let Some(Err(error)) = parsed.first()
                && parsed.iter().all(Result::is_err)
            {
                return Err(unreadable("a CA certificate", error));
            }
            for certificate in parsed.into_iter().flatten() {
                pool.add(certificate);
            }
        }
        self.set(pool);
        Ok(())
    }

    /// Replaces the trusted CA certificates with those in `pool`, for all later TLS handshakes.
    pub fn set(&self, pool: Pool) {
        *self.pool.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(pool);
    }

    fn current(&self) -> Arc<Pool> {
        Arc::clone(&self.pool.read().unwrap_or_else(PoisonError::into_inner))
    }
}

impl From<Pool> for Roots {
    fn from(pool: Pool) -> Self {
        let roots = Self::default();
        roots.set(pool);
        roots
    }
}

/// Whether a TLS server requests and validates client certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// The server does not request a client certificate.
    None,
    /// The server requests a client certificate. A client that presents one must prove possession
    /// of its key, but the certificate chain is not validated. Fabric's gRPC servers use this mode
    /// and identify orderers by their public key.
    Requested,
    /// The server requests a client certificate and validates it if the client presents one.
    Optional,
    /// The client must present a valid certificate.
    Required,
}

/// Records why the local side of one TLS handshake rejected the peer's certificate, using Go's
/// error messages. See [`ServerTls::handshake_config`].
#[derive(Debug, Clone, Default)]
pub struct HandshakeRejection(Arc<Mutex<Option<String>>>);

impl HandshakeRejection {
    /// Returns the reason why the peer's certificate was rejected, or `None` if it was not
    /// rejected.
    #[must_use]
    pub fn reason(&self) -> Option<String> {
        let reason = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reason.clone()
    }

    /// Records the rejection reason and returns the rustls error that causes a `bad_certificate`
    /// alert.
    fn record(&self, reason: &PeerCertificateError) -> rustls::Error {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason.to_string());
        rustls::Error::InvalidCertificate(CertificateError::BadEncoding)
    }
}

/// The TLS settings of a server.
#[derive(Clone)]
pub struct ServerTls {
    /// The server's certificate chain and private key.
    pub credentials: Credentials,
    /// The CAs that are trusted to issue client certificates.
    pub roots: Roots,
    /// Whether client certificates are requested and validated.
    pub client_auth: ClientAuth,
    /// The clock against which certificate validity is checked.
    pub clock: Clock,
    /// How long a certificate is still accepted after it expires (Fabric's
    /// `TLSHandshakeTimeShift`). Fabric sets the clock back instead, which also rejects the new
    /// certificates that replace the expired ones.
    pub grace: Duration,
    /// The ALPN protocols that the server supports, such as `h2`. If the list is empty, none is
    /// negotiated.
    pub alpn: Vec<Vec<u8>>,
}

impl ServerTls {
    /// Returns a server configuration for one handshake, and a handle that records why the client's
    /// certificate was rejected.
    #[must_use]
    pub fn handshake_config(&self) -> (Arc<ServerConfig>, HandshakeRejection) {
        let rejection = HandshakeRejection::default();
        let builder = server_builder(PROTOCOL_VERSIONS, self.clock.clone());
        let builder = match self.client_auth {
            ClientAuth::None => builder.with_no_client_auth(),
            auth => builder.with_client_cert_verifier(Arc::new(Verifier {
                roots: self.roots.clone(),
                mandatory: auth == ClientAuth::Required,
                verifies_chain: auth != ClientAuth::Requested,
                grace: self.grace,
                pinned: Vec::new(),
                rejection: rejection.clone(),
            })),
        };
        let mut config = builder.with_cert_resolver(self.credentials.resolver());
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols.clone_from(&self.alpn);
        (Arc::new(config), rejection)
    }

    /// Returns a server configuration for any number of handshakes. It follows changes to the
    /// trusted roots, but does not report rejection reasons.
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        self.handshake_config().0
    }
}

/// The TLS settings of a client.
#[derive(Clone)]
pub struct ClientTls {
    /// The certificate chain and private key that the client presents if the server requests a
    /// certificate.
    pub credentials: Option<Credentials>,
    /// The CAs that are trusted to issue server certificates.
    pub roots: Roots,
    /// The clock against which certificate validity is checked.
    pub clock: Clock,
    /// How long a certificate is still accepted after it expires (Fabric's
    /// `TLSHandshakeTimeShift`). Fabric sets the clock back instead, which also rejects the new
    /// certificates that replace the expired ones.
    pub grace: Duration,
    /// The ALPN protocols that the client offers, such as `h2`. May be empty.
    pub alpn: Vec<Vec<u8>>,
}

impl ClientTls {
    /// Returns a client configuration for one handshake, and a handle that records why the server's
    /// certificate was rejected. If `pinned` is not empty, the server's public key must also be one
    /// of the pinned keys (see [`public_key`]).
    #[must_use]
    pub fn handshake_config(&self, pinned: &[Vec<u8>]) -> (Arc<ClientConfig>, HandshakeRejection) {
        let rejection = HandshakeRejection::default();
        let verifier = Verifier {
            roots: self.roots.clone(),
            mandatory: true,
            verifies_chain: true,
            grace: self.grace,
            pinned: pinned.to_vec(),
            rejection: rejection.clone(),
        };
        let builder = client_builder(PROTOCOL_VERSIONS, self.clock.clone(), verifier);
        let mut config = match &self.credentials {
            Some(credentials) => builder.with_client_cert_resolver(credentials.resolver()),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        config.alpn_protocols.clone_from(&self.alpn);
        (Arc::new(config), rejection)
    }
}

/// The fields of a peer's certificate that callers need after a successful handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateSummary {
    /// The DER-encoded SubjectPublicKeyInfo, by which orderers are identified.
    pub public_key: Vec<u8>,
    /// The subject's common name, or an empty string if it has none.
    pub common_name: String,
    /// The last second at which the certificate is valid.
    pub not_after: UnixTime,
}

impl CertificateSummary {
    /// Parses a certificate given as PEM (the first certificate block) or DER, without verifying
    /// it.
    ///
    /// # Errors
    /// Returns an error if the input is not a certificate.
    pub fn parse(certificate: &[u8]) -> Result<Self, MutualTlsError> {
        let parsed = Certificate::from_der(certificate).or_else(|error| {
            pem::all(certificate)
                .find_map(|block| Certificate::from_der(&block.bytes).ok())
                .ok_or_else(|| unreadable("a certificate", error))
        })?;
        Ok(Self {
            public_key: parsed.public_key().spki_der().to_vec(),
            common_name: parsed.common_name().to_owned(),
            not_after: parsed.not_after(),
        })
    }
}

/// Returns the DER-encoded SubjectPublicKeyInfo of a PEM or DER certificate. Orderers are
/// identified by this value.
///
/// # Errors
/// Returns an error if the input is not a certificate.
pub fn public_key(certificate: &[u8]) -> Result<Vec<u8>, MutualTlsError> {
    CertificateSummary::parse(certificate).map(|summary| summary.public_key)
}

/// Checks that a server certificate is valid for `host`, which is a DNS name or an IP address.
///
/// # Errors
/// Returns an error if the certificate does not cover `host`.
pub fn check_server_name(certificate: &Certificate, host: &str) -> Result<(), ServerNameError> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(host)
        .map_err(|error| ServerNameError::InvalidHost(host.to_owned(), error))?;
    verify::check_name(certificate, &name)
}

/// Describes a failed TLS handshake with Go's error messages, which operators know from Fabric's
/// logs.
#[must_use]
pub fn failure_text(error: &io::Error, rejection: &HandshakeRejection) -> String {
    if let Some(reason) = rejection.reason() {
        return format!("tls: failed to verify certificate: {reason}");
    }
    let Some(error) = error.get_ref().and_then(|cause| cause.downcast_ref()) else {
        return match error.kind() {
            io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
            io::ErrorKind::ConnectionReset => "read: connection reset by peer".to_owned(),
            _ => error.to_string(),
        };
    };
    match error {
        rustls::Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_text(*alert)),
        rustls::Error::NoCertificatesPresented => {
            "tls: client didn't provide a certificate".to_owned()
        }
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        other => format!("tls: {other}"),
    }
}

fn alert_text(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::CloseNotify => "close notify",
        AlertDescription::UnexpectedMessage => "unexpected message",
        AlertDescription::BadRecordMac => "bad record MAC",
        AlertDescription::RecordOverflow => "record overflow",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::IllegalParameter => "illegal parameter",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecodeError => "error decoding message",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InsufficientSecurity => "insufficient security level",
        AlertDescription::InternalError => "internal error",
        AlertDescription::UserCanceled => "user canceled",
        AlertDescription::NoRenegotiation => "no renegotiation",
        AlertDescription::MissingExtension => "missing extension",
        AlertDescription::UnsupportedExtension => "unsupported extension",
        AlertDescription::UnrecognisedName => "unrecognized name",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        other => return format!("alert({})", u8::from(other)),
    };
    text.to_owned()
}

/// The certificate verifier used by both clients and servers.
#[derive(Debug)]
struct Verifier {
    roots: Roots,
    mandatory: bool,
    verifies_chain: bool,
    grace: Duration,
    pinned: Vec<Vec<u8>>,
    rejection: HandshakeRejection,
}

impl Verifier {
    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose<'_>,
        now: TlsTime,
    ) -> Result<(), rustls::Error> {
        let now = UnixTime(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
        let roots = self.roots.current();
        verify::verify_peer(&roots, leaf, intermediates, purpose, now, self.grace)
            .and_then(|()| self.check_pin(leaf))
            .map_err(|reason| self.rejection.record(&reason))
    }

    fn check_pin(&self, leaf: &CertificateDer<'_>) -> Result<(), PeerCertificateError> {
        if self.pinned.is_empty() {
            return Ok(());
        }
        let leaf = Certificate::from_der(leaf)?;
        let key = leaf.public_key().spki_der();
        if self.pinned.iter().any(|pinned| pinned == key) {
            return Ok(());
        }
        Err(PeerCertificateError::NotPinned)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: TlsTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_chain(end_entity, intermediates, Purpose::Server(server_name), now)
            .map(|()| ServerCertVerified::assertion())
    }

    impl_handshake_signature_checks!(signature);
}

impl ClientCertVerifier for Verifier {
    /// Sends no list of acceptable CAs in the TLS certificate request, because clients would
    /// withhold certificates from other CAs, and the trusted roots can change.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: TlsTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        if !self.verifies_chain {
            return match Certificate::from_der(end_entity) {
                Ok(_) => Ok(ClientCertVerified::assertion()),
                Err(error) => Err(self.rejection.record(&error.into())),
            };
        }
        self.verify_chain(end_entity, intermediates, Purpose::Client, now)
            .map(|()| ClientCertVerified::assertion())
    }

    impl_handshake_signature_checks!(signature);
}
