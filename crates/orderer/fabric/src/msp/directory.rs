//! Loads MSP directories from disk.
//!
//! ```text
//! cacerts/ intermediatecerts/ admincerts/ crls/   PEM files for member identities
//! tlscacerts/ tlsintermediatecerts/               PEM files for TLS
//! config.yaml                                     OUs and node OUs
//! signcerts/ keystore/                            the signing identity
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_identity::UnixTime;
use quorate_identity::pem;
use quorate_identity::x509::{Certificate, SigningKey, X509Error};
use serde::Deserialize;

use super::{Identity, IdentityError, Msp, MspError, MspVersion, SignError, Signer};
use crate::proto::msp::{
    FabricCryptoConfig, FabricMspConfig, FabricNodeOUs, FabricOuIdentifier, MspConfig,
    SerializedIdentity,
};
use crate::yaml;

/// The maximum size of a file in an MSP directory, in bytes.
const MAX_FILE_BYTES: u64 = 16 * 1024 * 1024;

/// The reason why an MSP directory cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MspDirError {
    /// A directory or file cannot be read.
    #[error("could not read {description} at {}", path.display())]
    Read {
        /// A description of the expected content, such as `ca certificate`.
        description: &'static str,
        /// The path that cannot be read.
        path: PathBuf,
        /// The I/O error from reading the file or directory of the MSP.
        source: io::Error,
    },
    /// A subdirectory of the MSP directory that must contain a PEM file contains none.
    #[error(
        "could not load a valid {description} from directory {}: it contains no PEM file",
        path.display()
    )]
    Empty {
        /// A description of the expected content, such as `ca certificate`.
        description: &'static str,
        /// The directory that contains no PEM file.
        path: PathBuf,
    },
    /// The MSP's `config.yaml` is invalid.
    #[error("failed unmarshalling configuration file at [{}]: {reason}", path.display())]
    Configuration {
        /// The path of `config.yaml`.
        path: PathBuf,
        /// The error from parsing the MSP's `config.yaml`, with its line.
        reason: yaml::YamlError,
    },
    /// The MSP definition loaded from the directory breaks one of Fabric's rules.
    #[error("the MSP definition in {} is invalid", path.display())]
    Definition {
        /// The directory that contains the invalid MSP definition.
        path: PathBuf,
        /// The rule that the MSP definition breaks.
        source: MspError,
    },
    /// The signing certificate does not belong to the MSP.
    #[error("the signing certificate of {msp_id} is invalid")]
    Identity {
        /// The ID of the MSP whose signing identity cannot be loaded.
        msp_id: String,
        /// The reason why the signing certificate was rejected.
        source: Box<IdentityError>,
    },
    /// The signing certificate or its private key cannot be parsed.
    #[error("cannot parse the {description} of {msp_id}")]
    InvalidMaterial {
        /// The item that cannot be parsed: `certificate` or `private key`.
        description: &'static str,
        /// The ID of the MSP whose signing identity cannot be loaded.
        msp_id: String,
        /// The error from parsing the signing certificate or its private key.
        source: Box<X509Error>,
    },
    /// The private key does not match the public key in the certificate.
    #[error("the private key does not match the certificate of {msp_id} ({subject})")]
    KeyMismatch {
        /// The ID of the MSP whose signing identity cannot be loaded.
        msp_id: String,
        /// The subject of the signing certificate that has no matching private key.
        subject: String,
    },
    /// No private key in the key store directory matches the signing certificate.
    #[error(
        "no file in {} contains the private key of the certificate {subject}: add the key as \
         an unencrypted PKCS#8 or SEC 1 PEM file",
        path.display()
    )]
    NoKey {
        /// The directory that was searched for the signing certificate's private key.
        path: PathBuf,
        /// The subject of the signing certificate that has no matching private key.
        subject: String,
    },
}

/// The certificate and private key with which an MSP member signs.
#[derive(Debug, Clone)]
pub struct SigningIdentity {
    msp_id: String,
    certificate: Certificate,
    creator: Bytes,
    key: SigningKey,
}

