//! Starts, signals and observes the process of one node instance.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use quorate_identity::X500Name;
use quorate_rpc::Client;
use quorate_testkit::poll;
use quorate_testkit::postgres::Postgres;
use rustix::process::Signal;
use serde_json::Value;

use super::{DatabaseLocation, Mode, Ports, Program, client_options, read_logs, run, write_file};
use crate::http;
use crate::process::{Process, last_lines};

/// Timeout for a node instance to become active or standby, or to exit.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The file in the base directory to which the process's output is appended.
const CONSOLE_FILE: &str = "console.log";
/// Number of lines from the end of the log that are included in an error.
const TAIL_LINES: usize = 15;

/// One instance of a node. Its process may or may not be running.
#[derive(Debug)]
pub struct LocalNode {
    // First, so that the process is killed before its database server stops.
    pub(super) process: NodeProcess,
    /// The organisation in the node's legal name.
    pub organisation: &'static str,
    /// The organisation, followed by a number if the node has several instances: `PartyB-2`.
    pub label: String,
    /// Whether this is the first of its node's instances, which starts before the others.
    pub is_first: bool,
    /// How the node's instances share its work.
    pub mode: Mode,
    /// The node's legal name.
    pub name: X500Name,
    /// The ports on which this node instance listens. Peers may reach them through a proxy.
    pub ports: Ports,
    /// The node instance's base directory, which contains its `node.conf`.
    pub directory: PathBuf,
    /// The text of `node.conf` as first generated, before any call of `configure`.
    pub configuration: String,
    /// The database that all instances of the node share.
    pub database: DatabaseLocation,
    /// The replica of the database's server, if the node has a server of its own.
    pub replica: Option<Arc<Postgres>>,
    /// The offset of the instance's clock in libfaketime syntax, such as `+1h` or `-1h`.
    pub clock: Option<&'static str>,
    /// A program such as `taskset`, with its arguments, through which the instance is started. It
    /// must replace itself with the command that follows, so that signals reach the instance.
    pub launcher: Vec<String>,
}

#[derive(Debug)]
pub(super) struct NodeProcess {
    pub(super) program: Program,
    child: Process,
    /// The exit status of the node's process, until [`LocalNode::wait_for_exit`] has returned it.
    exit_status: Option<ExitStatus>,
    suspended: bool,
}

impl NodeProcess {
    pub(super) fn new(program: Program, directory: &Path) -> Self {
        Self {
            program,
            child: Process::new(directory.join(CONSOLE_FILE)),
            exit_status: None,
            suspended: false,
        }
    }
}

impl LocalNode {
    /// Describes a bootstrapped node with one instance and the default database, whose `node.conf`
    /// another tool has written.
    pub(crate) fn existing(
        program: Program,
        label: &'static str,
        name: X500Name,
        directory: PathBuf,
        ports: Ports,
    ) -> Result<Self> {
        Ok(Self {
            process: NodeProcess::new(program, &directory),
            organisation: label,
            label: label.to_owned(),
            is_first: true,
            mode: Mode::HotCold,
            name,
            ports,
            configuration: fs::read_to_string(directory.join("node.conf"))?,
            database: DatabaseLocation::Sqlite(directory.join("persistence.db")),
            directory,
            replica: None,
            clock: None,
            launcher: Vec::new(),
        })
    }

    /// Returns the name under which this node instance holds the database lease that makes it
    /// active.
    pub fn instance_name(&self) -> String {
        format!("{}:{}", self.label, self.directory.display())
    }

    /// Writes the `node.conf` that this node instance uses from its next start.
    pub fn configure(&self, text: &str) -> Result<()> {
        write_file(&self.directory.join("node.conf"), text)
    }

    /// Copies an application package into the `cordapps` directory of this stopped instance.
    pub(crate) fn copy_package(&self, package: &Path) -> Result<()> {
        let directory = self.directory.join(quorate_node::CORDAPPS_DIRECTORY);
        fs::create_dir_all(&directory)?;
        // The temporary name keeps the file intact if the source is also the target.
        let temporary = directory.join(".incoming");
        fs::copy(package, &temporary)
            .with_context(|| format!("cannot copy {}", package.display()))?;
        let name = package.file_name().unwrap_or_default();
        Ok(fs::rename(temporary, directory.join(name))?)
    }

