//! Key successions, with which the network's root replaces a member's stolen key (decision 0069).

use std::collections::BTreeMap;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{
    Identity, LinkSecret, Party, PublicKey, SecureHash, Signature, SigningError, TrustStore,
    X500Name,
};

use super::NodeInfo;
use crate::canonical::{self, DecodeError, serde_as_base64};
use crate::limits::MAX_KEY_SUCCESSIONS;
use crate::signature::SignaturePurpose;
use crate::transaction::WireTransaction;

/// The maximum size of an encoded [`SignedKeySuccession`], in bytes.
const MAX_SIGNED_BYTES: usize = 4_096;

/// The statement that another key now signs for a party.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct KeySuccession {
    /// Its position among the network's key successions, from 1.
    pub number: u32,
    /// The [hash](SignedKeySuccession::hash) of the previous key succession, or zero for the first.
    pub previous: SecureHash,
    /// The member, whose `owning_key` never changes.
    pub party: Party,
    /// The key that signs for the party from now on.
    pub signing_key: PublicKey,
    /// Let every member recognise the fresh keys that the party has made under any earlier signing key. A
    /// key succession therefore does not depend on which earlier requests the root has signed.
    pub link_secrets: Vec<LinkSecret>,
}

impl KeySuccession {
    /// Returns the request that this key succession grants.
    pub fn request(&self) -> KeySuccessionRequest {
        let Self { party, signing_key, link_secrets, .. } = self.clone();
        KeySuccessionRequest { party, signing_key, link_secrets }
    }
}

/// A member's request for a key succession. It proves nothing, so the operator confirms its
/// [hash](Self::hash) with the member outside the network.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct KeySuccessionRequest {
    /// See [`KeySuccession::party`].
    pub party: Party,
    /// See [`KeySuccession::signing_key`].
    pub signing_key: PublicKey,
    /// See [`KeySuccession::link_secrets`].
    pub link_secrets: Vec<LinkSecret>,
}

impl KeySuccessionRequest {
    /// Returns the hash of the encoded request.
    pub fn hash(&self) -> SecureHash {
        SecureHash::sha256(&self.encode())
    }

    /// Returns the versioned canonical encoding, which is the content of the request's file.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes a request.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("key succession request", bytes, MAX_SIGNED_BYTES)
    }
}

/// A key succession with the signature of a root CA. JSON has the base64 form of [`Self::encode`].
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedKeySuccession {
    content: KeySuccession,
    signature: Signature,
}

impl SignedKeySuccession {
    /// Signs `content` with the key of the network's root.
    ///
    /// # Errors
    /// Returns an error if an HSM fails to sign.
    pub fn sign(content: KeySuccession, root: &Identity) -> Result<Self, SigningError> {
        Ok(Self { signature: root.key().sign(&message(&content))?, content })
    }

    /// Returns the statement, without verifying it.
    pub fn content(&self) -> &KeySuccession {
        &self.content
    }

    /// Returns the hash of the statement, which the next key succession names.
    pub fn hash(&self) -> SecureHash {
        SecureHash::sha256(&canonical::encode(&self.content))
    }

    /// Returns the versioned canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes a key succession without verifying it.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        canonical::decode_v1("key succession", bytes, MAX_SIGNED_BYTES)
    }

    /// Returns whether one of the roots of `trust` has signed.
    pub fn is_signed_by_root(&self, trust: &TrustStore) -> bool {
        let mut keys = trust.roots().iter().filter_map(|root| root.public_key());
        keys.any(|key| key.verify(&message(&self.content), &self.signature).is_ok())
    }
}

serde_as_base64!(SignedKeySuccession);

fn message(content: &KeySuccession) -> Vec<u8> {
    SignaturePurpose::KeySuccession.message(&canonical::encode(content))
}

/// The reason why key successions cannot be adopted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeySuccessionError {
    /// The key succession at this position is not the next one after those before it.
    #[error(
        "key succession {0} does not follow the earlier ones; check that the root's directory has \
         all of them, and import them in order"
    )]
    OutOfOrder(u32),
    /// The key succession at this position has a key that cannot sign for its party.
    #[error("key succession {0} has a signing key that is not new; generate another key")]
    ReusedKey(u32),
    /// No trusted root has signed the last key succession, which has this number.
    #[error("key succession {0} is not signed by a trusted root; sign it with the current root")]
    Untrusted(u32),
    /// There are more than [`MAX_KEY_SUCCESSIONS`].
    #[error("a network can have at most {MAX_KEY_SUCCESSIONS} key successions")]
    TooMany,
}

/// A network's key successions, in order and without a gap. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeySuccessions(Arc<[SignedKeySuccession]>);

impl KeySuccessions {
    /// Checks the order of key successions that were verified before they were stored.
    ///
    /// # Errors
    /// Returns an error if they do not form one chain from the first.
    pub fn from_stored(all: Vec<SignedKeySuccession>) -> Result<Self, KeySuccessionError> {
        if all.len() > MAX_KEY_SUCCESSIONS {
            return Err(KeySuccessionError::TooMany);
        }
        let mut previous = SecureHash::ZERO;
        let mut keys = std::collections::BTreeSet::new();
        for (number, signed) in (1..).zip(&all) {
            let KeySuccession { party, signing_key, .. } = &signed.content;
            if (signed.content.number, signed.content.previous) != (number, previous) {
                return Err(KeySuccessionError::OutOfOrder(number));
            }
            keys.insert(&party.owning_key);
            let is_plain = !signing_key.is_fresh() && signing_key.account().is_none();
            if !is_plain || !keys.insert(signing_key) {
                return Err(KeySuccessionError::ReusedKey(number));
            }
            previous = signed.hash();
        }
        Ok(Self(all.into()))
    }

