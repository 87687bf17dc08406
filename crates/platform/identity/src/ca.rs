//! Issues certificates for development networks and for bootstrapping a network.
//!
//! [`CertificateAuthority`] is the top of the hierarchy: the root CA, the doorman and the network
//! map signer. It certifies the [`NodeKeys`](crate::NodeKeys) of nodes. A production network has
//! its own external CA, but its nodes still use `NodeKeys`.
//!
//! `rcgen` encodes the certificates, and this crate supplies the names and the role extension.
//! [`crate::key_store`] stores keys in files.

use std::path::Path;
use std::sync::OnceLock;

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyUsagePurpose, NameConstraints,
    PublicKeyData, SignatureAlgorithm, SigningKey as CertificateSigner,
};
use time::OffsetDateTime;

use crate::certificate::{
    CertRole, Certificate, CertificateError, CertificatePath, UnixTime, Validity,
};
use crate::der;
use crate::hash::SecureHash;
use crate::identity::Identity;
use crate::key_store::{KeyStoreError, KeyStoreReader, ROOT_ALIAS, write_identities};
use crate::keys::{KeyPair, PublicKey, SignatureScheme};
use crate::name::{Attribute, NameError, X500Name};
use crate::signing::{RemoteError, SigningError, SigningKey, encode_for_x509};

/// The validity period of a node's legal identity and TLS certificates, in days (ten years, as in
/// Corda).
pub const NODE_CERTIFICATE_DAYS: i64 = 3_650;

/// The validity period of a generated CA's certificates, in days. Certificates issued by its
/// doorman get the same period, capped at the doorman's expiry. A node CA must outlive the
/// certificates that it issues, or it could not renew them.
pub const CA_CERTIFICATE_DAYS: i64 = 7_300;

/// The number of days by which new certificates are backdated, to tolerate peers whose clock is
/// behind.
pub const BACKDATING_DAYS: i64 = 1;

/// The numeric form of [`crate::certificate::ROLE_OID`], the object identifier of the role
/// extension.
const ROLE_OID_NUMBERS: &[u64] = &[1, 3, 6, 1, 4, 1, 50530, 1, 1];

/// The path length constraints (the number of subordinate CAs allowed) of the root, the doorman and
/// a node CA.
const ROOT_PATH_LENGTH: u8 = 2;
const DOORMAN_PATH_LENGTH: u8 = 1;
const NODE_CA_PATH_LENGTH: u8 = 0;

/// The reason why a certificate cannot be issued.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IssueError {
    /// A CA cannot issue a certificate, because its own has expired or is not valid yet.
    #[error("the certificate of the issuer {issuer} is only valid from {} to {}, but the current \
         time is {now}", .validity.not_before, .validity.not_after)]
    IssuerNotValid {
        /// The legal name of the issuing CA whose own certificate has expired or is not valid yet.
        issuer: X500Name,
        /// The validity period of the issuing CA's own certificate.
        validity: Validity,
        /// The time at which the CA was asked to issue a certificate.
        now: UnixTime,
    },
    /// The CA does not issue certificates with the requested role.
    #[error("the network CA does not issue certificates with the role {role}")]
    RoleNotIssued {
        /// The requested certificate role.
        role: CertRole,
    },
    /// The name given for a new network CA is not a valid legal name once the common name (`CN`) of
    /// its root, doorman or network map signer is added.
    #[error("cannot derive the names of the network's CAs from {name}")]
    Name {
        /// The X.500 name that was given for the new network CA.
        name: X500Name,
        /// The reason why the network CA's name is invalid once a common name is added.
        source: NameError,
    },
    /// The HSM that holds the issuer's key failed to sign the certificate.
    #[error("cannot sign a certificate with the key of {issuer}")]
    Signing {
        /// The legal name of the issuing CA whose HSM key failed to sign a certificate.
        issuer: X500Name,
        /// The error that the HSM reported.
        source: SigningError,
    },
    /// The key provider, such as an HSM, failed to generate the key that was to be certified.
    #[error("cannot generate a key for {subject}")]
    Key {
        /// The legal name of the node for which a key could not be generated.
        subject: X500Name,
        /// The error that the key provider reported.
        source: RemoteError,
    },
    /// The certificate library failed to build the certificate.
    #[error("cannot build the certificate of {subject}: {reason}")]
    Build {
        /// The subject of the certificate that could not be built.
        subject: X500Name,
        /// The error message of the certificate library.
        reason: String,
    },
    /// The newly built certificate cannot be parsed by this crate.
    #[error("cannot parse the newly built certificate of {subject}")]
    ReadBack {
        /// The subject of the newly built certificate that could not be parsed.
        subject: X500Name,
        /// The reason why the newly built certificate could not be parsed.
        source: CertificateError,
    },
}

