//! Builds transactions and queries states, with the choices that most flows make.

use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::vault::{Criteria, PageRequest, VaultQuery};
use quorate_ledger::{
    ContractState, SignedTransaction, StateAndRef, StateRef, TransactionBuilder, TransactionState,
    WireTransaction,
};

use super::Context;
use crate::error::FlowError;

/// Maximum number of states that [`Context::query_of`] returns, and of bytes in their data. The journal
/// stores all of them.
const MAX_QUERIED_STATES: usize = 1_000;
const MAX_QUERIED_BYTES: usize = 8 * 1024 * 1024;

impl Context {
    /// Returns the notary for new states, which is the network's oldest.
    ///
    /// # Errors
    /// Fails if the network has no notary.
    pub async fn default_notary(&self) -> Result<Party, FlowError> {
        self.notary(None).await
    }

    /// Returns the notary called `name`, or else the [default notary](Self::default_notary).
    ///
    /// # Errors
    /// Fails if the network has no such notary.
    pub async fn notary(&self, name: Option<&X500Name>) -> Result<Party, FlowError> {
        let mut notaries = self.notaries().await?.into_iter().map(|it| it.identity);
        notaries.find(|it| name.is_none_or(|name| it.name == *name)).ok_or_else(|| match name {
            Some(name) => FlowError::unknown(format_args!("notary '{name}'")),
            None => FlowError::failed("this network has no notary"),
        })
    }

    /// Returns `state` as an output under the contract code that [`Self::contract`] names. For a
    /// state that replaces an input, use [`StateAndRef::successor`] instead.
    ///
    /// # Errors
    /// Fails if the contract is not installed.
    pub async fn new_state<S: ContractState + Sync>(
        &self,
        state: &S,
        notary: &Party,
    ) -> Result<TransactionState, FlowError> {
        let code = self.contract(S::CONTRACT).await?.code;
        Ok(TransactionState::new(state, code, notary.clone()))
    }

    /// Builds a transaction with a random salt, and with the current network parameters and key
    /// successions, whatever `builder` names. Once a network has had a key succession, its notaries refuse
    /// a transaction that is built in any other way.
    ///
    /// # Errors
    /// Fails if the transaction breaks a structural rule.
    pub async fn build(&self, builder: TransactionBuilder) -> Result<WireTransaction, FlowError> {
        let basis = self.basis(builder.party_signers(), builder.parents()).await?;
        Ok(builder.basis(basis).build(self.entropy().await?)?)
    }

    /// [Builds](Self::build) a transaction with this node as its
    /// [submitter](TransactionBuilder::submitter), and signs it with the identity key.
    ///
    /// ```
    /// # use quorate_flow::prelude::*;
    /// # async fn example(ctx: Context, loan: impl ContractState + Sync, lender: Party) -> Result<(), FlowError> {
    /// let notary = ctx.default_notary().await?;
    /// let builder = TransactionBuilder::new(notary.clone())
    ///     .add_output(ctx.new_state(&loan, &notary).await?)
    ///     .add_command(Command::new("loan.Agree", loan.participants()));
    /// let signed = ctx.build_and_sign(builder).await?;
    /// let sessions = [ctx.session(&lender.name).await?];
    /// let signed = collect_signatures(&ctx, &signed, &sessions).await?;
    /// finalise(&ctx, &signed, &sessions).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if the transaction breaks a structural rule. Contracts run later, in
    /// [`finalise`](crate::standard::finalise) or [`Self::verify`].
    pub async fn build_and_sign(
        &self,
        builder: TransactionBuilder,
    ) -> Result<SignedTransaction, FlowError> {
        self.build_and_sign_as(builder, vec![self.me().owning_key]).await
    }

    /// Like [`Self::build_and_sign`], but signs with exactly these keys of this node or its accounts.
    ///
    /// Take the keys from [`Self::own_key`], and never from a state that a peer has supplied. The peer
    /// could otherwise make the flow spend the states of another customer.
    ///
    /// If all are [fresh keys](Self::fresh_key), the transaction names no submitter, and so not this node.
    pub async fn build_and_sign_as(
        &self,
        builder: TransactionBuilder,
        keys: Vec<PublicKey>,
    ) -> Result<SignedTransaction, FlowError> {
        let wire = self.build(builder.submitter(self.submitter_for(&keys))).await?;
        let signatures = self.sign(&wire, keys).await?;
        Ok(SignedTransaction::new(wire, signatures)?)
    }

