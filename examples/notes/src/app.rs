//! An application that records signed notes on the ledger: one state, one contract and one flow.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::prelude::*;
use quorate_identity::SecureHash;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The command that creates a note.
const WRITE: &str = "notes.Write";

/// A text that its author has signed.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
struct Note {
    author: Party,
    text: String,
}

impl ContractState for Note {
    const TYPE: &'static str = "notes.Note.State";
    const CONTRACT: &'static str = "notes.Note";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.author.owning_key.clone()]
    }
}

/// Allows notes to be created by their author, and never to be consumed.
struct NoteContract;

impl Contract for NoteContract {
    fn name(&self) -> &str {
        Note::CONTRACT
    }

    fn code(&self) -> SecureHash {
        // Change this string whenever a rule changes.
        SecureHash::sha256(b"contract notes.Note version 1")
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        ContractViolation::require(tx.inputs().is_empty(), "a note cannot be consumed")?;
        let signers = &tx.single_command(WRITE)?.signers;
        for note in tx.outputs_of::<Note>()? {
            ContractViolation::require(!note.text.is_empty(), "a note must not be empty")?;
            ContractViolation::require(
                signers.contains(&note.author.owning_key),
                "the author must sign a note",
            )?;
        }
        Ok(())
    }
}

/// The flow that records a note by this node. Its fields are its arguments.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Write {
    /// The text of the note.
    text: String,
}

impl Flow for Write {
    const NAME: &'static str = "notes.Write";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let note = Note { author: ctx.me(), text: self.text };
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&note, &notary).await?)
            .add_command(Command::new(WRITE, note.participants()));
        let signed = ctx.build_and_sign(builder).await?;
        Ok(finalise(&ctx, &signed, &[]).await?.id())
    }
}

/// The contracts and flows that a node installs.
pub(crate) struct NotesApp;

impl App for NotesApp {
    fn name(&self) -> &str {
        "notes"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(NoteContract)]
    }

    fn states(&self) -> Vec<StateType> {
        vec![state_type!(Note, "notes")]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow_with_schema::<Write>();
    }
}
