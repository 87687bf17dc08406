//! The schema of `configtx.yaml`. Keys that Fabric knows but that have no effect here are accepted
//! and ignored. Keys that Fabric does not know are rejected as typos.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

/// The top level of `configtx.yaml`. Only the profiles are read, because the other sections just
/// define the anchors that the profiles use.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ConfigtxFile {
    #[serde(default)]
    pub(crate) profiles: BTreeMap<String, Profile>,
}

pub(crate) type Policies = BTreeMap<String, Policy>;

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Profile {
    pub(crate) consortium: Option<String>,
    pub(crate) application: Option<Application>,
    pub(crate) orderer: Option<Orderer>,
    pub(crate) consortiums: Option<BTreeMap<String, Consortium>>,
    pub(crate) capabilities: Option<BTreeMap<String, bool>>,
    pub(crate) policies: Option<Policies>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Policy {
    #[serde(rename = "Type", default)]
    pub(crate) kind: String,
    #[serde(default)]
    pub(crate) rule: String,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Consortium {
    pub(crate) organizations: Option<Vec<Organization>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Application {
    pub(crate) organizations: Option<Vec<Organization>>,
    pub(crate) capabilities: Option<BTreeMap<String, bool>>,
    #[serde(rename = "Resources", default)]
    _resources: Option<IgnoredAny>,
    pub(crate) policies: Option<Policies>,
    #[serde(rename = "ACLs")]
    pub(crate) acls: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Organization {
    #[serde(default)]
    pub(crate) name: String,
    #[serde(rename = "ID")]
    pub(crate) id: Option<String>,
    #[serde(rename = "MSPDir")]
    pub(crate) msp_dir: Option<String>,
    #[serde(rename = "MSPType")]
    pub(crate) msp_type: Option<String>,
    pub(crate) policies: Option<Policies>,
    pub(crate) anchor_peers: Option<Vec<AnchorPeer>>,
    pub(crate) orderer_endpoints: Option<Vec<String>>,
    #[serde(rename = "AdminPrincipal", default)]
    _admin_principal: Option<IgnoredAny>,
    #[serde(default)]
    pub(crate) skip_as_foreign: bool,
}

impl Organization {
    /// Creates a `configtx.yaml` organisation entry with only its name, MSP and policies set.
    pub(crate) fn new(name: &str, id: &str, msp_dir: &str, policies: Policies) -> Self {
        Self {
            name: name.to_owned(),
            id: Some(id.to_owned()),
            msp_dir: Some(msp_dir.to_owned()),
            policies: Some(policies),
            ..Self::default()
        }
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct AnchorPeer {
    #[serde(default)]
    pub(crate) host: String,
    #[serde(default)]
    pub(crate) port: i32,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Orderer {
    pub(crate) orderer_type: Option<String>,
    pub(crate) addresses: Option<Vec<String>>,
    pub(crate) batch_timeout: Option<ScalarText>,
    pub(crate) batch_size: Option<BatchSize>,
    #[serde(rename = "Kafka", default)]
    _kafka: Option<IgnoredAny>,
    pub(crate) etcd_raft: Option<EtcdRaft>,
    // Fabric 3 keys. They only apply to other orderer types and are ignored.
    #[serde(rename = "ConsenterMapping", default)]
    _consenter_mapping: Option<IgnoredAny>,
    #[serde(rename = "SmartBFT", default)]
    _smart_bft: Option<IgnoredAny>,
    pub(crate) organizations: Option<Vec<Organization>>,
    pub(crate) max_channels: Option<u64>,
    pub(crate) capabilities: Option<BTreeMap<String, bool>>,
    pub(crate) policies: Option<Policies>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct BatchSize {
    pub(crate) max_message_count: Option<u32>,
    pub(crate) absolute_max_bytes: Option<u32>,
    pub(crate) preferred_max_bytes: Option<u32>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct EtcdRaft {
    pub(crate) consenters: Option<Vec<Consenter>>,
    pub(crate) options: Option<RaftOptions>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Consenter {
    pub(crate) host: Option<String>,
    pub(crate) port: Option<u32>,
    #[serde(rename = "ClientTLSCert")]
    pub(crate) client_tls_cert: Option<String>,
    #[serde(rename = "ServerTLSCert")]
    pub(crate) server_tls_cert: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct RaftOptions {
    pub(crate) tick_interval: Option<ScalarText>,
    pub(crate) election_tick: Option<u32>,
    pub(crate) heartbeat_tick: Option<u32>,
    pub(crate) max_inflight_blocks: Option<u32>,
    pub(crate) snapshot_interval_size: Option<u32>,
}

/// A number or string as written in YAML, such as `10`, `64 KB` or `200ms`, not yet parsed.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub(crate) struct ScalarText(pub(crate) String);
