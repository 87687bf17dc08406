//! MSP validation with CA setups that Fabric's tools do not generate: intermediate CAs, constrained
//! CAs and CRLs.

use std::sync::Arc;

use prost::Message as _;
use quorate_fabric::msp::{Identity, Msp, MspVersion};
use quorate_fabric::proto::common::msp_role::MspRoleType;
use quorate_fabric::proto::msp::{
    FabricCryptoConfig, FabricMspConfig, FabricNodeOUs, FabricOuIdentifier, MspConfig,
};
use quorate_identity::x509::{Certificate, ecdsa_verifications};
use quorate_testkit::assert_contains;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    DistinguishedName, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyIdMethod,
    KeyPair, KeyUsagePurpose, NameConstraints, PKCS_ED25519, RevokedCertParams, SerialNumber,
    date_time_ymd,
};

use crate::support::{assert_ends_with, assert_starts_with, role};

const ID: &str = "OrgMSP";

type Ca = CertifiedIssuer<'static, KeyPair>;

fn params(name: &str, units: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    for unit in units {
        params.distinguished_name.push(DnType::OrganizationalUnitName, *unit);
    }
    params.not_before = date_time_ymd(2024, 1, 1);
    params.not_after = date_time_ymd(2034, 1, 1);
    params
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = params(name, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

fn root(name: &str) -> Ca {
    CertifiedIssuer::self_signed(ca_params(name), key()).unwrap()
}

fn intermediate(parent: &Ca, name: &str) -> Ca {
    CertifiedIssuer::signed_by(ca_params(name), key(), parent).unwrap()
}

fn member(issuer: &Issuer<'_, KeyPair>, params: &CertificateParams) -> String {
    params.signed_by(&key(), issuer).unwrap().pem()
}

fn pems(cas: &[&Ca]) -> Vec<Vec<u8>> {
    cas.iter().map(|ca| ca.pem().into_bytes()).collect()
}

/// Returns an MSP definition whose node OUs are not bound to a particular CA.
fn definition(roots: &[&Ca], intermediates: &[&Ca]) -> FabricMspConfig {
    FabricMspConfig {
        name: ID.to_owned(),
        root_certs: pems(roots),
        intermediate_certs: pems(intermediates),
        fabric_node_ous: Some(FabricNodeOUs {
            enable: true,
            client_ou_identifier: Some(unit("client", None)),
            peer_ou_identifier: Some(unit("peer", None)),
            admin_ou_identifier: Some(unit("admin", None)),
            orderer_ou_identifier: Some(unit("orderer", None)),
        }),
        ..FabricMspConfig::default()
    }
}

fn unit(name: &str, certificate: Option<&Ca>) -> FabricOuIdentifier {
    FabricOuIdentifier {
        certificate: certificate.map_or_else(Vec::new, |ca| ca.pem().into_bytes()),
        organizational_unit_identifier: name.to_owned(),
    }
}

fn read(definition: &FabricMspConfig) -> Result<Arc<Msp>, String> {
    read_as(definition, MspVersion::V1_4_3)
}

fn read_as(definition: &FabricMspConfig, version: MspVersion) -> Result<Arc<Msp>, String> {
    let config = MspConfig { r#type: 0, config: definition.encode_to_vec() };
    Msp::from_config_with_version(&config, version).map(Arc::new).map_err(|error| error.to_string())
}

fn validate(msp: &Arc<Msp>, pem: &str) -> Result<Identity, String> {
    let identity = msp.identity(pem.as_bytes()).map_err(|error| format!("unreadable: {error}"))?;
    identity.validate().map_err(|error| error.to_string())?;
    Ok(identity)
}

fn has_role(identity: &Identity, kind: MspRoleType) -> bool {
    identity.satisfies(&role(ID, kind)).is_ok()
}

#[test]
fn only_leaf_cas_issue_identities() {
    let top = root("top");
    let middle = intermediate(&top, "middle");
    let low = intermediate(&middle, "low");
    let client = params("c", &["client"]);
    let msp = read(&definition(&[&top], &[&middle, &low])).unwrap();
    let identity = validate(&msp, &member(&low, &client)).unwrap();
    assert!(has_role(&identity, MspRoleType::Client));
    for inner in [&top, &middle] {
        let error = validate(&msp, &member(inner, &client)).unwrap_err();
        assert_contains(&error, "Parent certificate should be a leaf of the certification tree");
    }
    // If the definition omits the intermediate CAs, only identities issued by the root CA are
    // valid.
    let msp = read(&definition(&[&top], &[])).unwrap();
    validate(&msp, &member(&top, &client)).unwrap();
    let error = validate(&msp, &member(&middle, &client)).unwrap_err();
    assert_contains(&error, "certificate signed by unknown authority");
}

#[test]
fn identity_with_two_chains_is_rejected() {
    let first = root("first");
    let second = root("second");
    let shared = key().serialize_pem();
    let shared = || KeyPair::from_pem(&shared).unwrap();
    let params = ca_params("twice");
    let one = CertifiedIssuer::signed_by(params.clone(), shared(), &first).unwrap();
    let two = CertifiedIssuer::signed_by(params, shared(), &second).unwrap();
    let msp = read(&definition(&[&first, &second], &[&one, &two])).unwrap();
    let error = validate(&msp, &member(&one, &self::params("c", &["client"]))).unwrap_err();
    assert_eq!(error, "unreadable: this MSP only supports a single validation chain, got 2");
}

#[test]
fn chain_is_validated_at_certificate_not_before() {
    let mut short = ca_params("short");
    short.not_after = date_time_ymd(2025, 1, 1);
    let short = CertifiedIssuer::self_signed(short, key()).unwrap();
    let msp = read(&definition(&[&short], &[])).unwrap();
    let mut early = params("c", &["client"]);
    validate(&msp, &member(&short, &early)).unwrap();
    early.not_before = date_time_ymd(2026, 1, 1);
    let error = validate(&msp, &member(&short, &early)).unwrap_err();
    assert_contains(
        &error,
        "certificate has expired or is not yet valid: current time 2026-01-01T00:00:01Z is after \
         2025-01-01T00:00:00Z",
    );
}

#[test]
fn ca_constraints_are_enforced() {
    let top = root("top");
    let client = params("peer0.org.test", &["client"]);

    let mut no_length = ca_params("no length");
    no_length.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let no_length = CertifiedIssuer::signed_by(no_length, key(), &top).unwrap();
    let deeper = intermediate(&no_length, "deeper");
    let msp = read(&definition(&[&top], &[&no_length, &deeper])).unwrap();
    let error = validate(&msp, &member(&deeper, &client)).unwrap_err();
    assert_contains(&error, "too many intermediates for path length constraint");

    let mut not_for_servers = ca_params("for clients");
    not_for_servers.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let not_for_servers = CertifiedIssuer::self_signed(not_for_servers, key()).unwrap();
    let error = read(&definition(&[&not_for_servers], &[])).unwrap_err();
    assert_contains(&error, "incompatible key usage");

    let mut no_signer = ca_params("no signer");
    no_signer.key_usages = vec![KeyUsagePurpose::CrlSign];
    let no_signer = CertifiedIssuer::signed_by(no_signer, key(), &top).unwrap();
    let msp = read(&definition(&[&top], &[&no_signer])).unwrap();
    let error = validate(&msp, &member(&no_signer, &client)).unwrap_err();
    assert_contains(
        &error,
        "signed by unknown authority (possibly because of \"x509: invalid signature: parent \
         certificate cannot sign this kind of certificate\" while trying to verify candidate \
         authority certificate \"no signer\")",
    );

    let mut named = ca_params("named");
    named.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("org.test".to_owned())],
        excluded_subtrees: vec![],
    });
    let named = CertifiedIssuer::self_signed(named, key()).unwrap();
    let msp = read(&definition(&[&named], &[])).unwrap();
    let with_name = |name: &str| {
        let mut client = client.clone();
        client.subject_alt_names = vec![rcgen::SanType::DnsName(name.try_into().unwrap())];
        member(&named, &client)
    };
    validate(&msp, &with_name("peer0.org.test")).unwrap();
    let error = validate(&msp, &with_name("peer0.other.test")).unwrap_err();
    assert_contains(&error, "not authorized to sign for this name");
    let error = validate(&msp, &member(&named, &client)).unwrap_err();
    assert_contains(&error, "issuer has name constraints but leaf doesn't have a SAN extension");
    validate(&msp, &member(&named, &params("User1@org.test", &["client"]))).unwrap();

    let mut critical = client.clone();
    let mut extension =
        rcgen::CustomExtension::from_oid_content(&[1, 2, 3, 4, 5], vec![0x05, 0x00]);
    extension.set_criticality(true);
    critical.custom_extensions = vec![extension];
    let msp = read(&definition(&[&top], &[])).unwrap();
    let error = validate(&msp, &member(&top, &critical)).unwrap_err();
    assert_contains(&error, "unhandled critical extension");
}

