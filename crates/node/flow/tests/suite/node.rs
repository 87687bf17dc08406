//! A node, "Me", that runs one standard flow. Its host replies at once, and the test plays the
//! peers and the notary.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::standard::{self, NOTARISE, StandardApp, VALIDATING_NOTARISE};
use quorate_flow::{
    Action, App, Commitments, Context, Envelope, Event, Finality, Flow, FlowError, FlowId,
    FlowOutcome, FlowRegistry, FlowStart, HostError, HostRequest, NetworkView, Origin, Reply,
    SessionId, SessionMessage, SignaturePolicy, StatesToRecord,
};
use quorate_ledger::{
    Command, Contract, NotarisationMessage, NotarisationPayload, NotarisationResponse, NotaryError,
    RequestDigest, SignedRefusal, SignedTransaction, StateRef, TransactionBuilder,
    TransactionSignature, TransactionState, canonical, sign_transaction,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::harness::{Harness, LIMITS, data, key, name, party, transaction};

pub(crate) const FLOW: FlowId = FlowId::from_bytes([1; 16]);

// The tags of the messages that exchange a transaction.
const OFFER: u8 = 0;
pub(crate) const ACCEPTED: u8 = 5;

/// The function that a flow calls.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    Finalise,
    /// Like `Finalise`, but the peers are only informed.
    Inform,
    InformThenFail,
    Receive(StatesToRecord),
    ReceiveAny,
    RefuseToReceive,
    Collect,
    Sign,
    SignAndReceive,
    RefuseToSign,
    Notarise,
    NotariseAndRecord,
    /// Like `Receive`, and then receives a transaction in the same session.
    ReceiveAndContinue,
}

/// A flow that makes a call with a transaction, and with a session to each peer.
#[derive(Serialize, Deserialize)]
pub(crate) struct Caller(Call, SignedTransaction, Vec<String>);

impl Caller {
    pub(crate) fn new(call: Call, tx: &SignedTransaction, peers: &[&str]) -> Self {
        Self(call, tx.clone(), peers.iter().map(ToString::to_string).collect())
    }
}

impl Flow for Caller {
    const NAME: &'static str = "bench.Caller";
    type Output = SignedTransaction;

    async fn call(self, ctx: Context) -> Result<SignedTransaction, FlowError> {
        let Self(call, tx, peers) = self;
        let mut sessions = Vec::new();
        for peer in peers {
            sessions.push(ctx.session(&name(&peer)).await?);
        }
        let informed = Vec::from_iter(sessions.iter().map(|it| it.informed()));
        let relevant = StatesToRecord::OnlyRelevant;
        let refusal = FlowError::failed("not today");
        match call {
            Call::Finalise => standard::finalise(&ctx, &tx, &sessions).await,
            Call::Inform => standard::finalise(&ctx, &tx, &informed).await,
            Call::InformThenFail => {
                standard::finalise(&ctx, &tx, &informed).await.and(Err(refusal))
            }
            Call::Receive(states) => {
                standard::receive_finality(&ctx, &sessions[0], Some(tx.id()), states).await
            }
            Call::ReceiveAny => {
                standard::receive_finality_if(&ctx, &sessions[0], relevant, |_| ready(Ok(()))).await
            }
            Call::RefuseToReceive => {
                let check = |_| ready(Err(refusal));
                standard::receive_finality_if(&ctx, &sessions[0], relevant, check).await
            }
            Call::Collect => standard::collect_signatures(&ctx, &tx, &sessions).await,
            Call::Sign => standard::sign_transaction(&ctx, &sessions[0], |_| Ok(())).await,
            Call::SignAndReceive => {
                let id = standard::sign_transaction(&ctx, &sessions[0], |_| Ok(())).await?.id();
                standard::receive_finality(&ctx, &sessions[0], Some(id), relevant).await
            }
            Call::RefuseToSign => {
                standard::sign_transaction(&ctx, &sessions[0], |_| Err(refusal)).await
            }
            Call::NotariseAndRecord => {
                let tx = tx.with_signatures(standard::notarise(&ctx, &tx).await?).unwrap();
                ctx.record(vec![tx.clone()], relevant, Finality::Final).await.map(|()| tx)
            }
            Call::ReceiveAndContinue => {
                standard::receive_finality(&ctx, &sessions[0], Some(tx.id()), relevant).await?;
                sessions[0].receive().await
            }
            Call::Notarise => Ok(tx.with_signatures(standard::notarise(&ctx, &tx).await?).unwrap()),
        }
    }
}

