//! The service's retries, rate limit and reports, with spent states in memory and a paused clock.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_flow::{Envelope, InboxId, Owner, SessionId, SessionMessage, StreamId};
use quorate_identity::{RemoteError, RemoteSigner, SigningKey, X500Name};
use quorate_ledger::{NotarisationResponse, NotaryError, SignedTransaction, WireTransaction};
use quorate_notary::{
    Batch, Identity, NotaryHandle, NotaryMetrics, Options, RecentConflicts, Service,
    UniquenessError, UniquenessProvider,
};
use quorate_runtime::{Clock, Metrics, Tasks};
use quorate_storage::{CommitError, KnownSpends, NotaryEntry, NotaryResult, Queued};
use quorate_testkit::assert_contains;
use rstest::rstest;
use tokio::time::sleep;

use crate::support::*;

const COMMIT_TIME: Duration = Duration::from_millis(10);

#[derive(Default)]
struct MemoryProvider {
    index: Mutex<KnownSpends>,
    /// For each of the first commits, which fail, whether the failure is transient.
    failures: Vec<bool>,
    /// The number of inbox messages in each commit so far.
    commits: Mutex<Vec<usize>>,
}

type CommitResult = Result<(Vec<NotaryResult>, Vec<Queued>), UniquenessError>;

impl UniquenessProvider for MemoryProvider {
    fn commit(&self, batch: Batch) -> Pin<Box<dyn Future<Output = CommitResult> + Send + '_>> {
        Box::pin(async move {
            sleep(COMMIT_TIME).await;
            let mut commits = self.commits.lock().unwrap();
            commits.push(batch.consumed.len());
            if let Some(&transient) = self.failures.get(commits.len() - 1) {
                return Err(UniquenessError { source: CommitError::Closed, transient });
            }
            let mut index = self.index.lock().unwrap();
            let decide = |it: &NotaryEntry| {
                let result = index.decide(it.tx, &it.inputs, &it.references, it.within_time_window);
                if result == NotaryResult::Committed {
                    index.record(it.tx, &it.inputs);
                }
                result
            };
            Ok((batch.entries.iter().map(decide).collect(), Vec::new()))
        })
    }
}

struct Notary {
    handle: NotaryHandle,
    provider: Arc<MemoryProvider>,
    conflicts: RecentConflicts,
    metrics: Metrics,
    _tasks: Tasks,
}

fn owner() -> Owner {
    Owner { instance: "a".into(), generation: 1 }
}

impl Notary {
    /// Starts a notary that allows each member 100 states per second.
    fn start(key: impl Into<SigningKey>, failures: Vec<bool>) -> Self {
        let provider = Arc::new(MemoryProvider { failures, ..MemoryProvider::default() });
        let metrics = Metrics::new();
        let (service, handle) = Service::new(
            Identity { party: notary(), key: key.into(), owner: owner() },
            Options { member_states_per_second: 100, ..Options::default() },
            provider.clone(),
            Arc::new(|_: &X500Name| None),
            Clock::manual(NOON).0,
            NotaryMetrics::new(&metrics),
        );
        let conflicts = service.conflicts();
        let tasks = Tasks::new("notary");
        service.start(&tasks, Arc::new(|_| {}));
        Self { handle, provider, conflicts, metrics, _tasks: tasks }
    }

    /// Returns `None` if the service stops.
    async fn notarise(&self, wire: &WireTransaction) -> Option<NotarisationResponse> {
        self.handle.notarise(party("PartyA"), full_request(wire)).await
    }

    fn commits(&self) -> Vec<usize> {
        self.provider.commits.lock().unwrap().clone()
    }

    #[track_caller]
    fn assert_metric(&self, name: &str, value: usize) {
        assert_contains(&self.metrics.render(), &format!("quorate_notary_{name} {value}\n"));
    }
}

#[rstest]
#[case::last_retry_succeeds(vec![true; 40], 41, true)]
#[case::last_retry_fails(vec![true; 41], 41, false)]
#[case::permanent_failure(vec![false], 1, false)]
#[tokio::test(start_paused = true)]
async fn service_stops_unless_a_retry_succeeds(
    #[case] failures: Vec<bool>,
    #[case] attempts: usize,
    #[case] responds: bool,
) {
    let notary = Notary::start(key("Notary"), failures);
    assert_eq!(notary.notarise(&spend(&["a"]).build()).await.is_some(), responds);
    assert_eq!(notary.commits().len(), attempts);
}

/// An HSM whose first signature fails.
#[derive(Debug)]
struct FailingHsm {
    has_failed: AtomicBool,
    transient: bool,
}

