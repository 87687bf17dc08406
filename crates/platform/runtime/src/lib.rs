//! Process infrastructure for long-running services. This crate contains no ledger logic.
//!
//! * [`tasks`]: task ownership, graceful shutdown and failure reporting. Server code spawns tasks
//!   only through this module.
//! * [`clock`] and [`entropy`]: injectable time and randomness, so that tests can control them.
//! * [`hocon`] and [`config`]: parsing `node.conf` into values with source locations, and decoding
//!   them into typed options with all errors reported at once.
//! * [`telemetry`]: logging to the console and to files, with levels that can be changed at run
//!   time.
//! * [`metrics`]: the Prometheus registry behind `/metrics`.
//! * [`listener`] and [`backoff`]: the accept loop of every server, and the delay between retries.
//! * [`net`] and [`proxy`]: addresses, outgoing connections and HTTP proxies.
//! * [`http`] and [`operations`]: a small HTTP server with resource limits, and the operations
//!   endpoint built on it.
//! * [`http_client`]: requests to other services, with limits on time and size.
//! * [`go_json`]: JSON responses that match Fabric's byte for byte.
//! * [`traces`]: export of OpenTelemetry spans.
//! * [`simulation`]: the interface through which a simulator replaces the operating system.
//! * [`reload`]: following files that another program replaces.
//! * [`throttle`]: pauses that leave time to other work.
//! * [`host`]: the host name.
//! * [`in_use`]: waiting at startup for the ports and locks of a process that was just killed.
//!
//! The console log, on standard error, is the only output of this crate to the terminal.
//!
//! This crate does not read environment variables or command-line arguments. The binary passes both
//! in. The exceptions are the OTLP library, which reads extra request headers from the environment,
//! the HTTP client library, which reads proxies and the location of the system's roots, and
//! [`proxy`]. Start reading at [`Tasks`].

pub mod backoff;
pub mod clock;
pub mod config;
pub mod entropy;
pub mod go_json;
mod health;
pub mod hocon;
pub mod host;
pub mod http;
pub mod http_client;
pub mod in_use;
pub mod listener;
pub mod metrics;
pub mod net;
pub mod operations;
pub mod proxy;
pub mod reload;
pub mod simulation;
pub mod tasks;
pub mod telemetry;
pub mod throttle;
pub mod traces;

pub use backoff::Backoff;
pub use clock::{Clock, ManualClock};
pub use config::Secret;
pub use entropy::Entropy;
pub use metrics::Metrics;
pub use tasks::{Shutdown, ShutdownReason, Tasks};
pub use traces::Traces;
