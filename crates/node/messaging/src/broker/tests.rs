//! Tests discovery and streams on a simulated broker, with a paused clock.

use std::sync::Mutex;

use proptest::prelude::*;
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::lock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::message::{Content, MAX_CHUNK_BYTES, Message, Segment};
use super::session::Session;
use super::stream::{SILENCE_TIMEOUT, WINDOW};
use super::*;

const CONTROL: &str = "control";

type Task = AbortOnDropHandle<()>;
/// Returns the messages that the broker delivers instead of the given one.
type Fault = Box<dyn FnMut(Message) -> Vec<Message> + Send>;

#[derive(Clone, Default)]
struct SimulatedBroker {
    inboxes: Arc<Mutex<BTreeMap<String, mpsc::Sender<Message>>>>,
    fault: Arc<Mutex<Option<Fault>>>,
    /// The broker delivers nothing while a test holds this lock.
    running: Arc<tokio::sync::Mutex<()>>,
}

impl SimulatedBroker {
    /// Connects `process` until the task is dropped.
    fn connect(&self, process: &Broker) -> Task {
        let shared = &process.shared;
        let inbox = hex::encode(shared.entropy.bytes::<8>());
        let (session, deliver, mut outgoing) = Session::new(
            ([127, 0, 0, 1], 5672).into(),
            inbox.clone(),
            CONTROL.to_owned(),
            shared.role.subscribe(),
            shared.entropy.clone(),
        );
        lock(&self.inboxes).insert(inbox, deliver);
        let broker = self.clone();
        let route = async move {
            while let Some((to, message)) = outgoing.next().await {
                broker.route(&to, message).await;
            }
        };
        spawn(async move {
            let shutdown = Shutdown::new();
            tokio::join!(session.run(&shutdown), route);
        })
    }

    async fn route(&self, to: &str, message: Message) {
        let _running = self.running.lock().await;
        let message = Message::decode(&message.encode()).unwrap();
        let messages = match &mut *lock(&self.fault) {
            Some(fault) => fault(message),
            None => vec![message],
        };
        let mut inboxes = lock(&self.inboxes).clone();
        inboxes.retain(|inbox, _| to == CONTROL || to == inbox);
        for message in messages {
            for inbox in inboxes.values() {
                let _ = inbox.send(message.clone()).await;
            }
        }
    }

    /// Replaces the message with the `number`th chunk, counted from 1.
    fn replace_chunk(&self, number: usize, replace: fn(Message) -> Vec<Message>) {
        let mut chunks = 0;
        *lock(&self.fault) = Some(Box::new(move |message| {
            let is_chunk = matches!(&message, Message::Segment { segment, .. }
                if matches!(segment.content, Content::Chunk(_)));
            chunks += usize::from(is_chunk);
            match is_chunk && chunks == number {
                true => replace(message),
                false => vec![message],
            }
        }));
    }
}

fn spawn(future: impl Future<Output = ()> + Send + 'static) -> Task {
    AbortOnDropHandle::new(tokio::spawn(future))
}

fn process(seed: u64) -> Broker {
    Broker::new(&["broker:5672"], Entropy::seeded(seed))
}

fn name(organisation: &str) -> X500Name {
    X500Name::new(organisation, "London", "GB").unwrap()
}

/// Makes `process` a bridge, and returns the routes that it discovers.
fn discover(process: &Broker, only: Option<X500Name>) -> (mpsc::Receiver<Arc<Route>>, Task) {
    let (found, routes) = mpsc::channel(16);
    let process = process.clone();
    let link = move |route: Arc<Route>| {
        found.try_send(route.clone()).ok().unwrap();
        async move { route.expired().await }
    };
    (routes, spawn(async move { process.discover(only, link).await }))
}

/// Returns a bridge's and an instance's end of a stream, and the sessions of both.
async fn open_stream(broker: &SimulatedBroker) -> (BoxStream, BoxStream, Vec<Task>) {
    let bridge = process(1);
    let instance = process(2);
    let sessions = vec![broker.connect(&bridge), broker.connect(&instance)];
    let mut accepted = instance.listen(name("PartyA"));
    let (mut routes, _discovery) = discover(&bridge, None);
    let near = routes.recv().await.unwrap().connect().await.unwrap();
    (near, accepted.recv().await.unwrap().0, sessions)
}

fn payload(chunks: usize) -> Vec<u8> {
    let mut bytes = vec![0; chunks * MAX_CHUNK_BYTES];
    Entropy::seeded(3).fill(&mut bytes);
    bytes
}

async fn read_all(stream: &mut BoxStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = timeout(2 * SILENCE_TIMEOUT, stream.read_to_end(&mut bytes));
    read.await.expect("the stream did not end").unwrap();
    bytes
}

#[tokio::test(start_paused = true)]
async fn slow_reader_stops_writer_and_loses_nothing() {
    let (mut near, mut far, _sessions) = open_stream(&SimulatedBroker::default()).await;
    let sent = payload(100);
    let mut rest = &sent[..];
    let blocked = timeout(10 * SILENCE_TIMEOUT, near.write_all_buf(&mut rest));
    blocked.await.unwrap_err();
    // Each end buffers one chunk outside the window.
    assert!(sent.len() - rest.len() <= (WINDOW as usize + 2) * MAX_CHUNK_BYTES);
    let write = async {
        near.write_all(rest).await.unwrap();
        near.shutdown().await.unwrap();
    };
    assert!(tokio::join!(write, read_all(&mut far)).1 == sent);

    // The other direction is still open, and a late reader receives all of it.
    far.write_all(&payload(5)).await.unwrap();
    drop(far);
    sleep(10 * SILENCE_TIMEOUT).await;
    assert!(read_all(&mut near).await == payload(5));
}