    /// Returns the [submitter](TransactionBuilder::submitter) of a transaction that this node signs with
    /// `keys`. It is the identity key, unless that would reveal the host of fresh keys.
    pub(crate) fn submitter_for(&self, keys: &[PublicKey]) -> PublicKey {
        let fresh = keys.first().filter(|_| keys.iter().all(PublicKey::is_fresh));
        fresh.cloned().unwrap_or_else(|| self.me().owning_key)
    }

    /// Soft-locks one unconsumed vault state until the flow finishes, and decodes it.
    ///
    /// # Errors
    /// Fails if the state is not of type `S`. If it is consumed, locked by another flow or not in the
    /// vault yet, the error is retryable and has the code `quorate.StateUnavailable`.
    pub async fn lock_state_of<S: ContractState>(
        &self,
        state: StateRef,
    ) -> Result<(StateAndRef, S), FlowError> {
        let target = crate::LockTarget::References(vec![state]);
        let found = match self.lock_states(Criteria::unconsumed(), target, 1).await {
            // The check of a package's grants fails first if the state is unknown.
            Err(FlowError::Insufficient { .. } | FlowError::Unknown { .. }) => None,
            locked => locked?.pop(),
        };
        let found = found.ok_or_else(|| {
            FlowError::failed(format!("state {state} is consumed, in use or not in the vault"))
                .with_code("quorate.StateUnavailable")
                .retryable()
        })?;
        let value = found.read()?;
        Ok((found, value))
    }

    /// Loads one state like [`Self::states`], and decodes it. It may be consumed, so use
    /// [`Self::lock_state_of`] for a state on which a peer bases a claim.
    ///
    /// # Errors
    /// Fails if the state is unknown, or is not of type `S`.
    pub async fn state_of<S: ContractState>(
        &self,
        state: StateRef,
    ) -> Result<(StateAndRef, S), FlowError> {
        let found = self.states(vec![state]).await?.pop();
        let found = found.ok_or_else(|| FlowError::unknown(format_args!("state {state}")))?;
        let value = found.read()?;
        Ok((found, value))
    }

    /// Returns all vault states of type `S` that match `criteria`, each with its decoded value.
    /// They are unconsumed unless the criteria ask for consumed states, as [`Criteria::All`] does.
    /// Large states take several queries, between which other flows can change the vault.
    ///
    /// ```
    /// # use quorate_flow::prelude::*;
    /// # async fn example<Loan: ContractState>(ctx: Context) -> Result<(), FlowError> {
    /// let large = Criteria::column("loan", "amount", Cmp::Greater, 1_000);
    /// for (state, loan) in ctx.query_of::<Loan>(large).await? {
    ///     ctx.log(LogLevel::Info, format!("{} is a large loan", state.reference));
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if more than 1,000 states or 8 MiB match. [`Self::query`] reads any number, in pages.
    pub async fn query_of<S: ContractState>(
        &self,
        criteria: Criteria,
    ) -> Result<Vec<(StateAndRef, S)>, FlowError> {
        let contract = Criteria::Contracts(vec![S::CONTRACT.to_owned()]);
        let mut query = VaultQuery::new(Criteria::of_type(S::TYPE).and(contract).and(criteria));
        query.page = PageRequest::first(MAX_QUERIED_STATES as u32);
        let mut states: Vec<StateAndRef> = Vec::new();
        // Large states shorten a page.
        loop {
            let page = self.query(query.clone()).await?;
            states.extend(page.states.into_iter().map(|found| found.state));
            let bytes: usize = states.iter().map(|it| it.state.data.len()).sum();
            if states.len() > MAX_QUERIED_STATES || bytes > MAX_QUERIED_BYTES {
                return Err(FlowError::internal(format!(
                    "more than {MAX_QUERIED_STATES} states or {MAX_QUERIED_BYTES} bytes of type {} \
                     match; narrow the criteria, or read them in pages with `Context::query`",
                    S::TYPE
                )));
            }
            if page.next.is_none() {
                break;
            }
            query.page.after = page.next;
        }
        states.into_iter().map(|state| Ok(state.read().map(|value| (state, value))?)).collect()
    }
}
