//! Limits the concurrent requests of flows, so that one peer or endpoint cannot delay all others.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::{Arc, Mutex, Weak};

use quorate_flow::{HTTP_EFFECT_SUFFIX, HostRequest};
use quorate_identity::X500Name;
use quorate_runtime::tasks::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of one peer's verifications that may wait for each CPU, if the node runs modules.
const VERIFICATIONS_PER_CPU: usize = 4;

/// A separate semaphore for each key that is in use.
pub(crate) struct KeyedSemaphore<K> {
    permits: usize,
    by_key: Mutex<BTreeMap<K, Weak<Semaphore>>>,
}

impl<K: Ord + Clone> KeyedSemaphore<K> {
    pub(crate) fn new(permits: usize) -> Self {
        let by_key = Mutex::default();
        Self { permits, by_key }
    }

    /// Waits for a permit of `key`. Cancellation-safe.
    pub(crate) async fn acquire(&self, key: &K) -> OwnedSemaphorePermit {
        let permit = self.semaphore(key).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    fn semaphore(&self, key: &K) -> Arc<Semaphore> {
        let mut by_key = lock(&self.by_key);
        by_key.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            by_key.retain(|_, it| it.strong_count() > 0);
            let semaphore = Arc::new(Semaphore::new(self.permits));
            by_key.insert(key.clone(), Arc::downgrade(&semaphore));
            semaphore
        })
    }
}

/// The permits of one category of flows.
pub(crate) struct CategoryPermits {
    requests: Semaphore,
    effects: Semaphore,
    senders: KeyedSemaphore<X500Name>,
    endpoints: KeyedSemaphore<String>,
}

impl CategoryPermits {
    pub(crate) fn new(requests: usize, effects: usize) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self {
            requests: Semaphore::new(requests),
            effects: Semaphore::new(effects),
            senders: KeyedSemaphore::new((VERIFICATIONS_PER_CPU * cpus).min(requests / 2)),
            endpoints: KeyedSemaphore::new(effects / 2),
        }
    }

    /// Waits until `request` may run, and returns its permits. If the node `runs_modules`, a peer
    /// can make each verification take seconds. Cancellation-safe.
    pub(crate) async fn acquire<'a>(
        &'a self,
        request: &HostRequest,
        runs_modules: bool,
    ) -> impl Send + use<'a> {
        let share = match request {
            HostRequest::Verify { sender: Some(sender), .. } if runs_modules => {
                Some(self.senders.acquire(sender).await)
            }
            HostRequest::SideEffect { name, .. } if name.ends_with(HTTP_EFFECT_SUFFIX) => {
                Some(self.endpoints.acquire(name).await)
            }
            _ => None,
        };
        // The semaphores are never closed.
        let permit = match request {
            HostRequest::SideEffect { .. } => self.effects.acquire().await.ok(),
            // A selection may wait for flows that need a permit to finish. The selector has its own
            // limits.
            HostRequest::Select(_) => None,
            // A silent notary must not delay the flows that do not need it.
            HostRequest::Deposit { .. } => None,
            _ => self.requests.acquire().await.ok(),
        };
        (share, permit)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use quorate_flow::SignaturePolicy;
    use quorate_identity::{KeyPair, Party, SecureHash};
    use quorate_ledger::{Command, SignedTransaction, StateRef, TransactionBuilder, TxId};

    use super::*;

    fn verification(sender: &str) -> HostRequest {
        let name = X500Name::new(sender, "London", "GB").unwrap();
        let key = |seed| KeyPair::ed25519_from_seed(&[seed; 32]).public().clone();
        let builder = TransactionBuilder::new(Party::new(name.clone(), key(1)))
            .add_input(StateRef::new(TxId::new(SecureHash::ZERO), 0))
            .add_command(Command::new("test.Exit", [key(2)]));
        HostRequest::Verify {
            transaction: SignedTransaction::unsigned(builder.build([1; 32]).unwrap()),
            dependencies: Vec::new(),
            attachments: Vec::new(),
            recorded: Vec::new(),
            signatures: SignaturePolicy::All,
            sender: Some(name),
        }
    }

    fn http_request(endpoint: &str) -> HostRequest {
        let name = format!("{endpoint}{HTTP_EFFECT_SUFFIX}");
        let arguments = String::new();
        HostRequest::SideEffect { name, arguments }
    }

    #[test]
    fn slow_peer_or_endpoint_leaves_permits_for_others() {
        let permits = CategoryPermits::new(8, 8);
        for request in [verification, http_request] {
            let acquire = |name| permits.acquire(&request(name), true).now_or_never();
            let held = Vec::from_iter(std::iter::from_fn(|| acquire("Slow")));
            assert!(acquire("Other").is_some());
            drop(held);
            assert!(acquire("Slow").is_some());
        }
    }
}
