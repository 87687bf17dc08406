//! Certificate requests and the operator's decisions.
//!
//! Approval reserves a name. A pending request does not, so an applicant cannot block a name by
//! asking for it. The same rules are therefore checked at submission and again at approval.

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::{CertRole, CertificatePath, Csr, PartyName, ResolveError, X500Name};
use quorate_runtime::Entropy;
use quorate_storage::network::{Filter, Session};
pub use quorate_storage::network::{Request, Status};
use unicode_normalization::UnicodeNormalization as _;

use crate::error::Error;
use crate::registry::Registry;

/// The length of a request id, before it is written in hexadecimal.
const ID_BYTES: usize = 16;

/// The `client` of a request that the operator has submitted. No limit applies to it.
pub const OPERATOR: &str = "operator";

/// What approving a request would mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The name has no unrevoked certificate.
    New,
    /// The name has an unrevoked certificate with the same key and role.
    Renewal,
}

/// A request with what the operator needs for the decision.
#[derive(Debug)]
pub struct Review {
    /// The stored request.
    pub request: Request,
    /// For a pending request, its kind or the reason why it cannot be approved.
    pub kind: Option<Result<Kind, Error>>,
    /// For a new name, the certified names whose organisation is the same or looks the same.
    pub similar_names: Vec<X500Name>,
    /// Whether approval would give the name of a revoked member to a new key.
    pub reuses_revoked_name: bool,
}

impl Review {
    /// Describes what the operator must consider before an approval.
    pub fn warnings(&self) -> Vec<String> {
        let Request { id, name, .. } = &self.request;
        let mut warnings = Vec::new();
        if let Some(Err(error)) = &self.kind {
            warnings.push(format!("{id} cannot be approved: {error}"));
        }
        if self.reuses_revoked_name {
            warnings.push(format!(
                "{name} belongs to a revoked member; approve {id} only if that member confirms the id"
            ));
        }
        let similar = self.similar_names.iter();
        warnings.extend(
            similar.map(|other| format!("{name} is similar to the certified name {other}")),
        );
        warnings
    }
}

