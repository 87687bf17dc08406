//! Checks MSPs and policies against output recorded from Fabric's tools and orderer.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::support::*;
use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::block;
use quorate_fabric::envelope::EnvelopeParts;
use quorate_fabric::msp::{
    IdentityError, LocalMsp, Membership, Msp, MspVersion, Signer, SigningIdentity, expires_at,
    has_expired, msp_config_from_dir,
};
use quorate_fabric::policy::{Policies, PolicyError, SignedData, verified_identities};
use quorate_fabric::proto::common::msp_principal::Classification;
use quorate_fabric::proto::common::msp_role::MspRoleType::{Admin, Client, Member, Orderer, Peer};
use quorate_fabric::proto::common::{
    Block, CombinedPrincipal, ConfigUpdate, ConfigUpdateEnvelope, MspIdentityAnonymity,
    MspPrincipal, OrganizationUnit,
};
use quorate_fabric::proto::msp::{FabricMspConfig, MspConfig};
use quorate_identity::UnixTime;
use quorate_identity::x509::{Certificate, SigningKey};
use quorate_testkit::{assert_contains, directory};

#[test]
fn msp_definitions_match_configtxgen() {
    let msp_dir = |channel: &str, organisation: &str| match (channel, organisation) {
        ("fixturecrl", "Org1") => "special/org1-msp-with-crl",
        (_, "Org1") => "peerOrganizations/org1.test/msp",
        (_, "Org2") => "peerOrganizations/org2.test/msp",
        (_, "OrdererOrg") => "ordererOrganizations/orderer.test/msp",
        other => panic!("unexpected organisation: {other:?}"),
    };
    let mut seen = BTreeSet::new();
    for channel in ["fixture1", "fixture", "fixturecrl", "syschannel"] {
        for (organisation, recorded) in definitions(&genesis(channel)) {
            let dir = msp_dir(channel, &organisation);
            let path = fixtures().join("crypto").join(dir);
            let ours = msp_config_from_dir(&path, &format!("{organisation}MSP")).unwrap();
            assert_eq!(
                FabricMspConfig::decode(&ours.config[..]).unwrap(),
                FabricMspConfig::decode(&recorded.config[..]).unwrap(),
                "{channel} {organisation}"
            );
            assert_eq!(ours, recorded, "{channel} {organisation}: byte for byte");
            seen.insert(dir);
        }
    }
    assert!(seen.len() >= 3, "{seen:?}");
}

#[test]
fn admins_are_listed_without_node_ous() {
    let path = fixtures().join("crypto/peerOrganizations/org2.test/msp");
    let definition = msp_config_from_dir(&path, "Org2MSP").unwrap();
    let org2 = Arc::new(Msp::from_config(&definition).unwrap());
    let membership = Membership::new([org2]);
    let admin = membership.identity(&peer_user(2, "Admin").creator()).unwrap();
    let user = membership.identity(&peer_user(2, "User1").creator()).unwrap();
    let org2_role = |kind| role("Org2MSP", kind);
    for identity in [&admin, &user] {
        identity.satisfies(&org2_role(Member)).unwrap();
        assert_error(
            identity.satisfies(&org2_role(Client)),
            "The identity is not a [CLIENT] under this MSP [Org2MSP]: NodeOUs not activated. \
             Cannot tell apart identities.",
        );
        assert_error(identity.satisfies(&org2_role(Orderer)), "invalid MSP role type 4");
    }
    admin.satisfies(&org2_role(Admin)).unwrap();
    assert_error(user.satisfies(&org2_role(Admin)), "This identity is not an admin");
}

