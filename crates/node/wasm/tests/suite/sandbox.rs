//! The sandbox's limits, imports and fuel costs, with hand-written guests.

use quorate_identity::{KeyPair, SecureHash, SignatureScheme};
use quorate_wasm::sandbox::{Instance, MAX_INPUT_BYTES, Module, ModuleKind, SandboxError};

const FUEL: u64 = 10_000_000;

/// Returns a module with `items`, whose entry point copies the input to address 1024 and runs `body`.
pub(crate) fn guest(items: &str, body: &str) -> Vec<u8> {
    let text = format!(
        r#"(module
        (import "quorate_v1" "input" (func $input (param i32)))
        (import "quorate_v1" "output" (func $output (param i32 i32)))
        (import "quorate_v1" "panic" (func $panic (param i32 i32)))
        (import "quorate_v1" "sha256" (func $sha256 (param i32 i32 i32)))
        (import "quorate_v1" "parse_name" (func $parse_name (param i32 i32 i32) (result i32)))
        (import "quorate_v1" "check_key" (func $check_key (param i32 i32 i32) (result i32)))
        (import "quorate_v1" "verify_signature"
            (func $verify (param i32 i32 i32 i32 i32 i32) (result i32)))
        {items}
        (memory (export "memory") 2)
        (func (export "quorate_v1_call") (param $length i32) (local $i i32)
            (call $input (i32.const 1024)) {body}))"#
    );
    wat::parse_str(text).unwrap()
}

/// Returns the instruction that calls `function` with constant arguments.
pub(crate) fn call(function: &str, arguments: &[i32]) -> String {
    let arguments = arguments.iter().map(|value| format!("(i32.const {value})"));
    format!("(call ${function} {})", arguments.collect::<String>())
}

/// Runs `work` while this process can allocate only 16 MiB more. The test needs its own process.
pub(crate) fn with_little_memory<T>(work: impl FnOnce() -> T) -> T {
    let set_limit = |bytes: &str| {
        let arguments = [format!("--pid={}", std::process::id()), format!("--data={bytes}:")];
        assert!(std::process::Command::new("prlimit").args(arguments).status().unwrap().success());
    };
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let mut words = status.split_whitespace().skip_while(|word| *word != "VmData:");
    let used_kib: u64 = words.nth(1).unwrap().parse().unwrap();
    set_limit(&((used_kib << 10) + (16 << 20)).to_string());
    let result = work();
    set_limit("unlimited");
    result
}

fn instance(items: &str, body: &str) -> Instance {
    let module = Module::compile(ModuleKind::Contract, &guest(items, body));
    module.unwrap().instantiate().unwrap()
}

