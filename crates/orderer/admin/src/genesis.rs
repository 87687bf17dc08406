//! Creates the genesis block of a channel from a profile in `configtx.yaml`.
//!
//! The file format is that of Fabric's `configtxgen`, and the block has the same groups, values,
//! policies and versions as that tool's. Start with [`Profile::from_yaml`], then call
//! [`Profile::genesis_block`]. [`quorate_fabric::config`], not this module, checks whether
//! an orderer would accept the configuration.

mod rule;
pub(crate) mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use prost_types::Timestamp;
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::config::{BFT, BFT_UNSUPPORTED, ETCDRAFT};
use quorate_fabric::envelope::{ChannelId, RawEnvelope, tx_id};
use quorate_fabric::msp::{MspDirError, msp_config_from_dir, msp_dir_warnings};
use quorate_fabric::proto::common::{
    self, Block, ConfigGroup, ConfigPolicy, ConfigValue, HeaderType, policy::PolicyType,
};
use quorate_fabric::proto::{etcdraft, msp, orderer, protos};
use quorate_fabric::wire;
use quorate_fabric::yaml::Dialect;
use quorate_fabric::{BlockNumber, block};

use self::yaml::{Application, Consenter, Orderer, Organization, Policies, ScalarText};

type Result<T, E = GenesisError> = std::result::Result<T, E>;

/// The `mod_policy` of nearly all channel configuration elements, which lets them be changed by the
/// `Admins` policy of their own group.
pub(crate) const ADMINS: &str = "Admins";
/// The policy that must authorise changes to configuration elements that affect the whole ordering
/// service (their `mod_policy`).
pub(crate) const ORDERER_ADMINS: &str = "/Channel/Orderer/Admins";
/// The policies that every configuration group must define.
const REQUIRED_POLICIES: [&str; 3] = [ADMINS, "Readers", "Writers"];
/// The name of the policy that block signatures must satisfy.
const BLOCK_VALIDATION: &str = "BlockValidation";

/// The reason why a genesis block cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum GenesisError {
    /// `configtx.yaml` is not valid YAML, or contains an unexpected key or value.
    #[error("cannot read configtx.yaml: {0}")]
    Yaml(quorate_fabric::yaml::YamlError),
    /// `configtx.yaml` has no profile with the requested name.
    #[error("could not find profile: {name}; available profiles: {}", known.join(", "))]
    NoProfile {
        /// The requested profile name.
        name: String,
        /// The names of the profiles in the file.
        known: Vec<String>,
    },
    /// A setting in the `configtx.yaml` profile is missing or has an invalid value.
    #[error("{section}: {problem}")]
    Setting {
        /// The profile section that contains the invalid setting.
        section: String,
        /// A description of the problem and of how to fix it.
        problem: String,
    },
    /// An organisation's MSP directory cannot be loaded.
    #[error("error loading MSP configuration for org {organization} from {}", dir.display())]
    Msp {
        /// The name of the organisation.
        organization: String,
        /// The MSP directory, as written in the profile.
        dir: PathBuf,
        /// The reason why the MSP directory cannot be loaded.
        #[source]
        source: Box<MspDirError>,
    },
    /// A consenter's certificate cannot be read.
    #[error("cannot load the certificate of consenter {consenter} from {}", path.display())]
    Certificate {
        /// The consenter's address, as `host:port`.
        consenter: String,
        /// The path of the certificate file, as written in the profile.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
}

pub(crate) fn setting_error(
    section: impl Into<String>,
    problem: impl Into<String>,
) -> GenesisError {
    GenesisError::Setting { section: section.into(), problem: problem.into() }
}

/// Loads the MSP directories and certificate files that a `configtx.yaml` profile refers to.
pub trait ProfileFiles {
    /// Loads the MSP definition from an MSP directory.
    ///
    /// # Errors
    /// Returns an error if a file in the directory is missing or invalid.
    fn msp(&self, dir: &Path, msp_id: &str) -> Result<msp::MspConfig, MspDirError>;

