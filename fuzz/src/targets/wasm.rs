//! The node's side of the WebAssembly interface, with a hostile guest.
//!
//! For `m`, the rest of the input is a module, which must give the same result in fuel slices.
//! For `i`, it is a guest's memory, which starts with an import's index and six 32-bit arguments.
//! For `c`, it is the output of a contract module. For `d`, it is a flow module's description.
//! For `f`, each part is one step of a flow.

#[path = "../../../crates/node/wasm/tests/suite/flows/scripted.rs"]
mod scripted;

use std::sync::LazyLock;

use quorate_app_test::party;
use quorate_flow::abi::{Call, Json, Micros, SessionHandle, Step};
use quorate_flow::{Finality, StatesToRecord};
use quorate_ledger::vault::VaultQuery;
use quorate_ledger::{
    Command, Contract, ContractRef, LedgerTransaction, TransactionBuilder, TransactionState,
};
use quorate_wasm::contract::ContractModule;
use quorate_wasm::sandbox::{Module, ModuleKind, SandboxError};

use crate::support::{input, parts, signed_transaction};

const FUEL: u64 = 200_000;

/// The name of each import, and its numbers of parameters and results.
const IMPORTS: [(&str, usize, usize); 7] = [
    ("input", 1, 0),
    ("output", 2, 0),
    ("panic", 2, 0),
    ("sha256", 3, 0),
    ("parse_name", 3, 1),
    ("check_key", 3, 1),
    ("verify_signature", 6, 1),
];

/// For each import, a guest that calls it with arguments from the input.
static CALLERS: LazyLock<[Module; 7]> = LazyLock::new(|| {
    IMPORTS.map(|(name, parameters, results)| {
        let load = |index| format!("(i32.load (i32.const {}))", 1 + 4 * index);
        let arguments: String = (0..parameters).map(load).collect();
        let [parameters, results] = [parameters, results].map(|count| "i32 ".repeat(count));
        let text = format!(
            r#"(module
            (import "quorate_v1" "input" (func $input (param i32)))
            (import "quorate_v1" "{name}" (func $import (param {parameters}) (result {results})))
            (memory (export "memory") 1)
            (func (export "quorate_v1_call") (param i32)
                (call $input (i32.const 0)) (call $import {arguments}) return))"#
        );
        Module::compile(ModuleKind::Contract, &wat::parse_str(text).unwrap()).unwrap()
    })
});

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    match bytes {
        [b'm', bytes @ ..] => {
            let module = Module::compile(ModuleKind::Flow, bytes).ok()?;
            assert_eq!(call(&module, b"input", FUEL), call(&module, b"input", 1_000));
        }
        [b'i', index, ..] => {
            let module = &CALLERS[usize::from(*index) % CALLERS.len()];
            assert_eq!(call(module, &bytes[1..], FUEL), call(module, &bytes[1..], 1));
        }
        [b'c', output @ ..] => contract(output),
        [b'd', bytes @ ..] => {
            let mut script = scripted::Script::new(Vec::new());
            script.description = borsh::from_slice(bytes).ok()?;
            script.description.version = 1;
            script.load().ok()?;
        }
        [b'f', steps @ ..] => {
            let steps = Vec::from_iter(parts(steps).into_iter().map(Vec::from));
            scripted::run_outputs(&steps);
            return steps.iter().all(|it| borsh::from_slice::<Step>(it).is_ok()).then_some(());
        }
        _ => return None,
    }
    Some(())
}

/// Returns the output of a call and the fuel that it used.
fn call(module: &Module, input: &[u8], slice: u64) -> Result<(Vec<u8>, u64), SandboxError> {
    let mut instance = module.instantiate().unwrap();
    instance.start(input.to_vec(), FUEL)?;
    loop {
        if let Some(output) = instance.resume(slice)? {
            return Ok((output, instance.fuel_used()));
        }
    }
}

fn contract(output: &[u8]) {
    let data: String = output.iter().map(|byte| format!("\\{byte:02x}")).collect();
    let length = output.len();
    let pages = output.len().div_ceil(1 << 16);
    let text = format!(
        r#"(module
        (import "quorate_v1" "output" (func $output (param i32 i32)))
        (memory (export "memory") {pages})
        (data (i32.const 0) "{data}")
        (func (export "quorate_v1_call") (param i32)
            (call $output (i32.const 0) (i32.const {length}))))"#
    );
    let module = ContractModule::compile(&wat::parse_str(text).unwrap()).unwrap();
    let name = "evil.Contract".to_owned();
    let code = module.code();
    let contract = module.contract(&name, Vec::new());
    let state = TransactionState {
        contract: ContractRef { name, code },
        state_type: "evil.State".to_owned(),
        data: Vec::new(),
        participants: vec![party("Alice").owning_key],
        notary: party("Notary"),
    };
    let _ = (module.describe(), contract.upgrade(&state));
    let wire = TransactionBuilder::new(state.notary.clone())
        .add_command(Command::new("evil.Issue", state.participants.clone()))
        .add_output(state)
        .build([1; 32]);
    let tx = LedgerTransaction::resolve(wire.unwrap(), |_| None, |_| None).unwrap();
    assert_eq!(contract.verify(&tx).is_ok(), output == [1]);
}

/// Returns flows that make calls of each kind, and then finish.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let bob = party("Bob");
    let open = Call::OpenSession(bob.name.clone(), scripted::FLOW.to_owned());
    let session = SessionHandle { index: 0, timeout: None, is_informed: false };
    let transaction = signed_transaction();
    let flows = [
        vec![
            open.clone(),
            Call::Send(session, b"1".to_vec()),
            Call::Receive(session),
            Call::Close(session),
        ],
        vec![open, Call::Finalise(transaction.clone(), vec![session])],
        vec![Call::Record(
            vec![transaction.clone()],
            StatesToRecord::OnlyRelevant,
            Finality::Final,
        )],
        vec![Call::SideEffect("evil.rates.http".to_owned(), "{}".to_owned())],
        vec![
            Call::Now,
            Call::Entropy,
            Call::Party(bob.name),
            Call::PartyOfKey(bob.owning_key),
            Call::Members,
            Call::Notaries,
            Call::Settings("evil".to_owned()),
            Call::Sleep(Micros(5)),
        ],
        vec![
            Call::StoreAttachment(b"terms".to_vec()),
            Call::Query(Json(VaultQuery::default())),
            Call::Transactions(vec![transaction.id()]),
            Call::States(transaction.wire().inputs().to_vec()),
        ],
    ];
    let encode =
        |call| borsh::to_vec(&Step { progress: Vec::new(), logs: Vec::new(), call }).unwrap();
    let seeds = flows.map(|mut calls| {
        calls.push(Call::Finish(Ok("null".to_owned())));
        input(b'f', &Vec::from_iter(calls.into_iter().map(encode)))
    });
    seeds.into()
}
