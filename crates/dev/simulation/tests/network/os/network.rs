//! TCP between machines, with a load balancer in front of each node.
//!
//! A blocked path holds data back, as TCP's retransmissions do. Faults are drawn per write and never
//! per byte, because the length of a TLS handshake varies between runs.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::simulation::Connections;
use quorate_runtime::tasks::lock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::process::{Machine, Process};
use crate::random;

const BUFFER_BYTES: usize = 256 * 1024;

struct Listener {
    process: Arc<Process>,
    /// The address of its load balancer.
    address: String,
    backlog: mpsc::UnboundedSender<(DuplexStream, SocketAddr)>,
}

impl Listener {
    fn is_open(&self) -> bool {
        self.process.is_alive() && !self.backlog.is_closed()
    }
}

pub(crate) struct Network {
    /// The number of faults that block the data from one machine to another.
    blocked: watch::Sender<BTreeMap<(u32, u32), u32>>,
    max_delay_millis: Mutex<u64>,
    listeners: Mutex<Vec<Listener>>,
    /// Cancelling a token resets a connection.
    connections: Mutex<Vec<CancellationToken>>,
}

impl Network {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            blocked: watch::Sender::default(),
            max_delay_millis: Mutex::new(random::pick(&[0, 1, 3])),
            listeners: Mutex::default(),
            connections: Mutex::default(),
        })
    }

    /// Returns the previous limit.
    pub(crate) fn set_max_delay(&self, millis: u64) -> u64 {
        std::mem::replace(&mut lock(&self.max_delay_millis), millis)
    }

    /// Blocks one direction from now on, for `duration`.
    pub(crate) fn block(self: &Arc<Self>, from: &Machine, to: &Machine, duration: Duration) {
        let path = (from.id, to.id);
        self.blocked.send_modify(|blocked| *blocked.entry(path).or_default() += 1);
        let network = self.clone();
        tokio::spawn(async move {
            sleep(duration).await;
            network.blocked.send_modify(|blocked| *blocked.entry(path).or_default() -= 1);
        });
    }

    pub(crate) fn is_open(&self, from: &Machine, to: &Machine) -> bool {
        self.blocked.borrow().get(&(from.id, to.id)).is_none_or(|faults| *faults == 0)
    }

    /// Waits until data from `from` reaches `to`.
    pub(crate) async fn opened(&self, from: &Machine, to: &Machine) {
        while !self.is_open(from, to) {
            let _ = self.blocked.subscribe().changed().await;
        }
    }

    /// Resets about half of all connections.
    pub(crate) fn reset_connections(&self) {
        lock(&self.connections).retain(|reset| {
            if !reset.is_cancelled() && random::chance(500) {
                reset.cancel();
            }
            !reset.is_cancelled()
        });
    }

    /// Nothing connects to port 0, which a command uses while an instance has the node's port.
    pub(super) fn listen(
        &self,
        process: &Arc<Process>,
        address: &str,
        port: u16,
    ) -> io::Result<Connections> {
        let (backlog, connections) = mpsc::unbounded_channel();
        let address = if port == 0 { String::new() } else { address.to_owned() };
        let mut listeners = lock(&self.listeners);
        listeners.retain(Listener::is_open);
        // Instances that share a machine have ports of their own. A command uses one of theirs.
        let conflicts = |other: &Listener| {
            port != 0
                && other.address == address
                && other.process.machine.id == process.machine.id
                && (other.process.is_command || process.is_command)
        };
        if listeners.iter().any(conflicts) {
            return Err(ErrorKind::AddrInUse.into());
        }
        listeners.push(Listener { process: process.clone(), address, backlog });
        Ok(connections)
    }

    pub(super) async fn connect(
        self: Arc<Self>,
        client: Arc<Process>,
        address: String,
    ) -> io::Result<DuplexStream> {
        sleep(self.delay() + Duration::from_millis(1)).await;
        let (server, backlog) = {
            let listeners = lock(&self.listeners);
            let open = listeners.iter().filter(|it| it.address == address && it.is_open());
            let open = Vec::from_iter(open.map(|it| (it.process.clone(), it.backlog.clone())));
            if open.is_empty() {
                return Err(ErrorKind::ConnectionRefused.into());
            }
            // The kernel of a paused process still accepts connections.
            random::pick(&open)
        };
        self.opened(&client.machine, &server.machine).await;
        self.opened(&server.machine, &client.machine).await;
        let (client_end, client_side) = tokio::io::duplex(BUFFER_BYTES);
        let (server_end, server_side) = tokio::io::duplex(BUFFER_BYTES);
        let from = SocketAddr::from((Ipv4Addr::from_bits(10 << 24 | client.machine.id), 50_000));
        if !server.is_alive() || backlog.send((server_end, from)).is_err() {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        let reset = CancellationToken::new();
        lock(&self.connections).push(reset.clone());
        tokio::spawn(async move {
            let (from_client, to_client) = tokio::io::split(client_side);
            let (from_server, to_server) = tokio::io::split(server_side);
            let upstream = self.carry(&client, from_client, &server, to_server);
            let downstream = self.carry(&server, from_server, &client, to_client);
            reset.run_until_cancelled(futures::future::join(upstream, downstream)).await;
            reset.cancel();
        });
        Ok(client_end)
    }

    fn delay(&self) -> Duration {
        let max_millis = *lock(&self.max_delay_millis);
        random::millis(0..=max_millis)
    }

    /// Carries one direction of a connection. The AMQP library's tasks belong to no process, so
    /// this also keeps their data from leaving or reaching a process that does not run.
    async fn carry(
        &self,
        sender: &Process,
        mut source: ReadHalf<DuplexStream>,
        receiver: &Process,
        mut sink: WriteHalf<DuplexStream>,
    ) {
        let (in_transit, mut arrivals) = mpsc::unbounded_channel();
        let send = async move {
            loop {
                let mut data = Vec::with_capacity(BUFFER_BYTES / 4);
                let Some(Ok(1..)) = sender.while_alive(source.read_buf(&mut data)).await else {
                    return;
                };
                let _ = in_transit.send((Instant::now() + self.delay(), data));
            }
        };
        let deliver = async move {
            while let Some((due, data)) = arrivals.recv().await {
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                self.opened(&sender.machine, &receiver.machine).await;
                if !receiver.resumed().await || sink.write_all(&data).await.is_err() {
                    break;
                }
            }
            self.opened(&sender.machine, &receiver.machine).await;
            let _ = sink.shutdown().await;
        };
        futures::future::join(send, deliver).await;
    }
}
