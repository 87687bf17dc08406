//! The ledger's formats: transactions, tear-offs, notarisation messages and network files. Each
//! value must have exactly one encoding, because its hash identifies it.
//!
//! The selectors `q`, `g`, `c` and `t` take text from RPC clients instead: a vault query, an
//! aggregate query, the position in a forged page cursor, and a timestamp.

#![no_main]

use std::fmt::Debug;
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::NOW;
use quorate_identity::{CertificateAuthority, TrustStore};
use quorate_ledger::network::{
    NetworkParameters, NodeInfo, SignedNetworkMap, SignedNetworkParameters, SignedNodeInfo,
    SignedParametersAck, SignedParametersUpdate,
};
use quorate_ledger::schema::ColumnValue;
use quorate_ledger::vault::{AggregateQuery, VaultQuery};
use quorate_ledger::{
    Component, ContractRegistry, FilteredTransaction, LedgerTransaction, NotarisationMessage,
    NotarisationPayload, NotarisationRequest, NotarisationResponse, SignedTransaction, Timestamp,
    TransactionState, WireTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

static TRUST: LazyLock<TrustStore> = LazyLock::new(|| CertificateAuthority::development().trust());

fuzz_target!(|input: &[u8]| {
    if let [selector, bytes @ ..] = input {
        check(*selector, bytes);
    }
});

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
            let _ = (query.criteria.with_default_status(), query.position());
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
        _ => {}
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
