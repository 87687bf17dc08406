//! Test clients that submit envelopes and record the responses.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::config::{ChannelConfig, compute_update, sign_update};
use quorate_fabric::envelope::{RawEnvelope, sign, tx_id};
use quorate_fabric::msp::{LocalMsp, Signer};
use quorate_fabric::proto::common::{
    ChannelHeader, Config, ConfigUpdateEnvelope, HeaderType, Payload, Status,
};
use quorate_orderer_admin::grpc::{
    AtomicBroadcastClient, DeliverResponse, SeekRequest, SeekTarget,
};
use quorate_testkit::tier;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};

use super::network::{CHANNEL, Network};
use super::{now_micros, until};

/// Maximum gRPC message size, in bytes.
const MAX_MESSAGE_BYTES: usize = 100 * 1024 * 1024;
/// How long a [`Load`] client waits for a response before it tries another orderer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between two envelopes from the same client.
const SUBMIT_INTERVAL: Duration = Duration::from_millis(15);
/// Backoff after an envelope that was not acknowledged.
const BACKOFF: Duration = Duration::from_millis(100);
/// Interval between envelopes at [`Rate::Low`].
const LOW_RATE_INTERVAL: Duration = Duration::from_millis(500);

/// The outcome of a submitted envelope, as seen by the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubmitOutcome {
    /// The orderer confirmed that the envelope is committed.
    Acknowledged,
    /// The envelope was rejected or got no response. It may still have been ordered.
    Unknown,
}

/// A Broadcast and Deliver client for one orderer. Connects on first use.
#[derive(Clone)]
pub(crate) struct OrdererClient {
    client: AtomicBroadcastClient<Channel>,
}

impl OrdererClient {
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

    /// Submits one envelope. Returns the reason as text if it is not acknowledged.
    pub(crate) async fn submit(&self, envelope: RawEnvelope) -> Result<(), String> {
        let mut client = self.client.clone();
        let work = async {
            let requests = stream::iter([envelope]).chain(stream::pending());
            let mut responses = client.broadcast(requests).await?;
            responses.message().await
        };
        match timeout(super::TIMEOUT, work).await {
            Err(_) => Err("no response".to_owned()),
            Ok(Err(status)) => Err(status.to_string()),
            Ok(Ok(None)) => Err("the call ended".to_owned()),
            Ok(Ok(Some(response))) if response.status == Status::Success as i32 => Ok(()),
            Ok(Ok(Some(response))) => Err(format!("{} {}", response.status, response.info)),
        }
    }

    /// Submits one transaction of `bytes` bytes for each number, in sequence. Above 64 KB each gets
    /// its own block.
    pub(crate) async fn submit_large(
        &self,
        numbers: Range<usize>,
        bytes: usize,
        signer: &LocalMsp,
    ) -> Submissions {
        let mut submissions = Submissions::new();
        for number in numbers {
            // An envelope is never repeated, so a retry during an election needs a new name.
            until("a large transaction is acknowledged", async || {
                let name = format!("{number}.{} {}", submissions.len(), "x".repeat(bytes));
                let result = self.submit(transaction(&name, signer)).await;
                let response = result
                    .as_ref()
                    .map_or(SubmitOutcome::Unknown, |()| SubmitOutcome::Acknowledged);
                submissions.push((name, response));
                result.ok()
            })
            .await;
        }
        submissions
    }

    /// Fetches all blocks below `height`.
    pub(crate) async fn fetch_chain(
        &self,
        height: u64,
        reader: &LocalMsp,
    ) -> Result<Vec<StoredBlock>, String> {
        let request = SeekRequest {
            fail_if_not_ready: true,
            best_effort: true,
            ..SeekRequest::new(CHANNEL, SeekTarget::Oldest, SeekTarget::Number(height - 1))
        }
        .sign(reader, &nonce(), now_micros())
        .unwrap();
        let mut client = self.client.clone();
        let work = async {
            let requests = stream::iter([request]).chain(stream::pending());
            let mut responses = client
                .deliver(requests)
                .await
                .map_err(|status| status.to_string())?;
            let mut blocks = Vec::new();
            loop {
                match responses.message().await {
                    Ok(Some(DeliverResponse::Block(bytes))) => {
                        blocks.push(StoredBlock::decode(bytes).map_err(|error| error.to_string())?);
                    }
                    Ok(Some(DeliverResponse::Status(Status::Success))) => return Ok(blocks),
                    other => return Err(format!("after {} blocks: {other:?}", blocks.len())),
                }
            }
        };
        timeout(super::TIMEOUT, work)
            .await
            .map_err(|_| "no response".to_owned())?
    }
}

/// Returns a unique nonce.
fn nonce() -> [u8; 24] {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let mut nonce = [0; 24];
    nonce[..8].copy_from_slice(&COUNT.fetch_add(1, Ordering::Relaxed).to_be_bytes());
    nonce[8..16].copy_from_slice(&now_micros().to_be_bytes());
    nonce
}

/// Builds a signed envelope for `channel`.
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

/// Builds a transaction for the default channel, with `name` as its payload.
pub(crate) fn transaction(name: &str, signer: &LocalMsp) -> RawEnvelope {
    transaction_in(CHANNEL, name, signer)
}

/// Builds a transaction for `channel`, with `name` as its payload.
pub(crate) fn transaction_in(channel: &str, name: &str, signer: &LocalMsp) -> RawEnvelope {
    envelope(
        channel,
        HeaderType::EndorserTransaction,
        name.as_bytes().to_vec(),
        signer,
    )
}