/// Evaluates `/Channel/Writers` for every Broadcast request recorded from the single-orderer setup.
#[test]
fn writers_policy_matches_fabric() {
    let channels = [
        ("fixture1", policies(&genesis("fixture1"))),
        ("fixturecrl", policies(&genesis("fixturecrl"))),
    ];
    let statuses = json("statuses/statuses.json");
    let mut checked = 0;
    for case in statuses["broadcast"].as_array().unwrap() {
        let Some((_, policies)) =
            channels.iter().find(|(name, _)| case["channel"] == *name && case["setup"] == "single")
        else {
            continue;
        };
        let responses = case["answers"].as_array().unwrap();
        for (request, result) in case["requests"].as_array().unwrap().iter().zip(responses) {
            let info = result["info"].as_str().unwrap();
            let expected = match (result["status"].as_u64().unwrap(), info) {
                (200, _) => Ok(()),
                (403, _) => Err(info
                    .trim_start_matches(
                        "config update for existing channel did not pass initial checks: ",
                    )
                    .trim_end_matches(": permission denied")),
                // Expired identities still satisfy the policy. An earlier check rejects them.
                (400, "broadcast client identity expired")
                    if case["name"] != "expired-and-bad-signature" =>
                {
                    Ok(())
                }
                _ => continue,
            };
            let envelope = read_envelope(&format!("statuses/{}", request.as_str().unwrap()));
            let parts = EnvelopeParts::parse(&envelope).unwrap();
            let signed = parts.signed_data(&envelope).unwrap();
            let writers = policies.get("/Channel/Writers").unwrap();
            let result = writers.evaluate(&[signed]);
            assert_eq!(
                result.map_err(|error| error.to_string()),
                expected.map_err(str::to_owned),
                "{}: {}",
                case["name"],
                case["what"]
            );
            checked += 1;
        }
    }
    assert!(checked > 70, "only {checked} cases were checked");
}

#[test]
fn unusual_identities_match_fabric() {
    let membership = membership(&genesis("fixture1"));
    let no_single_unit = "could not validate identity's OUs: the identity must be a client, a peer, an orderer or an admin identity to be valid, not a combination of them. OUs: [";
    let not_valid = Some("The identity is not valid");
    // The expected errors for the member role and the client role, or `None` if the role is
    // satisfied.
    for (name, member, client) in [
        ("org1-expired", None, None),
        ("org1-future", None, None),
        ("org1-p384", None, None),
        ("org1-revoked", None, None),
        ("org1-rsa", None, None),
        (
            "org1-ed25519",
            Some("could not validate identity's public key algorithm: Ed25519 is not supported"),
            not_valid,
        ),
        ("org1-no-ou", Some(no_single_unit), not_valid),
        ("org1-two-ous", Some(no_single_unit), not_valid),
        ("org1-other-ou", Some(no_single_unit), not_valid),
        (
            "org1-orderer-ou",
            None,
            Some(
                "The identity is not a [CLIENT] under this MSP [Org1MSP]: The identity does not \
                 contain OU [CLIENT], MSP: [Org1MSP]",
            ),
        ),
        (
            "org1-ca",
            Some(
                "could not obtain certification chain: An X509 certificate with Basic Constraint: \
                 Certificate Authority equals true cannot be used as an identity",
            ),
            Some("The identity is not valid under this MSP [Org1MSP]"),
        ),
    ] {
        let identity = membership.identity(&special_creator(name)).unwrap();
        let check = |kind, expected: Option<&str>| {
            let result = identity.satisfies(&role("Org1MSP", kind));
            match (result, expected) {
                (Ok(()), None) => {}
                (Err(error), Some(expected)) => {
                    assert!(error.to_string().starts_with(expected), "{name}: {error}");
                }
                (result, _) => panic!("{name} as {kind:?}: {result:?}"),
            }
        };
        check(Member, member);
        check(Client, client);
        assert_eq!(identity.validate().is_ok(), member.is_none(), "{name}");
    }
    for (name, text) in [
        (
            "stranger-as-org1", // terms: allow
            "the supplied identity is not valid: x509: certificate signed by unknown authority",
        ),
        (
            "stranger-unknown-msp",                      // terms: allow
            "MSP StrangerMSP is not defined on channel", // terms: allow
        ),
    ] {
        let error = membership.identity(&special_creator(name)).unwrap_err();
        assert_eq!(error.to_string(), text, "{name}");
    }
}

