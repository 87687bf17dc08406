//! The test kit for Quorate applications. It needs no database, sockets or async runtime.
//!
//! [`TestLedger`] tests contracts, and [`MockNetwork`] tests flows. Both accept any
//! [`App`](quorate_flow::App), and name a [`party`] by its organisation. Like `assert!`, they report
//! a failed test by panicking.
//!
//! # Test a contract
//!
//! ```
//! use quorate_app_test::{TestLedger, party};
//! use quorate_example_iou::{ISSUE, Iou, IouApp, SETTLE};
//! use quorate_ledger::{Timestamp, UniqueId};
//!
//! let iou = Iou {
//!     id: UniqueId::from_bytes([1; 16]),
//!     borrower: party("Alice"),
//!     lender: party("Bob"),
//!     amount: 100,
//!     due: Timestamp::from_seconds(1_900_000_000),
//!     overdue: false,
//! };
//! let mut ledger = TestLedger::new(&IouApp);
//! ledger
//!     .transaction()
//!     .output("debt", &iou)
//!     .tweak(|tx| tx.command(ISSUE, ["Bob"]).fails_with("must sign"))
//!     .command(ISSUE, ["Alice", "Bob"])
//!     .verifies();
//! ledger.transaction().input("debt").command(SETTLE, ["Bob"]).verifies();
//! ledger.transaction().input("debt").command(SETTLE, ["Bob"]).fails_with("double spend");
//! ```
//!
//! # Test flows
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//!
//! use quorate_app_test::{MockNetwork, party};
//! use quorate_example_iou::{Iou, IouApp, Issue};
//!
//! let mut net = MockNetwork::new(Arc::new(IouApp), &["Alice", "Bob"]);
//! net.crash_at_every_commit();
//!
//! let week = Duration::from_secs(7 * 86_400);
//! let lender = party("Bob").name;
//! let due = net.now() + week;
//! let id = net.run("Alice", Issue { lender, amount: 100, due })?;
//! assert_eq!(net.node("Bob").states::<Iou>()[0].id, id);
//!
//! net.advance(2 * week);
//! assert!(net.node("Alice").states::<Iou>()[0].overdue);
//! # Ok::<(), quorate_flow::FlowError>(())
//! ```
//!
//! # Differences from a real network
//!
//! Transactions are verified by the node's own [verifier](quorate_ledger::verifier). The kit has
//! its own host, vault and notary, in memory, so a change to their behaviour in the node belongs
//! here too.
//!
//! - A native application runs without the sandbox of a package: its fuel, memory and names are not
//!   checked. [`load_package`] runs a built package with those checks.
//! - A node runs only its installed contracts. It fetches none from peers.
//! - A state that a schema cannot map fails the test. A real node stores it without a row.
//! - Notaries are non-validating.
//! - Coin selection never advises splitting change or merging dust, reserves no states for a
//!   waiting flow, and does not skip the states of retired contracts.
//! - Transactions that a failed flow leaves in flight stay so until the test runs
//!   [`RecoverFinality`](quorate_flow::standard::RecoverFinality).

#![warn(missing_docs)]
#![allow(clippy::panic)] // A panic is how a test fails.

mod contracts;
mod deliveries;
mod host;
mod keys;
mod ledger;
mod network;
mod node;
mod notary;
mod package;
mod parties;
mod staging;
mod store;
mod vault;

pub use ledger::{Checked, TestLedger, TestTransaction};
pub use network::{FlowHandle, MockNetwork, VaultBackup};
pub use node::MockNode;
pub use package::load_package;
pub use parties::{key, party};
pub use store::{FinishedFlow, NodeStatistics};
