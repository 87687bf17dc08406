//! The attacks that accounts make possible. An attack panics if an honest member accepts what it
//! must refuse, and the oracle finds any other damage.

use quorate_flow::standard::{
    ChangeNotary, ShareAccount, collect_signatures, finalise, notarise, send_transaction,
};
use quorate_flow::{Context, Finality, Flow, FlowError, Session, StatesToRecord};
use quorate_identity::{AccountId, PublicKey, X500Name};
use quorate_ledger::account::{AccountLookup, CREATE_ACCOUNT};
use quorate_ledger::{
    Account, Command, SignedTransaction, StateAndRef, TransactionBuilder, TransactionSignature,
    notary_change,
};
use serde::{Deserialize, Serialize};

use super::{choose, initiate};
use crate::app::{Holder, Pay, Submitter, build_and_sign, lock_coins, request_coins, total_amount};
use crate::trace::event;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// Pays a key of the victim's host that belongs to no account.
    PayUnknownAccount,
    /// Makes known an account of the victim's host that the host has not created.
    ShareForgedAccount,
    /// Passes on the victim's account, which only its host may do.
    ShareForeignAccount,
    /// Gives the name of an own account a second key.
    ShareSecondKey,
    /// Obtains a signature for the victim, and presents it as the neighbour's, or the reverse.
    ReuseSignature,
    /// Proposes another notary for the victim's coins, or for the account itself.
    ChangeNotary,
}

/// The kinds that aim at coins are listed twice.
pub(crate) const KINDS: [Kind; 8] = [
    Kind::PayUnknownAccount,
    Kind::ShareForgedAccount,
    Kind::ShareForeignAccount,
    Kind::ShareSecondKey,
    Kind::ReuseSignature,
    Kind::ReuseSignature,
    Kind::ChangeNotary,
    Kind::ChangeNotary,
];

#[derive(Serialize, Deserialize)]
pub(crate) struct Attack {
    pub(crate) kind: Kind,
    /// An account that its honest host has made known to the hostile member.
    pub(crate) victim: Holder,
    /// That host, or another of its accounts.
    pub(crate) neighbour: Holder,
    /// The other honest member.
    pub(crate) bystander: X500Name,
}

impl Flow for Attack {
    const NAME: &'static str = "sim.Attack";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let victim = self.victim.key(&ctx).await?;
        let id = AccountId(*ctx.entropy().await?.first_chunk().unwrap());
        match self.kind {
            Kind::PayUnknownAccount => self.pay(&ctx, victim.for_account(id)).await,
            Kind::ShareForgedAccount => {
                let forged = self.create(&ctx, victim.for_account(id)).await?;
                let target =
                    [&self.victim.node, &self.bystander][usize::from(choose(&ctx, 2).await?)];
                let session = ctx.session_for(target, ShareAccount::NAME).await?;
                self.expect_refusal(&ctx, &session, &forged).await
            }
            Kind::ShareForeignAccount => {
                let id = account_state(&ctx, victim).await?.reference.tx;
                let creation = ctx.transactions(vec![id]).await?.remove(0);
                let session = ctx.session_for(&self.bystander, ShareAccount::NAME).await?;
                self.expect_refusal(&ctx, &session, &creation).await
            }
            Kind::ShareSecondKey => {
                let second = self.create(&ctx, ctx.me().owning_key.for_account(id)).await?;
                let session = ctx.session_for(&self.victim.node, ShareAccount::NAME).await?;
                finalise(&ctx, &second, &[session]).await.map(drop)
            }
            Kind::ReuseSignature => self.reuse_signature(&ctx).await,
            Kind::ChangeNotary => self.change_notary(&ctx, victim).await,
        }
    }
}

async fn account_state(ctx: &Context, key: PublicKey) -> Result<StateAndRef, FlowError> {
    Ok(ctx.query(AccountLookup::Key(key).query()).await?.states.remove(0).state)
}