#[test]
fn unusable_cas_are_rejected() {
    let top = root("top");
    let mut without_id = ca_params("without id");
    without_id.key_identifier_method = KeyIdMethod::PreSpecified(vec![1, 2, 3]);
    let with_id = CertifiedIssuer::self_signed(without_id, key()).unwrap();
    read(&definition(&[&with_id], &[])).unwrap();

    let ed25519 = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let ed25519 = CertifiedIssuer::self_signed(ca_params("ed25519"), ed25519).unwrap();
    read(&definition(&[&ed25519], &[])).unwrap();

    // An intermediate CA whose root is missing.
    let stray = intermediate(&root("elsewhere"), "stray");
    let error = read(&definition(&[&top], &[&stray])).unwrap_err();
    assert_eq!(
        error,
        "the supplied identity is not valid: x509: certificate signed by unknown authority"
    );

    // TLS CAs may use any key type, but every TLS intermediate must chain to a TLS root.
    let mut tls = definition(&[&top], &[]);
    tls.tls_root_certs = pems(&[&ed25519]);
    assert_eq!(read(&tls).unwrap().tls_roots().len(), 1);
    tls.tls_intermediate_certs = pems(&[&stray]);
    let error = read(&tls).unwrap_err();
    let serial = Certificate::from_pem(stray.pem().as_bytes()).unwrap().serial_decimal();
    assert_eq!(
        error,
        format!(
            "CA Certificate is not valid, (SN: {serial}): could not obtain certification chain: \
             the supplied identity is not valid: x509: certificate signed by unknown authority"
        )
    );
    tls.tls_root_certs = vec![member(&top, &params("leaf", &[])).into_bytes()];
    let error = read(&tls).unwrap_err();
    assert_starts_with(error, "CA Certificate did not have the CA attribute, (SN: ");

    let mut hashes = definition(&[&top], &[]);
    hashes.crypto_config = Some(FabricCryptoConfig {
        signature_hash_family: "SHA3".to_owned(),
        identity_identifier_hash_function: "SHA3_256".to_owned(),
    });
    let msp = read(&hashes).unwrap();
    let identity = validate(&msp, &member(&top, &params("c", &["client"]))).unwrap();
    assert_eq!(identity.id().len(), 64);
    identity.verify(b"message", b"nonsense").unwrap_err();
}

