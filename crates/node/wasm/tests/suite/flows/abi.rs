//! Installed packages depend on these encodings. Only append to the golden file.

use std::fmt::Debug;

use borsh::BorshSerialize;
use quorate_app_test::party;
use quorate_flow::abi::{Call, Input, Json, Resume, Start};
use quorate_flow::{
    App, Finality, FlowError, FlowId, LockTarget, Selected, Selection, SelectionRequest, Shortage,
    SignaturePolicy, StatesToRecord,
};
use quorate_identity::AccountId;
use quorate_identity::SecureHash;
use quorate_ledger::account::AccountLookup;
use quorate_ledger::canonical::encode;
use quorate_ledger::schema::ColumnValue;
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{Attachment, FilteredTransaction, StateRef};
use serde_json::json;

use super::{FIRST, FLOW, SLEEP, finish, issue, open, script, sign};

/// Returns one call of each kind.
pub(super) fn calls() -> Vec<Call> {
    let transaction = issue("Alice");
    let alice = || party("Alice");
    let tx = || transaction.clone();
    let id = transaction.id();
    let keys = || vec![alice().owning_key];
    let refs = || vec![StateRef::new(id, 0)];
    let states = StatesToRecord::OnlyRelevant;
    let attachment = Attachment::new(vec![1]).unwrap().id();
    let selection = SelectionRequest {
        alternatives: vec![Criteria::All],
        schema: "evil".into(),
        column: "amount".into(),
        at_least: 1,
        max_states: 2,
        wait: true,
    };
    vec![
        finish("1"),
        Call::Checked(Err(Json(FlowError::failed("no")))),
        open(FLOW),
        Call::Send(FIRST, vec![1]),
        Call::Receive(FIRST),
        Call::Close(FIRST),
        Call::Now,
        SLEEP,
        Call::Entropy,
        Call::Party(alice().name),
        Call::PartyOfKey(alice().owning_key),
        Call::Members,
        Call::Notaries,
        Call::NodesOf(alice().name),
        Call::NetworkParameters,
        Call::Contract("cash.Cash".into()),
        Call::Settings("evil".into()),
        Call::SideEffect("other.effect".into(), "1".into()),
        Call::Record(vec![tx()], states, Finality::Final),
        sign(&transaction),
        Call::Verify(tx(), Vec::new(), SignaturePolicy::AllBut(keys())),
        Call::MissingTransactions(vec![id]),
        Call::Transactions(vec![id]),
        Call::States(refs()),
        Call::Query(Json(VaultQuery::new(Criteria::unconsumed()))),
        Call::Aggregate(Json(Default::default())),
        Call::LockStates(Json(Criteria::All), LockTarget::References(refs()), 1),
        Call::SelectStates(Json(selection)),
        Call::AvoidStates(refs()),
        Call::MissingAttachments(vec![attachment]),
        Call::Attachment(attachment),
        Call::StoreAttachment(vec![1]),
        Call::SendTransaction(FIRST, tx()),
        Call::ReceiveTransaction(FIRST, SignaturePolicy::All),
        Call::CollectSignatures(tx(), vec![FIRST]),
        Call::SignTransaction(FIRST, keys()),
        Call::Finalise(tx(), vec![FIRST]),
        Call::ReceiveFinalityIf(FIRST, states),
        Call::Notarise(tx()),
        Call::ReceiveFinality(FIRST, Some(id), states),
        Call::SendIdentities(FIRST, keys()),
        Call::ReceiveIdentities(FIRST),
        Call::StandardFlow("quorate.ChangeNotary".into(), Json(json!({}))),
        Call::SignTearOff(
            FilteredTransaction::build(transaction.wire(), |_| true).unwrap(),
            keys(),
        ),
        Call::FindAccount(AccountLookup::Key(
            party("Bob").owning_key.for_account(AccountId([7; 16])),
        )),
        Call::CheckIssuer("cash".into(), party("Bob")),
        Call::Basis(keys(), vec![id]),
    ]
}

fn line(value: &(impl BorshSerialize + Debug)) -> String {
    let name =
        String::from_iter(format!("{value:?}").chars().take_while(char::is_ascii_alphabetic));
    format!("{} {name}\n", SecureHash::sha256(&encode(value)))
}

#[test]
fn encodings_are_stable() {
    let tx = issue("Alice");
    let error = FlowError::unknown("it");
    let state = || tx.wire().outputs()[0].clone();
    let start = Start {
        flow: FLOW.into(),
        id: FlowId::from_bytes([1; 16]),
        me: party("Alice"),
        api_version: 1,
        arguments: "{}".into(),
        initiator: Some(party("Bob").name),
        scope: None,
    };
    let inputs = [
        Input::Describe,
        Input::Start(start),
        Input::Resume(Resume::Value(vec![1])),
        Input::Resume(Resume::Failed(Json(error))),
        Input::Resume(Resume::Check(tx.clone())),
        Input::CheckArguments(FLOW.into(), "{}".into()),
        Input::CheckSettings(Json(json!({}))),
        Input::ArgumentsSchema(FLOW.into()),
        Input::LegalNames(FLOW.into()),
        Input::ReadState(state()),
        Input::ReadHolding(state()),
        Input::MapState(1, state()),
        Input::CheckRecovered(
            Box::new((**tx.wire()).clone()),
            party("Alice"),
            vec![party("Bob").owning_key],
            Json(json!({})),
        ),
    ];
    let selected = Selected { states: tx.wire().outputs_with_refs(), ..Selected::default() };
    let row = vec![1.into(), "a".into(), vec![1].into(), ColumnValue::Null];
    let outputs = [
        line(&script([]).description),
        line(&Selection::Locked(selected)),
        line(&Selection::Insufficient(vec![Shortage::default()])),
        line(&quorate_cash::CashApp.read_holding(&state()).unwrap()),
        line(&Some(row)),
        line(&quorate_flow::Consent {
            known_parties: vec![party("Alice")],
            issuers: vec![party("Bob")],
        }),
    ];
    let actual =
        String::from_iter(inputs.iter().map(line).chain(outputs).chain(calls().iter().map(line)));
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/flow-abi-v1.txt");
    if std::env::var_os("TEST_WRITE_GOLDEN").is_some() {
        std::fs::write(path, &actual).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == actual, "the ABI is now:\n{actual}");
}
