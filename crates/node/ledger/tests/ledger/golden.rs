//! Golden tests for the bytes that are stored, sent, hashed and signed. A failure means that the
//! change breaks existing ledgers. Once a format is released, a change needs a new version.

use quorate_identity::{
    CertificatePath, Identity, Party, PublicKey, SecureHash, Signature, X500Name,
};
use quorate_ledger::{
    Component, FilteredTransaction, HashedTxId, NotarisationMessage, NotarisationPayload,
    NotarisationRequest, NotarisationResponse, NotaryError, SignatureMetadata, SignedTransaction,
    StateRef, Timestamp, TransactionSignature, TxId, WireTransaction,
    network::{
        FormerNotary, KeySuccessionRequest, KeySuccessions, NetworkMapContent, NetworkParameters,
        NodeInfo, NotaryInfo, ParametersUpdate, SignedKeySuccession, SignedNetworkMap,
        SignedNetworkParameters, SignedNodeInfo, SignedParametersAck, SignedParametersUpdate,
    },
    notary_history::{HashedStateRef, Index, Page, SpentPage},
    sign_batch, sign_transaction, signable,
};

use crate::sample::{coin, full, issue, key, party, payment, signed};

/// Formats bytes as lines of hexadecimal digits.
fn dump(bytes: &[u8]) -> String {
    let lines: Vec<_> = bytes.chunks(32).map(hex::encode).collect();
    lines.join("\n")
}

#[test]
fn transaction_ids() {
    insta::assert_snapshot!(
        [issue(100), payment(), full()].map(|wire| wire.id().to_string()).join("\n")
    );
}

#[test]
fn state() {
    insta::assert_snapshot!(dump(&coin(30, "Bob").encode()));
}

#[test]
fn transaction() {
    insta::assert_snapshot!(dump(full().as_bytes()));
}

#[test]
fn signed_transaction() {
    insta::assert_snapshot!(dump(&signed(payment(), &["Alice", "Notary"]).encode()));
}

#[test]
fn signed_bytes() {
    let message =
        signable(payment().id().hash(), &SignatureMetadata { platform_version: 1, scheme: 4 });
    assert!(message.starts_with(b"quorate transaction signature 1\n"));
    insta::assert_snapshot!(dump(&message));
}

#[test]
fn batch_signature() {
    let ids: [TxId; 3] = [issue(1).id(), payment().id(), full().id()];
    let signature = &sign_batch(&key("Notary"), &ids)[1];
    insta::assert_snapshot!(dump(&borsh::to_vec(signature).unwrap()));
}

#[test]
fn stored_p256_signature_verifies() {
    // ECDSA signatures are randomised, so this one was generated once and stored.
    let public: PublicKey = P256_KEY.parse().unwrap();
    let signature = TransactionSignature {
        signature: Signature::from_bytes(&hex::decode(P256_SIGNATURE).unwrap()).unwrap(),
        metadata: SignatureMetadata::for_scheme(public.scheme()),
        by: public,
        proof: None,
    };
    signature.verify(&P256_TRANSACTION.parse().unwrap()).unwrap();
}

const P256_TRANSACTION: &str = "2E65A7BEC70A471D218413C41A2DC86E5CD0C42C7C18DA1262FD3D7FBA700C17";
const P256_KEY: &str = "p256:03a9a4653b93eb4c47610877d47ba73bfb414210175a713a84c779e3159cb0d1b9";
const P256_SIGNATURE: &str = "a615d7b2ad6e10885ad100fac754bc56cf56bd68b8ccf8277afa26229ededae0137ab1c28d6351abedc854dcf262468fadf29e84f21d41943a8476d3861ca48f";

#[test]
fn tear_off() {
    let keep =
        |component: &Component| matches!(component, Component::Input(_) | Component::Notary(_));
    insta::assert_snapshot!(dump(&FilteredTransaction::build(&full(), keep).unwrap().encode()));
}

