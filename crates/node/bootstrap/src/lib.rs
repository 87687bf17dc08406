//! The network bootstrapper: generates node directories, keys, node infos and network parameters
//! from a set of node configurations.
//!
//! It generates the keys of each node whose configuration it is given, which suits development. A
//! node whose keys are elsewhere takes part through its node info. Certifying a member's own key
//! and revoking a member are left to the network services.
//!
//! The bootstrapper can be run again after a configuration is added or changed. Existing identities
//! are kept, unchanged files stay byte-identical, and the epoch of the network parameters increases
//! only if their content changes. All possible validation happens before anything is written. An
//! interrupted run is completed by running it again.
//!
//! Start reading at [`bootstrap`].

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use quorate_identity::{Identity, NodeKeys, PartyName, PublicKey, UnixTime, X500Name};
use quorate_ledger::Timestamp;
use quorate_ledger::contract_policy::ContractPolicy;
use quorate_ledger::network::{NotaryInfo, SignedNodeInfo};
use quorate_node::NewKeyRecord;
use quorate_node::cordapps::{CORDAPPS_DIRECTORY, list_packages};
use quorate_node_config::{FILE_NAME, LoadOptions};
use quorate_node_keys::{CertificatesDirectory, DirectoryContents, NodeKeysError, open_lock};
use quorate_node_network::map::files::{read_signed, write_public};
use quorate_node_network::map::{
    ADDITIONAL_NODE_INFOS_DIRECTORY, NETWORK_PARAMETERS_FILE, PARAMETERS_UPDATE_FILE,
    PublishedNodeInfo, node_info_file,
};
use quorate_node_network::notary_history::Export;
use quorate_runtime::{Clock, Entropy};

mod authority;
mod error;
mod histories;
mod members;
mod migration;
mod parameters;
mod plan;
mod report;

use authority::NetworkCa;
pub use error::BootstrapError;
use members::Members;
use parameters::{ExistingParameters, FinalParameters, sign};
use plan::{ConfigSource, NetworkPlan, PlannedNode, ROOT_FILE};
pub use report::{
    BootstrapReport, BootstrappedNode, ConfigurationChange, KeysChange, ParametersChange,
};

/// The file name suffix of a node configuration that the bootstrapper has not yet moved into a node
/// directory. The rest of the file name becomes the directory name.
pub const CONFIGURATION_SUFFIX: &str = "_node.conf";

/// The maximum number of nodes in one bootstrapper run.
pub const MAX_NODES: usize = 1_000;

/// The name of the directory in which the network bootstrapper keeps its state between runs.
const BOOTSTRAPPER_DIRECTORY: &str = ".bootstrapper";

/// Options for the network bootstrapper.
#[derive(Debug, Clone, Default)]
pub struct BootstrapOptions {
    /// The directory that contains `*_node.conf` files, node directories and node infos.
    pub directory: PathBuf,
    /// The identities in node infos that become notaries, and whether each is validating.
    pub notaries: BTreeMap<PartyName, bool>,
    /// The lowest platform version that may join the network.
    pub minimum_platform_version: Option<u32>,
    /// The network's maximum message size in bytes. If this or another network parameter option is
    /// `None`, an existing network keeps its current value and a new network gets the default.
    pub max_message_size: Option<u64>,
    /// The maximum transaction size in bytes, to set in the network parameters.
    pub max_transaction_size: Option<u64>,
    /// The number of days after which an inactive node may be dropped from the network.
    pub event_horizon_days: Option<u32>,
    /// The trusted and retired contracts, which replace those in the network parameters.
    pub contracts: Option<ContractPolicy>,
    /// The final histories of the notaries that the directory no longer provides.
    pub notary_histories: Vec<Export>,
    /// Former notaries whose signatures, including past ones, are no longer trusted.
    pub distrusted_notaries: Vec<PartyName>,
    /// If set, changed network parameters are proposed to the nodes instead of taking effect
    /// immediately.
    pub proposal: Option<ProposalOptions>,
    /// Options for loading the node configurations. Environment overrides apply to all nodes alike.
    pub load: LoadOptions,
}

