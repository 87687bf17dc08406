//! DER, PEM and certificate chains, in both X.509 implementations: Fabric's and the node's.

use std::sync::LazyLock;
use std::time::Duration;

use quorate_identity::pem;
use quorate_identity::x509::{self, ChainOptions, ExtendedUsage, Pool, RevocationList};
use quorate_identity::{
    CertRole, Certificate, CertificateAuthority, CertificatePath, Crl, Csr, KeyPair, PublicKey,
    TrustStore, X500Name, mutual_tls, validate_path,
};

use crate::support::{NOW, der_lengths, fixture, parts};

static CA: LazyLock<x509::Certificate> = LazyLock::new(|| {
    x509::Certificate::from_pem(&fixture("crypto/special/org1-ca/cert.pem")).unwrap()
});
static CA_KEY: LazyLock<x509::SigningKey> = LazyLock::new(|| {
    x509::SigningKey::from_pem(&fixture("crypto/special/org1-ca/key.pem")).unwrap()
});

static NETWORK_CA: LazyLock<CertificateAuthority> =
    LazyLock::new(CertificateAuthority::development);

pub(crate) fn run(input: &[u8]) -> Option<()> {
    match input {
        [b'c', rest @ ..] => fabric_chain(&parts(rest)),
        [b'd', rest @ ..] => other_der(rest).then_some(()),
        [b'n', rest @ ..] => node_path(&parts(rest)),
        [b'r', rest @ ..] => request_or_crl(rest).then_some(()),
        [b't', rest @ ..] => text(rest).then_some(()),
        _ => None,
    }
}

/// Verifies a chain whose first part is the leaf and whose last part is the root.
fn fabric_chain(ders: &[&[u8]]) -> Option<()> {
    let chain: Option<Vec<_>> = ders.iter().map(|der| fabric_certificate(der)).collect();
    let Some([leaf, intermediates @ .., root]) = chain.as_deref() else {
        return None;
    };
    let roots = Pool::from_iter([root.clone()]);
    // Intermediates and the leaf are signed again, so that mutated ones pass the signature check.
    let intermediates = intermediates.iter().map(signed_by_ca).collect();
    let leaf = signed_by_ca(leaf);
    let options = ChainOptions {
        roots: &roots,
        intermediates: &intermediates,
        at: NOW,
        grace: Duration::from_secs(60),
        usage: ExtendedUsage::Server,
    };
    for found in x509::build_chains(&leaf, &options).ok()? {
        assert_eq!((found.first(), found.last()), (Some(&leaf), Some(root)));
        assert!(found.iter().all(|link| link.not_before() <= NOW));
        let _ = x509::has_name_constraints_without_san(&found);
    }
    Some(())
}

fn fabric_certificate(der: &[u8]) -> Option<x509::Certificate> {
    let certificate = x509::Certificate::from_der(der).ok()?;
    assert_eq!(certificate.der(), der);
    let _ = (certificate.serial_decimal(), certificate.serial_hex());
    let _ = certificate.public_key().to_low_s(certificate.signature());
    for host in ["peer.example.com", "10.0.0.1"] {
        let _ = mutual_tls::check_server_name(&certificate, host);
    }
    Some(certificate)
}

/// Replaces the signature of a certificate. The CA certificates in the seeds all have this key.
fn signed_by_ca(certificate: &x509::Certificate) -> x509::Certificate {
    let content = &certificate.der()[der_lengths(certificate.der()).0..];
    let (header, length) = der_lengths(content);
    let signature = CA_KEY.sign(&content[..header + length]);
    certificate.with_signature(&signature).unwrap()
}

/// Validates a node's certificate path, whose last part is the trust root.
fn node_path(ders: &[&[u8]]) -> Option<()> {
    let path = CertificatePath::from_ders(ders).ok()?;
    assert_eq!(path.to_ders(), ders);
    let trust = TrustStore::from(path.certificates().last().unwrap().clone());
    let role = path.leaf().role().unwrap_or(CertRole::NetworkMap);
    let name = validate_path(&path, &trust, NOW, role).map_err(|error| error.to_string()).ok()?;
    assert_eq!(&name, path.name());
    Some(())
}

/// Decodes a node's CSR or a doorman's CRL, in DER or PEM.
fn request_or_crl(bytes: &[u8]) -> bool {
    let mut is_accepted = Csr::parse(bytes).inspect(|request| check_name(request.name())).is_ok();
    let doorman = NETWORK_CA.doorman().path().certificates().to_vec();
    for crl in [Crl::new(bytes, doorman), Crl::from_pem(bytes)].into_iter().flatten() {
        assert_eq!(Crl::from_pem(crl.to_pem().as_bytes()).unwrap(), crl);
        let _ = NETWORK_CA.trust().add_crl(&crl, NOW);
        is_accepted = true;
    }
    is_accepted
}

/// Decodes CRLs, keys, signatures and names.
fn other_der(der: &[u8]) -> bool {
    let list = RevocationList::read(der);
    if let Ok(list) = &list {
        let _ = (list.verify_signed_by(&CA), list.contains(&CA));
    }
    let fabric_key = x509::PublicKey::from_spki_der(der);
    if let Ok(key) = &fabric_key {
        assert!(key.verify(b"message", CA.signature()).is_err());
    }
    assert!(CA.public_key().verify(b"message", der).is_err());
    let node_key = PublicKey::from_spki_der(der);
    if let Ok(key) = &node_key {
        assert_eq!(&PublicKey::from_spki_der(&key.to_spki_der()).unwrap(), key);
    }
    let results = [
        list.is_ok(),
        fabric_key.is_ok(),
        node_key.is_ok(),
        CA.public_key().to_low_s(der).is_ok(),
        x509::SigningKey::from_der(der).is_ok(),
        KeyPair::from_pkcs8(der).is_ok(),
        X500Name::from_der(der).inspect(check_name).is_ok(),
    ];
    results.contains(&true)
}

/// Decodes PEM and legal names.
fn text(bytes: &[u8]) -> bool {
    for block in pem::all(bytes).filter(|block| !block.bytes.is_empty()) {
        let encoded = pem::encode("DATA", &block.bytes);
        assert_eq!(pem::first(encoded.as_bytes()).unwrap().0.bytes, block.bytes);
    }
    let results = [
        x509::Certificate::from_pem(bytes).is_ok(),
        x509::SigningKey::from_pem(bytes).is_ok(),
        RevocationList::read(bytes).is_ok(),
        Certificate::from_pem(bytes).is_ok(),
        str::from_utf8(bytes).is_ok_and(|text| text.parse().inspect(check_name).is_ok()),
    ];
    results.contains(&true)
}

fn check_name(name: &X500Name) {
    assert_eq!(&name.to_string().parse::<X500Name>().unwrap(), name);
    assert_eq!(&X500Name::from_der(&name.to_der()).unwrap(), name);
}
