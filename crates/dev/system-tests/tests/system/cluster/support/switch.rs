//! A TCP proxy between orderers that injects network partitions. It identifies the source orderer
//! of a connection by its process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// The kind of network fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interruption {
    /// Traffic stalls without an error and is delivered when the fault ends.
    Silent,
    /// Connections are cut, and new ones closed at once.
    Cut,
    /// Each connection is throttled to 1 MB/s.
    Slow,
}

/// The isolated orderers and the fault that separates them from the rest.
#[derive(Debug, Clone, Default)]
struct Partition {
    isolated: BTreeSet<usize>,
    kind: Option<Interruption>,
}

impl Partition {
    fn between(&self, from: Option<usize>, to: usize) -> Option<Interruption> {
        let isolated = |of: Option<usize>| of.is_some_and(|of| self.isolated.contains(&of));
        (isolated(from) != isolated(Some(to))).then_some(self.kind)?
    }
}

/// The fault-injecting proxy. Stops accepting connections when dropped.
pub(crate) struct Switch {
    partition: watch::Sender<Partition>,
    processes: Arc<Mutex<BTreeMap<usize, u32>>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Switch {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Switch {
    pub(crate) fn new() -> Self {
        Self { partition: watch::Sender::default(), processes: Arc::default(), tasks: Vec::new() }
    }

    /// Opens a proxy port that forwards to `target`, the port of orderer `to`.
    pub(crate) async fn port(&mut self, to: usize, target: u16) -> u16 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let partition = self.partition.subscribe();
        let processes = self.processes.clone();
        self.tasks.push(tokio::spawn(async move {
            loop {
                let Ok((caller, address)) = listener.accept().await else {
                    continue;
                };
                let link = Link {
                    caller: address.port(),
                    port,
                    processes: processes.clone(),
                    from: Arc::default(),
                    to,
                    partition: partition.clone(),
                };
                tokio::spawn(async move {
                    // Connection errors are expected.
                    let _ = proxy_connection(caller, target, link).await;
                });
            }
        }));
        port
    }

    /// Records the process id of orderer `number`.
    pub(crate) fn register_process(&self, number: usize, process: u32) {
        self.processes.lock().unwrap().insert(number, process);
    }

    /// Separates these orderers from the others, not from each other.
    pub(crate) fn isolate(&self, isolated: impl IntoIterator<Item = usize>, kind: Interruption) {
        self.partition
            .send_replace(Partition { isolated: isolated.into_iter().collect(), kind: Some(kind) });
    }

    /// Ends the current fault.
    pub(crate) fn heal(&self) {
        self.partition.send_replace(Partition::default());
    }
}

/// Returns the orderer whose process owns the client end of a connection.
fn owner(caller: u16, port: u16, processes: &BTreeMap<usize, u32>) -> Option<usize> {
    // Both ends must match: connections to different destinations can share a local port.
    let [local, remote] = [caller, port].map(|port| format!("0100007F:{port:04X}"));
    let find_socket = |_| {
        fs::read_to_string("/proc/net/tcp").ok()?.lines().find_map(|line| {
            let mut fields = line.split_whitespace();
            (fields.nth(1)? == local && fields.next()? == remote).then_some(())?;
            fields.nth(7).map(str::to_owned)
        })
    };
    // The table can skip a line if another socket closes while it is read.
    let socket = (0..3).find_map(find_socket)?;
    let socket = format!("socket:[{socket}]");
    processes.iter().find_map(|(number, process)| {
        let mut files = fs::read_dir(format!("/proc/{process}/fd")).ok()?;
        files
            .any(|file| {
                file.and_then(|file| fs::read_link(file.path()))
                    .is_ok_and(|link| link.to_string_lossy() == socket)
            })
            .then_some(*number)
    })
}

#[derive(Clone)]
struct Link {
    /// The source port of the connection.
    caller: u16,
    /// The switch port that accepted the connection.
    port: u16,
    processes: Arc<Mutex<BTreeMap<usize, u32>>>,
    /// The calling orderer. It is looked up at the first interruption, because reading
    /// `/proc/net/tcp` is expensive.
    from: Arc<OnceCell<Option<usize>>>,
    to: usize,
    partition: watch::Receiver<Partition>,
}

impl Link {
    /// The interruption that applies to this connection now.
    async fn interruption(&mut self) -> Option<Interruption> {
        let partition = self.partition.borrow_and_update().clone();
        partition.kind?;
        let from = self.from.get_or_init(|| async {
            let caller = self.caller;
            let port = self.port;
            let processes = self.processes.lock().unwrap().clone();
            let lookup = tokio::task::spawn_blocking(move || owner(caller, port, &processes));
            lookup.await.ok().flatten()
        });
        partition.between(*from.await, self.to)
    }

    /// Waits while traffic is stalled. Returns false if the connection is cut.
    async fn may_pass(&mut self) -> bool {
        loop {
            let interruption = self.interruption().await;
            if interruption != Some(Interruption::Silent) {
                return interruption != Some(Interruption::Cut);
            }
            if self.partition.changed().await.is_err() {
                return false;
            }
        }
    }
}

async fn proxy_connection(caller: TcpStream, target: u16, mut link: Link) -> io::Result<()> {
    if !link.may_pass().await {
        return Ok(());
    }
    let called = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await?;
    caller.set_nodelay(true)?;
    called.set_nodelay(true)?;
    let (from_caller, to_caller) = caller.into_split();
    let (from_called, to_called) = called.into_split();
    // An error in either direction ends both. A half-close ends only its own direction.
    tokio::try_join!(
        forward(from_caller, to_called, link.clone()),
        forward(from_called, to_caller, link)
    )?;
    Ok(())
}

async fn forward(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut link: Link,
) -> io::Result<()> {
    let cut = || io::Error::from(io::ErrorKind::ConnectionReset);
    let mut buffer = vec![0; 64 * 1024];
    loop {
        if !link.may_pass().await {
            return Err(cut());
        }
        let read = tokio::select! {
            read = from.read(&mut buffer) => read?,
            _ = link.partition.changed() => continue,
        };
        if link.interruption().await == Some(Interruption::Slow) {
            sleep(Duration::from_micros(read as u64)).await;
        }
        if !link.may_pass().await {
            return Err(cut());
        }
        if read == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..read]).await?;
    }
}
