//! Generates what a local cluster needs before it starts: keys, certificates, `configtx.yaml` and
//! genesis blocks. Organisation and host names match those in the test fixtures recorded from
//! Fabric, so that an orderer can run with either set of keys.

use std::fs;
use std::path::Path;

use anyhow::Result;
use prost::Message as _;
use quorate_fabric::envelope::ChannelId;
use quorate_orderer_admin::crypto_material;
use quorate_orderer_admin::genesis::{DiskFiles, Profile};
use quorate_runtime::{Clock, Entropy};
use time::OffsetDateTime;

use super::orderer::{LocalOrderer, ORDERER_MSP};

/// The Raft and batch settings of a channel.
#[derive(Debug, Clone, Copy)]
pub struct ChannelSpec {
    /// The duration of one Raft tick (`TickInterval`), in milliseconds.
    pub tick: u64,
    /// The Raft election timeout (`ElectionTick`), in ticks.
    pub election_tick: u64,
    /// The number of bytes that a channel orders between two Raft snapshots.
    pub snapshot_bytes: u64,
    /// How long the block cutter waits before it cuts a partial block, in milliseconds.
    pub batch_timeout: u64,
    /// Maximum number of messages per block.
    pub max_message_count: u32,
    /// Maximum size of a message that the channel accepts (`AbsoluteMaxBytes`), in bytes.
    pub absolute_max_bytes: u32,
    /// The block size, in bytes, above which the block cutter cuts a block.
    pub preferred_max_bytes: u32,
}

impl ChannelSpec {
    /// Returns Fabric's default Raft settings and size limits, with the given batching.
    pub(crate) fn with_batching(max_message_count: u32, batch_timeout: u64) -> Self {
        Self {
            tick: 500,
            election_tick: 10,
            snapshot_bytes: 16 << 20,
            batch_timeout,
            max_message_count,
            absolute_max_bytes: 10 << 20,
            preferred_max_bytes: 2 << 20,
        }
    }
}

/// Writes keys and certificates for `count` orderers and for `Org1` into `root/crypto`.
pub fn generate_crypto(root: &Path, count: usize) -> Result<()> {
    let material = crypto_material::generate(&crypto_config(count, 1), OffsetDateTime::now_utc())?;
    material.write(&root.join("crypto"))?;
    Ok(())
}

/// Builds the genesis block of `channel` from the profile that [`write_configtx`] wrote.
pub fn genesis_block(root: &Path, channel: &str) -> Result<Vec<u8>> {
    let configtx = fs::read_to_string(root.join("configtx.yaml"))?;
    let block = Profile::from_yaml(&configtx, "Local")?.genesis_block(
        &ChannelId::new(channel)?,
        &DiskFiles(root.to_owned()),
        Clock::system().now_seconds(),
        &Entropy::system().bytes::<24>(),
    )?;
    Ok(block.encode_to_vec())
}

pub(super) fn crypto_config(count: usize, users: usize) -> String {
    let hosts: String = (0..count)
        .map(|index| {
            format!("      - {{ Hostname: orderer{index}, SANS: [localhost, 127.0.0.1] }}\n")
        })
        .collect();
    format!(
        "OrdererOrgs:
  - Name: OrdererOrg
    Domain: orderer.test
    EnableNodeOUs: true
    Specs:
{hosts}PeerOrgs:
  - Name: Org1
    Domain: org1.test
    EnableNodeOUs: true
    Template: {{ Count: 0 }}
    Users: {{ Count: {users} }}
"
    )
}

/// Writes `configtx.yaml` into `root`, with one profile named `Local`.
pub fn write_configtx(root: &Path, members: &[&LocalOrderer], spec: &ChannelSpec) -> Result<()> {
    let consenters: String = members
        .iter()
        .map(|orderer| {
            format!(
                "        - Host: 127.0.0.1
          Port: {}
          ClientTLSCert: {tls}
          ServerTLSCert: {tls}\n",
                orderer.advertised_port,
                tls = orderer.tls("server.crt").display()
            )
        })
        .collect();
    let endpoints: String = members
        .iter()
        .map(|orderer| format!("          - 127.0.0.1:{}\n", orderer.advertised_port))
        .collect();
    let ChannelSpec {
        tick,
        election_tick,
        snapshot_bytes,
        batch_timeout,
        max_message_count,
        absolute_max_bytes,
        preferred_max_bytes,
    } = spec;
    let organisation = |msp: &str| {
        let [member, admin] = ["member", "admin"]
            .map(|role| format!("{{Type: Signature, Rule: \"OR('{msp}.{role}')\"}}"));
        format!("{{Readers: {member}, Writers: {member}, Admins: {admin}, Endorsement: {member}}}")
    };
    let implicit = "Readers: {Type: ImplicitMeta, Rule: ANY Readers}, \
                    Writers: {Type: ImplicitMeta, Rule: ANY Writers}, \
                    Admins: {Type: ImplicitMeta, Rule: MAJORITY Admins}";
    let text = format!(
        "Profiles:
  Local:
    Policies: {{{implicit}}}
    Capabilities: {{V2_0: true}}
    Orderer:
      OrdererType: etcdraft
      BatchTimeout: {batch_timeout}ms
      BatchSize:
        MaxMessageCount: {max_message_count}
        AbsoluteMaxBytes: {absolute_max_bytes}
        PreferredMaxBytes: {preferred_max_bytes}
      EtcdRaft:
        Consenters:
{consenters}        Options: {{TickInterval: {tick}ms, ElectionTick: {election_tick}, \
          HeartbeatTick: 1, MaxInflightBlocks: 5, SnapshotIntervalSize: {snapshot_bytes}}}
      Policies: {{{implicit}, BlockValidation: {{Type: ImplicitMeta, Rule: ANY Writers}}}}
      Capabilities: {{V2_0: true}}
      Organizations:
      - Name: OrdererOrg
        ID: {ORDERER_MSP}
        MSPDir: crypto/ordererOrganizations/orderer.test/msp
        Policies: {orderers}
        OrdererEndpoints:
{endpoints}    Application:
      Capabilities: {{V2_0: true}}
      Policies: {{{implicit}, Endorsement: {{Type: ImplicitMeta, Rule: MAJORITY Endorsement}}, \
        LifecycleEndorsement: {{Type: ImplicitMeta, Rule: MAJORITY Endorsement}}}}
      Organizations:
      - Name: Org1
        ID: Org1MSP
        MSPDir: crypto/peerOrganizations/org1.test/msp
        Policies: {peers}
",
        orderers = organisation(ORDERER_MSP),
        peers = organisation("Org1MSP"),
    );
    Ok(fs::write(root.join("configtx.yaml"), text)?)
}