impl Identity {
    /// Issues a certificate for `subject`, signed by this identity. Returns the new certificate
    /// followed by this identity's certificate path.
    fn issue(&self, subject: &CertificateSpec<'_>) -> Result<CertificatePath, IssueError> {
        let leaf = issue(subject, self.name(), self.key())?;
        let mut certificates = vec![leaf];
        certificates.extend_from_slice(self.path().certificates());
        CertificatePath::new(certificates).map_err(|source| IssueError::ReadBack {
            subject: subject.name.clone(),
            source,
        })
    }

    /// Certifies `key` for `role` under this identity's own name, and returns the resulting
    /// end-entity identity.
    pub(crate) fn issue_end_entity(
        &self,
        role: CertRole,
        key: SigningKey,
        now: UnixTime,
    ) -> Result<Self, IssueError> {
        let path = self.issue(&CertificateSpec {
            name: self.name(),
            key: key.public(),
            role: Some(role),
            path_length: None,
            permitted: None,
            validity: self.issued_validity(now, NODE_CERTIFICATE_DAYS)?,
        })?;
        Ok(Self::new_unchecked(key, path))
    }

    /// Returns the validity period for a certificate issued at `now`: `days` days, limited to the
    /// issuer's own validity period.
    fn issued_validity(&self, now: UnixTime, days: i64) -> Result<Validity, IssueError> {
        let issuer_validity = self.path().leaf().validity();
        if now < issuer_validity.not_before || now > issuer_validity.not_after {
            return Err(IssueError::IssuerNotValid {
                issuer: self.name().clone(),
                validity: issuer_validity,
                now,
            });
        }
        Ok(Validity {
            not_before: now
                .plus_days(-BACKDATING_DAYS)
                .max(issuer_validity.not_before),
            not_after: now.plus_days(days).min(issuer_validity.not_after),
        })
    }
}

/// The CA of a network. It consists of the root that all members trust, the doorman that certifies
/// nodes, and the signer of the network map and the network parameters.
#[derive(Debug, Clone)]
pub struct CertificateAuthority {
    root: Identity,
    doorman: Identity,
    network_map: Identity,
}

impl CertificateAuthority {
    /// **INSECURE, FOR DEVELOPMENT ONLY.** Returns the CA that all nodes with `devMode = true`
    /// share.
    ///
    /// Its private keys are derived from constants in the source code, so *anyone* with the binary
    /// can issue certificates for any name and sign network parameters. It lets separately started
    /// development nodes trust each other without any setup. Its keys, dates and Ed25519 signatures
    /// are deterministic, so its certificates are byte-identical on every machine. A production
    /// node must reject this root, which [`CertificateAuthority::is_development_root`] detects.
    #[must_use]
    pub fn development() -> Self {
        // 2024-01-01 to 2124-01-01, longer than any development network will exist.
        let validity = Validity {
            not_before: UnixTime(1_704_067_200),
            not_after: UnixTime(4_859_740_800),
        };
        let key = |purpose: &str| {
            let seed = SecureHash::sha256_parts(&[DEVELOPMENT_SEED, purpose.as_bytes()]);
            KeyPair::ed25519_from_seed(seed.as_bytes())
        };
        let keys = [key("root"), key("doorman"), key("network map")];
        let name = X500Name::new("Quorate Development INSECURE", "London", "GB")
            .expect("the development CA has a valid name");
        Self::build(&name, keys, validity)
            .expect("the development CA is built from valid constants")
    }

