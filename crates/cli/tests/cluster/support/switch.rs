//! The network between orderers: each orderer is reached through a port of the switch, which sees by the caller's process
//! who calls, and lets through only what may pass between the two.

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

/// What an interruption is like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Interruption {
    /// Nothing passes and nobody is told; what was sent meanwhile arrives afterwards.
    Silent,
    /// Connections are cut, and new ones closed at once.
    Cut,
    /// Everything passes, on each connection a megabyte a second.
    Slow,
}

/// Who is apart from the others, and how.
#[derive(Debug, Clone, Default)]
struct Rift {
    apart: BTreeSet<usize>,
    how: Option<Interruption>,
}

impl Rift {
    fn between(&self, from: Option<usize>, to: usize) -> Option<Interruption> {
        let apart = |of: Option<usize>| of.is_some_and(|of| self.apart.contains(&of));
        (apart(from) != apart(Some(to))).then_some(self.how)?
    }
}

/// Ends with the value.
pub(crate) struct Switch {
    rift: watch::Sender<Rift>,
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
        Self {
            rift: watch::Sender::default(),
            processes: Arc::default(),
            tasks: Vec::new(),
        }
    }

    /// A port that leads to `target`, where orderer `to` listens.
    pub(crate) async fn port(&mut self, to: usize, target: u16) -> u16 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let rift = self.rift.subscribe();
        let processes = self.processes.clone();
        self.tasks.push(tokio::spawn(async move {
            loop {
                let Ok((caller, address)) = listener.accept().await else {
                    continue;
                };
                let way = Way {
                    caller: address.port(),
                    port,
                    processes: processes.clone(),
                    from: Arc::default(),
                    to,
                    rift: rift.clone(),
                };
                tokio::spawn(async move {
                    // An end of a connection is what this is for.
                    let _ = lead(caller, target, way).await;
                });
            }
        }));
        port
    }

    /// Orderer `number` is this process now.
    pub(crate) fn runs(&self, number: usize, process: u32) {
        self.processes.lock().unwrap().insert(number, process);
    }

    /// Separates these orderers from the others, not from each other.
    pub(crate) fn part(&self, apart: impl IntoIterator<Item = usize>, how: Interruption) {
        self.rift.send_replace(Rift {
            apart: apart.into_iter().collect(),
            how: Some(how),
        });
    }

    /// Everything passes again.
    pub(crate) fn heal(&self) {
        self.rift.send_replace(Rift::default());
    }
}

/// Which of the processes has the socket at the other end.
fn owner(caller: u16, port: u16, processes: &BTreeMap<usize, u32>) -> Option<usize> {
    // Both ends must match: connections to different destinations can share a local port.
    let [local, remote] = [caller, port].map(|port| format!("0100007F:{port:04X}"));
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let socket = table.lines().find_map(|line| {
        let mut fields = line.split_whitespace();
        (fields.nth(1)? == local && fields.next()? == remote).then_some(())?;
        fields.nth(7)
    })?;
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
struct Way {
    /// The source port of the connection.
    caller: u16,
    /// The switch port that accepted the connection.
    port: u16,
    processes: Arc<Mutex<BTreeMap<usize, u32>>>,
    /// The calling orderer. It is looked up at the first interruption, because reading `/proc/net/tcp` is expensive.
    from: Arc<OnceCell<Option<usize>>>,
    to: usize,
    rift: watch::Receiver<Rift>,
}

impl Way {
    /// The interruption that applies to this connection now.
    async fn interruption(&mut self) -> Option<Interruption> {
        let rift = self.rift.borrow_and_update().clone();
        rift.how?;
        let from = self.from.get_or_init(|| async {
            let (caller, port) = (self.caller, self.port);
            let processes = self.processes.lock().unwrap().clone();
            let lookup = tokio::task::spawn_blocking(move || owner(caller, port, &processes));
            lookup.await.ok().flatten()
        });
        rift.between(*from.await, self.to)
    }

    /// Waits while it is silent; whether it is open then.
    async fn may_pass(&mut self) -> bool {
        loop {
            let interruption = self.interruption().await;
            if interruption != Some(Interruption::Silent) {
                return interruption != Some(Interruption::Cut);
            }
            if self.rift.changed().await.is_err() {
                return false;
            }
        }
    }
}

async fn lead(caller: TcpStream, target: u16, mut way: Way) -> io::Result<()> {
    if !way.may_pass().await {
        return Ok(());
    }
    let called = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await?;
    caller.set_nodelay(true)?;
    called.set_nodelay(true)?;
    let (from_caller, to_caller) = caller.into_split();
    let (from_called, to_called) = called.into_split();
    // Whichever way ends first takes the other with it, unless it was only its own half that was closed.
    tokio::try_join!(
        carry(from_caller, to_called, way.clone()),
        carry(from_called, to_caller, way)
    )?;
    Ok(())
}

async fn carry(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut way: Way,
) -> io::Result<()> {
    let cut = || io::Error::from(io::ErrorKind::ConnectionReset);
    let mut buffer = vec![0; 64 * 1024];
    loop {
        if !way.may_pass().await {
            return Err(cut());
        }
        let read = tokio::select! {
            read = from.read(&mut buffer) => read?,
            _ = way.rift.changed() => continue,
        };
        if way.interruption().await == Some(Interruption::Slow) {
            sleep(Duration::from_micros(read as u64)).await;
        }
        if !way.may_pass().await {
            return Err(cut());
        }
        if read == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..read]).await?;
    }
}