#[test]
fn node_ou_can_be_bound_to_a_ca() {
    let top = root("top");
    let left = intermediate(&top, "left");
    let right = intermediate(&top, "right");
    let mut bound = definition(&[&top], &[&left, &right]);
    let units = bound.fabric_node_ous.as_mut().unwrap();
    units.client_ou_identifier = Some(unit("client", Some(&left)));
    let msp = read(&bound).unwrap();
    let client = params("c", &["client"]);
    validate(&msp, &member(&left, &client)).unwrap();
    let error = validate(&msp, &member(&right, &client)).unwrap_err();
    assert_contains(&error, "certifiersIdentifier does not match: [client(");
    validate(&msp, &member(&right, &params("p", &["peer"]))).unwrap();

    let units = bound.fabric_node_ous.as_mut().unwrap();
    units.client_ou_identifier = Some(unit("client", Some(&root("stranger")))); // terms: allow
    let error = read(&bound).unwrap_err();
    assert_starts_with(error, "Failed adding OU. Certificate [");
}

#[test]
fn listed_ous_are_required_without_node_ous() {
    let top = root("top");
    let admin = member(&top, &params("a", &["sales"]));
    let mut listed = definition(&[&top], &[]);
    listed.fabric_node_ous = None;
    assert_eq!(
        read(&listed).unwrap_err(),
        "administrators must be declared when no admin ou classification is set"
    );
    listed.admins = vec![admin.clone().into_bytes()];
    listed.organizational_unit_identifiers =
        vec![unit("sales", Some(&top)), unit("sales", Some(&top))];
    let msp = read(&listed).unwrap();
    let identity = validate(&msp, &admin).unwrap();
    assert!(has_role(&identity, MspRoleType::Admin) && has_role(&identity, MspRoleType::Member));
    validate(&msp, &member(&top, &params("x", &["other", "sales"]))).unwrap();
    let error = validate(&msp, &member(&top, &params("x", &["other"]))).unwrap_err();
    assert_contains(&error, "none of the identity's organizational units [other(");
    let error = validate(&msp, &member(&top, &params("x", &[]))).unwrap_err();
    assert_contains(&error, "does not contain an Organizational Unit (OU)");

    listed.admins = vec![member(&top, &params("a", &["other"])).into_bytes()];
    let error = read(&listed).unwrap_err();
    assert_starts_with(error, "admin 0 is invalid: could not validate identity's OUs: ");
}