impl SigningIdentity {
    /// Creates a signing identity from a PEM certificate and its PEM private key (PKCS#8 or SEC 1).
    /// Does not check that the MSP accepts the certificate.
    ///
    /// # Errors
    /// Returns an error if either input cannot be parsed, or if the key does not match the
    /// certificate.
    pub fn from_pem(
        msp_id: &str,
        certificate: &[u8],
        private_key: &[u8],
    ) -> Result<Self, MspDirError> {
        let material_error = |description| {
            move |source| MspDirError::InvalidMaterial {
                description,
                msp_id: msp_id.to_owned(),
                source: Box::new(source),
            }
        };
        let certificate =
            Certificate::from_pem(certificate).map_err(material_error("certificate"))?;
        let key = SigningKey::from_pem(private_key).map_err(material_error("private key"))?;
        Self::new(msp_id, certificate, key)
    }

    fn new(msp_id: &str, certificate: Certificate, key: SigningKey) -> Result<Self, MspDirError> {
        if certificate.public_key() != key.public_key() {
            return Err(MspDirError::KeyMismatch {
                msp_id: msp_id.to_owned(),
                subject: certificate.subject().to_owned(),
            });
        }
        let creator = SerializedIdentity {
            mspid: msp_id.to_owned(),
            id_bytes: certificate.to_pem().into_bytes(),
        };
        Ok(Self {
            msp_id: msp_id.to_owned(),
            certificate,
            creator: creator.encode_to_vec().into(),
            key,
        })
    }

    /// Returns the ID of the identity's MSP.
    #[must_use]
    pub fn msp_id(&self) -> &str {
        &self.msp_id
    }

    /// Returns the signing certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the last second at which the signing certificate is valid.
    #[must_use]
    pub fn expires_at(&self) -> UnixTime {
        self.certificate.not_after()
    }
}

impl Signer for SigningIdentity {
    fn creator(&self) -> Bytes {
        self.creator.clone()
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignError> {
        Ok(self.key.sign(message))
    }
}

/// A node's local MSP and the identity with which the node signs.
///
/// Fabric does not start with an expired signing certificate. `LocalMsp` does not read a clock, so
/// the caller must check [`LocalMsp::expires_at`].
#[derive(Debug)]
pub struct LocalMsp {
    msp: Arc<Msp>,
    identity: Identity,
    signer: SigningIdentity,
}

impl LocalMsp {
    /// Loads an MSP directory, including the signing identity in its `signcerts` and `keystore`
    /// subdirectories.
    ///
    /// # Errors
    /// Returns an error if a required file is missing or invalid.
    pub fn load(dir: &Path, msp_id: &str) -> Result<Self, MspDirError> {
        Self::load_with_key_store(dir, msp_id, &dir.join("keystore"))
    }

    /// Loads an MSP directory and the identity in its `signcerts`, without a private key.
    ///
    /// # Errors
    /// Returns an error if a required file is missing or invalid.
    pub fn load_without_key(dir: &Path, msp_id: &str) -> Result<(Arc<Msp>, Identity), MspDirError> {
        let signing_pems = required_pem_files(&dir.join("signcerts"), "signer certificate")?;
        let config = msp_config_from_dir(dir, msp_id)?;
        // Fabric 3 applies its latest rules to a local MSP. A node only signs with it, so a
        // directory without administrators, which the oldest rules allow, is accepted too.
        let parse = |version| Msp::from_config_with_version(&config, version);
        let msp = parse(MspVersion::V3_0)
            .or_else(|error| parse(MspVersion::V1_0).map_err(|_| error))
            .map(Arc::new)
            .map_err(|source| MspDirError::Definition { path: dir.to_owned(), source })?;
        let identity = msp.identity(&signing_pems[0]).map_err(|source| MspDirError::Identity {
            msp_id: msp_id.to_owned(),
            source: Box::new(source),
        })?;
        Ok((msp, identity))
    }

    /// Loads an MSP directory whose private key is in the separate directory `key_store`.
    ///
    /// # Errors
    /// Returns an error if a required file is missing or invalid.
    pub fn load_with_key_store(
        dir: &Path,
        msp_id: &str,
        key_store: &Path,
    ) -> Result<Self, MspDirError> {
        let (msp, identity) = Self::load_without_key(dir, msp_id)?;
        let certificate = identity.certificate().clone();
        let Some(key) = find_key(key_store, &certificate)? else {
            return Err(MspDirError::NoKey {
                path: key_store.to_owned(),
                subject: certificate.subject().to_owned(),
            });
        };
        let signer = SigningIdentity::new(msp_id, certificate, key)?;
        Ok(Self { msp, identity, signer })
    }