#[test]
fn notarisation() {
    let request = NotarisationRequest::for_transaction(&full());
    insta::assert_snapshot!("request", dump(&request.encode()));
    insta::assert_snapshot!("request_signature", request.sign(&key("Alice")).signature);
    let message =
        NotarisationMessage::new(NotarisationPayload::filtered(&payment()).unwrap(), &key("Alice"));
    insta::assert_snapshot!("message", dump(&message.encode()));
    let full =
        NotarisationPayload::Full { tx: signed(payment(), &["Alice"]), reference_salts: vec![] };
    insta::assert_snapshot!(
        "message_in_full",
        dump(&NotarisationMessage::new(full, &key("Alice")).encode())
    );
    let response =
        NotarisationResponse::Signed(vec![sign_transaction(&key("Notary"), &payment().id())]);
    insta::assert_snapshot!("answer", dump(&response.encode()));
    let rejection =
        NotarisationResponse::Refused(NotaryError::Overloaded { retry_after_millis: 1500 });
    insta::assert_snapshot!("refusal", dump(&rejection.encode()));
    let request = quorate_ledger::RequestDigest::new(&party("Alice").name, b"request");
    let refusals = vec![(request, NotaryError::TransactionInvalid("no".to_owned()))];
    let refusals = quorate_ledger::SignedRefusal::sign_batch(&key("Notary").into(), refusals);
    let refusal = NotarisationResponse::SignedRefusal(refusals.unwrap().remove(0));
    insta::assert_snapshot!("signed_refusal", dump(&refusal.encode()));
}

/// Returns a fixed certificate path from the development CA. Its content is irrelevant, but must
/// not change.
fn path() -> CertificatePath {
    serde_json::from_str(include_str!("certificate_path.json")).unwrap()
}

fn identity() -> Identity {
    Identity::new(key("PartyA"), path()).unwrap()
}

fn node_info() -> NodeInfo {
    NodeInfo {
        addresses: vec!["a.example.com:10002".parse().unwrap(), "[::1]:10002".parse().unwrap()],
        identities: vec![(&identity()).into()],
        platform_version: 1,
        serial: 1_700_000_000_000,
    }
}

#[test]
fn node_info_and_its_signature() {
    insta::assert_snapshot!("node_info", dump(&node_info().encode()));
    let signed = SignedNodeInfo::sign(&node_info(), &[&key("PartyA").into()]).unwrap();
    insta::assert_snapshot!("signed_node_info", dump(&signed.encode()));
}

#[test]
fn network_parameters() {
    let identity: Party = party("Notary");
    let notaries = vec![NotaryInfo { identity, validating: true }];
    let mut parameters =
        NetworkParameters::initial(notaries, Timestamp::from_seconds(1_700_000_000));
    parameters.max_transaction_size = 1_000_000;
    insta::assert_snapshot!("network_parameters", dump(&parameters.encode()));
    insta::assert_snapshot!("network_parameters_hash", parameters.hash());
    let signed = SignedNetworkParameters::sign(&parameters, &self::identity()).unwrap();
    insta::assert_snapshot!("signed_network_parameters", dump(&signed.encode()));
    let update = ParametersUpdate {
        parameters: signed,
        description: "Larger messages".to_owned(),
        update_deadline: Timestamp::from_seconds(1_800_000_000),
    };
    let signed = SignedParametersUpdate::sign(&update, &self::identity()).unwrap();
    insta::assert_snapshot!("signed_parameters_update", dump(&signed.encode()));
    let map = NetworkMapContent {
        serial: 1_700_000_000_000,
        expires_at: Timestamp::from_seconds(1_700_086_400),
        poll_interval_millis: 60_000,
        node_infos: [(party("PartyA").name, SecureHash::sha256(&node_info().encode()))].into(),
        parameters: update.parameters,
        update: Some(signed),
        crls: vec![b"CRL".to_vec()],
        former_members: [party("Alice").name].into(),
        key_successions: Vec::new(),
    };
    let map = SignedNetworkMap::sign(&map, &self::identity()).unwrap();
    insta::assert_snapshot!("signed_network_map", dump(&map.encode()));
    insta::assert_snapshot!("map_receipt", dump(&map.receipt().encode()));
    let ack = SignedParametersAck::sign(parameters.hash(), &self::identity()).unwrap();
    insta::assert_snapshot!("signed_parameters_ack", dump(&ack.encode()));

    // The former notaries precede the two lists of the contract policy.
    let empty = parameters.encode();
    parameters.former_notaries = vec![FormerNotary {
        identity: party("Alice"),
        history: SecureHash::ZERO,
        transactions: 1,
        validating: true,
        successor: Some(party("Bob")),
    }];
    let former = borsh::to_vec(&parameters.former_notaries).unwrap();
    let expected = [&empty[..empty.len() - 12], &former[..], &[0; 8]].concat();
    assert_eq!(parameters.encode(), expected);
}

