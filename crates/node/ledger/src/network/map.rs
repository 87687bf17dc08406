//! The signed network map, and a member's signed acknowledgement of network parameters.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{
    CertRole, CertificatePath, Identity, SecureHash, Signature, TrustStore, UnixTime, X500Name,
};

use super::{
    FieldError, NetworkError, PartyAndCertificate, SignedKeySuccession, SignedNetworkParameters,
    SignedParametersUpdate, verify_path, verify_signature,
};
use crate::{
    canonical::{self, DecodeError, serde_as_base64},
    limits::{
        MAX_KEY_SUCCESSIONS, MAX_MAP_CRLS, MAX_MAP_NODES, MAX_MAP_POLL_MILLIS,
        MAX_NETWORK_FILE_BYTES, MAX_NETWORK_MAP_BYTES, MIN_MAP_POLL_MILLIS,
    },
    signature::SignaturePurpose,
    time::Timestamp,
};

/// The state of a network, as its operator publishes it.
///
/// The parameters and CRLs are included rather than referenced by hash, so that a proxy cannot pass
/// on the map and withhold them.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct NetworkMapContent {
    /// Increases with every change, so that nodes can detect a replay. By convention, it is at least
    /// the time in milliseconds since the Unix epoch.
    pub serial: u64,
    /// The time after which a node no longer adopts this map.
    pub expires_at: Timestamp,
    /// The longest time that a node may take to notice a new map.
    pub poll_interval_millis: u32,
    /// The legal name of each member, and the [hash](super::SignedNodeInfo::hash) of its node info.
    /// The names let a node distinguish a removed member from a node info that it has yet to fetch.
    pub node_infos: BTreeMap<X500Name, SecureHash>,
    /// The network parameters in effect.
    pub parameters: SignedNetworkParameters,
    /// The parameters that are proposed for the next flag day.
    pub update: Option<SignedParametersUpdate>,
    /// The CRLs with their issuers' paths. Each is encoded separately, so that a malformed one does
    /// not invalidate the map.
    pub crls: Vec<Vec<u8>>,
    /// The members that an earlier map listed and this one does not. They may hold transactions
    /// that a recovery needs, and a restored database may never have known them.
    pub former_members: BTreeSet<X500Name>,
    /// All key successions, oldest first. Their authority is the root's signature, not the map's.
    pub key_successions: Vec<SignedKeySuccession>,
}

impl NetworkMapContent {
    /// Returns [`poll_interval_millis`](Self::poll_interval_millis) as a duration.
    pub fn poll_interval(&self) -> Duration {
        Duration::from_millis(self.poll_interval_millis.into())
    }

    fn validate_fields(&self) -> Result<(), FieldError> {
        check_limit(self.node_infos.len(), "node infos", MAX_MAP_NODES)?;
        check_limit(self.former_members.len(), "former members", MAX_MAP_NODES)?;
        check_limit(self.crls.len(), "CRLs", MAX_MAP_CRLS)?;
        check_limit(self.key_successions.len(), "key successions", MAX_KEY_SUCCESSIONS)?;
        match self.poll_interval_millis {
            MIN_MAP_POLL_MILLIS..=MAX_MAP_POLL_MILLIS => Ok(()),
            millis => Err(FieldError::PollInterval(millis)),
        }
    }
}

fn check_limit(count: usize, what: &'static str, max: usize) -> Result<(), FieldError> {
    if count > max {
        return Err(FieldError::MapLimit(count, what, max));
    }
    Ok(())
}

/// An encoded [`NetworkMapContent`] with a signature and the signer's certificate path. JSON
/// contains the base64 form of [`encode`](Self::encode).
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedNetworkMap {
    raw: Vec<u8>,
    signature: Signature,
    path: CertificatePath,
}

impl SignedNetworkMap {
    /// Signs the map. `signer` should have the network map certificate role.
    ///
    /// # Errors
    /// Returns an error if the map exceeds a limit or signing fails.
    pub fn sign(content: &NetworkMapContent, signer: &Identity) -> Result<Self, NetworkError> {
        content.validate_fields().map_err(NetworkError::Map)?;
        let raw = canonical::encode_v1(content);
        let message = MapId::of(&raw).message();
        let signed = Self {
            raw,
            signature: signer.key().sign(&message).map_err(NetworkError::Signing)?,
            path: signer.path().clone(),
        };
        let size = signed.encode().len();
        check_limit(size, "bytes", MAX_NETWORK_MAP_BYTES).map_err(NetworkError::Map)?;
        Ok(signed)
    }

    /// Returns the map's identifier, without verifying the map.
    pub fn id(&self) -> MapId {
        MapId::of(&self.raw)
    }

    /// Returns the proof that this map was signed, which is small whatever the map's size.
    pub fn receipt(&self) -> MapReceipt {
        MapReceipt { id: self.id(), signature: self.signature.clone(), path: self.path.clone() }
    }

