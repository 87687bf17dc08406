//! Parses and validates the MSP definition of one organisation.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use prost::Message as _;
use quorate_identity::x509::{Certificate, KeyKind, Pool, RevocationList, X509Error};

use super::provider::{Msp, MspKind, MspVersion, NodeOu, NodeOus};
use super::{GO_PROTO_MALFORMED, MspError, go_bytes};
use crate::proto::common::msp_role::MspRoleType;
use crate::proto::msp::{
    FabricCryptoConfig, FabricMspConfig, FabricOuIdentifier, MspConfig, SigningIdentityInfo,
};

/// The `MSPConfig.type` value of MSPs based on X.509 certificates, Fabric's default.
const TYPE_FABRIC: i32 = 0;
/// The `MSPConfig.type` value of MSPs based on anonymous credentials (Idemix).
const TYPE_IDEMIX: i32 = 1;

/// The MSP ID, which is the only field common to all types of MSP definition.
#[derive(Clone, PartialEq, prost::Message)]
struct MspName {
    #[prost(string, tag = "1")]
    name: String,
}

/// The key of the cache of parsed MSPs: the rules, and a definition's type and encoded bytes.
type DefinitionKey = (MspVersion, i32, Vec<u8>);

/// A process-wide cache of the MSPs in use. Thousands of channels may share a few organisations,
/// and parsing an MSP definition requires verifying its signatures. A cached MSP is identical to a
/// freshly parsed one.
static SHARED_MSPS: Mutex<BTreeMap<DefinitionKey, Weak<Msp>>> = Mutex::new(BTreeMap::new());

fn invalid(text: impl fmt::Display) -> MspError {
    MspError::Invalid(text.to_string())
}

impl Msp {
    /// Parses and validates an MSP definition with the rules of channel capability `V2_0`.
    ///
    /// # Errors
    /// Returns an error if the definition breaks one of Fabric's rules.
    pub fn from_config(config: &MspConfig) -> Result<Self, MspError> {
        Self::from_config_with_version(config, MspVersion::V1_4_3)
    }

    /// Like [`Msp::from_config_with_version`], but returns the existing instance if an identical
    /// MSP is already in use.
    ///
    /// # Errors
    /// Returns an error if the definition breaks one of Fabric's rules.
    pub fn shared(config: &MspConfig, version: MspVersion) -> Result<Arc<Self>, MspError> {
        let shared_msps = || SHARED_MSPS.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (version, config.r#type, config.config.clone());
        if let Some(existing) = shared_msps().get(&key).and_then(Weak::upgrade) {
            return Ok(existing);
        }
        let parsed = Arc::new(Self::from_config_with_version(config, version)?);
        let mut shared_msps = shared_msps();
        shared_msps.retain(|_, msp| msp.strong_count() > 0);
        shared_msps.insert(key, Arc::downgrade(&parsed));
        Ok(parsed)
    }

    /// Parses and validates an MSP definition with the given version of Fabric's MSP rules.
    ///
    /// Fabric validates TLS CAs at the current time. This function validates them, like all other
    /// CAs, at the start of their own validity, so that the result is the same on every orderer and
    /// on every day.
    ///
    /// # Errors
    /// Returns an error if the definition breaks one of Fabric's rules.
    pub fn from_config_with_version(
        config: &MspConfig,
        version: MspVersion,
    ) -> Result<Self, MspError> {
        let malformed = || {
            invalid(format_args!("failed unmarshalling fabric msp config: {GO_PROTO_MALFORMED}"))
        };
        match config.r#type {
            TYPE_FABRIC => {}
            TYPE_IDEMIX => {
                let named = MspName::decode(config.config.as_slice()).map_err(|_| malformed())?;
                return Ok(Self::empty(named.name, version, MspKind::Idemix, &config.config));
            }
            other => {
                return Err(invalid(format_args!("Setup error: unsupported msp type {other}")));
            }
        }
        let definition =
            FabricMspConfig::decode(config.config.as_slice()).map_err(|_| malformed())?;
        let mut msp = Self::empty(definition.name.clone(), version, MspKind::X509, &config.config);
        msp.set_up(&definition)?;
        Ok(msp)
    }

