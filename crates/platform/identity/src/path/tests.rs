use proptest::prelude::*;

use super::*;
use crate::ca::CertificateAuthority;
use crate::certificate::CertRole::{
    DoormanCa, LegalIdentity, NetworkMap, NodeCa, ServiceIdentity, Tls,
};
use crate::certificate::{CertificateError, CertificatePath, MAX_PATH_CERTIFICATES, Validity};
use crate::identity::Identity;
use crate::issuing::{CertificateSpec, issue};
use crate::keys::SignatureScheme::{EcdsaP256, Ed25519};
use crate::keys::{KeyPair, SIGNATURE_BYTES, SignatureScheme};
use crate::node_keys::NodeKeys;
use crate::trust::validate_path;

const NOW: UnixTime = UnixTime(1_800_000_000);

const WIDE_VALIDITY: Validity =
    Validity { not_before: UnixTime(1_700_000_000), not_after: UnixTime(1_900_000_000) };

fn name(text: &str) -> X500Name {
    text.parse().expect("a legal name")
}

fn party_a() -> X500Name {
    name("O=PartyA, L=London, C=GB")
}

fn generate_ca(scheme: SignatureScheme) -> CertificateAuthority {
    CertificateAuthority::generate(&name("O=Network, L=London, C=GB"), scheme, NOW).expect("a CA")
}

/// The parameters of one certificate in a test hierarchy. Tests modify them to make the path
/// invalid.
struct TestCert {
    name: X500Name,
    key: KeyPair,
    role: Option<CertRole>,
    path_length: Option<u8>,
    permitted: Option<X500Name>,
    /// A name subtree that the CA certificate's name constraints exclude, used instead of
    /// `permitted`.
    excluded: Option<X500Name>,
    validity: Validity,
}

impl TestCert {
    fn new(name_text: &str, role: Option<CertRole>, path_length: Option<u8>) -> Self {
        Self {
            name: name(name_text),
            key: KeyPair::generate(Ed25519),
            role,
            path_length,
            permitted: None,
            excluded: None,
            validity: WIDE_VALIDITY,
        }
    }

    fn issued_by(&self, issuer: &Self) -> Certificate {
        let certificate = issue(
            &CertificateSpec {
                name: &self.name,
                key: self.key.public(),
                role: self.role,
                path_length: self.path_length,
                permitted: self.permitted.as_ref().or(self.excluded.as_ref()),
                validity: self.validity,
            },
            &issuer.name,
            &issuer.key.clone().into(),
            None,
        )
        .expect("a certificate");
        match self.excluded {
            Some(_) => excluding(&certificate, &issuer.key),
            None => certificate,
        }
    }
}

/// Returns a copy of the certificate in which the permitted name subtree is excluded instead. This
/// crate's CAs never issue such a constraint.
fn excluding(certificate: &Certificate, issuer_key: &KeyPair) -> Certificate {
    // The object identifier of the name constraints extension, followed by its critical flag.
    const CONSTRAINTS: &[u8] = &[0x55, 0x1d, 0x1e, 0x01, 0x01, 0xff];
    const PERMITTED: u8 = 0xa0;
    const EXCLUDED: u8 = 0xa1;
    // `HEAD` is the outer tag and length. `ALGORITHM` is the algorithm identifier and the bit
    // string header between the signed part and the Ed25519 signature.
    const HEAD: usize = 4;
    const ALGORITHM: usize = 7 + 3;

    let mut der = certificate.der().to_vec();
    let found = der.windows(CONSTRAINTS.len()).position(|bytes| bytes == CONSTRAINTS);
    // Two DER headers of two bytes each follow.
    let subtrees = found.expect("name constraints") + CONSTRAINTS.len() + 4;
    assert_eq!(der[subtrees], PERMITTED);
    der[subtrees] = EXCLUDED;
    let signature = der.len() - SIGNATURE_BYTES;
    let signed = issuer_key.sign(&der[HEAD..signature - ALGORITHM]);
    der[signature..].copy_from_slice(signed.as_bytes());
    Certificate::from_der(&der).expect("a certificate")
}

