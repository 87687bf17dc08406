//! Signed node infos and signed network parameters.
//!
//! Both are distributed as files, or through a [`SignedNetworkMap`].
//!
//! They must not be trusted until [`SignedNodeInfo::verify`] or [`SignedNetworkParameters::verify`]
//! has checked their signatures and validated their certificate paths against the trust root.
//! Signatures are checked over the exact bytes that were signed, and the caller supplies the
//! current time. New parameters can be proposed in advance with a [`ParametersUpdate`].

use std::{collections::BTreeSet, fmt, str::FromStr, time::Duration};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{
    CertRole, CertificatePath, Identity, Party, PathError, PublicKey, SecureHash, Signature,
    SignatureError, SigningError, SigningKey, TrustStore, UnixTime, X500Name, validate_path,
};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    canonical::{self, DecodeError, serde_as_base64},
    contract_policy::{ContractPolicy, PolicyError},
    limits::{
        MAX_ADDRESSES, MAX_ATTACHMENT_BYTES, MAX_DESCRIPTION_BYTES, MAX_HOST_BYTES, MAX_IDENTITIES,
        MAX_MAP_POLL_MILLIS, MAX_MESSAGE_BYTES, MAX_NETWORK_FILE_BYTES, MAX_NOTARIES,
        MAX_TRANSACTION_BYTES, MIN_MAP_POLL_MILLIS, MIN_MESSAGE_BYTES, PLATFORM_VERSION,
    },
    signature::SignaturePurpose,
    time::Timestamp,
};

mod former_notary;
mod key_succession;
mod map;
mod notary_info;

pub use former_notary::{FormerNotary, NotaryListError};
pub use key_succession::{
    KeySuccession, KeySuccessionError, KeySuccessionRequest, KeySuccessions, SignedKeySuccession,
};
pub use map::{MapId, MapReceipt, NetworkMapContent, SignedNetworkMap, SignedParametersAck};
pub use notary_info::NotaryInfo;

/// A host (a name, an IPv4 address or an IPv6 address) and a TCP port. The text and JSON form is
/// `host:port`, with IPv6 addresses in brackets.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub struct NetworkHostAndPort {
    host: String,
    port: u16,
}

/// The error returned for an invalid `host:port` address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "not a network address: {text:?}; expected host:port, as in node.example.com:10002 or [::1]:10002"
)]
pub struct AddressError {
    text: String,
}

impl NetworkHostAndPort {
    /// Creates an address from a host and a port.
    ///
    /// # Errors
    /// Returns an error if the host is neither a host name nor an IP address, or if the port is 0.
    pub fn new(host: &str, port: u16) -> Result<Self, AddressError> {
        let is_name = (1..=MAX_HOST_BYTES).contains(&host.len())
            && host.split('.').all(|label| {
                let is_label_byte =
                    |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
                (1..=63).contains(&label.len())
                    && label.bytes().all(is_label_byte)
                    && !label.starts_with('-')
            });
        if port == 0 || !(is_name || host.parse::<std::net::Ipv6Addr>().is_ok()) {
            let text: String = host.chars().take(80).collect();
            return Err(AddressError { text: format!("{text}:{port}") });
        }
        Ok(Self { host: host.to_owned(), port })
    }

    /// Returns the host. An IPv6 address is returned without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the TCP port.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl fmt::Display for NetworkHostAndPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl fmt::Debug for NetworkHostAndPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for NetworkHostAndPort {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let error = || AddressError { text: text.chars().take(80).collect() };
        let (host, port) = text.rsplit_once(':').ok_or_else(error)?;
        let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let host = match bracketed {
            Some(host) if host.contains(':') => host,
            None if !host.contains(':') => host,
            _ => return Err(error()),
        };
        if !port.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(error());
        }
        Self::new(host, port.parse().map_err(|_| error())?).map_err(|_| error())
    }
}

impl BorshDeserialize for NetworkHostAndPort {
    fn deserialize_reader<R: std::io::Read>(reader: &mut R) -> std::io::Result<Self> {
        let host = canonical::read_bounded(reader, MAX_HOST_BYTES)?;
        let host = String::from_utf8(host).map_err(canonical::invalid_data)?;
        Self::new(&host, u16::deserialize_reader(reader)?).map_err(canonical::invalid_data)
    }
}

crate::reference::serde_as_text!(NetworkHostAndPort);

/// A party together with the certificate path that proves its identity.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PartyAndCertificate {
    path: CertificatePath,
    /// The party's owning key, if a key succession has replaced it with the certified key.
    replaced_owning_key: Option<PublicKey>,
}