#[tokio::test(start_paused = true)]
async fn lost_repeated_or_forged_segment_resets_both_ends() {
    fn forge(mut message: Message, change: fn(&mut Segment)) -> Vec<Message> {
        if let Message::Segment { segment, .. } = &mut message {
            change(segment);
        }
        vec![message]
    }
    let faults: [fn(Message) -> Vec<Message>; 4] = [
        |_| vec![],
        |message| vec![message.clone(), message],
        |message| forge(message, |segment| segment.sequence += 1),
        |message| forge(message, |segment| segment.consumed = u64::MAX),
    ];
    // Only a heartbeat reveals the loss of the last chunk.
    for (fault, chunk) in faults.into_iter().flat_map(|fault| [(fault, 3), (fault, 8)]) {
        let broker = SimulatedBroker::default();
        let (mut near, mut far, _sessions) = open_stream(&broker).await;
        broker.replace_chunk(chunk, fault);
        let sent = payload(8);
        let (_, received) = tokio::join!(near.write_all(&sent), read_all(&mut far));
        assert!(sent.starts_with(&received));
        assert_eq!(read_all(&mut near).await, b"");
    }
}

#[tokio::test(start_paused = true)]
async fn chunks_beyond_the_window_reset_the_stream() {
    let broker = SimulatedBroker::default();
    let (mut near, mut far, _sessions) = open_stream(&broker).await;
    broker.replace_chunk(1, |message| {
        let Message::Segment { stream, segment } = message else {
            unreachable!();
        };
        let copy = |offset| {
            let mut segment = segment.clone();
            segment.sequence += offset;
            Message::Segment { stream, segment }
        };
        (0..2 * WINDOW).map(copy).collect()
    });
    let started = Instant::now();
    near.write_all(&payload(1)).await.unwrap();
    assert_eq!(read_all(&mut near).await, b"");
    assert_eq!(started.elapsed(), Duration::ZERO);
    assert!(read_all(&mut far).await.len() <= MAX_CHUNK_BYTES);
}

#[tokio::test(start_paused = true)]
async fn stream_ends_when_either_process_loses_the_broker() {
    let (mut near, mut far, mut sessions) = open_stream(&SimulatedBroker::default()).await;
    let started = Instant::now();
    sessions.pop();
    assert_eq!(read_all(&mut far).await, b"");
    assert_eq!(started.elapsed(), Duration::ZERO);
    assert_eq!(read_all(&mut near).await, b"");
    assert!(started.elapsed() <= SILENCE_TIMEOUT + Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn stream_survives_a_broker_that_stalls() {
    let broker = SimulatedBroker::default();
    let (mut near, mut far, _sessions) = open_stream(&broker).await;
    sleep(SILENCE_TIMEOUT).await;
    let stalled = broker.running.lock().await;
    sleep(2 * SILENCE_TIMEOUT).await;
    drop(stalled);
    near.write_all(b"data").await.unwrap();
    near.shutdown().await.unwrap();
    assert_eq!(read_all(&mut far).await, b"data");
}

#[tokio::test(start_paused = true)]
async fn bridges_discover_active_instances_again_after_a_wipe() {
    let processes: Vec<_> = (0..5).map(process).collect();
    let connect_all = || {
        let broker = SimulatedBroker::default();
        let sessions = processes.iter().map(|process| broker.connect(process));
        sessions.collect::<Vec<_>>()
    };
    let (mut all, _all) = discover(&processes[0], None);
    let (mut only_b, _only_b) = discover(&processes[1], Some(name("PartyB")));
    let _a = processes[2].listen(name("PartyA"));
    let _b = processes[3].listen(name("PartyB"));
    let mut sessions = Vec::new();
    for _ in 0..2 {
        sessions.clear();
        sessions.extend(connect_all());
        // Routes that are announced do not expire, so each is found once.
        sleep(3 * ROUTE_TIMEOUT + Duration::from_millis(500)).await;
        assert_eq!((all.len(), only_b.len()), (2, 1));
        while all.try_recv().or_else(|_| only_b.try_recv()).is_ok() {}
    }

    // A standby that becomes active does not wait for the next query.
    let started = Instant::now();
    let second = processes[4].listen(name("PartyA"));
    let route = all.recv().await.unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO);
    drop(second);
    timeout(2 * ROUTE_TIMEOUT, route.expired()).await.unwrap();
}

#[test]
fn encoding_is_stable() {
    let segment = Segment { sequence: 2, consumed: 3, content: Content::Chunk(vec![0xff]) };
    let stream = [0x11; 16];
    assert_eq!(
        hex::encode(Message::Segment { stream, segment }.encode()),
        "010511111111111111111111111111111111020000000000000003000000000000000101000000ff"
    );
    let reply_to = "q".to_owned();
    let query = Message::QueueQuery { reply_to }.encode();
    assert_eq!(hex::encode(query), "01010100000071");
    assert_eq!(Message::decode(&[2, 0]), None);
}

proptest! {
    #[test]
    fn decoding_never_panics(kind in 0_u8..7, rest in prop::collection::vec(0_u8..4, 0..64)) {
        Message::decode(&[&[1, kind][..], &rest].concat());
    }
}
