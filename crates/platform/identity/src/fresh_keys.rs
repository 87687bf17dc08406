//! Creates and recognises a node's fresh keys, without storing any.

#![cfg(not(target_family = "wasm"))]

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use borsh::{BorshDeserialize, BorshSerialize};
use zeroize::Zeroizing;

use crate::account::AccountId;
use crate::deposit_key::DepositKey;
use crate::hash::HmacKey;
use crate::key_handle::{HANDLE_BYTES, Handle};
use crate::keys::{KeyPair, PublicKey};
use crate::signing::SigningKey;

/// The offset of the tag in a handle. The nonce and the label precede it.
const TAG_OFFSET: usize = HANDLE_BYTES - 16;

/// The label of a fresh key that stands for the node itself. An account's ID is a keyed hash.
const NO_ACCOUNT: AccountId = AccountId([0; 16]);

/// The secret with which a host's fresh keys can be recognised. It reveals neither their accounts nor
/// their private keys.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LinkSecret([u8; 32]);

impl LinkSecret {
    /// Returns whether `key` is a fresh key that the node with the identity key `host` has made under
    /// this secret.
    #[must_use]
    pub fn matches(&self, host: &PublicKey, key: &PublicKey) -> bool {
        key.handle().is_some_and(|Handle(handle)| {
            let (tagged, tag) = handle.split_at(TAG_OFFSET);
            verify_slices_are_equal(&self.tag(host, key.bytes(), tagged), tag).is_ok()
        })
    }

    fn tag(&self, host: &PublicKey, point: &[u8], tagged: &[u8]) -> Vec<u8> {
        let hash = HmacKey::new(&self.0).hash(&[host.hash().as_bytes(), point, tagged].concat());
        hash.as_bytes()[..HANDLE_BYTES - TAG_OFFSET].to_vec()
    }
}

impl fmt::Debug for LinkSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LinkSecret").finish_non_exhaustive()
    }
}

/// The secrets of one node's fresh keys. Cheap to clone.
///
/// A fresh key stands for an *owner*: the node's identity key or the key of one of its accounts.
#[derive(Clone)]
pub struct FreshKeys {
    current: Arc<Secrets>,
    /// Those under the node's replaced identity keys.
    earlier: Arc<[Secrets]>,
}

struct Secrets {
    host: PublicKey,
    seed: HmacKey,
    label: LessSafeKey,
    link: LinkSecret,
}

impl Secrets {
    fn new(host: PublicKey, secret: &DepositKey) -> Self {
        let label = UnboundKey::new(&AES_256_GCM_SIV, &*secret.derive(b"fresh key labels"));
        Self {
            host,
            seed: HmacKey::new(&*secret.derive(b"fresh key seeds")),
            label: LessSafeKey::new(label.expect("the key has 32 bytes")),
            link: LinkSecret(*secret.derive(b"fresh key links")),
        }
    }

    fn owner_of(&self, key: &PublicKey) -> Option<PublicKey> {
        let Secrets { host, label, link, .. } = self;
        let Handle(handle) = key.handle().filter(|_| link.matches(host, key))?;
        let (nonce, sealed) = handle[..TAG_OFFSET].split_first_chunk::<NONCE_LEN>()?;
        let mut sealed = sealed.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let opened = label.open_in_place(nonce, Aad::from(key.bytes()), &mut sealed).ok()?;
        Some(match AccountId(<[u8; 16]>::try_from(&*opened).ok()?) {
            NO_ACCOUNT => host.clone(),
            id => host.for_account(id),
        })
    }
}

impl FreshKeys {
    /// Derives the secrets of the node with the owning key `host`.
    #[must_use]
    pub fn new(host: PublicKey, secret: &DepositKey) -> Self {
        Self { current: Arc::new(Secrets::new(host, secret)), earlier: Arc::default() }
    }

    /// Also recognises the keys that the node made under its `earlier` secrets.
    #[must_use]
    pub fn with_earlier(self, earlier: &[DepositKey]) -> Self {
        let earlier = earlier.iter().map(|it| Secrets::new(self.current.host.clone(), it));
        Self { earlier: earlier.collect(), ..self }
    }

    /// Returns the secret that lets another member recognise these keys.
    #[must_use]
    pub fn link_secret(&self) -> &LinkSecret {
        &self.current.link
    }

