//! A thread pool for PKCS#11 calls, which lets callers time out.
//!
//! A library call cannot be interrupted. If it hangs, its thread stays blocked, the caller gets
//! [`HsmError::TimedOut`], and the other threads keep working. Dropping the [`WorkerPool`] joins
//! the threads, because libraries run cleanup code at thread exit and crash if the process exits at
//! the same time. The join has a short timeout, so that an unreachable HSM cannot prevent a node
//! from stopping.

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::library::Pkcs11Library;
use crate::token::TokenSession;
use crate::{HsmError, Options};

/// The maximum number of requests waiting for a worker thread. Further requests are rejected.
const MAX_QUEUED_REQUESTS: usize = 1_024;

/// The total time allowed for the worker threads to exit. Threads that are still blocked are
/// detached.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The poll interval while waiting for a worker thread to exit.
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A queued HSM request. It does nothing if its deadline has already passed.
type Job = Box<dyn FnOnce(&WorkerContext) + Send>;

/// The state shared by the worker threads that make PKCS#11 calls for one HSM token.
struct WorkerContext {
    config: Options,
    library: Arc<Pkcs11Library>,
    pin_rejected: AtomicBool,
}

/// The worker threads that make PKCS#11 calls for one token.
pub(crate) struct WorkerPool {
    /// The queue of HSM requests for the worker threads. Setting it to `None` makes the threads
    /// exit.
    jobs: Option<SyncSender<Job>>,
    threads: Vec<JoinHandle<()>>,
    timeout: Duration,
}

impl fmt::Debug for WorkerPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerPool").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

impl WorkerPool {
    /// Starts one HSM worker thread for each configured PKCS#11 session.
    pub(crate) fn start(options: &Options) -> Result<Self, HsmError> {
        let context = Arc::new(WorkerContext {
            library: Pkcs11Library::for_path(&options.library),
            config: options.clone(),
            pin_rejected: AtomicBool::new(false),
        });
        let (jobs, job_receiver) = sync_channel::<Job>(MAX_QUEUED_REQUESTS);
        let job_receiver = Arc::new(Mutex::new(job_receiver));
        let mut pool = Self { jobs: Some(jobs), threads: Vec::new(), timeout: options.timeout };
        for number in 0..options.sessions.max(1) {
            let context = Arc::clone(&context);
            let job_receiver = Arc::clone(&job_receiver);
            let thread = thread::Builder::new()
                .name(format!("hsm {number}"))
                .spawn(move || run_worker(&context, &job_receiver))
                .map_err(|error| HsmError::Unavailable {
                    reason: format!("cannot start a worker thread: {error}"),
                })?;
            pool.threads.push(thread);
        }
        Ok(pool)
    }

    /// Runs `work` on a worker thread and waits for the result, up to the configured timeout. If
    /// the session is broken, `idempotent` work is retried in another session.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        idempotent: bool,
        work: impl Fn(&mut TokenSession) -> Result<T, HsmError> + Send + 'static,
    ) -> Result<T, HsmError> {
        let deadline = Instant::now() + self.timeout;
        let (result_sender, result_receiver) = sync_channel(1);
        let job: Job = Box::new(move |context| {
            if Instant::now() >= deadline {
                return;
            }
            let result = context.library.with_session(
                &context.config,
                &context.pin_rejected,
                deadline,
                idempotent,
                &work,
            );
            // The caller may already have timed out.
            let _ = result_sender.send(result);
        });
        let stopped_error =
            || HsmError::Unavailable { reason: "the HSM worker threads have stopped".to_owned() };
        let jobs = self.jobs.as_ref().ok_or_else(stopped_error)?;
        jobs.try_send(job).map_err(|error| match error {
            TrySendError::Full(_) => HsmError::Busy { limit: MAX_QUEUED_REQUESTS },
            TrySendError::Disconnected(_) => stopped_error(),
        })?;
        let remaining = deadline.saturating_duration_since(Instant::now());
        let result = result_receiver.recv_timeout(remaining);
        result.map_err(|_| HsmError::TimedOut { after: self.timeout })?
    }
}

impl Drop for WorkerPool {
    fn drop(&mut self) {
        self.jobs = None;
        let deadline = Instant::now() + JOIN_TIMEOUT;
        for thread in self.threads.drain(..) {
            while !thread.is_finished() && Instant::now() < deadline {
                thread::sleep(JOIN_POLL_INTERVAL);
            }
            if thread.is_finished() {
                // Ignore a panic, because the affected request has already failed.
                let _ = thread.join();
            }
        }
    }
}

fn run_worker(context: &WorkerContext, job_receiver: &Mutex<Receiver<Job>>) {
    loop {
        let next = quorate_runtime::tasks::lock(job_receiver).recv();
        match next {
            Ok(job) => job(context),
            Err(_) => return,
        }
    }
}
