//! Looks up accounts, and the keys that own states.

use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::account::{Account, AccountLookup, AccountName};

use super::Context;
use crate::error::FlowError;

impl Context {
    /// Returns the key that owns states for `account` on the node `host`, or for that node itself
    /// if there is no account.
    ///
    /// # Errors
    /// Returns [`FlowError::Unknown`] if the host is not in the network map, or if it has neither
    /// created the account here nor made it known to this node.
    pub async fn owner_key(
        &self,
        host: &X500Name,
        account: Option<&AccountName>,
    ) -> Result<PublicKey, FlowError> {
        let me = self.me();
        let is_own = *host == me.name;
        let host_key = if is_own { me.owning_key } else { self.party(host).await?.owning_key };
        let Some(name) = account else {
            return Ok(host_key);
        };
        let found = self.find_account(AccountLookup::Named(host_key, name.clone())).await?;
        found.map(|account| account.key).ok_or_else(|| {
            let remedy = match is_own {
                true => "create it with the flow quorate.CreateAccount",
                false => "its host must make it known with the flow quorate.ShareAccount",
            };
            FlowError::unknown(format_args!("account '{name}' of '{host}' ({remedy})"))
        })
    }

    /// Returns the key of the account for which the flow acts, or of this node if there is no account.
    /// For a payee, use [`Self::owner_key`].
    ///
    /// # Errors
    /// Fails like `owner_key`. If the flow's RPC user is limited to other accounts, it fails with the
    /// code `quorate.AccountNotPermitted`.
    pub async fn own_key(&self, account: Option<&AccountName>) -> Result<PublicKey, FlowError> {
        let key = self.owner_key(&self.me().name, account).await?;
        if let Some(scope) = self.account_scope() {
            scope.check_key(&key)?;
        }
        Ok(key)
    }

    /// Returns the account that has this key, if it is this node's or has been made known to it.
    pub async fn account_of_key(&self, key: &PublicKey) -> Result<Option<Account>, FlowError> {
        match key.account() {
            Some(_) => self.find_account(AccountLookup::Key(key.clone())).await,
            None => Ok(None),
        }
    }

    /// Returns the party that signs for `key`: its identity key, one of its account keys, or a fresh key
    /// whose [owner](Self::owner_of) this node knows.
    ///
    /// # Errors
    /// Returns [`FlowError::Unknown`] if the owner is not known, or the party is not in the network map.
    pub async fn host_of_key(&self, key: &PublicKey) -> Result<Party, FlowError> {
        let owner = self.owner_of(key).await?.ok_or_else(|| {
            FlowError::unknown(format_args!(
                "the owner of {key} (a party that knows it must run the flow quorate.ShareKey)"
            ))
        })?;
        self.party_of_key(owner.host()).await
    }

    /// Returns whether `key` is the identity key of this node or the key of one of its accounts. One of the
    /// node's fresh keys counts only if this flow has [created](Self::fresh_key) it or asked for its
    /// [owner](Self::owner_of).
    pub fn is_host_of(&self, key: &PublicKey) -> bool {
        *key.host() == self.me().owning_key || (key.is_fresh() && self.has_fresh_key(key))
    }
}