#[test]
fn admins_are_recognised_by_certificate_or_ou() {
    let top = root("top");
    let mut both = definition(&[&top], &[]);
    let named = member(&top, &params("a", &["client"]));
    both.admins = vec![named.clone().into_bytes()];
    let msp = read(&both).unwrap();
    let named = validate(&msp, &named).unwrap();
    assert!(has_role(&named, MspRoleType::Admin) && has_role(&named, MspRoleType::Client));
    let by_unit = validate(&msp, &member(&top, &params("a", &["admin"]))).unwrap();
    assert!(has_role(&by_unit, MspRoleType::Admin) && !has_role(&by_unit, MspRoleType::Client));

    both.admins = vec![member(&top, &params("a", &["peer"])).into_bytes()];
    assert_eq!(
        read(&both).unwrap_err(),
        "admin 0 is invalid [The identity does not contain OU [CLIENT], MSP: [OrgMSP],The \
         identity does not contain OU [ADMIN], MSP: [OrgMSP]]"
    );
    // MSP version 1.1 requires admins to be clients, and requires both the client OU and the peer
    // OU.
    assert_eq!(
        read_as(&both, MspVersion::V1_1).unwrap_err(),
        "admin 0 is invalid: The identity is not a [CLIENT] under this MSP [OrgMSP]: The identity \
         does not contain OU [CLIENT], MSP: [OrgMSP]"
    );
    both.fabric_node_ous.as_mut().unwrap().peer_ou_identifier = None;
    assert_eq!(
        read_as(&both, MspVersion::V1_3).unwrap_err(),
        "Failed setting up NodeOUs. PeerOU must be different from nil."
    );
}

#[test]
fn empty_node_ous_are_not_enforced() {
    let top = root("top");
    let mut none = definition(&[&top], &[]);
    none.fabric_node_ous = Some(FabricNodeOUs { enable: true, ..FabricNodeOUs::default() });
    none.admins = vec![member(&top, &params("a", &[])).into_bytes()];
    let msp = read(&none).unwrap();
    validate(&msp, &member(&top, &params("x", &[]))).unwrap();
}

fn crl(issuer: &Ca, serials: &[u64]) -> Vec<u8> {
    let revoked = |serial: &u64| RevokedCertParams {
        serial_number: SerialNumber::from(*serial),
        revocation_time: date_time_ymd(2024, 6, 1),
        reason_code: None,
        invalidity_date: None,
    };
    CertificateRevocationListParams {
        this_update: date_time_ymd(2024, 6, 1),
        next_update: date_time_ymd(2024, 7, 1),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: serials.iter().map(revoked).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    }
    .signed_by(issuer)
    .unwrap()
    .pem()
    .unwrap()
    .into_bytes()
}

#[test]
fn crl_applies_only_to_its_issuer() {
    let top = root("top");
    let left = intermediate(&top, "left");
    let right = intermediate(&top, "right");
    let numbered = |serial: u64| {
        let mut params = params("c", &["client"]);
        params.serial_number = Some(SerialNumber::from(serial));
        params
    };
    let mut revoking = definition(&[&top], &[&left, &right]);
    // CRL dates are not checked, so an outdated CRL still applies.
    revoking.revocation_list = vec![crl(&left, &[7, 200])];
    let msp = read(&revoking).unwrap();
    for serial in [7, 200] {
        let error = validate(&msp, &member(&left, &numbered(serial))).unwrap_err();
        assert_ends_with(error, "The certificate has been revoked");
    }
    validate(&msp, &member(&left, &numbered(8))).unwrap();
    validate(&msp, &member(&right, &numbered(7))).unwrap();

    // A CRL that names the CA but is signed by another key is ignored.
    let mut forged = ca_params("left");
    forged.key_identifier_method = KeyIdMethod::PreSpecified(
        Certificate::from_pem(left.pem().as_bytes()).unwrap().subject_key_id().unwrap().to_vec(),
    );
    let forger = CertifiedIssuer::self_signed(forged, key()).unwrap();
    revoking.revocation_list = vec![crl(&forger, &[7])];
    let msp = read(&revoking).unwrap();
    validate(&msp, &member(&left, &numbered(7))).unwrap();

    // A revoked intermediate CA invalidates the MSP definition.
    let serial = Certificate::from_pem(left.pem().as_bytes()).unwrap();
    let mut own = ca_params("left");
    own.serial_number = Some(SerialNumber::from(42_u64));
    let left = CertifiedIssuer::signed_by(own, key(), &top).unwrap();
    let mut revoking = definition(&[&top], &[&left]);
    revoking.revocation_list = vec![crl(&top, &[42])];
    assert_eq!(
        read(&revoking).unwrap_err(),
        "CA Certificate is not valid, (SN: 42): The certificate has been revoked"
    );
    assert_ne!(serial.serial_decimal(), "42");

    revoking.revocation_list = vec![b"no list".to_vec()];
    let error = read(&revoking).unwrap_err();
    assert_starts_with(error, "could not parse RevocationList: ");
}

