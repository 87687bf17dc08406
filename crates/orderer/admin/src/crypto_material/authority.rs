//! Self-signed CAs for generated organisations, and the certificates that they issue.

use std::net::IpAddr;
use std::str::FromStr;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use quorate_identity::x509;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CustomExtension, DistinguishedName, DnType,
    DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PublicKeyData, SanType, SerialNumber, SignatureAlgorithm, SigningKey,
};
use time::{Duration, OffsetDateTime};
use zeroize::Zeroizing;

use super::CryptoError;
use super::yaml::Spec;

/// The validity period of generated certificates.
const VALIDITY: Duration = Duration::days(3650);
/// How far in the past the validity of a certificate starts, to tolerate clock skew.
const BACKDATING: Duration = Duration::minutes(5);
const SERIAL_BYTES: usize = 16;

/// The role of a certificate's owner in its organisation.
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
    name: String,
    /// The attributes with which the subject of every certificate of this CA starts.
    subject: Vec<(DnType, String)>,
    /// The organisational unit configured for the CA. The certificates that the CA issues have it
    /// too.
    unit: Option<String>,
    not_before: OffsetDateTime,
    issuer: Issuer<'static, LowSSigner>,
    certificate: String,
}

impl Ca {
    pub(super) fn new(
        organization: &str,
        name: &str,
        spec: &Spec,
        now: OffsetDateTime,
    ) -> Result<Self, CryptoError> {
        let not_before = round_to_minute(now) - BACKDATING;
        let (subject, unit) = subject(spec);
        let key = Key::new(name)?;
        let mut params = params(not_before);
        let mut ca_subject = subject.clone();
        ca_subject.push((DnType::OrganizationName, organization.to_owned()));
        ca_subject.extend(
            unit.clone()
                .map(|unit| (DnType::OrganizationalUnitName, unit)),
        );
        params.distinguished_name = distinguished_name(ca_subject, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyEncipherment,
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
        ];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        ];
        let key_id = digest(&SHA256, key.pair.der_bytes());
        params.key_identifier_method = KeyIdMethod::PreSpecified(key_id.as_ref().to_vec());
        let signer = LowSSigner::new(key, name)?;
        let certificate = params
            .self_signed(&signer)
            .map_err(|error| certificate_error(name, &error))?;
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
    ) -> Result<Self, CryptoError> {
        let pair = KeyPair::from_pem(key).map_err(|error| certificate_error(name, &error))?;
        let signer = LowSSigner::new(Key { pair }, name)?;
        let issuer = Issuer::from_ca_cert_pem(&certificate, signer)
            .map_err(|error| certificate_error(name, &error))?;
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

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn certificate_pem(&self) -> &str {
        &self.certificate
    }

    pub(super) fn key_pem(&self) -> Zeroizing<String> {
        self.issuer.key().key.pem()
    }

    /// Issues the signing certificate with which a member acts for the organisation.
    pub(super) fn issue_identity(
        &self,
        name: &str,
        unit: Option<&str>,
    ) -> Result<IssuedCertificate, CryptoError> {
        let mut params = self.leaf_params(name, unit);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        self.issue(name, params)
    }

    /// Issues a TLS certificate for both client and server authentication.
    pub(super) fn issue_tls(
        &self,
        name: &str,
        sans: &[String],
    ) -> Result<IssuedCertificate, CryptoError> {
        let mut params = self.leaf_params(name, None);
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyEncipherment,
        ];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        // Go writes DNS names before IP addresses.
        let (addresses, names): (Vec<&String>, Vec<&String>) = sans
            .iter()
            .partition(|san| IpAddr::from_str(san.as_str()).is_ok());
        for san in names.into_iter().chain(addresses) {
            let san = match IpAddr::from_str(san) {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => {
                    let dns = san.as_str().try_into();
                    SanType::DnsName(dns.map_err(|error| certificate_error(name, &error))?)
                }
            };
            params.subject_alt_names.push(san);
        }
        self.issue(name, params)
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
    ) -> Result<IssuedCertificate, CryptoError> {
        let key = Key::new(name)?;
        let certificate = params
            .signed_by(&key.pair, &self.issuer)
            .map_err(|error| certificate_error(name, &error))?;
        Ok(IssuedCertificate {
            key: key.pem(),
            certificate: pem(&certificate),
        })
    }
}

/// Returns the subject attributes shared by all certificates of a CA, and the CA's organisational
/// unit.
fn subject(spec: &Spec) -> (Vec<(DnType, String)>, Option<String>) {
    let non_empty = |value: &Option<String>| value.clone().filter(|value| !value.is_empty());
    let or_default = |value: &Option<String>, default: &str| {
        non_empty(value).unwrap_or_else(|| default.to_owned())
    };
    let mut subject = vec![
        (DnType::CountryName, or_default(&spec.country, "US")),
        (
            DnType::StateOrProvinceName,
            or_default(&spec.province, "California"),
        ),
        (
            DnType::LocalityName,
            or_default(&spec.locality, "San Francisco"),
        ),
    ];
    // Street address and postal code.
    for (oid, value) in [(9, &spec.street_address), (17, &spec.postal_code)] {
        if let Some(value) = non_empty(value) {
            subject.push((DnType::CustomDnType(vec![2, 5, 4, oid]), value));
        }
    }
    (subject, non_empty(&spec.organizational_unit))
}

fn certificate_error(name: &str, error: &rcgen::Error) -> CryptoError {
    CryptoError::Certificate {
        name: name.to_owned(),
        reason: error.to_string(),
    }
}

fn params(not_before: OffsetDateTime) -> CertificateParams {
    let mut serial = [0; SERIAL_BYTES];
    SystemRandom::new()
        .fill(&mut serial)
        .expect("the aws-lc random generator does not fail");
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

struct Key {
    pair: KeyPair,
}

impl Key {
    fn new(name: &str) -> Result<Self, CryptoError> {
        let pair = KeyPair::generate().map_err(|error| certificate_error(name, &error))?;
        Ok(Self { pair })
    }

    fn pem(&self) -> Zeroizing<String> {
        Zeroizing::new(self.pair.serialize_pem())
    }
}

/// A certificate signer that produces low-S ECDSA signatures. Fabric rewrites certificates with
/// high-S signatures, and then fails to find them by their original bytes.
struct LowSSigner {
    key: Key,
    signer: x509::SigningKey,
}

impl LowSSigner {
    fn new(key: Key, name: &str) -> Result<Self, CryptoError> {
        let signer = x509::SigningKey::from_der(key.pair.serialized_der());
        let signer = signer.map_err(|error| CryptoError::Certificate {
            name: name.to_owned(),
            reason: error.to_string(),
        })?;
        Ok(Self { key, signer })
    }
}

impl PublicKeyData for LowSSigner {
    fn der_bytes(&self) -> &[u8] {
        self.key.pair.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.key.pair.algorithm()
    }
}

impl SigningKey for LowSSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.signer.sign(message))
    }
}