#[test]
fn modules_outside_the_abi_are_rejected() {
    let with = |items: &str| guest(items, "");
    let bare = |items: &str| wat::parse_str(format!("(module {items})")).unwrap();
    let float = with("(func (drop (f64.const 1)))");
    Module::compile(ModuleKind::Contract, &with("(table 16384 funcref)")).unwrap();
    Module::compile(ModuleKind::Flow, &float).unwrap();
    let import = r#"(import "quorate_v1" "input" (func (param i32)))"#;
    for (bytes, reason) in [
        (b"not a module".to_vec(), "magic"),
        (vec![0; (4 << 20) + 1], "module has 4194305 bytes"),
        (float, "floating-point"),
        (with("(func (local v128))"), "SIMD"),
        (with("(func $f (return_call $f))"), "tail call"),
        (with("(func $f) (start $f)"), "start"),
        (with(r#"(import "wasi" "clock" (func))"#), "clock"),
        (with(r#"(import "quorate_v1" "sha256" (func))"#), "mismatch"),
        (with(&import.repeat(24)), "more than 32 imports"),
        (with("(memory 1)"), "memories"),
        (with("(table 1 funcref) (table 1 funcref)"), "tables"),
        (with("(table 16385 funcref)"), "16384 elements"),
        (with(&"(func)".repeat(10_000)), "10000 functions"),
        (with(r#"(data (i32.const -1) "x")"#), "out of bounds"),
        (bare("(memory 129)"), "limit of 8388608 bytes"),
        (bare("(memory i64 1)"), "memory64"),
        (bare("(memory 1 1 shared)"), "threads"),
        (bare(r#"(func (export "quorate_v1_call"))"#), "export_app!"),
        (bare(r#"(func (export "quorate_v1_call") (param i32))"#), "export its memory"),
    ] {
        let error = Module::compile(ModuleKind::Contract, &bytes).expect_err(reason);
        assert!(error.to_string().contains(reason), "{reason}: {error}");
    }
}

#[test]
fn imports_check_every_address() {
    for (function, valid, addresses) in [
        ("input", &[0][..], &[0][..]),
        ("output", &[0, 8], &[0]),
        ("sha256", &[0, 8, 0], &[0, 2]),
        ("parse_name", &[1024, 15, 0], &[0, 2]),
        ("check_key", &[4, 0, 32], &[1]),
        ("verify", &[4, 0, 32, 0, 8, 0], &[1, 3, 5]),
    ] {
        let run = |arguments: &[i32]| {
            let body = call(function, arguments) + &call("output", &[0, 0]) + "return";
            instance("", &body).call(b"O=Ab, L=C, C=GB", FUEL)
        };
        run(valid).unwrap();
        for &index in addresses {
            for address in [-1, (2 << 16) - 1] {
                let mut arguments = valid.to_vec();
                arguments[index] = address;
                let error = run(&arguments).unwrap_err().to_string();
                assert!(error.contains("out of bounds"), "{function}: {error}");
            }
        }
    }
}

#[test]
fn imports_hash_and_parse_names() {
    let body = call("sha256", &[1024, 3, 0]) + &call("output", &[0, 32]);
    let hash = instance("", &body).call(b"abc", FUEL).unwrap();
    assert_eq!(hash, SecureHash::sha256(b"abc").as_bytes());

    let body = "(call $output (i32.const 0)
        (call $parse_name (i32.const 1024) (local.get $length) (i32.const 0)))";
    let parse = |text: &[u8]| instance("", body).call(text, FUEL).unwrap();
    assert_eq!(parse(br#"O="A, Inc.", L=C, C=GB"#), b"\n\nA, Inc.\nC\n\nGB\n");
    for text in [&b"O=Ab,L=C,C=GB"[..], b"O=Ab, L=C, C=XX", b"\xff", b""] {
        assert_eq!(parse(text), b"");
    }
}

#[test]
fn imports_check_keys_and_signatures() {
    // Returns the results of `check_key` and `verify_signature`.
    let check = |scheme: i32, key: &[u8], message: &[u8; 2], signature: &[u8]| {
        let length = key.len() as i32;
        let body = format!(
            "(i32.store8 (i32.const 0) {}) (i32.store8 (i32.const 1) {}) {}",
            call("check_key", &[scheme, 1090, length]),
            call("verify", &[scheme, 1090, length, 1088, 2, 1024]),
            call("output", &[0, 2]),
        );
        let input = [signature, message, key].concat();
        instance("", &body).call(&input, FUEL).unwrap()
    };
    for scheme in [SignatureScheme::Ed25519, SignatureScheme::EcdsaP256] {
        let pair = KeyPair::generate(scheme);
        let code = scheme.code().into();
        let key = pair.public().bytes();
        let signature = *pair.sign(b"ok").as_bytes();
        assert_eq!(check(code, key, b"ok", &signature), [1, 1]);
        assert_eq!(check(code, key, b"no", &signature), [1, 0]);
        assert_eq!(check(code + 256, key, b"ok", &signature), [0, 0]);
        assert_eq!(check(code, &key[1..], b"ok", &signature), [0, 0]);
    }
    // Guests skip `check_key` for Ed25519. About half of these keys are not on the curve.
    for byte in 1..16 {
        assert_eq!(check(4, &[byte; 32], b"ok", &[1; 64]), [1, 0]);
    }
}

/// Returns a guest that uses each kind of operation with a fuel cost of its own.
fn workload() -> Instance {
    let items = "(table 1 funcref) (elem (i32.const 0) $square) (data $text \"0123456789abcdef\")
        (func $square (param i32) (result i32) (local i64 i64 i64 i64 i64 i64 i64 i64 i64)
            (i32.mul (local.get 0) (local.get 0)))";
    let body = format!(
        "(loop $again
            (i32.store (i32.const 32)
                (call_indirect (param i32) (result i32) (local.get $i) (i32.const 0)))
            (i32.store (i32.const 36) (memory.grow (i32.const 1)))
            (i32.store (i32.const 40) (table.grow (ref.null func) (i32.const 100)))
            (table.copy (i32.const 1) (i32.const 0) (i32.const 50))
            (memory.init $text (i32.const 44) (i32.const 0) (i32.const 16))
            (if (i32.and (local.get $i) (i32.const 1))
                (then (memory.fill (i32.const 100) (local.get $i) (i32.const 400)))
                (else (memory.copy (i32.const 300) (local.get $i) (i32.const 600))))
            {}
            (local.set $i (i32.add (local.get $i) (i32.const 1)))
            (br_if $again (i32.lt_u (local.get $i) (i32.const 10))))
        (drop {}) (drop {}) (drop {}) {}",
        call("sha256", &[0, 2000, 0]),
        call("parse_name", &[0, 20, 0]),
        call("check_key", &[4, 0, 32]),
        call("verify", &[4, 0, 32, 0, 100, 0]),
        call("output", &[0, 32]),
    );
    instance(items, &body)
}

/// If this changes, nodes of different versions can disagree on whether a transaction is valid.
const WORKLOAD_FUEL: u64 = 372_109;

#[test]
fn fuel_costs_are_fixed_and_independent_of_slices() {
    let mut whole = workload();
    let expected = whole.call(b"input", FUEL).unwrap();
    assert_eq!(whole.fuel_used(), WORKLOAD_FUEL);
    assert_eq!(whole.memory_bytes(), 12 << 16);
    for slice in [0, 1, 77, 5_000, u64::MAX] {
        let run = |fuel| {
            let mut instance = workload();
            instance.start(b"input".to_vec(), fuel)?;
            let mut slices = 1;
            loop {
                if let Some(output) = instance.resume(slice)? {
                    assert_eq!(slices > 10, slice < WORKLOAD_FUEL);
                    return Ok((output, instance.fuel_used()));
                }
                slices += 1;
            }
        };
        assert_eq!(run(WORKLOAD_FUEL), Ok((expected.clone(), WORKLOAD_FUEL)));
        let limit = WORKLOAD_FUEL - 1;
        assert_eq!(run(limit), Err(SandboxError::OutOfFuel { limit }));
    }
}

#[test]
fn translating_a_flow_module_costs_no_fuel() {
    let function = format!("(func $finish {})", call("output", &[0, 1]));
    let module = Module::compile(ModuleKind::Flow, &guest(&function, "(call $finish)")).unwrap();
    let fuel = || {
        let mut instance = module.instantiate().unwrap();
        instance.call(b"", FUEL).unwrap();
        instance.fuel_used()
    };
    assert_eq!(fuel(), fuel());
}

/// The interpreter reuses its stacks, which must not move the limits.
#[test]
fn stack_limits_are_fixed() {
    for (locals, max_depth) in [(0, 1_022), (1_000, 128)] {
        let function = format!(
            "(func $recurse (param i32) (local {})
                (if (local.get 0) (then (call $recurse (i32.sub (local.get 0) (i32.const 1))))))",
            "i64 ".repeat(locals)
        );
        let body = call("output", &[0, 0]) + "(call $recurse (local.get $length))";
        let module = Module::compile(ModuleKind::Contract, &guest(&function, &body)).unwrap();
        let run = |depth| module.instantiate()?.call(&vec![0; depth], FUEL);
        for _ in 0..3 {
            assert_eq!(run(max_depth + 1), Err(SandboxError::StackOverflow));
            let deepest = (0..=max_depth).rfind(|depth| run(*depth).is_ok());
            assert_eq!(deepest, Some(max_depth));
        }
    }
}

#[test]
fn instance_keeps_its_memory_until_a_call_fails() {
    let body = call("output", &[0, 0]) + "(drop (memory.grow (local.get $length)))";
    let mut instance = instance("", &body);
    let limit = 4 << 16;
    instance.set_memory_limit(limit);
    let error = instance.start(vec![0; MAX_INPUT_BYTES + 1], FUEL);
    assert!(matches!(error, Err(SandboxError::TooLarge { .. })));
    instance.call(&[0], FUEL).unwrap();
    instance.call(&[0], FUEL).unwrap();
    for input in [&[0][..], &[]] {
        assert_eq!(instance.call(input, FUEL), Err(SandboxError::OutOfMemory { limit }));
    }
}

#[test]
fn modules_that_expand_in_the_node_are_rejected() {
    let elements = format!("(elem func {})", "0 ".repeat(140_000));
    for (items, reason) in [
        (&*elements, "section other than code and data"),
        ("(type (func (result i32 i32)))", "multi-value"),
    ] {
        let error = Module::compile(ModuleKind::Flow, &guest(items, "")).expect_err(reason);
        assert!(error.to_string().contains(reason), "{reason}: {error}");
    }
}
