//! The network parameters: the first ones, proposals, and the flag day on which one takes effect.

use quorate_identity::{CertRole, Party, SecureHash, X500Name};
use quorate_ledger::contract_policy::ContractPolicy;
use quorate_ledger::network::{
    NetworkParameters, NotaryInfo, ParametersUpdate, SignedNetworkParameters, SignedNodeInfo,
    SignedParametersUpdate,
};
use quorate_ledger::{PLATFORM_VERSION, Timestamp};
use quorate_node_network::notary_history::Export;
use quorate_storage::network::{Filter, Session};
use serde::Serialize;

use crate::error::Error;
use crate::members::check_certified;
use crate::registry::{Change, Parameters, Published, Registry};

/// Identifies a notary. A node with a service identity stands for that identity.
#[derive(Debug, Clone)]
pub enum Notary {
    /// A certified service identity, or a node that has published its node info.
    Name(X500Name),
    /// The node info of a certified node, which need not have started yet.
    NodeInfo(SignedNodeInfo),
}

/// Changes to the current network parameters, or to the defaults. `None` keeps a value.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    /// The notaries to add or replace, each with whether it is validating.
    pub notaries: Vec<(Notary, bool)>,
    /// The notaries to remove. Each needs a final history, unless it is distrusted.
    pub removed_notaries: Vec<X500Name>,
    /// The final histories of removed notaries.
    pub notary_histories: Vec<Export>,
    /// The former notaries whose past signatures are no longer trusted.
    pub distrusted_notaries: Vec<X500Name>,
    /// The lowest platform version that may take part.
    pub minimum_platform_version: Option<u32>,
    /// The maximum message size in bytes.
    pub max_message_size: Option<u64>,
    /// The maximum transaction size in bytes.
    pub max_transaction_size: Option<u64>,
    /// The days after which a node that has stopped publishing its node info leaves the map.
    pub event_horizon_days: Option<u32>,
    /// The complete new lists of trusted and retired contracts.
    pub contracts: Option<ContractPolicy>,
}

/// The parameters in effect and their planned update.
#[derive(Debug, Serialize)]
pub struct Overview {
    /// The hash of the parameters in effect.
    pub hash: SecureHash,
    /// The parameters in effect.
    pub parameters: NetworkParameters,
    /// The planned update, if any.
    pub proposal: Option<Proposal>,
}

/// Proposed parameters, and which of the nodes in the map have accepted them.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Proposal {
    /// The hash with which members accept the proposal.
    pub hash: SecureHash,
    /// The operator's explanation of the change.
    pub description: String,
    /// The earliest time for the flag day.
    pub deadline: Timestamp,
    /// The proposed parameters.
    pub parameters: NetworkParameters,
    /// The nodes that have acknowledged the proposal.
    pub accepted_by: Vec<X500Name>,
    /// The nodes that have not.
    pub not_accepted_by: Vec<X500Name>,
}

pub(crate) fn not_set() -> Error {
    Error::Unavailable(
        "the network has no parameters yet; the network operator must run `quorate network \
         parameters set`"
            .into(),
    )
}

fn no_proposal() -> Error {
    Error::NotFound("no network parameters are proposed".into())
}

/// Returns the parameters in effect and their planned update.
pub async fn show(registry: &Registry) -> Result<Overview, Error> {
    let published = registry.published().await?;
    let current = &published.parameters().ok_or_else(not_set)?.current;
    Ok(Overview {
        hash: current.hash(),
        parameters: current.unverified()?,
        proposal: proposal(&published, &mut registry.read().await?).await?,
    })
}

async fn proposal(published: &Published, session: &mut Session) -> Result<Option<Proposal>, Error> {
    let Some(update) = published.parameters().and_then(|it| it.update.as_ref()) else {
        return Ok(None);
    };
    let update = update.unverified()?;
    let hash = update.parameters.hash();
    let mut accepted_by = Vec::new();
    let mut not_accepted_by = Vec::new();
    for node in session.nodes().await? {
        if node.accepted_parameters == Some(hash) {
            accepted_by.push(node.name);
        } else if published.lists(&node) {
            not_accepted_by.push(node.name);
        }
    }
    Ok(Some(Proposal {
        hash,
        parameters: update.parameters.unverified()?,
        description: update.description,
        deadline: update.update_deadline,
        accepted_by,
        not_accepted_by,
    }))
}

/// Signs the first parameters and the first map, and returns the parameters.
///
/// # Errors
/// Refuses invalid changes, and a network that already has parameters.
pub async fn set(registry: &Registry, changes: &Changes) -> Result<NetworkParameters, Error> {
    let mut change = registry.repair().await?;
    if change.parameters().is_some() {
        return Err(Error::Conflict(
            "the network already has parameters; change them with `quorate network parameters \
             propose`"
                .into(),
        ));
    }
    let defaults = NetworkParameters::initial(Vec::new(), change.now);
    let content = apply(registry, &mut change, &defaults, changes).await?;
    let parameters = Parameters {
        current: sign(registry, content.clone()).await?,
        update: None,
        last_epoch: content.epoch,
    };
    change.set_parameters(parameters).await?;
    change.commit().await?;
    Ok(content)
}

