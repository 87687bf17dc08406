//! The members of the network: their node infos, their acknowledgements and their revocation.
//!
//! A member has one row, which each newer node info replaces, so it cannot make the state grow.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_identity::{CertRole, CertificatePath, X500Name};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{NodeInfo, SignedNodeInfo, SignedParametersAck};
use quorate_storage::network::{Filter, Node, Request, Status};

use crate::doorman::{classify, new_id};
use crate::error::Error;
use crate::registry::{Change, FirstUse, Published, Registry};

/// Publishing an unchanged node info is recorded at most this often. Node infos are public, so any
/// client can repeat one.
const HEARTBEAT_RESOLUTION: Duration = Duration::from_hours(1);

/// A name that the doorman has certified.
#[derive(Debug)]
pub struct Member {
    /// The request for the name's newest certificate.
    pub request: Request,
    /// The name's published node info, if any.
    pub node: Option<(Node, NodeInfo)>,
    /// Whether the current map lists that node info.
    pub is_listed: bool,
}

impl Member {
    /// Returns `listed`, `dropped` from the map, `certified` without a node info, `service` or `revoked`.
    pub fn status(&self) -> &'static str {
        match (&self.request.status, &self.node) {
            (_, Some(_)) if self.is_listed => "listed",
            (_, Some(_)) => "dropped",
            (Status::Approved(_), None) if self.request.role == CertRole::ServiceIdentity => {
                "service"
            }
            (Status::Approved(_), None) => "certified",
            (other, None) => other.as_str(),
        }
    }

    /// Returns the certificates that the member uses, which may not be its newest. A revoked one has none.
    pub fn certificates(&self) -> Option<&CertificatePath> {
        match (&self.request.status, &self.node) {
            (_, Some((_, info))) => Some(info.identities[0].path()),
            (Status::Approved(path), None) => Some(path),
            (_, None) => None,
        }
    }
}

/// The result of revoking a name.
#[derive(Debug)]
pub struct Revoked {
    /// The number of certificates that were revoked.
    pub certificates: usize,
    /// How many of them are on no CRL, because their doorman is retired but not revoked.
    pub without_crl: usize,
}

/// Returns all certified names, including revoked ones, sorted by name.
pub async fn list(registry: &Registry) -> Result<Vec<Member>, Error> {
    let published = registry.published().await?;
    let mut session = registry.read().await?;
    let mut requests = session.requests(Filter::All).await?;
    requests.retain(|it| matches!(it.status, Status::Approved(_) | Status::Revoked(_)));
    // The last request of a name wins, and an approved one takes precedence over a revoked one.
    requests.sort_by_key(|it| matches!(it.status, Status::Approved(_)));
    let newest = BTreeMap::from_iter(requests.into_iter().map(|it| (it.name.clone(), it)));
    let mut members = Vec::new();
    for (name, request) in newest {
        let node = match session.node(&name).await? {
            Some((node, signed)) => Some((node, signed.unverified()?)),
            None => None,
        };
        let is_listed = node.as_ref().is_some_and(|(it, _)| published.lists(it));
        members.push(Member { request, node, is_listed });
    }
    Ok(members)
}

/// Stores a member's node info and signs a map that lists it. `throttle` receives the verified
/// name, and may refuse it, before anything is written.
pub(crate) async fn publish(
    registry: &Registry,
    signed: &SignedNodeInfo,
    throttle: impl FnOnce(&X500Name) -> Result<(), Error>,
) -> Result<(), Error> {
    // Check without the write lock first, so that only a member's own changes delay other writers.
    let published = registry.published().await?;
    let now = registry.now();
    registry.check_signers(&published)?;
    let info = signed.verify(&published.trust, now.into()).map_err(Error::forbidden)?;
    for identity in &info.identities {
        revoke_if_missed(registry, &published, issued_path(identity.path())?).await?;
    }
    check_signing_keys(&published, &info)?;
    let identity = &info.identities[0];
    let node_ca = issued_path(identity.path())?;
    let name = node_ca.name();
    let stored = registry.read().await?.node(name).await?;
    check_newer(&info, stored.as_ref())?;
    if stored.is_some_and(|(node, _)| {
        node.hash == signed.hash() && now.since(node.published_at) < HEARTBEAT_RESOLUTION
    }) {
        return Ok(());
    }
    throttle(name)?;

    let mut change = registry.change().await?;
    check_certified(registry, &mut change, signed).await?;
    let stored = change.session.node(name).await?;
    check_newer(&info, stored.as_ref())?;
    let expiry = info.identities.iter().map(|it| it.path().expires_at()).min();
    let node = Node {
        name: name.clone(),
        hash: signed.hash(),
        published_at: now,
        expires_at: expiry.map_or(now, |time| Timestamp::from_seconds(time.0)),
        accepted_parameters: stored.and_then(|(node, _)| node.accepted_parameters),
    };
    change.session.put_node(&node, signed).await?;
    change.record_use(FirstUse {
        node_ca: node_ca.public_key().clone(),
        party: identity.party(),
        signing_key: identity.signing_key().clone(),
    });
    change.commit().await?;
    tracing::info!(serial = info.serial, "{name} has published its node info");
    Ok(())
}