impl PartyAndCertificate {
    /// Creates the party that the leaf certificate of `path` identifies.
    pub fn new(path: CertificatePath) -> Self {
        Self { path, replaced_owning_key: None }
    }

    /// Claims that the certified key signs for `owning_key`. [`KeySuccessions::admits`] checks that.
    #[must_use]
    pub fn signing_for(self, owning_key: &PublicKey) -> Self {
        let is_replaced = owning_key != self.signing_key();
        Self { replaced_owning_key: is_replaced.then(|| owning_key.clone()), ..self }
    }

    /// Returns the name and the owning key, without validating the path.
    pub fn party(&self) -> Party {
        Party::new(self.name().clone(), self.owning_key().clone())
    }

    /// Returns the party's legal name.
    pub fn name(&self) -> &X500Name {
        self.path.name()
    }

    /// Returns the key by which the ledger names the party.
    pub fn owning_key(&self) -> &PublicKey {
        self.replaced_owning_key.as_ref().unwrap_or(self.signing_key())
    }

    /// Returns the certified key.
    pub fn signing_key(&self) -> &PublicKey {
        self.path.public_key()
    }

    /// Returns the party's certificate path.
    pub fn path(&self) -> &CertificatePath {
        &self.path
    }
}

impl From<&Identity> for PartyAndCertificate {
    fn from(identity: &Identity) -> Self {
        Self::new(identity.path().clone())
    }
}

/// The network addresses and identities of a node.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NodeInfo {
    /// The addresses to which peers connect, in order of preference.
    pub addresses: Vec<NetworkHostAndPort>,
    /// The node's identities: its legal identity first, followed by any services that it provides,
    /// such as a notary.
    pub identities: Vec<PartyAndCertificate>,
    /// The platform version that the node runs.
    pub platform_version: u32,
    /// The version of this node info. The highest serial supersedes the others. By convention, it
    /// is the time in milliseconds since the Unix epoch.
    pub serial: u64,
}

/// Verifies a signature against the public key in the leaf of `signer`.
fn verify_signature(
    signer: &CertificatePath,
    message: &[u8],
    signature: &Signature,
) -> Result<(), NetworkError> {
    let result = signer.public_key().verify(message, signature);
    result.map_err(|source| NetworkError::Signature { name: signer.name().clone(), source })
}

fn verify_path(
    path: &CertificatePath,
    trust: &TrustStore,
    now: UnixTime,
    role: CertRole,
) -> Result<(), NetworkError> {
    let name = path.name().clone();
    validate_path(path, trust, now, role).map_err(|source| NetworkError::Path { name, source })?;
    Ok(())
}

impl NodeInfo {
    /// Returns the node's own legal identity, by which peers address it.
    pub fn legal_identity(&self) -> Option<&PartyAndCertificate> {
        self.identities.first()
    }

    /// Returns all parties for which the node acts.
    pub fn parties(&self) -> impl Iterator<Item = Party> {
        self.identities.iter().map(PartyAndCertificate::party)
    }

    /// Returns the versioned canonical encoding of the node info, which its identities sign.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes a node info and checks its structure. Certificates are not verified.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "node info";
        let info: Self = canonical::decode_v1(WHAT, bytes, MAX_NETWORK_FILE_BYTES)?;
        info.validate_fields().map_err(|reason| DecodeError::invalid(WHAT, reason))?;
        Ok(info)
    }

    fn validate_fields(&self) -> Result<(), FieldError> {
        for (count, what, max) in [
            (self.addresses.len(), "addresses", MAX_ADDRESSES),
            (self.identities.len(), "identities", MAX_IDENTITIES),
        ] {
            if !(1..=max).contains(&count) {
                return Err(FieldError::Count(count, what, max));
            }
        }
        let mut seen = BTreeSet::new();
        let mut names = self.identities.iter().map(PartyAndCertificate::name);
        match names.find(|name| !seen.insert(*name)) {
            Some(name) => Err(FieldError::DuplicateIdentity(name.clone())),
            None => Ok(()),
        }
    }
}

/// An encoded node info with one signature from each of its identities. Files contain the output of
/// [`encode`](Self::encode), and JSON contains its base64 form.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedNodeInfo {
    raw: Vec<u8>,
    signatures: Vec<Signature>,
}