#[test]
fn expiry_is_reported_but_not_enforced() {
    let membership = membership(&genesis("fixture1"));
    let (msp_id, certificate, _) = special("org1-expired");
    let identity = membership.identity(&serialized(&msp_id, &certificate)).unwrap();
    // 2026-11-20T13:09:00Z
    assert_eq!(identity.expires_at(), UnixTime(1_795_180_140));
    identity.validate().unwrap();

    // The expiry time is available even if the MSP is unknown.
    for msp_id in ["Org1MSP", "UnknownMSP"] {
        let sender = serialized(msp_id, &certificate);
        assert_eq!(expires_at(&sender), Some(UnixTime(1_795_180_140)));
        assert!(!has_expired(&sender, UnixTime(1_795_180_140)));
        assert!(has_expired(&sender, UnixTime(1_795_180_141)));
    }
    // The last one has a readable date.
    let trailing = [identity.certificate().der(), &[0]].concat();
    let trailing = quorate_identity::pem::encode("CERTIFICATE", &trailing);
    for malformed in [
        &[0xff][..],
        &serialized("Org1MSP", b"nothing")[..],
        &serialized("Org1MSP", trailing.as_bytes())[..],
    ] {
        assert_eq!(expires_at(malformed), None);
        assert!(!has_expired(malformed, NOW));
    }
}

#[test]
fn revocation_applies_only_in_channel_with_crl() {
    for (channel, revoked) in [("fixture1", false), ("fixturecrl", true)] {
        let membership = membership(&genesis(channel));
        for name in ["org1-revoked", "org1-admin-revoked"] {
            let identity = membership.identity(&special_creator(name)).unwrap();
            let result = identity.validate().map_err(|error| error.to_string());
            let expected = "could not validate identity against certification chain: The certificate has been revoked";
            assert_eq!(result.err().as_deref(), revoked.then_some(expected), "{channel} {name}");
        }
        let user = membership.identity(&org1_user().creator()).unwrap();
        user.validate().unwrap();
    }
}

#[test]
fn roles_follow_node_ous() {
    let membership = membership(&genesis("fixture1"));
    let peer = local("Org1MSP", "peerOrganizations/org1.test/peers/peer0.org1.test");
    for (msp_id, signer, own) in [
        ("Org1MSP", org1_admin(), Admin),
        ("Org1MSP", org1_user(), Client),
        ("Org1MSP", peer, Peer),
        ("OrdererOrgMSP", orderer0(), Orderer),
    ] {
        let identity = membership.identity(&signer.creator()).unwrap();
        identity.satisfies(&role(msp_id, Member)).unwrap();
        for kind in [Admin, Client, Peer, Orderer] {
            let satisfied = identity.satisfies(&role(msp_id, kind)).is_ok();
            assert_eq!(satisfied, kind == own, "{identity:?} {kind:?}");
        }
        let error = identity.satisfies(&role("OtherMSP", own)).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "the identity is a member of a different MSP (expected OtherMSP, got {msp_id})"
            )
        );
    }
}

