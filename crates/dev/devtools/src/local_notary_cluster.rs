//! Runs a notary cluster and its members as local child processes, for demos and system tests.
//!
//! Start with [`LocalNotaryCluster::prepare`]. The cluster's files come from the generator and the
//! bootstrapper that operators use, and no generated setting is changed. A *machine* is an orderer
//! and a worker with the same index. Load and fault injection are left to the caller.

use std::fs;
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_notary_cluster::generate::{CHANNEL, ClusterAdmin, ClusterPlan, Machine, generate};
use quorate_rpc::api::NotaryWorkerStatus;
use quorate_testkit::poll;
use quorate_testkit::ports::free_port;

use crate::local_network::{
    self, DatabaseLocation, LocalNetwork, LocalNode, NOTARY_SERVICE, NetworkSpec, Program,
};
use crate::local_orderers::{self, LocalOrderer, agreed_leader};

/// The labels of the workers in the network, one for each machine.
pub const WORKERS: [&str; 3] = ["Worker1", "Worker2", "Worker3"];

/// Timeout for a worker to catch up with the channel and to be confirmed by another.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// A local network whose notary is a cluster. Dropping it kills all its processes.
#[derive(Debug)]
pub struct LocalNotaryCluster {
    // First, so that the processes are killed before the network's directory is deleted.
    /// The orderer of each machine.
    pub orderers: Vec<LocalOrderer>,
    /// The members, followed by the [workers](WORKERS).
    pub network: LocalNetwork,
    program: Program,
    /// The admin directory, until the channel has been created.
    new_channel: Option<PathBuf>,
}

impl LocalNotaryCluster {
    /// Generates a non-validating cluster, and bootstraps it together with the members in `spec`.
    /// Starts no process. The workers use SQLite, whatever the members use.
    pub fn prepare(spec: &NetworkSpec) -> Result<Self> {
        let machine = |_| Machine {
            host: Ipv4Addr::LOCALHOST.to_string(),
            orderer_port: free_port(),
            orderer_admin_port: free_port(),
            orderer_operations_port: free_port(),
            p2p_port: free_port(),
            rpc_port: free_port(),
            operations_port: free_port(),
        };
        let plan = ClusterPlan {
            service_name: NOTARY_SERVICE.parse()?,
            validating: false,
            dev_mode: true,
            machines: WORKERS.map(machine).into(),
        };
        let (mut network, (generated, admin)) = LocalNetwork::prepare_with(spec, |directory| {
            Ok((generate(&plan, directory)?, plan.admin_directory(directory)))
        })?;
        let mut orderers = Vec::new();
        for (index, (machine, files)) in plan.machines.iter().zip(generated).enumerate() {
            let ports = local_orderers::Ports {
                general: machine.orderer_port,
                admin: machine.orderer_admin_port,
                operations: machine.orderer_operations_port,
            };
            let label = format!("Orderer{}", index + 1);
            orderers.push(LocalOrderer::existing(label, files.orderer_directory, ports));
            let ports = local_network::Ports {
                host: Ipv4Addr::LOCALHOST,
                p2p: machine.p2p_port,
                rpc: machine.rpc_port,
                web: 0,
                operations: machine.operations_port,
            };
            let name = files.worker_name;
            let directory = files.worker_directory;
            let worker = LocalNode::existing(spec.program, WORKERS[index], name, directory, ports);
            network.nodes.push(worker?);
        }
        Ok(Self { orderers, network, program: spec.program, new_channel: Some(admin) })
    }

    /// Starts the orderers that are not running, and waits until all are serving. The first call
    /// also creates the channel.
    pub async fn start_orderers(&mut self) -> Result<()> {
        for orderer in &mut self.orderers {
            orderer.spawn_with((self.program)("orderer"))?;
        }
        for orderer in &mut self.orderers {
            orderer.wait_until_serving().await?;
        }
        if let Some(admin) = self.new_channel.take() {
            ClusterAdmin::open(&admin)?.create_channel(None, poll::TIMEOUT).await?;
        }
        Ok(())
    }

    /// Starts every process that is not running, and waits until all workers sign.
    pub async fn start(&mut self) -> Result<()> {
        self.start_orderers().await?;
        self.network.start().await?;
        for machine in 0..WORKERS.len() {
            self.start_worker(machine, CATCH_UP_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Starts a machine's worker unless it is running, and waits until it signs.
    pub(crate) async fn start_worker(&mut self, machine: usize, timeout: Duration) -> Result<()> {
        let worker = self.worker(machine);
        worker.spawn()?;
        let description = format!("{} signs", worker.label);
        let signs = poll::within(timeout, &description, async || {
            if worker.is_running()? {
                // A process that is still starting is healthy too.
                let role = worker.role().await;
                ensure!(role == "active", "its role is {role:?}");
                let (status, body) = worker.get("/healthz").await?;
                ensure!(status == 200, "{body}");
            }
            Ok(())
        });
        signs.await.with_context(|| worker.tail())?;
        ensure!(worker.is_running()?, "{} has exited:\n{}", worker.label, worker.tail());
        Ok(())
    }

    /// Returns the worker of a machine.
    pub fn worker(&mut self, machine: usize) -> &mut LocalNode {
        self.network.node(WORKERS[machine])
    }

    /// Returns the machine of the Raft leader, once all running orderers report the same one. No
    /// orderer may be suspended.
    pub async fn leader(&self) -> Result<usize> {
        agreed_leader(&self.orderers, CHANNEL).await
    }

    /// Kills a machine's orderer and worker with SIGKILL.
    pub fn kill(&mut self, machine: usize) -> Result<()> {
        self.orderers[machine].kill()?;
        self.worker(machine).kill()
    }

    /// Deletes the database of a worker that is not running.
    pub fn wipe_database(&mut self, machine: usize) -> Result<()> {
        let DatabaseLocation::Sqlite(file) = &self.worker(machine).database else {
            bail!("a generated worker uses SQLite");
        };
        fs::remove_file(file).with_context(|| format!("cannot delete {}", file.display()))?;
        for extension in ["db-wal", "db-shm"] {
            match fs::remove_file(file.with_extension(extension)) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the result of `quorate notary status` for a running worker.
    pub fn status(&mut self, machine: usize) -> Result<NotaryWorkerStatus> {
        let mut command = (self.program)("notary");
        command.arg("-b").arg(&self.worker(machine).directory);
        // The exit code only repeats whether the worker signs.
        let output = command.args(["status", "--json"]).output()?;
        let failure = String::from_utf8_lossy(&output.stderr);
        serde_json::from_slice(&output.stdout)
            .with_context(|| format!("{command:?} failed: {failure}"))
    }

    /// Waits until all workers sign and have applied equally many spends, and returns the status of
    /// each. The caller compares the digests. No request may be in progress.
    pub async fn settled_statuses(&mut self) -> Result<Vec<NotaryWorkerStatus>> {
        let settled = poll::within(CATCH_UP_TIMEOUT, "the workers catch up", async || {
            let statuses = (0..WORKERS.len()).map(|machine| self.status(machine));
            let statuses = statuses.collect::<Result<Vec<_>>>()?;
            let pages = statuses[0].pages;
            let is_settled = |it: &NotaryWorkerStatus| it.serving && it.pages == pages;
            ensure!(statuses.iter().all(is_settled), "{statuses:?}");
            Ok(statuses)
        });
        Ok(settled.await?)
    }

    /// Stops every process gracefully. Fails if a node exits with an error.
    pub async fn stop(&mut self) -> Result<()> {
        self.network.stop().await?;
        for orderer in &mut self.orderers {
            orderer.stop().await?;
        }
        Ok(())
    }
}
