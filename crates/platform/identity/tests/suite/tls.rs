//! In-memory TLS handshakes between nodes, and between RPC clients and servers.

use std::sync::Arc;

use quorate_identity::PathError::{Expired, NotYetValid, UntrustedRoot};
use quorate_identity::rpc_tls::{RpcIdentity, rpc_client_config, rpc_server_config};
use quorate_identity::tls::peer_rejection;
use quorate_identity::{
    CertificateAuthority, Clock, NodeKeys, PeerError, SignatureScheme, UnixTime, X500Name,
    peer_name, server_name, tls_client_config, tls_server_config,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, ServerConfig, ServerConnection,
};
use rustls_pki_types::{CertificateDer, ServerName};

use crate::mutual_tls::deliver;

pub(crate) const NOW: UnixTime = UnixTime(1_800_000_000);

fn clock(now: UnixTime) -> Clock {
    Arc::new(move || now)
}

pub(crate) fn name(text: &str) -> X500Name {
    text.parse().expect("a legal name")
}

pub(crate) fn party_a() -> X500Name {
    name("O=PartyA, L=London, C=GB")
}

pub(crate) fn party_b() -> X500Name {
    name("O=PartyB, L=Osaka, C=JP")
}

pub(crate) fn keys(ca: &CertificateAuthority, name: &X500Name) -> NodeKeys {
    NodeKeys::generate(ca, name, SignatureScheme::Ed25519, NOW).expect("keys")
}

/// Returns the keys of PartyA and PartyB.
fn development_keys() -> (NodeKeys, NodeKeys) {
    let ca = CertificateAuthority::development();
    (keys(&ca, &party_a()), keys(&ca, &party_b()))
}

pub(crate) fn generate_ca(subject: &str, scheme: SignatureScheme) -> CertificateAuthority {
    CertificateAuthority::generate(&name(subject), scheme, NOW).expect("a CA")
}

/// Both connections after a successful handshake, or the error of the side that failed first.
#[derive(Debug)]
enum Outcome {
    Connected(Box<(ClientConnection, ServerConnection)>),
    ClientRejected(rustls::Error),
    ServerRejected(rustls::Error),
}

impl Outcome {
    fn client_rejection(&self) -> &PeerError {
        match self {
            Self::ClientRejected(error) => {
                peer_rejection(error).expect("the error comes from our verifier")
            }
            other => panic!("expected the client to reject the handshake: {other:?}"),
        }
    }

    fn server_rejection(&self) -> &PeerError {
        match self {
            Self::ServerRejected(error) => {
                peer_rejection(error).expect("the error comes from our verifier")
            }
            other => panic!("expected the server to reject the handshake: {other:?}"),
        }
    }
}

fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    host: ServerName<'static>,
) -> Outcome {
    let mut client = ClientConnection::new(client, host).expect("a client");
    let mut server = ServerConnection::new(server).expect("a server");
    // A handshake needs only a few flights, so ten rounds are enough.
    for _ in 0..10 {
        if let Err(error) = deliver(&mut client, &mut server) {
            return Outcome::ServerRejected(error);
        }
        if let Err(error) = deliver(&mut server, &mut client) {
            return Outcome::ClientRejected(error);
        }
        if !client.is_handshaking() && !server.is_handshaking() && !client.wants_write() {
            return Outcome::Connected(Box::new((client, server)));
        }
    }
    panic!("the handshake did not finish");
}

/// Connects to the node that owns `server`, with `requested` as the SNI name.
fn connect_to(client: &Arc<ClientConfig>, server: &NodeKeys, requested: &X500Name) -> Outcome {
    let server = tls_server_config(server, clock(NOW));
    handshake(client.clone(), server, server_name(requested))
}

/// PartyA connects to PartyB.
fn connect(client: &NodeKeys, server: &NodeKeys, now: UnixTime) -> Outcome {
    handshake(
        tls_client_config(client, &[party_b()], clock(now)),
        tls_server_config(server, clock(now)),
        server_name(&party_b()),
    )
}