    // The order of these steps determines which error message a client sees.

    fn set_up(&mut self, definition: &FabricMspConfig) -> Result<(), MspError> {
        self.set_crypto(definition.crypto_config.as_ref());
        self.set_cas(definition)?;
        let admins_early = self.version < MspVersion::V1_4_3;
        if admins_early {
            self.admins = self.read_sanitised(&definition.admins)?;
        }
        self.set_revocation_lists(definition)?;
        self.check_cas()?;
        check_signing_identity(definition.signing_identity.as_ref())?;
        self.set_tls_cas(definition)?;
        self.set_units(&definition.organizational_unit_identifiers)?;
        match self.version {
            MspVersion::V1_0 => {}
            MspVersion::V1_1 | MspVersion::V1_3 => self.set_client_and_peer_units(definition)?,
            MspVersion::V1_4_3 | MspVersion::V3_0 => self.set_node_units(definition)?,
        }
        if !admins_early {
            self.admins = self.read_sanitised(&definition.admins)?;
            let by_unit = self.node_units.enforced && self.node_units.admin.is_some();
            if self.admins.is_empty() && !by_unit {
                return Err(invalid(
                    "administrators must be declared when no admin ou classification is set",
                ));
            }
        }
        self.check_admins()
    }

    fn set_crypto(&mut self, config: Option<&FabricCryptoConfig>) {
        let or_default = |text: String, default: &str| match text.as_str() {
            "" => default.to_owned(),
            _ => text,
        };
        let config = config.cloned().unwrap_or_default();
        self.signature_hash = or_default(config.signature_hash_family, "SHA2");
        self.identifier_hash = or_default(config.identity_identifier_hash_function, "SHA256");
    }

    fn set_cas(&mut self, definition: &FabricMspConfig) -> Result<(), MspError> {
        if definition.root_certs.is_empty() {
            return Err(invalid("expected at least one CA certificate"));
        }
        // Converting a certificate to its low-S form requires its issuer, so the pools are filled
        // first.
        self.roots = Pool::from_iter(read_all(&definition.root_certs)?);
        self.intermediates = Pool::from_iter(read_all(&definition.intermediate_certs)?);
        let roots = self.read_sanitised(&definition.root_certs)?;
        let intermediates = self.read_sanitised(&definition.intermediate_certs)?;
        self.roots = Pool::from_iter(roots);
        self.intermediates = Pool::from_iter(intermediates);
        Ok(())
    }

    fn read_sanitised(&self, pems: &[Vec<u8>]) -> Result<Vec<Certificate>, MspError> {
        pems.iter()
            .map(|pem| {
                let certificate = read_certificate(pem)?;
                check_key_type(&certificate)?;
                Ok(self.sanitise(&certificate).map_err(invalid)?.certificate)
            })
            .collect()
    }

    fn set_revocation_lists(&mut self, definition: &FabricMspConfig) -> Result<(), MspError> {
        self.revocation_lists = definition
            .revocation_list
            .iter()
            .map(|bytes| RevocationList::read(bytes))
            .collect::<Result<_, _>>()
            .map_err(|error| invalid(format_args!("could not parse RevocationList: {error}")))?;
        Ok(())
    }

    fn check_cas(&mut self) -> Result<(), MspError> {
        for ca in self.roots().iter().chain(self.intermediates()) {
            self.check_ca(ca, &self.roots, &self.intermediates)?;
        }
        let mut internal = HashSet::new();
        for ca in self.intermediates.certificates() {
            let chain = self.unique_chain(ca).map_err(|error| {
                invalid(format_args!(
                    "failed getting validation chain, (SN: {}): {error}",
                    ca.serial_decimal()
                ))
            })?;
            internal.extend(chain[1..].iter().map(|parent| parent.der().to_vec()));
        }
        self.internal_nodes = internal;
        Ok(())
    }

