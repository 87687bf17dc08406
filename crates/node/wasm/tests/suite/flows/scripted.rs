//! A WebAssembly guest that returns a fixed list of outputs. The fuzz target and the node's tests use
//! it too.

use std::sync::Arc;

use quorate_app_test::{MockNetwork, key};
use quorate_flow::Grants;
use quorate_flow::abi::Description;
use quorate_wasm::{LoadError, Package, WasmApp};

/// The guest's only flow, for which it also has a responder.
pub(crate) const FLOW: &str = "evil.Flow";

/// Instructions for [`Script::at_end`] that make the last response, which is JSON, the result.
#[allow(dead_code, reason = "the fuzz target ignores results")]
pub(crate) const RETURN_RESPONSE: &str = "(i32.store (global.get $received) (i32.const 0))
    (i32.store16 offset=4 (global.get $received) (i32.const 0x0100))
    (call $output (i32.sub (global.get $received) (i32.const 4))
        (i32.add (local.get $length) (i32.const 4))) return";

/// The flow fails with the error of its first failed call, as Rust code that uses `?` does.
pub(crate) struct Script {
    pub(crate) description: Description,
    pub(crate) outputs: Vec<Vec<u8>>,
    /// The instructions that run after the last output. If they return, that output is repeated.
    pub(crate) at_end: &'static str,
    /// The instructions that run before each output.
    pub(crate) on_step: &'static str,
    /// The instructions that run for calls outside the flow, which then return `None`.
    pub(crate) on_query: &'static str,
}

impl Script {
    pub(crate) fn new(outputs: Vec<Vec<u8>>) -> Self {
        let description = Description {
            dependencies: Vec::new(),
            name: "evil".to_owned(),
            version: 1,
            flows: vec![(FLOW.to_owned(), true)],
            responders: vec![FLOW.to_owned()],
            side_effects: Vec::new(),
            schemas: "[]".to_owned(),
        };
        Self { description, outputs, at_end: "unreachable", on_step: "", on_query: "" }
    }

    pub(crate) fn load(&self) -> Result<Arc<WasmApp>, LoadError> {
        WasmApp::load(Arc::new(self.package())).map(Arc::new)
    }

    pub(crate) fn package(&self) -> Package {
        // The memory holds the description and the outputs, each after its length, and then the input.
        let mut data = borsh::to_vec(&borsh::to_vec(&self.description).unwrap()).unwrap();
        let first = data.len();
        data.extend(self.outputs.iter().flat_map(|it| borsh::to_vec(it).unwrap()));
        let end = data.len();
        // The zeros before the input encode the two empty lists with which a step starts.
        let input = data.len() + 8;
        let pages = data.len() / 65_536 + 2;
        let data = String::from_iter(data.iter().map(|byte| format!("\\{byte:02x}")));
        let at_end = self.at_end;
        let on_step = self.on_step;
        let on_query = self.on_query;
        let text = format!(
            r#"(module
            (import "quorate_v1" "input" (func $input (param i32)))
            (import "quorate_v1" "output" (func $output (param i32 i32)))
            (memory (export "memory") {pages})
            (data (i32.const 0) "{data}")
            (global $received i32 (i32.const {input}))
            (global $last (mut i32) (i32.const 0))
            (global $next (mut i32) (i32.const {first}))
            (func $emit (param $at i32)
              (call $output (i32.add (local.get $at) (i32.const 4)) (i32.load (local.get $at))))
            (func (export "quorate_v1_call") (param $length i32)
              (call $input (i32.const {input}))
              (if (i32.eqz (i32.load8_u (i32.const {input})))
                (then (call $emit (i32.const 0)) return))
              (if (i32.gt_u (i32.load8_u (i32.const {input})) (i32.const 2))
                (then {on_query}
                  ;; No rows for MapState, and None for any other query.
                  (call $output (i32.const {end}) (select (i32.const 4) (i32.const 1)
                    (i32.eq (i32.load8_u (i32.const {input})) (i32.const 9))))
                  return))
              ;; Turn Resume(Failed(error)) into a step with Finish(Err(error)).
              (if (i32.eq (i32.load16_u (i32.const {input})) (i32.const 0x0102))
                (then
                  (i32.store16 (i32.const {input}) (i32.const 0))
                  (call $output (i32.const {end}) (i32.add (local.get $length) (i32.const 8)))
                  return))
              {on_step}
              (if (i32.eq (global.get $next) (i32.const {end}))
                (then {at_end})
                (else
                  (global.set $last (global.get $next))
                  (global.set $next (i32.add (global.get $next)
                    (i32.add (i32.load (global.get $next)) (i32.const 4))))))
              (call $emit (global.get $last))))"#
        );
        let module = wat::parse_str(text).unwrap();
        let version = self.description.version;
        Package::new("evil", version, None, module, &key("Vendor")).unwrap()
    }
}

/// Returns the grants that let the guest do anything with cash.
pub(crate) fn all_grants() -> Grants {
    let sign = ["cash".to_owned()].into();
    Grants { sign, sign_tear_offs: true, attachments: true, fresh_keys: true, ..Grants::default() }
}

pub(crate) fn grant(network: &mut MockNetwork, node: &str, grants: Grants) {
    network.grant(node, "evil", grants);
}

/// Runs a flow with arbitrary outputs, replaying it after each commit. Panics if the node's side of
/// the flow panics or is not deterministic.
pub(crate) fn run_outputs(outputs: &[Vec<u8>]) {
    let mut script = Script::new(outputs.to_vec());
    // A responder with the same script could start responders for ever.
    script.description.responders.clear();
    let mut network = MockNetwork::new(script.load().unwrap(), &["Alice", "Bob"]);
    grant(&mut network, "Alice", all_grants());
    network.crash_at_every_commit();
    let flow = network.start_by_name("Alice", FLOW, serde_json::Value::Null);
    network.run_until_idle();
    if let Some(reason) = network.view(&flow).and_then(|view| view.hospital_reason) {
        let mut texts = outputs.iter().map(|it| String::from_utf8_lossy(it));
        assert!(texts.any(|it| it.contains("NeedsOperator")), "{reason}");
    }
}