    /// Returns the node's MSP definition.
    #[must_use]
    pub fn msp(&self) -> &Arc<Msp> {
        &self.msp
    }

    /// Returns the node's own identity in its MSP.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the last second at which the node's signing certificate is valid.
    #[must_use]
    pub fn expires_at(&self) -> UnixTime {
        self.signer.expires_at()
    }
}

impl Signer for LocalMsp {
    fn creator(&self) -> Bytes {
        self.signer.creator()
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignError> {
        self.signer.sign(message)
    }
}

/// Builds an MSP definition from an MSP directory as `configtxgen` does, without a signing
/// identity.
///
/// Files that are not PEM are skipped. Missing subdirectories are treated as empty, except for
/// `cacerts`, which is required.
///
/// # Errors
/// Returns an error if a required file is missing or invalid.
pub fn msp_config_from_dir(dir: &Path, msp_id: &str) -> Result<MspConfig, MspDirError> {
    let optional = |name: &str, description| {
        pem_files(&dir.join(name), description).map(Option::unwrap_or_default)
    };
    let root_certs = required_pem_files(&dir.join("cacerts"), "ca certificate")?;
    let tls_root_certs = optional("tlscacerts", "TLS ca certificates")?;
    let tls_intermediate_certs = if tls_root_certs.is_empty() {
        Vec::new()
    } else {
        optional("tlsintermediatecerts", "TLS intermediate ca certificates")?
    };
    let (configuration, _) = read_configuration(dir)?;
    let mut units = Vec::new();
    let listed_units = configuration.organizational_unit_identifiers;
    for unit in listed_units.unwrap_or_default() {
        let path = resolve_in(dir, &unit.certificate);
        units.push(FabricOuIdentifier {
            certificate: read_file(&path, "the certificate of an organizational unit")?,
            organizational_unit_identifier: unit.organizational_unit_identifier,
        });
    }
    let definition = FabricMspConfig {
        name: msp_id.to_owned(),
        root_certs,
        intermediate_certs: optional("intermediatecerts", "intermediate ca certificates")?,
        admins: optional("admincerts", "admin certificates")?,
        revocation_list: optional("crls", "revocation lists")?,
        signing_identity: None,
        organizational_unit_identifiers: units,
        crypto_config: Some(FabricCryptoConfig {
            signature_hash_family: "SHA2".to_owned(),
            identity_identifier_hash_function: "SHA256".to_owned(),
        }),
        tls_root_certs,
        tls_intermediate_certs,
        fabric_node_ous: configuration
            .node_ous
            .filter(|units| units.enable)
            .map(|units| units.definition(dir)),
    };
    Ok(MspConfig { r#type: 0, config: definition.encode_to_vec() })
}

/// The schema of an MSP's `config.yaml`. Unknown keys are ignored, as in Fabric.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Configuration {
    organizational_unit_identifiers: Option<Vec<UnitConfiguration>>,
    #[serde(rename = "NodeOUs")]
    node_ous: Option<NodeUnitsConfiguration>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct UnitConfiguration {
    certificate: String,
    organizational_unit_identifier: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeUnitsConfiguration {
    #[serde(rename = "Enable")]
    enable: bool,
    #[serde(rename = "ClientOUIdentifier")]
    client: Option<UnitConfiguration>,
    #[serde(rename = "PeerOUIdentifier")]
    peer: Option<UnitConfiguration>,
    #[serde(rename = "AdminOUIdentifier")]
    admin: Option<UnitConfiguration>,
    #[serde(rename = "OrdererOUIdentifier")]
    orderer: Option<UnitConfiguration>,
}

impl NodeUnitsConfiguration {
    fn definition(self, dir: &Path) -> FabricNodeOUs {
        let unit = |unit: Option<UnitConfiguration>| {
            let unit = unit.filter(|unit| !unit.organizational_unit_identifier.is_empty())?;
            // An unreadable certificate is treated as absent, which allows any CA to certify the
            // OU.
            let certificate = if unit.certificate.is_empty() {
                Vec::new()
            } else {
                let path = resolve_in(dir, &unit.certificate);
                read_file(&path, "the certificate of a node OU").unwrap_or_default()
            };
            Some(FabricOuIdentifier {
                certificate,
                organizational_unit_identifier: unit.organizational_unit_identifier,
            })
        };
        FabricNodeOUs {
            enable: true,
            client_ou_identifier: unit(self.client),
            peer_ou_identifier: unit(self.peer),
            admin_ou_identifier: unit(self.admin),
            orderer_ou_identifier: unit(self.orderer),
        }
    }
}

/// Returns warnings about doubtful content of an MSP directory's `config.yaml`.
#[must_use]
pub fn msp_dir_warnings(dir: &Path) -> Vec<String> {
    let (_, warnings) = read_configuration(dir).unwrap_or_default();
    let with_path = |warning| format!("{}/config.yaml: {warning}", dir.display());
    warnings.into_iter().map(with_path).collect()
}

fn read_configuration(dir: &Path) -> Result<(Configuration, Vec<String>), MspDirError> {
    let path = dir.join("config.yaml");
    if !path.exists() {
        return Ok(Default::default());
    }
    let text = yaml::text(&read_file(&path, "the MSP configuration")?);
    yaml::parse(&text, yaml::Dialect::Lenient)
        .map_err(|reason| MspDirError::Configuration { path, reason })
}

/// Resolves a path from `config.yaml` relative to the MSP directory, even if the path starts with a
/// slash.
fn resolve_in(dir: &Path, path: &str) -> PathBuf {
    dir.join(path.trim_start_matches('/'))
}

/// Returns the contents of the PEM files in a directory, sorted by file name, or `None` if the
/// directory does not exist.
fn pem_files(dir: &Path, description: &'static str) -> Result<Option<Vec<Vec<u8>>>, MspDirError> {
    let Some(paths) = files(dir, description)? else {
        return Ok(None);
    };
    let mut contents = Vec::new();
    for path in paths {
        let content = read_file(&path, description)?;
        if pem::first(&content).is_some() {
            contents.push(content);
        }
    }
    Ok(Some(contents))
}

/// Like [`pem_files`], but the directory must exist and contain at least one PEM file.
fn required_pem_files(dir: &Path, description: &'static str) -> Result<Vec<Vec<u8>>, MspDirError> {
    let files = pem_files(dir, description)?.ok_or_else(|| not_found_error(dir, description))?;
    if files.is_empty() {
        let path = dir.to_owned();
        return Err(MspDirError::Empty { description, path });
    }
    Ok(files)
}

/// Returns the paths of the files in a directory, sorted by name, or `None` if the directory does
/// not exist.
fn files(dir: &Path, description: &'static str) -> Result<Option<Vec<PathBuf>>, MspDirError> {
    let read_error = |source| read_error(dir, description, source);
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(read_error(error)),
    };
    let mut paths = Vec::new();
    for entry in entries {
        let path = entry.map_err(read_error)?.path();
        // Symbolic links are followed, because files mounted into containers are often links.
        if fs::metadata(&path).is_ok_and(|metadata| metadata.is_file()) {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(Some(paths))
}

fn read_file(path: &Path, description: &'static str) -> Result<Vec<u8>, MspDirError> {
    let read_error = |source| read_error(path, description, source);
    let length = fs::metadata(path).map_err(read_error)?.len();
    if length > MAX_FILE_BYTES {
        let text = format!(
            "the file has {length} bytes, which exceeds the limit of {MAX_FILE_BYTES} bytes"
        );
        let error = io::Error::new(io::ErrorKind::FileTooLarge, text);
        return Err(read_error(error));
    }
    fs::read(path).map_err(read_error)
}

fn read_error(path: &Path, description: &'static str, source: io::Error) -> MspDirError {
    MspDirError::Read { description, path: path.to_owned(), source }
}

fn not_found_error(path: &Path, description: &'static str) -> MspDirError {
    read_error(path, description, io::ErrorKind::NotFound.into())
}

/// Searches the key store directory for the private key that matches a certificate, regardless of
/// file names.
fn find_key(store: &Path, certificate: &Certificate) -> Result<Option<SigningKey>, MspDirError> {
    let paths = files(store, "key store")?.ok_or_else(|| not_found_error(store, "key store"))?;
    // An unreadable file is an error only if no other file has the key.
    let mut not_found = Ok(None);
    for path in paths {
        let content = match read_file(&path, "private key") {
            Ok(content) => zeroize::Zeroizing::new(content),
            Err(error) => {
                not_found = Err(error);
                continue;
            }
        };
        if let Ok(key) = SigningKey::from_pem(&content)
            && key.public_key() == certificate.public_key()
        {
            return Ok(Some(key));
        }
    }
    not_found
}
