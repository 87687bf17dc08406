//! The attacks with a member's stolen key, after the cut-off. An attack panics if it succeeds.

use quorate_flow::standard::{notarise, send_transaction};
use quorate_flow::{Context, Finality, Flow, FlowError, Session, StatesToRecord};
use quorate_identity::{DepositKey, FreshKeys, PublicKey, SigningKey, X500Name};
use quorate_ledger::{
    Command, NetworkBasis, NotaryError, SignedTransaction, StateAndRef, TransactionBuilder,
    try_sign_transaction,
};
use serde::{Deserialize, Serialize};

use super::choose;
use crate::app::{Coin, Holder, ISSUE, MOVE, Pay, Wallet, request_coins, total_amount};
use crate::template::{identity_key, legal_name};
use crate::trace::event;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// Spends the victim's coins in a transaction that states no key succession.
    Backdate,
    /// States the key succession, but signs with the old key all the same.
    SignWithOldKey,
    /// States the key succession, and lists the old key as its own signing key.
    ListOldKey,
    /// Gives the victim an issuance under its old key, which it could then spend.
    PlantIssuance,
    /// Pays the bystander with such an issuance.
    SpendIssuance,
    /// Adds such an issuance to a swap that the victim signs.
    LaunderIssuance,
}

pub(crate) const THEFTS: [Kind; 6] = [
    Kind::Backdate,
    Kind::SignWithOldKey,
    Kind::ListOldKey,
    Kind::PlantIssuance,
    Kind::SpendIssuance,
    Kind::LaunderIssuance,
];

#[derive(Serialize, Deserialize)]
pub(crate) struct Theft {
    pub(crate) kind: Kind,
    /// The short name of the member whose key is replaced.
    pub(crate) victim: String,
    /// The other honest member.
    pub(crate) bystander: X500Name,
}

impl Flow for Theft {
    const NAME: &'static str = "sim.Theft";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let me = ctx.me().owning_key;
        let stolen = self.stolen_key().public().clone();
        let victim = Holder { node: legal_name(&self.victim), wallet: Wallet::default() };
        match self.kind {
            Kind::Backdate | Kind::SignWithOldKey | Kind::ListOldKey => {
                let wallet = Wallet { is_fresh: choose(&ctx, 2).await? == 0, account: None };
                let (session, (_, coins)) =
                    request_coins(&ctx, &Holder { wallet, ..victim }, 1).await?;
                session.close().await?;
                self.spend(&ctx, &coins[..1]).await
            }
            Kind::PlantIssuance => {
                let forged = self.issue(&ctx, stolen).await?;
                let session = ctx.session_for(&victim.node, Pay::NAME).await?;
                self.expect_refusal(&ctx, &session, &forged, "has since been replaced").await
            }
            Kind::SpendIssuance => {
                let forged = self.record_issuance(&ctx).await?;
                let payee = ctx.party(&self.bystander).await?.owning_key;
                let builder = draft(&ctx, &[forged], payee, vec![me]).await?;
                let payment = ctx.build_and_sign(builder).await?;
                let session = ctx.session_for(&self.bystander, Pay::NAME).await?;
                self.expect_refusal(&ctx, &session, &payment, "a thief may have forged it").await
            }
            Kind::LaunderIssuance => {
                let (session, (_, mut coins)) = request_coins(&ctx, &victim, 1).await?;
                coins.push(self.record_issuance(&ctx).await?);
                let builder = draft(&ctx, &coins, me.clone(), vec![me, stolen]).await?;
                let swap = ctx.build_and_sign(builder).await?;
                self.expect_refusal(&ctx, &session, &swap, "is not in its vault").await
            }
        }
    }
}

