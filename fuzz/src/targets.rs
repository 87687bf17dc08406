//! The list of targets. Each module describes its input.

mod amqp;
mod archive;
mod backup_manifest;
mod blocks;
mod broker;
mod certificates;
mod config_update;
mod console;
mod deliver;
mod doorman_reply;
mod dump;
mod fabric_envelope;
mod flow;
mod grpc;
mod hocon;
mod join_form;
mod key_file;
mod network_services;
mod notary_chain;
mod notary_history;
mod notary_records;
mod oidc;
mod package;
mod peer_queries;
mod raftpb;
mod transaction;
mod wal;
mod wasm;
mod witness;

/// A function that passes arbitrary bytes to decoders, and panics if one misbehaves.
pub struct Target {
    /// The name of the target's module, and of its directory in `seeds/`.
    pub name: &'static str,
    /// Runs one input. Returns `Some` if the decoder has accepted it.
    pub run: fn(&[u8]) -> Option<()>,
    /// Generates valid inputs, in addition to those in `seeds/`.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets, ordered by name.
pub static TARGETS: &[Target] = &[
    Target { name: "amqp", run: amqp::run, seeds: amqp::seeds },
    Target { name: "archive", run: archive::run, seeds: archive::seeds },
    Target { name: "backup_manifest", run: backup_manifest::run, seeds: backup_manifest::seeds },
    Target { name: "blocks", run: blocks::run, seeds: Vec::new },
    Target { name: "broker", run: broker::run, seeds: broker::seeds },
    Target { name: "certificates", run: certificates::run, seeds: Vec::new },
    Target { name: "config_update", run: config_update::run, seeds: Vec::new },
    Target { name: "console", run: console::run, seeds: console::seeds },
    Target { name: "deliver", run: deliver::run, seeds: deliver::seeds },
    Target { name: "doorman_reply", run: doorman_reply::run, seeds: doorman_reply::seeds },
    Target { name: "dump", run: dump::run, seeds: dump::seeds },
    Target { name: "fabric_envelope", run: fabric_envelope::run, seeds: Vec::new },
    Target { name: "flow", run: flow::run, seeds: flow::seeds },
    Target { name: "grpc", run: grpc::run, seeds: grpc::seeds },
    Target { name: "hocon", run: hocon::run, seeds: Vec::new },
    Target { name: "join_form", run: join_form::run, seeds: join_form::seeds },
    Target { name: "key_file", run: key_file::run, seeds: key_file::seeds },
    Target { name: "network_services", run: network_services::run, seeds: network_services::seeds },
    Target { name: "notary_chain", run: notary_chain::run, seeds: notary_chain::seeds },
    Target { name: "notary_history", run: notary_history::run, seeds: notary_history::seeds },
    Target { name: "notary_records", run: notary_records::run, seeds: notary_records::seeds },
    Target { name: "oidc", run: oidc::run, seeds: oidc::seeds },
    Target { name: "package", run: package::run, seeds: package::seeds },
    Target { name: "peer_queries", run: peer_queries::run, seeds: peer_queries::seeds },
    Target { name: "raftpb", run: raftpb::run, seeds: Vec::new },
    Target { name: "transaction", run: transaction::run, seeds: transaction::seeds },
    Target { name: "wal", run: wal::run, seeds: Vec::new },
    Target { name: "wasm", run: wasm::run, seeds: wasm::seeds },
    Target { name: "witness", run: witness::run, seeds: witness::seeds },
];