impl RemoteSigner for FailingHsm {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, RemoteError> {
        match self.has_failed.swap(true, Ordering::Relaxed) {
            true => Ok(key("Notary").sign(message).as_bytes().to_vec()),
            false => Err(RemoteError { reason: "no session".into(), transient: self.transient }),
        }
    }
}

#[rstest]
#[tokio::test(start_paused = true)]
async fn nothing_is_committed_while_the_hsm_fails(#[values(true, false)] transient: bool) {
    let hsm = Arc::new(FailingHsm { has_failed: AtomicBool::new(false), transient });
    let notary = Notary::start(SigningKey::remote(notary().owning_key, hsm), Vec::new());
    assert_eq!(notary.notarise(&spend(&["a"]).build()).await.is_some(), transient);
    assert_eq!(notary.commits().len(), usize::from(transient));
}

#[tokio::test(start_paused = true)]
async fn latest_twenty_double_spends_are_listed_without_cancellations() {
    let notary = Notary::start(key("Notary"), Vec::new());
    notary.notarise(&spend(&["a", "b", "c"]).build()).await.unwrap();
    let rivals = Vec::from_iter((0..21).map(|_| spend(&["a", "b", "c", "unspent"]).build()));
    for rival in &rivals {
        notary.notarise(rival).await.unwrap();
    }
    let cancelled = spend(&["d"]).build();
    notary.handle.notarise(party("PartyA"), cancellation(&cancelled, "PartyA")).await.unwrap();
    assert_eq!(rejection(notary.notarise(&cancelled).await.unwrap()), NotaryError::Cancelled);

    let listed = notary.conflicts.list();
    assert!(listed.iter().map(|it| it.tx).eq(rivals[1..].iter().rev().map(WireTransaction::id)));
    let newest = &listed[0];
    assert_eq!((newest.at, &newest.requester), (at(NOON), &party("PartyA").name));
    assert_eq!(Some(newest.state), ["a", "b", "c"].map(state).into_iter().min());
    assert_eq!(newest.state_count, 3);
    notary.assert_metric("conflicts_total", 21);
    notary.assert_metric("refusals_total", 1);
}

#[tokio::test(start_paused = true)]
async fn member_is_charged_for_the_size_of_a_valid_transaction_only() {
    let notary = Notary::start(key("Notary"), Vec::new());
    let inputs = (0..100).map(|number| state(&number.to_string())).collect();
    let wire = TxSpec { inputs, ..spend(&[]) }.build();
    let kib = SignedTransaction::unsigned(wire.clone()).encoded_len() / 1_024;
    let charged = format!("member_states_total{{member=\"{}\"}}", party("PartyA").name);
    notary.handle.refuse(party("PartyA"), full_request(&wire), "invalid".into()).await.unwrap();
    notary.assert_metric(&charged, 100);
    assert_signs(notary.notarise(&wire).await.unwrap(), &wire);
    notary.assert_metric(&charged, 200 + kib);
}

#[tokio::test(start_paused = true)]
async fn stored_bytes_count_against_the_rate() {
    let notary = Notary::start(key("Notary"), Vec::new());
    let charge = |bytes| notary.handle.charge_bytes(&party("PartyA").name, bytes);
    // This takes 30 seconds at the member's rate, of which a burst covers 10.
    assert_eq!(charge(3_000 * 1_024), None);
    let overloaded = NotaryError::Overloaded { retry_after_millis: 20_000 };
    assert_eq!(charge(1_024).map(rejection), Some(overloaded));
    sleep(Duration::from_secs(20)).await;
    assert_eq!(charge(1_024), None);
}

#[tokio::test(start_paused = true)]
async fn declined_requests_share_commits_and_are_not_measured_as_batches() {
    let service = Notary::start(key("Notary"), Vec::new());
    service.notarise(&spend(&["a"]).build()).await.unwrap();
    let peer = party("PartyA").name;
    assert_eq!(service.handle.charge_bytes(&peer, 1 << 30), None);
    let session = (SessionId::from_bytes([0; 16]), true);
    let body = SessionMessage::Data { payload: Vec::new(), last: true };
    let envelope = Envelope::new(peer.clone(), notary().name, session, 0, owner(), body);
    let stream = StreamId { peer, partition: envelope.partition() };
    for sequence in 0..=1_001 {
        service.handle.submit(InboxId { stream: stream.clone(), sequence }, envelope.clone()).await;
        if sequence == 0 {
            // The other requests arrive during the commit of this one.
            sleep(COMMIT_TIME / 2).await;
        }
    }
    service.handle.flush().await;
    assert_eq!(service.commits()[1..], [1, 1_000, 1]);
    service.assert_metric("processed_batch_size_count", 1);
    service.assert_metric("commit_seconds_count", 1);
}
