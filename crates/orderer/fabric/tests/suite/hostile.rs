//! Property tests: random or corrupt input never causes a panic and is never accepted as authentic.

use std::sync::{Arc, LazyLock};

use crate::support::*;
use proptest::prelude::*;
use prost::Message as _;
use quorate_fabric::msp::{Membership, Msp, Signer};
use quorate_fabric::policy::{Policies, SignedData};
use quorate_fabric::proto::common::msp_principal::Classification;
use quorate_fabric::proto::common::signature_policy::{NOutOf, Type};
use quorate_fabric::proto::common::{
    ConfigGroup, ConfigPolicy, MspPrincipal, Policy, SignaturePolicy, SignaturePolicyEnvelope,
};
use quorate_fabric::proto::msp::{FabricMspConfig, MspConfig};
use quorate_identity::pem;
use quorate_identity::x509::{Certificate, PublicKey, RevocationList, SigningKey};

static GROUP: LazyLock<ConfigGroup> = LazyLock::new(|| genesis("fixturecrl"));
static MEMBERSHIP: LazyLock<Arc<Membership>> = LazyLock::new(|| membership(&GROUP));
static USER: LazyLock<quorate_fabric::msp::LocalMsp> = LazyLock::new(org1_user);

/// Generates one to three byte overwrites. Offsets are taken modulo the input length.
fn damage() -> impl Strategy<Value = Vec<(usize, u8)>> {
    prop::collection::vec((any::<usize>(), any::<u8>()), 1..4)
}

