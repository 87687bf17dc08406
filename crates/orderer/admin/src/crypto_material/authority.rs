//! Self-signed CAs for generated organisations, and the certificates that they issue.

use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use aws_lc_rs::signature::Ed25519KeyPair;
use quorate_identity::x509;
use quorate_runtime::net;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationListParams,
    CustomExtension, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData, RevokedCertParams, SanType, SerialNumber,
    SignatureAlgorithm, SigningKey,
};
use time::{Duration, OffsetDateTime};
use zeroize::Zeroizing;

use super::yaml::{KeyAlgorithm, Spec};
use super::{CryptoError, Result};

const VALIDITY: Duration = Duration::days(3650);
/// How far in the past the validity of a certificate starts, to tolerate clock skew.
const BACKDATING: Duration = Duration::minutes(5);
const SERIAL_BYTES: usize = 16;

/// The role in its organisation of the node or user for which a certificate is generated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberRole {
    Client,
    Peer,
    Admin,
    Orderer,
}

impl MemberRole {
    /// Returns the organisational unit (node OU) by which Fabric recognises this role.
    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
            Self::Admin => "admin",
            Self::Orderer => "orderer",
        }
    }
}

/// A private key and its certificate, both PEM-encoded.
pub(super) struct IssuedCertificate {
    pub(super) key: Zeroizing<String>,
    pub(super) certificate: String,
}

/// A self-signed CA with its private key.
pub(super) struct Ca {
    pub(super) name: String,
    /// The X.509 name attributes that start the subject of every certificate that this CA issues.
    subject: Vec<(DnType, String)>,
    /// The organisational unit configured for the CA. The certificates that the CA issues have it
    /// too.
    unit: Option<String>,
    not_before: OffsetDateTime,
    issuer: Issuer<'static, LowSSigner>,
    /// The CA's certificate, PEM-encoded.
    pub(super) certificate: String,
}

impl Ca {
    pub(super) fn new(
        organization: &str,
        name: &str,
        spec: &Spec,
        now: OffsetDateTime,
    ) -> Result<Self> {
        let not_before = round_to_minute(now) - BACKDATING;
        let (subject, unit) = subject(spec);
        let pair = generate_key(spec.public_key_algorithm).map_err(certificate_error(name))?;
        let mut params = params(not_before);
        let mut ca_subject = subject.clone();
        ca_subject.push((DnType::OrganizationName, organization.to_owned()));
        if let Some(unit) = &unit {
            ca_subject.push((DnType::OrganizationalUnitName, unit.clone()));
        }
        params.distinguished_name = distinguished_name(ca_subject, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyEncipherment,
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
        ];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        let key_id = digest(&SHA256, pair.der_bytes());
        params.key_identifier_method = KeyIdMethod::PreSpecified(key_id.as_ref().to_vec());
        let signer = LowSSigner::new(pair, name)?;
        let certificate = params.self_signed(&signer).map_err(certificate_error(name))?;
        Ok(Self {
            name: name.to_owned(),
            subject,
            unit,
            not_before,
            certificate: pem(&certificate),
            issuer: Issuer::new(params, signer),
        })
    }

    /// Loads an existing CA from its PEM-encoded certificate and private key.
    pub(super) fn load(
        name: &str,
        spec: &Spec,
        now: OffsetDateTime,
        certificate: String,
        key: &str,
    ) -> Result<Self> {
        let pair = KeyPair::from_pem(key).map_err(certificate_error(name))?;
        let signer = LowSSigner::new(pair, name)?;
        let issuer =
            Issuer::from_ca_cert_pem(&certificate, signer).map_err(certificate_error(name))?;
        let (subject, unit) = subject(spec);
        Ok(Self {
            name: name.to_owned(),
            subject,
            unit,
            not_before: round_to_minute(now) - BACKDATING,
            issuer,
            certificate,
        })
    }