#[test]
fn handshake_authenticates_both_names() {
    // Test CAs of both schemes: the certificate path may use Ed25519 while the TLS key is P-256.
    let cas = [
        CertificateAuthority::development(),
        generate_ca("O=Network, L=London, C=GB", SignatureScheme::EcdsaP256),
    ];
    for ca in cas {
        let a = keys(&ca, &party_a());
        let b = keys(&ca, &party_b());
        for _ in 0..2 {
            let Outcome::Connected(ends) = connect(&a, &b, NOW) else {
                panic!("the handshake was rejected");
            };
            let (client, server) = *ends;
            assert_eq!(client.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
            let seen = |certificates: Option<&[_]>| peer_name(certificates.expect("certificates"));
            assert_eq!(seen(client.peer_certificates()).expect("a name"), party_b());
            assert_eq!(seen(server.peer_certificates()).expect("a name"), party_a());
            // Sessions are never resumed, because resumption would skip path validation.
            assert_eq!(server.handshake_kind(), Some(rustls::HandshakeKind::Full));
        }
    }
}

#[test]
fn tls_1_2_works_too() {
    let (a, b) = development_keys();
    let mut old = rustls::ClientConfig::builder_with_details(
        Arc::new(rustls::crypto::aws_lc_rs::default_provider()),
        Arc::new(rustls::time_provider::DefaultTimeProvider),
    )
    .with_protocol_versions(&[&rustls::version::TLS12])
    .expect("TLS 1.2")
    .with_root_certificates(rustls::RootCertStore::empty())
    .with_no_client_auth();
    // Use our client certificate in a TLS 1.2 client.
    let ours = tls_client_config(&a, &[party_b()], clock(NOW));
    old.client_auth_cert_resolver = ours.client_auth_cert_resolver.clone();
    old.dangerous().set_certificate_verifier(Arc::new(AcceptAnyServer));
    let outcome = connect_to(&Arc::new(old), &b, &party_b());
    let Outcome::Connected(ends) = outcome else {
        panic!("the handshake was rejected: {outcome:?}");
    };
    assert_eq!(ends.1.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_2));
    let certificates = ends.1.peer_certificates().expect("certificates");
    assert_eq!(peer_name(certificates).expect("a name"), party_a());
}

#[test]
fn unexpected_server_name_is_rejected() {
    let (a, b) = development_keys();
    let requested = name("O=PartyC, L=Paris, C=FR");
    let client = tls_client_config(&a, std::slice::from_ref(&requested), clock(NOW));
    // The client expects PartyC but sends PartyB's SNI name, so PartyB presents its certificate.
    let outcome = connect_to(&client, &b, &party_b());
    match outcome.client_rejection() {
        PeerError::UnexpectedName { found, expected } => {
            assert_eq!(found, &party_b());
            assert_eq!(expected.len(), 1);
            assert_eq!(expected[0], requested);
        }
        other => panic!("{other}"),
    }
    // PartyB presents no certificate for an SNI name that it does not serve.
    let outcome = connect_to(&client, &b, &requested);
    assert!(matches!(outcome, Outcome::ServerRejected(_)), "{outcome:?}");
}

#[test]
fn a_notary_is_reached_under_its_service_name() {
    let ca = CertificateAuthority::development();
    let service = name("O=Notary Service, L=Zurich, C=CH");
    let identity = ca.service_identity(&service, SignatureScheme::Ed25519, NOW).expect("a service");
    let a = keys(&ca, &party_a());
    let b = keys(&ca, &party_b()).with_notary_service(identity);
    let expected = [party_b(), service.clone()];
    let client = tls_client_config(&a, &expected, clock(NOW));
    for requested in &expected {
        let outcome = connect_to(&client, &b, requested);
        assert!(matches!(outcome, Outcome::Connected(_)), "{outcome:?}");
    }
    // Without SNI the server presents its certificate, and the client validates the name.
    let outcome = handshake(
        client,
        tls_server_config(&b, clock(NOW)),
        ServerName::try_from("127.0.0.1").expect("an address"),
    );
    assert!(matches!(outcome, Outcome::Connected(_)), "{outcome:?}");
}

#[test]
fn foreign_root_is_rejected_by_both_sides() {
    let ours = CertificateAuthority::development();
    let theirs = generate_ca("O=Other Network, L=London, C=GB", SignatureScheme::Ed25519);
    let a = keys(&ours, &party_a());
    let b = keys(&theirs, &party_b());
    let outcome = connect(&a, &b, NOW);
    let error = outcome.client_rejection();
    assert!(matches!(error, PeerError::Path(UntrustedRoot { .. })));
    // If the client skips validation, the server rejects the connection.
    let insecure = insecure_client(Some(&a));
    let outcome = connect_to(&insecure, &b, &party_b());
    let error = outcome.server_rejection();
    assert!(matches!(error, PeerError::Path(UntrustedRoot { .. })));
}

#[test]
fn validity_period_is_enforced() {
    let (a, b) = development_keys();
    let outcome = connect(&a, &b, NOW.plus_days(4_000));
    let error = outcome.client_rejection();
    assert!(matches!(error, PeerError::Path(Expired { .. })));
    let outcome = connect(&a, &b, NOW.plus_days(-3));
    let error = outcome.client_rejection();
    assert!(matches!(error, PeerError::Path(NotYetValid { .. })));
    // The server validates against its own clock.
    let outcome = handshake(
        tls_client_config(&a, &[party_b()], clock(NOW)),
        tls_server_config(&b, clock(NOW.plus_days(4_000))),
        server_name(&party_b()),
    );
    let error = outcome.server_rejection();
    assert!(matches!(error, PeerError::Path(Expired { .. })));
}

