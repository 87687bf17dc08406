//! Clients: envelopes in, and what they were told.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use prost::Message as _;
use quorate_fabric::config::{ChannelConfig, compute_update, sign_update};
use quorate_fabric::envelope::{RawEnvelope, sign, tx_id};
use quorate_fabric::msp::{LocalMsp, Signer};
use quorate_fabric::proto::common::{
    ChannelHeader, Config, ConfigUpdateEnvelope, HeaderType, Payload, Status,
};
use quorate_orderer::grpc::{AtomicBroadcastClient, DeliverResponse, Position, SeekRequest};
use quorate_orderer::store::StoredBlock;
use quorate_testkit::tier;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};

use super::network::{CHANNEL, Network};
use super::{Dice, now_micros, until};

/// Longest message that is taken, in bytes.
const MAX_MESSAGE_BYTES: usize = 100 * 1024 * 1024;
/// How long a client of a [`Load`] waits for an answer before it tries another orderer.
const ANSWER: Duration = Duration::from_secs(2);
/// How long a client rests between two envelopes.
const PAUSE: Duration = Duration::from_millis(15);
/// Backoff after an envelope that was not acknowledged.
const BACKOFF: Duration = Duration::from_millis(100);
/// Interval between envelopes at [`Rate::Low`].
const LOW_RATE_INTERVAL: Duration = Duration::from_millis(500);

/// What becomes of an envelope, as far as its client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// It is ordered.
    Acknowledged,
    /// Refused, or no answer: it may be ordered or not.
    Unknown,
}

/// A way for clients to one orderer. It connects when it is used.
#[derive(Clone)]
pub(crate) struct Line {
    client: AtomicBroadcastClient<Channel>,
}

impl Line {
    pub(crate) fn new(port: u16, roots: &[u8]) -> Self {
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(roots))
            .domain_name("localhost");
        let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{port}"))
            .and_then(|endpoint| endpoint.tls_config(tls))
            .unwrap();
        Self {
            client: AtomicBroadcastClient::new(endpoint.connect_lazy(), MAX_MESSAGE_BYTES),
        }
    }

    /// Has one envelope ordered; in words why not.
    pub(crate) async fn submit(&self, envelope: RawEnvelope) -> Result<(), String> {
        let mut client = self.client.clone();
        let work = async {
            let requests = stream::iter([envelope]).chain(stream::pending());
            let mut answers = client.broadcast(requests).await?;
            answers.message().await
        };
        match timeout(super::PATIENCE, work).await {
            Err(_) => Err("no answer".to_owned()),
            Ok(Err(status)) => Err(status.to_string()),
            Ok(Ok(None)) => Err("the call ended".to_owned()),
            Ok(Ok(Some(answer))) if answer.status == Status::Success as i32 => Ok(()),
            Ok(Ok(Some(answer))) => Err(format!("{} {}", answer.status, answer.info)),
        }
    }

    /// Submits one transaction of `bytes` bytes for each number, in sequence. Above 64 KB each gets its own block.
    pub(crate) async fn fill(
        &self,
        numbers: Range<usize>,
        bytes: usize,
        signer: &LocalMsp,
    ) -> Books {
        let mut books = Books::new();
        for number in numbers {
            // An envelope is never repeated, so a retry during an election needs a new name.
            until("a large transaction is acknowledged", async || {
                let name = format!("{number}.{} {}", books.len(), "x".repeat(bytes));
                let result = self.submit(transaction(&name, signer)).await;
                let answer = result
                    .as_ref()
                    .map_or(Answer::Unknown, |()| Answer::Acknowledged);
                books.push((name, answer));
                result.ok()
            })
            .await;
        }
        books
    }

    /// All blocks below `height`.
    pub(crate) async fn chain(
        &self,
        height: u64,
        reader: &LocalMsp,
    ) -> Result<Vec<StoredBlock>, String> {
        let request = SeekRequest {
            fail_if_not_ready: true,
            best_effort: true,
            ..SeekRequest::new(CHANNEL, Position::Oldest, Position::Number(height - 1))
        }
        .sign(reader, &nonce(), now_micros())
        .unwrap();
        let mut client = self.client.clone();
        let work = async {
            let requests = stream::iter([request]).chain(stream::pending());
            let mut answers = client
                .deliver(requests)
                .await
                .map_err(|status| status.to_string())?;
            let mut blocks = Vec::new();
            loop {
                match answers.message().await {
                    Ok(Some(DeliverResponse::Block(bytes))) => {
                        blocks.push(StoredBlock::decode(bytes).map_err(|error| error.to_string())?);
                    }
                    Ok(Some(DeliverResponse::Status(Status::Success))) => return Ok(blocks),
                    other => return Err(format!("after {} blocks: {other:?}", blocks.len())),
                }
            }
        };
        timeout(super::PATIENCE, work)
            .await
            .map_err(|_| "no answer".to_owned())?
    }
}

