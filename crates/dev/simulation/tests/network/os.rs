//! The operating system below the nodes: processes, the network, database servers, and the log of a
//! notary cluster. [`Os`] connects them to the production code.

pub(crate) mod database;
pub(crate) mod network;
pub(crate) mod ordering;
pub(crate) mod process;
pub(crate) mod session;

use std::any::Any;
use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate_flow::Limits;
use quorate_runtime::simulation::{self, Connections, System};
use quorate_storage::simulation::{
    Databases, ProcessStatus, ProcessTable, Requests, SqliteSettings,
};
use tokio::io::DuplexStream;

use self::database::Database;
use self::network::Network;
use self::process::Process;
use crate::random;
use crate::trace::event;

/// The ports that are reached directly, instead of through the node's load balancer.
pub(crate) const FORWARDING_PORTS: std::ops::Range<u16> = 20_000..20_032;

/// The system as one process sees it.
pub(crate) struct Os {
    pub(crate) process: Arc<Process>,
    pub(crate) network: Arc<Network>,
    /// The database of the process's node.
    pub(crate) database: Arc<Database>,
    /// The address of the load balancer that passes connections to the process.
    pub(crate) address: String,
    /// The longest time that blocking work takes.
    pub(crate) max_blocking_millis: u64,
    pub(crate) flow_limits: Limits,
}

impl Os {
    /// Runs `work` in the process. Returns `None` if the process dies first.
    pub(crate) async fn run<F: Future>(self: &Arc<Self>, work: F) -> Option<F::Output> {
        let mut work = pin!(work);
        let entered = poll_fn(|task| simulation::enter(self.clone(), || work.as_mut().poll(task)));
        self.process.while_alive(entered).await
    }
}

/// Returns the name of the process whose code is running.
pub(crate) fn current_name() -> Option<String> {
    simulation::service::<Arc<Process>>().map(|process| process.to_string())
}

impl System for Os {
    fn attach_task(self: Arc<Self>, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.run(task).await;
        })
    }

    fn spawn_blocking(self: Arc<Self>, work: Box<dyn FnOnce() + Send>) {
        let max_millis = self.max_blocking_millis;
        tokio::spawn(self.attach_task(Box::pin(async move {
            random::delay(max_millis).await;
            work();
        })));
    }

    fn now_micros(&self) -> i64 {
        self.process.machine.now_micros()
    }

    fn fill_random(&self, buffer: &mut [u8]) {
        self.process.entropy.fill(buffer);
    }

    fn listen(&self, port: u16) -> io::Result<Connections> {
        match FORWARDING_PORTS.contains(&port) {
            true => self.network.listen(&self.process, &format!("127.0.0.1:{port}"), port),
            false => self.network.listen(&self.process, &self.address, port),
        }
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<DuplexStream>> {
        self.network.clone().connect(self.process.clone(), address.to_owned()).boxed()
    }

    fn services(self: Arc<Self>) -> Vec<Box<dyn Any>> {
        let databases: Arc<dyn Databases> = self.clone();
        let processes: Arc<dyn ProcessTable> = self.clone();
        let limits = Box::new(self.flow_limits.clone());
        vec![Box::new(processes), Box::new(databases), Box::new(self.process.clone()), limits]
    }
}

impl Databases for Os {
    fn connect(&self, settings: SqliteSettings) -> BoxFuture<'static, io::Result<Requests>> {
        match settings.path == self.database.path {
            true => session::open(self.database.clone(), self.process.clone(), settings).boxed(),
            false => std::future::ready(session::open_private(&settings)).boxed(),
        }
    }

    fn is_server(&self, path: &Path) -> bool {
        self.database.is_server && path == self.database.path
    }
}

impl ProcessTable for Os {
    fn own_id(&self) -> u32 {
        self.process.id
    }

    fn host(&self) -> String {
        self.process.machine.name.clone()
    }

    fn status(&self, id: u32) -> Option<ProcessStatus> {
        let process = self.process.machine.process(id)?;
        Some(ProcessStatus { started: 1, is_suspended: process.is_paused() })
    }

    fn runs_this_program(&self, _: u32) -> bool {
        true
    }

    fn kill(&self, id: u32, _: u64) -> io::Result<()> {
        if let Some(victim) = self.process.machine.process(id) {
            event!("killed lock holder" => "{} kills {victim}", self.process);
            victim.kill();
        }
        Ok(())
    }

    fn write_lock_holder(&self, _: &Path) -> io::Result<Option<u32>> {
        Ok(self.database.lock_holder().map(|process| process.id))
    }
}
