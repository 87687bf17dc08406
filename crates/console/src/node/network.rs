//! The Network page: members, outbound queues, notaries, parameters and their pending update.

use std::cmp::Reverse;

use askama::Template;
use axum::Router;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::get;
use quorate_identity::{SecureHash, X500Name};
use quorate_rpc::{Method, RpcResult, api, methods};
use serde::Deserialize;

use super::action::{Confirmation, done};
use super::session::Session;
use crate::format;
use crate::page::{Page, PageError};
use crate::parameters::{changes, notaries, settings};

/// The number of members on a page, and the maximum number of queues.
const PAGE_SIZE: usize = 25;

/// The maximum length of a member's list of addresses or services.
const MAX_LIST_CHARS: usize = 300;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/network", get(network))
        .route("/accept-parameters", get(confirm_acceptance).post(accept))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Filter {
    name: String,
    /// The number of matching members before this page.
    skip: usize,
}

#[derive(Template)]
#[template(path = "network.html")]
struct NetworkPage {
    filter: Filter,
    members: Vec<Member>,
    member_count: usize,
    previous_url: Option<String>,
    next_url: Option<String>,
    queues: RpcResult<Vec<api::PeerQueue>>,
    hidden_queues: usize,
    parameters: RpcResult<api::NetworkParameters>,
    may_accept: bool,
}

struct Member {
    name: X500Name,
    is_this_node: bool,
    services: String,
    addresses: String,
    platform_version: u32,
}

async fn network(session: Session, Query(filter): Query<Filter>) -> Result<Page, PageError> {
    let (nodes, mut queues, parameters) = tokio::join!(
        session.call(methods::NetworkMapSnapshot {}),
        session.call(methods::PeerQueues {}),
        session.call(methods::NetworkParameters {}),
    );
    let mut nodes = nodes?;
    let text = filter.name.trim().to_lowercase();
    let matches = |name: &X500Name| name.as_str().to_lowercase().contains(&text);
    nodes.retain(|node| node.legal_identities.iter().any(|it| matches(&it.party.name)));
    let mut hidden_queues = 0;
    if let Ok(queues) = &mut queues {
        // The node's health checks send messages to itself.
        queues.retain(|queue| matches(&queue.peer) && queue.peer != *session.legal_name());
        hidden_queues = queues.len().saturating_sub(PAGE_SIZE);
        // Select the longest queues, but keep the rows from moving with every update.
        queues.sort_by_key(|queue| Reverse(queue.queued));
        queues.truncate(PAGE_SIZE);
        queues.sort_by(|left, right| left.peer.cmp(&right.peer));
    }
    let skip = filter.skip.min(nodes.len().saturating_sub(1));
    let url = |skip: usize| {
        format::url("network", &[("name", &filter.name), ("skip", &skip.to_string())])
    };
    let shown = nodes.iter().skip(skip).take(PAGE_SIZE);
    let page = NetworkPage {
        members: shown.filter_map(|node| member(node, session.legal_name())).collect(),
        member_count: nodes.len(),
        previous_url: (skip > 0).then(|| url(skip.saturating_sub(PAGE_SIZE))),
        next_url: (skip + PAGE_SIZE < nodes.len()).then(|| url(skip + PAGE_SIZE)),
        filter,
        queues,
        hidden_queues,
        parameters,
        may_accept: session.may_call(Method::AcceptNewNetworkParameters),
    };
    Page::new("network", "Network", &page)
}

fn member(node: &api::NodeInfo, own_name: &X500Name) -> Option<Member> {
    let (identity, services) = node.legal_identities.split_first()?;
    let services = Vec::from_iter(services.iter().map(|it| it.party.name.organisation()));
    Some(Member {
        name: identity.party.name.clone(),
        is_this_node: identity.party.name == *own_name,
        services: format::truncate(services.join(", "), MAX_LIST_CHARS),
        addresses: format::truncate(node.addresses.join(", "), MAX_LIST_CHARS),
        platform_version: node.platform_version,
    })
}

/// Names the proposal that the operator has reviewed, because another may replace it meanwhile.
#[derive(Deserialize)]
struct Proposal {
    hash: SecureHash,
}

async fn confirm_acceptance(
    session: Session,
    Query(Proposal { hash }): Query<Proposal>,
) -> Result<Page, PageError> {
    session.require(Method::AcceptNewNetworkParameters)?;
    let current = session.call(methods::NetworkParameters {}).await?;
    let Some(update) = current.update.filter(|update| update.hash == hash) else {
        let error = PageError::not_found("these network parameters are not proposed");
        return Err(error.with_remedy("review the current proposal on the Network page"));
    };
    let mut effects = vec![format!(
        "All instances of this node switch to the new parameters at {} UTC, or immediately if that \
         time has passed. You cannot withdraw the acceptance.",
        format::time(update.update_deadline)
    )];
    for change in changes(&current.parameters, &update.parameters) {
        effects.push(format!("{}: {} → {}", change.name, change.current, change.proposed));
    }
    let confirmation = Confirmation {
        question: format!("Accept the network parameters of epoch {}?", update.parameters.epoch),
        effects,
        button: "Accept parameters".to_owned(),
        is_destructive: true,
        action_url: format::url("accept-parameters", &[("hash", &hash.to_string())]),
        cancel_url: "network".to_owned(),
    };
    confirmation.page("network", &session)
}

async fn accept(session: Session, Query(proposal): Query<Proposal>) -> Result<Response, PageError> {
    let parameters_hash = proposal.hash;
    session.call(methods::AcceptNewNetworkParameters { parameters_hash }).await?;
    Ok(done("network", "The proposed network parameters are accepted."))
}
