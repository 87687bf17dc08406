//! Generates the requests of the notary benchmark, and measures how fast they are signed.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use quorate_identity::{KeyPair, Party, SecureHash, SignatureScheme};
use quorate_ledger::{
    Command, ContractRef, NotarisationMessage, NotarisationPayload, NotaryError, StateRef,
    TransactionBuilder, TransactionState, TxId,
};
use quorate_notary::{BATCH_INPUT_STATES, Batch, Conditions, NotaryHandle, UniquenessProvider};
use quorate_runtime::tasks::lock;
use quorate_storage::{NotaryEntry, NotaryResult};
use quorate_testkit::poll;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::bench::latency::{millis, percentile};
use crate::bench::progress;

/// How long one request may be declined as overloaded before the benchmark fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The size of an Ed25519 signature.
const SIGNATURE_BYTES: usize = 64;

/// Returns the number of requests with which an empty notary warms up for a measurement.
pub(super) fn warm_up_requests(requests: u64) -> u64 {
    requests.div_ceil(10)
}

/// The parties and the shape of the requests.
pub(super) struct Load {
    pub(super) notary: Party,
    pub(super) notary_key: KeyPair,
    requester: Party,
    requester_key: KeyPair,
    inputs: u32,
    in_flight: u16,
}

/// The times of one or more measurements.
#[derive(Default)]
pub(super) struct Timings {
    elapsed: Duration,
    latencies: Vec<Duration>,
}

impl Timings {
    pub(super) fn add(&mut self, other: Self) {
        self.elapsed += other.elapsed;
        self.latencies.extend(other.latencies);
    }

    pub(super) fn summarise(mut self, load: &Load) -> Throughput {
        let seconds = self.elapsed.as_secs_f64();
        let requests_per_second = self.latencies.len() as f64 / seconds;
        self.latencies.sort_unstable();
        let latency_at = |quantile| millis(percentile(&self.latencies, quantile));
        Throughput {
            seconds,
            requests_per_second,
            states_per_second: requests_per_second * f64::from(load.inputs),
            latency_millis_p50: latency_at(0.50),
            latency_millis_p99: latency_at(0.99),
            latency_millis_max: latency_at(1.0),
        }
    }
}

/// The summary of some [`Timings`].
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Throughput {
    pub(super) seconds: f64,
    pub(super) requests_per_second: f64,
    states_per_second: f64,
    latency_millis_p50: f64,
    latency_millis_p99: f64,
    latency_millis_max: f64,
}

impl Throughput {
    pub(super) fn print(&self, label: &str) {
        println!(
            "{label:<12}{:.1} requests per second, {:.1} states per second",
            self.requests_per_second, self.states_per_second
        );
        println!(
            "  latency   p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms",
            self.latency_millis_p50, self.latency_millis_p99, self.latency_millis_max
        );
    }
}

impl Load {
    pub(super) fn new(inputs: u32, in_flight: u16) -> Result<Self> {
        let notary_key = KeyPair::generate(SignatureScheme::Ed25519);
        let requester_key = KeyPair::generate(SignatureScheme::Ed25519);
        Ok(Self {
            notary: Party::new("O=Notary, L=Zurich, C=CH".parse()?, notary_key.public().clone()),
            requester: Party::new(
                "O=PartyA, L=London, C=GB".parse()?,
                requester_key.public().clone(),
            ),
            notary_key,
            requester_key,
            inputs,
            in_flight,
        })
    }

    /// Notarises the requests with the given numbers, and divides the clients among `notaries`.
    pub(super) async fn measure(
        &self,
        notaries: &[NotaryHandle],
        numbers: Range<u64>,
    ) -> Result<Timings> {
        progress::announce("signing the requests");
        let sign = |number| signed_request(number, self.inputs, &self.notary, &self.requester_key);
        let requests = numbers.map(sign).collect::<Result<Vec<_>>>()?;
        let count = requests.len();
        let requests = Arc::new(Mutex::new(requests));
        let started_at = Instant::now();
        let mut clients = JoinSet::new();
        for notary in notaries.iter().cycle().take(self.in_flight.into()) {
            clients.spawn(client(notary.clone(), self.requester.clone(), Arc::clone(&requests)));
        }
        let describe = || format!("{} of {count} requests sent", count - lock(&requests).len());
        let mut latencies = Vec::new();
        for result in progress::during(describe, clients.join_all()).await {
            latencies.extend(result?);
        }
        Ok(Timings { elapsed: started_at.elapsed(), latencies })
    }

