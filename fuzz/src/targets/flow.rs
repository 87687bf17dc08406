//! Flow messages and journals, through the flow state machine.
//!
//! For `m`, each part is a peer's envelope or, as JSON, the host's reply to the latest request.
//! For `j`, the parts are the header and the journal entries of a stored flow.
//! For `r` and `s`, the flow receives or sends a backchain. See `backchain`.

mod backchain;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quorate_flow::{
    Action, App, Checkpoint, Context, Envelope, Event, Flow, FlowError, FlowId, FlowRegistry,
    FlowStart, FlowStatus, InboxId, Machine, NetworkView, Origin, Owner, Reply, Responder, Session,
    SessionMessage, StatesToRecord, StepCommit, StreamId, describe_entry, standard,
};
use quorate_identity::{KeyPair, Party};
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::{Contract, MAX_MESSAGE_BYTES, Timestamp};
use serde::{Deserialize, Serialize};

use self::backchain::{Host, Receiver, Sender, peer_messages, transfer};
use crate::support::{input, name, parts};

const FLOW: [u8; 16] = [1; 16];
const SEED: [u8; 32] = [1; 32];
const START_SECONDS: i64 = 1_750_000_000;

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    match bytes {
        [b'm', rest @ ..] => messages(&parts(rest)),
        [b'j', rest @ ..] => journal(&parts(rest)),
        [b'r', rest @ ..] => transfer(Receiver::INITIATED_BY, &parts(rest)),
        [b's', rest @ ..] => transfer(Sender::INITIATED_BY, &parts(rest)),
        _ => None,
    }
}

/// Returns the peers' messages in a run of [`Script`], the journal of that run, and the messages and
/// replies of a run of [`ReceiveFinality`].
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut node = Node::with_script();
    let mut sessions = Vec::new();
    for (peer, sequence, body) in [
        ("You", 0, SessionMessage::Confirm),
        ("You", 1, SessionMessage::Data { payload: br#""one""#.to_vec(), last: false }),
        ("You", 2, SessionMessage::End),
        ("Other", 0, SessionMessage::Reject { reason: "no".to_owned() }),
    ] {
        let mut sent = node.commits.iter().flat_map(|step| &step.outgoing);
        let session = sent.find(|it| it.recipient == name(peer)).unwrap().session;
        let owner = Owner::anonymous(1);
        let envelope =
            Envelope::new(name(peer), name("Me"), (session, false), sequence, owner, body);
        sessions.push(envelope.encode());
        node.deliver(sessions.len() as u64, envelope);
    }
    let running = node.commits.iter().filter(|step| step.outcome.is_none());
    let header = running.clone().next_back().unwrap().checkpoint.clone();
    let entries = running.flat_map(|step| &step.entries).map(|(_, entry)| entry.clone());
    let journal = Vec::from_iter([header].into_iter().chain(entries));

    let mut finality = Vec::from_iter(peer_messages(Script::NAME, &[b"o\0"]).map(|it| it.encode()));
    finality.extend([Reply::Done, Reply::Done].map(|reply| serde_json::to_vec(&reply).unwrap()));
    vec![input(b'm', &sessions), input(b'j', &journal), input(b'm', &finality)]
}

fn messages(parts: &[&[u8]]) -> Option<()> {
    let mut node = Node::with_script();
    let mut is_accepted = true;
    for (sequence, part) in (1..).zip(parts) {
        if let Ok(envelope) = Envelope::decode(part) {
            assert_eq!(envelope.encode(), *part);
            node.deliver(sequence, envelope);
        } else if let Ok(reply) = serde_json::from_slice(part) {
            if let Some((flow, sequence)) = node.request.take() {
                node.handle(Event::HostResult { flow, sequence, result: Ok(reply) });
            }
        } else {
            is_accepted = false;
        }
    }
    node.finish();
    is_accepted.then_some(())
}

fn journal(parts: &[&[u8]]) -> Option<()> {
    let entries = &parts[1..];
    let unreadable = entries.iter().filter(|it| describe_entry(it).contains_key("unreadable"));
    let is_accepted = unreadable.count() == 0;
    let checkpoint = Checkpoint {
        flow: FlowId::from_bytes(FLOW),
        start: start(),
        status: FlowStatus::Suspended,
        header: parts[0].to_vec(),
        progress: None,
        entries: (0..).zip(entries.iter().map(|e| e.to_vec())).collect(),
        damage: None,
    };
    let mut node = Node::new();
    node.handle(Event::Restore { checkpoint: Box::new(checkpoint), seed: SEED });
    node.finish();
    is_accepted.then_some(())
}

/// A flow state machine with a host whose commits always succeed.
struct Node {
    machine: Machine,
    now: Timestamp,
    inbox: BTreeMap<InboxId, Box<Envelope>>,
    request: Option<(FlowId, u32)>,
    commits: Vec<StepCommit>,
    /// If set, it responds to requests instead of the input.
    host: Option<Host>,
}

impl Node {
    fn new() -> Self {
        let owner = Owner { instance: "fuzz".to_owned(), generation: 1 };
        let registry = REGISTRY.clone();
        let network = NETWORK.clone();
        let (limits, retries) = Default::default();
        Self {
            machine: Machine::new(registry, network, owner, limits, retries),
            now: Timestamp::from_seconds(START_SECONDS),
            inbox: BTreeMap::new(),
            request: None,
            commits: Vec::new(),
            host: None,
        }
    }

    fn with_script() -> Self {
        let mut node = Self::new();
        let flow = FlowId::from_bytes(FLOW);
        node.handle(Event::Start { flow, start: start(), scope: None, trace: None, seed: SEED });
        node
    }

    fn deliver(&mut self, sequence: u64, envelope: Envelope) {
        let stream = StreamId { peer: envelope.sender.clone(), partition: envelope.partition() };
        let inbox = InboxId { stream, sequence };
        let envelope = Box::new(envelope);
        self.inbox.insert(inbox.clone(), envelope.clone());
        self.handle(Event::Deliver { inbox, envelope, seed: [(sequence + 1) as u8; 32] });
    }

    fn handle(&mut self, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            for action in self.machine.handle(self.now, event) {
                match action {
                    Action::Commit(step) => {
                        if let Some(host) = &mut self.host {
                            host.commit(&step);
                        }
                        events.push_back(Event::Committed { flow: step.flow });
                        self.commits.push(*step);
                    }
                    Action::Execute { flow, sequence, request } => match &mut self.host {
                        Some(host) => events.push_back(Event::HostResult {
                            flow,
                            sequence,
                            result: Ok(host.execute(request)),
                        }),
                        None => self.request = Some((flow, sequence)),
                    },
                    Action::Fetch { flow, inbox } => events.push_back(Event::Fetched {
                        flow,
                        result: Ok(self.inbox[&inbox].clone()),
                        inbox,
                    }),
                    Action::Load { flow } => events
                        .push_back(Event::NotRestored { flow, reason: "not stored".to_owned() }),
                    _ => {}
                }
            }
        }
    }

    /// Fires the timers, then checks that an operator can kill every remaining flow.
    fn finish(mut self) {
        self.now = Timestamp::from_seconds(START_SECONDS + 3600);
        self.handle(Event::Tick);
        let flows: Vec<_> = self.machine.views().map(|view| view.flow).collect();
        for flow in flows {
            self.handle(Event::Kill { flow });
        }
        assert!(self.machine.is_empty());
    }
}

