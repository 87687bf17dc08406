//! The flow that moves states to the installed version of their contract.
//!
//! The rules of an upgrade are in [`quorate_ledger::contract_upgrade`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_identity::{PublicKey, SecureHash, X500Name};
use quorate_ledger::contract_upgrade::{self, MAX_STATES};
use quorate_ledger::limits::MAX_WIRE_BYTES;
use quorate_ledger::vault::{Criteria, PageRequest, VaultQuery};
use quorate_ledger::{
    ContractRef, ContractRegistry, SignedTransaction, StateAndRef, StateRef, TransactionState,
    UpgradedState, VerificationError,
};
use serde::{Deserialize, Serialize};

use crate::api::{Flow, Responder};
use crate::commit::StatesToRecord;
use crate::context::{Context, Session};
use crate::error::{FlowError, HostError};
use crate::journal::{LockTarget, SignaturePolicy};
use crate::standard::consent::signs_as_party;
use crate::standard::signatures::{ReplacementSigners, sign_replacement};
use crate::standard::{
    UpgradeContract, UpgradeResult, collect_signatures, finalise, receive_finality,
};

/// The name of the node's side effect that performs an [`UpgradeRequest`].
pub const CONTRACT_UPGRADE: &str = "quorate.contract-upgrade";

/// The numbers of attempted transactions and of vault pages after which one flow stops. They bound
/// its journal and its result.
const MAX_ATTEMPTS: usize = 500;
const MAX_PAGES: usize = 50;

/// How long the initiator waits for each message of a signer while it holds soft locks.
pub(super) const SIGNER_TIMEOUT: Duration = Duration::from_secs(120);

/// Asks an installed contract to convert states. The result depends only on the request.
#[derive(Debug, Serialize, Deserialize)]
pub struct UpgradeRequest {
    to: ContractRef,
    states: Vec<TransactionState>,
}

#[derive(Serialize, Deserialize)]
enum Conversion {
    Converted(UpgradedState),
    Refused(String),
}

impl UpgradeRequest {
    /// Runs the conversions, and returns the result of the side effect.
    pub fn perform(&self, installed: &ContractRegistry) -> Result<serde_json::Value, HostError> {
        if self.states.len() > MAX_STATES {
            let reason = format!("at most {MAX_STATES} states can be converted at once");
            return Err(FlowError::internal(reason).into());
        }
        // The result is one journal entry, and a contract can return megabytes for each state.
        let old_bytes: usize = self.states.iter().map(|it| it.data.len()).sum();
        let mut budget = old_bytes + MAX_WIRE_BYTES;
        let convert = |state| match installed.convert(state, &self.to) {
            Ok(new) => Ok(match budget.checked_sub(new.data.len() + new.state_type.len()) {
                Some(remaining) => {
                    budget = remaining;
                    Conversion::Converted(new)
                }
                None => Conversion::Refused(
                    "the converted states are too large together; repeat the flow".to_owned(),
                ),
            }),
            Err(error @ VerificationError::Transient(_)) => {
                Err(HostError::Transient(error.to_string()))
            }
            Err(error) => Ok(Conversion::Refused(error.to_string())),
        };
        let conversions = self.states.iter().map(convert).collect::<Result<Vec<_>, _>>()?;
        serde_json::to_value(conversions)
            .map_err(|error| FlowError::internal(error.to_string()).into())
    }
}

impl Flow for UpgradeContract {
    const NAME: &'static str = "quorate.UpgradeContract";
    type Output = UpgradeResult;

    async fn call(self, ctx: Context) -> Result<UpgradeResult, FlowError> {
        let batch_size = self.states_per_transaction.unwrap_or(1) as usize;
        if !(1..=MAX_STATES).contains(&batch_size) {
            let reason = format!("statesPerTransaction must be from 1 to {MAX_STATES}");
            return Err(FlowError::failed(reason));
        }
        let to = ctx.contract(&self.contract).await?;
        let mut criteria = vec![
            Criteria::Contracts(vec![self.contract]),
            Criteria::Not(Box::new(Criteria::ContractCodes(vec![to.code]))),
            Criteria::Hosts(vec![ctx.me().owning_key]),
        ];
        criteria.extend(self.states.map(Criteria::Refs));
        let mut query = VaultQuery::new(Criteria::And(criteria));
        query.page = PageRequest::first(MAX_STATES as u32);
        query.page.after = self.after;
        let mut upgrader = Upgrader::default();
        for _ in 0..MAX_PAGES {
            let page = ctx.query(query.clone()).await?;
            let states = page.states.into_iter().map(|it| it.state).collect();
            for group in upgrader.convert(&ctx, &to, states).await? {
                for batch in group.chunks(batch_size) {
                    upgrader.attempt(&ctx, to.code, batch).await?;
                }
            }
            query.page.after = page.next;
            if query.page.after.is_none() || upgrader.attempts >= MAX_ATTEMPTS {
                break;
            }
        }
        let mut result = upgrader.result;
        result.next = query.page.after;
        let has_progress = !result.upgraded.is_empty() || result.next.is_some();
        match result.failed.keys().next().filter(|_| !has_progress) {
            Some(reason) => Err(FlowError::internal(format!("no state was upgraded: {reason}"))),
            None => Ok(result),
        }
    }
}

type Upgrade = (StateAndRef, UpgradedState);