struct CallerApp;

impl App for CallerApp {
    fn name(&self) -> &str {
        "bench"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Caller>();
    }
}

fn registry() -> FlowRegistry {
    let mut registry = FlowRegistry::new();
    registry.install(&CallerApp).unwrap();
    registry.install(&StandardApp).unwrap();
    registry
}

type Host = Box<dyn Fn(&HostRequest) -> Option<Reply>>;

pub(crate) struct Node {
    pub(crate) harness: Harness,
    /// Every request that the host has served.
    pub(crate) requests: Vec<HostRequest>,
    host: Host,
    /// The number of messages that were delivered in each session.
    delivered: BTreeMap<SessionId, u64>,
}

impl Node {
    pub(crate) fn new() -> Self {
        let mut harness = Harness::with_limits(registry(), LIMITS);
        harness.auto_deposit = false;
        Self { harness, requests: Vec::new(), host: Box::new(|_| None), delivered: BTreeMap::new() }
    }

    /// Replaces the network view with an edited copy of the default.
    pub(crate) fn with_network(mut self, edit: impl FnOnce(&mut NetworkView)) -> Self {
        let mut network = Harness::network_view();
        edit(&mut network);
        self.harness.machine.set_network_view(Arc::new(network));
        self
    }

    /// Overrides the host's replies, except where `host` returns `None`.
    pub(crate) fn with_host(self, host: impl Fn(&HostRequest) -> Option<Reply> + 'static) -> Self {
        Self { host: Box::new(host), ..self }
    }

    pub(crate) fn call(self, call: Call, tx: &SignedTransaction, peers: &[&str]) -> Self {
        self.start(&Caller::new(call, tx, peers), Origin::Service)
    }

    /// Makes a receiving call, and lets "You" offer `tx`.
    pub(crate) fn offered(self, call: Call, tx: &SignedTransaction) -> Self {
        let mut node = self.call(call, tx, &["You"]);
        node.receive("You", offer(tx));
        node
    }

    pub(crate) fn start<F: Flow>(mut self, flow: &F, origin: Origin) -> Self {
        let start = FlowStart {
            class: F::NAME.to_owned(),
            arguments: serde_json::to_string(flow).unwrap(),
            client_id: None,
            origin,
            started_at: self.harness.now,
        };
        let event = Event::Start { flow: FLOW, start, scope: None, trace: None, seed: [1; 32] };
        let actions = self.harness.run_event(event);
        self.serve(actions);
        self
    }

    /// Restores the flow from its checkpoint on a new machine, as after a crash.
    pub(crate) fn restarted(mut self) -> Self {
        let steps = std::mem::take(&mut self.harness.steps);
        self.harness = self.harness.restarted_with(registry());
        self.harness.steps = steps;
        let actions = self.harness.run_restore(FLOW);
        self.serve(actions);
        self
    }

    fn serve(&mut self, mut actions: Vec<Action>) {
        while let [Action::Execute { request, .. }] = actions.as_slice() {
            self.requests.push(request.clone());
            let result = match (self.host)(request).unwrap_or_else(|| default_reply(request)) {
                Reply::Failed(error) => Err(HostError::Failed(error)),
                reply => Ok(reply),
            };
            actions = self.harness.run_reply(&actions, result);
        }
    }

    /// Advances the clock to the next timer, and returns the elapsed time.
    pub(crate) fn wait(&mut self) -> Duration {
        let due = self.harness.machine.next_wakeup().expect("a timer is pending");
        let waited = due.since(self.harness.now);
        self.harness.now = due;
        let actions = self.harness.run_event(Event::Tick);
        self.serve(actions);
        waited
    }

    /// Delivers a message in the newest session that the flow has opened with `peer`. If there is
    /// none, `peer` is the initiator.
    pub(crate) fn receive(&mut self, peer: &str, body: SessionMessage) {
        let opened = self.outgoing().rfind(|it| it.recipient == name(peer) && it.from_initiator);
        let is_initiator = opened.is_none();
        let session = opened.map_or(SessionId::opened_by(&name(peer), FLOW, 0), |it| it.session);
        let delivered = self.delivered.entry(session).or_default();
        let actions = self.harness.run_delivery(peer, session, is_initiator, *delivered, body);
        *delivered += 1;
        self.serve(actions);
    }

