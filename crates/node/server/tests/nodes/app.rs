//! A test application for features that the cash application does not use: side effects,
//! attachments, sleeping, the flow hospital, double spends and forgeries.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::{
    ChangeNotary, collect_signatures, finalise, notarise, receive_finality, receive_identities,
    send_identities, send_transaction,
};
use quorate_flow::{
    App, Consent, Context, Finality, Flow, FlowError, FlowRegistry, HostError, Recovered,
    Responder, Session, SideEffect, StatesToRecord,
};
use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::vault::{AggregateQuery, Group};
use quorate_ledger::{
    AttachmentId, Command, Contract, ContractState, ContractViolation, LedgerTransaction,
    SignedTransaction, StateAndRef, StateRef, TransactionBuilder, TransactionState, TxId,
    WireTransaction, notary_change,
};
use serde::{Deserialize, Serialize};

/// A simulated external system that a node's side effects call.
#[derive(Default)]
pub(crate) struct ExternalSystem {
    /// The idempotency keys of the side effects performed so far.
    pub(crate) performed: Mutex<Vec<String>>,
    /// Whether health checks succeed.
    pub(crate) healthy: AtomicBool,
}

pub(crate) struct TestApp(pub(crate) Arc<ExternalSystem>);

impl App for TestApp {
    fn name(&self) -> &str {
        "test"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(NoteContract)]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow::<Notify>()
            .flow::<Examine>()
            .flow::<Nap>()
            .flow::<Summarise>()
            .flow::<Ask>()
            .flow::<Share>()
            .flow::<SpendAgain>()
            .flow::<Propose>()
            .flow::<Offer>()
            .flow::<Smuggle>()
            .flow::<GuessProof>()
            .flow::<Finish>()
            .flow::<Counterfeit>()
            .flow::<Coax>()
            .flow::<Introduce>()
            .flow::<Report>()
            .flow::<crate::limited_users::UseState>()
            .responder::<Observe>()
            .responder::<AskResponder>()
            .responder::<IntroduceResponder>()
            .responder::<ReceiveNote>();
    }

    /// [`ReceiveNote`] accepts every note.
    fn check_recovered(&self, _: Recovered<'_>) -> Result<Consent, FlowError> {
        Ok(Consent::default())
    }

    fn side_effects(&self) -> Vec<(&'static str, Arc<dyn SideEffect>)> {
        vec![
            ("test.Notify", Arc::new(NotifyEffect(Arc::clone(&self.0)))),
            ("test.Examine", Arc::new(HealthCheckEffect(Arc::clone(&self.0)))),
        ]
    }
}

struct NotifyEffect(Arc<ExternalSystem>);

type Effect = Pin<Box<dyn Future<Output = Result<serde_json::Value, HostError>> + Send>>;

impl SideEffect for NotifyEffect {
    fn perform(&self, identity: String, arguments: serde_json::Value) -> Effect {
        let external = Arc::clone(&self.0);
        Box::pin(async move {
            external.performed.lock().unwrap().push(identity.clone());
            if arguments == "hang" {
                std::future::pending::<()>().await;
            }
            Ok(serde_json::json!({ "identity": identity, "received": arguments }))
        })
    }
}

struct HealthCheckEffect(Arc<ExternalSystem>);

impl SideEffect for HealthCheckEffect {
    fn perform(&self, _: String, _: serde_json::Value) -> Effect {
        let healthy = self.0.healthy.load(Ordering::SeqCst);
        Box::pin(async move {
            if healthy {
                Ok(serde_json::Value::from("healthy"))
            } else {
                Err(FlowError::NeedsOperator("the external system is unhealthy".to_owned()).into())
            }
        })
    }
}

/// Sends a text to the external system as a side effect. The text `hang` gets no response.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Notify {
    text: String,
}

impl Flow for Notify {
    const NAME: &'static str = "test.Notify";
    type Output = serde_json::Value;

    async fn call(self, ctx: Context) -> Result<serde_json::Value, FlowError> {
        ctx.side_effect("test.Notify", &self.text).await
    }
}

/// Goes to the flow hospital while the external system is unhealthy.
#[derive(Serialize, Deserialize)]
pub(crate) struct Examine {}

impl Flow for Examine {
    const NAME: &'static str = "test.Examine";
    type Output = String;

