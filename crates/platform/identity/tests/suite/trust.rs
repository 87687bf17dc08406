//! Trust stores with several roots and with CRLs.

use std::time::Duration;

use quorate_identity::PathError::{CrlUnavailable, Revoked, UntrustedRoot};
use quorate_identity::key_store::{Entry, read_trust_store, write_trust_store};
use quorate_identity::{
    CertRole, CertificateAuthority, CertificatePath, Crl, CrlError, CrlPolicy, Identity, KeyStore,
    NodeKeys, PathError, Revocation, SignatureScheme, TrustError, TrustStore, validate_path,
};

use crate::tls::{NOW, generate_ca, keys, party_a, party_b};

/// Returns a new CA and two of its members. All such CAs have the same names.
fn network() -> (CertificateAuthority, NodeKeys, NodeKeys) {
    let ca = generate_ca("O=Network, L=London, C=GB", SignatureScheme::EcdsaP256);
    let a = keys(&ca, &party_a());
    let b = keys(&ca, &party_b());
    (ca, a, b)
}

/// Returns a CRL that expires after `days`.
pub(crate) fn crl(issuer: &Identity, revoked: &[&Identity], days: i64) -> Crl {
    let entries = revoked
        .iter()
        .map(|identity| Revocation { serial: identity.path().leaf().serial().clone(), time: NOW });
    Crl::issue(issuer, &Vec::from_iter(entries), 300, NOW, NOW.plus_days(days)).unwrap()
}

/// Validates a member after `days`. A path without its root and a re-check must give the same result.
fn status(trust: &TrustStore, member: &NodeKeys, days: i64) -> Result<(), PathError> {
    let path = member.tls().path();
    let now = NOW.plus_days(days);
    let short = CertificatePath::new(path.certificates()[..3].to_vec()).unwrap();
    let result = validate_path(path, trust, now, CertRole::Tls).map(drop);
    assert_eq!(validate_path(&short, trust, now, CertRole::Tls).map(drop), result);
    assert_eq!(trust.check_revocation(&short, now), result);
    result
}

#[test]
fn revocation_is_permanent_and_is_forwarded() {
    let (ca, a, b) = network();
    let trust = ca.trust();
    let add =
        |revoked, days| trust.clone().add_crl(&crl(ca.doorman(), revoked, days), NOW).unwrap();
    let revoked = [a.node_ca()];
    assert_eq!(status(&trust, &a, 0), Ok(()));
    assert_eq!(
        [add(&revoked, 1), add(&revoked, 1), add(&[], 3), add(&[], 2)],
        [true, false, true, false]
    );
    assert_eq!(trust.crl_version(), 2);

    let other = ca.trust();
    for crl in trust.crls() {
        assert!(other.add_crl(&crl, NOW.plus_days(9)).unwrap());
    }
    for trust in [&trust, &other] {
        assert!(matches!(status(trust, &a, 9), Err(Revoked { .. })));
        assert_eq!(status(trust, &b, 9), Ok(()));
    }
    assert!(add(&revoked, 4));
    assert_eq!(trust.crls().len(), 1);
}

#[test]
fn cas_with_the_same_name_revoke_only_their_own_certificates() {
    let (old, a, _) = network();
    let (new, b, _) = network();
    for (own, member, other, bystander) in [(&old, &a, &new, &b), (&new, &b, &old, &a)] {
        let trust = TrustStore::new(vec![old.root().clone(), new.root().clone()]).unwrap();
        let add = |issuer, revoked| trust.add_crl(&crl(issuer, &[revoked], 1), NOW);
        add(other.doorman(), member.node_ca()).unwrap();
        add(other.root_identity(), own.doorman()).unwrap();
        assert_eq!(status(&trust, member, 0), Ok(()));
        add(own.root_identity(), own.doorman()).unwrap();
        assert!(matches!(status(&trust, member, 0), Err(Revoked { .. })));
        assert_eq!(status(&trust, bystander, 0), Ok(()));
        let result = add(own.doorman(), member.node_ca());
        assert!(matches!(result, Err(CrlError::Issuer(Revoked { .. }))));
    }
}

#[test]
fn forged_crl_is_rejected() {
    let (ca, a, _) = network();
    let (impostor, ..) = network();
    let forged = crl(impostor.doorman(), &[a.node_ca()], 1);
    let result = a.trust().add_crl(&forged, NOW);
    assert!(matches!(result, Err(CrlError::Issuer(UntrustedRoot { .. }))));
    let result = Crl::new(forged.der(), ca.doorman().path().certificates().to_vec());
    assert!(matches!(result, Err(CrlError::BadSignature(_))));
    let grafted = Crl::new(forged.der(), vec![forged.issuer().clone(), ca.root().clone()]).unwrap();
    let result = a.trust().add_crl(&grafted, NOW);
    assert!(matches!(result, Err(CrlError::Issuer(PathError::BadSignature { .. }))));
    let by_member = Crl::issue(a.node_ca(), &[], 1, NOW, NOW.plus_days(1));
    assert!(by_member.unwrap_err().to_string().contains("may not sign CRLs"));
    assert_eq!(status(a.trust(), &a, 0), Ok(()));
}