/// Returns a valid hierarchy: root, doorman, node CA and legal identity.
fn chain() -> [TestCert; 4] {
    let mut certs = [
        TestCert::new("CN=Root, O=Network, L=London, C=GB", None, Some(2)),
        TestCert::new("CN=Doorman, O=Network, L=London, C=GB", Some(DoormanCa), Some(1)),
        TestCert::new("O=PartyA, L=London, C=GB", Some(NodeCa), Some(0)),
        TestCert::new("O=PartyA, L=London, C=GB", Some(LegalIdentity), None),
    ];
    certs[2].permitted = Some(party_a());
    certs
}

fn validate_chain(certs: &[TestCert], expected: CertRole) -> Result<X500Name, PathError> {
    let root = certs[0].issued_by(&certs[0]);
    let mut certificates = vec![root.clone()];
    for pair in certs.windows(2) {
        certificates.insert(0, pair[1].issued_by(&pair[0]));
    }
    let path = CertificatePath::new(certificates).expect("a path");
    validate_path(&path, &root.into(), NOW, expected)
}

fn rejection(certs: &[TestCert]) -> PathError {
    validate_chain(certs, LegalIdentity).expect_err("the path is rejected")
}

#[test]
fn generated_and_development_hierarchies_are_valid() {
    for scheme in [EcdsaP256, Ed25519] {
        let generated = generate_ca(scheme);
        for ca in [generated, CertificateAuthority::development()] {
            let notary = name("O=Notary Service, L=Zürich, C=CH");
            let service = ca.service_identity(&notary, scheme, NOW).expect("a service");
            let keys = NodeKeys::generate(&ca, &party_a(), scheme, NOW)
                .expect("keys")
                .with_notary_service(service);
            assert_eq!(keys.validate(NOW), Ok(()));
            assert_eq!(keys.served_names(), [party_a(), notary]);
            assert_eq!(
                validate_path(ca.network_map().path(), &ca.trust(), NOW, NetworkMap),
                Ok(name(ca.network_map().name().as_str()))
            );
            // A path validates the same with and without the root at its end.
            let ders = keys.legal_identity().path().to_ders();
            let short = CertificatePath::from_ders(&ders[..3]).expect("a path");
            assert_eq!(validate_path(&short, &ca.trust(), NOW, LegalIdentity), Ok(party_a()));
            let renewed = keys.clone().with_renewed_certificates(NOW).expect("new certificates");
            assert_eq!(renewed.validate(NOW), Ok(()));
            assert_ne!(renewed.tls().key().public(), keys.tls().key().public());
        }
    }
}

#[test]
fn development_root_is_deterministic() {
    let root = CertificateAuthority::development().root().clone();
    assert!(CertificateAuthority::is_development_root(&root));
    // Changing the root would stop new development nodes from connecting to old ones.
    assert_eq!(
        root.fingerprint().to_string(),
        "D3819ACAD46A5601660C9ABB9CF1D08FEA96285DA69990ABA9555D7D10832930"
    );
    let doorman = CertificateAuthority::development().doorman().clone();
    assert_eq!(
        doorman.path().leaf().fingerprint().to_string(),
        "C7149A40CDECECD4E3DFB2F9408758CEFB4278D97D732999F8735F729E612971"
    );
    assert_eq!(
        root.subject().to_string(),
        "CN=Root CA, O=Quorate Development INSECURE, L=London, C=GB"
    );
}

#[test]
fn wrong_role_is_rejected() {
    let ca = CertificateAuthority::development();
    let keys = NodeKeys::generate(&ca, &party_a(), Ed25519, NOW).expect("keys");
    let trust = keys.trust();
    let cases = [
        (keys.tls(), LegalIdentity),
        (keys.tls(), ServiceIdentity),
        (keys.legal_identity(), Tls),
        (keys.legal_identity(), NetworkMap),
        (keys.node_ca(), LegalIdentity),
    ];
    for (identity, expected) in cases {
        assert_eq!(
            validate_path(identity.path(), trust, NOW, expected),
            Err(PathError::WrongRole {
                subject: party_a().into(),
                role: identity.path().leaf().role(),
                expected
            })
        );
    }
}