    async fn call(self, ctx: Context) -> Result<String, FlowError> {
        ctx.side_effect("test.Examine", &()).await
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Nap {
    millis: u64,
}

impl Flow for Nap {
    const NAME: &'static str = "test.Nap";
    type Output = u64;

    async fn call(self, ctx: Context) -> Result<u64, FlowError> {
        ctx.progress("Sleeping.");
        ctx.sleep(Duration::from_millis(self.millis)).await?;
        Ok(self.millis)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Summarise {
    query: AggregateQuery,
}

impl Flow for Summarise {
    const NAME: &'static str = "test.Summarise";
    type Output = Vec<Group>;

    async fn call(self, ctx: Context) -> Result<Vec<Group>, FlowError> {
        ctx.aggregate(self.query).await
    }
}

/// Sends a request to a peer, which responds after `millis` milliseconds.
#[derive(Serialize, Deserialize)]
pub(crate) struct Ask {
    peer: X500Name,
    millis: u64,
    /// The number of padding bytes added to the request.
    #[serde(default)]
    padding: usize,
}

impl Flow for Ask {
    const NAME: &'static str = "test.Ask";
    type Output = u64;

    async fn call(self, ctx: Context) -> Result<u64, FlowError> {
        let session = ctx.session(&self.peer).await?;
        let request = format!("{}{}", self.millis, " ".repeat(self.padding));
        session.send_bytes(request.into_bytes()).await?;
        session.receive().await
    }
}

pub(crate) struct AskResponder;

impl Responder for AskResponder {
    const INITIATED_BY: &'static str = Ask::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let millis: u64 = session.receive().await?;
        ctx.sleep(Duration::from_millis(millis)).await?;
        session.send(&(millis + 1)).await
    }
}

/// Introduces a party to a peer. Returns the names that the peer has learnt and can look up.
#[derive(Serialize, Deserialize)]
pub(crate) struct Introduce {
    peer: X500Name,
    party: X500Name,
}

impl Flow for Introduce {
    const NAME: &'static str = "test.Introduce";
    type Output = BTreeSet<X500Name>;

    async fn call(self, ctx: Context) -> Result<BTreeSet<X500Name>, FlowError> {
        let party = ctx.party(&self.party).await?;
        let session = ctx.session(&self.peer).await?;
        let learnt = send_identities(&ctx, &session, [party.owning_key]).await?;
        let found: BTreeSet<X500Name> = session.receive().await?;
        assert_eq!(learnt, found);
        Ok(found)
    }
}

pub(crate) struct IntroduceResponder;

impl Responder for IntroduceResponder {
    const INITIATED_BY: &'static str = Introduce::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let mut found = BTreeSet::new();
        for name in receive_identities(&ctx, &session).await? {
            // The lookup must succeed immediately.
            found.insert(ctx.party(&name).await?.name);
        }
        session.send(&found).await
    }
}

/// A state shared by several owners. Its transaction carries an attachment.
#[derive(BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub(crate) struct Note {
    owners: Vec<PublicKey>,
}

impl ContractState for Note {
    const TYPE: &'static str = "test.Note.State";
    const CONTRACT: &'static str = "test.Note";

    fn participants(&self) -> Vec<PublicKey> {
        self.owners.clone()
    }
}

/// Requires a transaction to have exactly one attachment.
struct NoteContract;

impl Contract for NoteContract {
    fn name(&self) -> &str {
        Note::CONTRACT
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(b"test.Note 1")
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        match tx.attachments().len() {
            1 => Ok(()),
            count => Err(ContractViolation::new(format!("{count} attachments"))),
        }
    }
}

/// Leaves an expired transaction in flight for a long time. Its progress is the transaction's id.
#[derive(Serialize, Deserialize)]
pub(crate) struct Propose {}

impl Flow for Propose {
    const NAME: &'static str = "test.Propose";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let me = ctx.me().owning_key;
        let notary = ctx.notaries().await?.remove(0).identity;
        let code = ctx.contract(Note::CONTRACT).await?.code;
        let owners = vec![me.clone()];
        let expiry = quorate_ledger::Timestamp::EPOCH;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(TransactionState::new(&Note { owners }, code, notary))
            .add_command(Command::new("test.Make", [me]))
            .time_window(quorate_ledger::TimeWindow::until_time(expiry));
        let signed = sign(&ctx, builder).await?;
        // No responder exists, but the offer has put the transaction in flight.
        let session = ctx.session(&ctx.me().name).await?;
        let _rejected = send_transaction(&ctx, &session, &signed).await;
        ctx.progress(&signed.id().to_string());
        ctx.sleep(Duration::from_secs(600)).await
    }
}

