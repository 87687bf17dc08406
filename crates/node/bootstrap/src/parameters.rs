//! Reads the network parameters that the nodes already have and computes the new ones.

use std::collections::BTreeSet;

use quorate_identity::{Party, UnixTime, X500Name};
use quorate_ledger::network::{
    NetworkError, NetworkParameters, NotaryInfo, ParametersUpdate, SignedNetworkParameters,
    SignedParametersUpdate,
};
use quorate_ledger::notary_history::Index;
use quorate_ledger::{PLATFORM_VERSION, Timestamp};
use quorate_node_network::map::files::read_parameters;
use quorate_node_network::map::{
    NETWORK_PARAMETERS_FILE, NetworkFileError, PARAMETERS_UPDATE_FILE, ParametersProposal,
};
use quorate_runtime::tasks::error_chain;

use super::authority::NetworkCa;
use super::plan::NetworkPlan;
use super::report::ParametersChange;
use super::{BootstrapError, BootstrapOptions, ProposalOptions};

/// The network parameters found in the node directories.
pub(crate) struct ExistingParameters {
    newest: Option<(SignedNetworkParameters, NetworkParameters)>,
    /// Whether nodes hold different network parameters for the newest epoch. Only a new epoch can
    /// resolve that.
    diverged: bool,
    /// The pending proposal of new network parameters, whose deadline has not passed yet.
    proposed: Option<ParametersProposal>,
}

impl ExistingParameters {
    pub(crate) fn read(
        plan: &NetworkPlan,
        ca: &NetworkCa,
        now: UnixTime,
        warnings: &mut Vec<String>,
    ) -> Result<Self, BootstrapError> {
        let mut newest: Option<(SignedNetworkParameters, NetworkParameters)> = None;
        let mut diverged = false;
        let mut proposed: Option<ParametersProposal> = None;
        let mut unusable = None;
        for directory in plan.parameters_directories() {
            let path = directory.join(PARAMETERS_UPDATE_FILE);
            if let Ok(found) = ParametersProposal::read(&path, &ca.trust(), now)
                && proposed
                    .as_ref()
                    .is_none_or(|known| found.parameters.epoch > known.parameters.epoch)
            {
                proposed = Some(found);
            }
            let path = directory.join(NETWORK_PARAMETERS_FILE);
            if matches!(path.try_exists(), Ok(false)) {
                continue;
            }
            match read_parameters(&path, &ca.trust(), now) {
                Ok((signed, parameters)) => {
                    let epoch = parameters.epoch;
                    let hash = signed.hash();
                    let known = newest.as_ref().map(|(s, p)| (p.epoch, s.hash()));
                    match known {
                        Some((known, other)) if known == epoch => diverged |= other != hash,
                        Some((known, _)) if known > epoch => {}
                        _ => {
                            diverged = false;
                            newest = Some((signed, parameters));
                        }
                    }
                }
                Err(
                    error @ NetworkFileError::Rejected {
                        source: NetworkError::PlatformVersion { .. },
                        ..
                    },
                ) => return Err(BootstrapError::ParametersTooNew(Box::new(error))),
                Err(error) => {
                    warnings.push(format!("{}; the file will be replaced", error_chain(&error)));
                    unusable.get_or_insert(error);
                }
            }
        }
        // New parameters would forget the former notaries and the retired contracts.
        if let Some(error) = unusable.filter(|_| newest.is_none()) {
            return Err(BootstrapError::ParametersUnusable(Box::new(error)));
        }
        let epoch = newest.as_ref().map_or(0, |(_, newest)| newest.epoch);
        proposed = proposed.filter(|proposal| proposal.parameters.epoch > epoch);
        // Nodes that accepted a proposal have already switched to it once its deadline has passed.
        if let Some(expired) =
            proposed.take_if(|proposal| now >= UnixTime::from(proposal.update.update_deadline))
        {
            warnings.push(format!(
                "the network parameters of epoch {}, proposed with the deadline {}, are now \
                 in effect, including for nodes in this directory that have not accepted \
                 them",
                expired.parameters.epoch, expired.update.update_deadline
            ));
            newest = Some((expired.update.parameters, expired.parameters));
            diverged = false;
        }
        Ok(Self { newest, diverged, proposed })
    }