impl Attack {
    async fn expect_refusal(
        &self,
        ctx: &Context,
        session: &Session,
        transaction: &SignedTransaction,
    ) -> Result<(), FlowError> {
        match send_transaction(ctx, session, transaction).await {
            Ok(()) => panic!("{} has accepted {:?}", session.counterparty(), self.kind),
            Err(FlowError::Counterparty { .. }) => {
                event!("refused attack" => "{:?}", self.kind);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    async fn pay(&self, ctx: &Context, payee: PublicKey) -> Result<(), FlowError> {
        let me = ctx.me().owning_key;
        let coins = lock_coins(ctx, &me, 1).await?;
        let outputs = [(payee, total_amount(&coins)?)];
        let payment = build_and_sign(ctx, &me, &coins, &outputs, Submitter::Initiator).await?;
        let session = ctx.session_for(&self.victim.node, Pay::NAME).await?;
        self.expect_refusal(ctx, &session, &payment).await?;
        // The host cannot keep the notary from signing it.
        initiate(ctx, (payment, Vec::new())).await
    }

    /// Returns a transaction that gives `key` the victim's name. This node signs it, but its command
    /// may name the key's host instead.
    async fn create(&self, ctx: &Context, key: PublicKey) -> Result<SignedTransaction, FlowError> {
        let me = ctx.me().owning_key;
        let signer = if choose(ctx, 2).await? == 0 { me } else { key.host().clone() };
        let account = Account { name: self.victim.account.clone().unwrap(), key };
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&account, &notary).await?)
            .add_command(Command::new(CREATE_ACCOUNT, [signer]));
        // With a submitter, it could need the notary, which the contract forbids too.
        let wire = ctx.build(builder).await?;
        let signatures = ctx.sign(&wire, vec![ctx.me().owning_key]).await?;
        Ok(SignedTransaction::new(wire, signatures)?)
    }

    async fn reuse_signature(&self, ctx: &Context) -> Result<(), FlowError> {
        let mut holders = [&self.victim, &self.neighbour];
        holders.rotate_left(choose(ctx, 2).await?.into());
        let (abandoned, mut coins) = request_coins(ctx, holders[0], 1).await?;
        abandoned.close().await?;
        let robbed = coins[0].state.participants[0].clone();
        let (session, offered) = request_coins(ctx, holders[1], 1).await?;
        let signer = offered[0].state.participants[0].clone();
        let change = (signer.clone(), total_amount(&offered)?);
        let me = ctx.me().owning_key;
        let outputs = [(me.clone(), total_amount(&coins)?), change];
        coins.extend(offered);
        let theft = build_and_sign(ctx, &me, &coins, &outputs, Submitter::Initiator).await?;
        let signed = collect_signatures(ctx, &theft, std::slice::from_ref(&session)).await?;
        assert!(!signed.is_signed_by(&robbed), "a host has signed for a key that it did not name");
        let signature = signed.signatures().iter().find(|it| it.by == signer).cloned();
        let copy = signature.map(|it| TransactionSignature { by: robbed, ..it });
        let forged = signed.with_signatures(copy)?;
        // A non-validating notary would sign it in any case. It cannot protect anyone.
        if ctx.notaries().await?[0].validating
            && let Ok(signatures) = notarise(ctx, &forged).await
        {
            let notarised = vec![forged.with_signatures(signatures)?];
            ctx.record(notarised, StatesToRecord::OnlyRelevant, Finality::Final).await?;
        }
        self.expect_refusal(ctx, &session, &forged).await
    }

    /// Proposes this node as the notary, to the standard responder or to the swap's, which checks
    /// only the inputs.
    async fn change_notary(&self, ctx: &Context, victim: PublicKey) -> Result<(), FlowError> {
        let (mut session, mut states) = request_coins(ctx, &self.victim, 1).await?;
        let choice = choose(ctx, 3).await?;
        if choice > 0 {
            session.close().await?;
            session = ctx.session_for(&self.victim.node, ChangeNotary::NAME).await?;
        }
        if choice > 1 {
            states = vec![account_state(ctx, victim).await?];
        }
        let me = ctx.me();
        let wire = ctx
            .build(notary_change::builder(&states, &me)?.submitter(me.owning_key.clone()))
            .await?;
        self.expect_refusal(ctx, &session, &SignedTransaction::unsigned(wire)).await
    }
}