    /// Commits transactions, from number `first` on, until there are `spent_states`. They are
    /// neither signed nor verified, which saves time and stores the same entries. Returns the
    /// number of the next transaction.
    pub(super) async fn fill(
        &self,
        provider: &impl UniquenessProvider,
        first: u64,
        spent_states: u64,
    ) -> Result<u64> {
        let numbers = first..first.max(spent_states.div_ceil(self.inputs.into()));
        let per_batch = (BATCH_INPUT_STATES as u64 / u64::from(self.inputs)).max(1);
        let entry = |number: u64| NotaryEntry {
            tx: TxId::from(SecureHash::sha256(&number.to_be_bytes())),
            inputs: input_states(number, self.inputs).collect(),
            references: Vec::new(),
            requester: self.requester.name.clone(),
            request_signature: vec![0; SIGNATURE_BYTES],
            within_time_window: true,
        };
        let conditions = Conditions { window: None, is_valid: true };
        let done = AtomicU64::new(numbers.start);
        let work = async {
            for first in numbers.clone().step_by(per_batch as usize) {
                let end = numbers.end.min(first + per_batch);
                let committed = poll::within(RETRY_TIMEOUT, "a batch is committed", async || {
                    let batch = Batch {
                        entries: (first..end).map(entry).collect(),
                        conditions: (first..end).map(|_| conditions).collect(),
                        consumed: Vec::new(),
                        respond: Arc::new(|_| Ok(Vec::new())),
                        respond_may_block: false,
                    };
                    let (results, _) = provider.commit(batch).await?;
                    let other = results.iter().find(|it| **it != NotaryResult::Committed);
                    ensure!(other.is_none(), "the result was {other:?}");
                    Ok(())
                });
                committed.await?;
                done.store(end, Ordering::Relaxed);
            }
            Ok(numbers.end)
        };
        let states = |transactions: u64| transactions * u64::from(self.inputs);
        let describe = || {
            let done = states(done.load(Ordering::Relaxed));
            let total = states(numbers.end);
            format!("{done} of {total} states spent")
        };
        progress::during(describe, work).await
    }
}

/// Notarises requests one at a time until none is left, and returns the latency of each.
async fn client(
    notary: NotaryHandle,
    requester: Party,
    requests: Arc<Mutex<Vec<NotarisationMessage>>>,
) -> Result<Vec<Duration>> {
    let next = || lock(&requests).pop();
    let mut latencies = Vec::new();
    while let Some(message) = next() {
        let started_at = Instant::now();
        loop {
            let response = notary.notarise(requester.clone(), message.clone()).await;
            let response = response.context("the notary did not respond")?;
            match response.error() {
                None => break,
                Some(NotaryError::Overloaded { retry_after_millis })
                    if started_at.elapsed() < RETRY_TIMEOUT =>
                {
                    tokio::time::sleep(Duration::from_millis(*retry_after_millis)).await;
                }
                Some(error) => bail!("the notary rejected a request: {error}"),
            }
        }
        latencies.push(started_at.elapsed());
    }
    Ok(latencies)
}

/// Returns the inputs of request `number`. As on a real ledger, each comes from another transaction
/// and has a hash as its key, so that it touches its own page of the notary's index.
fn input_states(number: u64, inputs: u32) -> impl Iterator<Item = StateRef> {
    (0..inputs).map(move |input| {
        let hash = SecureHash::sha256_parts(&[&number.to_be_bytes(), &input.to_be_bytes()]);
        StateRef::new(TxId::from(hash), 0)
    })
}

/// Builds a signed notarisation request whose input states are unique to `number`, so that requests
/// never conflict.
fn signed_request(
    number: u64,
    inputs: u32,
    notary: &Party,
    requester: &KeyPair,
) -> Result<NotarisationMessage> {
    let mut builder = TransactionBuilder::new(notary.clone());
    for input in input_states(number, inputs) {
        builder = builder.add_input(input);
    }
    let output = TransactionState {
        contract: ContractRef { name: "bench.Nothing".to_owned(), code: SecureHash::ZERO },
        state_type: "bench.Nothing.State".to_owned(),
        data: Vec::new(),
        participants: vec![requester.public().clone()],
        notary: notary.clone(),
    };
    let wire = builder
        .add_output(output)
        .add_command(Command::new("bench.Move", [requester.public().clone()]))
        .build(*SecureHash::sha256(&number.to_be_bytes()).as_bytes())?;
    let payload = NotarisationPayload::filtered(&wire)?;
    Ok(NotarisationMessage::new(payload, requester))
}
