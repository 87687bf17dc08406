//! A notary health check that requests a signature for a transaction without inputs.

use std::time::Duration;

use quorate_identity::{KeyPair, Party, SecureHash, X500Name};
use quorate_ledger::{
    Command, Contract, ContractRef, ContractViolation, LedgerTransaction, SignedTransaction,
    TimeWindow, TransactionBuilder, TransactionState, sign_transaction,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::Flow;
use crate::context::Context;
use crate::error::FlowError;
use crate::standard::notarise::{
    add_signatures, flow_for, is_validating, notarisation_message, send_request, verify_response,
};

/// The maximum accepted clock skew between this node and the notary.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(3600);

/// How long the notary health check waits for a response, unless the caller sets a timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

/// A flow that asks a notary to sign a dummy transaction and reports the round-trip time.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CheckNotary {
    /// The legal name of the notary.
    pub notary: X500Name,
    /// The legal name of the notary node to check. If omitted, any node of the notary may respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<X500Name>,
    /// How long to wait for the notary's response, in seconds. Defaults to 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u64>,
}

/// The result of a successful [`CheckNotary`] flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotaryCheckResult {
    /// The time that the notary took to sign, in milliseconds.
    pub milliseconds: u64,
}

impl Flow for CheckNotary {
    const NAME: &'static str = "quorate.CheckNotary";
    type Output = NotaryCheckResult;

    async fn call(self, ctx: Context) -> Result<NotaryCheckResult, FlowError> {
        let notary = ctx.party(&self.notary).await?;
        let validating = is_validating(&ctx, &notary).await?;
        let node = self.node.unwrap_or_else(|| notary.name.clone());
        let nodes = ctx.nodes_of(&notary.name).await?;
        if node != notary.name && !nodes.contains(&node) {
            let what = format_args!("node '{node}' of notary '{}'", notary.name);
            return Err(FlowError::unknown(what));
        }
        let started_at = ctx.now().await?;
        let window = TimeWindow::around(started_at, CLOCK_TOLERANCE);
        let transaction = TransactionBuilder::new(notary.clone()).time_window(window);
        let transaction = build_probe(&ctx, transaction, &notary).await?;
        let message = notarisation_message(&ctx, &transaction, validating).await?;
        let session = ctx.session_for(&node, flow_for(&message)).await?;
        let digest = send_request(&ctx, &session, &message).await?;
        let timeout = self.timeout_seconds.map_or(DEFAULT_TIMEOUT, Duration::from_secs);
        if validating {
            // A validating notary first accepts the transaction, which has no backchain.
            session.receive_bytes_within(Some(timeout)).await?;
        }
        let response = session.receive_bytes_within(Some(timeout)).await?;
        let elapsed = ctx.now().await?.since(started_at);
        match verify_response(&session, &response, &transaction, &notary, &digest)? {
            Ok(_) => Ok(NotaryCheckResult {
                milliseconds: u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
            }),
            Err(error) => Err(FlowError::Notary { tx: transaction.id(), error }),
        }
    }
}

/// The contract of the dummy states in probe transactions, which a node uses to test a notary. The
/// states have no value and are not stored in any vault.
pub(super) struct ProbeContract;

const PROBE_CONTRACT: &str = "quorate.Probe";

impl Contract for ProbeContract {
    fn name(&self) -> &str {
        PROBE_CONTRACT
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(b"contract quorate.Probe version 1")
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        ContractViolation::require(
            tx.inputs().is_empty() && tx.outputs().len() == 1,
            "a probe transaction must have no inputs and exactly one output",
        )?;
        // Every node has this contract, so it must not let a member create states for others.
        let state = &tx.outputs()[0];
        ContractViolation::require(state.data.is_empty(), "a probe state must have no data")?;
        let signs = |key| tx.commands().iter().any(|command| command.signers.contains(key));
        ContractViolation::require(
            state.participants.iter().all(signs),
            "the participants of a probe state must sign",
        )
    }
}

/// Builds and signs a dummy transaction with which a node tests a notary. `builder`
/// supplies the time window that makes notarisation necessary.
async fn build_probe(
    ctx: &Context,
    builder: TransactionBuilder,
    notary: &Party,
) -> Result<SignedTransaction, FlowError> {
    // A one-time key keeps the state out of every vault. Also, a command cannot name the notary's
    // key as a signer, and this node may be the notary.
    let signer = KeyPair::ed25519_from_seed(&ctx.entropy().await?);
    let state = TransactionState {
        contract: ContractRef { name: PROBE_CONTRACT.to_owned(), code: ProbeContract.code() },
        state_type: PROBE_CONTRACT.to_owned(),
        data: Vec::new(),
        participants: vec![signer.public().clone()],
        notary: notary.clone(),
    };
    let builder = builder
        .add_output(state)
        .add_command(Command::new(PROBE_CONTRACT, [signer.public().clone()]));
    let unsigned = SignedTransaction::unsigned(ctx.build(builder).await?);
    let signature = sign_transaction(&signer, &unsigned.id());
    add_signatures(&unsigned, vec![signature])
}
