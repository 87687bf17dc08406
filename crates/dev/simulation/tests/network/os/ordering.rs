//! The ordering channel of a notary cluster. It loses, delays and duplicates records.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use quorate_identity::SecureHash;
use quorate_notary::cluster::{Log, LogBlock, LogError, LogPosition};
use tokio::sync::watch;
use tokio::time::sleep;

use super::network::Network;
use super::process::Machine;
use crate::random;

/// The probability of each kind of fault for one record, in thousandths.
const FAULT_RATE: u64 = 50;

pub(crate) struct Channel {
    pub(crate) machine: Arc<Machine>,
    network: Arc<Network>,
    /// The records of each block.
    blocks: watch::Sender<Vec<Vec<Vec<u8>>>>,
    pub(crate) is_faulty: AtomicBool,
}

impl Channel {
    pub(crate) fn new(network: Arc<Network>) -> Arc<Self> {
        let machine = Machine::new("orderers".to_owned());
        let blocks = watch::Sender::new(vec![Vec::new()]);
        Arc::new(Self { machine, network, blocks, is_faulty: false.into() })
    }

    pub(crate) fn connect(self: &Arc<Self>, machine: Arc<Machine>) -> Arc<dyn Log> {
        Arc::new(Client { channel: self.clone(), machine, known_height: Arc::default() })
    }

    fn has_fault(&self) -> bool {
        self.is_faulty.load(Ordering::Relaxed) && random::chance(FAULT_RATE)
    }

    fn order_later(self: &Arc<Self>, record: Vec<u8>) {
        let delay = random::millis(1..=if self.has_fault() { 3_000 } else { 5 });
        let channel = self.clone();
        tokio::spawn(async move {
            sleep(delay).await;
            channel.blocks.send_modify(|blocks| blocks.push(vec![record]));
        });
    }
}

#[derive(Clone)]
struct Client {
    channel: Arc<Channel>,
    machine: Arc<Machine>,
    known_height: Arc<AtomicU64>,
}

impl Client {
    async fn block(&self, number: u64) -> LogBlock {
        let channel = &self.channel;
        let mut blocks = channel.blocks.subscribe();
        loop {
            channel.network.opened(&channel.machine, &self.machine).await;
            let records = {
                let blocks = blocks.borrow_and_update();
                self.known_height.store(blocks.len() as u64, Ordering::Relaxed);
                blocks.get(number as usize).cloned()
            };
            if let Some(records) = records {
                let hash = *SecureHash::sha256(&number.to_le_bytes()).as_bytes();
                let configuration = Arc::from(&b"configuration"[..]);
                let position = LogPosition { block: number, hash, configuration };
                return LogBlock { position, records };
            }
            let _ = blocks.changed().await;
        }
    }
}

impl Log for Client {
    fn append(&self, record: Vec<u8>, _: bool) -> BoxFuture<'static, Result<(), LogError>> {
        let Self { channel, machine, .. } = self.clone();
        Box::pin(async move {
            channel.network.opened(&machine, &channel.machine).await;
            let copies = [!channel.has_fault(), channel.has_fault()];
            for _ in copies.into_iter().filter(|is_ordered| *is_ordered) {
                channel.order_later(record.clone());
            }
            match channel.has_fault() {
                true => Err(LogError::Unavailable("injected by the simulator".to_owned())),
                false => Ok(()),
            }
        })
    }

    fn follow(&self, after: Option<LogPosition>) -> BoxStream<'static, Result<LogBlock, LogError>> {
        let client = self.clone();
        let numbers = stream::iter(after.map_or(0, |position| position.block + 1)..);
        let read = move |number| {
            let client = client.clone();
            async move { Ok(client.block(number).await) }
        };
        numbers.then(read).boxed()
    }

    fn height(&self) -> u64 {
        self.known_height.load(Ordering::Relaxed)
    }
}