    fn check_ca(
        &self,
        ca: &Certificate,
        roots: &Pool,
        intermediates: &Pool,
    ) -> Result<(), MspError> {
        if !ca.is_ca() {
            return Err(invalid(format_args!(
                "CA Certificate did not have the CA attribute, (SN: {})",
                ca.serial_hex()
            )));
        }
        if ca.subject_key_id().is_none() {
            return Err(invalid(format_args!(
                "CA Certificate problem with Subject Key Identifier extension, (SN: {}): \
                 subjectKeyIdentifier not found in certificate",
                ca.serial_hex()
            )));
        }
        self.check_ca_chain(ca, roots, intermediates).map_err(|error| {
            let serial = ca.serial_decimal();
            invalid(format_args!("CA Certificate is not valid, (SN: {serial}): {error}"))
        })
    }

    fn set_tls_cas(&mut self, definition: &FabricMspConfig) -> Result<(), MspError> {
        self.tls_roots = read_all(&definition.tls_root_certs)?;
        self.tls_intermediates = read_all(&definition.tls_intermediate_certs)?;
        let roots: Pool = self.tls_roots.iter().cloned().collect();
        let intermediates: Pool = self.tls_intermediates.iter().cloned().collect();
        for ca in self.tls_roots.iter().chain(&self.tls_intermediates) {
            self.check_ca(ca, &roots, &intermediates)?;
        }
        Ok(())
    }

    fn set_units(&mut self, identifiers: &[FabricOuIdentifier]) -> Result<(), MspError> {
        for identifier in identifiers {
            let name = &identifier.organizational_unit_identifier;
            let certifiers = self.certifiers_of(&identifier.certificate).map_err(|error| {
                invalid(format!("failed getting certificate for [{name:?}]: {error}"))
            })?;
            let known = self.units.entry(name.clone()).or_default();
            if !known.contains(&certifiers) {
                known.push(certifiers);
            }
        }
        Ok(())
    }

    fn set_client_and_peer_units(&mut self, definition: &FabricMspConfig) -> Result<(), MspError> {
        let Some(config) = &definition.fabric_node_ous else {
            return Ok(());
        };
        for (unit, name) in
            [(&config.client_ou_identifier, "ClientOU"), (&config.peer_ou_identifier, "PeerOU")]
        {
            let unit = unit.as_ref();
            if unit.is_none_or(|unit| unit.organizational_unit_identifier.is_empty()) {
                return Err(invalid(format_args!(
                    "Failed setting up NodeOUs. {name} must be different from nil."
                )));
            }
        }
        self.node_units = NodeOus {
            enforced: config.enable,
            client: self.unit(config.client_ou_identifier.as_ref())?,
            peer: self.unit(config.peer_ou_identifier.as_ref())?,
            admin: None,
            orderer: None,
        };
        Ok(())
    }

    fn set_node_units(&mut self, definition: &FabricMspConfig) -> Result<(), MspError> {
        let Some(config) = &definition.fabric_node_ous else {
            return Ok(());
        };
        let mut units = NodeOus {
            enforced: config.enable,
            client: self.unit(config.client_ou_identifier.as_ref())?,
            peer: self.unit(config.peer_ou_identifier.as_ref())?,
            admin: self.unit(config.admin_ou_identifier.as_ref())?,
            orderer: self.unit(config.orderer_ou_identifier.as_ref())?,
        };
        let any = units.all().next().is_some();
        units.enforced &= any;
        self.node_units = units;
        Ok(())
    }

    fn unit(&self, config: Option<&FabricOuIdentifier>) -> Result<Option<NodeOu>, MspError> {
        let Some(config) = config else {
            return Ok(None);
        };
        let certifiers = if config.certificate.is_empty() {
            Vec::new()
        } else {
            self.certifiers_of(&config.certificate)?
        };
        Ok(Some(NodeOu { name: config.organizational_unit_identifier.clone(), certifiers }))
    }