    /// Returns the network parameters that result from the bootstrapper's options. If nothing
    /// changes, these are the existing parameters. Otherwise their epoch is higher than any current
    /// or proposed epoch.
    pub(crate) fn apply_options(
        &self,
        options: &BootstrapOptions,
        notaries: Vec<NotaryInfo>,
        now: Timestamp,
    ) -> Result<NetworkParameters, BootstrapError> {
        let mut parameters = match &self.newest {
            Some((_, newest)) => newest.clone(),
            None => NetworkParameters::initial(Vec::new(), now),
        };
        let histories =
            Vec::from_iter(options.notary_histories.iter().map(|it| it.index().clone()));
        parameters.replace_notaries(notaries, &histories, &self.distrusted(options)?)?;
        if let Some(version) = options.minimum_platform_version {
            parameters.minimum_platform_version = version;
        }
        if let Some(size) = options.max_message_size {
            parameters.max_message_size = size;
        }
        if let Some(size) = options.max_transaction_size {
            parameters.max_transaction_size = size;
        }
        if let Some(contracts) = &options.contracts {
            parameters.contracts = contracts.clone();
        }
        if let Some(days) = options.event_horizon_days {
            parameters.event_horizon_days = days;
        }
        if let Some((_, newest)) = &self.newest
            && (*newest != parameters || self.diverged)
        {
            let proposed = self.proposed.as_ref().map_or(0, |p| p.parameters.epoch);
            parameters.epoch = parameters.epoch.max(proposed).saturating_add(1);
            parameters.modified_time = now;
        }
        Ok(parameters)
    }

    /// Returns whether the existing network parameters already name `history`.
    pub(crate) fn has_history(&self, history: &Index) -> bool {
        let former = self.newest.as_ref().and_then(|(_, it)| it.former_notary(&history.notary));
        former.is_some_and(|former| former.history == history.digest())
    }

    /// Returns the names of the current and the former notaries.
    pub(crate) fn notary_names(&self) -> impl Iterator<Item = &X500Name> {
        let current = self.notaries().iter().map(|it| &it.identity.name);
        let former = self.newest.iter().flat_map(|(_, newest)| &newest.former_notaries);
        current.chain(former.map(|it| &it.identity.name))
    }

    /// Returns the legal names of the notaries to distrust, which are current or former ones.
    fn distrusted(&self, options: &BootstrapOptions) -> Result<Vec<X500Name>, BootstrapError> {
        let names = options.distrusted_notaries.iter();
        names.map(|name| Ok(name.resolve(self.notary_names())?)).collect()
    }

    /// Returns the notaries listed in the existing network parameters.
    pub(crate) fn notaries(&self) -> &[NotaryInfo] {
        match &self.newest {
            Some((_, newest)) => &newest.notaries,
            None => &[],
        }
    }

    /// Returns the identity that the existing network parameters list for the notary `name`.
    pub(crate) fn notary(&self, name: &X500Name) -> Option<&Party> {
        let mut notaries = self.notaries().iter().map(|notary| &notary.identity);
        notaries.find(|notary| notary.name == *name)
    }

    /// Returns a warning for each existing notary that the `desired` network parameters omit.
    pub(crate) fn removed_notary_warnings(&self, desired: &NetworkParameters) -> Vec<String> {
        self.notaries()
            .iter()
            .filter(|notary| !desired.is_notary(&notary.identity))
            .map(|notary| {
                let consequences = match desired.is_or_was_notary(&notary.identity) {
                    true => {
                        "its states must move to its successor, and the transactions in its final \
                         history remain valid"
                    }
                    false => {
                        "its states cannot be spent any more, nor can those of a notary that it \
                         succeeds; transactions that it signed are rejected by nodes that do not \
                         have them yet"
                    }
                };
                format!(
                    "{} (key {}) is no longer a notary of the network, because no \
                     configuration in this directory provides it; {consequences}",
                    notary.identity,
                    notary.identity.owning_key.to_string_short()
                )
            })
            .collect()
    }

    /// Returns the outcome of each request to distrust a notary, with the notary's legal name.
    pub(crate) fn distrust_warnings(
        &self,
        options: &BootstrapOptions,
        desired: &NetworkParameters,
    ) -> Result<Vec<String>, BootstrapError> {
        let newest = self.newest.iter().map(|(_, newest)| newest);
        // Compare identities, not names. A notary that was replaced after a key theft has the same
        // name as its successor.
        let distrusted_names: BTreeSet<&X500Name> = newest
            .flat_map(|newest| {
                let present = newest.notaries.iter().map(|notary| &notary.identity);
                present.chain(newest.former_notaries.iter().map(|former| &former.identity))
            })
            .filter(|notary| !desired.is_or_was_notary(notary))
            .chain(options.notary_histories.iter().map(|history| &history.index().notary))
            .map(|notary| &notary.name)
            .collect();
        let describe = |name: &X500Name| match distrusted_names.contains(name) {
            true => format!("the new parameters distrust {name}"),
            false => format!(
                "distrusting {name} has no effect: either the network trusts no notary \
                 of this name, or a configuration in this directory still provides it and \
                 must be removed first"
            ),
        };
        Ok(self.distrusted(options)?.iter().map(describe).collect())
    }

