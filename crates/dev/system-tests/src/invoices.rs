//! An application for the browser tests. A counterparty chooses the text of its states, and one of
//! its flows goes to the flow hospital on demand.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::{finalise, receive_finality};
use quorate_flow::{
    App, Context, Flow, FlowError, FlowRegistry, Responder, Session, StatesToRecord,
};
use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::{
    Command, Contract, ContractState, ContractViolation, LedgerTransaction, SignedTransaction,
    TransactionBuilder, TransactionState, TxId,
};
use serde::{Deserialize, Serialize};

/// The application and its contract, which accepts every transaction.
pub(crate) struct Invoices;

impl App for Invoices {
    fn name(&self) -> &str {
        "invoices"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(Self)]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<SendInvoice>().responder::<ReceiveInvoice>();
        registry.flow::<Export>();
    }

    fn read_state(&self, state: &TransactionState) -> Option<serde_json::Value> {
        serde_json::to_value(state.read::<Invoice>().ok()?).ok()
    }
}

impl Contract for Invoices {
    fn name(&self) -> &str {
        Invoice::CONTRACT
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(Invoice::CONTRACT.as_bytes())
    }

    fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
        Ok(())
    }
}

#[derive(BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
struct Invoice {
    supplier: Party,
    customer: Party,
    items: BTreeMap<String, String>,
}

impl ContractState for Invoice {
    const TYPE: &'static str = "invoices.Invoice.State";
    const CONTRACT: &'static str = "invoices.Invoice";

    fn participants(&self) -> Vec<PublicKey> {
        Vec::from([&self.supplier, &self.customer].map(|party| party.owning_key.clone()))
    }
}

/// Records an invoice in the vaults of this node and the customer.
#[derive(Serialize, Deserialize)]
struct SendInvoice {
    customer: X500Name,
    items: BTreeMap<String, String>,
    attachment: Option<quorate_ledger::AttachmentId>,
}

impl Flow for SendInvoice {
    const NAME: &'static str = "invoices.Send";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let invoice = Invoice {
            supplier: ctx.me(),
            customer: ctx.party(&self.customer).await?,
            items: self.items,
        };
        let notary = ctx.notaries().await?.remove(0).identity;
        let signers = vec![ctx.me().owning_key];
        let mut builder = TransactionBuilder::new(notary.clone())
            .add_output(TransactionState::new(&invoice, Invoices.code(), notary))
            .add_command(Command::new(Self::NAME, signers.clone()));
        if let Some(attachment) = self.attachment {
            builder = builder.add_attachment(attachment);
        }
        let wire = ctx.build(builder.submitter(ctx.me().owning_key)).await?;
        let signatures = ctx.sign(&wire, signers).await?;
        let signed = SignedTransaction::new(wire, signatures)
            .map_err(|error| FlowError::failed(error.to_string()))?;
        let session = ctx.session(&self.customer).await?;
        Ok(finalise(&ctx, &signed, &[session]).await?.id())
    }
}

struct ReceiveInvoice;

impl Responder for ReceiveInvoice {
    const INITIATED_BY: &'static str = SendInvoice::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        receive_finality(&ctx, &session, None, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

/// Needs an operator until `directory` exists.
#[derive(Serialize, Deserialize)]
struct Export {
    directory: PathBuf,
}

impl Flow for Export {
    const NAME: &'static str = "invoices.Export";
    type Output = ();

    async fn call(self, _: Context) -> Result<(), FlowError> {
        // A real flow must be deterministic. This one is not, so that a retry can succeed.
        if self.directory.exists() {
            return Ok(());
        }
        let reason = format!("the directory {} is missing", self.directory.display());
        Err(FlowError::NeedsOperator(reason))
    }
}
