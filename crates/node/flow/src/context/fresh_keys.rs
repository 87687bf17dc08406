//! Creates fresh keys, and tracks those for which the flow acts (decision 0069).
//!
//! The node recognises all its fresh keys, but a flow knows only those that it has created or asked for.
//! A check of a peer's transaction therefore cannot reveal by accident that a key is the node's own.

use quorate_identity::PublicKey;
use quorate_ledger::fresh_key::KeyLink;
use quorate_ledger::{SignedTransaction, StateAndRef, WireTransaction};

use super::{Context, unexpected_reply};
use crate::commit::{Finality, Recording, StatesToRecord};
use crate::error::FlowError;
use crate::journal::{HostRequest, Reply};

impl Context {
    /// Creates a key that stands for `owner`, which comes from [`Self::own_key`]. Other members cannot
    /// link it to this node, to the account or to each other.
    ///
    /// The key must sign every transaction that gives it a state. Create it before you receive states
    /// for that transaction, so that the node hides that it has their history.
    ///
    /// ```
    /// # use quorate_flow::prelude::*;
    /// # async fn example(ctx: Context, session: Session) -> Result<(), FlowError> {
    /// let key = ctx.fresh_key(&ctx.own_key(None).await?).await?;
    /// session.send(&key).await?;
    /// let check = |_| async { Ok(()) };
    /// let signed = sign_transaction_as(&ctx, &session, vec![key], check).await?;
    /// receive_finality(&ctx, &session, Some(signed.id()), StatesToRecord::OnlyRelevant).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails unless `owner` is the identity key of this node or the key of an account that it has created.
    pub async fn fresh_key(&self, owner: &PublicKey) -> Result<PublicKey, FlowError> {
        let is_own = *owner.host() == self.me().owning_key
            && (owner.account().is_none() || self.account_of_key(owner).await?.is_some());
        if !is_own {
            let me = self.me();
            return Err(FlowError::failed(format!("'{me}' has no account with the key {owner}")));
        }
        let request =
            HostRequest::FreshKey { owner: owner.clone(), entropy: self.entropy().await? };
        let reply = self.host_request(request).await?;
        let Reply::Keys(keys) = &reply else { return Err(unexpected_reply("a key", &reply)) };
        let [Some(key)] = &keys[..] else { return Err(unexpected_reply("a key", &reply)) };
        self.state.lock().fresh_keys().insert(key.clone(), owner.clone());
        Ok(key.clone())
    }

    /// Returns the identity key or account key for which a fresh key stands, if it is this node's or
    /// [has been made known](crate::standard::ShareKey) to it. Any other kind of key is its own owner.
    ///
    /// Do not let a peer find out the result for a key of its choice. It could try a key from a backchain
    /// on every member. A package needs the operator's grant `freshKeys`, unless the flow has created
    /// the key or found it as a participant in the vault.
    pub async fn owner_of(&self, key: &PublicKey) -> Result<Option<PublicKey>, FlowError> {
        if !key.is_fresh() {
            return Ok(Some(key.clone()));
        }
        self.find_fresh_keys([key]).await?;
        let own = self.state.lock().fresh_keys().get(key).cloned();
        match own {
            Some(owner) => Ok(Some(owner)),
            None => self.linked_owner(key).await,
        }
    }

    pub(crate) fn has_fresh_key(&self, key: &PublicKey) -> bool {
        self.state.lock().fresh_keys().contains_key(key)
    }

    /// Makes the flow act for those of `keys` that are fresh keys of this node, within the flow's scope.
    pub(crate) async fn find_fresh_keys<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k PublicKey>,
    ) -> Result<(), FlowError> {
        let unknown = keys.into_iter().filter(|key| key.is_fresh() && !self.has_fresh_key(key));
        let mut unknown = Vec::from_iter(unknown.cloned());
        unknown.sort();
        unknown.dedup();
        if unknown.is_empty() {
            return Ok(());
        }
        let reply = self.host_request(HostRequest::FreshKeyOwners(unknown.clone())).await?;
        let owners = expect_reply!(reply, Reply::Keys, "keys")?;
        let scope = self.account_scope();
        for (key, owner) in unknown.into_iter().zip(owners) {
            if let Some(owner) = owner
                && scope.as_ref().is_none_or(|scope| scope.check_key(&owner).is_ok())
            {
                self.state.lock().fresh_keys().insert(key, owner);
            }
        }
        Ok(())
    }

    /// Fails unless the flow may sign `transaction` with the fresh keys among `keys`.
    pub(super) async fn check_fresh_signers(
        &self,
        transaction: &WireTransaction,
        keys: &[PublicKey],
    ) -> Result<(), FlowError> {
        if !keys.iter().any(PublicKey::is_fresh) {
            return Ok(());
        }
        self.find_fresh_keys(keys.to_vec().iter()).await?;
        if let Some(key) = keys.iter().find(|key| key.is_fresh() && !self.has_fresh_key(key)) {
            return Err(FlowError::internal(format!(
                "{key} is not a fresh key of this node, or of an account for which the flow may act"
            )));
        }
        // The verifier checks this for the node's other keys. For a fresh key, its verdict would show
        // any member whether the key is the node's own.
        if transaction.is_contract_upgrade()
            && let Some(output) = transaction.outputs().first()
            && self.contract(&output.contract.name).await? != output.contract
        {
            let name = &output.contract.name;
            return Err(FlowError::failed(format!(
                "the upgrade is not to the version of {name} that this node has installed last"
            )));
        }
        Ok(())
    }

    /// Returns the oldest stored [`KeyLink`] of a fresh key.
    pub(crate) async fn key_link(&self, key: &PublicKey) -> Result<Option<StateAndRef>, FlowError> {
        let reply = self.host_request(HostRequest::KeyLink(key.clone())).await?;
        Ok(expect_reply!(reply, Reply::States, "states")?.pop())
    }

    /// Returns the owner that the link of a fresh key names.
    pub(crate) async fn linked_owner(
        &self,
        key: &PublicKey,
    ) -> Result<Option<PublicKey>, FlowError> {
        let link = self.key_link(key).await?.map(|it| it.read::<KeyLink>()).transpose()?;
        Ok(link.map(|link| link.owner))
    }

    /// Returns whether the flow acts for a fresh key, and so records transactions as hidden.
    pub(crate) fn hides_history(&self) -> bool {
        !self.state.lock().fresh_keys().is_empty()
    }

    pub(super) fn recording(
        &self,
        transaction: &SignedTransaction,
        states: StatesToRecord,
        finality: Finality,
    ) -> Recording {
        let is_hidden = self.hides_history();
        Recording { is_hidden, ..Recording::new(transaction, states, finality) }
    }

    /// Returns whether a transaction has the signature of a key for which the flow knows this node as
    /// the host. The signature is not verified.
    pub(crate) fn has_signed(&self, transaction: &SignedTransaction) -> bool {
        transaction.signatures().iter().any(|signature| self.is_host_of(&signature.by))
    }
}
