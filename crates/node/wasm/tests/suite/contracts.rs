//! Contracts in the sandbox: hand-written faulty ones, and the real cash contract.

use quorate_cash::cash::move_command;
use quorate_cash::{CashContract, IssuanceReference, Token};
use quorate_identity::{KeyPair, Party, SecureHash, SignatureScheme, X500Name};
use quorate_ledger::limits::{MAX_INPUTS, MAX_OUTPUTS, MAX_REFERENCES};
use quorate_ledger::{
    Attachment, Command, Contract, ContractViolation, LedgerTransaction, StateRef, TimeWindow,
    Timestamp, TransactionBuilder, TransactionState, TxId, UpgradedState, canonical, contract_abi,
};
use quorate_test_apps::TestApp;
use quorate_wasm::contract::{ContractModule, WasmContract};
use quorate_wasm::sandbox::{MAX_MEMORY_BYTES, Module, ModuleKind, SandboxError};

use crate::sandbox::{call, guest, with_little_memory};

fn party(name: &str) -> Party {
    let key = KeyPair::ed25519_from_seed(SecureHash::sha256(name.as_bytes()).as_bytes());
    Party::new(X500Name::new(name, "London", "GB").unwrap(), key.public().clone())
}

fn token(issuer: &Party, reference: usize) -> Token {
    Token {
        unit: "GBP".parse().unwrap(),
        issuer: issuer.clone(),
        reference: IssuanceReference::new(format!("{reference:032}")).unwrap(),
    }
}

fn cash(quantity: i64, owner: &str) -> TransactionState {
    let cash = token(&party("Bank"), 0).held_by(party(owner), quantity);
    TransactionState::new(&cash, SecureHash::ZERO, party("Notary"))
}

fn move_by(signer: &str) -> Command {
    move_command([party(signer).owning_key])
}

/// Returns a transaction with every kind of component. It also references a copy of each input.
fn transaction(
    inputs: &[TransactionState],
    outputs: &[TransactionState],
    command: Command,
) -> LedgerTransaction {
    let attachment = Attachment::new(&b"terms"[..]).unwrap();
    let [from, until] = [1, 2].map(Timestamp::from_seconds);
    let mut builder = TransactionBuilder::new(outputs[0].notary.clone())
        .add_command(command)
        .add_attachment(attachment.id())
        .time_window(TimeWindow::between(from, until).unwrap())
        .parameters(SecureHash::ALL_ONES);
    for index in 0..inputs.len() as u32 {
        builder = builder
            .add_input(StateRef::new(TxId::new(SecureHash::ZERO), index))
            .add_reference(StateRef::new(TxId::new(SecureHash::ALL_ONES), index));
    }
    for output in outputs {
        builder = builder.add_output(output.clone());
    }
    LedgerTransaction::resolve(
        builder.build([7; 32]).unwrap(),
        |state| inputs.get(state.index as usize).cloned(),
        |_| Some(attachment.clone()),
    )
    .unwrap()
}

fn payment() -> LedgerTransaction {
    let outputs = [cash(3, "Bob"), cash(7, "Alice")];
    transaction(&[cash(10, "Alice")], &outputs, move_by("Alice"))
}

fn contract(module: &[u8]) -> WasmContract {
    let module = ContractModule::compile(module).unwrap();
    module.contract("cash.Cash", Vec::new())
}

fn returning(output: &[u8]) -> Vec<u8> {
    let data: String = output.iter().map(|byte| format!("\\{byte:02x}")).collect();
    let items = format!("(data (i32.const 65536) \"{data}\")");
    guest(&items, &call("output", &[65536, output.len() as i32]))
}