static REGISTRY: LazyLock<Arc<FlowRegistry>> = LazyLock::new(|| {
    let mut registry = FlowRegistry::new();
    registry.install(&standard::StandardApp).unwrap();
    registry.install(&Script {}).unwrap();
    Arc::new(registry)
});

static NETWORK: LazyLock<Arc<NetworkView>> = LazyLock::new(|| {
    let party = |organisation: &str| {
        let mut seed = [7; 32];
        seed[..organisation.len()].copy_from_slice(organisation.as_bytes());
        Party {
            name: name(organisation),
            owning_key: KeyPair::ed25519_from_seed(&seed).public().clone(),
        }
    };
    Arc::new(NetworkView {
        key_successions: Default::default(),
        dev_mode: true,
        me: party("Me"),
        services: Vec::new(),
        parties: ["You", "Other"].map(|n| (name(n), party(n))).into(),
        revoked: Vec::new(),
        providers: BTreeMap::new(),
        app_settings: BTreeMap::new(),
        grants: BTreeMap::new(),
        flow_timeout: Default::default(),
        backchain_limits: Default::default(),
        notaries: vec![NotaryInfo { identity: party("Other"), validating: false }],
        parameters: None,
        max_message_size: MAX_MESSAGE_BYTES,
        max_transaction_size: quorate_ledger::limits::MAX_TRANSACTION_BYTES as u64,
        contracts: BTreeMap::new(),
    })
});

fn start() -> FlowStart {
    FlowStart {
        class: Script::NAME.to_owned(),
        arguments: "{}".to_owned(),
        client_id: None,
        origin: Origin::Service,
        started_at: Timestamp::from_seconds(START_SECONDS),
    }
}

/// A flow that uses two sessions.
#[derive(Serialize, Deserialize)]
struct Script {}

impl Flow for Script {
    const NAME: &'static str = "bench.Script";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let first = ctx.session(&name("You")).await?;
        let second = ctx.session(&name("Other")).await?;
        ctx.entropy().await?;
        first.send(&"hello".to_owned()).await?;
        first.receive::<String>().await?;
        first.close().await?;
        let limit = Duration::from_secs(90);
        let _ = second.receive_within::<String>(limit).await;
        second.send(&"bye".to_owned()).await
    }
}

/// Receives a transaction and its backchain, so that payloads reach the exchange protocol.
struct ReceiveFinality;

impl Responder for ReceiveFinality {
    const INITIATED_BY: &'static str = Script::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        standard::receive_finality(&ctx, &session, None, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

impl App for Script {
    fn name(&self) -> &str {
        "fuzz"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Self>().responder::<ReceiveFinality>();
        registry.responder::<Sender>().responder::<Receiver>();
    }
}