/// A rule that the fields of a node info, network parameters, an update or a network map violate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FieldError {
    /// A list in a node info is empty or too long. Holds its length, its name and the limit.
    #[error("{0} {1} are listed; expected 1 to {2}")]
    Count(usize, &'static str, usize),
    /// A node info lists two identities with the same legal name. Holds that name.
    #[error("{0} appears twice")]
    DuplicateIdentity(X500Name),
    /// The epoch or the minimum platform version of the network parameters is zero.
    #[error("the epoch and the minimum platform version must be at least 1")]
    ZeroVersion,
    /// The network has too many current or former notaries. Holds the list's length and name.
    #[error("{0} {1} exceed the limit of {MAX_NOTARIES}")]
    TooManyNotaries(usize, &'static str),
    /// The network parameters list two notaries with the same legal name.
    #[error("notary {0} appears twice")]
    DuplicateNotary(Party),
    /// The network parameters list the same party as both a current and a former notary.
    #[error("{0} is listed as both a current and a former notary")]
    CurrentAndFormer(Party),
    /// A size limit in the network parameters is out of range. Holds its name, value and bounds.
    #[error("the network parameter {0} is out of range: it is {1} bytes; expected {2} to {3}")]
    Size(&'static str, u64, usize, usize),
    /// The description of a parameters update is too long. Holds its length in bytes.
    #[error("the description has {0} bytes, but the limit is {MAX_DESCRIPTION_BYTES}")]
    Description(usize),
    /// A network map is too large. Holds the count, what is counted, and the limit.
    #[error("{0} {1} exceed the limit of {2}")]
    MapLimit(usize, &'static str, usize),
    /// The polling interval of a network map is out of range. Holds it in milliseconds.
    #[error(
        "the polling interval is {0} ms; expected {MIN_MAP_POLL_MILLIS} to {MAX_MAP_POLL_MILLIS}"
    )]
    PollInterval(u32),
    /// The lists of trusted and retired contracts are invalid.
    #[error(transparent)]
    Contracts(#[from] PolicyError),
}

/// An error from signing or verifying a node info, network parameters or a network map.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NetworkError {
    /// The signed bytes of a node info, network parameters or parameters update cannot be decoded.
    #[error("cannot decode the signed content of a node info, network parameters or network map")]
    Content(#[from] DecodeError),
    /// The node info to be signed is invalid.
    #[error("the node info cannot be signed: {0}")]
    NodeInfo(FieldError),
    /// The network parameters to be signed are invalid.
    #[error("invalid network parameters: {0}")]
    Parameters(FieldError),
    /// The network map to be signed is invalid.
    #[error("the network map cannot be signed: {0}")]
    Map(FieldError),
    /// The network map has expired. Holds the time of expiry.
    #[error("the network map expired at {0}")]
    MapExpired(Timestamp),
    /// The number of signatures differs from the number of identities in the node info.
    #[error("the node info of {name} has {signatures} signatures for {identities} identities")]
    Signatures {
        /// The legal name of the node.
        name: X500Name,
        /// The number of signatures on the node info.
        signatures: usize,
        /// The number of identities in the node info, each of which must sign it.
        identities: usize,
    },
    /// The signing keys do not match the identities in the node info.
    #[error(
        "the node info of {0} must be signed with the key of each of its identities, in the \
         same order"
    )]
    Keys(X500Name),
    /// The HSM that holds a key failed to sign.
    #[error("cannot sign the node info, network parameters or network map")]
    Signing(#[source] SigningError),
    /// The signature on a node info, network parameters or parameters update does not verify.
    #[error("the signature of {name} is not valid")]
    Signature {
        /// The legal name of the signer.
        name: X500Name,
        /// The signature verification error.
        #[source]
        source: SignatureError,
    },
    /// The signer's certificate path failed validation against the network's trust root.
    #[error("the certificate path of {name} is not valid")]
    Path {
        /// The legal name in the signer's certificate.
        name: X500Name,
        /// The path validation error.
        #[source]
        source: PathError,
    },
    /// The network requires a newer platform version than this node implements.
    #[error(
        "the network requires platform version {required}, but this node has version \
         {PLATFORM_VERSION}; upgrade this node"
    )]
    PlatformVersion {
        /// The minimum platform version of the network.
        required: u32,
    },
}

