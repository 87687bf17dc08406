//! In-memory TLS handshakes with `cryptogen` certificates: which peers are accepted, and which
//! error each side reports.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::mutual_tls::{
    CertificateSummary, ClientAuth, ClientTls, Credentials, HandshakeRejection, MutualTlsError,
    Roots, ServerTls, failure_text, public_key,
};
use quorate_identity::{Clock, UnixTime, pem};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConnection, ConnectionCommon, ServerConnection};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use time::OffsetDateTime;

const CRYPTO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fixtures/fabric/crypto");

/// 2026-11-20 14:00 UTC, when all fixture certificates are valid except the deliberately expired
/// ones.
const NOW: i64 = 1_795_183_200;

fn file(name: &str) -> Vec<u8> {
    std::fs::read(format!("{CRYPTO}/{name}")).unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn load_credentials(name: &str) -> Credentials {
    let read = |extension: &str| file(&format!("{name}/server.{extension}"));
    Credentials::from_pem(&read("crt"), &read("key")).unwrap()
}

fn tls_dir(index: u32) -> String {
    format!("ordererOrganizations/orderer.test/orderers/orderer{index}.orderer.test/tls")
}

fn orderer(index: u32) -> Credentials {
    load_credentials(&tls_dir(index))
}

fn ca() -> Vec<u8> {
    file("ordererOrganizations/orderer.test/msp/tlscacerts/tlsca.orderer.test-cert.pem")
}

fn roots() -> Roots {
    Roots::from_pem([ca().as_slice()]).unwrap()
}

fn at(seconds: i64) -> Clock {
    Arc::new(move || UnixTime(seconds))
}

fn server(credentials: Credentials, client_auth: ClientAuth) -> ServerTls {
    ServerTls {
        credentials,
        roots: roots(),
        client_auth,
        clock: at(NOW),
        grace: Duration::ZERO,
        alpn: vec![b"h2".to_vec()],
    }
}

fn client(credentials: Option<Credentials>) -> ClientTls {
    ClientTls {
        credentials,
        roots: roots(),
        clock: at(NOW),
        grace: Duration::ZERO,
        alpn: vec![b"h2".to_vec()],
    }
}

/// The result of a handshake on each side, with the error text that the side would log.
#[derive(Debug, PartialEq, Eq)]
struct HandshakeOutcome {
    client: Result<(), String>,
    server: Result<(), String>,
}

impl HandshakeOutcome {
    fn succeeded(&self) -> bool {
        self.client.is_ok() && self.server.is_ok()
    }

    fn server_error(&self) -> &str {
        self.server.as_ref().unwrap_err()
    }

    fn client_error(&self) -> &str {
        self.client.as_ref().unwrap_err()
    }
}

type SideResult = Result<(), rustls::Error>;

/// Delivers the pending TLS records of `from` to `to`, and returns the first error of `to`.
pub(crate) fn deliver<A, B>(
    from: &mut ConnectionCommon<A>,
    to: &mut ConnectionCommon<B>,
) -> SideResult {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).unwrap();
    }
    let mut unread = bytes.as_slice();
    while !unread.is_empty() {
        to.read_tls(&mut unread).unwrap();
        to.process_new_packets()?;
    }
    Ok(())
}

/// Exchanges TLS records until both sides are idle, and returns the first error of each side.
fn exchange(left: &mut ClientConnection, right: &mut ServerConnection) -> (SideResult, SideResult) {
    let mut left_end = Ok(());
    let mut right_end = Ok(());
    for _ in 0..8 {
        right_end = right_end.and(deliver(left, right));
        left_end = left_end.and(deliver(right, left));
    }
    (left_end, right_end)
}

fn handshake(
    client: &ClientTls,
    server: &ServerTls,
    name: &str,
    pinned: Option<&[u8]>,
) -> HandshakeOutcome {
    let pinned: Vec<Vec<u8>> = pinned.map(<[u8]>::to_vec).into_iter().collect();
    let (config, client_rejection) = client.handshake_config(&pinned);
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let mut left = ClientConnection::new(config, name).unwrap();
    let (config, server_rejection) = server.handshake_config();
    let mut right = ServerConnection::new(config).unwrap();
    let text = |error: rustls::Error, rejection: &HandshakeRejection| {
        let error = io::Error::new(io::ErrorKind::InvalidData, error);
        failure_text(&error, rejection)
    };
    let (left_end, right_end) = exchange(&mut left, &mut right);
    let outcome = HandshakeOutcome {
        client: left_end.map_err(|error| text(error, &client_rejection)),
        server: right_end.map_err(|error| text(error, &server_rejection)),
    };
    if outcome.succeeded() {
        assert!(!left.is_handshaking() && !right.is_handshaking());
        assert_eq!(left.alpn_protocol(), Some(b"h2".as_slice()));
        let shown = right.peer_certificates().map(|shown| shown[0].to_vec());
        let own = client.credentials.as_ref();
        let expected = own.map(|own| own.certificate().to_vec());
        if server.client_auth == ClientAuth::None {
            assert_eq!(shown, None);
        } else {
            assert_eq!(shown, expected);
        }
    }
    outcome
}