/// The details of a proposal to update the network parameters.
#[derive(Debug, Clone)]
pub struct ProposalOptions {
    /// A description of the change and its reason, for the node operators who must accept it.
    pub description: String,
    /// The time by which operators should accept the proposal. The new parameters take effect at
    /// this time.
    pub update_deadline: Timestamp,
}

/// Creates a network from the node configurations in a directory, or updates a network created
/// earlier. Blocks for about 100 ms per node.
///
/// # Errors
/// Returns a [`BootstrapError`] that names the file or node at fault and the remedy. Most errors
/// are detected before anything is written.
pub fn bootstrap(
    options: &BootstrapOptions,
    clock: &Clock,
    entropy: &Entropy,
) -> Result<BootstrapReport, BootstrapError> {
    let now = Timestamp::from_micros(clock.now_micros());
    // Check first, so that no lock file is left in a directory that was named by mistake.
    plan::check_directory(options)?;
    let work_dir = options.directory.join(BOOTSTRAPPER_DIRECTORY);
    let lock = open_lock(&work_dir).map_err(BootstrapError::io(&work_dir, "write"))?;
    lock.try_lock().map_err(|error| match error {
        fs::TryLockError::WouldBlock => {
            BootstrapError::Busy { directory: options.directory.clone() }
        }
        fs::TryLockError::Error(source) => BootstrapError::io(&work_dir, "write")(source),
    })?;

    let mut plan = NetworkPlan::read(options)?;
    let packages = read_packages(&options.directory)?;
    let members = Members::read(&mut plan)?;
    let existing = read_existing_keys(&plan, now.into())?;
    let roots = existing.iter().filter_map(|(name, found)| Some((*name, found.root()?)));
    let ca = NetworkCa::select(&plan, roots, members.roots(), &work_dir, now.into(), entropy)?;
    members.verify(&ca.trust(), now.into())?;
    let mut warnings = ca.warnings();
    let mut services = services(&plan, &existing)?;
    migration::inherit_services(&plan, &existing, &ca, now.into(), &mut services)?;
    let parameters = ExistingParameters::read(&plan, &ca, now.into(), &mut warnings)?;
    check_no_identity_lost(&plan, &existing, &services, &parameters)?;
    let member_notaries = members.notaries(options, &plan, &parameters)?;
    check_new_identities(&plan, &existing, &services, &members)?;
    // Validate the options with the existing notaries, because new notaries may not have keys yet.
    let mut remaining = parameters.notaries().to_vec();
    remaining.retain(|notary| {
        member_notaries.iter().any(|it| it.identity == notary.identity)
            || plan.nodes.iter().any(|node| node.notary_name() == Some(&notary.identity.name))
    });
    let trial = parameters.apply_options(options, remaining, now)?;
    // A node that gets its keys in this run has no payments.
    let with_keys = plan.nodes.iter().map(|node| node.name());
    let with_keys = with_keys.filter(|name| matches!(existing[name], DirectoryContents::Keys(_)));
    let earlier_members = Vec::from_iter(with_keys.chain(members.0.keys()));
    histories::check_members(&options.notary_histories, &parameters, &earlier_members)?;
    sign(&trial, &ca)?;
    if let Some(proposal) = &options.proposal
        && proposal.update_deadline <= now
    {
        return Err(BootstrapError::DeadlinePassed { deadline: proposal.update_deadline });
    }

    ca.save()?;
    for node in &plan.keyless {
        install_configuration(node)?;
        warnings.push(format!(
            "the keys of {} are not in {}, so its node info is used as it is; if they are lost, \
             restore the certificates directory from a backup",
            node.name(),
            node.configuration.certificates_directory.display()
        ));
    }
    let mut nodes = Vec::with_capacity(plan.nodes.len());
    let with_new_keys = migration::workers_with_new_keys(&plan, &services);
    let missing_digests = migration::missing_digests(&plan, &with_new_keys);
    let mut generator =
        KeyGenerator { plan: &plan, ca: &ca, services, identities: BTreeMap::new(), now };
    for node in &plan.nodes {
        let mut configuration = install_configuration(node)?;
        if let Some(&digest) = missing_digests.get(node.name()) {
            migration::add_initial_digest(node, digest, &options.load)?;
            configuration = ConfigurationChange::InitialDigestAdded;
        }
        let service = node.service_name();
        let had_service = service.is_some_and(|name| generator.services.contains_key(name));
        let (keys, keys_change) = generator.keys(node, existing[node.name()].keys())?;
        let info = publish_node_info(node, &keys, now)?;
        let notary = node.notary_info(&keys);
        if with_new_keys.contains(node.name())
            && let Some(notary) = &notary
            && let Some(record) = NewKeyRecord::of(&node.configuration, &notary.identity.owning_key)
        {
            record.write(now).map_err(BootstrapError::io(record.path(), "write"))?;
        }
        let is_new_notary = notary
            .as_ref()
            .is_some_and(|notary| parameters.notary(&notary.identity.name).is_none());
        // An HSM may have held the key before this run.
        let is_generated = node.configuration.crypto_services.identity.is_none()
            && match service {
                Some(_) => !had_service,
                None => keys_change == KeysChange::Created,
            };
        nodes.push(BootstrappedNode {
            is_new_notary,
            has_new_notary_key: is_new_notary && is_generated,
            name: node.name().clone(),
            directory: node.directory.clone(),
            configuration,
            keys: keys_change,
            notary,
            node_info_changed: info.written,
            info,
        });
    }
    let notaries = member_notaries
        .into_iter()
        .chain(nodes.iter().filter_map(|node| node.notary.clone()))
        .map(|notary| (notary.identity.name.clone(), notary))
        .collect::<BTreeMap<_, _>>()
        .into_values()
        .collect();
    let desired = parameters.apply_options(options, notaries, now)?;
    histories::distribute(&options.notary_histories, &desired, &plan, &work_dir)?;
    warnings.extend(parameters.removed_notary_warnings(&desired));
    warnings.extend(parameters.distrust_warnings(options, &desired)?);
    if desired.notaries.is_empty() {
        warnings.push(
            "no configuration defines a notary, so no states can be created in this network"
                .to_owned(),
        );
    }
    let proposal = options.proposal.as_ref();
    let parameters = parameters.finish(desired, proposal, &ca, &mut warnings)?;
    if let Some(public) = &plan.public {
        write_if_changed(&public.join(ROOT_FILE), ca.root().to_pem().as_bytes())?;
    }
    distribute(&nodes, &members, &plan, &parameters)?;
    for node in plan.nodes.iter().chain(&plan.keyless) {
        for (file, bytes) in &packages {
            write_if_changed(&node.directory.join(CORDAPPS_DIRECTORY).join(file), bytes)?;
        }
    }
    for warning in &warnings {
        tracing::warn!("network bootstrapper: {warning}");
    }
    Ok(BootstrapReport {
        nodes,
        members: Vec::from_iter(members.0.into_iter().map(|(name, it)| (name, it.file))),
        public_directory: plan.public.clone(),
        root: ca.root().clone(),
        development: ca.is_development(),
        parameters_hash: parameters.signed.hash(),
        parameters: parameters.content,
        parameters_change: parameters.change,
        warnings,
    })
}

