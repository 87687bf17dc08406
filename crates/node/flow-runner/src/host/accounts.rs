//! Looks up accounts through a cache. An account never changes, so the cache needs no invalidation.

use quick_cache::sync::Cache;
use quorate_flow::{FlowError, HostError};
use quorate_identity::{HmacKey, PublicKey};
use quorate_ledger::account::{Account, AccountLookup, AccountName};
use quorate_storage::{Error, Store};

/// The maximum number of cached lookups. Each takes less than a kilobyte.
const MAX_CACHED_LOOKUPS: usize = 20_000;

pub(super) struct Accounts {
    store: Store,
    /// The secret from which the IDs of this node's accounts are derived.
    pub(super) secret: Option<HmacKey>,
    cache: Cache<AccountLookup, Account>,
}

impl Accounts {
    pub(super) fn new(store: Store) -> Self {
        Self { store, secret: None, cache: Cache::new(MAX_CACHED_LOOKUPS) }
    }

    pub(super) async fn find(&self, lookup: AccountLookup) -> Result<Option<Account>, Error> {
        if let Some(cached) = self.cache.get(&lookup) {
            return Ok(Some(cached));
        }
        let page = self.store.vault_query(&lookup.query()).await?;
        // Only a state that can be decoded has a row in the table.
        let found: Option<Account> = page.states.first().and_then(|it| it.state.read().ok());
        if let Some(account) = &found {
            self.cache.insert(lookup, account.clone());
        }
        Ok(found)
    }

    pub(super) fn derive(&self, host: &PublicKey, name: AccountName) -> Result<Account, HostError> {
        let secret = self.secret.as_ref();
        let secret = secret.ok_or_else(|| FlowError::internal("this node cannot have accounts"))?;
        Ok(Account::derive(host, secret, name))
    }
}
