//! One list of valid and invalid transactions, and the kit's verdicts on them.
//!
//! The tests of `quorate-node` include this module too, and require the same verdicts from a real
//! node. Add a case to `cases` for every new rule of the verifier.

mod app;
mod cases;

use quorate_app_test::{MockNetwork, TestLedger, party};
use quorate_ledger::TransactionState;
use quorate_ledger::network::NetworkParameters;

pub(crate) use self::app::apps;
use self::app::{OtherApp, TokenApp, VALID};
use self::cases::Case;
pub(crate) use self::cases::{Cases, MAX_TRANSACTION_SIZE, Parties, contract_policy};

/// The organisation of the mock node that verifies the cases.
pub(crate) const MOCK_NODE: &str = "Verifier";

/// Returns a mock node's verdict on each case. Panics unless each is the expected one, and the
/// ledger DSL agrees with it.
pub(crate) fn kit_verdicts(list: &Cases, parameters: NetworkParameters) -> Vec<String> {
    let mut net = MockNetwork::empty();
    net.add_node(MOCK_NODE, apps());
    net.edit_network_parameters(|current| *current = parameters);
    for flow in &list.stored {
        net.run(MOCK_NODE, flow.clone()).unwrap();
    }
    let mut verdicts = Vec::new();
    let mut unexpected = Vec::new();
    for case in &list.cases {
        let verdict = net.run(MOCK_NODE, case.flow.clone()).unwrap();
        let is_expected = match case.expected.as_str() {
            VALID => verdict == VALID,
            reason => verdict.contains(reason),
        };
        if !is_expected {
            unexpected
                .push(format!("{}: expected {:?}, got {verdict:?}", case.name, case.expected));
        } else if case.fits_dsl {
            assert_dsl_agrees(case, &verdict);
        }
        verdicts.push(verdict);
    }
    assert!(unexpected.is_empty(), "{unexpected:#?}");
    verdicts
}

fn assert_dsl_agrees(case: &Case, verdict: &str) {
    let mut ledger = TestLedger::new(&TokenApp);
    ledger.install(&OtherApp);
    let wire = case.flow.transaction.wire();
    let mut transaction = ledger.transaction();
    for (index, output) in wire.outputs().iter().enumerate() {
        let output = TransactionState { notary: party("Notary"), ..output.clone() };
        transaction = transaction.raw_output(&index.to_string(), output);
    }
    for command in wire.commands() {
        transaction = transaction.raw_command(command.clone());
    }
    match verdict.rsplit_once(" (transaction ") {
        Some((reason, _)) => transaction.fails_with(reason),
        None => transaction.verifies(),
    };
}