#[test]
fn orderers_with_same_ca_connect() {
    for auth in
        [ClientAuth::None, ClientAuth::Requested, ClientAuth::Optional, ClientAuth::Required]
    {
        for name in ["127.0.0.1", "localhost", "orderer1.orderer.test"] {
            let left = client(Some(orderer(0)));
            let right = server(orderer(1), auth);
            let outcome = handshake(&left, &right, name, None);
            assert!(outcome.succeeded(), "{auth:?} {name} {outcome:?}");
        }
    }
}

#[test]
fn client_certificate_is_optional_unless_required() {
    for (auth, succeeded) in [
        (ClientAuth::None, true),
        (ClientAuth::Requested, true),
        (ClientAuth::Optional, true),
        (ClientAuth::Required, false),
    ] {
        let outcome = handshake(&client(None), &server(orderer(1), auth), "localhost", None);
        assert_eq!(outcome.succeeded(), succeeded, "{auth:?} {outcome:?}");
        if !succeeded {
            assert_eq!(outcome.server_error(), "tls: client didn't provide a certificate");
        }
    }
}

#[test]
fn expired_server_is_accepted_only_within_grace_period() {
    let mut left = client(Some(orderer(0)));
    let expired = load_credentials("special/orderer4-tls-expired");
    let mut right = server(expired, ClientAuth::Required);
    let outcome = handshake(&left, &right, "127.0.0.1", None);
    assert_eq!(outcome.server_error(), "remote error: tls: bad certificate");
    assert_eq!(
        outcome.client_error(),
        "tls: failed to verify certificate: x509: certificate has expired or is not yet valid: \
         current time 2026-11-20T14:00:00Z is after 2026-11-20T13:09:00Z"
    );
    // The certificate expired 51 minutes ago.
    for (minutes, connects) in [(50, false), (51, true)] {
        left.grace = Duration::from_secs(minutes * 60);
        right.grace = left.grace;
        let outcome = handshake(&left, &right, "127.0.0.1", None);
        assert_eq!(outcome.succeeded(), connects, "{outcome:?}");
    }
    // A long grace period does not reject a renewed certificate.
    left.grace = Duration::from_secs(100 * 365 * 24 * 3600);
    let renewed = server(orderer(1), ClientAuth::Required);
    let outcome = handshake(&left, &renewed, "127.0.0.1", None);
    assert!(outcome.succeeded(), "{outcome:?}");
}

#[test]
fn invalid_clients_receive_bad_certificate_alert() {
    for (shown, reason) in [
        ("special/orderer4-tls-expired", "is after 2026-11-20T13:09:00Z"),
        (
            "special/orderer4-tls-stranger", // terms: allow
            "x509: certificate signed by unknown authority",
        ),
    ] {
        let untrusted = client(Some(load_credentials(shown)));
        for auth in [ClientAuth::Optional, ClientAuth::Required] {
            let outcome = handshake(&untrusted, &server(orderer(1), auth), "localhost", None);
            assert!(outcome.server_error().ends_with(reason), "{outcome:?}");
            assert_eq!(outcome.client_error(), "remote error: tls: bad certificate");
        }
        // `ClientAuth::Requested` does not validate the certificate, so possession of the key is
        // enough.
        let lenient = server(orderer(1), ClientAuth::Requested);
        assert!(handshake(&untrusted, &lenient, "localhost", None).succeeded());
    }
}