/// The progress of one flow. A failure affects only the states of one transaction.
#[derive(Default)]
struct Upgrader {
    result: UpgradeResult,
    attempts: usize,
    /// The signers that have timed out. The flow does not wait for them again.
    unresponsive: BTreeMap<X500Name, FlowError>,
}

impl Upgrader {
    /// Converts states, and groups them by notary and signers. No signer of a transaction then
    /// sees a state that does not concern it.
    async fn convert(
        &mut self,
        ctx: &Context,
        to: &ContractRef,
        states: Vec<StateAndRef>,
    ) -> Result<Vec<Vec<Upgrade>>, FlowError> {
        let request = UpgradeRequest {
            to: to.clone(),
            states: states.iter().map(|it| it.state.clone()).collect(),
        };
        let conversions: Vec<Conversion> = ctx.side_effect(CONTRACT_UPGRADE, &request).await?;
        let mut groups: BTreeMap<_, Vec<Upgrade>> = BTreeMap::new();
        for (old, conversion) in states.into_iter().zip(conversions) {
            match conversion {
                Conversion::Converted(new) => {
                    let signers: BTreeSet<PublicKey> = new.signers().cloned().collect();
                    let key = (old.state.notary.clone(), old.state.contract.code, signers);
                    groups.entry(key).or_default().push((old, new));
                }
                Conversion::Refused(reason) => {
                    self.result.failed.entry(reason).or_default().push(old.reference);
                }
            }
        }
        Ok(groups.into_values().collect())
    }

    /// Tries to upgrade `batch` in one transaction, and adds the outcome to the result.
    async fn attempt(
        &mut self,
        ctx: &Context,
        code: SecureHash,
        batch: &[Upgrade],
    ) -> Result<(), FlowError> {
        self.attempts += 1;
        let mut sessions = Vec::new();
        match self.upgrade(ctx, code, batch, &mut sessions).await {
            Ok(outputs) => self.result.upgraded.extend(outputs),
            Err(error @ (FlowError::NeedsOperator(_) | FlowError::InDoubt { .. })) => {
                return Err(error);
            }
            Err(error) => {
                if let FlowError::TimedOut { peer, .. } = &error {
                    self.unresponsive.insert(peer.clone(), error.clone());
                }
                let reason = match error {
                    FlowError::Insufficient { .. } => "another flow is using a state".to_owned(),
                    error => error.to_string(),
                };
                let failed = self.result.failed.entry(reason).or_default();
                failed.extend(batch.iter().map(|(old, _)| old.reference));
            }
        }
        for session in sessions {
            // A signer that has refused has already ended its session.
            let _ = session.close().await;
        }
        Ok(())
    }

    async fn upgrade(
        &self,
        ctx: &Context,
        code: SecureHash,
        batch: &[Upgrade],
        sessions: &mut Vec<Session>,
    ) -> Result<Vec<StateRef>, FlowError> {
        let signers = batch.iter().flat_map(|(_, new)| new.signers()).cloned().collect();
        let signers = ReplacementSigners::find(ctx, signers).await?;
        let submitter = ctx.submitter_for(&signers.own);
        let now = ctx.now().await?;
        let builder = contract_upgrade::builder(batch, code, now)?;
        let wire = ctx.build(builder.submitter(submitter)).await?;
        let peers = signers.peers(ctx).await?;
        if let Some(timeout) = peers.iter().find_map(|peer| self.unresponsive.get(peer)) {
            return Err(timeout.clone());
        }
        let inputs = wire.inputs().to_vec();
        let count = batch.len() as u32;
        ctx.lock_states(Criteria::All, LockTarget::References(inputs), count).await?;
        let signatures = ctx.sign(&wire, signers.own).await?;
        let mut transaction = SignedTransaction::new(wire, signatures)
            .map_err(|error| FlowError::internal(error.to_string()))?;
        if !peers.is_empty() {
            // The signature must not leave this node if its own policy forbids the upgrade.
            let missing = transaction.missing_signers().into_iter().collect();
            ctx.verify(&transaction, SignaturePolicy::AllBut(missing)).await?;
            for peer in &peers {
                sessions.push(ctx.session(peer).await?.with_timeout(SIGNER_TIMEOUT));
            }
            transaction = collect_signatures(ctx, &transaction, sessions).await?;
        }
        let tx = finalise(ctx, &transaction, sessions).await?.id();
        Ok((0..count).map(|index| StateRef::new(tx, index)).collect())
    }
}

/// The responder that each other signer runs for [`UpgradeContract`]. The node's verification
/// refuses an upgrade to a version that is not installed, whichever flow is asked to sign it.
pub(super) struct UpgradeContractResponder;

impl Responder for UpgradeContractResponder {
    const INITIATED_BY: &'static str = UpgradeContract::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let check = |transaction: SignedTransaction, is_participant: bool| {
            let wire = transaction.wire();
            if !wire.is_contract_upgrade() {
                return Err(FlowError::failed("the transaction is not a contract upgrade"));
            }
            if !is_participant {
                let reason = "only a participant of a state can request its upgrade";
                return Err(FlowError::failed(reason));
            }
            // A valid upgrade lists only the signers that the new contract requires.
            if !signs_as_party(&ctx, wire) {
                return Err(FlowError::failed("the upgrade does not need this node's consent"));
            }
            Ok(())
        };
        let transaction = sign_replacement(&ctx, &session, check).await?;
        let id = Some(transaction.id());
        receive_finality(&ctx, &session, id, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}