    /// Returns the ID by which Fabric ties an organisational unit to a CA (`CertifiersIdentifier`):
    /// the hash of its certificate and the rest of its chain up to the root.
    fn certifiers_of(&self, pem: &[u8]) -> Result<Vec<u8>, MspError> {
        let certificate = read_certificate(pem).map_err(|error| {
            invalid(format_args!("Failed getting certificate for [{}]: [{error}]", go_bytes(pem)))
        })?;
        let certificate = self
            .sanitise(&certificate)
            .map_err(|error| invalid(format_args!("sanitizeCert failed {error}")))?
            .certificate;
        let chain = if self.roots.contains(&certificate) {
            vec![certificate]
        } else if self.intermediates.contains(&certificate) {
            self.validation_chain(&certificate, None, 0).map_err(|error| {
                invalid(format_args!(
                    "Failed computing validation chain for [{}]. [{error}]",
                    certificate.subject()
                ))
            })?
        } else {
            return Err(invalid(format_args!(
                "Failed adding OU. Certificate [{}] not in root or intermediate certs.",
                certificate.subject()
            )));
        };
        self.hash_chain(&chain).map_err(|error| {
            invalid(format_args!(
                "Failed computing Certifiers Identifier for [{}]. [{error}]",
                go_bytes(pem)
            ))
        })
    }

    fn check_admins(&self) -> Result<(), MspError> {
        for (index, admin) in self.admins.iter().enumerate() {
            let validation = self.validate_certificate(admin, None);
            let invalid_admin =
                |error: String| invalid(format_args!("admin {index} is invalid{error}"));
            if !self.node_units.enforced {
                validation.result.map_err(|error| invalid_admin(format!(": {error}")))?;
                continue;
            }
            let client = self.check_role(admin, &validation, MspRoleType::Client);
            if self.version < MspVersion::V1_4_3 {
                let id = &self.id;
                if let Err(error) = &validation.result {
                    return Err(invalid_admin(format!(
                        ": The identity is not valid under this MSP [{id}]: {error}"
                    )));
                }
                if let Err(error) = client {
                    return Err(invalid_admin(format!(
                        ": The identity is not a [CLIENT] under this MSP [{id}]: {error}"
                    )));
                }
                continue;
            }
            let as_admin = self.check_role(admin, &validation, MspRoleType::Admin);
            if let (Err(client), Err(as_admin)) = (client, as_admin) {
                return Err(invalid_admin(format!(" [{client},{as_admin}]")));
            }
        }
        Ok(())
    }
}

fn read_certificate(pem: &[u8]) -> Result<Certificate, MspError> {
    Certificate::from_pem(pem).map_err(|error| match error {
        X509Error::NoPem => invalid(format_args!(
            "getCertFromPem error: could not decode pem bytes [{}]",
            go_bytes(pem)
        )),
        error => invalid(format_args!("getCertFromPem error: failed to parse x509 cert: {error}")),
    })
}

fn read_all(pems: &[Vec<u8>]) -> Result<Vec<Certificate>, MspError> {
    pems.iter().map(|pem| read_certificate(pem)).collect()
}

/// Checks that the certificate has a key type that Fabric 3 can load. A CA may have any of them.
/// Validation restricts the key types of members.
pub(super) fn check_key_type(certificate: &Certificate) -> Result<(), MspError> {
    match certificate.public_key().kind() {
        KeyKind::Ecdsa(_) | KeyKind::Ed25519 | KeyKind::Rsa => Ok(()),
        KeyKind::Unknown => Err(invalid(
            "Failed importing key with opts [&{true}]: Certificate's public key type not \
             recognized. Supported keys: [ECDSA, ED25519, RSA]",
        )),
    }
}

/// Rejects an MSP definition whose signing identity has no key material, as Fabric does. An MSP
/// definition in a channel normally has no signing identity.
fn check_signing_identity(identity: Option<&SigningIdentityInfo>) -> Result<(), MspError> {
    if identity.is_some_and(|identity| identity.private_signer.is_none()) {
        return Err(invalid("KeyMaterial not found in SigningIdentityInfo"));
    }
    Ok(())
}
