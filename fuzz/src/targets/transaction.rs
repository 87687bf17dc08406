//! The ledger's formats: transactions, tear-offs, notarisation messages and network files. Each
//! value must have exactly one encoding, because its hash identifies it.
//!
//! The selectors `q`, `g`, `c` and `t` take text from RPC clients instead: a vault query, an
//! aggregate query, the position in a forged page cursor, and a timestamp.

use std::fmt::Debug;
use std::sync::LazyLock;
use std::time::Duration;

use quorate_identity::TrustStore;
use quorate_ledger::network::{
    NetworkMapContent, NetworkParameters, NodeInfo, NotaryInfo, ParametersUpdate, SignedNetworkMap,
    SignedNetworkParameters, SignedNodeInfo, SignedParametersAck, SignedParametersUpdate,
};
use quorate_ledger::schema::ColumnValue;
use quorate_ledger::vault::{AggregateQuery, VaultQuery};
use quorate_ledger::{
    Component, ContractRegistry, FilteredTransaction, LedgerTransaction, NotarisationMessage,
    NotarisationPayload, NotarisationRequest, NotarisationResponse, NotaryError, SignedTransaction,
    Timestamp, TransactionState, WireTransaction, sign_transaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::support::{CA, MEMBER, NOW, input, key, name, node_info, signed_transaction};

static TRUST: LazyLock<TrustStore> = LazyLock::new(|| CA.trust());

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    let (selector, bytes) = bytes.split_first()?;
    check(*selector, bytes)
}

fn check(selector: u8, bytes: &[u8]) -> Option<()> {
    macro_rules! decode {
        ($type:ty) => {{
            let value = <$type>::decode(bytes).ok()?;
            assert_eq!(value.encode(), bytes);
            value
        }};
    }
    match selector {
        b'w' => transaction(decode!(WireTransaction)),
        b's' => {
            let signed = decode!(SignedTransaction);
            if signed.verify_required_signatures().is_ok() {
                assert!(signed.missing_signers().is_empty());
            }
        }
        b'f' => {
            let tear_off = decode!(FilteredTransaction);
            let _ = tear_off.verify();
            for (group, ..) in tear_off.components() {
                let _ = tear_off.check_all_visible(group);
            }
            let _ = tear_off.check_commands_visible(TRUST.roots()[0].public_key()?);
            let _ = (tear_off.outputs(), tear_off.commands());
        }
        b'm' => {
            let message = decode!(NotarisationMessage);
            let payload = &message.payload;
            payload.check_complete().ok()?;
            let _ = (payload.notary(), payload.time_window());
            let _ = payload.request().verify(&message.request_signature);
        }
        b'a' => {
            if let Some(error) = decode!(NotarisationResponse).error() {
                drop(error.to_string());
            }
        }
        b'r' => drop(decode!(NotarisationRequest)),
        b'o' => drop(decode!(TransactionState)),
        b'i' => drop(decode!(NodeInfo)),
        b'I' => drop(decode!(SignedNodeInfo).verify(&TRUST, NOW)),
        b'p' => _ = decode!(NetworkParameters).event_horizon(),
        b'P' => drop(decode!(SignedNetworkParameters).verify(&TRUST, NOW)),
        b'U' => drop(decode!(SignedParametersUpdate).verify(&TRUST, NOW)),
        b'M' => {
            let map = decode!(SignedNetworkMap);
            let _ = (map.unverified(), map.verify(&TRUST, NOW));
        }
        b'A' => drop(decode!(SignedParametersAck).verify(&TRUST, NOW)),
        b'q' => {
            let query: VaultQuery = json(bytes)?;
            query.validate().ok()?;
            let _ = query.criteria.with_default_status();
            query.position().ok()?;
        }
        b'g' => {
            let query: AggregateQuery = json(bytes)?;
            query.validate().ok()?;
            let _ = query.criteria.with_default_status();
        }
        // A client can compute the checksum of a cursor, but the fuzzer cannot.
        b'c' => {
            let position: Vec<ColumnValue> = json(bytes)?;
            let mut query = VaultQuery::default();
            query.page.after = Some(query.cursor_after(&position));
            assert_eq!(query.position().ok()?, Some(position));
        }
        b't' => {
            let time: Timestamp = str::from_utf8(bytes).ok()?.parse().ok()?;
            assert_eq!(time.to_string().parse(), Ok(time));
        }
        _ => return None,
    }
    Some(())
}

