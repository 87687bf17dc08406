//! Writes incoming requests to files for debugging, as configured by `Debug.BroadcastTraceDir` and
//! `Debug.DeliverTraceDir`.
//!
//! As in Fabric, each envelope is written to a file named `<nanoseconds>_<number>.<service>`, which
//! Fabric's tools can read. Tracing never delays a request. If the disk cannot keep up, traces are
//! dropped and a warning is logged.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::StreamExt as _;
use quorate_fabric::proto::orderer::BroadcastResponse;
use quorate_orderer_admin::grpc::DeliverResponse;
use quorate_runtime::tasks::blocking;
use quorate_runtime::{Clock, Tasks};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tracing::{debug, warn};

use crate::transport::grpc::{Broadcast, Caller, Deliver, Requests, Responses};

const LOG_TARGET: &str = "orderer.common.server";

/// The maximum number of request envelopes that wait to be written to debug trace files.
const MAX_QUEUED: usize = 256;

/// The maximum total size of the envelopes that wait to be written to debug trace files, in bytes.
/// A larger envelope is traced only if the queue is empty.
const MAX_QUEUED_BYTES: u32 = 16 << 20;

const FILE_MODE: u32 = 0o660;

/// A warning is logged for the first request that is not traced because the disk is too slow, and
/// then once per this many such requests.
const DROP_WARNING_INTERVAL: u64 = 1000;

/// Wraps a Broadcast service so that its requests are written to `dir`. Returns the service
/// unchanged if `dir` is `None`.
pub(crate) fn broadcast(
    service: Arc<dyn Broadcast>,
    dir: Option<&Path>,
    clock: &Clock,
    tasks: &Tasks,
) -> Arc<dyn Broadcast> {
    let Some(dir) = dir else { return service };
    let tracer = Tracer::start(dir, "Broadcast", clock, tasks);
    Arc::new(Traced { tracer, service })
}

/// Wraps a Deliver service so that its requests are written to `dir`. Returns the service unchanged
/// if `dir` is `None`.
pub(crate) fn deliver(
    service: Arc<dyn Deliver>,
    dir: Option<&Path>,
    clock: &Clock,
    tasks: &Tasks,
) -> Arc<dyn Deliver> {
    let Some(dir) = dir else { return service };
    let tracer = Tracer::start(dir, "Deliver", clock, tasks);
    Arc::new(Traced { tracer, service })
}

struct Traced<S: ?Sized> {
    tracer: Arc<Tracer>,
    service: Arc<S>,
}

impl Broadcast for Traced<dyn Broadcast> {
    fn broadcast(&self, caller: Caller, requests: Requests) -> Responses<BroadcastResponse> {
        self.service.broadcast(caller, self.tracer.trace_requests(requests))
    }
}

impl Deliver for Traced<dyn Deliver> {
    fn deliver(&self, caller: Caller, requests: Requests) -> Responses<DeliverResponse> {
        self.service.deliver(caller, self.tracer.trace_requests(requests))
    }
}

struct Tracer {
    dir: PathBuf,
    service: &'static str,
    clock: Clock,
    sequence: AtomicU64,
    dropped: AtomicU64,
    byte_budget: Arc<Semaphore>,
    queue: mpsc::Sender<QueuedTrace>,
}