#[test]
fn shortage_of_host_memory_is_transient() {
    quorate_testkit::own_process::run(|| {
        let body = call("output", &[0, 1]) + "(drop (memory.grow (i32.const 2000)))";
        let contract = contract(&guest(r#"(data (i32.const 0) "\01")"#, &body));
        let large = r#"(module (memory (export "memory") 100)
            (func (export "quorate_v1_call") (param i32)))"#;
        let module =
            Module::compile(ModuleKind::Contract, &wat::parse_str(large).unwrap()).unwrap();
        let tx = payment();
        let expected = ContractViolation::transient(SandboxError::HostOutOfMemory.to_string());
        with_little_memory(|| {
            assert_eq!(contract.verify(&tx), Err(expected.clone()));
            assert_eq!(contract.upgrade(&tx.outputs()[0]).err(), Some(expected));
            let instances: Result<Vec<_>, _> = (0..100).map(|_| module.instantiate()).collect();
            assert_eq!(instances.err(), Some(SandboxError::HostOutOfMemory));
        });
        contract.verify(&tx).unwrap();
    });
}

#[test]
fn faulty_contract_rejects_the_transaction_with_a_reason() {
    let tx = payment();
    contract(&returning(&[1])).verify(&tx).unwrap();
    // A failure overrides an acceptance that the guest has already written.
    let after_accepting = |body: &str| {
        let items = r#"(data (i32.const 0) "\01a\0ab") (table 0 funcref) (func $f (call $f))"#;
        guest(items, &(call("output", &[0, 1]) + body))
    };
    contract(&after_accepting("")).verify(&tx).unwrap();
    let faults = [
        ("(loop (drop (i32.eqz (i32.eqz (i32.const 0)))) (br 0))", "out of fuel"),
        (&call("sha256", &[0, -1, 0]), "out of fuel"),
        ("unreachable", "unreachable"),
        ("(drop (i32.div_u (i32.const 1) (local.get $i)))", "by zero"),
        ("(drop (i32.load (i32.const -1)))", "out of bounds"),
        ("(call $f)", "overflowed its stack"),
        ("(drop (memory.grow (i32.const 4095)))", "memory limit of 268435456 bytes"),
        ("(drop (table.grow (ref.null func) (i32.const 16385)))", "table exceeds"),
        (&call("panic", &[1, 3]), "panicked: a b"),
        (&call("panic", &[0, 100_000]), "panicked"),
        (&call("panic", &[1, -1]), "out of bounds"),
        (&call("output", &[0, -1]), "output has 4294967295 bytes"),
    ];
    let garbage = [&[][..], &[2], &[1, 0], &[0, 255, 255, 255, 255], &[0, 1, 0, 0, 0, 255]];
    let long_rule = canonical::encode(&Err::<(), _>("no\n".repeat(9_000)));
    let mut cases = vec![(guest("", ""), "no output"), (returning(&long_rule), "no no")];
    cases.extend(faults.map(|(body, reason)| (after_accepting(body), reason)));
    cases.extend(garbage.map(|output| (returning(output), "invalid output")));
    for (module, reason) in cases {
        let error = contract(&module).verify(&tx).expect_err(reason).to_string();
        assert!(error.contains(reason) && error.len() < 2_100, "{reason}: {error}");
    }
}

#[test]
fn contract_keeps_no_state_between_calls() {
    let body = "(global.set $calls (i32.add (global.get $calls) (i32.const 1)))
        (i32.store (i32.const 0) (i32.add (i32.load (i32.const 0)) (global.get $calls)))
        (call $output (i32.const 0) (i32.const 1))";
    let module = guest("(global $calls (mut i32) (i32.const 0))", body);
    let contract = contract(&module);
    assert_eq!(contract.code(), SecureHash::sha256(&module));
    for _ in 0..3 {
        contract.verify(&payment()).unwrap();
    }
}

#[test]
fn fuel_depends_on_the_request_and_is_shared_between_contracts() {
    let greedy = contract(&guest("", &call("sha256", &[0, -1, 0])));
    let size = canonical::encode(&contract_abi::verify_request("cash.Cash", &payment())).len();
    let mut outputs = vec![cash(1, "Bob"); 100];
    for (index, output) in outputs.iter_mut().enumerate() {
        output.contract.name = format!("other.Contract{index}");
    }
    let shared = transaction(&[cash(1, "Bob")], &outputs, move_by("Bob"));
    for (result, limit) in [
        (greedy.verify(&payment()), 100_000_000 + 1_000 * size),
        (greedy.verify(&shared), 10_000_000_000 / 101),
        (greedy.upgrade(&outputs[0]).map(drop), 100_000_000),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(&format!("(limit: {limit})")), "{error}");
    }
}

/// Deployed modules depend on these bytes. A change needs a new ABI version.
#[test]
fn messages_of_abi_version_1_are_fixed() {
    let state = cash(1, "Alice");
    let requests = [
        canonical::encode(&contract_abi::describe_request()),
        canonical::encode(&contract_abi::verify_request("cash.Cash", &payment())),
        canonical::encode(&contract_abi::upgrade_request("cash.Cash", &state)),
    ];
    assert_eq!(
        SecureHash::sha256(&requests.concat()).to_string(),
        "20F950575B08E8789D8BE3EE6A3A4867FE2AEF347F2E8CD485F52EB5D62437C9"
    );

    let response = [&b"\x01\0\0\0\x03\0\0\0a.B\x01\0\0\0"[..], &[0; 32]].concat();
    let module = ContractModule::compile(&returning(&response)).unwrap();
    let description = &module.describe().unwrap()[0];
    assert_eq!(description.name, "a.B");
    assert_eq!(description.predecessors, [SecureHash::ZERO]);

    let key = party("Bank").owning_key;
    let upgrade = |signers| {
        let fields = (&state.state_type, &state.data, &state.participants);
        let response = canonical::encode(&(1u8, fields, vec![&key; signers]));
        contract(&returning(&response)).upgrade(&state)
    };
    assert_eq!(upgrade(1), Ok(UpgradedState::unchanged(&state).signed_by(key.clone())));
    assert!(upgrade(257).unwrap_err().to_string().contains("more signers"));
}