#[test]
fn principals_of_all_kinds() {
    let group = genesis("fixture1");
    let membership = membership(&group);
    let identity = membership.identity(&org1_user().creator()).unwrap();
    let accepts = |principal: MspPrincipal| identity.satisfies(&principal).unwrap();
    let rejection =
        |principal: MspPrincipal| identity.satisfies(&principal).unwrap_err().to_string();
    let mismatch = "The identities do not match";

    // An OU's certifiers identifier is the hash of its CA chain, which here is only the root.
    let root = membership.msp("Org1MSP").unwrap().roots()[0].clone();
    let certifiers = root.fingerprint().as_bytes().to_vec();
    let unit = |msp_id: &str, name: &str, certifiers: &[u8]| {
        let unit = OrganizationUnit {
            msp_identifier: msp_id.to_owned(),
            organizational_unit_identifier: name.to_owned(),
            certifiers_identifier: certifiers.to_vec(),
        };
        principal(Classification::OrganizationUnit, unit.encode_to_vec())
    };
    accepts(unit("Org1MSP", "client", &certifiers));
    assert_eq!(rejection(unit("Org1MSP", "client", &[])), mismatch);
    assert_eq!(rejection(unit("Org1MSP", "peer", &certifiers)), mismatch);
    assert_eq!(
        rejection(unit("Org2MSP", "client", &certifiers)),
        "the identity is a member of a different MSP (expected Org2MSP, got Org1MSP)"
    );

    let one = |bytes: &[u8]| principal(Classification::Identity, bytes.to_vec());
    accepts(one(&org1_user().creator()));
    assert_eq!(rejection(one(&org1_admin().creator())), mismatch);
    assert_eq!(
        rejection(one(&orderer0().creator())),
        "invalid identity principal, not a certificate: expected MSP ID Org1MSP, received \
         OrdererOrgMSP"
    );
    assert_starts_with(rejection(one(&[0xff])), "invalid identity principal, not a certificate: ");

    let anonymity = |anonymity_type| {
        let bytes = MspIdentityAnonymity { anonymity_type }.encode_to_vec();
        principal(Classification::Anonymity, bytes)
    };
    accepts(anonymity(0));
    assert_eq!(
        rejection(anonymity(1)),
        "Principal is anonymous, but X.509 MSP does not support anonymous identities"
    );
    assert_eq!(rejection(anonymity(7)), "Unknown principal anonymity type: 7");

    let combined = |principals: Vec<MspPrincipal>| {
        let bytes = CombinedPrincipal { principals }.encode_to_vec();
        principal(Classification::Combined, bytes)
    };
    let member = role("Org1MSP", Member);
    let client = role("Org1MSP", Client);
    let peer = role("Org1MSP", Peer);
    accepts(combined(vec![member.clone(), client.clone()]));
    accepts(combined(vec![member.clone(), combined(vec![client.clone(), anonymity(0)])]));
    rejection(combined(vec![member.clone(), peer]));
    assert_eq!(rejection(combined(vec![])), "No principals in CombinedPrincipal");
    let deep = (0..100).fold(client, |inner, _| combined(vec![inner]));
    assert_contains(&rejection(deep), "nested");

    let unknown = MspPrincipal { principal_classification: 9, principal: Vec::new() };
    assert_eq!(rejection(unknown), "invalid principal type 9");
    let garbage = principal(Classification::Role, vec![0xff]);
    assert_starts_with(rejection(garbage), "could not unmarshal MSPRole from principal: ");

    // Older MSP versions support fewer principal types.
    let (_, definition) = definitions(&group).into_iter().find(|(name, _)| name == "Org1").unwrap();
    let old = |version| {
        let msp = Arc::new(Msp::from_config_with_version(&definition, version).unwrap());
        msp.identity(org1_user().identity().certificate().to_pem().as_bytes()).unwrap()
    };
    assert_error(
        old(MspVersion::V1_1).satisfies(&combined(vec![member])),
        "invalid principal type 4",
    );
    assert_error(old(MspVersion::V1_0).satisfies(&anonymity(0)), "invalid principal type 3");
    assert_error(
        old(MspVersion::V1_3).satisfies(&role("Org1MSP", Admin)),
        "This identity is not an admin",
    );
}

/// Invalid MSP definitions and policies in recorded updates produce Fabric's error texts.
#[test]
fn invalid_definition_errors_match_fabric() {
    let updates = json("config-updates/updates.json");
    let mut seen = 0;
    for update in updates.as_array().unwrap() {
        let info = update["answer"]["info"].as_str().unwrap();
        let write_set = || {
            let file = update["file"].as_str().unwrap();
            let envelope = read_envelope(&format!("config-updates/{file}"));
            let signed = ConfigUpdateEnvelope::decode(payload_data(&envelope)).unwrap();
            let update = ConfigUpdate::decode(&signed.config_update[..]).unwrap();
            update.write_set.unwrap()
        };
        if let Some((_, text)) = info.split_once("setting up the MSP manager failed: ") {
            let group = write_set();
            // A removed MSP definition is treated as empty.
            let definition = definitions(&group)
                .pop()
                .map_or_else(MspConfig::default, |(_, definition)| definition);
            let error = Msp::from_config(&definition).unwrap_err();
            assert_eq!(error.to_string(), normalised(text), "{}", update["name"]);
            seen += 1;
        }
        if let Some((_, text)) = info.split_once("initializing policymanager failed: ") {
            let error = Policies::new("Channel", &write_set(), Arc::default()).unwrap_err();
            assert_eq!(error.to_string(), normalised(text), "{}", update["name"]);
            seen += 1;
        }
    }
    assert_eq!(seen, 7);
}