/// Starts a transaction that moves `inputs` to `owner`, or issues a coin if there are none.
async fn draft(
    ctx: &Context,
    inputs: &[StateAndRef],
    owner: PublicKey,
    signers: Vec<PublicKey>,
) -> Result<TransactionBuilder, FlowError> {
    let notary = ctx.default_notary().await?;
    let (kind, amount) =
        if inputs.is_empty() { (ISSUE, 1_000) } else { (MOVE, total_amount(inputs)?) };
    let mut command = Command::new(kind, signers);
    command.data = ctx.flow_id().as_bytes().to_vec();
    let output = ctx.new_state(&Coin { owner, amount }, &notary).await?;
    let builder = TransactionBuilder::new(notary).add_output(output).add_command(command);
    Ok(inputs.iter().fold(builder, TransactionBuilder::add_input))
}

impl Theft {
    fn stolen_key(&self) -> SigningKey {
        identity_key(&self.victim).into()
    }

    async fn spend(&self, ctx: &Context, coins: &[StateAndRef]) -> Result<(), FlowError> {
        let stolen = coins[0].state.participants[0].clone();
        let secret = identity_key(&self.victim);
        let fresh_keys =
            FreshKeys::new(secret.public().clone(), &DepositKey::from_key_pair(&secret));
        let key =
            if stolen.is_fresh() { fresh_keys.signing_key(&stolen) } else { Some(secret.into()) };
        // The thief cannot derive a fresh key from after the key succession.
        let Some(mut key) = key else { return Ok(()) };
        let payee = ctx.party(&self.bystander).await?.owning_key;
        let builder = draft(ctx, coins, payee, vec![stolen.clone()]).await?;
        let mut basis = ctx.basis(builder.party_signers(), builder.parents()).await?;
        let reason = match self.kind {
            Kind::Backdate => {
                basis = NetworkBasis::default();
                "before key succession 1"
            }
            Kind::ListOldKey => {
                key = self.stolen_key();
                basis.signing_keys.insert(stolen.clone(), key.public().clone());
                key = key.for_replaced(stolen);
                "its signing keys differ"
            }
            _ => "has an invalid signature",
        };
        let wire =
            builder.basis(basis).submitter(ctx.me().owning_key).build(ctx.entropy().await?)?;
        let signature = try_sign_transaction(&key, &wire.id()).unwrap();
        let theft = SignedTransaction::new(wire, [signature])?;
        let session = ctx.session_for(&self.bystander, Pay::NAME).await?;
        self.expect_refusal(ctx, &session, &theft, reason).await?;
        // Any member can destroy a state under a non-validating notary, also without its key.
        let is_backdated = matches!(self.kind, Kind::Backdate);
        if is_backdated || ctx.notaries().await?[0].validating {
            match notarise(ctx, &theft).await {
                Ok(_) => panic!("the notary has signed {:?}", self.kind),
                Err(FlowError::Notary { error, .. }) if is_backdated && error.is_final() => {
                    assert_eq!(error, NotaryError::CutOff);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns an issuance that needs no notary, and seems to precede the key succession.
    async fn issue(&self, ctx: &Context, owner: PublicKey) -> Result<SignedTransaction, FlowError> {
        let signers = vec![owner.clone(), self.stolen_key().public().clone()];
        let wire = draft(ctx, &[], owner.clone(), signers).await?.build(ctx.entropy().await?)?;
        let mut signatures = vec![try_sign_transaction(&self.stolen_key(), &wire.id()).unwrap()];
        if ctx.is_host_of(&owner) {
            signatures.extend(ctx.sign(&wire, vec![owner]).await?);
        }
        Ok(SignedTransaction::new(wire, signatures)?)
    }

    async fn record_issuance(&self, ctx: &Context) -> Result<StateAndRef, FlowError> {
        let forged = self.issue(ctx, ctx.me().owning_key).await?;
        ctx.record(vec![forged.clone()], StatesToRecord::None, Finality::Final).await?;
        Ok(forged.wire().output(0).unwrap())
    }

    async fn expect_refusal(
        &self,
        ctx: &Context,
        session: &Session,
        transaction: &SignedTransaction,
        reason: &str,
    ) -> Result<(), FlowError> {
        match send_transaction(ctx, session, transaction).await {
            Ok(()) => panic!("{} has accepted {:?}", session.counterparty(), self.kind),
            Err(FlowError::Counterparty { message, .. }) if message.contains(reason) => {
                event!("refused theft" => "{:?}", self.kind);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}
