//! Shows that the linearizability checker accepts legal histories and rejects planted violations.

use std::sync::Arc;

use quorate_identity::SecureHash;
use quorate_ledger::{ConsumingTx, TimeWindow, Timestamp, TxId};
use rstest::rstest;

use crate::history::{Decision, Moment, Operation, Request, check};
use crate::support::state;

fn id(name: &str) -> TxId {
    TxId::new(SecureHash::sha256(name.as_bytes()))
}

/// Returns one of the transactions that the histories use.
fn request(name: &str) -> Request {
    let (inputs, references, window): (&[&str], &[&str], _) = match name {
        "spend_x" | "spend_x_too" => (&["x"], &[], None),
        "spend_y" => (&["y"], &[], None),
        "spend_xy" => (&["x", "y"], &[], None),
        "x_reads_y" => (&["x"], &["y"], None),
        "y_reads_x" => (&["y"], &["x"], None),
        "from_10_to_20" => (&[], &[], Some([10, 20].map(Timestamp::from_seconds))),
        _ => panic!("unknown transaction {name}"),
    };
    Request {
        tx: id(name),
        inputs: inputs.iter().map(|name| state(name)).collect(),
        references: references.iter().map(|name| state(name)).collect(),
        window: window.map(|[from, until]| TimeWindow::between(from, until).unwrap()),
    }
}

/// Parses `TRANSACTION CALL`, whose outcome is unknown, or `TRANSACTION CALL RETURN DECISION`.
/// Times are in seconds. `STATE=TRANSACTION` is a conflict on an input.
fn operation(text: &str) -> Operation {
    let words: Vec<&str> = text.split_whitespace().collect();
    let moment = |word: &str| Moment {
        order: word.parse().unwrap(),
        time: Timestamp::from_seconds(word.parse().unwrap()),
    };
    let decision = |word: &str| match (word, word.split_once('=')) {
        ("signed", _) => Decision::Signed,
        ("outside", _) => Decision::OutsideTimeWindow,
        (_, conflict) => {
            let (input, consumer) = conflict.unwrap();
            Decision::Conflict([(state(input), ConsumingTx::new(id(consumer), false))].into())
        }
    };
    Operation {
        worker: 0,
        request: Arc::new(request(words[0])),
        called: moment(words[1]),
        returned: words.get(2).map(|end| (moment(end), decision(words[3]))),
    }
}

fn is_linearizable(history: &str) -> bool {
    check(&history.split(',').map(operation).collect::<Vec<_>>()).is_ok()
}

#[test]
fn accepts_legal_histories() {
    for history in [
        "spend_x 1 4 x=spend_x_too, spend_x_too 2 3 signed",
        "spend_x 1 2 signed, spend_x 3 4 signed, spend_y 5 6 signed",
        "x_reads_y 1 2 signed, spend_y 3 4 signed, x_reads_y 5 6 signed",
        // An unknown outcome takes effect at once, later, or never.
        "spend_x 1, spend_x_too 2 3 x=spend_x",
        "spend_x 1, y_reads_x 2 3 signed, spend_x_too 4 5 x=spend_x",
        "spend_x 1, spend_x_too 2 3 signed",
        "from_10_to_20 1 2 outside, from_10_to_20 12 13 signed, from_10_to_20 30 31 signed",
        "from_10_to_20 12, from_10_to_20 30 31 signed",
        "from_10_to_20 12 30 outside",
    ] {
        assert!(is_linearizable(history), "{history}");
    }
}

/// A search over the orders of the requests would not finish.
#[test]
fn many_overlapping_requests_are_checked() {
    let requests =
        "spend_x 1, spend_y 1, spend_x 1 9 signed, spend_x_too 1 9 x=spend_x,".repeat(50);
    assert!(is_linearizable(&format!("{requests} spend_y 10 11 signed")));
    assert!(!is_linearizable(&format!("{requests} spend_xy 10 11 signed")));
}

#[rstest]
#[case::double_spend("spend_x 1 4 signed, spend_x_too 2 3 signed")]
#[case::double_spend_of_second_input("spend_x 1, spend_y 2 3 signed, spend_xy 4 5 signed")]
#[case::write_skew("x_reads_y 1 4 signed, y_reads_x 2 3 signed")]
#[case::stale_reference("spend_y 1 2 signed, x_reads_y 3 4 signed")]
#[case::refused_repeat("spend_x 1 2 signed, spend_x_too 3, spend_x 4 5 x=spend_x_too")]
#[case::conflict_before_call("spend_x_too 1 2 x=spend_x, spend_x 3 4 signed")]
#[case::incomplete_conflict("spend_x 1 2 signed, spend_y 3 4 signed, spend_xy 5 6 x=spend_x")]
#[case::lost_commit("spend_x 1, spend_x_too 2 3 x=spend_x, spend_x_too 4 5 signed")]
#[case::signed_early("from_10_to_20 1 2 signed")]
#[case::signed_late("from_10_to_20 22 23 signed")]
#[case::refused_in_window("from_10_to_20 12 13 outside")]
#[case::signed_after_expiry(
    "from_10_to_20 12, from_10_to_20 30 31 outside, from_10_to_20 32 33 signed"
)]
fn rejects_violation(#[case] history: &str) {
    assert!(!is_linearizable(history));
}