/// Parses JSON, and checks that the value survives a round trip.
fn json<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let value: T = serde_json::from_slice(bytes).ok()?;
    let text = serde_json::to_string(&value).unwrap();
    assert_eq!(serde_json::from_str::<T>(&text).unwrap(), value);
    Some(value)
}

fn transaction(wire: WireTransaction) {
    serde_json::to_vec(&wire.view()).unwrap();
    wire.required_signers();

    // A tear-off proves the same id, and shows a notary the same states.
    let is_output = |component: &Component| matches!(component, Component::Output(_));
    if let Ok(tear_off) = FilteredTransaction::build(&wire, is_output) {
        let tear_off = FilteredTransaction::decode(&tear_off.encode()).unwrap();
        tear_off.verify().unwrap();
        assert_eq!(tear_off.id(), wire.id());
    }
    if let Ok(payload) = NotarisationPayload::filtered(&wire) {
        payload.check_complete().unwrap();
        assert_eq!(payload.request(), NotarisationRequest::for_transaction(&wire));
    }

    let state = wire.outputs().first().cloned();
    if let Ok(resolved) = LedgerTransaction::resolve(wire, |_| state.clone(), |_| None) {
        let _ = resolved.verify(&ContractRegistry::new());
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let signed = signed_transaction();
    let wire = signed.wire();
    let message = |payload| NotarisationMessage::new(payload, &key(2)).encode();
    let full = NotarisationPayload::Full { tx: signed.clone(), reference_salts: vec![[7; 32]] };
    let signature = sign_transaction(&key(4), &wire.id());
    let refusal = NotaryError::TransactionInvalid("reason".to_owned());

    let now = Timestamp::from_seconds(NOW.0);
    let notary = NotaryInfo { identity: wire.outputs()[0].notary.clone(), validating: false };
    let parameters = NetworkParameters::initial(vec![notary], now);
    let signed_parameters = SignedNetworkParameters::sign(&parameters, CA.network_map()).unwrap();
    let update = ParametersUpdate {
        parameters: signed_parameters.clone(),
        description: "description".to_owned(),
        update_deadline: now,
    };
    let update = SignedParametersUpdate::sign(&update, CA.network_map()).unwrap();
    let info = SignedNodeInfo::sign(&node_info(), &[MEMBER.key()]).unwrap();
    let map = NetworkMapContent {
        serial: 1,
        expires_at: now + Duration::from_hours(1),
        poll_interval_millis: 60_000,
        node_infos: [(MEMBER.name().clone(), info.hash())].into(),
        parameters: signed_parameters.clone(),
        update: Some(update.clone()),
        crls: vec![b"CRL".to_vec()],
        former_members: [name("Former")].into(),
        key_successions: Vec::new(),
    };
    let seeds = [
        (b'w', wire.encode()),
        (b's', signed.encode()),
        (b'f', FilteredTransaction::build(wire, |_| true).unwrap().encode()),
        (b'm', message(NotarisationPayload::filtered(wire).unwrap())),
        (b'm', message(full)),
        (b'a', NotarisationResponse::Signed(vec![signature]).encode()),
        (b'a', NotarisationResponse::Refused(refusal).encode()),
        (b'r', NotarisationRequest::for_transaction(wire).encode()),
        (b'o', wire.outputs()[0].encode()),
        (b'i', node_info().encode()),
        (b'I', info.encode()),
        (b'p', parameters.encode()),
        (b'P', signed_parameters.encode()),
        (b'U', update.encode()),
        (b'M', SignedNetworkMap::sign(&map, CA.network_map()).unwrap().encode()),
        (b'A', SignedParametersAck::sign(signed_parameters.hash(), &MEMBER).unwrap().encode()),
    ];
    seeds.map(|(selector, bytes)| input(selector, &[bytes])).into()
}