    /// Returns the content of a certificate file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read.
    fn certificate(&self, path: &Path) -> std::io::Result<Vec<u8>>;
}

/// Loads a profile's files from disk. Relative paths are resolved against the wrapped directory,
/// which is the one that contains `configtx.yaml`. Files that contain a private key are rejected.
#[derive(Debug, Clone)]
pub struct DiskFiles(pub PathBuf);

impl ProfileFiles for DiskFiles {
    fn msp(&self, dir: &Path, msp_id: &str) -> Result<msp::MspConfig, MspDirError> {
        let path = self.0.join(dir);
        let definition = msp_config_from_dir(&path, msp_id)?;
        match check_no_private_key(&definition.config) {
            Ok(()) => Ok(definition),
            Err(source) => Err(MspDirError::Read { description: "the certificates", path, source }),
        }
    }

    fn certificate(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        let pem = std::fs::read(self.0.join(path))?;
        check_no_private_key(&pem)?;
        Ok(pem)
    }
}

/// Rejects PEM data that contains a private key. Files are copied verbatim into the channel
/// configuration, where all members can read them permanently, and some files hold a certificate
/// together with its key.
fn check_no_private_key(pem: &[u8]) -> std::io::Result<()> {
    const KEY: &[u8] = b"PRIVATE KEY-----";
    if pem.windows(KEY.len()).any(|part| part == KEY) {
        return Err(std::io::Error::other(
            "the file contains a private key, which all channel members would be able to \
             read; put the certificate in a separate file",
        ));
    }
    Ok(())
}

/// A named entry under `Profiles` in `configtx.yaml`, which defines a channel's first
/// configuration.
#[derive(Debug, Clone)]
pub struct Profile {
    settings: yaml::Profile,
    warnings: Vec<String>,
}

impl Profile {
    /// Parses the text of a `configtx.yaml`, resolving anchors and merge keys, and returns the
    /// profile called `name`.
    ///
    /// # Errors
    /// Returns [`GenesisError::Yaml`], with the line, if the text is invalid. Returns
    /// [`GenesisError::NoProfile`], with the available names, if the profile does not exist.
    pub fn from_yaml(configtx: &str, name: &str) -> Result<Self> {
        Self::from_yaml_and_environment(configtx, name, &|_| None)
    }

