//! Transactions in flight whose initiator has not told how they ended: an operator has killed its flow, say.
//!
//! The notary knows. Whether it has let a transaction have its inputs is found out by a transaction that only reads
//! them: the refusal names who has consumed them. If it is the one in doubt, the notary is asked for its signature
//! again, and gives it. So nobody has a transaction notarised here that its initiator did not.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_identity::{KeyPair, SecureHash, X500Name};
use quorate_ledger::{
    Command, Contract, ContractRef, ContractViolation, LedgerTransaction, NotaryError,
    SignedTransaction, TimeWindow, TransactionBuilder, TransactionState, TxId, sign_transaction,
};
use serde::{Deserialize, Serialize};

use crate::commit::{Finality, StatesToRecord};
use crate::context::Context;
use crate::error::FlowError;
use crate::journal::SignaturePolicy;
use crate::registry::Flow;
use crate::standard::notarise::notarise_within;
use crate::standard::signatures::signed;

/// A request to the notary may still be on its way so long after the transaction's time window has ended, by anybody's
/// clock. Then the transaction is beyond hope.
const PATIENCE: Duration = Duration::from_secs(3600);

/// How long a notary may take for its answer. Whoever asks here can ask again later.
const ANSWER: Duration = Duration::from_secs(60);

/// How a transaction that was in flight stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Fate {
    /// The notary has signed it; it is recorded as final.
    Final,
    /// It can never be notarised, and is forgotten.
    Void,
    /// The notary has not been asked, and may still be: it stays as it is.
    InFlight,
}

/// The contract of states by which a node asks its notary something. They have no worth and are kept by nobody.
pub(super) struct Probe;

const PROBE: &str = "quorate.Probe";

impl Contract for Probe {
    fn name(&self) -> &str {
        PROBE
    }

    fn code(&self) -> SecureHash {
        SecureHash::of(b"contract quorate.Probe version 1")
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        ContractViolation::unless(
            tx.inputs().is_empty() && tx.outputs().len() == 1,
            "a probe consumes nothing and produces one state",
        )
    }
}

/// A transaction that changes nothing, signed, with what makes a notary look at it.
pub(super) async fn probe(
    ctx: &Context,
    builder: TransactionBuilder,
    notary: &quorate_identity::Party,
) -> Result<SignedTransaction, FlowError> {
    let state = TransactionState {
        contract: ContractRef {
            name: PROBE.to_owned(),
            code: Probe.code(),
        },
        state_type: PROBE.to_owned(),
        data: Vec::new(),
        participants: vec![ctx.me().owning_key],
        notary: notary.clone(),
    };
    // A key for this once: no command can name the notary's, and that may be ours.
    let signer = KeyPair::ed25519_from_seed(&ctx.entropy().await?);
    let wire = builder
        .add_output(state)
        .add_command(Command::new(PROBE, [signer.public().clone()]))
        .build(ctx.entropy().await?)
        .map_err(|error| FlowError::failed(format!("a question to the notary: {error}")))?;
    let unsigned = SignedTransaction::unsigned(wire);
    let signature = sign_transaction(&signer, &unsigned.id());
    signed(&unsigned, vec![signature])
}

/// Finds out what became of a transaction in flight, and records it. Returns the transaction if it is final.
pub(super) async fn settle(
    ctx: &Context,
    transaction: &SignedTransaction,
    states: StatesToRecord,
) -> Result<(Fate, Option<SignedTransaction>), FlowError> {
    let (fate, transaction) = match look_up(ctx, transaction).await? {
        Fate::Final if transaction.wire().needs_notary() => {
            let signatures = notarise_within(ctx, transaction, ANSWER).await?;
            (Fate::Final, signed(transaction, signatures)?)
        }
        other => (other, transaction.clone()),
    };
    match fate {
        Fate::Final => {
            ctx.record(vec![transaction.clone()], states, Finality::Final)
                .await?;
            Ok((fate, Some(transaction)))
        }
        Fate::Void => {
            ctx.record(vec![transaction], StatesToRecord::None, Finality::Void)
                .await?;
            Ok((fate, None))
        }
        Fate::InFlight => Ok((fate, None)),
    }
}