#[test]
fn key_successions() {
    let party = party("PartyA");
    let secret = quorate_identity::DepositKey::from_secret(&[1; 32]);
    let keys = quorate_identity::FreshKeys::new(party.owning_key.clone(), &secret);
    let signing_key = key("Successor").public().clone();
    let request =
        KeySuccessionRequest { party, signing_key, link_secrets: vec![keys.link_secret().clone()] };
    insta::assert_snapshot!("key_succession_request", dump(&request.encode()));
    let signed = SignedKeySuccession::sign(KeySuccessions::default().next(request), &identity());
    let all = KeySuccessions::from_stored(vec![signed.unwrap()]).unwrap();
    insta::assert_snapshot!("key_successions", dump(&all.encode()));
    assert_eq!(KeySuccessions::decode(&all.encode()).unwrap(), all);
}

#[test]
fn notary_history() {
    let mut ids = [issue(1).id(), payment().id(), full().id()];
    ids.sort();
    let mut index = Index::new(party("Notary"));
    index.members.insert(party("Notary").name);
    let page = index.push(&key("Notary").into(), &ids).unwrap();
    insta::assert_snapshot!("notary_history_page", dump(&page));
    let state = StateRef::new(ids[0], 1);
    let spent = index.push_spent(&[(state, ids[1])]);
    insta::assert_snapshot!("notary_history_spent_page", dump(&spent));
    let consumer = SpentPage::decode(&spent).unwrap().consumer(&HashedStateRef::of(&state));
    assert_eq!(consumer, Some(HashedTxId::of(&ids[1])));
    insta::assert_snapshot!("notary_history_index", dump(&index.encode()));
    let index = Index::decode(&index.encode()).unwrap();
    assert_eq!(index.pages_for(&ids[1]), [SecureHash::sha256(&page)]);
    Page::decode(&page).unwrap().signature(&ids[1]).unwrap().verify(&ids[1]).unwrap();
}

/// The other tests check encoding against the snapshots. This test decodes the same snapshots.
#[test]
fn snapshots_are_decoded() {
    fn stored(name: &str) -> Vec<u8> {
        let root = env!("CARGO_MANIFEST_DIR");
        let path = format!("{root}/tests/ledger/snapshots/ledger__golden__{name}.snap");
        let snapshot = std::fs::read_to_string(path).unwrap();
        let (_, hex) = snapshot.rsplit_once("---").unwrap();
        hex::decode(hex.split_whitespace().collect::<String>()).unwrap()
    }
    let bytes = stored("transaction");
    assert_eq!(WireTransaction::decode(&bytes).unwrap(), full());
    let signed = SignedTransaction::decode(&stored("signed_transaction")).unwrap();
    signed.verify_required_signatures().unwrap();
    let name = X500Name::new("PartyA", "Osaka", "JP").unwrap();
    let info = NodeInfo::decode(&stored("node_info")).unwrap();
    assert_eq!(info.legal_identity().unwrap().name(), &name);
}