struct QueuedTrace {
    path: PathBuf,
    envelope: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl Tracer {
    fn start(dir: &Path, service: &'static str, clock: &Clock, tasks: &Tasks) -> Arc<Self> {
        let (queue, receiver) = mpsc::channel(MAX_QUEUED);
        let shutdown = tasks.shutdown().clone();
        tasks.spawn(format!("{service} trace writer"), async move {
            shutdown.run(write_traces(receiver)).await;
        });
        Arc::new(Self {
            dir: dir.to_owned(),
            service,
            clock: clock.clone(),
            sequence: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            byte_budget: Arc::new(Semaphore::new(MAX_QUEUED_BYTES as usize)),
            queue,
        })
    }

    fn trace_requests(self: &Arc<Self>, requests: Requests) -> Requests {
        let tracer = self.clone();
        requests
            .inspect(move |request| {
                if let Ok(envelope) = request {
                    tracer.enqueue(envelope.encoded());
                }
            })
            .boxed()
    }

    fn enqueue(&self, envelope: &Bytes) {
        // The sequence number distinguishes requests that arrive in the same microsecond.
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let nanoseconds = i128::from(self.clock.now_micros()) * 1000;
        let name = format!("{nanoseconds}_{sequence:#x}.{}", self.service);
        let bytes = u32::try_from(envelope.len()).unwrap_or(u32::MAX);
        let budget = self.byte_budget.clone();
        let permit = budget.try_acquire_many_owned(bytes.min(MAX_QUEUED_BYTES));
        let queued = permit.is_ok_and(|permit| {
            let entry = QueuedTrace {
                path: self.dir.join(name),
                envelope: envelope.clone(),
                _permit: permit,
            };
            self.queue.try_send(entry).is_ok()
        });
        if !queued {
            let dropped = self.dropped.fetch_add(1, Ordering::Relaxed);
            if dropped.is_multiple_of(DROP_WARNING_INTERVAL) {
                warn!(target: LOG_TARGET,
                    "{} {} request(s) were not traced because they arrived faster than they could \
                     be written to {}",
                    dropped + 1, self.service, self.dir.display());
            }
        }
    }
}

async fn write_traces(mut receiver: mpsc::Receiver<QueuedTrace>) {
    let mut failing = false;
    while let Some(entry) = receiver.recv().await {
        let path = entry.path.clone();
        let written = blocking("writing a request trace", move || {
            write_trace_file(&entry.path, &entry.envelope)
        })
        .await;
        match written {
            Ok(Ok(())) => {
                failing = false;
                debug!(target: LOG_TARGET, "Wrote a request trace to {}", path.display());
            }
            Ok(Err(error)) if !failing => {
                failing = true;
                warn!(target: LOG_TARGET,
                    "Error writing trace msg for {}: {error}; check that the directory exists and \
                     is writable", path.display());
            }
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

fn write_trace_file(path: &Path, envelope: &[u8]) -> io::Result<()> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(FILE_MODE)
        .open(path)?
        .write_all(envelope)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use std::time::Duration;

    use futures::stream;
    use quorate_fabric::envelope::RawEnvelope;

    use super::*;

    /// A Broadcast handler that consumes all requests and sends no responses.
    struct DiscardingBroadcast;

    impl Broadcast for DiscardingBroadcast {
        fn broadcast(&self, _: Caller, requests: Requests) -> Responses<BroadcastResponse> {
            requests.filter_map(|_| std::future::ready(None)).boxed()
        }
    }

    fn caller() -> Caller {
        Caller { address: "127.0.0.1:1".parse().unwrap(), certificate: None }
    }

    #[tokio::test]
    async fn each_request_is_written_to_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new("test");
        let (clock, _) = Clock::manual(7);
        let handler = Arc::new(DiscardingBroadcast);
        let service = broadcast(handler, Some(dir.path()), &clock, &tasks);
        let envelopes = [b"one", b"two"].map(|payload| RawEnvelope::new(payload, b"signature"));
        let requests = stream::iter(envelopes.clone().map(Ok)).boxed();
        assert_eq!(service.broadcast(caller(), requests).count().await, 0);
        let traced = || {
            let mut files: Vec<_> =
                std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path()).collect();
            files.sort();
            files
                .iter()
                .map(|path| {
                    let name = path.file_name().unwrap().to_str().unwrap();
                    (name.to_owned(), std::fs::read(path).unwrap())
                })
                .collect::<Vec<_>>()
        };
        let expected = [("7000_0x0.Broadcast", 0), ("7000_0x1.Broadcast", 1)].map(
            |(name, index): (&str, usize)| (name.to_owned(), envelopes[index].encoded().to_vec()),
        );
        let all_written = async {
            while traced() != expected {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), all_written)
            .await
            .unwrap_or_else(|_| panic!("expected two trace files, found {:?}", traced()));
    }

    #[tokio::test]
    async fn missing_trace_dir_does_not_block_requests() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new("test");
        let missing = dir.path().join("missing");
        let handler = Arc::new(DiscardingBroadcast);
        let service = broadcast(handler, Some(&missing), &Clock::system(), &tasks);
        let request = RawEnvelope::new(b"payload", b"signature");
        let requests =
            stream::repeat_with(move || Ok(request.clone())).take(10 * MAX_QUEUED).boxed();
        assert_eq!(service.broadcast(caller(), requests).count().await, 0);
        assert!(!missing.exists());
    }
}