    /// Verifies the signature, the signer's role and path, and the expiry at time `now`, and returns
    /// the content. The caller checks the serial, and verifies the node infos and CRLs.
    ///
    /// # Errors
    /// Returns an error if the map is invalid or has expired.
    pub fn verify(
        &self,
        trust: &TrustStore,
        now: UnixTime,
    ) -> Result<NetworkMapContent, NetworkError> {
        self.receipt().verify(trust, now)?;
        let content = self.unverified()?;
        if now > content.expires_at.into() {
            return Err(NetworkError::MapExpired(content.expires_at));
        }
        Ok(content)
    }

    /// Returns the content of a map that was verified before it was stored.
    pub fn unverified(&self) -> Result<NetworkMapContent, DecodeError> {
        const WHAT: &str = "network map";
        let content: NetworkMapContent =
            canonical::decode_v1(WHAT, &self.raw, MAX_NETWORK_MAP_BYTES)?;
        content.validate_fields().map_err(|reason| DecodeError::invalid(WHAT, reason))?;
        Ok(content)
    }

    /// Returns the signer's certificate path, without validating it.
    pub fn signer(&self) -> &CertificatePath {
        &self.path
    }

    /// Returns the versioned canonical encoding, which is the response to `GET /network-map`.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes a signed network map without verifying it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("signed network map", bytes, MAX_NETWORK_MAP_BYTES)
    }
}

serde_as_base64!(SignedNetworkMap);

/// Identifies one network map. Identifiers are ordered by serial.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, BorshSerialize, BorshDeserialize)]
pub struct MapId {
    /// The map's [serial](NetworkMapContent::serial).
    pub serial: u64,
    /// The hash of the encoded content. A rollback of the network services can repeat a serial.
    pub hash: SecureHash,
}

impl MapId {
    fn of(raw: &[u8]) -> Self {
        // The serial follows the version tag. The rest is decoded only after the signature is checked.
        let prefix = <(u8, u64)>::deserialize(&mut &*raw);
        Self { serial: prefix.map_or(0, |(_, serial)| serial), hash: SecureHash::sha256(raw) }
    }

    /// Returns the bytes to sign. They contain a hash, because an HSM limits the size of a message.
    fn message(&self) -> Vec<u8> {
        SignaturePurpose::NetworkMap.message(&canonical::encode(self))
    }
}

/// The signature of a network map without its content. Nodes return it to the network services,
/// which detect a rollback if their database lacks that map.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct MapReceipt {
    id: MapId,
    signature: Signature,
    path: CertificatePath,
}

impl MapReceipt {
    /// Returns the identifier of the signed map.
    ///
    /// # Errors
    /// Returns an error unless a network map signer that is certified at time `now` has signed.
    pub fn verify(&self, trust: &TrustStore, now: UnixTime) -> Result<MapId, NetworkError> {
        verify_path(&self.path, trust, now, CertRole::NetworkMap)?;
        verify_signature(&self.path, &self.id.message(), &self.signature)?;
        Ok(self.id)
    }

    /// Returns the signer's certificate path, without validating it.
    pub fn signer(&self) -> &CertificatePath {
        &self.path
    }

    /// Returns the versioned canonical encoding, which is the body of `POST /network-map/receipt`.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes a receipt without verifying it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("network map receipt", bytes, MAX_NETWORK_FILE_BYTES)
    }
}

/// A member's signed statement that its operator has accepted the network parameters with a hash.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedParametersAck {
    parameters: SecureHash,
    signature: Signature,
    member: PartyAndCertificate,
}

impl SignedParametersAck {
    /// Signs the hash `parameters` with a node's legal identity.
    ///
    /// # Errors
    /// Returns an error if an HSM fails to sign.
    pub fn sign(parameters: SecureHash, signer: &Identity) -> Result<Self, NetworkError> {
        let member = PartyAndCertificate::from(signer);
        let message = Self::message(parameters, &member);
        Ok(Self {
            parameters,
            signature: signer.key().sign(&message).map_err(NetworkError::Signing)?,
            member,
        })
    }

    fn message(parameters: SecureHash, member: &PartyAndCertificate) -> Vec<u8> {
        SignaturePurpose::ParametersAck.message(&canonical::encode(&(parameters, member.name())))
    }

    /// Returns the member and the hash of the parameters that it has accepted.
    ///
    /// # Errors
    /// Returns an error unless a legal identity that is certified at time `now` has signed.
    pub fn verify(
        &self,
        trust: &TrustStore,
        now: UnixTime,
    ) -> Result<(PartyAndCertificate, SecureHash), NetworkError> {
        let path = self.member.path();
        verify_path(path, trust, now, CertRole::LegalIdentity)?;
        let message = Self::message(self.parameters, &self.member);
        verify_signature(path, &message, &self.signature)?;
        Ok((self.member.clone(), self.parameters))
    }

    /// Returns the versioned canonical encoding, which is the body of
    /// `POST /network-map/ack-parameters`.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes an acknowledgement without verifying it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("parameters acknowledgement", bytes, MAX_NETWORK_FILE_BYTES)
    }
}