/// One that was never used before.
fn nonce() -> [u8; 24] {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let mut nonce = [0; 24];
    nonce[..8].copy_from_slice(&COUNT.fetch_add(1, Ordering::Relaxed).to_be_bytes());
    nonce[8..16].copy_from_slice(&now_micros().to_be_bytes());
    nonce
}

/// A message of a channel.
fn envelope(channel: &str, kind: HeaderType, data: Vec<u8>, signer: &LocalMsp) -> RawEnvelope {
    let nonce = nonce();
    let now = now_micros();
    let header = ChannelHeader {
        r#type: kind as i32,
        timestamp: Some(prost_types::Timestamp {
            seconds: now / 1_000_000,
            nanos: 0,
        }),
        channel_id: channel.to_owned(),
        tx_id: tx_id(&nonce, &signer.creator()),
        ..ChannelHeader::default()
    };
    sign(&header, data, &nonce, signer).unwrap()
}

/// A transaction, named by its words.
pub(crate) fn transaction(words: &str, signer: &LocalMsp) -> RawEnvelope {
    transaction_in(CHANNEL, words, signer)
}

/// The same in another channel.
pub(crate) fn transaction_in(channel: &str, words: &str, signer: &LocalMsp) -> RawEnvelope {
    envelope(
        channel,
        HeaderType::EndorserTransaction,
        words.as_bytes().to_vec(),
        signer,
    )
}

/// The message that changes the channel's configuration.
pub(crate) fn update(current: &ChannelConfig, wanted: &Config, admin: &LocalMsp) -> RawEnvelope {
    let update = compute_update(CHANNEL, current.proto(), wanted)
        .unwrap()
        .encode_to_vec();
    let signature = sign_update(&update, &nonce(), admin).unwrap();
    let signed = ConfigUpdateEnvelope {
        config_update: update,
        signatures: vec![signature],
    };
    envelope(
        CHANNEL,
        HeaderType::ConfigUpdate,
        signed.encode_to_vec(),
        admin,
    )
}

/// The words of a transaction in a block; `None` for configurations.
pub(crate) fn words(payload: &Payload) -> Option<String> {
    let header = payload.header.as_ref()?;
    let header = ChannelHeader::decode(header.channel_header.as_slice()).unwrap();
    (header.r#type == HeaderType::EndorserTransaction as i32)
        .then(|| String::from_utf8(payload.data.clone()).unwrap())
}

/// What all clients were told.
pub(crate) type Books = Vec<(String, Answer)>;

/// How fast the clients of a [`Load`] submit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rate {
    /// Only the first client submits, once per [`LOW_RATE_INTERVAL`].
    Low,
    /// Every client has an envelope in flight almost all the time.
    High,
    Stopped,
}

/// Clients that submit, each through an orderer of its choice at a time, until they are stopped. None repeats an envelope.
///
/// Ordering is most of a test's CPU time. So in the default tier the rate is high only while the test waits for progress or
/// is inside [`Load::at_high_rate`]. In the full tier it is always high.
pub(crate) struct Load {
    rate: watch::Sender<Rate>,
    /// When each acknowledged envelope was submitted.
    acknowledged: watch::Sender<Vec<Instant>>,
    /// Why the last ones were not.
    refusals: Arc<Mutex<Vec<String>>>,
    clients: Vec<JoinHandle<Books>>,
}