    /// Like [`Profile::from_yaml`], but variables such as
    /// `CONFIGTX_PROFILES_P_ORDERER_BATCHTIMEOUT` override the keys of the file. `variable` returns
    /// the value of an environment variable.
    ///
    /// # Errors
    /// As [`Profile::from_yaml`].
    pub fn from_yaml_and_environment(
        configtx: &str,
        name: &str,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self> {
        let (mut file, mut warnings): (yaml::ConfigtxFile, _) =
            quorate_fabric::yaml::parse(configtx, Dialect::Configtx(variable))
                .map_err(GenesisError::Yaml)?;
        let Some(mut settings) = file.profiles.remove(name) else {
            return Err(GenesisError::NoProfile {
                name: name.to_owned(),
                known: file.profiles.into_keys().collect(),
            });
        };
        if let Some(orderer) = &mut settings.orderer
            && let Some(ScalarText(timeout)) = &mut orderer.batch_timeout
            && timeout.parse::<f64>().is_ok_and(f64::is_normal)
        {
            timeout.push_str("ns");
            warnings.push(format!("BatchTimeout has no unit and is read as {timeout}"));
        }
        Ok(Self { settings, warnings })
    }

    /// Returns warnings about doubtful YAML in `configtx.yaml` and the profile's MSP directories.
    #[must_use]
    pub fn warnings(&self, files: &DiskFiles) -> Vec<String> {
        let profile = &self.settings;
        let orderer = profile.orderer.iter().map(|group| &group.organizations);
        let application = profile.application.iter().map(|group| &group.organizations);
        let consortiums =
            profile.consortiums.iter().flatten().map(|(_, group)| &group.organizations);
        let all = orderer.chain(application).chain(consortiums).flatten().flatten();
        let dirs: BTreeSet<_> = all.filter_map(|org| org.msp_dir.as_ref()).collect();
        let of_msps = dirs.iter().flat_map(|dir| msp_dir_warnings(&files.0.join(dir)));
        let own = self.warnings.iter().map(|warning| format!("configtx.yaml: {warning}"));
        own.chain(of_msps).collect()
    }

    /// Creates the genesis block of a channel with this profile's configuration.
    ///
    /// `timestamp` is in seconds since the Unix epoch. `nonce` must be random, so that no two
    /// channels start with the same block.
    ///
    /// # Errors
    /// Returns an error if a setting is invalid or a file that it names cannot be used.
    pub fn genesis_block(
        &self,
        channel: &ChannelId,
        files: &dyn ProfileFiles,
        timestamp: i64,
        nonce: &[u8],
    ) -> Result<Block> {
        let config = common::ConfigEnvelope {
            config: Some(common::Config {
                sequence: 0,
                channel_group: Some(self.channel_group(files)?),
            }),
            last_update: None,
        };
        // The envelope has no creator, so the transaction ID is derived from the nonce alone.
        let channel_header = common::ChannelHeader {
            r#type: HeaderType::Config as i32,
            version: 1,
            timestamp: Some(Timestamp { seconds: timestamp, nanos: 0 }),
            channel_id: channel.as_str().to_owned(),
            tx_id: tx_id(nonce, &[]),
            ..Default::default()
        };
        let signature_header =
            common::SignatureHeader { creator: Vec::new(), nonce: nonce.to_vec() };
        let payload = common::Payload {
            header: Some(common::Header {
                channel_header: channel_header.encode_to_vec(),
                signature_header: signature_header.encode_to_vec(),
            }),
            data: config.encode_to_vec(),
        };
        let envelope = RawEnvelope::new(&payload.encode_to_vec(), &[]);
        let mut block = block::new_block(BlockNumber::ZERO, &[], vec![envelope.encoded().clone()]);
        let orderer_metadata = common::OrdererBlockMetadata {
            last_config: Some(common::LastConfig { index: 0 }),
            consenter_metadata: Vec::new(),
        };
        let metadata =
            common::Metadata { value: orderer_metadata.encode_to_vec(), signatures: Vec::new() };
        let index = common::BlockMetadataIndex::Signatures;
        block::set_metadata(&mut block, index, Bytes::from(metadata.encode_to_vec()));
        Ok(block)
    }

    fn channel_group(&self, files: &dyn ProfileFiles) -> Result<ConfigGroup> {
        let profile = &self.settings;
        let mut group = new_group("Channel", profile.policies.as_ref(), &[])?;
        let hashing = common::HashingAlgorithm { name: "SHA256".to_owned() };
        put_value(&mut group, "HashingAlgorithm", ADMINS, &hashing);
        // The block data is hashed as a whole, not as a Merkle tree.
        let structure = common::BlockDataHashingStructure { width: u32::MAX };
        put_value(&mut group, "BlockDataHashingStructure", ADMINS, &structure);
        if let Some(name) = profile.consortium.as_ref().filter(|name| !name.is_empty()) {
            let consortium = common::Consortium { name: name.clone() };
            put_value(&mut group, "Consortium", ADMINS, &consortium);
        }
        put_capabilities(&mut group, profile.capabilities.as_ref());

        if let Some(orderer) = &profile.orderer {
            let addresses = orderer.addresses.clone().unwrap_or_default();
            if !addresses.is_empty() {
                let addresses = common::OrdererAddresses { addresses };
                put_value(&mut group, "OrdererAddresses", ORDERER_ADMINS, &addresses);
            }
            let orderer = orderer_group(orderer, files)?;
            group.groups.insert("Orderer".to_owned(), orderer);
        }
        if let Some(application) = &profile.application {
            let application = application_group(application, files)?;
            group.groups.insert("Application".to_owned(), application);
        }
        if let Some(consortiums) = &profile.consortiums {
            let consortiums = consortiums_group(consortiums, files)?;
            group.groups.insert("Consortiums".to_owned(), consortiums);
        }
        Ok(group)
    }
}

fn orderer_group(orderer: &Orderer, files: &dyn ProfileFiles) -> Result<ConfigGroup> {
    let kind = orderer.orderer_type.as_deref().unwrap_or_default();
    if kind != ETCDRAFT {
        let problem = match kind {
            BFT => format!("{BFT}: {BFT_UNSUPPORTED}"),
            "" => "is not set, and the default, solo, is not supported; use etcdraft".to_owned(),
            "solo" | "kafka" => {
                format!("{kind} is not supported; use etcdraft, which also works with one orderer")
            }
            _ => format!("unknown orderer type: {kind}; only etcdraft is supported"),
        };
        return Err(setting_error("Orderer.OrdererType", problem));
    }
    let mut group = new_group("Orderer", orderer.policies.as_ref(), &[BLOCK_VALIDATION])?;
    let Some(raft) = &orderer.etcd_raft else {
        return Err(setting_error("Orderer", "etcdraft configuration missing"));
    };

    let size = orderer.batch_size.clone().unwrap_or_default();
    let size = orderer::BatchSize {
        max_message_count: number_or(size.max_message_count, 500),
        absolute_max_bytes: number_or(size.absolute_max_bytes, 10 << 20),
        preferred_max_bytes: number_or(size.preferred_max_bytes, 2 << 20),
    };
    put_value(&mut group, "BatchSize", ADMINS, &size);
    let timeout = text_or(orderer.batch_timeout.as_ref(), "2s");
    // The timeout is normalised to Go's format, so `60s` becomes `1m0s`.
    let timeout = match parse_duration("Orderer.BatchTimeout", timeout)? {
        GoDuration(0) => GoDuration(2_000_000_000),
        configured => configured,
    };
    let timeout = orderer::BatchTimeout { timeout: timeout.to_string() };
    put_value(&mut group, "BatchTimeout", ADMINS, &timeout);
    let restrictions =
        orderer::ChannelRestrictions { max_count: orderer.max_channels.unwrap_or_default() };
    put_value(&mut group, "ChannelRestrictions", ADMINS, &restrictions);
    put_capabilities(&mut group, orderer.capabilities.as_ref());
    let consensus = orderer::ConsensusType {
        r#type: kind.to_owned(),
        metadata: raft_metadata(raft, files)?.encode_to_vec(),
        state: orderer::consensus_type::State::Normal as i32,
    };
    put_value(&mut group, "ConsensusType", ADMINS, &consensus);

    for organization in orderer.organizations.iter().flatten() {
        let mut org = organization_group("Orderer", organization, files)?;
        if let Some(addresses) = organization.orderer_endpoints.clone()
            && !addresses.is_empty()
        {
            let addresses = common::OrdererAddresses { addresses };
            put_value(&mut org, "Endpoints", ADMINS, &addresses);
        }
        group.groups.insert(organization.name.clone(), org);
    }
    Ok(group)
}

fn raft_metadata(
    raft: &yaml::EtcdRaft,
    files: &dyn ProfileFiles,
) -> Result<etcdraft::ConfigMetadata> {
    let configured = raft.options.clone().unwrap_or_default();
    let section = "Orderer.EtcdRaft.Options";
    let tick_interval = text_or(configured.tick_interval.as_ref(), "500ms").to_owned();
    parse_duration(&format!("{section}.TickInterval"), &tick_interval)?;
    let options = etcdraft::Options {
        tick_interval,
        election_tick: number_or(configured.election_tick, 10),
        heartbeat_tick: number_or(configured.heartbeat_tick, 1),
        max_inflight_blocks: number_or(configured.max_inflight_blocks, 5),
        snapshot_interval_size: number_or(configured.snapshot_interval_size, 16 << 20),
    };
    if options.election_tick <= options.heartbeat_tick {
        let problem = "election tick must be greater than heartbeat tick";
        return Err(setting_error(section, problem));
    }
    let consenters = raft.consenters.as_deref().unwrap_or_default();
    if consenters.is_empty() {
        let problem = "etcdraft configuration did not specify any consenter";
        return Err(setting_error("Orderer.EtcdRaft", problem));
    }
    let consenters = consenters
        .iter()
        .map(|consenter| raft_consenter(consenter, files))
        .collect::<Result<_, _>>()?;
    Ok(etcdraft::ConfigMetadata { consenters, options: Some(options) })
}

pub(crate) fn raft_consenter(
    consenter: &Consenter,
    files: &dyn ProfileFiles,
) -> Result<etcdraft::Consenter> {
    let missing = |field: &str| {
        let problem = format!("consenter info in etcdraft configuration did not specify {field}");
        setting_error("Orderer.EtcdRaft.Consenters", problem)
    };
    let required = |text: &Option<String>, field: &str| {
        let text = text.clone().filter(|text| !text.is_empty());
        text.ok_or_else(|| missing(field))
    };
    let host = required(&consenter.host, "host")?;
    let port = consenter.port.filter(|port| *port > 0);
    let port = port.ok_or_else(|| missing("port"))?;
    let certificate = |path: String| {
        let pem = files.certificate(Path::new(&path));
        pem.map_err(|source| GenesisError::Certificate {
            consenter: format!("{host}:{port}"),
            path: path.into(),
            source,
        })
    };
    Ok(etcdraft::Consenter {
        client_tls_cert: certificate(required(&consenter.client_tls_cert, "client TLS cert")?)?,
        server_tls_cert: certificate(required(&consenter.server_tls_cert, "server TLS cert")?)?,
        port,
        host,
    })
}

fn application_group(application: &Application, files: &dyn ProfileFiles) -> Result<ConfigGroup> {
    let mut group = new_group("Application", application.policies.as_ref(), &[])?;
    if let Some(acls) = application.acls.as_ref().filter(|acls| !acls.is_empty()) {
        let acls = acls.iter().map(|(name, policy)| {
            let policy_ref = policy.clone();
            (name.clone(), protos::ApiResource { policy_ref })
        });
        let acls = protos::AcLs { acls: acls.collect() };
        put_value(&mut group, "ACLs", ADMINS, &acls);
    }
    put_capabilities(&mut group, application.capabilities.as_ref());
    for organization in application.organizations.iter().flatten() {
        let mut org = organization_group("Application", organization, files)?;
        let peers = organization.anchor_peers.iter().flatten();
        let anchor_peers: Vec<_> = peers
            .map(|peer| protos::AnchorPeer { host: peer.host.clone(), port: peer.port })
            .collect();
        if !anchor_peers.is_empty() {
            let peers = protos::AnchorPeers { anchor_peers };
            put_value(&mut org, "AnchorPeers", ADMINS, &peers);
        }
        group.groups.insert(organization.name.clone(), org);
    }
    Ok(group)
}

/// Builds the consortiums group of a system channel. The orderer administrators control its
/// settings.
fn consortiums_group(
    consortiums: &BTreeMap<String, yaml::Consortium>,
    files: &dyn ProfileFiles,
) -> Result<ConfigGroup> {
    let mut group = empty_group(ORDERER_ADMINS);
    // This accept-all policy is never evaluated on its own. It keeps this group from blocking the
    // channel's implicit meta policies.
    let accept_all = common::SignaturePolicyEnvelope {
        rule: Some(rule::n_out_of(0, Vec::new())),
        ..Default::default()
    };
    let accept_all = config_policy(PolicyType::Signature, &accept_all, ORDERER_ADMINS);
    group.policies.insert(ADMINS.to_owned(), accept_all);
    for (name, consortium) in consortiums {
        let mut inner = empty_group(ORDERER_ADMINS);
        for organization in consortium.organizations.iter().flatten() {
            let org = organization_group("Consortiums", organization, files)?;
            inner.groups.insert(organization.name.clone(), org);
        }
        let any_admin = common::ImplicitMetaPolicy {
            sub_policy: ADMINS.to_owned(),
            rule: common::implicit_meta_policy::Rule::Any as i32,
        };
        let policy = common::Policy {
            r#type: PolicyType::ImplicitMeta as i32,
            value: any_admin.encode_to_vec(),
        };
        put_value(&mut inner, "ChannelCreationPolicy", ORDERER_ADMINS, &policy);
        group.groups.insert(name.clone(), inner);
    }
    Ok(group)
}

pub(crate) fn organization_group(
    section: &str,
    organization: &Organization,
    files: &dyn ProfileFiles,
) -> Result<ConfigGroup> {
    let section = format!("{section} organization {}", organization.name);
    if organization.skip_as_foreign {
        let problem = "is marked to be skipped as foreign; all org definitions must be local for \
                       a genesis block";
        return Err(setting_error(section, problem));
    }
    let mut group = new_group(&section, organization.policies.as_ref(), &[])?;
    let dir = organization.msp_dir.as_deref().unwrap_or_default();
    let id = organization.id.as_deref().unwrap_or_default();
    let msp = match organization.msp_type.as_deref().unwrap_or_default() {
        "" | "bccsp" => load_msp(&organization.name, dir, id, files)?,
        "idemix" => load_idemix_msp(&section, dir, id, files)?,
        other => {
            let problem = format!("unknown MSPType {other}; expected bccsp or idemix");
            return Err(setting_error(section, problem));
        }
    };
    put_value(&mut group, "MSP", ADMINS, &msp);
    Ok(group)
}

pub(crate) fn load_msp(
    organization: &str,
    dir: &str,
    id: &str,
    files: &dyn ProfileFiles,
) -> Result<msp::MspConfig> {
    let dir = PathBuf::from(dir);
    files.msp(&dir, id).map_err(|source| GenesisError::Msp {
        organization: organization.to_owned(),
        dir,
        source: Box::new(source),
    })
}

/// Loads the public keys of an Idemix issuer. Unlike `configtxgen`, this never copies a user's
/// secret key (`user/SignerConfig`) into the channel.
fn load_idemix_msp(
    section: &str,
    dir: &str,
    id: &str,
    files: &dyn ProfileFiles,
) -> Result<msp::MspConfig> {
    let read = |name| {
        let path = Path::new(dir).join("msp").join(name);
        files.certificate(&path).map_err(|error| {
            setting_error(section, format!("cannot read {}: {error}", path.display()))
        })
    };
    let config = msp::IdemixMspConfig {
        name: id.to_owned(),
        ipk: read("IssuerPublicKey")?,
        revocation_pk: read("RevocationPublicKey")?,
        epoch: 0,
    };
    Ok(msp::MspConfig { r#type: 1, config: config.encode_to_vec() })
}

fn empty_group(mod_policy: &str) -> ConfigGroup {
    ConfigGroup { mod_policy: mod_policy.to_owned(), ..Default::default() }
}

/// Creates a configuration group with the given policies, which must include `Admins`,
/// `Readers`, `Writers` and all of `extra_required`.
fn new_group(
    section: &str,
    policies: Option<&Policies>,
    extra_required: &[&str],
) -> Result<ConfigGroup> {
    let policies = policies.ok_or_else(|| setting_error(section, "no policies defined"))?;
    for name in extra_required.iter().chain(&REQUIRED_POLICIES) {
        if !policies.contains_key(*name) {
            return Err(setting_error(section, format!("no {name} policy defined")));
        }
    }
    let mut group = empty_group(ADMINS);
    for (name, policy) in policies {
        let policy = read_policy(&format!("{section} policy {name}"), policy)?;
        group.policies.insert(name.clone(), policy);
    }
    Ok(group)
}

/// Parses a policy in the syntax of `configtx.yaml`. Its mod policy is the group's `Admins` policy.
pub(crate) fn read_policy(section: &str, policy: &yaml::Policy) -> Result<ConfigPolicy> {
    let invalid = |kind: &str, problem: rule::RuleError| {
        let problem = format!("invalid {kind} policy rule '{}': {problem}", policy.rule);
        setting_error(section, problem)
    };
    match policy.kind.as_str() {
        "ImplicitMeta" => {
            let rule =
                rule::implicit_meta(&policy.rule).map_err(|e| invalid("implicit meta", e))?;
            Ok(config_policy(PolicyType::ImplicitMeta, &rule, ADMINS))
        }
        "Signature" => {
            let rule = rule::signature(&policy.rule).map_err(|e| invalid("signature", e))?;
            Ok(config_policy(PolicyType::Signature, &rule, ADMINS))
        }
        other => {
            let problem =
                format!("unknown policy type: {other}; expected Signature or ImplicitMeta");
            Err(setting_error(section, problem))
        }
    }
}

fn config_policy(kind: PolicyType, rule: &impl Message, mod_policy: &str) -> ConfigPolicy {
    ConfigPolicy {
        version: 0,
        policy: Some(common::Policy { r#type: kind as i32, value: rule.encode_to_vec() }),
        mod_policy: mod_policy.to_owned(),
    }
}

pub(crate) fn put_value(
    group: &mut ConfigGroup,
    name: &str,
    mod_policy: &str,
    value: &impl Message,
) {
    put_encoded(group, name, mod_policy, value.encode_to_vec());
}

fn put_encoded(group: &mut ConfigGroup, name: &str, mod_policy: &str, value: Vec<u8>) {
    let value = ConfigValue { version: 0, value, mod_policy: mod_policy.to_owned() };
    group.values.insert(name.to_owned(), value);
}

pub(crate) fn put_capabilities(
    group: &mut ConfigGroup,
    capabilities: Option<&BTreeMap<String, bool>>,
) {
    let Some(capabilities) = capabilities.filter(|capabilities| !capabilities.is_empty()) else {
        return;
    };
    // `Capabilities` is encoded by hand, because Go writes a map value even if it is an empty
    // message, whereas prost omits it. Tools that compare configurations compare these bytes.
    let mut value = Vec::new();
    for (name, _) in capabilities.iter().filter(|(_, required)| **required) {
        let mut entry = Vec::new();
        wire::put_bytes(&mut entry, 1, name.as_bytes());
        wire::put_bytes(&mut entry, 2, &[]);
        wire::put_bytes(&mut value, 1, &entry);
    }
    put_encoded(group, "Capabilities", ADMINS, value);
}

/// Returns the text of a `configtx.yaml` setting, or `default` if it is absent or empty.
fn text_or<'a>(text: Option<&'a ScalarText>, default: &'a str) -> &'a str {
    match text {
        Some(ScalarText(text)) if !text.is_empty() => text,
        _ => default,
    }
}

/// Returns a numeric `configtx.yaml` setting, or `default` if it is absent or 0.
fn number_or(number: Option<u32>, default: u32) -> u32 {
    number.filter(|number| *number != 0).unwrap_or(default)
}

/// Parses a number, or a size such as `64 KB`.
pub(crate) fn parse_number(
    section: &str,
    name: &str,
    ScalarText(text): &ScalarText,
) -> Result<u32> {
    let error = |problem| setting_error(format!("{section}.{name}"), format!("{text:?} {problem}"));
    let number = quorate_fabric::yaml::size(text)
        .ok_or_else(|| error("is neither a number nor a size such as \"10 MB\""))?;
    u32::try_from(number).map_err(|_| error("does not fit in 32 bits"))
}

pub(crate) fn parse_duration(name: &str, text: &str) -> Result<GoDuration> {
    let advice = "use a duration such as 200ms, 2s or 1m";
    text.parse().map_err(|error| setting_error(name, format!("{error}; {advice}")))
}