    /// Returns the network parameters that the bootstrapper distributes to the nodes.
    ///
    /// The existing signed parameters are reused unchanged if they equal `desired`, or if `desired`
    /// is only being proposed. The first parameters of a network take effect immediately, because
    /// no node exists yet to accept them.
    pub(crate) fn finish(
        self,
        desired: NetworkParameters,
        options: Option<&ProposalOptions>,
        ca: &NetworkCa,
        warnings: &mut Vec<String>,
    ) -> Result<FinalParameters, BootstrapError> {
        let Some((signed, newest)) = self.newest else {
            return FinalParameters::effective_now(desired, ParametersChange::Created, ca);
        };
        let pending = self.proposed;
        let proposal = match options {
            _ if newest == desired => pending,
            Some(options) => match pending {
                Some(pending) if is_same_proposal(&pending, &desired, options) => Some(pending),
                pending => {
                    warnings.extend(pending.as_ref().map(withdrawal_warning));
                    Some(propose(desired, options, ca)?)
                }
            },
            None => {
                warnings.extend(pending.as_ref().map(withdrawal_warning));
                let change = ParametersChange::Updated { from_epoch: newest.epoch };
                return FinalParameters::effective_now(desired, change, ca);
            }
        };
        Ok(FinalParameters {
            signed,
            content: newest,
            change: match &proposal {
                Some(proposal) => ParametersChange::Proposed {
                    epoch: proposal.parameters.epoch,
                    hash: proposal.hash(),
                },
                None => ParametersChange::Unchanged,
            },
            proposal: proposal.and_then(|proposal| proposal.signed),
        })
    }
}

/// The network parameters to distribute to the nodes.
pub(crate) struct FinalParameters {
    pub(crate) signed: SignedNetworkParameters,
    pub(crate) content: NetworkParameters,
    pub(crate) change: ParametersChange,
    /// The proposed network parameters that node operators should accept before the deadline.
    pub(crate) proposal: Option<SignedParametersUpdate>,
}

impl FinalParameters {
    fn effective_now(
        content: NetworkParameters,
        change: ParametersChange,
        ca: &NetworkCa,
    ) -> Result<Self, BootstrapError> {
        Ok(Self { signed: sign(&content, ca)?, content, change, proposal: None })
    }
}

/// Returns whether the pending network parameters proposal already matches the requested one. If
/// so, operators who have accepted it need not accept it again.
fn is_same_proposal(
    pending: &ParametersProposal,
    desired: &NetworkParameters,
    options: &ProposalOptions,
) -> bool {
    let desired = NetworkParameters {
        epoch: pending.parameters.epoch,
        modified_time: pending.parameters.modified_time,
        ..desired.clone()
    };
    pending.parameters == desired
        && pending.update.description == options.description
        && pending.update.update_deadline == options.update_deadline
}

fn withdrawal_warning(pending: &ParametersProposal) -> String {
    format!(
        "the proposed network parameters of epoch {} ({:?}) are withdrawn, even on nodes \
         that have accepted them; their changes apply only if the options of this run repeat \
         them",
        pending.parameters.epoch, pending.update.description
    )
}

fn propose(
    desired: NetworkParameters,
    options: &ProposalOptions,
    ca: &NetworkCa,
) -> Result<ParametersProposal, BootstrapError> {
    let update = ParametersUpdate {
        parameters: sign(&desired, ca)?,
        description: options.description.clone(),
        update_deadline: options.update_deadline,
    };
    let signed = SignedParametersUpdate::sign(&update, ca.certificate_authority().network_map())
        .map_err(|error| BootstrapError::Parameters(Box::new(error)))?;
    Ok(ParametersProposal { signed: Some(signed), update, parameters: desired })
}

/// Signs the network parameters. Fails if they require a newer platform version than this binary's.
pub(crate) fn sign(
    parameters: &NetworkParameters,
    ca: &NetworkCa,
) -> Result<SignedNetworkParameters, BootstrapError> {
    let required = parameters.minimum_platform_version;
    if required > PLATFORM_VERSION {
        let error = NetworkError::PlatformVersion { required };
        return Err(BootstrapError::Parameters(Box::new(error)));
    }
    SignedNetworkParameters::sign(parameters, ca.certificate_authority().network_map())
        .map_err(|error| BootstrapError::Parameters(Box::new(error)))
}