impl SignedNodeInfo {
    /// Signs `info` with the keys of its identities, which must be given in the same order.
    ///
    /// # Errors
    /// Returns an error if the node info is invalid, the keys do not match its identities, or an
    /// HSM fails to sign.
    pub fn sign(info: &NodeInfo, keys: &[&SigningKey]) -> Result<Self, NetworkError> {
        info.validate_fields().map_err(NetworkError::NodeInfo)?;
        let expected = info.identities.iter().map(PartyAndCertificate::signing_key);
        if !expected.eq(keys.iter().map(|key| key.public())) {
            return Err(NetworkError::Keys(info.identities[0].name().clone()));
        }
        let raw = info.encode();
        let message = SignaturePurpose::NodeInfo.message(&raw);
        let signatures: Result<_, _> = keys.iter().map(|key| key.sign(&message)).collect();
        let signatures = signatures.map_err(NetworkError::Signing)?;
        Ok(Self { raw, signatures })
    }

    /// Verifies that every identity has signed the node info and is certified under `trust` at
    /// time `now`, and returns the node info. The caller must also check [`KeySuccessions::admits`].
    ///
    /// # Errors
    /// Returns an error if the content, a signature or a certificate path is invalid. No part of
    /// the node info may be used in that case.
    pub fn verify(&self, trust: &TrustStore, now: UnixTime) -> Result<NodeInfo, NetworkError> {
        let info = NodeInfo::decode(&self.raw)?;
        if info.identities.len() != self.signatures.len() {
            return Err(NetworkError::Signatures {
                name: info.identities[0].name().clone(),
                signatures: self.signatures.len(),
                identities: info.identities.len(),
            });
        }
        let message = SignaturePurpose::NodeInfo.message(&self.raw);
        let signed = info.identities.iter().zip(&self.signatures);
        for (index, (identity, signature)) in signed.enumerate() {
            // The first identity must be a legal identity. The others may be service identities.
            let leaf = identity.path.leaf();
            let role = match leaf.role() {
                Some(CertRole::ServiceIdentity) if index > 0 => CertRole::ServiceIdentity,
                _ => CertRole::LegalIdentity,
            };
            verify_path(&identity.path, trust, now, role)?;
            verify_signature(&identity.path, &message, signature)?;
        }
        Ok(info)
    }

    /// Returns the content of a node info that was verified before it was stored.
    pub fn unverified(&self) -> Result<NodeInfo, DecodeError> {
        NodeInfo::decode(&self.raw)
    }

    /// Returns the hash of the signed bytes, which identifies the node info in lists and file
    /// names.
    pub fn hash(&self) -> SecureHash {
        SecureHash::sha256(&self.raw)
    }

    /// Returns the versioned canonical encoding, which is the content of a `nodeInfo-…` file.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes a signed node info without verifying it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("signed node info", bytes, MAX_NETWORK_FILE_BYTES)
    }
}

serde_as_base64!(SignedNodeInfo);

/// The settings on which all nodes of a network must agree.
#[derive(
    Clone,
    PartialEq,
    Eq,
    Debug,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(rename = "Parameters")]
pub struct NetworkParameters {
    /// The oldest platform version that a node in the network may run.
    pub minimum_platform_version: u32,
    /// The current notaries of the network, oldest first. The first is the default for new states.
    pub notaries: Vec<NotaryInfo>,
    /// The maximum message size in bytes, from 131,072 to 10,485,760.
    pub max_message_size: u64,
    /// The maximum size of an encoded signed transaction and its attachments in bytes, at most
    /// 524,288,000.
    pub max_transaction_size: u64,
    /// The time at which these parameters were created.
    pub modified_time: Timestamp,
    /// The version of the parameters. It starts at 1 and increases with every change.
    pub epoch: u32,
    /// The number of days, in addition to their configured period, for which nodes still detect
    /// duplicate messages from a peer that has reset its queues. A network map service also drops
    /// nodes that have not published their node info for this long.
    pub event_horizon_days: u32,
    /// The retired notaries. New transactions cannot use them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_notaries: Vec<FormerNotary>,
    /// The contract code that all nodes trust, and the code that is retired on all nodes.
    #[serde(default, skip_serializing_if = "ContractPolicy::is_empty")]
    pub contracts: ContractPolicy,
}

impl NetworkParameters {
    /// Creates the initial parameters of a network, with the given notaries and default values for
    /// the other fields.
    pub fn initial(notaries: Vec<NotaryInfo>, modified_time: Timestamp) -> Self {
        Self {
            minimum_platform_version: PLATFORM_VERSION,
            notaries,
            max_message_size: MAX_MESSAGE_BYTES as u64,
            max_transaction_size: MAX_TRANSACTION_BYTES as u64,
            modified_time,
            epoch: 1,
            event_horizon_days: 30,
            former_notaries: Vec::new(),
            contracts: ContractPolicy::default(),
        }
    }

