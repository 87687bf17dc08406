//! The complete example application of `docs/tutorials/app-parts.md`. The guide quotes this
//! file, and a repository test checks that the quotations match.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::prelude::*;
use quorate_ledger::schema::ColumnValue;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use quorate_app_test::{MockNetwork, party};

/// A promise that one party, the maker, has made to another, the receiver.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub(crate) struct Promise {
    pub(crate) id: UniqueId,
    pub(crate) maker: Party,
    pub(crate) receiver: Party,
    pub(crate) text: String,
}

impl ContractState for Promise {
    const TYPE: &'static str = "promise.Promise.State";
    const CONTRACT: &'static str = "promise.Promise";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.maker.owning_key.clone(), self.receiver.owning_key.clone()]
    }
}

const MAKE: &str = "promise.Make";
const KEEP: &str = "promise.Keep";

pub(crate) struct PromiseContract;

impl Contract for PromiseContract {
    fn name(&self) -> &str {
        Promise::CONTRACT
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        ContractViolation::require(
            tx.inputs().len() + tx.outputs().len() == 1,
            "a transaction must either create or consume exactly one promise",
        )?;
        for made in tx.outputs_of::<Promise>()? {
            let signers = &tx.single_command(MAKE)?.signers;
            ContractViolation::require(
                !made.text.is_empty(),
                "the text of a promise must not be empty",
            )?;
            ContractViolation::require(
                made.maker.owning_key != made.receiver.owning_key,
                "the maker and the receiver must differ",
            )?;
            ContractViolation::require(
                made.participants().iter().all(|key| signers.contains(key)),
                "the maker and the receiver must sign a new promise",
            )?;
        }
        for kept in tx.inputs_of::<Promise>()? {
            let signers = &tx.single_command(KEEP)?.signers;
            ContractViolation::require(
                signers.contains(&kept.receiver.owning_key),
                "the receiver must sign to confirm that a promise was kept",
            )?;
        }
        Ok(())
    }
}

pub(crate) fn schema() -> MappedSchema {
    let text = |name| Column::required(name, ColumnKind::Text);
    MappedSchema {
        name: "promise",
        table: "promise_states",
        versions: vec![SchemaChange::AddTable {
            columns: vec![text("linear_id"), text("maker"), text("receiver")],
        }],
        state_types: vec![Promise::TYPE],
        map: Mapper::new(columns),
    }
}

fn columns(state: &TransactionState) -> Option<Vec<ColumnValue>> {
    let promise: Promise = state.read().ok()?;
    Some(vec![
        promise.id.to_string().into(),
        promise.maker.name.to_string().into(),
        promise.receiver.name.to_string().into(),
    ])
}

/// `promise.Make`: records a new promise to another party, who must also sign it.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Make {
    pub(crate) receiver: X500Name,
    pub(crate) text: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Made {
    pub(crate) tx: TxId,
    pub(crate) id: UniqueId,
}

impl Flow for Make {
    const NAME: &'static str = "promise.Make";
    type Output = Made;

    async fn call(self, ctx: Context) -> Result<Made, FlowError> {
        let maker = ctx.me();
        let receiver = ctx.party(&self.receiver).await?;
        let promise = Promise { id: ctx.unique_id().await?, maker, receiver, text: self.text };

        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&promise, &notary).await?)
            .add_command(Command::new(MAKE, promise.participants()));
        let signed = ctx.build_and_sign(builder).await?;

        let sessions = [ctx.session(&self.receiver).await?];
        let signed = collect_signatures(&ctx, &signed, &sessions).await?;
        let tx = finalise(&ctx, &signed, &sessions).await?.id();
        Ok(Made { tx, id: promise.id })
    }
}

/// The receiver's responder for [`Make`]: checks the promise, signs it and records it.
pub(crate) struct Agree;

impl Responder for Agree {
    const INITIATED_BY: &'static str = Make::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let me = ctx.me();
        let maker = ctx.party(session.counterparty()).await?;
        let signed = sign_transaction(&ctx, &session, |transaction| {
            match &transaction.outputs_of::<Promise>()?[..] {
                [promise] if promise.maker == maker && promise.receiver == me => Ok(()),
                _ => Err(FlowError::failed("expected one promise from the initiator to this node")),
            }
        })
        .await?;
        let agreed = Some(signed.id());
        receive_finality(&ctx, &session, agreed, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

/// `promise.Keep`: the receiver confirms that a promise was kept, which consumes its state.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Keep {
    pub(crate) id: UniqueId,
}

impl Flow for Keep {
    const NAME: &'static str = "promise.Keep";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let this = Criteria::column("promise", "linear_id", Cmp::Equal, self.id.to_string());
        let criteria = Criteria::unconsumed().and(this);
        let states = ctx.lock_states(criteria, LockTarget::Count(1), 1).await?;
        let promise: Promise = states[0].read()?;

        let builder = TransactionBuilder::new(states[0].state.notary.clone())
            .add_input(&states[0])
            .add_command(Command::new(KEEP, [ctx.me().owning_key]));
        let signed = ctx.build_and_sign(builder).await?;
        let maker = ctx.session(&promise.maker.name).await?;
        let signed = finalise(&ctx, &signed, &[maker]).await?;
        Ok(signed.id())
    }
}

/// The maker's responder for [`Keep`]: records the transaction that consumes the promise.
pub(crate) struct Learn;

impl Responder for Learn {
    const INITIATED_BY: &'static str = Keep::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let check = |transaction: SignedTransaction| {
            let commands = transaction.wire().commands();
            let kept = commands.iter().all(|command| command.kind == KEEP);
            let refused = || FlowError::failed("expected only promise.Keep commands");
            std::future::ready(kept.then_some(()).ok_or_else(refused))
        };
        receive_finality_if(&ctx, &session, StatesToRecord::OnlyRelevant, check).await?;
        Ok(())
    }
}

quorate_flow::export_app!(PromiseApp);

pub(crate) struct PromiseApp;

impl App for PromiseApp {
    fn name(&self) -> &str {
        "promise"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(PromiseContract)]
    }

    fn states(&self) -> Vec<StateType> {
        vec![state_type!(Promise, "promise").with_table(schema())]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow_with_schema::<Make>()
            .responder::<Agree>()
            .flow_with_schema::<Keep>()
            .responder::<Learn>();
    }
}

#[test]
fn promise_is_made_and_kept() {
    let mut net = MockNetwork::new(Arc::new(PromiseApp), &["Alice", "Bob"]);
    net.crash_at_every_commit();
    let receiver = party("Bob").name;
    let text = "dinner on Friday".to_owned();
    let id = net.run("Alice", Make { receiver, text }).unwrap().id;
    assert_eq!(net.node("Bob").states::<Promise>()[0].id, id);

    let error = net.run("Alice", Keep { id }).unwrap_err();
    assert!(error.to_string().contains("the receiver must sign"));
    net.run("Bob", Keep { id }).unwrap();
    assert_eq!(net.node("Alice").states::<Promise>(), []);
}
