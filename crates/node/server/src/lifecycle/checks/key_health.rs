//! Detects that the active instance can no longer use its keys, because a certificate has expired
//! or fails the CRL check, or an HSM does not sign.

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{NodeKeys, SigningKey, UnixTime};
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_runtime::{Clock, Tasks};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::error::NodeError;

/// The delay between two test signatures, and the timeout of one. Their sum keeps the time to
/// detect an outage below ten seconds.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The message of a test signature, which no other use of the keys shares.
const PROBE_MESSAGE: &[u8] = b"Quorate HSM health check v1\0";

/// Shows whether the node's keys are usable.
pub(crate) struct KeyHealth {
    keys: watch::Receiver<Arc<NodeKeys>>,
    clock: Clock,
    /// Why the last test signature failed.
    hsm_failure: watch::Receiver<Option<String>>,
}

impl KeyHealth {
    /// Spawns a task that tests the HSMs, if any key is in one.
    pub(crate) fn start(
        live: watch::Receiver<Arc<NodeKeys>>,
        clock: &Clock,
        tasks: &Tasks,
    ) -> Self {
        let keys = Arc::clone(&live.borrow());
        // The TLS key may be in another HSM than the identity keys.
        let keys_to_test = [keys.legal_identity().key(), keys.tls().key()].into_iter();
        let remote: Arc<[_]> = keys_to_test.filter(|it| it.is_remote()).cloned().collect();
        let (failure, hsm_failure) = watch::channel(None);
        if !remote.is_empty() {
            let shutdown = tasks.shutdown().clone();
            tasks.spawn_essential("HSM probe", async move {
                while let Some(reason) = shutdown.run(probe(Arc::clone(&remote))).await {
                    failure.send_replace(reason);
                }
            });
        }
        Self { keys: live, clock: clock.clone(), hsm_failure }
    }

    /// Returns the reason why the keys are unusable now, if there is one.
    pub(crate) fn failure(&self) -> Option<NodeError> {
        let now = UnixTime(self.clock.now_seconds());
        let keys = Arc::clone(&self.keys.borrow());
        let expires_at = keys.expires_at();
        if now > expires_at {
            return Some(NodeError::CertificateExpired(expires_at));
        }
        let hsm_failure = self.hsm_failure.borrow().clone().map(NodeError::CannotSign);
        super::crls::own_failure(&keys, now).or(hsm_failure)
    }
}

/// Waits for one interval, signs with each key, and returns the reason if that fails.
async fn probe(keys: Arc<[SigningKey]>) -> Option<String> {
    sleep(PROBE_INTERVAL).await;
    let sign = move || keys.iter().find_map(|key| key.sign(PROBE_MESSAGE).err());
    match timeout(PROBE_TIMEOUT, blocking("test the HSM", sign)).await {
        Ok(Ok(failure)) => failure.map(|error| error_chain(&error)),
        Ok(Err(panicked)) => Some(panicked.to_string()),
        Err(_) => Some(format!("no response within {PROBE_TIMEOUT:?}")),
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::{CertificateAuthority, SignatureScheme, X500Name};

    use super::*;

    #[tokio::test]
    async fn certificate_that_expires_while_running_is_a_failure() {
        let name = |organisation| X500Name::new(organisation, "London", "GB").unwrap();
        let scheme = SignatureScheme::Ed25519;
        let now = UnixTime(1_800_000_000);
        let ca = CertificateAuthority::generate(&name("Some Network"), scheme, now).unwrap();
        let keys = NodeKeys::generate(&ca, &name("PartyA"), scheme, now).unwrap();
        let (clock, time) = Clock::manual(keys.expires_at().0 * 1_000_000);
        let health = KeyHealth::start(watch::channel(Arc::new(keys)).1, &clock, &Tasks::new(""));
        assert!(health.failure().is_none());
        time.advance(Duration::from_secs(1));
        assert_eq!(health.failure().unwrap().reason().code, "keys");
    }
}
