//! Mutual TLS between nodes, which verifies legal names instead of host names.
//!
//! Both sides present a certificate with the TLS role and validate the other's path with
//! [`crate::validate_path`]. The client also checks that the server is one of the expected
//! parties. It sends a hash of the expected name as SNI ([`server_name`]), so one address can serve
//! several names. Certificates contain no host names, because addresses change and load balancers
//! may sit in between.
//!
//! Start with [`TlsParty`], or with [`tls_server_config`] and [`tls_client_config`] for a node.
//! Sessions are never resumed, because resumption would skip path validation and connections
//! between nodes are long-lived. The configurations select the `aws-lc-rs` provider explicitly and
//! need no process-wide default. Callers manage the sockets. [`crate::rpc_tls`] implements TLS for
//! RPC clients, which have no legal names.

#![cfg(not(target_family = "wasm"))]

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WantsClientCert};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::{
    CertificateError as TlsCertificateError, ClientConfig, ConfigBuilder, DistinguishedName,
    OtherError, ServerConfig, SupportedProtocolVersion, WantsVerifier,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime as TlsTime};

use crate::certificate::{CertRole, CertificateError, CertificatePath, UnixTime};
use crate::handshake::{impl_handshake_signature_checks, provider};
use crate::identity::Identity;
use crate::name::X500Name;
use crate::node_keys::NodeKeys;
use crate::path::PathError;
use crate::trust::{TrustStore, validate_path};

/// A function that returns the current time, for validating certificates during TLS handshakes.
pub type Clock = Arc<dyn Fn() -> UnixTime + Send + Sync>;

/// The reason why a TLS peer was rejected. `rustls` wraps it in [`OtherError`], and
/// [`peer_rejection`] extracts it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// The peer presented no certificate.
    #[error(
        "the peer presented no certificate; connections between nodes require a certificate \
         with the TLS role"
    )]
    NoCertificate,
    /// A certificate of the TLS peer is invalid, or the peer sent too many. This variant and `Path`
    /// display the inner error's message directly, because `rustls` does not display error sources.
    #[error(transparent)]
    Certificate(CertificateError),
    /// The peer's certificate path failed validation.
    #[error(transparent)]
    Path(PathError),
    /// The legal name in the TLS peer's certificate is not one that the client expected to reach.
    #[error("the peer is {found}, but {} was expected; check the address", names(.expected))]
    UnexpectedName {
        /// The legal name of the peer that responded.
        found: X500Name,
        /// The legal names that would have been accepted.
        expected: Vec<X500Name>,
    },
    /// The peer's certificate does not have Corda's TLS certificate role.
    #[error("the peer {name} presented a certificate that does not have the TLS role")]
    NotTls {
        /// The subject of the peer's certificate.
        name: X500Name,
    },
}

fn names(names: &[X500Name]) -> String {
    let quoted: Vec<_> = names.iter().map(|name| format!("\"{name}\"")).collect();
    quoted.join(" or ")
}

/// Returns the server name (SNI) that a client must send to connect to the party `name`. It is a
/// host name derived from the hash of the legal name.
#[must_use]
pub fn server_name(name: &X500Name) -> ServerName<'static> {
    ServerName::try_from(name.sni_hash())
        .expect("hexadecimal digits followed by a domain are a valid host name")
}

/// One endpoint of a mutual TLS connection: the identity that it presents and the roots that it
/// trusts.
///
/// A node builds its `TlsParty` from its keys. Other processes have their own key and a root that
/// only a few processes share.
#[derive(Debug, Clone)]
pub struct TlsParty {
    credentials: Arc<SharedCredentials>,
    served_names: Vec<X500Name>,
}

impl TlsParty {
    /// Creates a TLS endpoint that presents `identity` for any requested server name and validates
    /// peers with `trust`.
    #[must_use]
    pub fn new(identity: Identity, trust: TrustStore) -> Self {
        let credentials = Arc::new(SharedCredentials(Credentials::new(identity, trust).into()));
        Self { credentials, served_names: Vec::new() }
    }

    /// Creates a node's TLS endpoint from its TLS key, its trust store and the legal
    /// names under which peers may address it.
    #[must_use]
    pub fn from_node_keys(keys: &NodeKeys) -> Self {
        Self::new(keys.tls().clone(), keys.trust().clone()).with_served_names(keys.served_names())
    }