/// Returns the file name and the content of each application package in `directory`.
fn read_packages(directory: &Path) -> Result<Vec<(String, Vec<u8>)>, BootstrapError> {
    let mut packages = Vec::new();
    for file in list_packages(directory) {
        let package = file.read().map_err(std::io::Error::other);
        let package = package.map_err(BootstrapError::io(&file.path, "read"))?;
        packages.push((file.name(), package.encode()));
    }
    Ok(packages)
}

/// The contents of each node's certificates directory before this run of the network bootstrapper.
type ExistingKeys<'a> = BTreeMap<&'a X500Name, DirectoryContents>;

/// Reads and validates the existing keys of every node.
fn read_existing_keys(
    plan: &NetworkPlan,
    now: UnixTime,
) -> Result<ExistingKeys<'_>, BootstrapError> {
    let mut existing = BTreeMap::new();
    for node in plan.nodes.iter().chain(&plan.retired) {
        let found = node.with_certificates_dir(|dir| {
            let found = dir.read()?;
            if let DirectoryContents::Keys(keys) = &found {
                // Skip the check for a missing notary service key: this run may still add the key.
                dir.validate_names(keys)?;
                dir.validate_certificates(keys, now)?;
            }
            Ok(found)
        })?;
        existing.insert(node.name(), found);
    }
    Ok(existing)
}

