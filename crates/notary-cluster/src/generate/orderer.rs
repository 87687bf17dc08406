//! The channel's genesis block and the orderers' directories.

use std::path::Path;

use prost::Message as _;
use quorate_fabric::envelope::ChannelId;
use quorate_notary::cluster::MAX_RECORD_BYTES;
use quorate_orderer_admin::deliver_client::NONCE_BYTES;
use quorate_orderer_admin::genesis::{DiskFiles, Profile};
use quorate_runtime::{Clock, Entropy};

use super::credentials::{Credentials, Organisation};
use super::files::{read, write_public};
use super::{
    CHANNEL, GenerateError, Machine, ORDERER_MSP, Result, WORKER_MSP, private_interface,
    public_interface,
};

/// The size limit of an envelope: a record, and room for the headers and the signature.
const MAX_ENVELOPE_BYTES: usize = MAX_RECORD_BYTES + 1024 * 1024;

/// Writes `configtx.yaml` into the admin directory, and returns the encoded genesis block.
pub(super) fn genesis_block(admin: &Path, machines: &[Machine]) -> Result<Vec<u8>> {
    let configtx = configtx(machines);
    write_public(&admin.join("configtx.yaml"), configtx.as_bytes())?;
    let channel = ChannelId::new(CHANNEL).expect("the channel's name is valid");
    let block = Profile::from_yaml(&configtx, "Notary").and_then(|profile| {
        profile.genesis_block(
            &channel,
            &DiskFiles(admin.to_owned()),
            Clock::system().now_seconds(),
            &Entropy::system().bytes::<NONCE_BYTES>(),
        )
    });
    let block = block.map_err(|error| GenerateError::Genesis(Box::new(error)))?;
    Ok(block.encode_to_vec())
}

fn configtx(machines: &[Machine]) -> String {
    let mut consenters = String::new();
    let mut endpoints = Vec::new();
    for (number, machine) in (1..).zip(machines) {
        let host = quorate_runtime::net::bracketed(&machine.host);
        let port = machine.orderer_port;
        let certificate = format!("{}/tls/server.crt", Organisation::Orderers.member(number));
        consenters += &format!(
            r#"
          - Host: "{host}"
            Port: {port}
            ClientTLSCert: {certificate}
            ServerTLSCert: {certificate}"#
        );
        endpoints.push(format!("\"{}\"", machine.orderer_address()));
    }
    let endpoints = endpoints.join(", ");
    let orderers = Organisation::Orderers.directory();
    let workers = Organisation::Workers.directory();
    format!(
        r#"# The source of genesis.block. Changing this file has no effect on the channel.
Profiles:
  Notary:
    Capabilities: {{V2_0: true}}
    Policies:
      Readers: {{Type: ImplicitMeta, Rule: ANY Readers}}
      Writers: {{Type: ImplicitMeta, Rule: ANY Writers}}
      Admins: {{Type: ImplicitMeta, Rule: MAJORITY Admins}}
    Orderer:
      OrdererType: etcdraft
      Addresses: []
      # A record is already a batch, so each one gets a block at once.
      BatchSize:
        MaxMessageCount: 1
        AbsoluteMaxBytes: {MAX_ENVELOPE_BYTES}
        PreferredMaxBytes: {MAX_ENVELOPE_BYTES}
      EtcdRaft:
        # The election timeout is 1 s, the shortest that is recommended. Short ticks make it
        # unlikely that two followers start an election at the same time.
        Options: {{TickInterval: 25ms, ElectionTick: 40, HeartbeatTick: 4, MaxInflightBlocks: 16}}
        Consenters:{consenters}
      Capabilities: {{V2_0: true}}
      Policies:
        Readers: {{Type: ImplicitMeta, Rule: ANY Readers}}
        Writers: {{Type: ImplicitMeta, Rule: ANY Writers}}
        Admins: {{Type: ImplicitMeta, Rule: MAJORITY Admins}}
        BlockValidation: {{Type: Signature, Rule: "OR('{ORDERER_MSP}.orderer')"}}
      Organizations:
        # Orderers replicate blocks, and they and their administrator submit configuration updates.
        - Name: {ORDERER_MSP}
          ID: {ORDERER_MSP}
          MSPDir: {orderers}/msp
          OrdererEndpoints: [{endpoints}]
          Policies:
            Readers: {{Type: Signature, Rule: "OR('{ORDERER_MSP}.member')"}}
            Writers: {{Type: Signature, Rule: "OR('{ORDERER_MSP}.member')"}}
            Admins: {{Type: Signature, Rule: "OR('{ORDERER_MSP}.admin')"}}
    Application:
      Capabilities: {{V2_0: true}}
      Policies:
        Readers: {{Type: ImplicitMeta, Rule: ANY Readers}}
        Writers: {{Type: ImplicitMeta, Rule: ANY Writers}}
        Admins: {{Type: ImplicitMeta, Rule: MAJORITY Admins}}
      Organizations:
        - Name: {WORKER_MSP}
          ID: {WORKER_MSP}
          MSPDir: {workers}/msp
          Policies:
            Readers: {{Type: Signature, Rule: "OR('{WORKER_MSP}.peer')"}}
            Writers: {{Type: Signature, Rule: "OR('{WORKER_MSP}.peer')"}}
            Admins: {{Type: Signature, Rule: "OR('{WORKER_MSP}.admin')"}}
"#
    )
}

/// Fills the directory of orderer `number`. It gets no block, so that a redeployed copy cannot
/// start the channel again.
pub(super) fn write(
    directory: &Path,
    number: u32,
    machine: &Machine,
    credentials: &Credentials,
) -> Result<()> {
    credentials.install(Organisation::Orderers, number, directory, "server")?;
    let workers_ca = read(&credentials.tls_ca(Organisation::Workers))?;
    write_public(&directory.join("tls/workers-ca.crt"), &workers_ca)?;
    let configuration = configuration(machine);
    write_public(&directory.join("orderer.yaml"), configuration.as_bytes())
}

fn configuration(machine: &Machine) -> String {
    let public = public_interface(&machine.host);
    let private = private_interface(&machine.host);
    let Machine { orderer_port, orderer_admin_port, orderer_operations_port, .. } = machine;
    format!(
        "General:
  ListenAddress: '{public}'
  ListenPort: {orderer_port}
  BootstrapMethod: none
  LocalMSPID: {ORDERER_MSP}
  LocalMSPDir: msp
  TLS:
    Enabled: true
    Certificate: tls/server.crt
    PrivateKey: tls/server.key
    RootCAs: [tls/ca.crt]
    ClientAuthRequired: true
    ClientRootCAs: [tls/ca.crt, tls/workers-ca.crt]
  Cluster:
    ClientCertificate: tls/server.crt
    ClientPrivateKey: tls/server.key
    RootCAs: [tls/ca.crt]
    # A follower waits this long for a frozen leader to accept a forwarded record.
    RPCTimeout: 1s
FileLedger:
  Location: data/ledger
Consensus:
  WALDir: data/wal
  SnapDir: data/snapshots
ChannelParticipation:
  Enabled: true
Admin:
  ListenAddress: '{public}:{orderer_admin_port}'
  TLS:
    Enabled: true
    Certificate: tls/server.crt
    PrivateKey: tls/server.key
    ClientAuthRequired: true
    ClientRootCAs: [tls/ca.crt]
Operations:
  ListenAddress: '{private}:{orderer_operations_port}'
Metrics:
  Provider: prometheus
"
    )
}