/// Selects pending requests.
#[derive(Debug, Clone, Copy)]
pub enum Selection<'a> {
    /// The request with this id, or the only one with this name.
    One(&'a str),
    /// All requests from this client.
    Client(&'a str),
    /// All requests.
    All,
}

pub(crate) fn new_id() -> String {
    hex::encode(Entropy::system().bytes::<ID_BYTES>())
}

/// Stores a PKCS#10 request in DER or PEM, and returns its id. If a request with the same name, key
/// and role is pending, returns the id of that one.
///
/// # Errors
/// Refuses a bad signature, a wrong role, a taken name, a revoked key, and requests over a limit.
pub async fn submit(registry: &Registry, csr: &[u8], client: &str) -> Result<String, Error> {
    let csr = Csr::parse(csr).map_err(Error::invalid)?;
    let request = Request {
        id: new_id(),
        name: csr.name().clone(),
        role: csr.role(),
        key: csr.public_key().clone(),
        email: csr.email().map(str::to_owned),
        client: client.to_owned(),
        status: Status::Pending,
        changed_at: registry.now(),
    };
    // Check without the write lock first, so that a flood of refused requests blocks no writer.
    let known = admit(registry, &mut registry.read().await?, &request).await?;
    if let Some(id) = known {
        return Ok(id);
    }
    let mut session = registry.write().await?;
    if let Some(id) = admit(registry, &mut session, &request).await? {
        return Ok(id);
    }
    session.put_request(&request).await?;
    session.commit().await?;
    tracing::info!(client, "received the certificate request {} for {}", request.id, request.name);
    Ok(request.id)
}

/// Checks that `request` may be stored. Returns the id of an equal pending request, if any.
async fn admit(
    registry: &Registry,
    session: &mut Session,
    request: &Request,
) -> Result<Option<String>, Error> {
    let kind = classify(registry, session, request).await?;
    for other in session.requests(Filter::Key(&request.key)).await? {
        if other.status == Status::Pending && has_same_subject(&other, request) {
            return Ok(Some(other.id));
        }
    }
    // A flood must not block renewals. Each member can have only one pending.
    if kind == Kind::Renewal || request.client == OPERATOR {
        return Ok(None);
    }
    let limits = &registry.configuration().limits;
    let client = &request.client;
    let limit = limits.max_pending_requests_per_client;
    if session.count_pending(Some(client)).await? >= limit {
        return Err(Error::ClientLimit(format!(
            "{client} has reached its limit of {limit} pending certificate requests; wait until \
             the network operator has approved or rejected them"
        )));
    }
    let limit = limits.max_pending_requests;
    if session.count_pending(None).await? >= limit {
        return Err(Error::Unavailable(format!(
            "the doorman has reached its limit of {limit} pending certificate requests; try again \
             later, or contact the network operator"
        )));
    }
    Ok(None)
}

fn has_same_subject(left: &Request, right: &Request) -> bool {
    left.name == right.name && left.key == right.key && left.role == right.role
}

/// Returns the names of the signers and of the CAs above them.
fn own_names(registry: &Registry) -> Vec<X500Name> {
    let signers = registry.signers();
    let identities = signers.doormen().chain([signers.network_map()]);
    let certificates = identities.flat_map(|it| it.path().certificates());
    certificates.filter_map(|it| it.subject().legal_name().cloned()).collect()
}

/// Checks that the name, key and role of `request` may be certified.
pub(crate) async fn classify(
    registry: &Registry,
    session: &mut Session,
    request: &Request,
) -> Result<Kind, Error> {
    let Request { name, role, key, .. } = request;
    if !matches!(role, CertRole::NodeCa | CertRole::ServiceIdentity) {
        return Err(Error::Invalid(format!(
            "the doorman does not issue certificates with the role {role}; request the role node \
             CA or service identity"
        )));
    }
    if own_names(registry).contains(name) {
        return Err(Error::Conflict(format!(
            "the name {name} is taken by the network's own certificates; choose another legal name"
        )));
    }
    let mut kind = Kind::New;
    for other in session.requests(Filter::Key(key)).await? {
        match other.status {
            Status::Revoked(_) => {
                return Err(Error::Forbidden(format!(
                    "this key of {name} is revoked and is never certified again; register with a \
                     new key"
                )));
            }
            Status::Approved(_) if has_same_subject(&other, request) => kind = Kind::Renewal,
            Status::Approved(_) => {
                return Err(Error::Conflict(format!(
                    "this key is already certified as the {} of {}; generate a new key",
                    other.role, other.name
                )));
            }
            Status::Pending | Status::Rejected(_) => {}
        }
    }
    let holders = session.requests(Filter::Approved(name)).await?;
    if holders.iter().any(|holder| holder.key != *key) {
        return Err(Error::Conflict(format!(
            "the name {name} is taken: it is certified with another key; choose another legal \
             name, or ask the network operator to revoke that certificate"
        )));
    }
    Ok(kind)
}

/// Returns `text` without the differences that a reader overlooks: case, accents, spaces,
/// punctuation, and Latin letters and digits with similar shapes.
fn skeleton(text: &str) -> String {
    let letters = text.nfkd().filter(|it| it.is_alphanumeric());
    let text = String::from_iter(letters.flat_map(char::to_lowercase));
    let text = text
        .replace(['1', 'i', 'ı', 'ł'], "l")
        .replace(['0', 'ø'], "o")
        .replace(['đ', 'ð'], "d")
        .replace('ħ', "h")
        .replace('ĸ', "k")
        .replace('ŋ', "n")
        .replace('ŧ', "t");
    text.replace("rn", "m").replace("vv", "w")
}

/// Returns the skeletons of `text` with `|` and `!` read as punctuation, and as letters.
fn skeletons(text: &str) -> BTreeSet<String> {
    [skeleton(text), skeleton(&text.replace(['|', '!'], "l"))].into()
}

/// The names that are or were certified, by the skeleton of their organisation.
struct KnownNames(BTreeMap<String, BTreeSet<X500Name>>);

impl KnownNames {
    fn new(registry: &Registry, requests: &[Request]) -> Self {
        let is_issued =
            |it: &&Request| matches!(it.status, Status::Approved(_) | Status::Revoked(_));
        let issued = requests.iter().filter(is_issued).map(|it| it.name.clone());
        let mut names = BTreeMap::<_, BTreeSet<_>>::new();
        for name in issued.chain(own_names(registry)) {
            for skeleton in skeletons(name.organisation()) {
                names.entry(skeleton).or_default().insert(name.clone());
            }
        }
        Self(names)
    }

    fn similar_to(&self, name: &X500Name) -> Vec<X500Name> {
        let similar = skeletons(name.organisation()).into_iter().filter_map(|it| self.0.get(&it));
        let similar = BTreeSet::from_iter(similar.flatten()).into_iter();
        similar.filter(|other| *other != name).cloned().collect()
    }

    /// Returns a name that a reader could mistake for `name`. Several nodes of one organisation are
    /// normal, so an identical organisation alone does not count.
    fn look_alike(&self, name: &X500Name) -> Option<X500Name> {
        self.similar_to(name).into_iter().find(|other| {
            other.organisation() != name.organisation()
                || !skeletons(other.as_str()).is_disjoint(&skeletons(name.as_str()))
        })
    }
}

/// Returns all requests, in the order in which they got their status.
pub async fn list(registry: &Registry) -> Result<Vec<Review>, Error> {
    let mut session = registry.read().await?;
    let requests = session.requests(Filter::All).await?;
    let known = KnownNames::new(registry, &requests);
    let mut reviews = Vec::new();
    let revoked = requests.iter().filter(|it| matches!(it.status, Status::Revoked(_)));
    let revoked = BTreeSet::from_iter(revoked.map(|it| it.name.clone()));
    for request in requests {
        let kind = match request.status {
            Status::Pending => Some(classify(registry, &mut session, &request).await),
            _ => None,
        };
        let similar_names = match kind {
            Some(Ok(Kind::New)) => known.similar_to(&request.name),
            Some(Err(error @ Error::Database(_))) => return Err(error),
            _ => Vec::new(),
        };
        reviews.push(Review {
            reuses_revoked_name: matches!(kind, Some(Ok(Kind::New)))
                && revoked.contains(&request.name),
            request,
            kind,
            similar_names,
        });
    }
    Ok(reviews)
}

pub(crate) async fn by_id(session: &mut Session, id: &str) -> Result<Request, Error> {
    let found = match is_id(id) {
        true => session.requests(Filter::Id(id)).await?.pop(),
        false => None,
    };
    let reason = "there is no certificate request with this id; if it has expired, submit it again";
    found.ok_or_else(|| Error::NotFound(reason.into()))
}

fn wrong_status(request: &Request) -> Error {
    let Request { id, name, status, .. } = request;
    Error::Conflict(format!("the request {id} for {name} is {}", status.as_str()))
}

fn is_id(text: &str) -> bool {
    hex::decode_to_slice(text, &mut [0; ID_BYTES]).is_ok()
}

/// Resolves a legal name or an organisation among the certified names and, with `includes_pending`,
/// the requested ones. Certified names always count, so that a non-member's request is not taken for
/// a member's renewal. An organisation never selects a new name, because anyone can request one.
async fn resolve_name(
    session: &mut Session,
    text: &str,
    includes_pending: bool,
) -> Result<X500Name, Error> {
    let name: PartyName = text.parse().map_err(Error::invalid)?;
    if let PartyName::Legal(name) = name {
        return Ok(name);
    }
    let mut requests = session.requests(Filter::All).await?;
    requests.retain(|request| match request.status {
        Status::Approved(_) | Status::Revoked(_) => true,
        Status::Pending => includes_pending,
        Status::Rejected(_) => false,
    });
    let known = requests.iter().map(|it| &it.name);
    let name = name.resolve(known).map_err(|error| match error {
        ResolveError::Unknown { .. } => {
            Error::NotFound(format!("there is no certificate request with this id, and {error}"))
        }
        ResolveError::Ambiguous { .. } => Error::Conflict(error.to_string()),
    })?;
    if !requests.iter().any(|it| it.name == name && it.status != Status::Pending) {
        return Err(Error::Conflict(format!(
            "'{text}' matches only a request for {name}, which is not a member; use the request id \
             that the applicant has confirmed, or the legal name"
        )));
    }
    Ok(name)
}

async fn find_pending(session: &mut Session, id_or_name: &str) -> Result<Request, Error> {
    if is_id(id_or_name) {
        let request = by_id(session, id_or_name).await?;
        return match request.status {
            Status::Pending => Ok(request),
            _ => Err(wrong_status(&request)),
        };
    }
    let name = resolve_name(session, id_or_name, true).await?;
    let mut requests = session.requests(Filter::Name(&name)).await?;
    requests.retain(|request| request.status == Status::Pending);
    match requests.len() {
        0 => Err(Error::NotFound(format!("no request is pending for {name}"))),
        1 => Ok(requests.remove(0)),
        count => Err(Error::Conflict(format!(
            "{count} requests are pending for {name}; ask the applicant for its request id"
        ))),
    }
}

/// Issues the certificate for a pending request, and rejects the other requests for its name.
/// Earlier certificates for the same key stay valid.
///
/// # Errors
/// Refuses a name that has been taken since the submission, and a new name that looks like a
/// certified one unless `allow_similar_name` is set.
pub async fn approve(
    registry: &Registry,
    id_or_name: &str,
    allow_similar_name: bool,
) -> Result<Request, Error> {
    let mut change = registry.change().await?;
    let session = &mut change.session;
    let now = change.now;
    let mut request = find_pending(session, id_or_name).await?;
    let name = request.name.clone();
    let key = request.key.clone();
    let role = request.role;
    if classify(registry, session, &request).await? == Kind::New && !allow_similar_name {
        let known = KnownNames::new(registry, &session.requests(Filter::All).await?);
        if let Some(other) = known.look_alike(&name) {
            return Err(Error::Conflict(format!(
                "{name} looks like the certified name {other}; reject the request, or approve it \
                 with --allow-similar-name"
            )));
        }
    }
    let path = registry
        .sign(move |signers| Ok(signers.doorman().certify(role, &name, &key, now.into())?));
    request.status = Status::Approved(path.await?);
    request.changed_at = now;
    session.put_request(&request).await?;
    for mut other in session.requests(Filter::Name(&request.name)).await? {
        if other.status == Status::Pending {
            let reason = "the name is taken: another request for it was approved";
            other.status = Status::Rejected(reason.into());
            other.changed_at = now;
            session.put_request(&other).await?;
        }
    }
    change.renew_map();
    change.commit().await?;
    Ok(request)
}

/// Rejects pending requests and returns them. The applicants receive `reason`.
pub async fn reject(
    registry: &Registry,
    selection: Selection<'_>,
    reason: &str,
) -> Result<Vec<Request>, Error> {
    let mut session = registry.write().await?;
    let mut requests = match selection {
        Selection::One(id_or_name) => vec![find_pending(&mut session, id_or_name).await?],
        Selection::Client(_) | Selection::All => session.requests(Filter::All).await?,
    };
    requests.retain(|request| request.status == Status::Pending);
    if let Selection::Client(client) = selection {
        requests.retain(|request| request.client == client);
    }
    for request in &mut requests {
        request.status = Status::Rejected(reason.into());
        request.changed_at = registry.now();
        session.put_request(request).await?;
    }
    session.commit().await?;
    Ok(requests)
}

/// Returns the certificates of an approved request, or the newest ones of a name.
pub async fn certificates(registry: &Registry, id_or_name: &str) -> Result<CertificatePath, Error> {
    let mut session = registry.read().await?;
    let request = if is_id(id_or_name) {
        by_id(&mut session, id_or_name).await?
    } else {
        let name = resolve_name(&mut session, id_or_name, false).await?;
        let newest = session.requests(Filter::Approved(&name)).await?.pop();
        newest.ok_or_else(|| Error::NotFound(format!("no request is approved for {name}")))?
    };
    match request.status {
        Status::Approved(path) => Ok(path),
        _ => Err(wrong_status(&request)),
    }
}
