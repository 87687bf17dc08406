//! The members whose private keys the bootstrapper does not have. It knows them by their node infos.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_identity::node_keys::NODE_KEY_STORE;
use quorate_identity::{Certificate, TrustStore, UnixTime, X500Name};
use quorate_ledger::network::{NodeInfo, NotaryInfo, SignedNodeInfo};
use quorate_node_network::map::files::read_signed;
use quorate_node_network::map::{NetworkFileError, node_info_file};

use super::parameters::ExistingParameters;
use super::plan::NetworkPlan;
use super::{BootstrapError, BootstrapOptions};

const EXPECTED: &str = "signed node info";

/// A node info that the bootstrapper distributes unchanged.
pub(crate) struct Member {
    pub(crate) file: PathBuf,
    pub(crate) signed: SignedNodeInfo,
    pub(crate) info: NodeInfo,
}

/// The members by legal name. They are unverified until [`Members::verify`] succeeds, because they
/// may be the only evidence of the network's root.
pub(crate) struct Members(pub(crate) BTreeMap<X500Name, Member>);

impl Members {
    /// Reads the node infos in the network directory. Also moves each node that has a node info but
    /// no keys to `plan.keyless`, so that it does not get new keys.
    pub(crate) fn read(plan: &mut NetworkPlan) -> Result<Self, BootstrapError> {
        let mut members = Self(BTreeMap::new());
        for file in &plan.node_info_files {
            members.insert(file)?;
        }
        for node in std::mem::take(&mut plan.nodes) {
            let configuration = &node.configuration;
            let key_store = configuration.certificates_directory.join(NODE_KEY_STORE);
            let has_keys = key_store.exists() || configuration.crypto_services.identity.is_some();
            let own_info = node.directory.join(node_info_file(node.name()));
            if !has_keys && !members.0.contains_key(node.name()) && own_info.exists() {
                members.insert(&own_info)?;
            }
            match members.0.get(node.name()) {
                None => plan.nodes.push(node),
                Some(_) if !has_keys => plan.keyless.push(node),
                Some(member) => return Err(member.duplicates(node.name(), &node.directory)),
            }
        }
        Ok(members)
    }

    fn insert(&mut self, file: &Path) -> Result<(), BootstrapError> {
        let decode = |bytes: &[u8]| {
            let signed = SignedNodeInfo::decode(bytes)?;
            Ok((signed.unverified()?, signed))
        };
        let (info, signed) = read_signed(file, EXPECTED, decode, Ok)?;
        let file = file.to_owned();
        let Some(identity) = info.legal_identity() else {
            return Err(BootstrapError::NoIdentity { path: file });
        };
        let name = identity.name().clone();
        if let Some(other) = self.0.get(&name) {
            return Err(other.duplicates(&name, &file));
        }
        self.0.insert(name, Member { file, signed, info });
        Ok(())
    }

    /// Returns the root that each member claims.
    pub(crate) fn roots(&self) -> impl Iterator<Item = (&X500Name, &Certificate)> {
        self.0.iter().filter_map(|(name, member)| {
            let path = member.info.legal_identity()?.path();
            Some((name, path.certificates().last()?))
        })
    }

    pub(crate) fn verify(&self, trust: &TrustStore, now: UnixTime) -> Result<(), BootstrapError> {
        for member in self.0.values() {
            let verified = member.signed.verify(trust, now);
            verified.map_err(|source| NetworkFileError::Rejected {
                path: member.file.clone(),
                expected: EXPECTED,
                source,
            })?;
        }
        Ok(())
    }

    /// Fails if a member has a key for `name`, so that no second key is generated for that name.
    pub(crate) fn check_not_held(&self, name: &X500Name) -> Result<(), BootstrapError> {
        let holds = |member: &&Member| member.info.identities.iter().any(|it| it.name() == name);
        match self.0.values().find(holds) {
            Some(member) => {
                Err(BootstrapError::NameTaken { name: name.clone(), info: member.file.clone() })
            }
            None => Ok(()),
        }
    }

    /// Returns the notaries that the members provide. A node info does not show whether its node is
    /// a notary, so that comes from the options, a configuration or the existing parameters.
    pub(crate) fn notaries(
        &self,
        options: &BootstrapOptions,
        plan: &NetworkPlan,
        parameters: &ExistingParameters,
    ) -> Result<Vec<NotaryInfo>, BootstrapError> {
        let parties = || self.0.values().flat_map(|member| member.info.parties());
        let mut notaries = parameters.notaries().to_vec();
        notaries.retain(|notary| parties().any(|party| party == notary.identity));
        let configured = plan.keyless.iter().filter_map(|node| {
            let notary = node.configuration.notary.as_ref()?;
            Some((node.notary_name()?, &notary.service.validating))
        });
        // A namesake's node info must not take the place of a notary that has none here.
        let mut known = Vec::from_iter(parties().map(|party| party.name));
        for node in plan.nodes.iter().chain(&plan.keyless) {
            known.extend([node.name()].into_iter().chain(node.notary_name()).cloned());
        }
        known.extend(parameters.notary_names().cloned());
        let mut requested = BTreeMap::new();
        for (name, &validating) in &options.notaries {
            requested.insert(name.resolve(&known)?, validating);
        }
        for (name, &validating) in configured.chain(&requested) {
            let mut named = parties().filter(|party| party.name == *name);
            let identity = named.next().filter(|first| {
                named.all(|other| other == *first)
                    && parameters.notary(name).is_none_or(|known| known == first)
            });
            let identity = identity.ok_or_else(|| BootstrapError::UnknownNotary(name.clone()))?;
            notaries.push(NotaryInfo { identity, validating });
        }
        Ok(notaries)
    }
}

impl Member {
    fn duplicates(&self, name: &X500Name, other: &Path) -> BootstrapError {
        BootstrapError::DuplicateName {
            name: name.clone(),
            first: self.file.clone(),
            second: other.to_owned(),
        }
    }
}
