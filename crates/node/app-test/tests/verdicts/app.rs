//! The applications that verify the shared cases, in the kit and on a real node.

use std::sync::Arc;

use quorate_app_test::{key, party};
use quorate_flow::standard::{receive_transaction, send_transaction};
use quorate_flow::{
    App, Context, Finality, Flow, FlowError, FlowRegistry, Responder, Session, SignaturePolicy,
    StatesToRecord,
};
use quorate_identity::{Party, SecureHash};
use quorate_ledger::{
    Command, Contract, ContractRef, ContractViolation, LedgerTransaction, SignedTransaction,
    TransactionBuilder, TransactionState, UpgradedState,
};
use serde::{Deserialize, Serialize};

/// The verdict on a valid transaction. Any other verdict is the text of an error.
pub(crate) const VALID: &str = "valid";

/// The number and the size of the stored parents that together exceed the load limit. As many
/// attachments are valid, because they are not loaded.
pub(super) const LARGE_COUNT: u8 = 11;
pub(super) const LARGE_BYTES: usize = 6_200_000;

/// The versions of the contract `token.Token`. Each accepts the states of the others.
#[derive(Debug, Clone, Copy)]
pub(super) enum Token {
    Old,
    New,
    Retired,
    PastDeadline,
    HistoryRefused,
    NotInstalled,
}

impl Token {
    /// Returns a state of this version that belongs to `party("Owner")`.
    pub(super) fn state(self, notary: &Party) -> TransactionState {
        TransactionState {
            contract: ContractRef { name: self.name().to_owned(), code: self.code() },
            state_type: "token.Token.State".to_owned(),
            data: Vec::new(),
            participants: vec![party("Owner").owning_key],
            notary: notary.clone(),
        }
    }
}

impl Contract for Token {
    fn name(&self) -> &str {
        "token.Token"
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(format!("{self:?}").as_bytes())
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        if !tx.commands_of("token.Panic").is_empty() {
            // Unlike `panic!`, this prints nothing.
            std::panic::resume_unwind(Box::new("on request"));
        }
        ContractViolation::require(tx.commands_of("token.Reject").is_empty(), "on request")
    }

    fn predecessors(&self) -> Vec<SecureHash> {
        [Self::Old, Self::Retired, Self::PastDeadline].map(|version| version.code()).to_vec()
    }

    fn upgrade(&self, state: &TransactionState) -> Result<UpgradedState, ContractViolation> {
        ContractViolation::require(state.data != b"refused", "on request")?;
        let mut upgraded = UpgradedState::unchanged(state);
        if state.data == b"stolen" {
            upgraded.participants = vec![party("Thief").owning_key];
        }
        Ok(upgraded)
    }
}

pub(crate) fn apps() -> Vec<Arc<dyn App>> {
    vec![Arc::new(TokenApp), Arc::new(OtherApp)]
}

pub(super) struct TokenApp;

impl App for TokenApp {
    fn name(&self) -> &str {
        "token"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![
            Arc::new(Token::Old),
            Arc::new(Token::Retired),
            Arc::new(Token::PastDeadline),
            Arc::new(Token::HistoryRefused),
            Arc::new(Token::New),
        ]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Store>().flow::<Verify>().responder::<Receive>();
    }
}

/// An application that only owns the state types `other.*`.
pub(super) struct OtherApp;

impl App for OtherApp {
    fn name(&self) -> &str {
        "other"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, _: &mut FlowRegistry) {}
}

/// Starts a transaction with a command that `party("Owner")` must sign.
pub(super) fn begin(notary: &Party, command: &str) -> TransactionBuilder {
    let command = Command::new(command, [party("Owner").owning_key]);
    TransactionBuilder::new(notary.clone()).add_command(command)
}

/// Builds a transaction with the signature of `party("Owner")` alone.
pub(super) fn signed(builder: TransactionBuilder) -> SignedTransaction {
    let unsigned = SignedTransaction::unsigned(builder.build([1; 32]).unwrap());
    unsigned.sign(&key("Owner")).unwrap()
}

pub(super) fn large_parent(notary: &Party, number: u8) -> SignedTransaction {
    let state = TransactionState { data: vec![number; LARGE_BYTES], ..Token::Old.state(notary) };
    signed(begin(notary, "token.Issue").add_output(state))
}

/// Stores data without verifying it. The flow generates what is too large for its arguments.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Store {
    Final(SignedTransaction),
    InFlight(SignedTransaction),
    LargeParent { notary: Party, number: u8 },
    Attachment { byte: u8, length: usize },
}

impl Flow for Store {
    const NAME: &'static str = "token.Store";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let (transaction, finality) = match self {
            Self::Final(transaction) => (transaction, Finality::Final),
            Self::InFlight(transaction) => (transaction, Finality::InFlight),
            Self::LargeParent { notary, number } => {
                (large_parent(&notary, number), Finality::Final)
            }
            Self::Attachment { byte, length } => {
                return ctx.store_attachment(vec![byte; length]).await;
            }
        };
        ctx.record(vec![transaction], StatesToRecord::None, finality).await
    }
}

/// The role in which a flow verifies a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Role {
    /// The flow has built the transaction, and parties have yet to sign.
    Proposal,
    /// The flow has built the transaction, and only the notary has yet to sign.
    New,
    /// Like `New`, but the transaction arrives in a session.
    Offered,
    /// The transaction is final.
    Final,
}

/// Returns the verdict on a transaction.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Verify {
    pub(super) transaction: SignedTransaction,
    pub(super) backchain: Vec<SignedTransaction>,
    pub(super) role: Role,
}

impl Flow for Verify {
    const NAME: &'static str = "token.Verify";
    type Output = String;

    async fn call(self, ctx: Context) -> Result<String, FlowError> {
        let Self { transaction, backchain, role } = self;
        let policy = match role {
            Role::Proposal => {
                SignaturePolicy::AllBut(Vec::from_iter(transaction.missing_signers()))
            }
            Role::New | Role::Offered => SignaturePolicy::AllButNotary,
            Role::Final => SignaturePolicy::All,
        };
        let verified = if role == Role::Offered {
            let session = ctx.session(&ctx.me().name).await?;
            send_transaction(&ctx, &session, &transaction).await
        } else {
            ctx.verify_with(&transaction, backchain, policy).await
        };
        Ok(match verified {
            Ok(()) => VALID.to_owned(),
            // The peer's name differs between the kit and a real network.
            Err(FlowError::Counterparty { message, .. }) => message,
            Err(error) => error.to_string(),
        })
    }
}

struct Receive;

impl Responder for Receive {
    const INITIATED_BY: &'static str = Verify::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        receive_transaction(&ctx, &session, SignaturePolicy::AllButNotary).await.map(drop)
    }
}