#[test]
fn a_server_must_have_the_name_and_the_pinned_key() {
    let left = client(Some(orderer(0)));
    let right = server(orderer(1), ClientAuth::Required);
    for (name, reason) in [
        (
            "orderer2.orderer.test",
            "x509: certificate is valid for orderer1.orderer.test, orderer1, localhost, not \
             orderer2.orderer.test",
        ),
        ("127.0.0.2", "x509: certificate is valid for 127.0.0.1, not 127.0.0.2"),
    ] {
        let outcome = handshake(&left, &right, name, None);
        assert!(outcome.client_error().ends_with(reason), "{outcome:?}");
        assert_eq!(outcome.server_error(), "remote error: tls: bad certificate");
    }
    let key = |credentials: Credentials| public_key(&credentials.certificate()).unwrap();
    let renewed = key(load_credentials("special/orderer1-tls-renewed-same-key"));
    assert!(handshake(&left, &right, "localhost", Some(&renewed)).succeeded());
    let outcome = handshake(&left, &right, "localhost", Some(&key(orderer(2))));
    assert!(outcome.client_error().contains("doesn't match"), "{outcome:?}");
}

#[test]
fn replaced_roots_apply_immediately() {
    let left = client(Some(orderer(0)));
    let right = server(orderer(1), ClientAuth::Required);
    let foreign = file("peerOrganizations/org1.test/msp/tlscacerts/tlsca.org1.test-cert.pem");
    right.roots.replace([foreign.as_slice()]).unwrap();
    assert!(!handshake(&left, &right, "localhost", None).succeeded());
    assert!(right.roots.replace([b"no certificate".as_slice()]).is_err());
    let both = [foreign.as_slice(), &ca()].concat();
    right.roots.replace([both.as_slice()]).unwrap();
    assert!(handshake(&left, &right, "localhost", None).succeeded());
}

/// Variations of a certificate path that consists of a root, an intermediate and a leaf.
#[derive(Default)]
struct Variation {
    intermediate_is_no_ca: bool,
    intermediate_may_not_sign: bool,
    intermediate_path_length: Option<u8>,
    intermediate_usage: Vec<ExtendedKeyUsagePurpose>,
    leaf_usage: Vec<ExtendedKeyUsagePurpose>,
    two_intermediates: bool,
    /// The leaf expires this many days later.
    extra_days: i64,
}

/// Returns the root PEM, the intermediate PEM and the leaf credentials of a new certificate path.
fn path(variation: &Variation) -> (String, String, Credentials) {
    let (root, mut chain, key) = pem_path(variation);
    let credentials = Credentials::from_pem(chain.concat().as_bytes(), key.as_bytes()).unwrap();
    (root, chain.pop().unwrap(), credentials)
}