/// Creates a note, shared with a peer, that refers to an attachment stored on this node.
#[derive(Serialize, Deserialize)]
pub(crate) struct Share {
    attachment: AttachmentId,
    peer: X500Name,
}

impl Flow for Share {
    const NAME: &'static str = "test.Share";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let me = ctx.me();
        let peer = ctx.party(&self.peer).await?;
        let notary = ctx.notaries().await?.remove(0).identity;
        let code = ctx.contract(Note::CONTRACT).await?.code;
        let note = Note { owners: vec![me.owning_key.clone(), peer.owning_key.clone()] };
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(TransactionState::new(&note, code, notary))
            .add_command(Command::new("test.Make", [me.owning_key.clone()]))
            .add_attachment(self.attachment);
        let signed = sign(&ctx, builder).await?;
        let session = ctx.session(&peer.name).await?;
        Ok(finalise(&ctx, &signed, &[session]).await?.id())
    }
}

pub(crate) struct ReceiveNote;

impl Responder for ReceiveNote {
    const INITIATED_BY: &'static str = Share::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        receive_finality(&ctx, &session, None, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

/// Sends a final transaction to a peer that keeps all of its states.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    tx: TxId,
    peer: X500Name,
}

impl Flow for Report {
    const NAME: &'static str = "test.Report";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let transaction = ctx.transactions(vec![self.tx]).await?.remove(0);
        let session = ctx.session(&self.peer).await?;
        Ok(finalise(&ctx, &transaction, &[session]).await?.id())
    }
}

pub(crate) struct Observe;

impl Responder for Observe {
    const INITIATED_BY: &'static str = Report::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        receive_finality(&ctx, &session, None, StatesToRecord::AllVisible).await?;
        Ok(())
    }
}

fn failed(error: impl ToString) -> FlowError {
    FlowError::failed(error.to_string())
}

pub(crate) async fn sign(
    ctx: &Context,
    builder: TransactionBuilder,
) -> Result<SignedTransaction, FlowError> {
    let wire = ctx.build(builder.submitter(ctx.me().owning_key)).await?;
    sign_wire(ctx, wire).await
}

pub(crate) async fn sign_wire(
    ctx: &Context,
    wire: WireTransaction,
) -> Result<SignedTransaction, FlowError> {
    let signatures = ctx.sign(&wire, vec![ctx.me().owning_key]).await?;
    SignedTransaction::new(wire, signatures).map_err(failed)
}

/// Spends states even if the vault marks them as consumed.
#[derive(Serialize, Deserialize)]
pub(crate) struct SpendAgain {
    states: Vec<StateRef>,
    /// The peers that receive the transaction, in sessions that pose as a [`Share`] flow.
    #[serde(default)]
    peers: Vec<X500Name>,
}

impl Flow for SpendAgain {
    const NAME: &'static str = "test.SpendAgain";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let states = ctx.states(self.states).await?;
        let notary = states[0].state.notary.clone();
        let me = ctx.me().owning_key;
        let mut builder =
            TransactionBuilder::new(notary).add_command(quorate_cash::cash::move_command([me]));
        for state in states {
            let output = state.state.clone();
            builder = builder.add_input(&state).add_output(output);
        }
        let signed = sign(&ctx, builder).await?;
        let mut sessions = Vec::new();
        for peer in &self.peers {
            sessions.push(ctx.session_for(peer, Share::NAME).await?);
        }
        Ok(finalise(&ctx, &signed, &sessions).await?.id())
    }
}

/// Sends a peer an unverified transaction and backchain. The session poses as a [`Share`] flow,
/// whose responder accepts any transaction that its node finds valid.
#[derive(Serialize, Deserialize)]
pub(crate) struct Offer {
    peer: X500Name,
    history: Vec<SignedTransaction>,
    transaction: SignedTransaction,
    /// Keeps the session open, so that the peer does not cancel the transaction.
    #[serde(default)]
    linger: bool,
}

impl Flow for Offer {
    const NAME: &'static str = "test.Offer";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.record(self.history, StatesToRecord::None, Finality::Final).await?;
        let session = ctx.session_for(&self.peer, Share::NAME).await?;
        send_transaction(&ctx, &session, &self.transaction).await?;
        if self.linger {
            session.receive_bytes().await?;
        }
        Ok(())
    }
}