/// Revokes and refuses a valid certificate whose key is revoked. [`revoke`] misses a renewal that a
/// restored backup lacks, and nodes accept that certificate until a CRL lists it.
async fn revoke_if_missed(
    registry: &Registry,
    published: &Published,
    path: CertificatePath,
) -> Result<(), Error> {
    let same_key = Filter::Key(path.public_key());
    let mut requests = registry.read().await?.requests(same_key).await?;
    requests.retain(|it| matches!(it.status, Status::Revoked(_)));
    let is_recorded = requests.iter().any(|it| {
        matches!(&it.status, Status::Revoked(known) if known.leaf().serial() == path.leaf().serial())
    });
    let is_missed = !is_recorded && published.can_revoke(&path);
    let Some(mut request) = requests.pop().filter(|_| is_missed) else {
        return Ok(());
    };
    let name = path.name().clone();
    request.id = new_id();
    request.status = Status::Revoked(path);
    let mut change = registry.change().await?;
    change.session.put_request(&request).await?;
    change.renew_signatures();
    change.commit().await?;
    tracing::warn!("revoked an unrecorded certificate of {name}, because its key is revoked");
    Err(Error::Forbidden(format!("the certificate of {name} is revoked")))
}

fn check_signing_keys(published: &Published, info: &NodeInfo) -> Result<(), Error> {
    if published.key_successions()?.admits(info) {
        return Ok(());
    }
    Err(Error::Forbidden(format!(
        "the published key successions give {} another signing key than its node info has",
        info.identities[0].name()
    )))
}

fn check_newer(info: &NodeInfo, stored: Option<&(Node, SignedNodeInfo)>) -> Result<(), Error> {
    let Some((Node { name, .. }, stored)) = stored else {
        return Ok(());
    };
    let stored = stored.unverified()?;
    if stored != *info && stored.serial >= info.serial {
        return Err(Error::Conflict(format!(
            "{name} has already published a node info with the serial {}; publish one with a \
             higher serial",
            stored.serial
        )));
    }
    Ok(())
}

/// Returns the part of a valid identity's path that starts at the certificate that a doorman issued.
fn issued_path(path: &CertificatePath) -> Result<CertificatePath, Error> {
    let start = usize::from(path.leaf().role() == Some(CertRole::LegalIdentity));
    let issued = CertificatePath::new(path.certificates()[start..].to_vec());
    // Path validation also accepts a legal identity directly below a doorman, which we never issue.
    let issued = issued.ok().filter(|issued| issued.name() == path.name());
    issued.ok_or_else(|| not_certified(path.name()))
}

fn not_certified(name: &X500Name) -> Error {
    Error::Forbidden(format!(
        "this doorman has not certified {name}; register with `quorate node register`"
    ))
}

/// Verifies a node info, and checks that the doorman has certified each of its identities.
pub(crate) async fn check_certified(
    registry: &Registry,
    change: &mut Change<'_>,
    signed: &SignedNodeInfo,
) -> Result<NodeInfo, Error> {
    let info = signed.verify(&change.before.trust, change.now.into());
    let info = info.map_err(Error::forbidden)?;
    check_signing_keys(&change.before, &info)?;
    for identity in &info.identities {
        let name = identity.name();
        let path = issued_path(identity.path())?;
        let approved = change.session.requests(Filter::Approved(name)).await?;
        // Serials are compared, because a certificate's ECDSA signature can be altered.
        let is_recorded = approved.iter().any(|request| {
            matches!(&request.status, Status::Approved(known)
                if known.leaf().serial() == path.leaf().serial() && request.key == *path.public_key())
        });
        if is_recorded {
            continue;
        }
        // A restored backup lacks the certificates issued since. The doorman's signature proves the
        // approval. Without a record, the name would be free and the certificate irrevocable.
        let role = path.leaf().role().filter(|_| change.before.can_revoke(&path));
        let request = Request {
            id: new_id(),
            name: name.clone(),
            role: role.ok_or_else(|| not_certified(name))?,
            key: path.public_key().clone(),
            email: None,
            client: "recovered".into(),
            status: Status::Approved(path),
            changed_at: change.now,
        };
        match classify(registry, &mut change.session, &request).await {
            Err(Error::Conflict(reason)) => return Err(Error::Forbidden(reason)),
            other => other?,
        };
        change.session.put_request(&request).await?;
        tracing::warn!(
            "recording a certificate of {name} that the doorman's key has signed but the database \
             lacks; unless a backup was restored, that key is compromised"
        );
    }
    Ok(info)
}