/// Returns the root, the chain without it, leaf first, and the leaf's key, all in PEM.
fn pem_path(variation: &Variation) -> (String, Vec<String>, String) {
    let params = |name: &str| {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.not_before = OffsetDateTime::from_unix_timestamp(NOW - 60).unwrap();
        params.not_after = OffsetDateTime::from_unix_timestamp(NOW + 60).unwrap();
        params
    };
    let ca = |name: &str| {
        let mut params = params(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    };
    let root = CertifiedIssuer::self_signed(
        ca("root"),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap();
    let mut middle = ca("intermediate");
    if variation.intermediate_is_no_ca {
        middle.is_ca = IsCa::ExplicitNoCa;
    }
    if let Some(length) = variation.intermediate_path_length {
        middle.is_ca = IsCa::Ca(BasicConstraints::Constrained(length));
    }
    if variation.intermediate_may_not_sign {
        middle.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    }
    middle.extended_key_usages.clone_from(&variation.intermediate_usage);
    let middle = CertifiedIssuer::signed_by(
        middle,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        &root,
    )
    .unwrap();
    let below = CertifiedIssuer::signed_by(
        ca("second"),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        &middle,
    )
    .unwrap();
    let issuer = if variation.two_intermediates { &below } else { &middle };
    let mut leaf = params("leaf");
    leaf.extended_key_usages.clone_from(&variation.leaf_usage);
    leaf.not_after += time::Duration::days(variation.extra_days);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let leaf = leaf.signed_by(&key, issuer).unwrap();
    let mut chain = vec![leaf.pem()];
    if variation.two_intermediates {
        chain.push(below.pem());
    }
    chain.push(middle.pem());
    (root.pem(), chain, key.serialize_pem())
}

#[test]
fn renewed_chain_must_keep_its_intermediates() {
    let renewal = |length: usize| {
        let variation =
            Variation { two_intermediates: true, extra_days: 2, ..Variation::default() };
        let (root, mut chain, key) = pem_path(&variation);
        chain.push(root);
        Credentials::from_pem(chain[..length].concat().as_bytes(), key.as_bytes()).unwrap()
    };
    let presented = renewal(4);
    let before = presented.certificate();
    for (length, missing) in [(1, "'CN=second'"), (2, "'CN=intermediate'")] {
        let error = presented.replace(&renewal(length), UnixTime(NOW)).unwrap_err();
        assert!(error.to_string().contains(missing), "{error}");
        assert_eq!(presented.certificate(), before);
    }
    presented.replace(&renewal(3), UnixTime(NOW)).unwrap();
    assert_ne!(presented.certificate(), before);
    // A shorter chain is better than an expired certificate.
    presented.replace(&renewal(1), UnixTime(NOW + 2 * 86_400)).unwrap();
}

#[test]
fn paths_over_intermediates_follow_the_rules() {
    use ExtendedKeyUsagePurpose::{Any, ClientAuth as ForClients, ServerAuth as ForServers};
    const USAGE: &str = "x509: certificate specifies an incompatible key usage";
    const NOT_A_CA: &str = "parent certificate cannot sign this kind of certificate";
    const TOO_LONG: &str = "x509: too many intermediates for path length constraint";
    let connect = |vary: fn(&mut Variation)| {
        let mut variation = Variation::default();
        vary(&mut variation);
        let (root, _, credentials) = path(&variation);
        let mut right = server(orderer(1), ClientAuth::Required);
        right.roots = Roots::from_pem([root.as_bytes()]).unwrap();
        handshake(&client(Some(credentials)), &right, "localhost", None)
    };
    for outcome in [
        connect(|_| ()),
        connect(|path| path.two_intermediates = true),
        connect(|path| path.leaf_usage = vec![ForClients]),
        connect(|path| path.leaf_usage = vec![Any]),
        connect(|path| path.intermediate_path_length = Some(0)),
    ] {
        assert!(outcome.succeeded(), "{outcome:?}");
    }
    let too_long = connect(|path| {
        path.intermediate_path_length = Some(0);
        path.two_intermediates = true;
    });
    let server_only = connect(|path| path.intermediate_usage = vec![ForServers]);
    let may_not_sign = connect(|path| path.intermediate_may_not_sign = true);
    for (outcome, reason) in [
        (connect(|path| path.leaf_usage = vec![ForServers]), USAGE),
        (server_only, USAGE),
        (connect(|path| path.intermediate_is_no_ca = true), NOT_A_CA),
        (may_not_sign, NOT_A_CA),
        (too_long, TOO_LONG),
    ] {
        assert!(outcome.server_error().contains(reason), "{outcome:?}");
    }
}

#[test]
fn every_certificate_of_the_pool_is_an_anchor() {
    let (_, intermediate, credentials) = path(&Variation::default());
    let leaf = pem::encode("CERTIFICATE", &credentials.certificate());
    let left = client(Some(credentials));
    let mut right = server(orderer(1), ClientAuth::Required);
    assert!(!handshake(&left, &right, "localhost", None).succeeded());
    for anchor in [intermediate, leaf] {
        right.roots = Roots::from_pem([anchor.as_bytes()]).unwrap();
        assert!(handshake(&left, &right, "localhost", None).succeeded());
    }
}

/// Fabric's servers and older clients support only TLS 1.2.
#[test]
fn both_sides_support_tls_1_2() {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let old = [&rustls::version::TLS12];
    let pair = |index: u32| {
        let dir = tls_dir(index);
        let chain =
            vec![CertificateDer::from_pem_slice(&file(&format!("{dir}/server.crt"))).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(&file(&format!("{dir}/server.key"))).unwrap();
        (chain, key)
    };
    let mut trusted = rustls::RootCertStore::empty();
    let root = CertificateDer::from_pem_slice(&ca()).unwrap();
    trusted.add(root).unwrap();
    let (chain, key) = pair(0);
    let tls12_client = rustls::ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&old)
        .unwrap()
        .with_root_certificates(trusted)
        .with_client_auth_cert(chain, key)
        .unwrap();
    let name = || ServerName::try_from("localhost").unwrap();
    let (config, _) = server(orderer(1), ClientAuth::Required).handshake_config();
    let mut left = ClientConnection::new(Arc::new(tls12_client), name()).unwrap();
    let mut right = ServerConnection::new(config).unwrap();
    assert_eq!(exchange(&mut left, &mut right), (Ok(()), Ok(())));
    assert_eq!(right.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_2));
    assert!(right.peer_certificates().is_some());

    let (chain, key) = pair(1);
    let tls12_server = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&old)
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let tls12_server = Arc::new(tls12_server);
    let mut ours = client(Some(orderer(0)));
    for (now, rejected) in [(NOW, false), (NOW + 20 * 365 * 24 * 3600, true)] {
        ours.clock = at(now);
        let (config, rejection) = ours.handshake_config(&[]);
        let mut left = ClientConnection::new(config, name()).unwrap();
        let mut right = ServerConnection::new(tls12_server.clone()).unwrap();
        let (client_end, server_end) = exchange(&mut left, &mut right);
        assert_eq!(client_end.is_err(), rejected);
        assert_eq!(rejection.reason().is_some(), rejected);
        let server_alert = server_end.err();
        let expected = rustls::Error::AlertReceived(rustls::AlertDescription::BadCertificate);
        assert_eq!(server_alert, rejected.then_some(expected));
    }
}