    /// Returns the hash by which transactions refer to these parameters.
    pub fn hash(&self) -> SecureHash {
        SecureHash::sha256(&self.encode())
    }

    /// Returns the current notary with the given legal name.
    pub fn notary(&self, name: &X500Name) -> Option<&NotaryInfo> {
        self.notaries.iter().find(|notary| notary.identity.name == *name)
    }

    /// Returns true if `party` matches a current notary in both name and key.
    pub fn is_notary(&self, party: &Party) -> bool {
        self.notaries.iter().any(|notary| notary.identity == *party)
    }

    /// Returns true if `party` matches a current or former notary in both name and key.
    pub fn is_or_was_notary(&self, party: &Party) -> bool {
        self.is_notary(party) || self.former_notary(party).is_some()
    }

    /// Returns the extra time for which nodes, by default, keep detecting duplicate messages from a
    /// peer that has reset its message queues.
    pub fn event_horizon(&self) -> Duration {
        Duration::from_secs(u64::from(self.event_horizon_days) * 86_400)
    }

    /// Returns the versioned canonical encoding of the parameters, which is signed and hashed.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes and validates network parameters.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "network parameters";
        let parameters: Self = canonical::decode_v1(WHAT, bytes, MAX_NETWORK_FILE_BYTES)?;
        parameters.validate_fields().map_err(|reason| DecodeError::invalid(WHAT, reason))?;
        Ok(parameters)
    }

    fn validate_fields(&self) -> Result<(), FieldError> {
        if self.epoch == 0 || self.minimum_platform_version == 0 {
            return Err(FieldError::ZeroVersion);
        }
        let current = &self.notaries;
        let former = &self.former_notaries;
        if current.len() > MAX_NOTARIES {
            return Err(FieldError::TooManyNotaries(current.len(), "notaries"));
        }
        let mut seen = BTreeSet::new();
        let mut parties = current.iter().map(|notary| &notary.identity);
        if let Some(party) = parties.find(|party| !seen.insert(&party.name)) {
            return Err(FieldError::DuplicateNotary(party.clone()));
        }
        if former.len() > MAX_NOTARIES {
            return Err(FieldError::TooManyNotaries(former.len(), "former notaries"));
        }
        if let Some(party) =
            former.iter().map(|it| &it.identity).find(|party| self.is_notary(party))
        {
            return Err(FieldError::CurrentAndFormer(party.clone()));
        }
        self.contracts.validate()?;
        let check_size = |name, value: u64, min: usize, max: usize| {
            if value < min as u64 || value > max as u64 {
                return Err(FieldError::Size(name, value, min, max));
            }
            Ok(())
        };
        let size = self.max_message_size;
        check_size("maxMessageSize", size, MIN_MESSAGE_BYTES, MAX_MESSAGE_BYTES)?;
        let size = self.max_transaction_size;
        check_size("maxTransactionSize", size, 1, MAX_ATTACHMENT_BYTES)
    }
}

/// Encoded network parameters with a signature and the signer's certificate path, as stored in the
/// `network-parameters` file. JSON contains the base64 form of [`encode`](Self::encode).
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedNetworkParameters {
    raw: Vec<u8>,
    signature: Signature,
    path: CertificatePath,
}

impl SignedNetworkParameters {
    /// Signs the parameters. `signer` should have the network map or network parameters certificate
    /// role.
    ///
    /// # Errors
    /// Returns an error if the parameters are invalid or signing fails.
    pub fn sign(parameters: &NetworkParameters, signer: &Identity) -> Result<Self, NetworkError> {
        parameters.validate_fields().map_err(NetworkError::Parameters)?;
        let raw = parameters.encode();
        let message = SignaturePurpose::NetworkParameters.message(&raw);
        let signature = signer.key().sign(&message).map_err(NetworkError::Signing)?;
        Ok(Self { raw, signature, path: signer.path().clone() })
    }

