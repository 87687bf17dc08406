//! The control socket and its client, without a node.

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use quorate_node_api::ControlSocket;
use quorate_rpc::control::{CONTROL_SOCKET, ControlClient};
use serde_json::json;
use tokio::net::UnixListener;

/// A connection needs no credentials, and stays open when the socket's mode changes.
#[tokio::test]
async fn socket_is_private_before_it_accepts_a_connection() {
    let directory = tempfile::tempdir().unwrap();
    for round in 0..300 {
        let path = directory.path().join(round.to_string());
        let target = path.clone();
        let (started, has_started) = std::sync::mpsc::channel();
        let intruder = std::thread::spawn(move || {
            started.send(()).unwrap();
            while UnixStream::connect(&target).is_err() {
                std::thread::yield_now();
            }
            std::fs::metadata(&target).unwrap().permissions().mode() & 0o777
        });
        has_started.recv().unwrap();
        let _socket = ControlSocket::bind(path).unwrap();
        assert_eq!(intruder.join().unwrap(), 0o600);
    }
}

#[tokio::test]
async fn handover_reports_that_the_instance_is_active_again() {
    let report = async |State(generation): State<Arc<AtomicU64>>| {
        let generation = generation.load(Ordering::SeqCst);
        Json(json!({ "role": "active", "report": { "instance": "a:/", "generation": generation } }))
    };
    let hand_over = async |State(generation): State<Arc<AtomicU64>>| {
        generation.fetch_add(1, Ordering::SeqCst);
    };
    let instance = Router::new().fallback(get(report).post(hand_over)).with_state(Arc::default());
    let directory = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(directory.path().join(CONTROL_SOCKET)).unwrap();
    let client = ControlClient::new(directory.path());
    let outcome = tokio::select! {
        outcome = client.hand_over() => outcome.unwrap(),
        stopped = axum::serve(listener, instance) => panic!("{stopped:?}"),
    };
    assert_eq!(outcome, "this instance has released the lease and acquired it again");
}