#[test]
fn validity_periods_are_enforced() {
    for position in 0..4 {
        let mut certs = chain();
        let name = certs[position].name.clone();
        certs[position].validity.not_after = NOW.plus_seconds(-1);
        let error = rejection(&certs);
        assert!(matches!(error, PathError::Expired { subject, .. } if subject == name));
        certs[position].validity =
            Validity { not_before: NOW.plus_seconds(1), not_after: WIDE_VALIDITY.not_after };
        let error = rejection(&certs);
        assert!(matches!(error, PathError::NotYetValid { subject, .. } if subject == name));
        // Both ends of the validity period are inclusive.
        certs[position].validity = Validity { not_before: NOW, not_after: NOW };
        assert_eq!(validate_chain(&certs, LegalIdentity), Ok(party_a()));
    }
    let mut certs = chain();
    certs[3].validity.not_after = UnixTime(1_799_999_999);
    assert_eq!(
        rejection(&certs).to_string(),
        "the certificate of O=PartyA, L=London, C=GB expired at 2027-01-15T07:59:59Z, and \
         the current time is 2027-01-15T08:00:00Z; renew the certificate"
    );
}

#[test]
fn path_to_untrusted_root_is_rejected() {
    let certs = chain();
    let mut trusted = chain();
    let untrusted = CertificatePath::new(vec![
        certs[3].issued_by(&certs[2]),
        certs[2].issued_by(&certs[1]),
        certs[1].issued_by(&certs[0]),
        certs[0].issued_by(&certs[0]),
    ])
    .expect("a path");
    // The path leads to a root with the same name but a different key, first with that root
    // included and then without it.
    let root = trusted[0].issued_by(&trusted[0]);
    let rejection = |path: &CertificatePath, root: &Certificate| {
        validate_path(path, &root.clone().into(), NOW, LegalIdentity)
            .expect_err("the path is rejected")
    };
    let error = rejection(&untrusted, &root);
    assert!(matches!(error, PathError::UntrustedRoot { .. }));
    let without_root =
        CertificatePath::new(untrusted.certificates()[..3].to_vec()).expect("a path");
    let error = rejection(&without_root, &root);
    assert!(matches!(error, PathError::BadSignature { .. }));
    trusted[0].name = name("CN=Root, O=Other Network, L=London, C=GB");
    let root = trusted[0].issued_by(&trusted[0]);
    let error = rejection(&untrusted, &root);
    assert!(matches!(error, PathError::UntrustedRoot { .. }));
    // A path that contains only the root is rejected.
    let root_only = CertificatePath::new(vec![root.clone()]).expect("a path");
    assert_eq!(rejection(&root_only, &root), PathError::Empty);
}

#[test]
fn ca_constraints_are_enforced() {
    // The path length constraint applies even if the roles are correct.
    let mut certs = Vec::from(chain());
    certs[0].path_length = Some(1);
    assert!(matches!(rejection(&certs), PathError::TooLong { allowed: 1, found: 2, .. }));

    // A name outside the node CA's name constraint is rejected.
    let mut certs = chain();
    certs[3].name = name("O=PartyB, L=London, C=GB");
    assert_eq!(
        rejection(&certs),
        PathError::NameNotPermitted {
            issuer: party_a().into(),
            subject: name("O=PartyB, L=London, C=GB").into()
        }
    );
    // A node CA certifies only its own name. Other CAs may certify their whole subtree.
    certs[3].name = name("OU=Unit, O=PartyA, L=London, C=GB");
    assert!(matches!(rejection(&certs), PathError::NameNotPermitted { .. }));
    certs[2].name = certs[3].name.clone();
    certs[1].permitted = Some(party_a());
    assert!(validate_chain(&certs, LegalIdentity).is_ok());

    // A name constraint applies to all certificates below the CA, not only to the next one.
    let mut certs = chain();
    certs[1].permitted = Some(name("O=PartyB, L=London, C=GB"));
    let error = rejection(&certs);
    assert!(matches!(error, PathError::NameNotPermitted { .. }));

    // An excluded name is rejected, and other names are accepted.
    let mut certs = chain();
    certs[1].excluded = Some(party_a());
    let error = rejection(&certs);
    assert!(matches!(error, PathError::NameNotPermitted { .. }));
    certs[1].excluded = Some(name("O=PartyB, L=London, C=GB"));
    assert_eq!(validate_chain(&certs, LegalIdentity), Ok(party_a()));

    // The issuer is not a CA.
    let mut certs = chain();
    certs[2].path_length = None;
    certs[2].permitted = None;
    assert!(matches!(rejection(&certs), PathError::NotACa { .. }));

    // The leaf is a CA certificate, whose key usage does not allow signatures.
    let mut certs = chain();
    certs[3].path_length = Some(0);
    assert!(matches!(rejection(&certs), PathError::KeyUsage { .. }));
}

