//! What a notary needs in order to share its database with other instances of its node.

use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Waker};

use quorate_identity::{RemoteError, RemoteSigner, SigningKey};
use quorate_notary::Options;
use quorate_storage::Engine;
use quorate_testkit::poll::until;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn flush_waits_for_queued_and_declined_requests() {
    let db = database(Engine::Sqlite).await;
    let options = Options { queue_size: 2, batch_size: 1, ..Options::default() };
    let service = TestNotary::open(&db, options).await;
    service.gate.close();
    for number in 0..6 {
        let wire = spend(&[&number.to_string()]).build();
        service.submit_tx(&wire).await;
    }
    let handle = service.handle.clone();
    let mut flush = Box::pin(handle.flush());
    let mut context = Context::from_waker(Waker::noop());
    assert!(flush.as_mut().poll(&mut context).is_pending());
    service.gate.open();
    flush.await;
    assert_eq!(service.inbox().await, []);
    service.close().await;
}

/// An HSM that answers each signing request only when the test allows it.
#[derive(Debug)]
struct SlowHsm(Mutex<mpsc::Receiver<()>>);

impl RemoteSigner for SlowHsm {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, RemoteError> {
        // Once the sender is dropped, every request is allowed.
        let _ = self.0.lock().unwrap().recv();
        Ok(key("Notary").sign(message).as_bytes().to_vec())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_hsm_does_not_block_other_commits() {
    let db = database(Engine::Sqlite).await;
    let (allow, allowed) = mpsc::channel();
    let hsm = SigningKey::remote(notary().owning_key, Arc::new(SlowHsm(allowed.into())));
    let service = TestNotary::open_with_key(&db, Options::default(), hsm).await;
    // The probe of the key succeeds, and the signature of the batch hangs.
    allow.send(()).unwrap();
    let wire = spend(&["a"]).build();
    let session = service.submit_tx(&wire).await;
    until("the decision is durable", async || {
        let notarised = service.store.notarised(&[wire.id()]).await;
        !notarised.unwrap().is_empty()
    })
    .await;
    service.receive(&party("PartyB").name, None).await;
    assert_eq!(service.inbox().await.len(), 2, "the request is not lost");
    drop(allow);
    assert_signs(service.wait_for_response(session).await, &wire);
    assert_eq!(service.inbox().await.len(), 1);
    service.close().await;
}