    /// Makes the TLS server reject clients whose server name indication requests a name that is not
    /// in `names`. An empty list allows all names.
    #[must_use]
    pub fn with_served_names(mut self, names: Vec<X500Name>) -> Self {
        self.served_names = names;
        self
    }

    /// Returns the identity that this endpoint presents.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.credentials.current().identity.clone()
    }

    /// Uses `identity` and `trust` in all later handshakes, also those of clones and of existing
    /// configurations.
    pub fn replace(&self, identity: Identity, trust: TrustStore) {
        *self.credentials.current() = Credentials::new(identity, trust);
    }

    /// Returns the roots and CRLs with which this endpoint validates peers.
    #[must_use]
    pub fn trust(&self) -> TrustStore {
        self.credentials.current().trust.clone()
    }

    /// Returns the legal names that clients may request by SNI. An empty list allows any name.
    #[must_use]
    pub fn served_names(&self) -> &[X500Name] {
        &self.served_names
    }

    /// Builds the TLS configuration for a listener, which requires a client certificate.
    #[must_use]
    pub fn server_config(&self, clock: Clock) -> Arc<ServerConfig> {
        let verifier =
            Arc::new(PathVerifier { own: Arc::clone(&self.credentials), expected: None });
        let resolver = Arc::new(SniResolver {
            hosts: self.served_names.iter().map(X500Name::sni_hash).collect(),
            credentials: Arc::clone(&self.credentials),
        });
        let mut config = server_builder(PROTOCOL_VERSIONS, clock)
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(resolver);
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    /// Builds the TLS configuration for connecting to a party with any of the names in `expected`.
    /// If `expected` is `None`, any party certified under the trusted root is accepted. Connect
    /// with the [`server_name`] of the target party.
    #[must_use]
    pub fn client_config(&self, expected: Option<&[X500Name]>, clock: Clock) -> Arc<ClientConfig> {
        let verifier = PathVerifier {
            own: Arc::clone(&self.credentials),
            expected: expected.map(<[X500Name]>::to_vec),
        };
        let mut config = client_builder(PROTOCOL_VERSIONS, clock, verifier)
            .with_client_cert_resolver(self.credentials.clone());
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }
}

#[derive(Debug)]
struct Credentials {
    identity: Identity,
    /// `identity` in the form for handshakes.
    certified: Arc<CertifiedKey>,
    trust: TrustStore,
}

impl Credentials {
    fn new(identity: Identity, trust: TrustStore) -> Self {
        Self { certified: Arc::new(certified_key(&identity)), identity, trust }
    }
}

/// The replaceable credentials of a [`TlsParty`].
#[derive(Debug)]
struct SharedCredentials(std::sync::Mutex<Credentials>);