#[test]
fn role_hierarchy_is_enforced() {
    // Each role is issued directly by an intermediate CA, which only some combinations allow.
    for (role, issuer, is_valid) in [
        (LegalIdentity, DoormanCa, true),
        (ServiceIdentity, DoormanCa, true),
        (Tls, DoormanCa, false),
        (NetworkMap, DoormanCa, false),
        (LegalIdentity, NetworkMap, false),
        (LegalIdentity, NodeCa, false),
    ] {
        let mut certs = Vec::from(chain());
        certs.remove(2);
        certs[1].name = party_a();
        certs[1].role = Some(issuer);
        certs[2].role = Some(role);
        let result = validate_chain(&certs, role);
        if is_valid {
            assert_eq!(result, Ok(party_a()));
        } else {
            assert!(
                matches!(result, Err(PathError::RoleHierarchy { .. })),
                "{role} from {issuer}: {result:?}"
            );
        }
    }
    // An intermediate CA has no role.
    let mut certs = chain();
    certs[2].role = None;
    assert!(matches!(rejection(&certs), PathError::RoleHierarchy { issuer_role: None, .. }));
}

#[test]
fn ca_without_role_is_allowed_only_above_the_doorman() {
    // Each CA in turn issues a CA without a role, which certifies a network map signer. No other
    // constraint applies, so only the role hierarchy can reject the path.
    for depth in 1..=3 {
        let mut certs = Vec::from(chain());
        certs.truncate(depth);
        for ca in &mut certs {
            ca.path_length = Some(9);
            ca.permitted = None;
        }
        let issuer_role = certs[depth - 1].role;
        certs.push(TestCert::new(party_a().as_str(), None, Some(9)));
        certs.push(TestCert::new(party_a().as_str(), Some(NetworkMap), None));
        let expected = match issuer_role {
            None => Ok(party_a()),
            Some(_) => {
                Err(PathError::RoleHierarchy { subject: party_a().into(), role: None, issuer_role })
            }
        };
        assert_eq!(validate_chain(&certs, NetworkMap), expected);
    }
}

#[test]
fn doorman_must_be_able_to_certify_node_cas() {
    assert!(validate_chain(&chain()[..2], DoormanCa).is_ok());
    assert_eq!(validate_chain(&chain()[..3], NodeCa), Ok(party_a()));
    for (position, length) in [(0, 1), (1, 0)] {
        let mut certs = chain();
        certs[position].path_length = Some(length);
        let result = validate_chain(&certs[..2], DoormanCa);
        assert!(matches!(result, Err(PathError::TooLong { .. })));
    }
}

#[test]
fn signatures_and_order_are_checked() {
    let certs = chain();
    let root = certs[0].issued_by(&certs[0]);
    // The leaf's issuer has the right name but a different key.
    let mut impostor = chain();
    impostor[2].name = party_a();
    let certificates = vec![
        certs[3].issued_by(&impostor[2]),
        certs[2].issued_by(&certs[1]),
        certs[1].issued_by(&certs[0]),
    ];
    let path = CertificatePath::new(certificates.clone()).expect("a path");
    assert_eq!(
        validate_path(&path, &root.clone().into(), NOW, LegalIdentity),
        Err(PathError::BadSignature { subject: party_a().into(), issuer: party_a().into() })
    );
    // An intermediate certificate is missing.
    let path = CertificatePath::new(vec![certificates[0].clone(), certificates[2].clone()])
        .expect("a path");
    assert!(matches!(
        validate_path(&path, &root.clone().into(), NOW, LegalIdentity),
        Err(PathError::BrokenChain { .. })
    ));
    assert!(matches!(
        CertificatePath::new(Vec::new()),
        Err(CertificateError::PathLength { length: 0 })
    ));
    assert!(matches!(
        CertificatePath::new(vec![root; MAX_PATH_CERTIFICATES + 1]),
        Err(CertificateError::PathLength { .. })
    ));
}

