//! The keys of a mock node, which a key succession can replace.

use quorate_flow::FlowError;
use quorate_identity::{
    CertificateAuthority, DepositKey, FreshKeys, KeyPair, PublicKey, SecureHash, SigningKey,
};
use quorate_ledger::network::{KeySuccession, KeySuccessions, SignedKeySuccession};

use crate::parties::{key, party};

pub(crate) struct Keys {
    organisation: String,
    /// The owning key, and then each signing key that has replaced it.
    pairs: Vec<KeyPair>,
}

impl Keys {
    pub(crate) fn new(organisation: &str) -> Self {
        Self { organisation: organisation.to_owned(), pairs: vec![key(organisation)] }
    }

    pub(crate) fn owning_key(&self) -> &PublicKey {
        self.pairs[0].public()
    }

    pub(crate) fn first_secret(&self) -> DepositKey {
        DepositKey::from_key_pair(&self.pairs[0])
    }

    pub(crate) fn fresh_keys(&self) -> FreshKeys {
        let mut secrets = Vec::from_iter(self.pairs.iter().map(DepositKey::from_key_pair));
        let current = secrets.pop().expect("a node has a key");
        FreshKeys::new(self.owning_key().clone(), &current).with_earlier(&secrets)
    }

    /// Returns the means of signing for `key`.
    pub(crate) fn signer(
        &self,
        key: &PublicKey,
        successions: &KeySuccessions,
    ) -> Result<SigningKey, FlowError> {
        let fresh_keys = self.fresh_keys();
        if key.host() != self.owning_key() && fresh_keys.owner_of(key).is_none() {
            return Err(FlowError::internal(format!(
                "this node does not hold the private key of {key}"
            )));
        }
        let current = SigningKey::from(self.pairs.last().expect("a node has a key").clone());
        if successions.replacement_of(key, successions.count()).is_some() {
            return Ok(current.for_replaced(key.clone()));
        }
        let fresh = fresh_keys.signing_key(key);
        Ok(fresh.or_else(|| key.account().map(|id| current.for_account(id))).unwrap_or(current))
    }

    /// Replaces the signing key, and returns `earlier` with the key succession for that.
    pub(crate) fn replace(&mut self, earlier: &KeySuccessions) -> KeySuccessions {
        let number = earlier.count() + 1;
        let pair = key(&format!("{} after key succession {number}", self.organisation));
        let content = KeySuccession {
            number,
            previous: earlier.as_slice().last().map_or(SecureHash::ZERO, |it| it.hash()),
            party: party(&self.organisation),
            signing_key: pair.public().clone(),
            link_secrets: vec![self.fresh_keys().link_secret().clone()],
        };
        self.pairs.push(pair);
        let signed =
            SignedKeySuccession::sign(content, CertificateAuthority::development().root_identity());
        let signed = signed.expect("a key in memory can always sign");
        KeySuccessions::from_stored([earlier.as_slice(), &[signed]].concat())
            .unwrap_or_else(|error| panic!("{error}"))
    }
}