#[test]
fn strict_store_requires_current_crls() {
    let (ca, a, b) = network();
    let trust = a.trust().clone().with_crl_policy(CrlPolicy::Strict);
    let is_refused = |days| match status(&trust, &a, days) {
        Err(CrlUnavailable { .. }) => true,
        other => other.map(|()| false).unwrap(),
    };
    assert!(is_refused(0));
    trust.add_crl(&crl(ca.doorman(), &[b.node_ca()], 5), NOW).unwrap();
    assert_eq!([5, 6].map(is_refused), [false, true]);
    trust.add_crl(&crl(ca.root_identity(), &[], 2), NOW).unwrap();
    assert_eq!([2, 3].map(is_refused), [false, true]);
    assert!(matches!(status(&trust, &b, 6), Err(Revoked { .. })));
    assert_eq!(status(a.trust(), &a, 6), Ok(()));

    // The node can still start and receive new CRLs.
    let late = NOW.plus_days(6);
    a.clone().with_trust(trust.clone()).validate(late).unwrap();
    validate_path(ca.network_map().path(), &trust, late, CertRole::NetworkMap).unwrap();
    for issuer in [ca.doorman(), ca.root_identity()] {
        trust.add_crl(&crl(issuer, &[], 9), late).unwrap();
    }
    assert!(!is_refused(6));
}

#[test]
fn soft_failure_ends_after_its_period() {
    let (ca, a, _) = network();
    let (new_ca, new_member, _) = network();
    let trust = TrustStore::new(vec![ca.root().clone(), new_ca.root().clone()]).unwrap();
    let trust = trust.with_crl_policy(CrlPolicy::SoftFail(Duration::from_hours(48)));
    let is_refused = |member: &NodeKeys, days| {
        let checked = trust.check_revocation(member.tls().path(), NOW.plus_days(days));
        matches!(checked, Err(CrlUnavailable { .. })) || checked.map(|()| false).unwrap()
    };
    trust.add_crl(&crl(ca.root_identity(), &[], 1), NOW).unwrap();
    assert!(!is_refused(&a, 100), "no doorman has issued a CRL");
    trust.add_crl(&crl(ca.doorman(), &[], 5), NOW).unwrap();
    for member in [&a, &new_member] {
        assert_eq!([7, 8].map(|days| is_refused(member, days)), [false, true]);
    }
    trust.add_crl(&crl(new_ca.doorman(), &[], 9), NOW).unwrap();
    assert_eq!([&a, &new_member].map(|member| is_refused(member, 8)), [true, false]);
}

#[test]
fn crl_round_trips_and_detects_tampering() {
    let (ca, a, _) = network();
    let crl = crl(ca.doorman(), &[a.node_ca()], 1);
    assert_eq!((crl.number(), crl.this_update(), crl.revocations()[0].time), (Some(300), NOW, NOW));
    assert_eq!(Crl::from_pem(crl.to_pem().as_bytes()).unwrap(), crl);
    assert_eq!(borsh::from_slice::<Crl>(&borsh::to_vec(&crl).unwrap()).unwrap(), crl);
    let error = borsh::from_slice::<Crl>(&[0xff; 4]).unwrap_err();
    assert!(error.to_string().contains("exceeds the limit"));
    for position in 0..crl.der().len() {
        let mut der = crl.der().to_vec();
        der[position] ^= 1;
        assert!(Crl::new(&der, crl.issuer_path().to_vec()).is_err(), "{position}");
    }
}

#[test]
fn trust_store_file_holds_one_or_more_roots() {
    let (old, ..) = network();
    let (new, ..) = network();
    let roots = [old.root().clone(), new.root().clone()];
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("truststore.json");
    // Only an entry whose alias starts with `cordarootca` is a root.
    let mut store = KeyStore::new();
    for (alias, root) in ["cordarootca", "other"].into_iter().zip(&roots) {
        store.insert_entry(
            alias,
            Entry { certificates: vec![root.der().to_vec()], private_key: None },
        );
    }
    store.write(&file, "secret").unwrap();
    assert_eq!(read_trust_store(&file, "secret").unwrap().roots(), &roots[..1]);

    let both = TrustStore::new([roots.clone(), roots.clone()].concat()).unwrap();
    write_trust_store(&file, "secret", &both).unwrap();
    assert_eq!(read_trust_store(&file, "secret").unwrap().roots(), roots);

    assert!(matches!(TrustStore::new(Vec::new()), Err(TrustError::RootCount(0))));
    let doorman = vec![old.doorman().path().leaf().clone()];
    assert!(matches!(TrustStore::new(doorman), Err(TrustError::NotARoot(_))));
}