    /// Returns whether `root` is the well-known root certificate of
    /// [`CertificateAuthority::development`].
    #[must_use]
    pub fn is_development_root(root: &Certificate) -> bool {
        root.public_key() == Self::development().root().public_key()
    }

    /// Generates a CA with new keys. The root, the doorman and the network map signer use `name`
    /// with different common names.
    ///
    /// # Errors
    /// Returns an error if certificates cannot be issued for `name`.
    pub fn generate(
        name: &X500Name,
        scheme: SignatureScheme,
        now: UnixTime,
    ) -> Result<Self, IssueError> {
        let keys = std::array::from_fn(|_| KeyPair::generate(scheme));
        let validity = Validity {
            not_before: now.plus_days(-BACKDATING_DAYS),
            not_after: now.plus_days(CA_CERTIFICATE_DAYS),
        };
        Self::build(name, keys, validity)
    }

    fn build(
        name: &X500Name,
        [root_key, doorman_key, network_map_key]: [KeyPair; 3],
        validity: Validity,
    ) -> Result<Self, IssueError> {
        let with_common_name = |common_name| {
            name.with_common_name(common_name)
                .map_err(|source| IssueError::Name {
                    name: name.clone(),
                    source,
                })
        };
        let root_key = SigningKey::from(root_key);
        let root_name = with_common_name("Root CA")?;
        let root_spec = CertificateSpec {
            name: &root_name,
            key: root_key.public(),
            role: None,
            path_length: Some(ROOT_PATH_LENGTH),
            permitted: None,
            validity,
        };
        let root = issue(&root_spec, &root_name, &root_key)?;
        let root = CertificatePath::new(vec![root]).expect("a single certificate is a valid path");
        let root = Identity::new_unchecked(root_key, root);
        let doorman = root.issue(&CertificateSpec {
            name: &with_common_name("Doorman CA")?,
            key: doorman_key.public(),
            role: Some(CertRole::DoormanCa),
            path_length: Some(DOORMAN_PATH_LENGTH),
            permitted: None,
            validity,
        })?;
        let network_map = root.issue(&CertificateSpec {
            name: &with_common_name("Network Map")?,
            key: network_map_key.public(),
            role: Some(CertRole::NetworkMap),
            path_length: None,
            permitted: None,
            validity,
        })?;
        Ok(Self {
            doorman: Identity::new_unchecked(doorman_key.into(), doorman),
            network_map: Identity::new_unchecked(network_map_key.into(), network_map),
            root,
        })
    }

    /// Returns the root certificate, which the members of the network trust.
    #[must_use]
    pub fn root(&self) -> &Certificate {
        self.root.path().leaf()
    }

    /// Returns the identity that signs the network parameters and the network map.
    #[must_use]
    pub fn network_map(&self) -> &Identity {
        &self.network_map
    }

    /// Has the doorman certify `key` as a node CA ([`CertRole::NodeCa`]) or a service identity
    /// ([`CertRole::ServiceIdentity`]).
    ///
    /// # Errors
    /// Returns an error for any other role, or if the doorman's certificate is not valid at `now`.
    pub fn certify(
        &self,
        role: CertRole,
        name: &X500Name,
        key: &PublicKey,
        now: UnixTime,
    ) -> Result<CertificatePath, IssueError> {
        let (path_length, permitted) = match role {
            CertRole::NodeCa => (Some(NODE_CA_PATH_LENGTH), Some(name)),
            CertRole::ServiceIdentity => (None, None),
            role => return Err(IssueError::RoleNotIssued { role }),
        };
        self.doorman.issue(&CertificateSpec {
            name,
            key,
            role: Some(role),
            path_length,
            permitted,
            validity: self.doorman.issued_validity(now, CA_CERTIFICATE_DAYS)?,
        })
    }