impl SharedCredentials {
    fn current(&self) -> std::sync::MutexGuard<'_, Credentials> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl rustls::client::ResolvesClientCert for SharedCredentials {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current().certified))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Validates a peer's certificates (DER, leaf first), and returns the peer's legal name.
fn validate_peer_path(
    trust: &TrustStore,
    certificates: &[impl AsRef<[u8]>],
    now: UnixTime,
) -> Result<X500Name, PeerError> {
    if certificates.is_empty() {
        return Err(PeerError::NoCertificate);
    }
    let path = CertificatePath::from_ders(certificates).map_err(PeerError::Certificate)?;
    validate_path(&path, trust, now, CertRole::Tls).map_err(PeerError::Path)
}

/// Builds the TLS configuration of a node's listener: TLS 1.3 and 1.2, with a client certificate
/// required.
///
/// A client whose server name indication requests a name that the node does not serve is rejected.
/// A client that sends no server name receives the node's certificate.
#[must_use]
pub fn tls_server_config(keys: &NodeKeys, clock: Clock) -> Arc<ServerConfig> {
    TlsParty::from_node_keys(keys).server_config(clock)
}

/// Builds a node's TLS configuration for connecting to a party with any of the names in `expected`,
/// such as a node's own name and that of its notary service. Connect with the [`server_name`] of
/// the target party.
#[must_use]
pub fn tls_client_config(
    keys: &NodeKeys,
    expected: &[X500Name],
    clock: Clock,
) -> Arc<ClientConfig> {
    TlsParty::from_node_keys(keys).client_config(Some(expected), clock)
}

/// Returns the legal name of the peer of an established connection, given the certificates that it
/// presented.
///
/// This function only reads the name, because the handshake has already validated the certificates.
///
/// # Errors
/// Returns an error if there is no leaf certificate with the TLS role. This cannot happen after a
/// handshake with this module's configurations.
pub fn peer_name(certificates: &[CertificateDer<'_>]) -> Result<X500Name, PeerError> {
    let leaf = certificates.first().ok_or(PeerError::NoCertificate)?;
    let path = CertificatePath::from_ders(&[leaf]).map_err(PeerError::Certificate)?;
    let name = path.name().clone();
    if path.leaf().role() != Some(CertRole::Tls) {
        return Err(PeerError::NotTls { name });
    }
    Ok(name)
}

/// Returns the reason why the local side rejected the peer, if that is what made the handshake
/// fail.
#[must_use]
pub fn peer_rejection(error: &rustls::Error) -> Option<&PeerError> {
    match error {
        rustls::Error::InvalidCertificate(TlsCertificateError::Other(OtherError(cause))) => {
            cause.downcast_ref()
        }
        _ => None,
    }
}

pub(crate) const PROTOCOL_VERSIONS: &[&SupportedProtocolVersion] =
    &[&rustls::version::TLS13, &rustls::version::TLS12];

const PROVIDER_IS_COMPLETE: &str = "the provider supports TLS 1.3 and 1.2";

pub(crate) fn server_builder(
    versions: &[&'static SupportedProtocolVersion],
    clock: Clock,
) -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_details(provider(), Arc::new(ClockAdapter(clock)))
        .with_protocol_versions(versions)
        .expect(PROVIDER_IS_COMPLETE)
}

pub(crate) fn client_builder(
    versions: &[&'static SupportedProtocolVersion],
    clock: Clock,
    verifier: impl ServerCertVerifier + 'static,
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder_with_details(provider(), Arc::new(ClockAdapter(clock)))
        .with_protocol_versions(versions)
        .expect(PROVIDER_IS_COMPLETE)
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
}

struct ClockAdapter(Clock);

impl TimeProvider for ClockAdapter {
    fn current_time(&self) -> Option<TlsTime> {
        let seconds = u64::try_from((self.0)().0).ok()?;
        Some(TlsTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}

impl fmt::Debug for ClockAdapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

fn certified_key(identity: &Identity) -> CertifiedKey {
    let key = identity.key().for_tls();
    let path = identity.path().certificates();
    CertifiedKey::new(path.iter().map(|c| c.der().clone()).collect(), key)
}

/// Presents the server certificate only if the client's server name indication (SNI) is absent or
/// requests a legal name that this server serves.
#[derive(Debug)]
struct SniResolver {
    hosts: Vec<String>,
    credentials: Arc<SharedCredentials>,
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let serves = |name: &str| self.hosts.iter().any(|host| host.eq_ignore_ascii_case(name));
        let served = self.hosts.is_empty() || hello.server_name().is_none_or(serves);
        served.then(|| Arc::clone(&self.credentials.current().certified))
    }
}

/// The certificate verifier used by both TLS clients and servers. It requires a path with the TLS
/// role to the trusted root. On the client side it also checks the server's legal name.
#[derive(Debug)]
struct PathVerifier {
    own: Arc<SharedCredentials>,
    /// The legal names that the TLS peer may have. `None` accepts every member of the network.
    expected: Option<Vec<X500Name>>,
}

impl PathVerifier {
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: TlsTime,
    ) -> Result<(), rustls::Error> {
        let trust = self.own.current().trust.clone();
        let reject = |error: PeerError| {
            let cause = TlsCertificateError::Other(OtherError(Arc::new(error)));
            rustls::Error::InvalidCertificate(cause)
        };
        let ders: Vec<_> = std::iter::once(end_entity).chain(intermediates).collect();
        let now = UnixTime(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
        let found = validate_peer_path(&trust, &ders, now).map_err(reject)?;
        if let Some(expected) = &self.expected
            && !expected.contains(&found)
        {
            let expected = expected.clone();
            return Err(reject(PeerError::UnexpectedName { found, expected }));
        }
        Ok(())
    }
}

impl ServerCertVerifier for PathVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        // The server name is only a hash, so the legal name is compared instead.
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: TlsTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify(end_entity, intermediates, now)?;
        Ok(ServerCertVerified::assertion())
    }

    impl_handshake_signature_checks!();
}

impl ClientCertVerifier for PathVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: TlsTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify(end_entity, intermediates, now)?;
        Ok(ClientCertVerified::assertion())
    }

    impl_handshake_signature_checks!();
}