    /// Fails if this running instance has rejected its copy of one of the package files.
    pub(crate) async fn check_packages_accepted(&self, packages: &[PathBuf]) -> Result<()> {
        for rejected in self.client().await?.installed_apps().await?.rejected {
            if packages.iter().any(|path| path.ends_with(&rejected.file)) {
                bail!("{} rejected {}: {}", self.label, rejected.file, rejected.reason);
            }
        }
        Ok(())
    }

    /// Returns the command `quorate node` for this instance, followed by `arguments`.
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.command_in("node", arguments)
    }

    /// Returns a `quorate keys` command for this instance.
    pub fn keys_command(&self, arguments: &[&str]) -> Command {
        self.command_in("keys", arguments)
    }

    fn command_in(&self, group: &str, arguments: &[&str]) -> Command {
        let mut command = (self.process.program)(group);
        command.arg("--base-directory").arg(&self.directory);
        command.args(arguments);
        if let Some(offset) = self.clock {
            quorate_testkit::clock::shift(&mut command, offset);
        }
        command
    }

    /// Runs [`Self::command`], which must succeed, and returns its output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        run(&mut self.command(arguments))
    }

    /// Runs [`Self::keys_command`], which must succeed, and returns its output.
    pub fn run_keys(&self, arguments: &[&str]) -> Result<String> {
        run(&mut self.keys_command(arguments))
    }

    /// Runs `quorate database` for this instance, which must succeed, and returns its output.
    pub fn run_database(&self, arguments: &[&str]) -> Result<String> {
        let mut command = (self.process.program)("database");
        run(command.args(arguments).arg("-b").arg(&self.directory))
    }

    /// Starts the process unless it is already running.
    pub fn spawn(&mut self) -> Result<()> {
        let mut command = self.command(&[]);
        if let [launcher, arguments @ ..] = &self.launcher[..] {
            let node = std::mem::replace(&mut command, Command::new(launcher));
            command.args(arguments).arg(node.get_program());
            command.args(node.get_args());
            for (name, value) in node.get_envs() {
                match value {
                    Some(value) => command.env(name, value),
                    None => command.env_remove(name),
                };
            }
        }
        self.spawn_command(&mut command)
    }

    /// Like [`Self::spawn`], with a command of the caller's choice.
    pub fn spawn_command(&mut self, command: &mut Command) -> Result<()> {
        if self.is_running()? {
            return Ok(());
        }
        self.process.exit_status = None;
        self.process.suspended = false;
        let spawned = self.process.child.spawn(command);
        spawned.with_context(|| format!("cannot start node {}", self.label))
    }

    /// Starts the process and returns how long it took to become active.
    pub async fn start(&mut self) -> Result<Duration> {
        self.spawn()?;
        self.wait_until_active().await
    }

    /// Starts the node instance and waits until it is a standby and knows which instance is active.
    pub async fn start_standby(&mut self) -> Result<Duration> {
        self.spawn()?;
        self.wait_for_readiness("a standby", |status, report| {
            status == 503 && report["status"] == "standby" && report["holder"].is_string()
        })
        .await
    }

    /// Starts the instance beside an active one, and waits until it has the role that its mode
    /// gives it.
    pub async fn join(&mut self) -> Result<Duration> {
        match self.mode {
            Mode::HotCold | Mode::HotWarm => self.start_standby().await,
            Mode::HotHot => self.start().await,
        }
    }

    /// Returns the process id, or 0 if the process has been stopped.
    pub fn pid(&self) -> u32 {
        self.process.child.pid().unwrap_or_default()
    }

    /// Returns whether the process was started and has not exited.
    pub fn is_running(&mut self) -> Result<bool> {
        let process = &mut self.process;
        if process.child.pid().is_some() {
            process.exit_status = process.child.try_wait()?;
        }
        Ok(process.child.pid().is_some())
    }

    /// Returns whether the process is suspended by a SIGSTOP from [`Self::signal`].
    pub(crate) fn is_frozen(&self) -> bool {
        self.process.suspended && self.process.child.pid().is_some()
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) -> Result<()> {
        self.process.child.kill()
    }

    /// Sends a signal, if the process is running.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if signal == Signal::STOP || signal == Signal::CONT {
            self.process.suspended = signal == Signal::STOP;
        }
        self.process.child.signal(signal)
    }

    /// Waits until the process exits, and returns its exit status.
    pub async fn wait_for_exit(&mut self) -> Result<ExitStatus> {
        self.reap().await?;
        let status = self.process.exit_status.take();
        status.with_context(|| format!("node {} was not started", self.label))
    }

    /// Waits until the process exits. Returns at once if it is not running.
    pub(crate) async fn reap(&mut self) -> Result<()> {
        if self.is_running()? {
            self.process.exit_status = self.process.child.wait_or_kill(TIMEOUT).await?;
            ensure!(
                self.process.exit_status.is_some(),
                "node {} did not exit within {TIMEOUT:?}:\n{}",
                self.label,
                self.tail()
            );
        }
        Ok(())
    }

    pub(super) fn check_clean_exit(&self) -> Result<()> {
        let status = self.process.exit_status.unwrap_or_default();
        ensure!(
            status.success(),
            "node {} exited with {status} during shutdown:\n{}",
            self.label,
            self.tail()
        );
        Ok(())
    }

    /// Waits until the instance reports that it is ready. Returns the time waited.
    pub async fn wait_until_active(&mut self) -> Result<Duration> {
        self.wait_for_readiness("active", |status, report| {
            status == 200 && report["status"] == "active"
        })
        .await
    }

    /// Waits until the node instance reports `role`, such as standby. Returns the time waited.
    pub async fn wait_for_role(&mut self, role: &str) -> Result<Duration> {
        self.wait_for_readiness(role, |_, report| report["status"] == role).await
    }

    /// Polls `/readyz` until its status and report satisfy `condition`. Fails if the process exits.
    async fn wait_for_readiness(
        &mut self,
        state: &str,
        condition: impl Fn(u16, &Value) -> bool,
    ) -> Result<Duration> {
        let started_at = Instant::now();
        let description = format!("node {} is {state}", self.label);
        let waited = poll::within(TIMEOUT, &description, async || {
            if self.is_running()? {
                let (status, report) = self.readiness().await?;
                ensure!(condition(status, &report), "{report}");
            }
            anyhow::Ok(())
        })
        .await;
        waited.map_err(|error| anyhow::anyhow!("{error}\n{}", self.tail()))?;
        ensure!(
            self.process.child.pid().is_some(),
            "node {} exited with {}:\n{}",
            self.label,
            self.process.exit_status.unwrap_or_default(),
            self.tail()
        );
        Ok(started_at.elapsed())
    }

    /// Returns the role that `/readyz` reports, or an empty string if there is no response.
    pub async fn role(&self) -> String {
        let (_, report) = self.readiness().await.unwrap_or_default();
        report["status"].as_str().unwrap_or_default().to_owned()
    }

    /// Returns the number of partitions that `/readyz` reports, or 0 if there is no response.
    pub async fn partitions(&self) -> usize {
        let (_, report) = self.readiness().await.unwrap_or_default();
        report["partitions"].as_u64().unwrap_or_default() as usize
    }

    /// Returns the HTTP status and the report of `/readyz`.
    pub async fn readiness(&self) -> Result<(u16, Value)> {
        // A suspended process would accept the connection and never respond.
        ensure!(!self.process.suspended, "{} is suspended", self.label);
        let (status, body) = self.get("/readyz").await?;
        Ok((status, serde_json::from_str(&body)?))
    }

    /// Fetches a page from the operations endpoint and returns the HTTP status and body.
    pub async fn get(&self, page: &str) -> Result<(u16, String)> {
        http::get_from(self.ports.host, self.ports.operations, page).await
    }

    /// Returns the address on which this instance accepts RPC clients.
    pub fn rpc_address(&self) -> String {
        format!("{}:{}", self.ports.host, self.ports.rpc)
    }

    /// Connects an RPC client to this instance.
    pub async fn client(&self) -> Result<Client> {
        let mut options = client_options(&[]);
        options.addresses.push(self.rpc_address());
        Client::connect(options)
            .await
            .with_context(|| format!("cannot connect to the RPC port of {}", self.label))
    }

    /// Returns the output of all processes that this instance has run.
    pub fn console(&self) -> String {
        fs::read_to_string(self.directory.join(CONSOLE_FILE)).unwrap_or_default()
    }

    /// Returns the contents of all of the instance's log files.
    pub fn log(&self) -> String {
        read_logs(&self.directory)
    }

    /// Returns the last lines of the console output and of the log.
    pub fn tail(&self) -> String {
        let console = self.process.child.output_tail();
        let log = last_lines(&self.log(), TAIL_LINES);
        format!("--- console\n{console}\n--- log\n{log}")
    }
}