    /// Verifies the signature and the signer's certificate role and path against `trust` at
    /// time `now`, and returns the parameters.
    ///
    /// # Errors
    /// Returns an error if the content, signature or certificate path is invalid, or if the
    /// parameters require a newer platform version. The parameters must not be used in that case.
    pub fn verify(
        &self,
        trust: &TrustStore,
        now: UnixTime,
    ) -> Result<NetworkParameters, NetworkError> {
        let signer = &self.path;
        let expected = match signer.leaf().role() {
            Some(CertRole::NetworkMap) => CertRole::NetworkMap,
            _ => CertRole::NetworkParameters,
        };
        verify_path(&self.path, trust, now, expected)?;
        let message = SignaturePurpose::NetworkParameters.message(&self.raw);
        verify_signature(signer, &message, &self.signature)?;
        let parameters = NetworkParameters::decode(&self.raw)?;
        let required = parameters.minimum_platform_version;
        if required > PLATFORM_VERSION {
            return Err(NetworkError::PlatformVersion { required });
        }
        Ok(parameters)
    }

    /// Returns the content of parameters that were verified before they were stored. Their signer
    /// may have expired since, or its root may have been removed.
    pub fn unverified(&self) -> Result<NetworkParameters, DecodeError> {
        NetworkParameters::decode(&self.raw)
    }

    /// Returns the hash by which transactions refer to the parameters.
    pub fn hash(&self) -> SecureHash {
        SecureHash::sha256(&self.raw)
    }

    /// Returns the versioned canonical encoding, which is the content of the `network-parameters`
    /// file.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes signed network parameters without verifying them.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("signed network parameters", bytes, MAX_NETWORK_FILE_BYTES)
    }
}

serde_as_base64!(SignedNetworkParameters);

/// A proposal of new network parameters, which each member of the network can accept.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct ParametersUpdate {
    /// The proposed network parameters.
    pub parameters: SignedNetworkParameters,
    /// An explanation of the change for node operators, at most [`MAX_DESCRIPTION_BYTES`] long.
    pub description: String,
    /// The deadline for accepting the update. Without a network map service, it takes effect at
    /// this time on the nodes that have accepted it.
    pub update_deadline: Timestamp,
}

impl ParametersUpdate {
    fn validate_fields(&self) -> Result<(), FieldError> {
        match self.description.len() {
            size if size > MAX_DESCRIPTION_BYTES => Err(FieldError::Description(size)),
            _ => Ok(()),
        }
    }
}

/// A parameters update signed by the network operator, as stored in the `network-parameters-update`
/// file. JSON contains the base64 form of [`encode`](Self::encode).
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedParametersUpdate {
    raw: Vec<u8>,
    signature: Signature,
}

impl SignedParametersUpdate {
    /// Signs the update. `signer` must be the identity that signed the proposed parameters.
    ///
    /// # Errors
    /// Returns an error if the description is too long or signing fails.
    pub fn sign(update: &ParametersUpdate, signer: &Identity) -> Result<Self, NetworkError> {
        update.validate_fields().map_err(NetworkError::Parameters)?;
        let raw = canonical::encode_v1(update);
        let message = SignaturePurpose::ParametersUpdate.message(&raw);
        let signature = signer.key().sign(&message).map_err(NetworkError::Signing)?;
        Ok(Self { raw, signature })
    }

    /// Verifies the proposed parameters and checks that their signer also signed the update.
    /// Returns the update and the decoded parameters.
    ///
    /// # Errors
    /// Returns an error if the update or its signature is invalid, or if
    /// [`SignedNetworkParameters::verify`] fails.
    pub fn verify(
        &self,
        trust: &TrustStore,
        now: UnixTime,
    ) -> Result<(ParametersUpdate, NetworkParameters), NetworkError> {
        const WHAT: &str = "parameters update";
        let update: ParametersUpdate =
            canonical::decode_v1(WHAT, &self.raw, MAX_NETWORK_FILE_BYTES)?;
        let signer = &update.parameters.path;
        let message = SignaturePurpose::ParametersUpdate.message(&self.raw);
        verify_signature(signer, &message, &self.signature)?;
        let parameters = update.parameters.verify(trust, now)?;
        update.validate_fields().map_err(|reason| DecodeError::invalid(WHAT, reason))?;
        Ok((update, parameters))
    }

    /// Returns the content of an update that was verified before it was stored.
    pub fn unverified(&self) -> Result<ParametersUpdate, DecodeError> {
        canonical::decode_v1("parameters update", &self.raw, MAX_NETWORK_FILE_BYTES)
    }

    /// Returns the versioned canonical encoding, which is the content of the
    /// `network-parameters-update` file.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes a signed parameters update without verifying it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("signed parameters update", bytes, MAX_NETWORK_FILE_BYTES)
    }
}

serde_as_base64!(SignedParametersUpdate);

impl From<Timestamp> for UnixTime {
    fn from(time: Timestamp) -> Self {
        Self(time.as_seconds())
    }
}