    /// Returns a fresh key for `owner`, or `None` unless that is the node's identity key or one of its
    /// account keys. `entropy` must be random, and used only once.
    #[must_use]
    pub fn create(&self, owner: &PublicKey, entropy: &[u8; 32]) -> Option<PublicKey> {
        let Secrets { host, label, link, .. } = &*self.current;
        if owner.host() != host {
            return None;
        }
        let nonce: [u8; NONCE_LEN] = *entropy.first_chunk()?;
        let plain = self.key_pair(&nonce).public().clone();
        let mut sealed = owner.account().unwrap_or(NO_ACCOUNT).0.to_vec();
        let point = Aad::from(plain.bytes());
        label
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), point, &mut sealed)
            .expect("AES-GCM-SIV encrypts any short message");
        let mut handle = [&nonce[..], &sealed].concat();
        handle.extend(link.tag(host, plain.bytes(), &handle));
        Some(plain.with_handle(Handle(handle.try_into().expect("the parts fill a handle"))))
    }

    /// Returns the owner of `key`, or `None` unless it is a fresh key of this node.
    #[must_use]
    pub fn owner_of(&self, key: &PublicKey) -> Option<PublicKey> {
        self.current.owner_of(key).or_else(|| self.earlier.iter().find_map(|it| it.owner_of(key)))
    }

    /// Returns the means of signing for `key`, or `None` unless it is a fresh key of this node that no
    /// key succession has replaced.
    #[must_use]
    pub fn signing_key(&self, key: &PublicKey) -> Option<SigningKey> {
        self.current.owner_of(key)?;
        let pair = self.key_pair(key.handle()?.0.first_chunk()?);
        Some(SigningKey::fresh(key.clone(), pair))
    }

    fn key_pair(&self, nonce: &[u8; NONCE_LEN]) -> KeyPair {
        KeyPair::ed25519_from_seed(&Zeroizing::new(*self.current.seed.hash(nonce).as_bytes()))
    }
}

impl fmt::Debug for FreshKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FreshKeys").field("host", &self.current.host).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(seed: u8) -> (PublicKey, FreshKeys) {
        let pair = KeyPair::ed25519_from_seed(&[seed; 32]);
        let host = pair.public().clone();
        (host.clone(), FreshKeys::new(host, &DepositKey::from_key_pair(&pair)))
    }

    #[test]
    fn only_the_host_recognises_a_fresh_key_and_its_owner() {
        let (host, keys) = node(1);
        let (other_host, other_keys) = node(2);
        for owner in [host.clone(), host.for_account(AccountId([7; 16]))] {
            let key = keys.create(&owner, &[3; 32]).unwrap();
            assert_ne!(key, keys.create(&owner, &[4; 32]).unwrap());
            assert_eq!((key.host(), key.account()), (&key, None));
            // A new process has no record of the key.
            assert_eq!(node(1).1.owner_of(&key), Some(owner));
            assert_eq!(other_keys.owner_of(&key), None);
            assert!(other_keys.signing_key(&key).is_none());
            assert!(keys.link_secret().matches(&host, &key));
            assert!(!keys.link_secret().matches(&other_host, &key));
            assert_eq!(keys.create(&key, &[5; 32]), None);
        }
        assert_eq!(keys.create(&other_host, &[3; 32]), None);
        assert_eq!(keys.owner_of(&host), None);
    }

    #[test]
    fn replaced_fresh_key_is_recognised_but_does_not_sign() {
        let host = node(1).0;
        let secrets = [1, 2].map(|seed| DepositKey::from_secret(&[seed; 32]));
        let before = FreshKeys::new(host.clone(), &secrets[0]);
        let after = FreshKeys::new(host.clone(), &secrets[1]).with_earlier(&secrets[..1]);
        let old = before.create(&host, &[3; 32]).unwrap();
        let new = after.create(&host, &[3; 32]).unwrap();
        assert_eq!(after.owner_of(&old), Some(host.clone()));
        assert!(after.signing_key(&old).is_none() && after.signing_key(&new).is_some());
        assert!(before.owner_of(&new).is_none() && !before.link_secret().matches(&host, &new));
    }

    #[test]
    fn modified_key_is_foreign_and_cannot_reuse_a_signature() {
        let (host, keys) = node(1);
        let key = keys.create(&host, &[3; 32]).unwrap();
        let signature = keys.signing_key(&key).unwrap().sign(b"message").unwrap();
        key.verify(b"message", &signature).unwrap();
        let plain = PublicKey::from_bytes(key.scheme(), key.bytes()).unwrap();
        plain.verify(b"message", &signature).unwrap_err();
        let bytes = borsh::to_vec(&key).unwrap();
        for index in 0..bytes.len() {
            let mut modified = bytes.clone();
            modified[index] ^= 1;
            if let Ok(modified) = borsh::from_slice::<PublicKey>(&modified) {
                assert_eq!(keys.owner_of(&modified), None);
                modified.verify(b"message", &signature).unwrap_err();
            }
        }
    }

    /// A change of the derivation would lose the states of all existing keys.
    #[test]
    fn format_is_stable() {
        let (host, keys) = node(1);
        let key = keys.create(&host, &[3; 32]).unwrap();
        let expected = "fresh:3c9e486f25b5a7e8a4a7b1dcb4fd14c475b2c2efbae712180b26af4a0a3681cf\
                        0303030303030303030303038f6cfc01a096c00b1648766020cd50cd94ba881c757ff7c9\
                        84c36499fd0ef5211aaf3ff3567ca90c5075985fb7447fd3";
        assert_eq!(key.to_string(), expected);
        assert_eq!(key.to_string().parse(), Ok(key.clone()));
        let bytes = borsh::to_vec(&key).unwrap();
        assert_eq!(borsh::from_slice::<PublicKey>(&bytes).unwrap(), key);
        assert_eq!(key.hash(), crate::SecureHash::sha256(&bytes));
    }
}