    /// Returns these key successions, followed by those of `others` that have higher numbers.
    ///
    /// Only the last needs a root that is still trusted, because it names the hashes of the others.
    ///
    /// # Errors
    /// Returns an error if they do not continue this chain, or no trusted root has signed the last.
    pub fn extended(
        &self,
        others: &[SignedKeySuccession],
        trust: &TrustStore,
    ) -> Result<Self, KeySuccessionError> {
        let later = Vec::from_iter(others.iter().filter(|it| it.content.number > self.count()));
        match later.last() {
            None => Ok(self.clone()),
            Some(last) if !last.is_signed_by_root(trust) => {
                Err(KeySuccessionError::Untrusted(last.content.number))
            }
            Some(_) => Self::from_stored(self.0.iter().chain(later).cloned().collect()),
        }
    }

    /// Returns the versioned canonical encoding, which is the content of a `key-successions` file.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self.as_slice())
    }

    /// Decodes key successions and checks their order, but not their signatures.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "key successions";
        let all = canonical::decode_v1(WHAT, bytes, MAX_KEY_SUCCESSIONS * MAX_SIGNED_BYTES)?;
        Self::from_stored(all).map_err(|reason| DecodeError::invalid(WHAT, reason))
    }

    /// Returns whether each identity of a node info is certified for the key that now signs for it.
    pub fn admits(&self, node: &NodeInfo) -> bool {
        node.identities.iter().all(|identity| {
            match self.replacement_of(identity.owning_key(), self.count()) {
                Some(latest) => {
                    latest.party == identity.party()
                        && latest.signing_key == *identity.signing_key()
                }
                None => identity.owning_key() == identity.signing_key(),
            }
        })
    }

    /// Returns the statement that would grant `request` as the next key succession.
    pub fn next(&self, request: KeySuccessionRequest) -> KeySuccession {
        let KeySuccessionRequest { party, signing_key, link_secrets } = request;
        let previous = self.0.last().map_or(SecureHash::ZERO, SignedKeySuccession::hash);
        KeySuccession { number: self.count() + 1, previous, party, signing_key, link_secrets }
    }

    /// Returns the number of the latest key succession of the member `name`, or 0.
    pub fn latest_of(&self, name: &X500Name) -> u32 {
        let latest = self.0.iter().rfind(|it| it.content.party.name == *name);
        latest.map_or(0, |it| it.content.number)
    }

    /// Returns their number, which a new transaction states.
    pub fn count(&self) -> u32 {
        self.0.len() as u32
    }

    /// Returns all of them, oldest first.
    pub fn as_slice(&self) -> &[SignedKeySuccession] {
        &self.0
    }

    /// Returns the latest of the first `count` key successions that concerns the host of `key`, if one of
    /// them has replaced `key`. Its signing key then signs for `key`.
    pub fn replacement_of(&self, key: &PublicKey, count: u32) -> Option<&KeySuccession> {
        let applied = || self.0.iter().take(count as usize).map(SignedKeySuccession::content);
        let replaces = |it: &&KeySuccession| {
            let host = &it.party.owning_key;
            key.host() == host || it.link_secrets.iter().any(|it| it.matches(host, key))
        };
        let host = &applied().find(replaces)?.party.owning_key;
        applied().rfind(|it| it.party.owning_key == *host)
    }

    /// Returns those of `keys` that the first `count` key successions have replaced, each with the key that
    /// signs for it.
    pub fn signing_keys<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k PublicKey>,
        count: u32,
    ) -> BTreeMap<PublicKey, PublicKey> {
        if count == 0 {
            return BTreeMap::new();
        }
        let pair = |key: &PublicKey| {
            Some((key.clone(), self.replacement_of(key, count)?.signing_key.clone()))
        };
        // A fresh key costs one HMAC for each key succession, so repetitions are removed first.
        std::collections::BTreeSet::from_iter(keys).into_iter().filter_map(pair).collect()
    }

    /// Returns the parties whose thief could have backdated `issuance`: it needs no notary, and a later key
    /// succession among the first `count` has replaced the key that signed for them.
    pub fn stale_signers(&self, issuance: &WireTransaction, count: u32) -> Vec<&Party> {
        let stated = issuance.key_successions();
        if issuance.needs_notary() || count <= stated {
            return Vec::new();
        }
        let signers = std::collections::BTreeSet::from_iter(issuance.party_signers());
        let replacements = signers.into_iter().filter_map(|key| self.replacement_of(key, count));
        replacements.filter(|it| it.number > stated).map(|it| &it.party).collect()
    }

    /// Returns the parties that by now are [stale signers](Self::stale_signers) of any of `parents`.
    pub fn all_stale_signers<'t>(
        &self,
        parents: impl IntoIterator<Item = &'t WireTransaction>,
    ) -> Vec<Party> {
        let parties = parents.into_iter().flat_map(|it| self.stale_signers(it, self.count()));
        std::collections::BTreeSet::from_iter(parties).into_iter().cloned().collect()
    }

    /// Returns whether a transaction has [stale signers](Self::stale_signers) by now.
    pub fn is_stale(&self, issuance: &WireTransaction) -> bool {
        !self.stale_signers(issuance, self.count()).is_empty()
    }

    /// Returns the key that now signs for the party whose `owning_key` is given.
    pub fn signing_key_of<'a>(&'a self, owning_key: &'a PublicKey) -> &'a PublicKey {
        self.replacement_of(owning_key, self.count()).map_or(owning_key, |it| &it.signing_key)
    }
}