/// What the notary has decided about a transaction, if it has.
async fn look_up(ctx: &Context, transaction: &SignedTransaction) -> Result<Fate, FlowError> {
    let wire = transaction.wire();
    if !wire.needs_notary() {
        // All signatures are there, and nobody can take them back.
        return Ok(Fate::Final);
    }
    let Some(notary) = wire.notary().filter(|_| !wire.inputs().is_empty()) else {
        // Nothing of it would be in the notary's books.
        return beyond_hope(ctx, wire.time_window()).await;
    };
    let reading = wire
        .inputs()
        .iter()
        .fold(TransactionBuilder::new(notary.clone()), |reading, input| {
            reading.add_reference(*input)
        });
    let question = probe(ctx, reading, notary).await?;
    match notarise_within(ctx, &question, ANSWER).await {
        Ok(_) => beyond_hope(ctx, wire.time_window()).await,
        Err(FlowError::Notary {
            error: NotaryError::Conflict { consumed, .. },
            ..
        }) => {
            let own = consumed.values().all(|by| by.tx == transaction.id());
            Ok(if own { Fate::Final } else { Fate::Void })
        }
        Err(error) => Err(error),
    }
}

async fn beyond_hope(ctx: &Context, window: Option<TimeWindow>) -> Result<Fate, FlowError> {
    let until = window.and_then(|window| window.until());
    let now = ctx.now().await?;
    let over = until.is_some_and(|until| until + PATIENCE < now);
    Ok(if over { Fate::Void } else { Fate::InFlight })
}

/// Finds out what became of transactions in flight, and records it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RecoverFinality {
    /// The transaction; without it, all that have been in flight for some minutes.
    #[serde(default)]
    pub transaction: Option<TxId>,
    /// Have the notary sign what it was never asked about. All other signatures are there: everybody has agreed, though
    /// the initiator may have thought better of it.
    #[serde(default)]
    pub force: bool,
}

/// What became of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Recovered {
    /// The transaction.
    pub transaction: TxId,
    /// How it stands now.
    pub fate: Fate,
    /// Why that could not be found out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A transaction that is in flight for less is most likely being finalised.
const RECENT: Duration = Duration::from_secs(600);

impl Flow for RecoverFinality {
    const NAME: &'static str = "quorate.RecoverFinality";
    type Output = Vec<Recovered>;

    async fn call(self, ctx: Context) -> Result<Vec<Recovered>, FlowError> {
        let now = ctx.now().await?;
        let before = match self.transaction {
            Some(_) => now + RECENT,
            None => now - RECENT,
        };
        let found = ctx.in_flight(self.transaction, before).await?;
        if let (Some(id), []) = (self.transaction, found.as_slice()) {
            return Err(FlowError::unknown(format_args!(
                "transaction {id} in flight"
            )));
        }
        let mut recovered = Vec::with_capacity(found.len());
        // Notaries that have not answered: the transactions of others are not to wait for them.
        let mut silent: BTreeMap<Option<X500Name>, String> = BTreeMap::new();
        for transaction in found {
            let id = transaction.id();
            let notary = transaction
                .wire()
                .notary()
                .map(|notary| notary.name.clone());
            if let Some(error) = silent.get(&notary) {
                recovered.push(Recovered {
                    transaction: id,
                    fate: Fate::InFlight,
                    error: Some(error.clone()),
                });
                continue;
            }
            ctx.progress(&format!("Asking about transaction {id}."));
            let (fate, error) = match self.recover(&ctx, &transaction).await {
                Ok(fate) => (fate, None),
                Err(error @ FlowError::NeedsCare(_)) => return Err(error),
                Err(error) => {
                    if matches!(error, FlowError::TimedOut { .. }) {
                        silent.insert(notary, error.to_string());
                    }
                    (Fate::InFlight, Some(error.to_string()))
                }
            };
            recovered.push(Recovered {
                transaction: id,
                fate,
                error,
            });
        }
        Ok(recovered)
    }
}

impl RecoverFinality {
    async fn recover(
        &self,
        ctx: &Context,
        transaction: &SignedTransaction,
    ) -> Result<Fate, FlowError> {
        let states = StatesToRecord::OnlyRelevant;
        let (fate, _) = settle(ctx, transaction, states).await?;
        if fate != Fate::InFlight || !self.force {
            return Ok(fate);
        }
        ctx.verify(transaction, SignaturePolicy::AllButNotary)
            .await?;
        let signatures = notarise_within(ctx, transaction, ANSWER).await?;
        let transaction = signed(transaction, signatures)?;
        ctx.record(vec![transaction], states, Finality::Final)
            .await?;
        Ok(Fate::Final)
    }
}
