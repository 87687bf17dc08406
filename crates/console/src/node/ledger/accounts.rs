//! The node's accounts with their balances, one page at a time.

use quorate_identity::PublicKey;
use quorate_ledger::account::{Account, AccountLookup, AccountName};
use quorate_ledger::vault::{Cmp, Criteria, PageRequest, VaultQuery};
use quorate_rpc::{RpcResult, api, methods};
use serde::Deserialize;

use crate::format;
use crate::node::Session;
use crate::page::PageError;

/// The number of accounts on one page.
const PAGE_SIZE: u32 = 20;

/// Sorts after every character of an account's name.
const LAST_CHARACTER: char = '~';

/// The query string. An empty value selects the default.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    /// The account whose totals replace the node's.
    pub(super) account: String,
    /// The start of the listed names.
    pub(super) prefix: String,
    /// The last name of the previous page.
    pub(super) after: String,
}

/// One page of accounts.
pub(super) struct List {
    pub(super) rows: Vec<Row>,
    /// Whether balances may be missing or too low.
    pub(super) incomplete: bool,
    /// The last name, if another page follows.
    pub(super) next: Option<String>,
}

pub(super) struct Row {
    pub(super) name: String,
    pub(super) balances: Vec<api::Balance>,
}

impl Filter {
    /// Returns the key of the selected account. `host` is this node's key, if the user may read it.
    pub(super) async fn selected(
        &self,
        session: &Session,
        host: Option<&PublicKey>,
    ) -> Result<Option<PublicKey>, PageError> {
        let Some(name) = parse_name(&self.account)? else {
            return Ok(None);
        };
        let host = host.ok_or_else(|| {
            PageError::not_found("cannot find this node's key, which identifies its accounts")
                .with_remedy("check that you have the permission InvokeRpc.networkMapSnapshot")
        })?;
        let query = AccountLookup::Named(host.clone(), name).query();
        let page = session.call(methods::VaultQuery { query }).await?;
        let unknown = || PageError::not_found(format!("this node has no account {}", self.account));
        Ok(Some(accounts_in(&page).pop().ok_or_else(unknown)?.key))
    }

    /// Returns the requested page of accounts, or `None` if there are no accounts to search.
    pub(super) async fn list(
        &self,
        session: &Session,
        host: Option<&PublicKey>,
    ) -> Result<Option<RpcResult<List>>, PageError> {
        let prefix = parse_name(&self.prefix)?;
        let after = parse_name(&self.after)?;
        let Some(host) = host else {
            return Ok(None);
        };
        let list = List::load(session, listing(host, prefix.as_ref(), after.as_ref())).await;
        let is_empty = list.as_ref().is_ok_and(|list| list.rows.is_empty());
        Ok((!is_empty || prefix.is_some() || after.is_some()).then_some(list))
    }

    /// Returns the URL that selects an account, or the node if `account` is empty.
    pub(super) fn url_of(&self, account: &str) -> String {
        self.url(account, &self.after)
    }

    /// Returns the URL of the page that starts after a name.
    pub(super) fn url_after(&self, after: &str) -> String {
        self.url(&self.account, after)
    }

    fn url(&self, account: &str, after: &str) -> String {
        format::url("ledger", &[("account", account), ("prefix", &self.prefix), ("after", after)])
    }
}

fn parse_name(text: &str) -> Result<Option<AccountName>, PageError> {
    let text = text.trim();
    (!text.is_empty()).then(|| text.parse()).transpose().map_err(PageError::invalid)
}

/// Returns the query for one page. It states the prefix as a range, which an index serves.
fn listing(
    host: &PublicKey,
    prefix: Option<&AccountName>,
    after: Option<&AccountName>,
) -> VaultQuery {
    let mut query = Account::listing(host, after);
    if let Some(prefix) = prefix {
        let schema = Account::schema().name;
        let compare = |column, op, value: String| Criteria::column(schema, column, op, value);
        // With two lower bounds, SQLite could start at the smaller one.
        let from = match after.filter(|after| *after >= prefix) {
            Some(after) => compare("name", Cmp::Greater, after.to_string()),
            None => compare("name", Cmp::GreaterOrEqual, prefix.to_string()),
        };
        let until = compare("name", Cmp::Less, format!("{prefix}{LAST_CHARACTER}"));
        let own = compare("host_key", Cmp::Equal, host.to_string());
        query.criteria = Criteria::And(vec![Criteria::All, own, from, until]);
    }
    query.page = PageRequest::first(PAGE_SIZE);
    query
}

/// Decodes a page of accounts. Concurrent flows may have created one twice.
fn accounts_in(page: &api::VaultPage) -> Vec<Account> {
    let contents = page.states.iter().filter_map(|row| row.state.content.as_ref());
    let mut accounts = Vec::from_iter(contents.filter_map(|it| Account::deserialize(it).ok()));
    accounts.dedup_by(|later, first| later.name == first.name);
    accounts
}

impl List {
    async fn load(session: &Session, query: VaultQuery) -> RpcResult<Self> {
        let page = session.call(methods::VaultQuery { query }).await?;
        let accounts = accounts_in(&page);
        let Some(last) = accounts.last() else {
            return Ok(Self { rows: Vec::new(), incomplete: false, next: None });
        };
        let next = page.next.map(|_| last.name.to_string());
        let keys = accounts.iter().map(|account| account.key.clone()).collect();
        let found = session.call(methods::VaultBalances { accounts: keys }).await?;
        let row = |account: &Account| {
            let owned = found.balances.iter().filter(|it| it.total.owner == account.key);
            Row { name: account.name.to_string(), balances: owned.cloned().collect() }
        };
        Ok(Self { rows: accounts.iter().map(row).collect(), incomplete: found.incomplete, next })
    }
}
