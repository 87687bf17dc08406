//! DER, PEM and certificate chains, in both X.509 implementations: Fabric's and the node's.

#![no_main]

use std::sync::LazyLock;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::{NOW, fixture, parts};
use quorate_identity::pem;
use quorate_identity::x509::{self, ChainOptions, ExtendedUsage, Pool, RevocationList};
use quorate_identity::{
    CertRole, Certificate, CertificateAuthority, CertificatePath, Crl, Csr, KeyPair, PublicKey,
    TrustStore, X500Name, mutual_tls, validate_path,
};

static CA: LazyLock<x509::Certificate> = LazyLock::new(|| {
    x509::Certificate::from_pem(&fixture("crypto/special/org1-ca/cert.pem")).unwrap()
});
static CA_KEY: LazyLock<x509::SigningKey> = LazyLock::new(|| {
    x509::SigningKey::from_pem(&fixture("crypto/special/org1-ca/key.pem")).unwrap()
});

static NETWORK_CA: LazyLock<CertificateAuthority> =
    LazyLock::new(CertificateAuthority::development);

fuzz_target!(|input: &[u8]| match input {
    [b'c', rest @ ..] => fabric_chain(&parts(rest)),
    [b'd', rest @ ..] => other_der(rest),
    [b'n', rest @ ..] => node_path(&parts(rest)),
    [b'r', rest @ ..] => request_or_crl(rest),
    [b't', rest @ ..] => text(rest),
    _ => {}
});

/// Verifies a chain whose first part is the leaf and whose last part is the root.
fn fabric_chain(ders: &[&[u8]]) {
    let chain: Option<Vec<_>> = ders.iter().map(|der| fabric_certificate(der)).collect();
    let Some([leaf, intermediates @ .., root]) = chain.as_deref() else {
        return;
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
    for found in x509::build_chains(&leaf, &options).unwrap_or_default() {
        assert_eq!((found.first(), found.last()), (Some(&leaf), Some(root)));
        assert!(found.iter().all(|link| link.not_before() <= NOW));
        let _ = x509::has_name_constraints_without_san(&found);
    }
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

/// Returns the header length and the content length of a valid DER element.
fn der_lengths(der: &[u8]) -> (usize, usize) {
    match usize::from(der[1]) {
        short @ ..0x80 => (2, short),
        long => {
            let digits = &der[2..][..long - 0x80];
            let length = digits.iter().fold(0, |n, &d| n << 8 | usize::from(d));
            (2 + digits.len(), length)
        }
    }
}

/// Validates a node's certificate path, whose last part is the trust root.
fn node_path(ders: &[&[u8]]) {
    let Ok(path) = CertificatePath::from_ders(ders) else {
        return;
    };
    assert_eq!(path.to_ders(), ders);
    let trust = TrustStore::from(path.certificates().last().unwrap().clone());
    let role = path.leaf().role().unwrap_or(CertRole::NetworkMap);
    match validate_path(&path, &trust, NOW, role) {
        Ok(name) => assert_eq!(&name, path.name()),
        Err(error) => drop(error.to_string()),
    }
}

/// Decodes a node's CSR or a doorman's CRL, in DER or PEM.
fn request_or_crl(bytes: &[u8]) {
    if let Ok(request) = Csr::parse(bytes) {
        check_name(request.name());
    }
    let doorman = NETWORK_CA.doorman().path().certificates().to_vec();
    for crl in [Crl::new(bytes, doorman), Crl::from_pem(bytes)].into_iter().flatten() {
        assert_eq!(Crl::from_pem(crl.to_pem().as_bytes()).unwrap(), crl);
        let _ = NETWORK_CA.trust().add_crl(&crl, NOW);
    }
}

/// Decodes CRLs, keys, signatures and names.
fn other_der(der: &[u8]) {
    if let Ok(list) = RevocationList::read(der) {
        let _ = (list.verify_signed_by(&CA), list.contains(&CA));
    }
    if let Ok(key) = x509::PublicKey::from_spki_der(der) {
        assert!(key.verify(b"message", CA.signature()).is_err());
    }
    let _ = x509::SigningKey::from_der(der);
    assert!(CA.public_key().verify(b"message", der).is_err());
    let _ = KeyPair::from_pkcs8(der);
    if let Ok(key) = PublicKey::from_spki_der(der) {
        assert_eq!(PublicKey::from_spki_der(&key.to_spki_der()).unwrap(), key);
    }
    if let Ok(name) = X500Name::from_der(der) {
        check_name(&name);
    }
}

/// Decodes PEM and legal names.
fn text(bytes: &[u8]) {
    for block in pem::all(bytes).filter(|block| !block.bytes.is_empty()) {
        let encoded = pem::encode("DATA", &block.bytes);
        assert_eq!(pem::first(encoded.as_bytes()).unwrap().0.bytes, block.bytes);
    }
    let _ = x509::Certificate::from_pem(bytes);
    let _ = x509::SigningKey::from_pem(bytes);
    let _ = RevocationList::read(bytes);
    let _ = Certificate::from_pem(bytes);
    if let Ok(Ok(name)) = str::from_utf8(bytes).map(str::parse) {
        check_name(&name);
    }
}

fn check_name(name: &X500Name) {
    assert_eq!(&name.to_string().parse::<X500Name>().unwrap(), name);
    assert_eq!(&X500Name::from_der(&name.to_der()).unwrap(), name);
}