#[test]
fn listed_ous_are_required_in_addition_to_node_ous() {
    let top = root("top");
    let mut both = definition(&[&top], &[]);
    both.organizational_unit_identifiers = vec![unit("peer", Some(&top))];
    let msp = read(&both).unwrap();
    validate(&msp, &member(&top, &params("x", &["peer"]))).unwrap();
    let error = validate(&msp, &member(&top, &params("x", &["client"]))).unwrap_err();
    assert_contains(&error, "none of the identity's organizational units");
}

/// Validates `pem`, and returns the result with the number of signatures that this has verified.
fn count_verifications(msp: &Arc<Msp>, pem: &str) -> (Result<Identity, String>, u64) {
    let before = ecdsa_verifications();
    let result = validate(msp, pem);
    (result, ecdsa_verifications() - before)
}

/// Half of the generated certificates have a high-S signature.
#[test]
fn chain_is_verified_once_in_a_process() {
    let top = root("top");
    let middle = intermediate(&top, "middle");
    let definition = definition(&[&top], &[&middle]);
    let msp = read(&definition).unwrap();
    let after_update = read(&definition).unwrap();
    for _ in 0..20 {
        let pem = member(&middle, &params("c", &["client"]));
        let (first, count) = count_verifications(&msp, &pem);
        assert_eq!(count, 2, "one for each certificate below the root");
        let first = first.unwrap();
        for (msp, pem) in [(&msp, &pem), (&after_update, &pem), (&msp, &format!("text\n{pem}"))] {
            let (again, count) = count_verifications(msp, pem);
            let again = again.unwrap();
            assert_eq!((again.id(), again.certificate()), (first.id(), first.certificate()));
            assert_eq!(count, 0);
        }
    }
}

#[test]
fn cached_identity_is_validated_again_after_its_msp_changes() {
    let top = root("top");
    let mut client = params("c", &["client"]);
    client.serial_number = Some(SerialNumber::from(7));
    let pem = member(&top, &client);
    let original = definition(&[&top], &[]);
    validate(&read(&original).unwrap(), &pem).unwrap();
    let revoking = FabricMspConfig { revocation_list: vec![crl(&top, &[7])], ..original.clone() };
    for (changed, reason) in [
        (revoking, "The certificate has been revoked"),
        (definition(&[&root("other")], &[]), "certificate signed by unknown authority"),
    ] {
        let changed = read(&changed).unwrap();
        for _ in 0..2 {
            assert_contains(&validate(&changed, &pem).unwrap_err(), reason);
        }
    }
    // Another channel may still have the old definition, or the same one under other rules.
    validate(&read(&original).unwrap(), &pem).unwrap();
    let ed25519 = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let ed25519 = params("e", &["client"]).signed_by(&ed25519, &top).unwrap().pem();
    validate(&read_as(&original, MspVersion::V3_0).unwrap(), &ed25519).unwrap();
    validate(&read(&original).unwrap(), &ed25519).unwrap_err();
}

#[test]
fn identity_of_an_unknown_ca_is_not_cached() {
    let msp = read(&definition(&[&root("top")], &[])).unwrap();
    let pem = member(&root("top"), &params("c", &["client"]));
    for _ in 0..2 {
        let (result, count) = count_verifications(&msp, &pem);
        assert_eq!((result.is_ok(), count), (false, 1));
    }
}