    /// Generates a key and certifies it as the identity of a service, such as a notary. Every node
    /// that provides the service gets a copy through [`crate::NodeKeys::with_notary_service`].
    ///
    /// # Errors
    /// Returns an error if the doorman's certificate is not valid at `now`.
    pub fn service_identity(
        &self,
        name: &X500Name,
        scheme: SignatureScheme,
        now: UnixTime,
    ) -> Result<Identity, IssueError> {
        self.certify_service(name, KeyPair::generate(scheme).into(), now)
    }

    /// Like [`CertificateAuthority::service_identity`], but certifies an existing key.
    ///
    /// # Errors
    /// Returns an error if the doorman's certificate is not valid at `now`.
    pub fn certify_service(
        &self,
        name: &X500Name,
        key: SigningKey,
        now: UnixTime,
    ) -> Result<Identity, IssueError> {
        let path = self.certify(CertRole::ServiceIdentity, name, key.public(), now)?;
        Ok(Identity::new_unchecked(key, path))
    }

    /// Writes the CA, including all its private keys, to one key store file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn save(&self, path: &Path, password: &str) -> Result<(), KeyStoreError> {
        let identities = [
            (ROOT_ALIAS, &self.root),
            (DOORMAN_ALIAS, &self.doorman),
            (NETWORK_MAP_ALIAS, &self.network_map),
        ];
        write_identities(path, password, &identities)
    }

    /// Loads a CA from a key store written by [`CertificateAuthority::save`].
    ///
    /// # Errors
    /// Returns an error if the key store cannot be read or lacks an entry. The error states the
    /// cause and the remedy.
    pub fn load(path: &Path, password: &str) -> Result<Self, KeyStoreError> {
        let store = KeyStoreReader::open(path, password)?;
        Ok(Self {
            root: store.identity(ROOT_ALIAS, None)?,
            doorman: store.identity(DOORMAN_ALIAS, None)?,
            network_map: store.identity(NETWORK_MAP_ALIAS, None)?,
        })
    }
}

/// The aliases of the doorman and of the network map signer in the CA's key store.
const DOORMAN_ALIAS: &str = "cordaintermediateca";
const NETWORK_MAP_ALIAS: &str = "networkmap";

/// The seed of the development CA's keys. It is public on purpose: see
/// [`CertificateAuthority::development`].
const DEVELOPMENT_SEED: &[u8] = b"quorate development authority, version 1, INSECURE: ";

/// The contents of a certificate to be issued.
pub(crate) struct CertificateSpec<'a> {
    pub(crate) name: &'a X500Name,
    pub(crate) key: &'a PublicKey,
    pub(crate) role: Option<CertRole>,
    /// For a CA certificate, the number of subordinate CAs allowed. `None` for an end-entity
    /// certificate.
    pub(crate) path_length: Option<u8>,
    /// The name constraint of a CA certificate: the only subtree of names that the CA may certify.
    pub(crate) permitted: Option<&'a X500Name>,
    pub(crate) validity: Validity,
}