    pub(super) fn key_pem(&self) -> Zeroizing<String> {
        Zeroizing::new(self.issuer.key().pair.serialize_pem())
    }

    /// Issues the signing certificate with which a member acts for the organisation.
    pub(super) fn issue_identity(
        &self,
        name: &str,
        unit: Option<&str>,
        algorithm: KeyAlgorithm,
    ) -> Result<IssuedCertificate> {
        let mut params = self.leaf_params(name, unit);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        self.issue(name, params, algorithm)
    }

    /// Issues a TLS certificate for both client and server authentication.
    pub(super) fn issue_tls(
        &self,
        name: &str,
        sans: &[String],
        algorithm: KeyAlgorithm,
    ) -> Result<IssuedCertificate> {
        let mut params = self.leaf_params(name, None);
        params.key_usages =
            vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let sans = Vec::from_iter(sans.iter().map(|san| net::unbracketed(san)));
        // Go writes DNS names before IP addresses.
        for san in sans.iter().filter(|san| san.parse::<IpAddr>().is_err()) {
            let dns = (*san).try_into().map_err(certificate_error(name))?;
            params.subject_alt_names.push(SanType::DnsName(dns));
        }
        for address in sans.iter().filter_map(|san| san.parse::<IpAddr>().ok()) {
            params.subject_alt_names.push(SanType::IpAddress(address));
        }
        self.issue(name, params, algorithm)
    }

    /// Returns a PEM-encoded CRL that lists only `certificate`.
    pub(super) fn revoke(&self, certificate: &str) -> Result<String> {
        let parse = |pem: &str| {
            x509::Certificate::from_pem(pem.as_bytes()).map_err(certificate_error(&self.name))
        };
        let ca = parse(&self.certificate)?;
        let revoked = parse(certificate)?;
        // Fabric applies a CRL only if it has the key identifier of the CA's certificate.
        let key_id = ca.subject_key_id().unwrap_or_default().to_vec();
        let params = CertificateRevocationListParams {
            this_update: self.not_before,
            next_update: self.not_before + VALIDITY,
            crl_number: self.not_before.unix_timestamp().unsigned_abs().into(),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: SerialNumber::from_slice(revoked.serial()),
                revocation_time: self.not_before,
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::PreSpecified(key_id),
        };
        let list = params.signed_by(&self.issuer).and_then(|list| list.pem());
        list.map_err(certificate_error(&self.name))
    }

    fn leaf_params(&self, name: &str, unit: Option<&str>) -> CertificateParams {
        let mut params = params(self.not_before);
        let mut subject = self.subject.clone();
        let ca_unit = self.unit.clone();
        subject.extend(ca_unit.map(|ca_unit| (DnType::OrganizationalUnitName, ca_unit)));
        // rcgen keeps one value per attribute type, but treats the same type given by OID as a
        // different one.
        let kind = match self.unit {
            Some(_) => DnType::CustomDnType(vec![2, 5, 4, 11]),
            None => DnType::OrganizationalUnitName,
        };
        subject.extend(unit.map(|unit| (kind, unit.to_owned())));
        params.distinguished_name = distinguished_name(subject, name);
        params.use_authority_key_identifier_extension = true;
        // Marks the certificate as not a CA, without the key identifier that rcgen would add.
        const EMPTY_SEQUENCE: [u8; 2] = [0x30, 0x00];
        let mut constraints =
            CustomExtension::from_oid_content(&[2, 5, 29, 19], EMPTY_SEQUENCE.to_vec());
        constraints.set_criticality(true);
        params.custom_extensions = vec![constraints];
        params
    }

    fn issue(
        &self,
        name: &str,
        params: CertificateParams,
        algorithm: KeyAlgorithm,
    ) -> Result<IssuedCertificate> {
        let pair = generate_key(algorithm).map_err(certificate_error(name))?;
        let certificate = params.signed_by(&pair, &self.issuer).map_err(certificate_error(name))?;
        Ok(IssuedCertificate {
            key: Zeroizing::new(pair.serialize_pem()),
            certificate: pem(&certificate),
        })
    }
}

