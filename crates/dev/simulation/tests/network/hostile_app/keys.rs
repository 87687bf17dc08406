//! The attacks that accounts and fresh keys make possible. An attack panics if an honest member accepts what it
//! must refuse, and the oracle finds any other damage.

use quorate_flow::standard::{
    ChangeNotary, ShareAccount, ShareKey, collect_signatures, finalise, notarise, send_transaction,
};
use quorate_flow::{Context, Finality, Flow, FlowError, Session, StatesToRecord};
use quorate_identity::{AccountId, PublicKey, X500Name};
use quorate_ledger::account::{AccountLookup, CREATE_ACCOUNT};
use quorate_ledger::fresh_key::KeyLink;
use quorate_ledger::{
    Account, Command, SignedTransaction, StateAndRef, TransactionBuilder, TransactionSignature,
    notary_change,
};
use serde::{Deserialize, Serialize};

use super::{choose, initiate};
use crate::app::{
    Holder, Pay, Submitter, Wallet, build_and_sign, lock_coins, request_coins, total_amount,
};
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
    /// Offers both honest members a transaction for a fresh key of the victim, to find its host.
    ProbeFreshKey,
    /// Claims that a fresh key of the victim is its own, or the bystander's.
    ShareForgedLink,
}

/// The kinds that aim at coins are listed twice.
pub(crate) const KINDS: [Kind; 11] = [
    Kind::ProbeFreshKey,
    Kind::ProbeFreshKey,
    Kind::ShareForgedLink,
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
            Kind::ProbeFreshKey => self.probe(&ctx).await,
            Kind::ShareForgedLink => self.share_forged_link(&ctx).await,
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
        self.reason_for_refusal(ctx, session, transaction).await.map(drop)
    }

    async fn reason_for_refusal(
        &self,
        ctx: &Context,
        session: &Session,
        transaction: &SignedTransaction,
    ) -> Result<String, FlowError> {
        match send_transaction(ctx, session, transaction).await {
            Ok(()) => panic!("{} has accepted {:?}", session.counterparty(), self.kind),
            Err(FlowError::Counterparty { message, .. }) => {
                event!("refused attack" => "{:?}", self.kind);
                Ok(message)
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
        let account = Account { name: self.victim.wallet.account.clone().unwrap(), key };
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
        let (abandoned, (_, mut coins)) = request_coins(ctx, holders[0], 1).await?;
        abandoned.close().await?;
        let robbed = coins[0].state.participants[0].clone();
        let (session, (signer, offered)) = request_coins(ctx, holders[1], 1).await?;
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

    /// Returns a coin of the victim that is under a fresh key.
    async fn fresh_coin(&self, ctx: &Context) -> Result<StateAndRef, FlowError> {
        let wallet = Wallet { is_fresh: true, ..self.victim.wallet.clone() };
        let holder = Holder { wallet, ..self.victim.clone() };
        let (session, (_, mut coins)) = request_coins(ctx, &holder, 1).await?;
        session.close().await?;
        Ok(coins.remove(0))
    }

    async fn probe(&self, ctx: &Context) -> Result<(), FlowError> {
        let coin = self.fresh_coin(ctx).await?;
        let me = ctx.me();
        let (responder, probe) = if choose(ctx, 2).await? == 0 {
            let me = me.owning_key;
            let coins = lock_coins(ctx, &me, 1).await?;
            let outputs = [(coin.state.participants[0].clone(), total_amount(&coins)?)];
            (Pay::NAME, build_and_sign(ctx, &me, &coins, &outputs, Submitter::Initiator).await?)
        } else {
            let builder = notary_change::builder(&[coin], &me)?.submitter(me.owning_key.clone());
            let wire = ctx.build(builder).await?;
            (ChangeNotary::NAME, SignedTransaction::unsigned(wire))
        };
        let mut reveals_host = false;
        let mut reasons = Vec::new();
        for member in [&self.victim.node, &self.bystander] {
            let session = ctx.session_for(member, responder).await?;
            let reason = self.reason_for_refusal(ctx, &session, &probe).await?;
            // A restored member ends its sessions, whatever they have offered.
            if !reason.contains("restored") {
                let reason = reason.replace(&member.to_string(), "the member");
                reveals_host |= reasons.iter().any(|other| *other != reason);
                reasons.push(reason);
            }
        }
        assert!(!reveals_host, "the host of a fresh key answers differently: {reasons:?}");
        Ok(())
    }

    async fn share_forged_link(&self, ctx: &Context) -> Result<(), FlowError> {
        let key = self.fresh_coin(ctx).await?.state.participants.remove(0);
        let me = ctx.me().owning_key;
        let owner = match choose(ctx, 2).await? {
            0 => me.clone(),
            _ => ctx.party(&self.bystander).await?.owning_key,
        };
        let link = KeyLink { key, owner };
        let mut command = link.command();
        if choose(ctx, 2).await? == 0 {
            command.signers = vec![me];
        }
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&link, &notary).await?)
            .add_command(command);
        let wire = ctx.build(builder).await?;
        let signatures = ctx.sign(&wire, vec![ctx.me().owning_key]).await?;
        let forged = SignedTransaction::new(wire, signatures)?;
        let session = ctx.session_for(&self.bystander, ShareKey::NAME).await?;
        self.expect_refusal(ctx, &session, &forged).await
    }

    /// Proposes this node as the notary, to the standard responder or to the swap's, which checks
    /// only the inputs.
    async fn change_notary(&self, ctx: &Context, victim: PublicKey) -> Result<(), FlowError> {
        let (mut session, (_, mut states)) = request_coins(ctx, &self.victim, 1).await?;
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
