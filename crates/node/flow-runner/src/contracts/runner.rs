//! Chooses the thread on which contracts run.

use std::num::NonZero;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_flow::HostError;
use quorate_runtime::tasks::{blocking, lock};
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The average verification time above which contracts run on blocking threads.
const SLOW_VERIFICATION: Duration = Duration::from_millis(1);
/// The weight of the previous average against one new verification time. It is high, so that a
/// briefly preempted thread does not make fast contracts count as slow.
const HISTORY_WEIGHT: u32 = 15;

/// Runs contracts inline while they are fast, and otherwise on blocking threads.
///
/// Slow contracts on the async executor would delay the writer, and with it the commits of
/// all other flows.
pub(super) struct ContractRunner {
    /// The exponential moving average of the time that a verification takes.
    average: Mutex<Duration>,
    /// One permit per CPU, so that the executor's threads still get CPU time promptly.
    threads: Arc<Semaphore>,
}

impl ContractRunner {
    pub(super) fn new() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self { average: Mutex::default(), threads: Arc::new(Semaphore::new(cpus)) }
    }

    /// Runs native contracts, on a blocking thread only while they are slow.
    pub(super) async fn run_built_in<T: Send + 'static>(
        &self,
        run: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HostError> {
        let timed = move || {
            let started_at = Instant::now();
            (run(), started_at.elapsed())
        };
        let is_slow = *lock(&self.average) > SLOW_VERIFICATION;
        let (result, elapsed) = match is_slow {
            false => timed(),
            true => self.run_blocking(timed).await?,
        };
        let mut average = lock(&self.average);
        *average = (*average * HISTORY_WEIGHT + elapsed) / (HISTORY_WEIGHT + 1);
        Ok(result)
    }

    /// Runs contracts on a blocking thread. Any call of a module may take seconds.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        run: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HostError> {
        let permit = Arc::clone(&self.threads).acquire_owned().await;
        let ran = blocking("contract verification", move || {
            let _permit = permit;
            run()
        });
        ran.await.map_err(|failure| HostError::Transient(failure.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn slow_contract_moves_to_a_blocking_thread() {
        let runner = ContractRunner::new();
        let executor = thread::current().id();
        let is_inline = move || {
            // One verification of this length raises the average above the limit.
            thread::sleep(SLOW_VERIFICATION * 2 * HISTORY_WEIGHT);
            thread::current().id() == executor
        };
        assert_eq!(runner.run_built_in(is_inline).await, Ok(true));
        assert_eq!(runner.run_built_in(is_inline).await, Ok(false));
    }
}