fn damaged(bytes: &[u8], damage: &[(usize, u8)]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for (at, byte) in damage {
        let at = at % bytes.len();
        bytes[at] = *byte;
    }
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn random_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        prop_assert!(Certificate::from_der(&bytes).is_err());
        prop_assert!(Certificate::from_pem(&bytes).is_err());
        prop_assert!(RevocationList::read(&bytes).is_err());
        prop_assert!(SigningKey::from_pem(&bytes).is_err());
        prop_assert!(SigningKey::from_der(&bytes).is_err());
        prop_assert!(PublicKey::from_spki_der(&bytes).is_err());
        prop_assert!(MEMBERSHIP.identity(&bytes).is_err());
        prop_assert!(MEMBERSHIP.identity(&serialized("Org1MSP", &bytes)).is_err());
        let config = MspConfig { r#type: 0, config: bytes.clone() };
        prop_assert!(Msp::from_config(&config).is_err());
        let wrapped = pem::encode("CERTIFICATE", &bytes);
        prop_assert_eq!(pem::first(wrapped.as_bytes()).unwrap().0.bytes, bytes.clone());
        prop_assert!(Certificate::from_pem(wrapped.as_bytes()).is_err());
        let _ = USER.identity().verify(b"message", &bytes);
        for kind in 0..6 {
            let principal = MspPrincipal { principal_classification: kind, principal: bytes.clone() };
            let _ = USER.identity().satisfies(&principal);
        }
    }

    #[test]
    fn random_text_around_dashes_is_read_without_panic(text in "(-----BEGIN |-----END |-----|\n|A|:| |\r){0,40}") {
        let _ = pem::all(text.as_bytes()).count();
        let _ = SigningKey::from_pem(text.as_bytes());
    }

    /// A corrupted certificate either fails to parse, fails chain validation or normalises to the
    /// original.
    #[test]
    fn a_damaged_certificate_is_no_other_member(damage in damage()) {
        let whole = USER.identity().certificate().der();
        let other = damaged(whole, &damage);
        prop_assume!(other != whole);
        let pem = pem::encode("CERTIFICATE", &other);
        if let Ok(identity) = MEMBERSHIP.identity(&serialized("Org1MSP", pem.as_bytes())) {
            prop_assert_eq!(identity.certificate().der(), whole);
        }
    }

    #[test]
    fn a_damaged_list_or_key_is_no_reason_to_panic(damage in damage()) {
        let crl = pem::first(&read("crypto/special/org1-crl/crl.pem")).unwrap().0.bytes;
        let ca = Certificate::from_pem(
            &read("crypto/peerOrganizations/org1.test/ca/ca.org1.test-cert.pem")).unwrap();
        RevocationList::read(&crl).unwrap().verify_signed_by(&ca).unwrap();
        let other = damaged(&crl, &damage);
        if other != crl && let Ok(list) = RevocationList::read(&other) {
            // Outside the signed part, only the ECDSA signature values have more than one valid
            // form.
            let _ = list.verify_signed_by(&ca);
        }
        let (_, _, key) = special("org1-p384");
        let key = pem::first(&key).unwrap().0.bytes;
        let _ = SigningKey::from_der(&damaged(&key, &damage));
    }

    #[test]
    fn a_damaged_definition_is_no_reason_to_panic(damage in damage()) {
        for (_, definition) in definitions(&GROUP) {
            let config = damaged(&definition.config, &damage);
            let _ = Msp::from_config(&MspConfig { r#type: 0, config });
            // Also corrupt the DER inside the PEM certificates.
            let mut inner = FabricMspConfig::decode(&definition.config[..]).unwrap();
            for root in &mut inner.root_certs {
                let der = pem::first(root).unwrap().0.bytes;
                *root = pem::encode("CERTIFICATE", &damaged(&der, &damage)).into_bytes();
            }
            let _ = Msp::from_config(&MspConfig { r#type: 0, config: inner.encode_to_vec() });
        }
    }

    /// Any change to a signature invalidates it, except for appended bytes.
    #[test]
    fn a_damaged_signature_is_none(damage in damage(), tail in prop::collection::vec(any::<u8>(), 0..4)) {
        let signature = USER.sign(b"message").unwrap();
        let other = damaged(&signature, &damage);
        // Skip changes to the length byte alone: a longer sequence absorbs the tail and leaves R
        // and S unchanged.
        prop_assume!(other[..1] != signature[..1] || other[2..] != signature[2..]);
        let accepted = USER.identity().verify(b"message", &[other, tail.clone()].concat());
        prop_assert!(accepted.is_err());
        let tailed = [signature, tail].concat();
        prop_assert!(USER.identity().verify(b"message", &tailed).is_ok());
    }

    #[test]
    fn a_policy_of_random_bytes_is_refused_or_evaluated(
        kind in 0..5_i32,
        value in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let group = group_with_policy(kind, value);
        if let Ok(policies) = Policies::new("Channel", &group, MEMBERSHIP.clone()) {
            let _ = policies.get("P").unwrap().evaluate(&[signed(&*USER, b"x")]);
        }
    }

    /// Evaluation of any rule tree agrees with a simple model of Fabric's algorithm.
    #[test]
    fn signature_policies_take_signers_as_fabric_does(rule in rule(), chosen in prop::collection::vec(0..4_usize, 0..4)) {
        let principals = SIGNED
            .iter()
            .map(|signed| principal(Classification::Identity, signed.identity.to_vec()))
            .collect();
        let envelope = SignaturePolicyEnvelope {
            version: 0,
            rule: Some(rule.clone()),
            identities: principals,
        };
        let group = group_with_policy(1, envelope.encode_to_vec());
        let policies = Policies::new("Channel", &group, MEMBERSHIP.clone()).unwrap();
        let signatures: Vec<_> = chosen.iter().map(|at| SIGNED[*at].clone()).collect();
        let mut free = [false; 4];
        for at in &chosen {
            free[*at] = true;
        }
        let expected = evaluate_model(&rule, &mut free);
        prop_assert_eq!(policies.get("/Channel/P").unwrap().evaluate(&signatures).is_ok(), expected);
    }
}

static SIGNED: LazyLock<[SignedData; 4]> =
    LazyLock::new(|| writers().map(|signer| signed(&*signer, b"message")));

/// Returns a group whose only policy is named `P`.
fn group_with_policy(r#type: i32, value: Vec<u8>) -> ConfigGroup {
    let policy = ConfigPolicy { policy: Some(Policy { r#type, value }), ..ConfigPolicy::default() };
    let mut group = ConfigGroup::default();
    group.policies.insert("P".to_owned(), policy);
    group
}

fn rule() -> impl Strategy<Value = SignaturePolicy> {
    let leaf = (0..4_i32).prop_map(|at| SignaturePolicy { r#type: Some(Type::SignedBy(at)) });
    leaf.prop_recursive(3, 16, 4, |inner| {
        (0..4_i32, prop::collection::vec(inner, 0..4)).prop_map(|(n, rules)| SignaturePolicy {
            r#type: Some(Type::NOutOf(NOutOf { n, rules })),
        })
    })
}

/// Models Fabric's policy evaluation: a satisfied rule consumes the signers that it uses. Each
/// principal matches one signer.
fn evaluate_model(rule: &SignaturePolicy, free: &mut [bool; 4]) -> bool {
    match rule.r#type.as_ref().unwrap() {
        Type::SignedBy(at) => std::mem::take(&mut free[usize::try_from(*at).unwrap()]),
        Type::NOutOf(out_of) => {
            let mut met = 0;
            for rule in &out_of.rules {
                let before = *free;
                if evaluate_model(rule, free) {
                    met += 1;
                } else {
                    *free = before;
                }
            }
            met >= out_of.n
        }
    }
}
