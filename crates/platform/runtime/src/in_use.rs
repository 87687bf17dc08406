//! Waits at startup for a port, socket or file lock that another process holds.
//!
//! `kill -9` returns before its target has exited. The target keeps its sockets and locks until its
//! last thread has left the kernel, and then releases them one by one. A server that is restarted
//! immediately must therefore retry each of them. Only a holder that outlasts [`TIMEOUT`] is a
//! second server, which is an error.

use std::error::Error;
use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::tasks::error_chain;

/// How long a starting server waits for a killed process to exit and release its ports and locks.
/// Exiting usually takes milliseconds, but first completes any `fsync` in progress.
pub const TIMEOUT: Duration = Duration::from_secs(5);

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats `attempt` while it fails with an error for which `is_in_use` is true. Cancellation-safe
/// if `attempt` is.
///
/// # Errors
/// Returns any other error immediately, or the last error after [`TIMEOUT`].
pub async fn retry<T, E: Error, F: Future<Output = Result<T, E>>>(
    is_in_use: impl Fn(&E) -> bool,
    mut attempt: impl FnMut() -> F,
) -> Result<T, E> {
    let deadline = Instant::now() + TIMEOUT;
    let mut logged = String::new();
    loop {
        // Checked before the attempt, so that a process that was itself delayed past the deadline
        // tries once more.
        let is_last = Instant::now() >= deadline;
        match attempt().await {
            Err(error) if is_in_use(&error) && !is_last => {
                let error = error_chain(&error);
                if error != logged {
                    tracing::warn!(
                        "waiting up to {TIMEOUT:?} for another process to exit: {error}"
                    );
                    logged = error;
                }
            }
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Calls [`retry`] to bind a port, repeating `bind` while its error is caused by
/// [`io::ErrorKind::AddrInUse`].
///
/// # Errors
/// Returns any other error immediately, or the last error after [`TIMEOUT`].
pub async fn retry_bind<T, E: Error + 'static, F: Future<Output = Result<T, E>>>(
    bind: impl FnMut() -> F,
) -> Result<T, E> {
    retry(|error: &E| is_address_in_use(error), bind).await
}

fn is_address_in_use(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |&error| error.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;
    use crate::listener::BindError;

    /// Retries a bind that fails with `kind` for `duration`. Returns whether it succeeded, and when
    /// it returned.
    async fn bind_failing(kind: io::ErrorKind, duration: Duration) -> (bool, Duration) {
        let start = Instant::now();
        let result = retry_bind(|| {
            let error = BindError {
                endpoint: "endpoint",
                address: "address".to_owned(),
                source: kind.into(),
            };
            ready((start.elapsed() >= duration).then_some(()).ok_or(error))
        });
        (result.await.is_ok(), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn only_address_in_use_is_retried_until_timeout() {
        use io::ErrorKind::{AddrInUse, PermissionDenied};
        let second = Duration::from_secs(1);
        assert_eq!(bind_failing(AddrInUse, second).await, (true, second));
        assert_eq!(bind_failing(AddrInUse, TIMEOUT * 2).await, (false, TIMEOUT));
        let denied = bind_failing(PermissionDenied, second).await;
        assert_eq!(denied, (false, Duration::ZERO));
    }
}