    pub(crate) fn outgoing(&self) -> impl DoubleEndedIterator<Item = &Envelope> {
        self.harness.steps.iter().flat_map(|step| &step.outgoing)
    }

    /// Returns the payloads that the flow has sent to `peer`.
    pub(crate) fn sent(&self, peer: &str) -> Vec<Vec<u8>> {
        let sent = self.outgoing().filter(|it| it.recipient == name(peer));
        let payloads = sent.filter_map(|it| match &it.body {
            SessionMessage::Initiate { first, .. } => first.clone(),
            SessionMessage::Data { payload, .. } => Some(payload.clone()),
            _ => None,
        });
        payloads.collect()
    }

    /// Returns the recipient and the content of each request to a notary.
    pub(crate) fn notary_requests(&self) -> Vec<(String, NotarisationMessage)> {
        let requests = self.outgoing().filter_map(|it| match &it.body {
            SessionMessage::Initiate { flow, first: Some(bytes), .. }
                if [NOTARISE, VALIDATING_NOTARISE].contains(&flow.as_str()) =>
            {
                let message = NotarisationMessage::decode(bytes).unwrap();
                Some((it.recipient.organisation().to_owned(), message))
            }
            _ => None,
        });
        requests.collect()
    }

    /// Returns true if the newest request to a notary is the cancellation of `tx`.
    pub(crate) fn is_cancelling(&self, tx: &SignedTransaction) -> bool {
        let expected = NotarisationPayload::Cancellation { tx: tx.id(), notary: party("Notary") };
        self.notary_requests().pop().is_some_and(|(_, message)| message.payload == expected)
    }

    /// Responds to the newest request to a notary.
    pub(crate) fn notary_responds(&mut self, response: NotarisationResponse) {
        let (worker, _) = self.notary_requests().pop().expect("a request was sent");
        self.receive(&worker, data(response.encode()));
    }

    pub(crate) fn notary_signs(&mut self, tx: &SignedTransaction) {
        self.notary_responds(NotarisationResponse::Signed(vec![signature("Notary", tx)]));
    }

    pub(crate) fn notary_refuses(&mut self, error: NotaryError) {
        let (_, request) = self.notary_requests().pop().expect("a request was sent");
        let refusals = vec![(RequestDigest::new(&name("Me"), &request.encode()), error)];
        let mut signed = SignedRefusal::sign_batch(&key("Notary").into(), refusals).unwrap();
        self.notary_responds(NotarisationResponse::SignedRefusal(signed.remove(0)));
    }

    pub(crate) fn recorded(&self) -> Vec<(Finality, StatesToRecord)> {
        let recordings = self.harness.steps.iter().flat_map(|step| &step.recordings);
        recordings.map(|it| (it.finality, it.states)).collect()
    }

    fn outcome(&self) -> Option<&FlowOutcome> {
        self.harness.steps.last()?.outcome.as_ref()
    }

    #[track_caller]
    pub(crate) fn result<T: DeserializeOwned>(&self) -> T {
        match self.outcome() {
            Some(FlowOutcome::Completed { result }) => serde_json::from_str(result).unwrap(),
            other => panic!("the flow did not complete: {other:?}"),
        }
    }

    #[track_caller]
    pub(crate) fn error(&self) -> FlowError {
        match self.outcome() {
            Some(FlowOutcome::Failed { error }) => serde_json::from_str(error).unwrap(),
            other => panic!("the flow did not fail: {other:?}"),
        }
    }

    /// Returns the transactions of a flow that has ended with an unknown outcome.
    #[track_caller]
    pub(crate) fn commitments(&self) -> &Commitments {
        match self.outcome() {
            Some(FlowOutcome::Unknown(unknown)) => &unknown.transactions,
            other => panic!("the outcome is not unknown: {other:?}"),
        }
    }
}

// The usual elements of `Node::recorded`.
pub(crate) const IN_FLIGHT: (Finality, StatesToRecord) = (Finality::InFlight, StatesToRecord::None);
pub(crate) const FINAL: (Finality, StatesToRecord) =
    (Finality::Final, StatesToRecord::OnlyRelevant);
pub(crate) const VOID: (Finality, StatesToRecord) = (Finality::Void, StatesToRecord::None);

