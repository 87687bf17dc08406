//! A test application whose contract and responders accept anything, and whose flows can skip the
//! parties that an honest member would ask.

use std::sync::Arc;

use quorate_flow::standard::{
    collect_signatures, finalise, notarise, receive_finality, sign_transaction,
};
use quorate_flow::{
    App, Context, Finality, Flow, FlowError, FlowRegistry, Responder, Session, StatesToRecord,
};
use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::{
    Command, Contract, ContractViolation, LedgerTransaction, StateRef, TransactionBuilder,
    TransactionState,
};
use quorate_rpc::Client;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::app::{change_notary, sign};
use crate::world::{ActiveNode, TestNetwork, name, run_ok};

pub(crate) const CONTRACT: &str = "blob.Blob";

/// Starts a node that has this application in addition to the usual ones.
pub(crate) async fn start(world: &TestNetwork, organisation: &'static str) -> ActiveNode {
    let mut apps = world.apps(organisation);
    apps.push(Arc::new(BlobApp));
    let started = world.launch(organisation, &world.directory(organisation), apps).await;
    started.unwrap().wait_until_active().await.unwrap()
}

struct BlobApp;

impl App for BlobApp {
    fn name(&self) -> &str {
        "blob"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(Version(1)), Arc::new(Version(2))]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Create>().responder::<Create>().flow::<Move>().responder::<Move>();
    }

    fn read_state(&self, state: &TransactionState) -> Option<Value> {
        (state.state_type == CONTRACT).then(|| String::from_utf8_lossy(&state.data).into())
    }
}

struct Version(u8);

impl Contract for Version {
    fn name(&self) -> &str {
        CONTRACT
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(&[self.0])
    }

    fn predecessors(&self) -> Vec<SecureHash> {
        (1..self.0).map(|earlier| Self(earlier).code()).collect()
    }

    fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
        Ok(())
    }
}

/// Creates one state for each of `sizes`, with the first version of the contract.
#[derive(Serialize, Deserialize)]
pub(crate) struct Create {
    pub(crate) contract: String,
    pub(crate) inputs: Vec<StateRef>,
    pub(crate) sizes: Vec<usize>,
    pub(crate) notary: X500Name,
    /// The other participant.
    pub(crate) peer: Option<X500Name>,
    /// Whether to record the transaction without verifying it or sending it to the peer.
    pub(crate) is_secret: bool,
    /// Whether the peer receives the transaction only when it is final.
    pub(crate) informs: bool,
}

impl Create {
    pub(crate) fn under(notary: &str) -> Self {
        Self {
            contract: CONTRACT.to_owned(),
            inputs: Vec::new(),
            sizes: vec![0],
            notary: name(notary),
            peer: None,
            is_secret: false,
            informs: false,
        }
    }

    pub(crate) fn with(self, peer: &str) -> Self {
        Self { peer: Some(name(peer)), ..self }
    }

    pub(crate) async fn run(self, client: &Client) -> Vec<StateRef> {
        serde_json::from_value(run_ok(client, Self::NAME, json!(self)).await).unwrap()
    }
}

impl Flow for Create {
    const NAME: &'static str = "blob.Create";
    type Output = Vec<StateRef>;

    async fn call(self, ctx: Context) -> Result<Self::Output, FlowError> {
        let mut contract = ctx.contract(&self.contract).await?;
        if self.contract == CONTRACT {
            contract.code = Version(1).code();
        }
        let notary = ctx.party(&self.notary).await?;
        let mut participants = vec![ctx.me().owning_key];
        let mut builder = TransactionBuilder::new(notary.clone())
            .add_command(Command::new(Self::NAME, participants.clone()));
        let mut sessions = Vec::new();
        if let Some(peer) = &self.peer {
            participants.push(ctx.party(peer).await?.owning_key);
            let session = ctx.session(peer).await?;
            sessions.push(if self.informs { session.informed() } else { session });
        }
        for input in self.inputs {
            builder = builder.add_input(input);
        }
        for size in &self.sizes {
            builder = builder.add_output(TransactionState {
                contract: contract.clone(),
                state_type: self.contract.clone(),
                data: vec![b'x'; *size],
                participants: participants.clone(),
                notary: notary.clone(),
            });
        }
        // With a submitter, an issuance to a peer would need the notary.
        let signed = match self.is_secret {
            true => crate::app::sign_wire(&ctx, ctx.build(builder).await?).await?,
            false => sign(&ctx, builder).await?,
        };
        let tx = signed.id();
        if self.is_secret {
            ctx.record(vec![signed], StatesToRecord::OnlyRelevant, Finality::Final).await?;
        } else {
            finalise(&ctx, &signed, &sessions).await?;
        }
        Ok((0..self.sizes.len() as u32).map(|index| StateRef::new(tx, index)).collect())
    }
}

impl Responder for Create {
    const INITIATED_BY: &'static str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        receive_finality(&ctx, &session, None, StatesToRecord::OnlyRelevant).await.map(drop)
    }
}

/// Has a notary change notarised without the standard flow.
#[derive(Serialize, Deserialize)]
pub(crate) struct Move {
    pub(crate) states: Vec<StateRef>,
    pub(crate) notary: X500Name,
    /// The peer whose responder for this flow is asked to sign.
    pub(crate) signer: Option<X500Name>,
}

impl Flow for Move {
    const NAME: &'static str = "blob.Move";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let states = ctx.states(self.states).await?;
        let mut change = change_notary(&ctx, &states, &ctx.party(&self.notary).await?).await?;
        if let Some(signer) = &self.signer {
            change = collect_signatures(&ctx, &change, &[ctx.session(signer).await?]).await?;
        }
        notarise(&ctx, &change).await.map(drop)
    }
}

impl Responder for Move {
    const INITIATED_BY: &'static str = Self::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        sign_transaction(&ctx, &session, |_| Ok(())).await.map(drop)
    }
}