#[test]
fn recorded_blocks_satisfy_validation_policy() {
    let mut rule = None;
    let mut verified = 0;
    for number in 0..32 {
        let block = Block::decode(&read(format!("chain/{number:02}.block"))[..]).unwrap();
        if let Some(rule) = &rule {
            block::verify_signatures(&block, rule).unwrap();
            verified += 1;
            let mut other = block.clone();
            other.header.as_mut().unwrap().number += 1;
            block::verify_signatures(&other, rule).unwrap_err();
        }
        if block::is_config(&block) {
            rule = policies(&channel_group(&block)).get("/Channel/Orderer/BlockValidation");
            assert!(rule.is_some(), "block {number}");
        }
    }
    assert_eq!(verified, 31);
}

#[test]
fn certificate_encodings_count_as_one_identity() {
    let membership = membership(&genesis("fixture1"));
    let user = org1_user();
    let plain = user.identity().certificate().clone();
    // The high-S form of the issuer's signature, which X.509 libraries also accept.
    let low = p256::ecdsa::Signature::from_der(plain.signature()).unwrap();
    let (r, s) = low.split_scalars();
    let high = p256::ecdsa::Signature::from_scalars(r.to_bytes(), (-s).to_bytes()).unwrap();
    let high = plain.with_signature(high.to_der().as_bytes()).unwrap();
    assert_ne!(plain, high);

    let message = Bytes::from_static(b"message");
    let signature = Bytes::from(user.sign(&message).unwrap());
    let forms = [
        plain.to_pem(),
        high.to_pem(),
        format!("in front\n{}", plain.to_pem()),
        plain.to_pem().replace("CERTIFICATE", "SOMETHING"),
    ];
    let signatures: Vec<_> = forms
        .iter()
        .map(|pem| SignedData {
            data: message.clone(),
            identity: serialized("Org1MSP", pem.as_bytes()).into(),
            signature: signature.clone(),
        })
        .collect();
    for signature in &signatures {
        let signers = verified_identities(&membership, [signature.clone()]);
        assert_eq!(signers.len(), 1);
        assert_eq!(*signers[0].certificate(), plain);
    }
    assert_eq!(verified_identities(&membership, signatures).len(), 1);
}

#[test]
fn signatures_of_every_curve_are_low_and_verify() {
    let membership = membership(&genesis("fixture1"));
    for signer in [special_signer("org1-p384"), special_signer("org1-future")] {
        let identity = membership.identity(&signer.creator()).unwrap();
        for number in 0..40_u8 {
            let message = [number; 100];
            let signature = signer.sign(&message).unwrap();
            // Verification would reject a high-S signature.
            identity.verify(&message, &signature).unwrap();
            let mut longer = signature.clone();
            longer.push(0);
            identity.verify(&message, &longer).unwrap();
            assert!(matches!(
                identity.verify(b"another", &signature),
                Err(IdentityError::Signature(text)) if text == "The signature is invalid"
            ));
            identity.verify(&message, &signature[1..]).unwrap_err();
            identity.verify(&message, &[]).unwrap_err();
        }
    }
}

#[test]
fn key_errors_are_distinct() {
    let (msp_id, certificate, _) = special("org1-future");
    let (_, _, other) = special("org1-p384");
    let (_, _, rsa) = special("org1-rsa");
    let text = |key: &[u8]| {
        let error = SigningIdentity::from_pem(&msp_id, &certificate, key).unwrap_err();
        let source = std::error::Error::source(&error).map(ToString::to_string);
        format!("{error}: {}", source.unwrap_or_default())
    };
    assert!(text(&other).starts_with("the private key does not match the certificate of Org1MSP"));
    assert!(text(&rsa).contains("expected an ECDSA key"));
    assert!(text(b"nothing").contains("no PEM block"));
}

