//! The network parameters: those that the nodes have, and those that they shall have.

use std::collections::BTreeSet;

use quorate_identity::{Party, UnixTime, X500Name};
use quorate_ledger::network::{
    NetworkError, NetworkParameters, NotaryInfo, ParametersUpdate, SignedNetworkParameters,
    SignedParametersUpdate,
};
use quorate_ledger::{PLATFORM_VERSION, Timestamp};
use quorate_runtime::tasks::chain;

use super::authority::Authority;
use super::plan::Plan;
use super::report::ParametersChange;
use super::{BootstrapError, BootstrapOptions, ProposalOptions};
use crate::network_map::files::{read_parameters, read_update};
use crate::network_map::{
    NETWORK_PARAMETERS_FILE, NetworkFileError, PARAMETERS_UPDATE_FILE, Proposal,
};

/// The network parameters that the nodes have.
pub(super) struct ExistingParameters {
    newest: Option<(SignedNetworkParameters, NetworkParameters)>,
    /// Nodes have different ones of the newest epoch; only a further epoch unites them.
    divided: bool,
    /// What is proposed to them, and waits for its deadline.
    proposed: Option<Proposal>,
}

impl ExistingParameters {
    pub(super) fn read(
        plan: &Plan,
        authority: &Authority,
        now: UnixTime,
        warnings: &mut Vec<String>,
    ) -> Result<Self, BootstrapError> {
        let mut newest: Option<(SignedNetworkParameters, NetworkParameters)> = None;
        let mut divided = false;
        let mut proposed: Option<Proposal> = None;
        for node in &plan.nodes {
            let path = node.directory.join(PARAMETERS_UPDATE_FILE);
            if let Ok(found) = read_update(&path, authority.root(), now)
                && proposed
                    .as_ref()
                    .is_none_or(|known| found.parameters.epoch > known.parameters.epoch)
            {
                proposed = Some(found);
            }
            let path = node.directory.join(NETWORK_PARAMETERS_FILE);
            if matches!(path.try_exists(), Ok(false)) {
                continue;
            }
            match read_parameters(&path, authority.root(), now) {
                Ok((signed, parameters)) => {
                    let (epoch, hash) = (parameters.epoch, signed.hash());
                    let known = newest.as_ref().map(|(s, p)| (p.epoch, s.hash()));
                    match known {
                        Some((known, other)) if known == epoch => divided |= other != hash,
                        Some((known, _)) if known > epoch => {}
                        _ => {
                            divided = false;
                            newest = Some((signed, parameters));
                        }
                    }
                }
                Err(
                    error @ NetworkFileError::Refused {
                        source: NetworkError::PlatformVersion { .. },
                        ..
                    },
                ) => return Err(BootstrapError::ParametersTooNew(Box::new(error))),
                Err(error) => warnings.push(format!("{}; it is replaced", chain(&error))),
            }
        }
        let epoch = newest.as_ref().map_or(0, |(_, newest)| newest.epoch);
        proposed = proposed.filter(|proposal| proposal.parameters.epoch > epoch);
        // Nodes have gone over to these by themselves.
        if let Some(past) =
            proposed.take_if(|proposal| now >= UnixTime::from(proposal.update.update_deadline))
        {
            warnings.push(format!(
                "the network parameters of epoch {}, proposed until {}, are in force now, also for nodes here that have not \
                 accepted them",
                past.parameters.epoch, past.update.update_deadline
            ));
            newest = Some((past.update.parameters, past.parameters));
            divided = false;
        }
        Ok(Self {
            newest,
            divided,
            proposed,
        })
    }

    /// What the parameters shall be: the old ones to the letter, or others of an epoch that was neither in force nor proposed.
    pub(super) fn changed(
        &self,
        options: &BootstrapOptions,
        notaries: Vec<NotaryInfo>,
        now: Timestamp,
    ) -> NetworkParameters {
        let mut parameters = match &self.newest {
            Some((_, newest)) => newest.clone(),
            None => NetworkParameters::first(Vec::new(), now),
        };
        parameters.notaries = notaries;
        // Their signatures of the past stand in histories that others have yet to verify.
        let before = self.notaries().iter().map(|notary| &notary.identity);
        let mut former = std::mem::take(&mut parameters.former_notaries);
        former.extend(before.cloned());
        former.retain(|notary| {
            !parameters.is_notary(notary) && !options.distrusted_notaries.contains(&notary.name)
        });
        parameters.former_notaries = former;
        if let Some(version) = options.minimum_platform_version {
            parameters.minimum_platform_version = version;
        }
        if let Some(size) = options.max_message_size {
            parameters.max_message_size = size;
        }
        if let Some(size) = options.max_transaction_size {
            parameters.max_transaction_size = size;
        }
        if let Some(days) = options.event_horizon_days {
            parameters.event_horizon_days = days;
        }
        if self
            .newest
            .as_ref()
            .is_some_and(|(_, newest)| *newest != parameters || self.divided)
        {
            let proposed = self.proposed.as_ref().map_or(0, |p| p.parameters.epoch);
            parameters.epoch = parameters.epoch.max(proposed).saturating_add(1);
            parameters.modified_time = now;
        }
        parameters
    }

    /// The notaries that the network has.
    pub(super) fn notaries(&self) -> &[NotaryInfo] {
        match &self.newest {
            Some((_, newest)) => &newest.notaries,
            None => &[],
        }
    }

    /// The notary of this name, as the network knows it.
    pub(super) fn notary(&self, name: &X500Name) -> Option<&Party> {
        let mut notaries = self.notaries().iter().map(|notary| &notary.identity);
        notaries.find(|notary| notary.name == *name)
    }

