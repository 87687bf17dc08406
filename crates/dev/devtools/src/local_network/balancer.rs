//! A TCP load balancer for the web ports of a node's instances, so that a demo needs no HAProxy.
//!
//! All connections go to one instance for as long as its `/readyz` succeeds. A frozen instance
//! keeps its connections open, so the balancer closes them after it has selected another instance.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_testkit::ports::free_port;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::LocalNetwork;
use crate::http;

/// The interval between health checks, and between attempts to connect or accept.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for one health check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new connection waits for an instance to accept it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long connections to the previous instance stay open, so that it can finish its responses.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of connections. Further ones wait in the listen backlog.
const MAX_CONNECTIONS: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
struct Backend {
    label: String,
    host: Ipv4Addr,
    web: u16,
    operations: u16,
}

/// A running load balancer. Dropping it closes its port and its connections.
#[derive(Debug)]
pub struct Balancer {
    address: SocketAddr,
    selected: watch::Receiver<Backend>,
    _tasks: JoinSet<()>,
}

impl Balancer {
    /// Listens on a free port of 127.0.0.1, in front of the instances of `organisation`.
    pub async fn start(network: &LocalNetwork, organisation: &str) -> Result<Self> {
        let backends = Vec::from_iter(network.instances(organisation).map(|node| Backend {
            label: node.label.clone(),
            host: node.ports.host,
            web: node.ports.web,
            operations: node.ports.operations,
        }));
        let first = backends.first().context("the node has no instance")?;
        let (sender, selected) = watch::channel(first.clone());
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("the load balancer cannot listen on {address}"))?;
        let mut tasks = JoinSet::new();
        tasks.spawn(check_health(backends, sender));
        tasks.spawn(accept(listener, selected.clone()));
        Ok(Self { address, selected, _tasks: tasks })
    }

    /// Returns the address on which the balancer listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the label of the instance that last passed a health check.
    pub fn selected(&self) -> String {
        self.selected.borrow().label.clone()
    }
}

async fn check_health(backends: Vec<Backend>, selected: watch::Sender<Backend>) {
    for backend in backends.iter().cycle() {
        let check = || http::get_from(backend.host, backend.operations, "/readyz");
        while matches!(timeout(CHECK_TIMEOUT, check()).await, Ok(Ok((200, _)))) {
            selected.send_replace(backend.clone());
            sleep(POLL_INTERVAL).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn accept(listener: TcpListener, selected: watch::Receiver<Backend>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((client, _)) => drop(connections.spawn(forward(client, selected.clone()))),
                Err(_) => sleep(POLL_INTERVAL).await,
            },
            // Connection errors are expected during a failover.
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn forward(mut client: TcpStream, mut selected: watch::Receiver<Backend>) -> Result<()> {
    let connect = async {
        loop {
            let backend = selected.borrow().clone();
            if let Ok(server) = TcpStream::connect((backend.host, backend.web)).await {
                return (backend, server);
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let (backend, mut server) = timeout(CONNECT_TIMEOUT, connect).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let replaced = async {
        drop(selected.wait_for(|current| *current != backend).await);
        sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        _ = copy_bidirectional(&mut client, &mut server) => {}
        () = replaced => {}
    }
    Ok(())
}