#[test]
fn ca_issues_only_within_its_validity() {
    let ca = generate_ca(Ed25519);
    for now in [NOW.plus_days(-2), NOW.plus_days(8_000)] {
        assert!(NodeKeys::generate(&ca, &party_a(), Ed25519, now).is_err());
    }
    // A certificate issued near the end of the CA's validity expires together with the CA.
    let late = NOW.plus_days(7_000);
    let keys = NodeKeys::generate(&ca, &party_a(), Ed25519, late).expect("keys");
    assert_eq!(keys.expires_at(), ca.root().validity().not_after);
    assert!(ca.certify(Tls, &party_a(), keys.tls().key().public(), NOW).is_err());
}

#[test]
fn node_ca_renews_expired_certificates() {
    let ca = generate_ca(Ed25519);
    let keys = NodeKeys::generate(&ca, &party_a(), Ed25519, NOW).expect("keys");
    let late = keys.expires_at().plus_days(1);
    assert!(matches!(keys.validate(late), Err(PathError::Expired { .. })));
    let renewed = keys.clone().with_renewed_certificates(late).expect("new certificates");
    assert_eq!(renewed.validate(late), Ok(()));
    assert_eq!(renewed.party(), keys.party());
}

#[test]
fn identity_rejects_mismatched_key() {
    let ca = CertificateAuthority::development();
    let path = ca.network_map().path().clone();
    assert!(Identity::new(KeyPair::generate(Ed25519), path).is_err());
}

#[test]
fn path_round_trips_through_borsh_json_and_pem() {
    let ca = CertificateAuthority::development();
    let path = ca.network_map().path();
    let wire = borsh::to_vec(path).expect("bytes");
    assert_eq!(
        &borsh::from_slice::<CertificatePath>(&wire).expect("the encoded path decodes"),
        path
    );
    assert!(borsh::from_slice::<CertificatePath>(&wire[..wire.len() - 1]).is_err());
    assert!(borsh::from_slice::<CertificatePath>(&u32::MAX.to_le_bytes()).is_err());
    let json = serde_json::to_string(path).expect("JSON");
    assert_eq!(
        &serde_json::from_str::<CertificatePath>(&json).expect("the JSON path parses"),
        path
    );
    let pem: String = path.certificates().iter().map(Certificate::to_pem).collect();
    assert_eq!(
        Certificate::from_pem(pem.as_bytes()).expect("the PEM path parses"),
        path.certificates()
    );
    assert!(Certificate::from_pem(b"no PEM").is_err());
}

/// Flipping any bit makes the certificate unparsable or its path invalid. The development CA signs
/// with Ed25519, whose signatures have only one encoding.
#[test]
fn tampered_certificate_is_rejected() {
    let ca = CertificateAuthority::development();
    let ders = ca.network_map().path().to_ders();
    for position in 0..ders[0].len() {
        for bit in 0..8 {
            let mut tampered = ders.clone();
            tampered[0][position] ^= 1 << bit;
            if let Ok(path) = CertificatePath::from_ders(&tampered) {
                assert!(
                    validate_path(&path, &ca.trust(), NOW, NetworkMap).is_err(),
                    "bit {bit} of byte {position} changed"
                );
            }
        }
    }
}

proptest! {
    #[test]
    fn cut_or_random_certificates_never_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..64),
        cut: prop::sample::Index
    ) {
        let _ = Certificate::from_der(&bytes);
        let _ = Certificate::from_pem(&bytes);
        let der = CertificateAuthority::development().root().der().to_vec();
        prop_assert!(Certificate::from_der(&der[..cut.index(der.len())]).is_err());
        let longer = [&der[..], &[0]].concat();
        prop_assert!(Certificate::from_der(&longer).is_err());
    }
}