fn cash_module() -> Vec<u8> {
    let package = TestApp::new("apps/cash").package();
    package.contract_module().unwrap().to_vec()
}

/// Returns the fuel and the memory that the cash contract needs to accept `tx`.
fn cost(tx: &LedgerTransaction) -> (u64, usize) {
    let module = Module::compile(ModuleKind::Contract, &cash_module()).unwrap();
    let request = canonical::encode(&contract_abi::verify_request("cash.Cash", tx));
    let mut instance = module.instantiate().unwrap();
    assert_eq!(instance.call(&request, u64::MAX).unwrap(), [1]);
    (instance.fuel_used(), instance.memory_bytes())
}

#[test]
fn cash_contract_gives_the_same_results_as_natively() {
    let wasm = contract(&cash_module());
    let inputs = [cash(10, "Alice")];
    let pay = |output, signer| transaction(&inputs, &[output], move_by(signer));
    let issue = transaction(&[], &inputs, token(&party("Bank"), 0).issue_command());
    for (tx, is_valid) in [
        (issue, true),
        (payment(), true),
        (pay(cash(11, "Bob"), "Alice"), false),
        (pay(cash(10, "Bob"), "Bob"), false),
    ] {
        assert_eq!(wasm.verify(&tx), CashContract.verify(&tx));
        assert_eq!(wasm.verify(&tx).is_ok(), is_valid);
    }
    assert_eq!(wasm.upgrade(&inputs[0]), CashContract.upgrade(&inputs[0]));

    // The guest decodes names and keys with other code than the node does.
    let mut owner = party("Bob, Inc.");
    owner.owning_key = KeyPair::generate(SignatureScheme::EcdsaP256).public().clone();
    let value = token(&party("Bank"), 0).held_by(&owner, 10);
    let valid = TransactionState::new(&value, SecureHash::ZERO, party("Notary"));
    for index in 0..valid.data.len() {
        for mask in [0x01, 0x20, 0x80] {
            let mut output = valid.clone();
            output.data[index] ^= mask;
            let tx = pay(output, "Alice");
            assert_eq!(wasm.verify(&tx), CashContract.verify(&tx), "byte {index}");
        }
    }

    // Unlike a time, these reveal a performance regression on any machine.
    let (fuel, memory) = cost(&payment());
    assert!(fuel < 200_000 && memory <= 512 << 10, "{fuel}, {memory}");
}

#[test]
#[ignore = "full tier: verifies transactions with thousands of states"]
fn largest_cash_transactions_fit_the_limits() {
    const { assert!(MAX_INPUTS == MAX_REFERENCES) };
    let wasm = contract(&cash_module());
    // The shortest names cost the most fuel per byte, and the longest cost the most in total.
    let wide = "銀".repeat(64);
    let longest =
        format!("CN={wide}, OU={wide}, O={wide}{wide}, L={wide}, ST={}, C=JP", "x".repeat(35));
    for (name, outputs) in [("O=Ab, L=C, C=GB", MAX_OUTPUTS), (&longest, 1_750)] {
        let [issuer, owner, notary] = [(); 3].map(|()| {
            let key = KeyPair::generate(SignatureScheme::EcdsaP256);
            Party::new(name.parse().unwrap(), key.public().clone())
        });
        // Each output has a token of its own, so that the contract compares as much as possible.
        let state = |index: usize, quantity: usize| {
            let cash = token(&issuer, index % outputs).held_by(&owner, quantity as i64);
            TransactionState::new(&cash, SecureHash::ZERO, notary.clone())
        };
        let inputs: Vec<_> = (0..MAX_INPUTS).map(|index| state(index, 1)).collect();
        let merged = (0..outputs).map(|index| state(index, (MAX_INPUTS - index).div_ceil(outputs)));
        let command = move_command([owner.owning_key.clone()]);
        let tx = transaction(&inputs, &merged.collect::<Vec<_>>(), command);
        let (fuel, memory) = cost(&tx);
        wasm.verify(&tx).unwrap();
        // The share of a contract halves in a swap with another application.
        assert!(fuel < 5_000_000_000 && memory < MAX_MEMORY_BYTES * 3 / 4, "{fuel}, {memory}");
    }
}
