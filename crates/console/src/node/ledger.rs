//! The ledger pages: balances and search here, and the vault and transactions in their own modules.

mod accounts;
mod graph;
mod transaction;
mod vault;
mod view;

use askama::Template;
use axum::Router;
use axum::extract::Query;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use quorate_ledger::StateRef;
use quorate_ledger::vault::{AggregateQuery, AggregateValue, Criteria, Field};
use quorate_rpc::{ErrorCode, RpcError, RpcResult, api, methods};
use serde::Deserialize;

use self::view::{Names, Summary};
use super::Session;
use crate::format;
use crate::page::{Page, PageError};

const SECTION: &str = "ledger";

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ledger", get(balances))
        .route("/vault", get(vault::page))
        .route("/transaction", get(transaction::page))
        .route("/search", get(search))
}

#[derive(Template)]
#[template(path = "ledger/balances.html")]
struct BalancesPage {
    names: Names,
    filter: accounts::Filter,
    /// The balances of the selected account, or else of the node.
    balances: RpcResult<api::Balances>,
    /// Each state type with the number of its unconsumed states.
    types: RpcResult<Vec<(String, i128)>>,
    /// `None` if the node has no accounts.
    accounts: Option<RpcResult<accounts::List>>,
    recent: RpcResult<Vec<Summary>>,
}

async fn balances(
    session: Session,
    Query(filter): Query<accounts::Filter>,
) -> Result<Page, PageError> {
    let names = Names::load(&session).await;
    let host = names.key_of(session.legal_name());
    let mut query =
        AggregateQuery { group_by: vec![Field::StateType], ..AggregateQuery::default() };
    let selected = Vec::from_iter(filter.selected(&session, host).await?);
    if !selected.is_empty() {
        query.criteria = Criteria::Participants(selected.clone());
    }
    let (balances, types, recent) = tokio::join!(
        session.call(methods::VaultBalances { accounts: selected }),
        session.call(methods::VaultAggregate { query }),
        session.call(methods::RecentTransactions {}),
    );
    if let (Err(error), Err(_), Err(_)) = (&balances, &types, &recent) {
        return Err(error.clone().into());
    }
    let types = types.map(|groups| {
        let counts = groups.iter().filter_map(|group| match (&group.key[..], &group.values[..]) {
            ([AggregateValue::Text(name)], [count]) => Some((name.clone(), count.as_integer()?)),
            _ => None,
        });
        counts.collect()
    });
    let accounts = filter.list(&session, host).await?;
    let recent = recent.map(|all| all.iter().map(|it| Summary::new(it, &names)).collect());
    let content = BalancesPage { names, filter, balances, types, accounts, recent };
    Page::new(SECTION, "Ledger", &content)
}

#[derive(Deserialize)]
struct SearchQuery {
    #[serde(default)]
    q: String,
}

/// The result of a search without a match.
#[derive(Template)]
#[template(path = "ledger/search.html")]
struct SearchPage {
    text: String,
    /// The reasons why some kinds of id could not be searched.
    errors: Vec<RpcError>,
}

impl SearchPage {
    /// Returns the URL of the first match. A client id may have the form of any other id.
    async fn find(&mut self, session: &Session) -> Option<String> {
        let state = self.text.parse::<StateRef>().ok();
        if let Some(id) = state.map(|state| state.tx).or(self.text.parse().ok()) {
            // This offset is beyond the last state, so the node loads no other transaction.
            let call = methods::TransactionDetails { id, offset: u32::MAX };
            if let Some(found) = self.found(session.call(call).await) {
                let Some(state) = state else {
                    return Some(format!("transaction?id={id}"));
                };
                if found.signed.is_none_or(|it| it.wire().output(state.index).is_some()) {
                    return Some(view::state_url(&state));
                }
            }
        }
        let wait_millis = api::WaitMillis(0);
        if let Ok(flow_id) = self.text.parse() {
            let call = methods::FlowStatus { flow_id, wait_millis };
            if let Some(flow) = self.found(session.call(call).await) {
                return Some(format!("flow?id={}", flow.flow_id));
            }
        }
        let client_id = self.text.parse().ok()?;
        let call = methods::ReattachFlowWithClientId { client_id, wait_millis };
        let flow = self.found(session.call(call).await)?;
        Some(format!("flow?id={}", flow.flow_id))
    }

    fn found<T>(&mut self, result: RpcResult<T>) -> Option<T> {
        match result {
            Ok(value) => return Some(value),
            Err(error) if error.code == ErrorCode::NotFound => {}
            Err(error) => self.errors.push(error),
        }
        None
    }
}

async fn search(session: Session, Query(query): Query<SearchQuery>) -> Response {
    let mut content = SearchPage {
        text: format::truncate(query.q.trim(), api::MAX_CLIENT_ID_BYTES),
        errors: Vec::new(),
    };
    match content.find(&session).await {
        Some(url) => Redirect::to(&url).into_response(),
        None => Page::new("", "Search", &content).into_response(),
    }
}