/// Returns the existing notary service identities, by service name.
fn services(
    plan: &NetworkPlan,
    existing: &ExistingKeys<'_>,
) -> Result<BTreeMap<X500Name, Identity>, BootstrapError> {
    let mut services: BTreeMap<&X500Name, (&Identity, &X500Name)> = BTreeMap::new();
    for node in &plan.nodes {
        let name = node.name();
        let held = existing[name].keys().and_then(NodeKeys::notary_service);
        let Some(held) = held.filter(|held| Some(held.name()) == node.service_name()) else {
            continue;
        };
        let (first, holder) = *services.entry(held.name()).or_insert((held, name));
        if first.key().public() != held.key().public() {
            return Err(BootstrapError::ServiceKeyMismatch {
                service: held.name().clone(),
                first: holder.clone(),
                second: name.clone(),
            });
        }
    }
    Ok(services
        .into_iter()
        .map(|(service, (identity, _))| (service.clone(), identity.clone()))
        .collect())
}

/// Fails if a node or notary has lost its keys. A new identity cannot replace a lost one, because
/// the states of the old identity could never be spent.
fn check_no_identity_lost(
    plan: &NetworkPlan,
    existing: &ExistingKeys<'_>,
    services: &BTreeMap<X500Name, Identity>,
    parameters: &ExistingParameters,
) -> Result<(), BootstrapError> {
    for node in &plan.nodes {
        let keys = existing[node.name()].keys();
        // An HSM still holds the keys when the files are gone, so the identity can be recovered.
        let in_hsm = node.configuration.crypto_services.identity.is_some();
        if keys.is_none()
            && !in_hsm
            && let Some(database) = node.database_file()
        {
            return Err(BootstrapError::IdentityLost {
                node: node.name().clone(),
                directory: node.configuration.certificates_directory.clone(),
                database: database.to_owned(),
            });
        }
        if node.configuration.notary.is_none() {
            continue;
        }
        let (name, held_identity) = match node.service_name() {
            Some(service) => (service, services.get(service).map(Identity::party)),
            None => (node.name(), keys.map(NodeKeys::party)),
        };
        let Some(known) = parameters.notary(name) else {
            continue;
        };
        let lost = match held_identity {
            Some(held_identity) => held_identity.owning_key != known.owning_key,
            None => !in_hsm,
        };
        if lost {
            return Err(BootstrapError::NotaryKeyLost {
                notary: name.clone(),
                key: known.owning_key.to_string_short(),
                directory: node.configuration.certificates_directory.clone(),
            });
        }
    }
    Ok(())
}

/// Fails if a node already has a node info with another identity key than `key`. Its database may
/// be on another host, and a newer node info would replace the old identity on all nodes.
fn check_identity_not_replaced(
    plan: &NetworkPlan,
    node: &PlannedNode,
    key: Option<&PublicKey>,
) -> Result<(), BootstrapError> {
    let received = plan.destinations().map(|(base, _)| base.join(ADDITIONAL_NODE_INFOS_DIRECTORY));
    for dir in std::iter::once(node.directory.clone()).chain(received) {
        let path = dir.join(node_info_file(node.name()));
        // An expired node info still counts. An empty one, which removes a node, does not.
        let decode = |bytes: &[u8]| SignedNodeInfo::decode(bytes)?.unverified();
        if let Ok(info) = read_signed(&path, "signed node info", decode, Ok)
            && info.legal_identity().map(|it| it.owning_key()) != key
        {
            return Err(BootstrapError::IdentityAlreadyPublished {
                node: node.name().clone(),
                directory: node.configuration.certificates_directory.clone(),
                info: path,
            });
        }
    }
    Ok(())
}