/// Advertises changed parameters in the map, and returns them.
///
/// # Errors
/// Refuses invalid or empty changes, a deadline in the past, and a second proposal.
pub async fn propose(
    registry: &Registry,
    changes: &Changes,
    description: &str,
    deadline: Timestamp,
) -> Result<NetworkParameters, Error> {
    // Each part has its own commit, so that a long history does not delay revocations.
    for export in &changes.notary_histories {
        for part in export.parts() {
            let part = part.map_err(Error::invalid)?;
            let mut session = registry.write().await?;
            session.put_history_part(part).await?;
            session.commit().await?;
        }
    }
    let mut change = registry.repair().await?;
    let mut parameters = change.parameters().ok_or_else(not_set)?.clone();
    if parameters.update.is_some() {
        return Err(Error::Conflict(
            "other parameters are already proposed; run `quorate network parameters cancel` or \
             `flag-day` first"
                .into(),
        ));
    }
    if deadline <= change.now {
        let reason = format!("the deadline {deadline} has passed; choose a later time");
        return Err(Error::Invalid(reason));
    }
    let current = parameters.current.unverified()?;
    let mut content = apply(registry, &mut change, &current, changes).await?;
    if content == current {
        return Err(Error::Invalid("the proposal changes no parameter".into()));
    }
    parameters.last_epoch += 1;
    content.epoch = parameters.last_epoch;
    content.modified_time = change.now;
    let update = ParametersUpdate {
        parameters: sign(registry, content.clone()).await?,
        description: description.to_owned(),
        update_deadline: deadline,
    };
    let update = registry
        .sign(move |signers| Ok(SignedParametersUpdate::sign(&update, signers.network_map())?));
    parameters.update = Some(update.await?);
    change.set_parameters(parameters).await?;
    change.commit().await?;
    Ok(content)
}

/// Withdraws the proposal, also from the nodes that have accepted it.
pub async fn cancel(registry: &Registry) -> Result<(), Error> {
    let mut change = registry.repair().await?;
    let mut parameters = change.parameters().ok_or_else(not_set)?.clone();
    parameters.update.take().ok_or_else(no_proposal)?;
    change.set_parameters(parameters).await?;
    change.commit().await
}

/// Puts the proposal into effect, and returns it.
///
/// # Errors
/// Refuses before the proposal's deadline.
pub async fn flag_day(registry: &Registry) -> Result<Proposal, Error> {
    let mut change = registry.repair().await?;
    let mut parameters = change.parameters().ok_or_else(not_set)?.clone();
    let proposal = proposal(&change.before, &mut change.session).await?;
    let (proposal, update) = proposal.zip(parameters.update.take()).ok_or_else(no_proposal)?;
    if change.now < proposal.deadline {
        return Err(Error::Conflict(format!(
            "members may accept the proposal until its deadline, {}; run the flag day after that",
            proposal.deadline
        )));
    }
    parameters.current = update.unverified()?.parameters;
    change.set_parameters(parameters).await?;
    change.commit().await?;
    Ok(proposal)
}

async fn sign(
    registry: &Registry,
    content: NetworkParameters,
) -> Result<SignedNetworkParameters, Error> {
    registry
        .sign(move |signers| Ok(SignedNetworkParameters::sign(&content, signers.network_map())?))
        .await
}

async fn apply(
    registry: &Registry,
    change: &mut Change<'_>,
    old: &NetworkParameters,
    changes: &Changes,
) -> Result<NetworkParameters, Error> {
    let mut notaries = old.notaries.clone();
    for name in &changes.removed_notaries {
        if old.notary(name).is_none() {
            return Err(Error::NotFound(format!("{name} is not a notary")));
        }
        notaries.retain(|notary| notary.identity.name != *name);
    }
    for (notary, validating) in &changes.notaries {
        let identity = resolve(registry, change, notary).await?;
        notaries.retain(|notary| notary.identity.name != identity.name);
        notaries.push(NotaryInfo { identity, validating: *validating });
    }
    let mut new = NetworkParameters {
        minimum_platform_version: changes
            .minimum_platform_version
            .unwrap_or(old.minimum_platform_version),
        max_message_size: changes.max_message_size.unwrap_or(old.max_message_size),
        max_transaction_size: changes.max_transaction_size.unwrap_or(old.max_transaction_size),
        event_horizon_days: changes.event_horizon_days.unwrap_or(old.event_horizon_days),
        contracts: changes.contracts.as_ref().unwrap_or(&old.contracts).clone(),
        ..old.clone()
    };
    let histories = Vec::from_iter(changes.notary_histories.iter().map(|it| it.index().clone()));
    new.replace_notaries(notaries, &histories, &changes.distrusted_notaries)
        .map_err(Error::invalid)?;
    for name in &changes.distrusted_notaries {
        let former = old.former_notaries.iter().map(|it| &it.identity);
        let mut trusted = old.notaries.iter().map(|it| &it.identity).chain(former);
        let is_replaced = histories.iter().any(|index| index.notary.name == *name);
        if !is_replaced && !trusted.any(|it| it.name == *name && !new.is_or_was_notary(it)) {
            return Err(Error::Invalid(format!(
                "{name} is not a former notary; to distrust a current notary, also remove it"
            )));
        }
    }
    if new.minimum_platform_version > PLATFORM_VERSION {
        return Err(Error::Invalid(format!(
            "the minimum platform version exceeds {PLATFORM_VERSION}, the version of this release; \
             upgrade the network services first"
        )));
    }
    Ok(new)
}

async fn resolve(
    registry: &Registry,
    change: &mut Change<'_>,
    notary: &Notary,
) -> Result<Party, Error> {
    let signed = match notary {
        Notary::NodeInfo(signed) => signed.clone(),
        Notary::Name(name) => {
            let request = change.session.requests(Filter::Approved(name)).await?.pop();
            if let Some(service) = request.filter(|it| it.role == CertRole::ServiceIdentity) {
                return Ok(Party::new(service.name, service.key));
            }
            let Some((_, signed)) = change.session.node(name).await? else {
                return Err(Error::NotFound(format!(
                    "{name} is not a certified service identity and has published no node info; \
                     pass the file from its `quorate node generate-node-info` instead"
                )));
            };
            signed
        }
    };
    let info = check_certified(registry, change, &signed).await?;
    Ok(info.parties().last().expect("a valid node info has an identity"))
}