fn generate_key(algorithm: KeyAlgorithm) -> Result<KeyPair, rcgen::Error> {
    match algorithm {
        KeyAlgorithm::Ecdsa => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
        KeyAlgorithm::Ed25519 => {
            // rcgen would write PKCS#8 version 2, which OpenSSL 3.0 cannot read.
            let key = Ed25519KeyPair::generate_pkcs8v1(&SystemRandom::new())
                .map_err(|_| rcgen::Error::RingUnspecified)?;
            KeyPair::try_from(key.as_ref())
        }
    }
}

/// Returns the subject attributes shared by all certificates of a CA, and the CA's organisational
/// unit.
fn subject(spec: &Spec) -> (Vec<(DnType, String)>, Option<String>) {
    let non_empty = |value: &Option<String>| value.clone().filter(|value| !value.is_empty());
    let or_default = |value: &Option<String>, default: &str| {
        non_empty(value).unwrap_or_else(|| default.to_owned())
    };
    let province = or_default(&spec.province, "California");
    let locality = or_default(&spec.locality, "San Francisco");
    let mut subject = vec![
        (DnType::CountryName, or_default(&spec.country, "US")),
        (DnType::StateOrProvinceName, province),
        (DnType::LocalityName, locality),
    ];
    // Street address and postal code.
    for (oid, value) in [(9, &spec.street_address), (17, &spec.postal_code)] {
        if let Some(value) = non_empty(value) {
            subject.push((DnType::CustomDnType(vec![2, 5, 4, oid]), value));
        }
    }
    (subject, non_empty(&spec.organizational_unit))
}

fn certificate_error<E: ToString>(name: &str) -> impl FnOnce(E) -> CryptoError {
    move |error| CryptoError::Certificate { name: name.to_owned(), reason: error.to_string() }
}

fn params(not_before: OffsetDateTime) -> CertificateParams {
    let mut serial = [0; SERIAL_BYTES];
    SystemRandom::new().fill(&mut serial).expect("the aws-lc random generator does not fail");
    // Make the serial number positive and give it its full length.
    serial[0] = serial[0] & 0x7f | 0x40;
    let mut params = CertificateParams::default();
    params.not_before = not_before;
    params.not_after = not_before + VALIDITY;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params
}

fn distinguished_name(subject: Vec<(DnType, String)>, common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    let common_name = (DnType::CommonName, common_name.to_owned());
    for (kind, value) in subject.into_iter().chain([common_name]) {
        let value = match value.as_str().try_into() {
            Ok(printable) => DnValue::PrintableString(printable),
            Err(_) => DnValue::Utf8String(value),
        };
        name.push(kind, value);
    }
    name
}

fn round_to_minute(time: OffsetDateTime) -> OffsetDateTime {
    let seconds = time.unix_timestamp();
    let minutes = (seconds + 30).div_euclid(60);
    OffsetDateTime::from_unix_timestamp(minutes * 60).unwrap_or(time)
}

fn pem(certificate: &Certificate) -> String {
    certificate.pem().replace("\r\n", "\n")
}

/// A certificate signer that produces low-S ECDSA signatures. Fabric rewrites certificates with
/// high-S signatures, and then fails to find them by their original bytes.
struct LowSSigner {
    pair: KeyPair,
    signer: x509::SigningKey,
}

impl LowSSigner {
    fn new(pair: KeyPair, name: &str) -> Result<Self> {
        let signer = x509::SigningKey::from_der(pair.serialized_der());
        let signer = signer.map_err(certificate_error(name))?;
        Ok(Self { pair, signer })
    }
}

impl PublicKeyData for LowSSigner {
    fn der_bytes(&self) -> &[u8] {
        self.pair.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.pair.algorithm()
    }
}

impl SigningKey for LowSSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.signer.sign(message))
    }
}