/// Records that a member has accepted the proposed parameters. A late acknowledgement of the
/// current parameters succeeds and changes nothing.
pub(crate) async fn acknowledge(
    registry: &Registry,
    ack: &SignedParametersAck,
) -> Result<(), Error> {
    let published = registry.published().await?;
    registry.check_signers(&published)?;
    let verified = ack.verify(&published.trust, registry.now().into());
    let (member, hash) = verified.map_err(Error::forbidden)?;
    let parameters = published.parameters();
    if parameters.is_some_and(|it| it.current.hash() == hash) {
        return Ok(());
    }
    let update = parameters.and_then(|it| it.update.as_ref());
    let update = update.map(|update| update.unverified()).transpose()?;
    if update.is_none_or(|update| update.parameters.hash() != hash) {
        return Err(Error::Conflict(format!(
            "the network parameters {hash} are neither proposed nor in effect"
        )));
    }
    let name = member.name();
    let check_sender = |stored: Option<(Node, SignedNodeInfo)>| match stored {
        Some((node, info))
            if info.unverified()?.identities[0].signing_key() == member.signing_key() =>
        {
            Ok((node, info))
        }
        _ => Err(Error::Forbidden(format!(
            "{name} has published no node info with this key; publish it first"
        ))),
    };
    let (node, _) = check_sender(registry.read().await?.node(name).await?)?;
    if node.accepted_parameters != Some(hash) {
        let mut session = registry.write().await?;
        let (mut node, info) = check_sender(session.node(name).await?)?;
        node.accepted_parameters = Some(hash);
        session.put_node(&node, &info).await?;
        session.commit().await?;
        tracing::info!("{name} has accepted the network parameters {hash}");
    }
    Ok(())
}

/// Revokes all certificates of `name`, and publishes new CRLs and a map without it.
///
/// # Errors
/// Refuses a name without certificates. Unless `force` is set, also refuses a current or proposed
/// notary and its workers.
pub async fn revoke(registry: &Registry, name: &X500Name, force: bool) -> Result<Revoked, Error> {
    let mut change = registry.repair().await?;
    if !force && provides_notary(&mut change, name).await? {
        return Err(Error::Conflict(format!(
            "{name} provides a notary, whose states cannot be spent without it; move them to \
             another notary first, or revoke it with --force"
        )));
    }
    let mut paths = Vec::new();
    for mut request in change.session.requests(Filter::Name(name)).await? {
        request.status = match request.status {
            Status::Approved(path) => {
                paths.push(path.clone());
                Status::Revoked(path)
            }
            Status::Pending => Status::Rejected("the member was revoked".into()),
            Status::Rejected(_) | Status::Revoked(_) => continue,
        };
        request.changed_at = change.now;
        change.session.put_request(&request).await?;
    }
    if paths.is_empty() {
        return Err(Error::NotFound(format!(
            "{name} is already revoked or was never certified; see `quorate network members`"
        )));
    }
    change.session.delete_node(name).await?;
    change.renew_signatures();
    change.commit().await?;
    let trust = registry.published().await?.trust.clone();
    let now = registry.now().into();
    let is_accepted = |path: &&CertificatePath| {
        path.expires_at() >= now && trust.check_revocation(path, now).is_ok()
    };
    Ok(Revoked { certificates: paths.len(), without_crl: paths.iter().filter(is_accepted).count() })
}

pub(crate) async fn provides_notary(
    change: &mut Change<'_>,
    name: &X500Name,
) -> Result<bool, Error> {
    let mut names = vec![name.clone()];
    if let Some((_, signed)) = change.session.node(name).await? {
        names.extend(signed.unverified()?.parties().map(|party| party.name));
    }
    let Some(parameters) = change.parameters() else {
        return Ok(false);
    };
    let mut notaries = parameters.current.unverified()?.notaries;
    if let Some(update) = &parameters.update {
        notaries.extend(update.unverified()?.parameters.unverified()?.notaries);
    }
    Ok(notaries.iter().any(|it| names.contains(&it.identity.name)))
}
