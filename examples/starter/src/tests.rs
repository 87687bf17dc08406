//! Tests the contract on an in-memory ledger, and the flows on a mock network.

use std::sync::Arc;

use quorate_app_test::{MockNetwork, TestLedger, party};
use quorate_ledger::{TimeWindow, Timestamp, UniqueId};

use crate::Application;
use crate::contract::{KEEP, MAKE, Promise};
use crate::flows::{Keep, Make};

#[test]
fn contract_requires_a_time_window_and_signatures() {
    let promise = Promise {
        id: UniqueId::from_bytes([1; 16]),
        maker: party("Alice"),
        receiver: party("Bob"),
        text: "dinner".to_owned(),
        due: Timestamp::from_seconds(2_000_000_000),
    };
    let mut ledger = TestLedger::new(&Application);
    ledger
        .transaction()
        .output("dinner", &promise)
        .tweak(|tx| tx.command(MAKE, ["Alice", "Bob"]).fails_with("is due"))
        .time_window(TimeWindow::until_time(promise.due))
        .tweak(|tx| tx.command(MAKE, ["Alice"]).fails_with("must sign"))
        .command(MAKE, ["Alice", "Bob"])
        .verifies();
    ledger
        .transaction()
        .input("dinner")
        .tweak(|tx| tx.command(KEEP, ["Alice"]).fails_with("receiver must sign"))
        .command(KEEP, ["Bob"])
        .verifies();
}

#[test]
fn promise_is_made_and_kept_despite_crashes() {
    let mut network = MockNetwork::new(Arc::new(Application), &["Alice", "Bob"]);
    network.crash_at_every_commit();

    let make = Make { receiver: party("Bob").name, text: "dinner".to_owned() };
    let id = network.run("Alice", make).unwrap().id;
    assert_eq!(network.node("Bob").states::<Promise>()[0].text, "dinner");

    let refusal = network.run("Alice", Keep { id }).unwrap_err();
    assert!(refusal.to_string().contains("only the receiver"));

    network.run("Bob", Keep { id }).unwrap();
    assert_eq!(network.node("Alice").states::<Promise>(), []);
}