/// Like [`Offer`], but sends raw transaction bytes that this node would refuse to decode.
#[derive(Serialize, Deserialize)]
pub(crate) struct Smuggle {
    peer: X500Name,
    transaction: Vec<u8>,
}

impl Flow for Smuggle {
    const NAME: &'static str = "test.Smuggle";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let session = ctx.session_for(&self.peer, Share::NAME).await?;
        // The first message of `send_transaction`: variant 0, the length-prefixed transaction, and
        // an empty list of ancestors.
        let offer = borsh::to_vec(&(0u8, self.transaction, 0u32)).unwrap();
        session.send_bytes(offer).await?;
        session.receive_bytes().await?;
        Ok(())
    }
}

/// Like [`Offer`], but responds with the ID of the transaction's attachment instead of its proof.
#[derive(Serialize, Deserialize)]
pub(crate) struct GuessProof {
    peer: X500Name,
    transaction: SignedTransaction,
}

impl Flow for GuessProof {
    const NAME: &'static str = "test.GuessProof";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        const OFFER: u8 = 0;
        const DELIVER_ATTACHMENT_PROOF: u8 = 8;
        let session = ctx.session_for(&self.peer, Share::NAME).await?;
        let guess = borsh::to_vec(&self.transaction.wire().attachments()[0]).unwrap();
        for message in [
            borsh::to_vec(&(OFFER, &self.transaction, 0_u32)),
            borsh::to_vec(&(DELIVER_ATTACHMENT_PROOF, guess)),
        ] {
            session.send_bytes(message.unwrap()).await?;
            session.receive_bytes().await?;
        }
        Ok(())
    }
}

/// Notarises a transaction built by another party and sends it to a peer, posing as a [`Share`]
/// flow.
#[derive(Serialize, Deserialize)]
pub(crate) struct Finish {
    peer: X500Name,
    transaction: SignedTransaction,
}

impl Flow for Finish {
    const NAME: &'static str = "test.Finish";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let session = ctx.session_for(&self.peer, Share::NAME).await?;
        Ok(finalise(&ctx, &self.transaction, &[session]).await?.id())
    }
}

/// Duplicates a coin: changes its notary to this node, then signs two different notary changes that
/// both consume it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Counterfeit {
    state: StateRef,
    /// The notary of the two resulting coins.
    notary: X500Name,
}

impl Flow for Counterfeit {
    const NAME: &'static str = "test.Counterfeit";
    type Output = Vec<SignedTransaction>;

    async fn call(self, ctx: Context) -> Result<Vec<SignedTransaction>, FlowError> {
        let coin = ctx.states(vec![self.state]).await?;
        let away = change_notary(&ctx, &coin, &ctx.me()).await?;
        let away = away.with_signatures(notarise(&ctx, &away).await?).map_err(failed)?;
        let coin = away.wire().outputs_with_refs();
        let notary = ctx.party(&self.notary).await?;
        let back = vec![
            change_notary(&ctx, &coin, &notary).await?,
            change_notary(&ctx, &coin, &notary).await?,
        ];
        let mut all = back.clone();
        all.push(away);
        ctx.record(all, StatesToRecord::None, Finality::Final).await?;
        Ok(back)
    }
}

/// Requests a state's notary to sign a notary change as an ordinary party. Returns whether the
/// notary signed.
#[derive(Serialize, Deserialize)]
pub(crate) struct Coax {
    state: StateRef,
    /// The new notary.
    notary: X500Name,
}

impl Flow for Coax {
    const NAME: &'static str = "test.Coax";
    type Output = bool;

    async fn call(self, ctx: Context) -> Result<bool, FlowError> {
        let states = ctx.states(vec![self.state]).await?;
        let current = states[0].state.notary.clone();
        let other = ctx.party(&self.notary).await?;
        let change = change_notary(&ctx, &states, &other).await?;
        let session = ctx.session_for(&current.name, ChangeNotary::NAME).await?;
        let collected = collect_signatures(&ctx, &change, &[session]).await?;
        Ok(collected.is_signed_by(&current.owning_key))
    }
}

pub(crate) async fn change_notary(
    ctx: &Context,
    states: &[StateAndRef],
    to: &Party,
) -> Result<SignedTransaction, FlowError> {
    let wire = ctx
        .build(notary_change::builder(states, to)?.submitter(ctx.me().owning_key))
        .await
        .map_err(failed)?;
    sign_wire(ctx, wire).await
}