/// Replies as a host that has every backchain, and verifies only that signatures are present.
fn default_reply(request: &HostRequest) -> Reply {
    match request {
        HostRequest::Verify { transaction, signatures, .. } => {
            let mut missing = transaction.missing_signers();
            if *signatures != SignaturePolicy::All {
                missing.remove(&transaction.wire().notary().unwrap().owning_key);
            }
            if let SignaturePolicy::AllBut(keys) = signatures {
                missing.retain(|key| !keys.contains(key));
            }
            if missing.is_empty() {
                return Reply::Done;
            }
            let reason = "a signature is missing".to_owned();
            Reply::Failed(FlowError::Verification { tx: transaction.id(), reason })
        }
        HostRequest::Sign { id, .. } => Reply::Signatures(vec![sign_transaction(&key("Me"), id)]),
        HostRequest::SignNotarisation { request } => {
            Reply::RequestSignature(request.sign(&key("Me")))
        }
        HostRequest::Notarise { message, .. } => {
            let signature = sign_transaction(&key("Notary"), &message.payload.id());
            Reply::NotaryResponse(NotarisationResponse::Signed(vec![signature]))
        }
        HostRequest::Ancestors(_) | HostRequest::InFlight { .. } => Reply::Transactions(Vec::new()),
        HostRequest::MissingTransactions { .. } | HostRequest::Unshown { .. } => {
            Reply::TxIds(Vec::new())
        }
        HostRequest::States { refs } => {
            let state =
                |it: &StateRef| quorate_ledger::StateAndRef::new(output("You", "Notary"), *it);
            Reply::States(refs.iter().map(state).collect())
        }
        HostRequest::MissingAttachments { ids } => Reply::Attachments(ids.clone()),
        HostRequest::Deposit { .. }
        | HostRequest::MarkConsumed { .. }
        | HostRequest::ChargeMember { .. } => Reply::Done,
        other => panic!("unexpected request: {other:?}"),
    }
}

/// Returns a reference to a state that transactions can use.
pub(crate) fn state(index: u32) -> StateRef {
    StateRef::new(transaction().id(), index)
}

pub(crate) fn output(owner: &str, notary: &str) -> TransactionState {
    let template = transaction().wire().outputs()[0].clone();
    let participants = vec![party(owner).owning_key];
    TransactionState { participants, notary: party(notary), ..template }
}

pub(crate) fn command(kind: &str, signers: &[&str]) -> Command {
    Command::new(kind, signers.iter().map(|it| party(it).owning_key))
}

/// Returns a draft that needs no notary.
pub(crate) fn issuance(owner: &str, signers: &[&str]) -> TransactionBuilder {
    TransactionBuilder::new(party("Notary"))
        .add_output(output(owner, "Notary"))
        .add_command(command("bench.Make", signers))
}

/// Returns a draft that consumes `state(0)`, and whose submitter is the first signer.
pub(crate) fn payment(owner: &str, signers: &[&str]) -> TransactionBuilder {
    issuance(owner, signers).add_input(state(0)).submitter(party(signers[0]).owning_key)
}

pub(crate) fn signed(draft: TransactionBuilder, by: &[&str]) -> SignedTransaction {
    let unsigned = SignedTransaction::unsigned(draft.build([9; 32]).unwrap());
    unsigned.with_signatures(by.iter().map(|signer| signature(signer, &unsigned))).unwrap()
}

pub(crate) fn notarised(tx: &SignedTransaction) -> SignedTransaction {
    tx.sign(&key("Notary")).unwrap()
}

pub(crate) fn signature(signer: &str, tx: &SignedTransaction) -> TransactionSignature {
    sign_transaction(&key(signer), &tx.id())
}

/// Returns a signature of an unrelated transaction.
pub(crate) fn wrong_signature(signer: &str) -> TransactionSignature {
    signature(signer, &transaction())
}

pub(crate) fn encode_signatures(signatures: &[TransactionSignature]) -> Vec<u8> {
    canonical::encode(signatures)
}

pub(crate) fn offer(tx: &SignedTransaction) -> SessionMessage {
    offer_with_ancestors(tx, Vec::new())
}

pub(crate) fn offer_with_ancestors(
    tx: &SignedTransaction,
    ancestors: Vec<SignedTransaction>,
) -> SessionMessage {
    data(canonical::encode(&(OFFER, tx, ancestors)))
}

pub(crate) fn acceptance() -> SessionMessage {
    data(vec![ACCEPTED])
}

pub(crate) fn rejection() -> SessionMessage {
    SessionMessage::error("no thanks")
}