/// Fails if this run would generate keys for a name that already has some.
fn check_new_identities(
    plan: &NetworkPlan,
    existing: &ExistingKeys<'_>,
    services: &BTreeMap<X500Name, Identity>,
    members: &Members,
) -> Result<(), BootstrapError> {
    for node in &plan.nodes {
        if let Some(service) = node.service_name().filter(|it| !services.contains_key(*it)) {
            members.check_not_held(service)?;
        }
        if existing[node.name()].keys().is_none() {
            members.check_not_held(node.name())?;
            // An HSM may still hold the published key, which is compared once it has been loaded.
            if node.configuration.crypto_services.identity.is_none() {
                check_identity_not_replaced(plan, node, None)?;
            }
        }
    }
    Ok(())
}

/// Generates node keys, and tracks the keys that must be shared or unique in one bootstrapper run.
struct KeyGenerator<'a> {
    plan: &'a NetworkPlan,
    ca: &'a NetworkCa,
    services: BTreeMap<X500Name, Identity>,
    /// Maps each identity key to the node that owns it, to detect shared keys.
    identities: BTreeMap<PublicKey, X500Name>,
    now: Timestamp,
}

impl KeyGenerator<'_> {
    fn service(&mut self, node: &PlannedNode, name: &X500Name) -> Result<Identity, BootstrapError> {
        if let Some(identity) = self.services.get(name) {
            return node.with_certificates_dir(|dir| dir.share_service(identity));
        }
        let ca = self.ca.certificate_authority();
        let now = self.now.into();
        let identity =
            node.with_certificates_dir(|dir| Ok(dir.generate_service_identity(ca, name, now)))??;
        self.services.insert(name.clone(), identity.clone());
        Ok(identity)
    }

    /// Returns a node's keys, generating and saving any that are missing.
    fn keys(
        &mut self,
        node: &PlannedNode,
        existing: Option<&NodeKeys>,
    ) -> Result<(NodeKeys, KeysChange), BootstrapError> {
        let (mut keys, mut change) = match existing {
            Some(keys) => (keys.clone(), KeysChange::Kept),
            None => {
                let ca = self.ca.certificate_authority();
                let now = self.now.into();
                let keys = node.with_certificates_dir(|dir| Ok(dir.generate_keys(ca, now)))??;
                let key = keys.legal_identity().key().public();
                check_identity_not_replaced(self.plan, node, Some(key))?;
                (keys, KeysChange::Created)
            }
        };
        if let Some(service) = node.service_name()
            && keys.notary_service().is_none()
        {
            keys = keys.with_notary_service(self.service(node, service)?);
            if change == KeysChange::Kept {
                change = KeysChange::ServiceAdded;
            }
        }
        let public = keys.legal_identity().key().public().clone();
        if let Some(first) = self.identities.insert(public, node.name().clone()) {
            return Err(BootstrapError::SharedKey { first, second: node.name().clone() });
        }
        if change != KeysChange::Kept {
            node.with_certificates_dir(|dir| {
                dir.validate(&keys, self.now.into())?;
                dir.save(&keys)
            })?;
        }
        Ok((keys, change))
    }
}