#[test]
fn sec1_key_with_leading_parameters_parses() {
    let key = SigningKey::generate();
    let number = key.private_scalar();
    // ECPrivateKey ::= SEQUENCE { 1, OCTET STRING, [0] prime256v1 }
    let mut der = vec![0x30, 0x31, 0x02, 0x01, 0x01, 0x04, 0x20];
    der.extend_from_slice(&number);
    der.extend_from_slice(&[
        0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07,
    ]);
    let encode = quorate_identity::pem::encode;
    let pem = encode("EC PARAMETERS", &der[41..]) + &encode("EC PRIVATE KEY", &der);
    let read = SigningKey::from_pem(pem.as_bytes()).unwrap();
    assert_eq!(read.public_key(), key.public_key());
    assert!(!format!("{key:?}").contains(&hex::encode(&*number)));
}

#[test]
fn local_msp_signature_verifies() {
    let node = orderer0();
    let membership = membership(&genesis("fixture1"));
    let identity = membership.identity(&node.creator()).unwrap();
    identity.verify(b"block", &node.sign(b"block").unwrap()).unwrap();
    assert_eq!(identity.serialized(), node.creator());
    assert_eq!(node.msp().id(), "OrdererOrgMSP");
    assert_eq!(node.expires_at(), identity.expires_at());
}

#[test]
fn incomplete_msp_directory_names_missing_part() {
    let source = fixtures()
        .join("crypto/ordererOrganizations/orderer.test/orderers/orderer0.orderer.test/msp");
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path();
    let load = || LocalMsp::load(dir, "OrdererOrgMSP").map(drop);
    let copy = |name: &str| directory::copy(&source.join(name), &dir.join(name)).unwrap();
    let error = load().unwrap_err();
    assert_starts_with(error, "could not read signer certificate at ");
    copy("signcerts");
    let error = load().unwrap_err();
    assert_starts_with(error, "could not read ca certificate at ");
    std::fs::create_dir(dir.join("cacerts")).unwrap();
    std::fs::write(dir.join("cacerts/readme.txt"), "not a certificate").unwrap();
    let error = load().unwrap_err();
    assert_contains(&error, "it contains no PEM file");
    copy("cacerts");
    let error = load().unwrap_err();
    assert_starts_with(error, "could not read key store at ");
    std::fs::create_dir(dir.join("keystore")).unwrap();
    let error = load().unwrap_err();
    assert_contains(&error, "contains the private key of the certificate CN=orderer0.orderer.test");
    copy("keystore");
    load().unwrap();
    std::fs::write(dir.join("config.yaml"), "NodeOUs: [").unwrap();
    let error = load().unwrap_err();
    assert_starts_with(error, "failed unmarshalling configuration file at [");
}

#[test]
fn policy_paths_resolve() {
    let policies = policies(&genesis("fixture1"));
    for path in [
        "/Channel/Writers",
        "Writers",
        "/Channel/Application/Org1/Writers",
        "Application/Org1/Writers",
        "/Channel/Orderer/BlockValidation",
    ] {
        assert!(policies.get(path).is_some(), "{path}");
    }
    for path in [
        "",
        "/",
        "/Channel",
        "/Channel/",
        "/Writers",
        "/Channel/Application",
        "Org1/Writers",
        "/Other/Writers",
    ] {
        assert!(policies.get(path).is_none(), "{path}");
    }
    let application = policies.manager(&["Application"]).unwrap();
    assert_eq!(application.path(), "Channel/Application");
    assert!(application.get("Org1/Writers").is_some());
    assert!(application.get("/Channel/Application/Writers").is_some());
    assert!(application.get("/Channel/Writers").is_none());
    assert!(policies.manager(&["Application", "Org9"]).is_none());
}

