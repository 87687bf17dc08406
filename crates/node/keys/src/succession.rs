//! The key succession that a node needs after it has replaced its legal identity key (decision 0069).

use quorate_identity::{FreshKeys, NodeKeys};
use quorate_ledger::network::{KeySuccessionRequest, KeySuccessions};

/// The file in the certificates directory that holds the [`request`].
pub const REQUEST_FILE: &str = "key-succession.request";

/// Returns the request for the node's current identity key, unless that is its first.
pub fn request(keys: &NodeKeys) -> Option<KeySuccessionRequest> {
    let link_secret = |it| FreshKeys::new(keys.owning_key().clone(), it).link_secret().clone();
    let earlier_secrets = keys.earlier_secrets();
    (!earlier_secrets.is_empty()).then(|| KeySuccessionRequest {
        party: keys.party(),
        signing_key: keys.legal_identity().key().public().clone(),
        link_secrets: earlier_secrets.iter().map(link_secret).collect(),
    })
}

/// Returns whether the node's latest key succession among `known` is exactly its [`request`].
pub fn is_granted(keys: &NodeKeys, known: &KeySuccessions) -> bool {
    let latest = known.replacement_of(keys.owning_key(), known.count());
    latest.map(|it| it.request()) == request(keys)
}

#[cfg(test)]
mod tests {
    use quorate_identity::node_keys::ReplacedIdentity;
    use quorate_identity::{CertificateAuthority, DepositKey, SignatureScheme, UnixTime, X500Name};
    use quorate_ledger::network::SignedKeySuccession;

    use super::*;

    fn generate() -> NodeKeys {
        let name = X500Name::new("Bank", "Osaka", "JP").unwrap();
        let ca = CertificateAuthority::development();
        NodeKeys::generate(&ca, &name, SignatureScheme::Ed25519, UnixTime(1_800_000_000)).unwrap()
    }

    fn replace(old: &NodeKeys) -> NodeKeys {
        let path = old.legal_identity().path().clone();
        let secret = old.legal_identity().key().pair().unwrap().clone();
        generate().with_replaced([old.replaced(), &[ReplacedIdentity { path, secret }]].concat())
    }

    fn grant(known: &KeySuccessions, keys: &NodeKeys) -> KeySuccessions {
        let ca = CertificateAuthority::development();
        let next =
            SignedKeySuccession::sign(known.next(request(keys).unwrap()), ca.root_identity());
        KeySuccessions::from_stored([known.as_slice(), &[next.unwrap()]].concat()).unwrap()
    }

    #[test]
    fn last_request_alone_replaces_the_fresh_keys_of_all_earlier_identities() {
        let first = generate();
        let second = replace(&first);
        let third = replace(&second);
        let known = grant(&KeySuccessions::default(), &third);
        assert_eq!(
            [&first, &second, &third].map(|it| is_granted(it, &known)),
            [false, false, true]
        );
        let host = first.owning_key();
        for keys in [&first, &second] {
            let secret = DepositKey::from_key_pair(keys.legal_identity().key().pair().unwrap());
            let key = FreshKeys::new(host.clone(), &secret).create(host, &[1; 32]).unwrap();
            assert!(known.replacement_of(&key, 1).is_some());
        }
    }

    #[test]
    fn member_that_has_lost_its_new_key_store_starts_again_from_the_old_one() {
        let first = generate();
        let [lost, repeated] = [replace(&first), replace(&first)];
        let known = grant(&grant(&KeySuccessions::default(), &lost), &repeated);
        assert_eq!([&lost, &repeated].map(|it| is_granted(it, &known)), [false, true]);
    }
}
