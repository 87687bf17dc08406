//! The stored state from which the map is served, and the rule for which signers may change it.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{
    CertificatePath, Crl, Identity, Party, PublicKey, SecureHash, TrustStore, UnixTime,
};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{
    SignedKeySuccession, SignedNetworkParameters, SignedParametersUpdate,
};

use crate::error::Error;
use crate::signers::Signers;

/// The network parameters in effect and their planned update.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(crate) struct Parameters {
    pub(crate) current: SignedNetworkParameters,
    pub(crate) update: Option<SignedParametersUpdate>,
    /// The highest epoch ever signed. The epoch of a cancelled proposal is never used again.
    pub(crate) last_epoch: u32,
}

/// The legal identity in the first node info that was published under a node CA's key.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(crate) struct FirstUse {
    pub(crate) node_ca: PublicKey,
    pub(crate) party: Party,
    pub(crate) signing_key: PublicKey,
}

#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct State {
    pub(super) signers: SignerHistory,
    pub(super) parameters: Option<Parameters>,
    pub(super) crls: Vec<Crl>,
    /// The encoded signed map. It exists if the parameters do.
    pub(super) map: Option<Vec<u8>>,
    /// When the map and the CRLs are signed again, or `None` for immediately. The signer stores
    /// these times, so that instances with different settings agree on them.
    pub(super) map_due: Option<Timestamp>,
    pub(super) crls_due: Option<Timestamp>,
    /// Until this time, the event horizon drops no node, because nodes could not publish while the
    /// service was down.
    pub(super) grace_until: Option<Timestamp>,
    /// The highest serial of a signed map that the database has lost. It is quarantined while this
    /// is set.
    pub(super) lost_serial: Option<u64>,
    /// Maps up to this serial are no evidence of a rollback. They have left the history, or the
    /// operator has accepted their loss.
    pub(super) void_serial: u64,
    pub(super) key_successions: Vec<SignedKeySuccession>,
    /// Oldest first. Each needs an approved request, so a member cannot make the list grow.
    pub(super) first_uses: Vec<FirstUse>,
}

#[derive(BorshSerialize, BorshDeserialize)]
enum Versioned<T> {
    V1(T),
}

impl State {
    pub(super) fn encode(&self) -> Vec<u8> {
        borsh::to_vec(&Versioned::V1(self)).expect("writing to memory does not fail")
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let Versioned::V1(state) = borsh::from_slice(bytes).map_err(Error::State)?;
        Ok(state)
    }

    /// Returns the roots in use with the CRLs. Removes the CRLs of CAs that are no longer trusted.
    pub(super) fn trust(&mut self, signers: &Signers, now: UnixTime) -> TrustStore {
        let current = [signers.doorman(), signers.network_map()];
        let identities = self.signers.doormen(signers).chain(current);
        let roots = identities.filter_map(|it| signers.trust().root_of(it.path()).cloned());
        let trust = TrustStore::new(roots.collect()).expect("the roots come from a trust store");
        // A CA's CRL may revoke the issuers of the CRLs below it.
        self.crls.sort_by_key(|crl| crl.issuer_path().len());
        self.crls.retain(|crl| trust.add_crl(crl, now).is_ok());
        trust
    }
}

/// The signers that have used the database. Signers only move forward, so that the map does not
/// alternate between old and new ones while instances are restarted one by one.
#[derive(Debug, Clone, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub(super) struct SignerHistory {
    /// The doorman and the map signer in use, or nothing in a new database.
    current: Vec<CertificatePath>,
    /// The fingerprints of the certificates that newer ones have replaced.
    replaced: BTreeSet<SecureHash>,
    /// The key hashes of the doormen that still sign CRLs.
    doormen: BTreeSet<SecureHash>,
}

impl SignerHistory {
    /// Fails if `signers` have been replaced or belong to another network.
    pub(super) fn check(&self, signers: &Signers, now: UnixTime) -> Result<(), Error> {
        let is_replaced = |it: &Identity| self.replaced.contains(&it.path().leaf().fingerprint());
        if is_replaced(signers.doorman()) || is_replaced(signers.network_map()) {
            return Err(Error::Unavailable(
                "this process has signing keys that have been replaced; the network operator must \
                 restart it with the newest signers.json"
                    .into(),
            ));
        }
        let is_foreign = self.current.first().is_some_and(|doorman| {
            let roots = signers.trust().roots();
            doorman.expires_at() >= now
                && !doorman.certificates().iter().any(|it| roots.contains(it))
                && !signers.doormen().any(|it| self.doormen.contains(&key_hash(it)))
        });
        if is_foreign {
            return Err(Error::Invalid(
                "the database belongs to a network with another root CA; check the database \
                 settings. To rotate the root, use a signers.json that still has the old doorman, \
                 and retire that only after the service has started"
                    .into(),
            ));
        }
        Ok(())
    }

    /// Records that `signers` are in use. Returns whether that is a change.
    pub(super) fn adopt(&mut self, signers: &Signers) -> bool {
        let before = self.clone();
        let held = BTreeSet::from_iter(signers.doormen().map(key_hash));
        let current = [signers.doorman(), signers.network_map()].map(|it| it.path().clone());
        if self.current == current {
            // An instance that still holds a retired doorman must not bring it back.
            self.doormen.retain(|key| held.contains(key));
        } else {
            let former = signers.doormen().map(Identity::path);
            let old = before.current.iter().chain(former).map(CertificatePath::leaf);
            let old = old.filter(|old| current.iter().all(|new| new.leaf() != *old));
            self.replaced.extend(old.map(|old| old.fingerprint()));
            self.current = current.into();
            self.doormen = held;
        }
        *self != before
    }

    /// Returns the doormen of `signers` that are not retired.
    pub(super) fn doormen<'a>(&self, signers: &'a Signers) -> impl Iterator<Item = &'a Identity> {
        signers.doormen().filter(|it| self.signs_crls(&key_hash(it)))
    }

    /// Returns whether the leaf of `signer` is or was in use.
    pub(super) fn contains(&self, signer: &CertificatePath) -> bool {
        self.current.iter().any(|it| it.leaf() == signer.leaf())
            || self.replaced.contains(&signer.leaf().fingerprint())
    }

    pub(super) fn signs_crls(&self, doorman_key: &SecureHash) -> bool {
        self.doormen.contains(doorman_key)
    }
}

pub(super) fn key_hash(identity: &Identity) -> SecureHash {
    identity.path().leaf().key_hash()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_format_is_stable() {
        let golden = "00 00000000 00000000 00000000 00 00000000 0101000000ab \
                      010100000000000000 010200000000000000 00 00 0300000000000000 00000000 00000000";
        let golden = hex::decode(golden.replace(' ', "")).unwrap();
        let state = State::decode(&golden).unwrap();
        assert_eq!(state.map, Some(vec![0xab]));
        assert_eq!(state.crls_due, Some(Timestamp::from_micros(2)));
        assert_eq!(state.encode(), golden);
    }
}