/// Builds a signed update from the current to the desired channel configuration.
pub(crate) fn update(current: &ChannelConfig, expected: &Config, admin: &LocalMsp) -> RawEnvelope {
    let config_update = compute_update(CHANNEL, current.proto(), expected)
        .unwrap()
        .encode_to_vec();
    let signature = sign_update(&config_update, &nonce(), admin).unwrap();
    let signed = ConfigUpdateEnvelope {
        config_update,
        signatures: vec![signature],
    };
    envelope(
        CHANNEL,
        HeaderType::ConfigUpdate,
        signed.encode_to_vec(),
        admin,
    )
}

/// Returns the name of a transaction, or `None` for a configuration envelope.
pub(crate) fn words(payload: &Payload) -> Option<String> {
    let header = payload.header.as_ref()?;
    let header = ChannelHeader::decode(header.channel_header.as_slice()).unwrap();
    (header.r#type == HeaderType::EndorserTransaction as i32)
        .then(|| String::from_utf8(payload.data.clone()).unwrap())
}

/// The name and outcome of every submitted transaction.
pub(crate) type Submissions = Vec<(String, SubmitOutcome)>;

/// How fast the clients of a [`Load`] submit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rate {
    /// Only the first client submits, once per [`LOW_RATE_INTERVAL`].
    Low,
    /// Every client has an envelope in flight almost all the time.
    High,
    Stopped,
}

/// Background clients that submit envelopes to randomly chosen orderers until stopped. No envelope
/// is submitted twice.
///
/// Ordering takes most of a test's CPU time. In the default tier, the rate is therefore high only
/// while the test waits for progress or is inside [`Load::at_high_rate`]. In the full tier it is
/// always high.
pub(crate) struct Load {
    rate: watch::Sender<Rate>,
    /// When each acknowledged envelope was submitted.
    acknowledged: watch::Sender<Vec<Instant>>,
    /// The errors of the submissions that were not acknowledged.
    errors: Arc<Mutex<Vec<String>>>,
    clients: Vec<JoinHandle<Submissions>>,
}

impl Load {
    pub(crate) fn start(network: &Network, among: &[usize], clients: usize, seed: u64) -> Self {
        let rate = watch::Sender::new(tier::scale(Rate::Low, Rate::High));
        let acknowledged = watch::Sender::new(Vec::new());
        let errors = Arc::new(Mutex::new(Vec::new()));
        let connections: Vec<OrdererClient> = among
            .iter()
            .map(|number| network.orderers[*number].client())
            .collect();
        let start = |client: usize| {
            let (mut rate, acknowledged) = (rate.subscribe(), acknowledged.clone());
            let errors = errors.clone();
            let (connections, signer) = (connections.clone(), network.admin.clone());
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ (client as u64) << 32);
            tokio::spawn(async move {
                let mut submissions = Submissions::new();
                let mut current = rng.random_range(0..connections.len());
                while next_turn(&mut rate, client).await {
                    let name =
                        format!("client {client} envelope {} seed {seed}", submissions.len());
                    let submitted = Instant::now();
                    let result = timeout(
                        RESPONSE_TIMEOUT,
                        connections[current].submit(transaction(&name, &signer)),
                    )
                    .await;
                    match result.unwrap_or_else(|_| Err("no response".to_owned())) {
                        Ok(()) => {
                            acknowledged.send_modify(|times| times.push(submitted));
                            if rng.random_range(0..10) == 0 {
                                current = rng.random_range(0..connections.len());
                            }
                            submissions.push((name, SubmitOutcome::Acknowledged));
                            sleep(SUBMIT_INTERVAL).await;
                        }
                        Err(reason) => {
                            errors.lock().unwrap().push(reason);
                            current = rng.random_range(0..connections.len());
                            submissions.push((name, SubmitOutcome::Unknown));
                            sleep(BACKOFF).await;
                        }
                    }
                }
                submissions
            })
        };
        Self {
            clients: (0..clients).map(start).collect(),
            rate,
            acknowledged,
            errors,
        }
    }

    /// Returns the number of acknowledged envelopes.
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

    /// Checks that the channel orders: waits for `count` new envelopes in the full tier, and for a
    /// few in the default tier.
    pub(crate) async fn wait_for_progress(&self, count: usize) -> Duration {
        self.wait_for_acks(tier::scale(count.min(self.clients.len()), count))
            .await
    }

    /// Waits until `count` envelopes that were submitted after this call are acknowledged, in
    /// either tier. Returns the time taken.
    pub(crate) async fn wait_for_acks(&self, count: usize) -> Duration {
        let start = Instant::now();
        let mut acknowledged = self.acknowledged.subscribe();
        let enough = async {
            let is_enough =
                |times: &Vec<Instant>| times.iter().filter(|time| **time >= start).count() >= count;
            acknowledged.wait_for(is_enough).await.unwrap();
        };
        let result = self.at_high_rate(timeout(super::TIMEOUT, enough)).await;
        assert!(
            result.is_ok(),
            "{count} more envelopes were not acknowledged within {:?}; latest errors: {:?}",
            super::TIMEOUT,
            self.errors
                .lock()
                .unwrap()
                .iter()
                .rev()
                .take(10)
                .collect::<Vec<_>>()
        );
        start.elapsed()
    }

    /// Orders so many blocks that an absent orderer cannot catch up from the Raft log, with the
    /// default `Rules`.
    pub(crate) async fn compact_logs(&self) {
        // A block has at most one envelope per client. The log keeps four entries before a
        // snapshot.
        self.wait_for_acks(tier::scale(10 * self.clients.len(), 200))
            .await;
    }

    /// Stops the clients and returns their submissions.
    pub(crate) async fn stop(self) -> Submissions {
        self.rate.send_replace(Rate::Stopped);
        let mut submissions = Submissions::new();
        for client in self.clients {
            submissions.extend(client.await.unwrap());
        }
        submissions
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