impl Load {
    pub(crate) fn start(network: &Network, among: &[usize], clients: usize, seed: u64) -> Self {
        let rate = watch::Sender::new(tier::scale(Rate::Low, Rate::High));
        let acknowledged = watch::Sender::new(Vec::new());
        let refusals = Arc::new(Mutex::new(Vec::new()));
        let lines: Vec<Line> = among
            .iter()
            .map(|number| network.orderers[*number].line())
            .collect();
        let start = |client: usize| {
            let (mut rate, acknowledged) = (rate.subscribe(), acknowledged.clone());
            let refusals = refusals.clone();
            let (lines, signer) = (lines.clone(), network.admin.clone());
            let mut dice = Dice::new(seed ^ (client as u64) << 32);
            tokio::spawn(async move {
                let mut books = Books::new();
                let mut line = dice.below(lines.len());
                while next_turn(&mut rate, client).await {
                    let name = format!("client {client} envelope {} seed {seed}", books.len());
                    let submitted = Instant::now();
                    let result =
                        timeout(ANSWER, lines[line].submit(transaction(&name, &signer))).await;
                    match result.unwrap_or_else(|_| Err("no answer".to_owned())) {
                        Ok(()) => {
                            acknowledged.send_modify(|times| times.push(submitted));
                            if dice.below(10) == 0 {
                                line = dice.below(lines.len());
                            }
                            books.push((name, Answer::Acknowledged));
                            sleep(PAUSE).await;
                        }
                        Err(reason) => {
                            refusals.lock().unwrap().push(reason);
                            line = dice.below(lines.len());
                            books.push((name, Answer::Unknown));
                            sleep(BACKOFF).await;
                        }
                    }
                }
                books
            })
        };
        Self {
            clients: (0..clients).map(start).collect(),
            rate,
            acknowledged,
            refusals,
        }
    }

    /// How many envelopes were acknowledged.
    pub(crate) fn acknowledged(&self) -> usize {
        self.acknowledged.borrow().len()
    }

    /// Keeps the rate high while `work` runs.
    pub(crate) async fn at_high_rate<T>(&self, work: impl Future<Output = T>) -> T {
        let previous = self.rate.send_replace(Rate::High);
        let output = work.await;
        self.rate.send_replace(previous);
        output
    }

    /// Checks that the channel orders: waits for `count` new envelopes in the full tier, and for a few in the default tier.
    pub(crate) async fn progress(&self, count: usize) -> Duration {
        self.order(tier::scale(count.min(self.clients.len()), count))
            .await
    }

    /// Waits until `count` envelopes that were submitted after this call are acknowledged, in either tier. Returns the time taken.
    pub(crate) async fn order(&self, count: usize) -> Duration {
        let begin = Instant::now();
        let mut acknowledged = self.acknowledged.subscribe();
        let enough = async {
            let is_enough =
                |times: &Vec<Instant>| times.iter().filter(|time| **time >= begin).count() >= count;
            acknowledged.wait_for(is_enough).await.unwrap();
        };
        let result = self.at_high_rate(timeout(super::PATIENCE, enough)).await;
        assert!(
            result.is_ok(),
            "{count} more envelopes are not acknowledged within {:?}; the last refusals: {:?}",
            super::PATIENCE,
            self.refusals
                .lock()
                .unwrap()
                .iter()
                .rev()
                .take(10)
                .collect::<Vec<_>>()
        );
        begin.elapsed()
    }

    /// Orders so many blocks that an absent orderer cannot catch up from the Raft log, with the default `Rules`.
    pub(crate) async fn compact_logs(&self) {
        // A block has at most one envelope per client. The log keeps four entries before a snapshot.
        self.order(tier::scale(10 * self.clients.len(), 200)).await;
    }

    /// Ends the load.
    pub(crate) async fn stop(self) -> Books {
        self.rate.send_replace(Rate::Stopped);
        let mut books = Books::new();
        for client in self.clients {
            books.extend(client.await.unwrap());
        }
        books
    }
}

/// Waits until `client` may submit. Returns false if the load is stopped or dropped.
async fn next_turn(rate: &mut watch::Receiver<Rate>, client: usize) -> bool {
    tokio::select! {
        biased;
        rate = rate.wait_for(|rate| *rate != Rate::Low) => rate.is_ok_and(|rate| *rate == Rate::High),
        () = sleep(LOW_RATE_INTERVAL), if client == 0 => true,
    }
}
