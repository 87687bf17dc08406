//! Kills an orderer under load at random times. Every acknowledged envelope must be in the chain
//! exactly once.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_blockstore::verify::ChainVerifier;
use quorate_fabric::BlockNumber;
use quorate_fabric::envelope::sign;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{ChannelHeader, HeaderType};
use quorate_orderer_admin::grpc::SeekTarget;
use quorate_testkit::poll::until;
use quorate_testkit::tier;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::orderer::single::seek;
use crate::orderer::support::{GrpcConnection, Node, orderer_admin, random_delays};

const CHANNEL: &str = "fixture1";
const CLIENTS: usize = 4;
/// Maximum number of outstanding requests per client.
const IN_FLIGHT: usize = 20;

/// Time limit for a sole consenter to become leader. Waiting for the election timeout would take at
/// least five seconds.
const ELECTION: Duration = Duration::from_secs(3);

/// The acknowledged envelopes and the number of envelopes sent.
#[derive(Default)]
struct Sent {
    acknowledged: Vec<Bytes>,
    all: u64,
}

/// Returns a transaction that is unique for `number`.
fn transaction(signer: &LocalMsp, number: u64) -> Bytes {
    let header = ChannelHeader {
        r#type: HeaderType::EndorserTransaction.into(),
        channel_id: CHANNEL.to_owned(),
        ..ChannelHeader::default()
    };
    let nonce = number.to_be_bytes().repeat(3);
    let envelope = sign(&header, b"load".to_vec(), &nonce, signer).unwrap();
    envelope.encoded().clone()
}

/// Sends until the orderer is gone.
async fn client(port: u16, signer: Arc<LocalMsp>, sent: Arc<Mutex<Sent>>) {
    let Ok(line) = GrpcConnection::open(port, None).await else {
        return;
    };
    let mut call = line.broadcast().await;
    let next = || {
        let number = {
            let mut sent = sent.lock().unwrap();
            sent.all += 1;
            sent.all
        };
        transaction(&signer, number)
    };
    let mut waiting = std::collections::VecDeque::new();
    loop {
        while waiting.len() < IN_FLIGHT {
            let envelope = next();
            waiting.push_back(envelope.clone());
            call.send(envelope);
        }
        match call.response().await {
            Ok((200, _)) => {
                let acknowledged = waiting.pop_front().unwrap();
                sent.lock().unwrap().acknowledged.push(acknowledged);
            }
            _ => return,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_envelopes_survive_kills_exactly_once() {
    let signer = Arc::new(orderer_admin());
    let sent = Arc::new(Mutex::new(Sent::default()));

    let node = Node::on_free_ports(0).with("QUORATE_ACK", "committed");
    let mut orderer = node.start().await;
    orderer.join_recorded("fixture1").await;
    orderer.wait_until_leader(CHANNEL).await;
    let mut waits = Vec::new();
    for delay in random_delays(tier::scale(2, 4), tier::scale(200, 400)) {
        let before = sent.lock().unwrap().acknowledged.len();
        let mut clients = JoinSet::new();
        for _ in 0..CLIENTS {
            clients.spawn(client(orderer.ports.general, signer.clone(), sent.clone()));
        }
        until("something is acknowledged", async || {
            sent.lock().unwrap().acknowledged.len() > before
        })
        .await;
        sleep(delay).await;
        orderer.kill();
        while clients.join_next().await.is_some() {}
        orderer.run().await;
        let began = Instant::now();
        orderer.wait_until_leader(CHANNEL).await;
        waits.push(began.elapsed());
    }
    // A sole consenter need not wait for an election timeout. One fast restart suffices, because
    // the host may be busy.
    assert!(waits.iter().any(|wait| *wait < ELECTION), "{waits:?}");

    // A final envelope flushes all earlier ones.
    let line = orderer.connect().await;
    let response = line.submit(transaction(&signer, u64::MAX)).await;
    assert_eq!(response, (200, String::new()));
    let height = orderer.height_in(CHANNEL).await;
    let mut call = line.deliver().await;
    let newest = SeekTarget::Number(BlockNumber(height - 1));
    call.send(seek(CHANNEL, SeekTarget::Oldest, newest, 0));
    let mut blocks = Vec::new();
    for _ in 0..height {
        blocks.push(call.block().await.block());
    }
    ChainVerifier::new(CHANNEL, None, None).verify(&blocks).unwrap();

    let mut found: HashMap<Bytes, usize> = HashMap::new();
    let envelopes = blocks.into_iter().map(|block| block.data.unwrap().data);
    for envelope in envelopes.flatten() {
        *found.entry(envelope).or_default() += 1;
    }
    let sent = sent.lock().unwrap();
    assert!(found.values().all(|times| *times == 1), "an envelope is in the chain twice");
    let lost = sent.acknowledged.iter().filter(|envelope| !found.contains_key(*envelope)).count();
    let total = sent.acknowledged.len();
    assert_eq!(lost, 0, "of {total} acknowledged envelopes");
}