    /// Notaries that would be notaries no longer.
    pub(super) fn losses(&self, wanted: &NetworkParameters) -> Vec<String> {
        self.notaries()
            .iter()
            .filter(|notary| !wanted.is_notary(&notary.identity))
            .map(|notary| {
                let past = match wanted.is_or_was_notary(&notary.identity) {
                    true => "what it has signed stays valid",
                    false => "what it has signed is refused by all who do not have it yet",
                };
                format!(
                    "{} (key {}) is a notary of the network no longer, for no configuration here provides it: \
                     states that it guards can be moved only after it is one again; {past}",
                    notary.identity,
                    notary.identity.owning_key.to_string_short()
                )
            })
            .collect()
    }

    /// Whom the operator distrusts without any effect.
    pub(super) fn vain_distrust(
        &self,
        options: &BootstrapOptions,
        wanted: &NetworkParameters,
    ) -> Vec<String> {
        let newest = self.newest.iter().map(|(_, newest)| newest);
        // One that was replaced after its key was stolen has the name of its successor.
        let gone: BTreeSet<&X500Name> = newest
            .flat_map(|newest| {
                let present = newest.notaries.iter().map(|notary| &notary.identity);
                present.chain(&newest.former_notaries)
            })
            .filter(|notary| !wanted.is_or_was_notary(notary))
            .map(|notary| &notary.name)
            .collect();
        let distrusted = options.distrusted_notaries.iter();
        distrusted
            .filter(|name| !gone.contains(name))
            .map(|name| {
                format!(
                    "to distrust {name} has no effect: the network trusts no notary of this name, or a configuration here \
                     still provides it and has to be removed first"
                )
            })
            .collect()
    }

    /// The parameters to hand out: the old ones to the byte if they already say it, or if the new ones are only proposed.
    /// The first of a network are in force at once: there is nobody who could accept them.
    pub(super) fn finish(
        self,
        wanted: NetworkParameters,
        options: Option<&ProposalOptions>,
        authority: &Authority,
        warnings: &mut Vec<String>,
    ) -> Result<FinishedParameters, BootstrapError> {
        let Some((signed, newest)) = self.newest else {
            return FinishedParameters::in_force(wanted, ParametersChange::Made, authority);
        };
        let open = self.proposed;
        let proposal = match options {
            _ if newest == wanted => open,
            Some(options) => match open {
                Some(open) if says(&open, &wanted, options) => Some(open),
                open => {
                    warnings.extend(open.as_ref().map(withdrawn));
                    Some(propose(wanted, options, authority)?)
                }
            },
            None => {
                warnings.extend(open.as_ref().map(withdrawn));
                let change = ParametersChange::Updated {
                    from_epoch: newest.epoch,
                };
                return FinishedParameters::in_force(wanted, change, authority);
            }
        };
        Ok(FinishedParameters {
            signed,
            content: newest,
            change: match &proposal {
                Some(proposal) => ParametersChange::Proposed {
                    epoch: proposal.parameters.epoch,
                    hash: proposal.hash(),
                },
                None => ParametersChange::Unchanged,
            },
            proposal: proposal.map(|proposal| proposal.signed),
        })
    }
}

/// The parameters to hand out.
pub(super) struct FinishedParameters {
    pub(super) signed: SignedNetworkParameters,
    pub(super) content: NetworkParameters,
    pub(super) change: ParametersChange,
    /// Those that wait for their deadline, for the nodes' operators to accept.
    pub(super) proposal: Option<SignedParametersUpdate>,
}

impl FinishedParameters {
    fn in_force(
        content: NetworkParameters,
        change: ParametersChange,
        authority: &Authority,
    ) -> Result<Self, BootstrapError> {
        Ok(Self {
            signed: sign(&content, authority)?,
            content,
            change,
            proposal: None,
        })
    }
}

/// Whether this is already proposed, so that those who have accepted it need not do so again.
fn says(open: &Proposal, wanted: &NetworkParameters, options: &ProposalOptions) -> bool {
    let wanted = NetworkParameters {
        epoch: open.parameters.epoch,
        modified_time: open.parameters.modified_time,
        ..wanted.clone()
    };
    open.parameters == wanted
        && open.update.description == options.description
        && open.update.update_deadline == options.update_deadline
}

fn withdrawn(open: &Proposal) -> String {
    format!(
        "the proposed network parameters of epoch {} ({:?}) are withdrawn, also where they were accepted; what they would \
         have changed is changed only if the options of this call say so, too",
        open.parameters.epoch, open.update.description
    )
}

fn propose(
    wanted: NetworkParameters,
    options: &ProposalOptions,
    authority: &Authority,
) -> Result<Proposal, BootstrapError> {
    let update = ParametersUpdate {
        parameters: sign(&wanted, authority)?,
        description: options.description.clone(),
        update_deadline: options.update_deadline,
    };
    let signed = SignedParametersUpdate::sign(&update, authority.certifies().network_map())
        .map_err(|error| BootstrapError::Parameters(Box::new(error)))?;
    Ok(Proposal {
        signed,
        update,
        parameters: wanted,
    })
}

/// Signs parameters that this program can handle.
pub(super) fn sign(
    parameters: &NetworkParameters,
    authority: &Authority,
) -> Result<SignedNetworkParameters, BootstrapError> {
    let wanted = parameters.minimum_platform_version;
    if wanted > PLATFORM_VERSION {
        return Err(BootstrapError::Parameters(Box::new(
            NetworkError::PlatformVersion { wanted },
        )));
    }
    SignedNetworkParameters::sign(parameters, authority.certifies().network_map())
        .map_err(|error| BootstrapError::Parameters(Box::new(error)))
}