#[test]
fn mismatched_certificate_and_key_are_rejected() {
    let certificate = file(&format!("{}/server.crt", tls_dir(0)));
    let [key, other] = [0, 1].map(|index| file(&format!("{}/server.key", tls_dir(index))));
    let mismatched = Credentials::from_pem(&certificate, &other);
    assert!(matches!(mismatched, Err(MutualTlsError::KeyMismatch)));
    assert!(Credentials::from_pem(&key, &certificate).is_err());
    assert!(Credentials::from_pem(b"", b"").is_err());
    let truncated = [&certificate[..], &ca()[..200]].concat();
    assert!(Credentials::from_pem(&truncated, &key).is_err());
    assert!(Roots::from_pem([truncated.as_slice()]).is_err());
    assert!(format!("{:?}", Credentials::from_pem(&certificate, &key)).len() < 40);
}

#[test]
fn certificate_info_is_read_from_pem_and_der() {
    let pem = file("special/orderer1-tls-renewed-same-key/server.crt");
    let der = load_credentials("special/orderer1-tls-renewed-same-key");
    let info = CertificateSummary::parse(&pem).unwrap();
    assert_eq!(info, CertificateSummary::parse(&der.certificate()).unwrap());
    assert_eq!(info.common_name, "orderer1.orderer.test");
    assert_eq!(info.public_key, public_key(&orderer(1).certificate()).unwrap());
    assert!(CertificateSummary::parse(b"neither").is_err());
}

#[test]
fn unusual_certificates_are_accepted_as_by_fabric() {
    let cases: serde_json::Value =
        serde_json::from_slice(&file("../formats/certificates.json")).unwrap();
    let pem = |name: &serde_json::Value| {
        cases["pem"][name.as_str().unwrap()].as_str().unwrap().as_bytes()
    };
    for (name, case) in cases["cases"].as_object().unwrap() {
        let chain = case["chain"].as_str().unwrap().as_bytes();
        let credentials = Credentials::from_pem(chain, pem(&case["key"]))
            .unwrap_or_else(|error| panic!("{name}: {error}"));
        let server = ServerTls {
            roots: Roots::from_pem([pem(&case["ca"])]).unwrap(),
            clock: at(NOW + 365 * 24 * 3600),
            ..server(orderer(1), ClientAuth::Required)
        };
        let outcome = handshake(&client(Some(credentials)), &server, "localhost", None);
        assert_eq!(outcome.succeeded(), case["accepted"], "{name}: {outcome:?}");
    }
}

#[test]
fn handshake_requires_the_private_key_in_both_tls_versions() {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    for version in rustls::ALL_VERSIONS {
        for owner in [0, 1] {
            let key =
                PrivateKeyDer::from_pem_slice(&file(&format!("{}/server.key", tls_dir(owner))));
            let key = provider.key_provider.load_private_key(key.unwrap());
            let chain = vec![orderer(0).certificate().to_vec().into()];
            let resolver = SingleCertAndKey::from(CertifiedKey::new(chain, key.unwrap()));
            let config = rustls::ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(resolver));
            let mut right = ServerConnection::new(Arc::new(config)).unwrap();
            let (config, _) = client(None).handshake_config(&[]);
            let mut left = ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
            let (result, _) = exchange(&mut left, &mut right);
            assert_eq!(result.is_ok(), owner == 0, "{version:?}: {result:?}");
        }
    }
}
