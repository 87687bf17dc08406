//! An application for the system tests, which run it natively and as a package. Its states are
//! linear and scheduled, and its flows read settings, list members and send HTTP requests.

use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::{finalise, receive_finality_if};
use quorate_flow::{
    App, Context, Flow, FlowError, FlowRegistry, HttpRequest, HttpResponse, Responder, Session,
    StateType, StatesToRecord, state_type,
};
use quorate_identity::{PublicKey, SecureHash, X500Name};
use quorate_ledger::{
    Command, Contract, ContractState, ContractViolation, LedgerTransaction, LinearState,
    SchedulableState, SignedTransaction, StateRef, Timestamp, TransactionBuilder, TransactionState,
    UniqueId,
};
use serde::{Deserialize, Serialize};

/// The application and its contract, which checks only the linear IDs.
#[derive(Debug)]
pub struct Reminders;

quorate_flow::export_app!(Reminders);

impl App for Reminders {
    fn name(&self) -> &str {
        "reminders"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(Self)]
    }

    fn states(&self) -> Vec<StateType> {
        vec![state_type!(Reminder, "reminders")]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Set>().responder::<Set>().flow::<Ring>();
        registry.flow::<Describe>().flow::<Fetch>();
    }

    fn check_settings(&self, settings: &serde_json::Value) -> Result<(), serde_json::Error> {
        <Settings as Deserialize>::deserialize(settings).map(drop)
    }
}

impl Contract for Reminders {
    fn name(&self) -> &str {
        Reminder::CONTRACT
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(Reminder::CONTRACT.as_bytes())
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        tx.linear_changes::<Reminder>().map(drop)
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct Settings {
    /// How long a scheduled flow stays unfinished after its request.
    ring_millis: u64,
}

#[derive(BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
struct Reminder {
    id: UniqueId,
    label: Option<String>,
    due_at: Option<Timestamp>,
    owner: PublicKey,
}

impl ContractState for Reminder {
    const TYPE: &'static str = "reminders.Reminder.State";
    const CONTRACT: &'static str = "reminders.Reminder";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.clone()]
    }
}

impl LinearState for Reminder {
    fn linear_id(&self) -> UniqueId {
        self.id
    }

    fn external_id(&self) -> Option<&str> {
        self.label.as_deref()
    }
}

impl SchedulableState for Reminder {
    const FLOW: &'static str = Ring::NAME;

    fn due_at(&self) -> Option<Timestamp> {
        self.due_at
    }
}

/// Records reminders, and returns their IDs and references.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct Set {
    /// The delay of each new reminder in milliseconds, if it rings.
    delays: Vec<Option<u64>>,
    id: Option<UniqueId>,
    label: Option<String>,
    /// The ID of a reminder to consume.
    consume: Option<UniqueId>,
    /// The owner, if it is not this node.
    owner: Option<X500Name>,
    observer: Option<X500Name>,
}

impl Flow for Set {
    const NAME: &'static str = "reminders.Set";
    type Output = Vec<(UniqueId, StateRef)>;

    async fn call(self, ctx: Context) -> Result<Self::Output, FlowError> {
        let me = ctx.me();
        let now = ctx.now().await?;
        let owner = ctx.party(self.owner.as_ref().unwrap_or(&me.name)).await?;
        let notary = ctx.notaries().await?.remove(0).identity;
        let code = ctx.contract(Reminder::CONTRACT).await?.code;
        let command = Command::new(Self::NAME, [me.owning_key.clone()]);
        let mut builder = TransactionBuilder::new(notary.clone()).add_command(command);
        if let Some(id) = self.consume {
            builder = builder.add_input(ctx.linear_state::<Reminder>(id).await?.0.reference);
        }
        let mut ids = Vec::new();
        for delay in self.delays {
            let reminder = Reminder {
                id: self.id.unwrap_or(ctx.unique_id().await?),
                label: self.label.clone(),
                due_at: delay.map(|millis| now + Duration::from_millis(millis)),
                owner: owner.owning_key.clone(),
            };
            ids.push(reminder.id);
            builder = builder.add_output(TransactionState::new(&reminder, code, notary.clone()));
        }
        let wire = ctx.build(builder.submitter(ctx.me().owning_key)).await?;
        let signatures = ctx.sign(&wire, vec![me.owning_key]).await?;
        let signed = SignedTransaction::new(wire, signatures)
            .map_err(|error| FlowError::failed(error.to_string()))?;
        let mut sessions = Vec::new();
        if let Some(peer) = self.owner.or(self.observer) {
            sessions.push(ctx.session(&peer).await?);
        }
        let tx = finalise(&ctx, &signed, &sessions).await?.id();
        let references = (0..).map(|index| StateRef::new(tx, index));
        Ok(ids.into_iter().zip(references).collect())
    }
}

impl Responder for Set {
    const INITIATED_BY: &'static str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ctx = &ctx;
        let check = |tx| async move { ctx.check_linear_ids::<Reminder>(&tx).await };
        receive_finality_if(ctx, &session, StatesToRecord::AllVisible, check).await?;
        Ok(())
    }
}

/// Posts the reference of a due reminder. It leaves the state unconsumed.
#[derive(Serialize, Deserialize)]
struct Ring {
    state: StateRef,
}

impl Flow for Ring {
    const NAME: &'static str = "reminders.Ring";
    const STARTABLE_BY_RPC: bool = false;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let request = HttpRequest::post("ring").json(&self.state)?;
        ctx.http("reminders.bell", &request).await?;
        let settings: Settings = ctx.settings("reminders").await?;
        ctx.sleep(Duration::from_millis(settings.ring_millis)).await
    }
}

/// Returns the network's members and the application's setting.
#[derive(Serialize, Deserialize)]
struct Describe {}

impl Flow for Describe {
    const NAME: &'static str = "reminders.Describe";
    type Output = (Vec<X500Name>, u64);

    async fn call(self, ctx: Context) -> Result<Self::Output, FlowError> {
        let settings: Settings = ctx.settings("reminders").await?;
        let names = ctx.members().await?.into_iter().map(|party| party.name);
        Ok((names.collect(), settings.ring_millis))
    }
}

#[derive(Serialize, Deserialize)]
struct Fetch {
    endpoint: String,
    request: HttpRequest,
}

impl Flow for Fetch {
    const NAME: &'static str = "reminders.Fetch";
    type Output = HttpResponse;

    async fn call(self, ctx: Context) -> Result<HttpResponse, FlowError> {
        ctx.http(&self.endpoint, &self.request).await
    }
}
