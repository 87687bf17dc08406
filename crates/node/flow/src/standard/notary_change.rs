//! The flow that moves states to another notary with the consent of all their participants.

use quorate_ledger::network::NotaryInfo;
use quorate_ledger::vault::{Criteria, StateStatus, VaultQuery};
use quorate_ledger::{SignedTransaction, StateRef, TransactionState, TxId, notary_change};

use crate::api::{Flow, Responder};
use crate::commit::StatesToRecord;
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::journal::{LockTarget, SignaturePolicy};
use crate::standard::ChangeNotary;
use crate::standard::contract_upgrade::SIGNER_TIMEOUT;
use crate::standard::finality::{finalise, receive_finality};
use crate::standard::notarise::add_signatures;
use crate::standard::signatures::{ReplacementSigners, collect_signatures, sign_replacement};

/// Maximum number of states in one notary change.
const MAX_STATES: usize = 500;

impl Flow for ChangeNotary {
    const NAME: &'static str = "quorate.ChangeNotary";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        if self.states.is_empty() || self.states.len() > MAX_STATES {
            return Err(FlowError::failed(format!(
                "a notary change needs 1 to {MAX_STATES} states, but {} were given",
                self.states.len()
            )));
        }
        let notaries = ctx.notaries().await?;
        let new_notary = notaries
            .iter()
            .find(|notary| notary.identity.name == self.notary)
            .ok_or_else(|| FlowError::unknown(format_args!("notary '{}'", self.notary)))?;
        let to = &new_notary.identity;
        let is_notary_succession = has_retired_notary(&ctx, self.states[0], &notaries).await?;
        let states = if is_notary_succession {
            // The vault cannot decide this, because a forgery may have consumed the states there.
            ctx.states(self.states).await?
        } else {
            let count = self.states.len() as u32;
            ctx.lock_states(Criteria::All, LockTarget::References(self.states), count).await?
        };
        let participants = states.iter().flat_map(|it| &it.state.participants).cloned().collect();
        let signers = ReplacementSigners::find(&ctx, participants).await?;
        let mut own = signers.own.clone();
        let builder = match is_notary_succession {
            true => notary_change::succession_builder(&states, to),
            false => notary_change::builder(&states, to),
        };
        let builder = builder
            .map_err(|error| FlowError::failed(error.to_string()))?
            .submitter(ctx.submitter_for(&own));
        let wire =
            ctx.build(builder).await.map_err(|error| FlowError::failed(error.to_string()))?;
        let mut transaction = SignedTransaction::unsigned(wire);
        // The notary's signature would make the change final without spending its inputs. Another
        // participant could refuse the change, sign it in secret, and have each state twice.
        own.retain(|key| transaction.wire().notary().is_none_or(|old| old.owning_key != *key));
        if !own.is_empty() {
            let signatures = ctx.sign(transaction.wire(), own).await?;
            transaction = add_signatures(&transaction, signatures)?;
        }
        if transaction.wire().succession_source().is_some() {
            // Report a wrong successor or a spent state before other parties are asked.
            let missing = transaction.missing_signers().into_iter().collect();
            ctx.verify(&transaction, SignaturePolicy::AllBut(missing)).await?;
        }
        let mut sessions = Vec::new();
        for peer in signers.peers(&ctx).await? {
            sessions.push(ctx.session(&peer).await?.with_timeout(SIGNER_TIMEOUT));
        }
        transaction = collect_signatures(&ctx, &transaction, &sessions).await?;
        let transaction = finalise(&ctx, &transaction, &sessions).await?;
        Ok(transaction.id())
    }
}

/// Returns whether the vault has ever held `state`, and its notary is not among the `current` ones.
async fn has_retired_notary(
    ctx: &Context,
    state: StateRef,
    current: &[NotaryInfo],
) -> Result<bool, FlowError> {
    let criteria = Criteria::Refs(vec![state]).and(Criteria::Status(StateStatus::All));
    let found = ctx.query(VaultQuery::new(criteria)).await?.states.pop();
    Ok(found.is_some_and(|found| current.iter().all(|it| it.identity != found.state.state.notary)))
}

/// The responder that a participant runs for [`ChangeNotary`].
pub(super) struct ChangeNotaryResponder;

impl Responder for ChangeNotaryResponder {
    const INITIATED_BY: &'static str = ChangeNotary::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let notaries = ctx.notaries().await?;
        let check = |transaction: SignedTransaction, is_participant: bool| {
            let wire = transaction.wire();
            if !wire.is_notary_change() {
                return Err(FlowError::failed("the transaction is not a notary change"));
            }
            // A former owner still knows the state's reference, but must not be able to move the
            // state.
            if !is_participant {
                let reason = "only a participant of a state can request a notary change";
                return Err(FlowError::failed(reason));
            }
            let is_own =
                |it: &TransactionState| it.participants.iter().any(|it| ctx.is_host_of(it));
            if !wire.outputs().iter().all(is_own) {
                return Err(FlowError::failed(
                    "this node is not a participant of every state; move states with different \
                     participants separately",
                ));
            }
            let has_known_notary = |state: &TransactionState| {
                notaries.iter().any(|known| known.identity == state.notary)
            };
            if !wire.outputs().iter().all(has_known_notary) {
                let reason = "the new notary is not in this node's network parameters";
                return Err(FlowError::failed(reason));
            }
            Ok(())
        };
        let transaction = sign_replacement(&ctx, &session, check).await?;
        let id = Some(transaction.id());
        receive_finality(&ctx, &session, id, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}