#[test]
fn majority_requires_more_than_half() {
    let policies = policies(&genesis("fixture1"));
    let admins = policies.get("/Channel/Admins").unwrap();
    let org1 = signed(&org1_admin(), b"update");
    let orderer = signed(&orderer_admin("OrdererOrgMSP", "orderer.test"), b"update");
    assert_error(
        admins.evaluate(std::slice::from_ref(&org1)),
        "implicit policy evaluation failed - 1 sub-policies were satisfied, but this policy \
         requires 2 of the 'Admins' sub-policies to be satisfied",
    );
    // A duplicate signature counts once.
    assert!(admins.evaluate(&[org1.clone(), org1.clone()]).is_err());
    admins.evaluate(&[org1.clone(), orderer.clone()]).unwrap();
    // An additional invalid signature is ignored.
    let broken =
        SignedData { signature: Bytes::from_static(b"broken"), ..signed(&org1_user(), b"update") };
    admins.evaluate(&[broken, org1.clone(), orderer]).unwrap();
    let own = policies.get("/Channel/Application/Org1/Admins").unwrap();
    own.evaluate(&[org1]).unwrap();
    assert_eq!(
        own.evaluate(&[signed(&org1_user(), b"update")]).unwrap_err(),
        PolicyError::Unsatisfied
    );
}

#[test]
fn policies_evaluate_concurrently() {
    let policies = policies(&genesis("fixture1"));
    let policy = policies.get("/Channel/Writers").unwrap();
    let good = writers().map(|signer| signed(&*signer, b"tx"));
    std::thread::scope(|scope| {
        for turn in 0..4 {
            let policy = &policy;
            let good = &good;
            scope.spawn(move || {
                for number in 0..100 {
                    let one = &good[(turn + number) % good.len()];
                    policy.evaluate(std::slice::from_ref(one)).unwrap();
                    let other = SignedData { data: Bytes::from_static(b"xt"), ..one.clone() };
                    policy.evaluate(&[other]).unwrap_err();
                }
            });
        }
    });
}

#[test]
fn idemix_msp_loads_but_rejects_identities() {
    #[derive(Clone, PartialEq, prost::Message)]
    struct Idemix {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(bytes, tag = "2")]
        ipk: Vec<u8>,
        #[prost(int64, tag = "5")]
        epoch: i64,
    }
    let config = MspConfig {
        r#type: 1,
        config: Idemix { name: "IdemixMSP".to_owned(), ipk: vec![1], epoch: 3 }.encode_to_vec(),
    };
    let membership = Membership::new([Arc::new(Msp::from_config(&config).unwrap())]);
    let error = membership.identity(&serialized("IdemixMSP", b"x")).unwrap_err();
    assert_contains(&error, "idemix");
    let config = MspConfig { r#type: 7, ..config };
    assert_error(Msp::from_config(&config), "Setup error: unsupported msp type 7");
}

#[test]
fn identical_msps_are_shared() {
    let path = fixtures().join("crypto/peerOrganizations/org2.test/msp");
    let definition = msp_config_from_dir(&path, "Org2MSP").unwrap();
    let shared = |version| Msp::shared(&definition, version).unwrap();
    let org2 = shared(MspVersion::V1_4_3);
    assert!(Arc::ptr_eq(&org2, &shared(MspVersion::V1_4_3)));
    assert_eq!(shared(MspVersion::V3_0).version(), MspVersion::V3_0);
    let other = msp_config_from_dir(&path, "OtherMSP").unwrap();
    assert_eq!(Msp::shared(&other, org2.version()).unwrap().id(), "OtherMSP");
}

#[test]
fn certificate_fields_are_parsed() {
    let certificate = org1_user().identity().certificate().clone();
    assert_eq!(
        certificate.subject(),
        "CN=User1@org1.test,OU=client,L=San Francisco,ST=California,C=US"
    );
    assert_eq!(certificate.units(), ["client"]);
    assert!(!certificate.is_ca() && certificate.key_usage().digital_signature());
    let tls = Certificate::from_pem(&read(
        "crypto/ordererOrganizations/orderer.test/orderers/orderer0.orderer.test/tls/server.crt",
    ))
    .unwrap();
    assert!(tls.dns_names().any(|name| name == "localhost"));
    assert!(tls.ip_addresses().any(|bytes| bytes == [127, 0, 0, 1]));
    let root = Certificate::from_pem(&read(
        "crypto/ordererOrganizations/orderer.test/tlsca/tlsca.orderer.test-cert.pem",
    ))
    .unwrap();
    assert!(root.is_ca() && root.key_usage().certificate_sign());
    assert_eq!(tls.authority_key_id(), root.subject_key_id());
    tls.verify_signed_by(&root).unwrap();
    root.verify_signed_by(&tls).unwrap_err();
}