impl PlannedNode {
    fn with_certificates_dir<T>(
        &self,
        operation: impl FnOnce(&CertificatesDirectory<'_>) -> Result<T, NodeKeysError>,
    ) -> Result<T, BootstrapError> {
        let options = self.configuration.key_options();
        CertificatesDirectory::new(&options).and_then(|dir| operation(&dir)).map_err(|source| {
            BootstrapError::Keys { directory: self.directory.clone(), source: Box::new(source) }
        })
    }

    fn notary_info(&self, keys: &NodeKeys) -> Option<NotaryInfo> {
        let notary = self.configuration.notary.as_ref()?;
        let identity = match &notary.service_legal_name {
            Some(_) => keys.notary_service()?.party(),
            None => keys.party(),
        };
        Some(NotaryInfo { identity, validating: notary.service.validating })
    }
}

/// Moves a `*_node.conf` file into the node's directory as `node.conf`.
fn install_configuration(node: &PlannedNode) -> Result<ConfigurationChange, BootstrapError> {
    let ConfigSource::File(source) = &node.origin else {
        return Ok(ConfigurationChange::Kept);
    };
    quorate_atomic_file::create_dir_all(&node.directory)
        .map_err(BootstrapError::io(&node.directory, "write"))?;
    let target = node.directory.join(FILE_NAME);
    let move_error = BootstrapError::io(source, "move");
    let change = match target.exists() {
        true => {
            let previous = node.directory.join(format!("{FILE_NAME}.previous"));
            fs::rename(&target, &previous).map_err(BootstrapError::io(&target, "move"))?;
            ConfigurationChange::Replaced
        }
        false => ConfigurationChange::Installed,
    };
    fs::rename(source, &target)
        .and_then(|()| fs::File::open(&node.directory)?.sync_all())
        .map_err(move_error)?;
    Ok(change)
}

fn publish_node_info(
    node: &PlannedNode,
    keys: &NodeKeys,
    now: Timestamp,
) -> Result<PublishedNodeInfo, BootstrapError> {
    node.configuration.local_node_info(keys).publish(&node.directory, &[], now).map_err(|source| {
        BootstrapError::NodeInfo { directory: node.directory.clone(), source: Box::new(source) }
    })
}

/// Writes the network parameters and all node infos for every node. Running nodes pick
/// up the files. The node infos of retired nodes are empty, which revokes them.
fn distribute(
    nodes: &[BootstrappedNode],
    members: &Members,
    plan: &NetworkPlan,
    parameters: &FinalParameters,
) -> Result<(), BootstrapError> {
    let infos: Vec<_> = nodes
        .iter()
        .map(|node| (node_info_file(&node.name), node.info.signed.encode()))
        .chain(members.0.iter().map(|(name, it)| (node_info_file(name), it.signed.encode())))
        .chain(plan.retired.iter().map(|node| (node_info_file(node.name()), Vec::new())))
        .collect();
    let update = parameters.proposal.as_ref().map(|update| update.encode());
    let parameters = parameters.signed.encode();
    for (base, parameters_directory) in plan.destinations() {
        let dir = base.join(ADDITIONAL_NODE_INFOS_DIRECTORY);
        quorate_atomic_file::create_dir_all(&dir).map_err(BootstrapError::io(&dir, "write"))?;
        for (file, bytes) in &infos {
            write_if_changed(&dir.join(file), bytes)?;
        }
        // Write the parameters last, so that the node infos of new notaries exist when the
        // parameters take effect.
        let dir = parameters_directory;
        write_if_changed(&dir.join(NETWORK_PARAMETERS_FILE), &parameters)?;
        if let Some(update) = &update {
            write_if_changed(&dir.join(PARAMETERS_UPDATE_FILE), update)?;
        }
    }
    Ok(())
}

fn write_if_changed(path: &Path, bytes: &[u8]) -> Result<(), BootstrapError> {
    let same_size = fs::metadata(path).is_ok_and(|metadata| metadata.len() == bytes.len() as u64);
    if same_size && fs::read(path).is_ok_and(|present| present == bytes) {
        return Ok(());
    }
    if let Some(dir) = path.parent().filter(|dir| !dir.exists()) {
        quorate_atomic_file::create_dir_all(dir).map_err(BootstrapError::io(dir, "write"))?;
    }
    write_public(path, bytes).map_err(BootstrapError::io(path, "write"))
}