#[test]
fn client_without_tls_certificate_is_rejected() {
    let (a, b) = development_keys();
    let outcome = connect_to(&insecure_client(None), &b, &party_b());
    assert!(
        matches!(outcome, Outcome::ServerRejected(rustls::Error::NoCertificatesPresented)),
        "{outcome:?}"
    );
    assert!(matches!(peer_name(&[]), Err(PeerError::NoCertificate)));
    // The legal identity certificate cannot be used for TLS.
    let legal = a.legal_identity().path().leaf().der().clone();
    assert!(matches!(peer_name(&[legal]), Err(PeerError::NotTls { .. })));
}

#[test]
fn invalid_bytes_fail_the_handshake() {
    let b = keys(&CertificateAuthority::development(), &party_b());
    let config = tls_server_config(&b, clock(NOW));
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 100], &[0x16, 3, 1, 0, 5, 1, 2, 3, 4, 5]]
    {
        let mut server = ServerConnection::new(config.clone()).expect("a server");
        server.read_tls(&mut &bytes[..]).expect("a buffer");
        assert!(server.process_new_packets().is_err());
    }
}

#[test]
fn rpc_client_trusts_pinned_certificate_while_valid() {
    let server = RpcIdentity::self_signed(&["rpc.example".to_owned()], NOW).expect("an identity");
    let other = RpcIdentity::self_signed(&["rpc.example".to_owned()], NOW).expect("an identity");
    let connect = |trust: &RpcIdentity, host: &str, now| {
        handshake(
            rpc_client_config(trust.certificates_pem().as_bytes(), &[b"h2"], clock(now))
                .expect("a client"),
            rpc_server_config(&server.credentials().expect("a server"), &[b"h2"], clock(NOW)),
            ServerName::try_from(host.to_owned()).expect("a host name"),
        )
    };
    // The pinned certificate is accepted for any host name.
    for host in ["rpc.example", "10.0.0.1", "elsewhere.example"] {
        let Outcome::Connected(ends) = connect(&server, host, NOW) else {
            panic!("the handshake was rejected for {host}");
        };
        assert_eq!(ends.0.alpn_protocol(), Some(&b"h2"[..]));
    }
    for (trust, now) in
        [(&other, NOW), (&server, NOW.plus_days(4_000)), (&server, NOW.plus_days(-2))]
    {
        let outcome = connect(trust, "rpc.example", now);
        assert!(matches!(outcome, Outcome::ClientRejected(_)));
    }
    assert!(rpc_client_config(b"nothing", &[], clock(NOW)).is_err());
    assert!(RpcIdentity::from_pem(b"nothing", b"nothing").is_err());
    let truncated = server.certificates_pem() + "-----BEG";
    assert!(rpc_client_config(truncated.as_bytes(), &[], clock(NOW)).is_err());

    // The identity round-trips through an encrypted key store.
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("rpcsslkeystore.json");
    server.save(&path, "secret").expect("saved");
    assert!(RpcIdentity::load(&path, "wrong").is_err());
    let loaded = RpcIdentity::load(&path, "secret").expect("loaded");
    assert_eq!(loaded.certificates_pem(), server.certificates_pem());
    assert!(loaded.credentials().is_ok());
}

/// Returns a client configuration that trusts any server, so that tests reach the server's checks.
fn insecure_client(keys: Option<&NodeKeys>) -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_details(
        Arc::new(rustls::crypto::aws_lc_rs::default_provider()),
        Arc::new(rustls::time_provider::DefaultTimeProvider),
    )
    .with_safe_default_protocol_versions()
    .expect("versions")
    .dangerous()
    .with_custom_certificate_verifier(Arc::new(AcceptAnyServer))
    .with_no_client_auth();
    if let Some(keys) = keys {
        config.client_auth_cert_resolver =
            tls_client_config(keys, &[], clock(NOW)).client_auth_cert_resolver.clone();
    }
    Arc::new(config)
}

#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: rustls_pki_types::UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        rustls::crypto::aws_lc_rs::default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[test]
fn revocation_applies_to_existing_configurations() {
    let ca = CertificateAuthority::development();
    let (a, b) = development_keys();
    let client = tls_client_config(&a, &[party_b()], clock(NOW));
    let server = tls_server_config(&b, clock(NOW));
    // The same configurations could resume the first session.
    let connect = || handshake(client.clone(), server.clone(), server_name(&party_b()));
    assert!(matches!(connect(), Outcome::Connected(_)));
    let crl = crate::trust::crl(ca.doorman(), &[a.node_ca(), b.node_ca()], 1);
    b.trust().add_crl(&crl, NOW).unwrap();
    assert!(connect().server_rejection().to_string().contains("revoked"));
    a.trust().add_crl(&crl, NOW).unwrap();
    assert!(connect().client_rejection().to_string().contains("revoked"));
}
