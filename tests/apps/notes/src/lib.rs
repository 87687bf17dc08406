//! A test application with two releases, whose mapper, contract and flow misbehave on request.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::finalise;
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry};
use quorate_identity::PublicKey;
use quorate_ledger::schema::{Column, ColumnKind, ColumnValue, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::vault::{Cmp, Criteria, VaultQuery};
use quorate_ledger::{
    Command, Contract, ContractState, ContractViolation, LedgerTransaction, SignedTransaction,
    TransactionBuilder, TransactionState,
};
use serde::{Deserialize, Serialize};

quorate_flow::export_app!(Notes);

const RELEASE: u32 = if cfg!(feature = "v2") { 2 } else { 1 };

/// Misbehaves if `text` is the name of this `part` followed by a fault, as in `mapper loops`.
fn misbehave(part: &str, text: &str) {
    let fault = text.strip_prefix(part);
    assert!(fault != Some(" panics"), "requested panic");
    while black_box(fault == Some(" loops")) {}
    if fault == Some(" allocates") {
        black_box(Vec::<u8>::with_capacity(1 << 30));
    }
}

#[derive(BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
struct Note {
    author: PublicKey,
    text: String,
}

impl ContractState for Note {
    const TYPE: &'static str = "notes.Note";
    const CONTRACT: &'static str = "notes.Notes";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.author.clone()]
    }
}

fn to_row(state: &TransactionState) -> Option<Vec<ColumnValue>> {
    let text = state.read::<Note>().ok()?.text;
    misbehave("mapper", &text);
    let mut row: Vec<ColumnValue> = vec![text.as_str().into()];
    if RELEASE == 2 || text == "mapper returns garbage" {
        row.push((text.len() as i64).into());
    }
    Some(row)
}

/// The application `notes`, and its contract.
pub struct Notes;

impl Contract for Notes {
    fn name(&self) -> &str {
        Note::CONTRACT
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        for note in tx.outputs_of::<Note>()? {
            misbehave("contract", &note.text);
        }
        Ok(())
    }
}

impl App for Notes {
    fn name(&self) -> &str {
        "notes"
    }

    fn version(&self) -> u32 {
        RELEASE
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(Self)]
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        let columns = vec![Column::required("body", ColumnKind::Text)];
        let length = Column::nullable("length", ColumnKind::BigInt);
        let versions = [SchemaChange::AddTable { columns }, SchemaChange::AddColumn(length)];
        vec![MappedSchema {
            name: "notes",
            table: "notes",
            versions: versions[..RELEASE as usize].to_vec(),
            state_types: vec![Note::TYPE],
            map: Mapper::new(to_row),
        }]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Write>().flow::<Await>();
    }
}

/// Records notes in one transaction, and returns the release.
#[derive(Serialize, Deserialize)]
struct Write {
    texts: Vec<String>,
}

impl Flow for Write {
    const NAME: &'static str = "notes.Write";
    type Output = u32;

    async fn call(self, ctx: Context) -> Result<u32, FlowError> {
        let notary = ctx.notaries().await?.remove(0).identity;
        let key = ctx.me().owning_key;
        let code = ctx.contract(Note::CONTRACT).await?.code;
        let command = Command::new(Self::NAME, [key.clone()]);
        let mut builder = TransactionBuilder::new(notary.clone()).add_command(command);
        for text in self.texts {
            misbehave("flow", &text);
            let note = Note { author: key.clone(), text };
            builder = builder.add_output(TransactionState::new(&note, code, notary.clone()));
        }
        let wire = ctx.build(builder).await?;
        let signatures = ctx.sign(&wire, vec![key]).await?;
        let signed = SignedTransaction::new(wire, signatures).expect("the signature is valid");
        finalise(&ctx, &signed, &[]).await?;
        Ok(RELEASE)
    }
}

/// Waits until the vault has a note with this text, and returns the release.
#[derive(Serialize, Deserialize)]
struct Await {
    text: String,
}

impl Flow for Await {
    const NAME: &'static str = "notes.Await";
    type Output = u32;

    async fn call(self, ctx: Context) -> Result<u32, FlowError> {
        let query = VaultQuery::new(Criteria::column("notes", "body", Cmp::Equal, self.text));
        while ctx.query(query.clone()).await?.total == Some(0) {
            ctx.sleep(Duration::from_millis(500)).await?;
        }
        Ok(RELEASE)
    }
}
