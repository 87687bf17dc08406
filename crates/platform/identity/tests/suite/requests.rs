//! Certificate signing requests.

use quorate_identity::csr::MAX_CSR_BYTES;
use quorate_identity::{CertRole, Csr, CsrError, KeyPair, SignatureScheme, SigningKey};

use crate::tls::party_a;

#[test]
fn request_round_trips_and_detects_tampering() {
    for (scheme, email, role) in [
        (SignatureScheme::Ed25519, Some("ops@example.com"), CertRole::NodeCa),
        (SignatureScheme::EcdsaP256, None, CertRole::ServiceIdentity),
    ] {
        let key = SigningKey::from(KeyPair::generate(scheme));
        let pem = Csr::create(&party_a(), email, role, &key).unwrap().to_pem();
        let csr = Csr::parse(pem.as_bytes()).unwrap();
        assert_eq!((csr.name(), csr.public_key()), (&party_a(), key.public()));
        assert_eq!((csr.email(), csr.role()), (email, role));
        let errors = Vec::from_iter((0..csr.der().len()).map(|position| {
            let mut der = csr.der().to_vec();
            assert!(matches!(Csr::parse(&der[..position]), Err(CsrError::Malformed)));
            der[position] ^= 1;
            Csr::parse(&der).unwrap_err()
        }));
        assert!(matches!(errors.last(), Some(CsrError::BadSignature)));
    }
}

#[test]
fn oversized_request_and_unprintable_email_are_rejected() {
    assert!(matches!(Csr::parse(&vec![0; MAX_CSR_BYTES + 1]), Err(CsrError::TooLarge)));
    let key = KeyPair::generate(SignatureScheme::Ed25519).into();
    for email in ["a@b\u{1b}[2J", &"a".repeat(255)] {
        let error = Csr::create(&party_a(), Some(email), CertRole::NodeCa, &key).unwrap_err();
        assert!(error.to_string().contains("email address"), "{error}");
    }
}