/// Builds and signs a certificate without checking that the issuer may issue it. Callers and path
/// validation enforce those rules.
pub(crate) fn issue(
    subject: &CertificateSpec<'_>,
    issuer: &X500Name,
    issuer_key: &SigningKey,
) -> Result<Certificate, IssueError> {
    let build_error = |reason: String| IssueError::Build {
        subject: subject.name.clone(),
        reason,
    };
    let to_date_time = |time: UnixTime| {
        OffsetDateTime::from_unix_timestamp(time.0).map_err(|error| build_error(error.to_string()))
    };
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(subject.name);
    params.not_before = to_date_time(subject.validity.not_before)?;
    params.not_after = to_date_time(subject.validity.not_after)?;
    params.serial_number = Some(serial_number(subject, issuer).into());
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.is_ca = IsCa::ExplicitNoCa;
    if let Some(length) = subject.path_length {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(length));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    }
    if subject.role == Some(CertRole::Tls) {
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
    }
    if let Some(base) = subject.permitted {
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DirectoryName(distinguished_name(base))],
            excluded_subtrees: Vec::new(),
        });
    }
    if let Some(role) = subject.role {
        params.custom_extensions = vec![CustomExtension::from_oid_content(
            ROLE_OID_NUMBERS,
            der::element(der::INTEGER, &[role.number()]),
        )];
    }

    let mut issuer_params = CertificateParams::default();
    issuer_params.distinguished_name = distinguished_name(issuer);
    let issuer_key = RcgenKey::new(issuer_key.public(), Some(issuer_key));
    let certificate = params
        .signed_by(
            &RcgenKey::new(subject.key, None),
            &Issuer::from_params(&issuer_params, &issuer_key),
        )
        .map_err(|error| match issuer_key.failure.get() {
            Some(source) => IssueError::Signing {
                issuer: issuer.clone(),
                source: source.clone(),
            },
            None => build_error(error.to_string()),
        })?;
    Certificate::from_der(certificate.der()).map_err(|source| IssueError::ReadBack {
        subject: subject.name.clone(),
        source,
    })
}

/// Derives a serial number from the certificate's names, key, role and validity, so that a
/// deterministic CA produces deterministic certificates.
fn serial_number(subject: &CertificateSpec<'_>, issuer: &X500Name) -> Vec<u8> {
    let hash = SecureHash::sha256_parts(&[
        issuer.as_str().as_bytes(),
        b"\n",
        subject.name.as_str().as_bytes(),
        b"\n",
        subject.key.hash().as_bytes(),
        &[subject.role.map_or(0, CertRole::number)],
        &subject.validity.not_before.0.to_be_bytes(),
        &subject.validity.not_after.0.to_be_bytes(),
    ]);
    let mut serial = hash.as_bytes()[..16].to_vec();
    // Make the number positive, with a non-zero first byte.
    serial[0] = (serial[0] & 0x7f) | 0x40;
    serial
}

fn distinguished_name(name: &X500Name) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    for (attribute, value) in name.attributes_in_der_order() {
        let kind = match attribute {
            Attribute::CommonName => DnType::CommonName,
            Attribute::OrganisationUnit => DnType::OrganizationalUnitName,
            Attribute::Organisation => DnType::OrganizationName,
            Attribute::Locality => DnType::LocalityName,
            Attribute::State => DnType::StateOrProvinceName,
            Attribute::Country => DnType::CountryName,
        };
        let value = match attribute {
            Attribute::Country => {
                let code = value.try_into();
                DnValue::PrintableString(code.expect("a country code is two capital letters"))
            }
            _ => DnValue::Utf8String(value.to_owned()),
        };
        distinguished.push(kind, value);
    }
    distinguished
}

/// Adapts a public or signing key to the key traits of the certificate library `rcgen`.
struct RcgenKey<'a> {
    scheme: SignatureScheme,
    bytes: Vec<u8>,
    signer: Option<&'a SigningKey>,
    /// The error from signing a certificate, kept for the caller because `rcgen`'s error type
    /// cannot carry it.
    failure: OnceLock<SigningError>,
}

impl<'a> RcgenKey<'a> {
    fn new(key: &PublicKey, signer: Option<&'a SigningKey>) -> Self {
        Self {
            scheme: key.scheme(),
            bytes: key.subject_public_key(),
            signer,
            failure: OnceLock::new(),
        }
    }
}

impl PublicKeyData for RcgenKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        match self.scheme {
            SignatureScheme::EcdsaP256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            SignatureScheme::Ed25519 => &rcgen::PKCS_ED25519,
        }
    }
}

impl CertificateSigner for RcgenKey<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signer = self.signer.ok_or(rcgen::Error::RemoteKeyError)?;
        match signer.sign(message) {
            Ok(signature) => Ok(encode_for_x509(self.scheme, &signature)),
            Err(error) => {
                let _ = self.failure.set(error);
                Err(rcgen::Error::RemoteKeyError)
            }
        }
    }
}
