//! `quorate network dev`: a local network for developing applications.
//!
//! One process supervises the nodes and holds a lock on the network's directory. `--detach` starts
//! that process in the background, and `--stop` signals it. The nodes are ordinary base directories
//! that keep their ledgers between runs.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, IsTerminal as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use quorate_rpc::control::CONTROL_SOCKET;
use quorate_testkit::poll;
use quorate_wasm::Package;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use crate::local_network::{
    DatabaseLocation, LocalNode, NodeSpec, Ports, REPLACE_CASH, RPC_USER, Role, bootstrap,
};
use crate::process::{self, Process, stop_signal};

/// One for each letter, as in `PartyA`.
const MAX_PARTIES: u8 = 26;
const MAX_NAME_BYTES: usize = 32;
const NOTARY: &str = "Notary";
const PORTS_PER_NODE: u16 = 4;
/// With this base, PartyA's RPC port is the default of `quorate shell`.
const DEFAULT_BASE_PORT: u16 = 10_002;

/// Holds the [`Layout`]. It is written last, so a network without it is incomplete.
const LAYOUT_FILE: &str = "dev-network.json";
/// Holds the process id of the supervisor, which locks it.
const LOCK_FILE: &str = "dev-network.lock";
/// Receives the output of a detached supervisor.
const LOG_FILE: &str = "dev-network.log";
const READY: &str = "The network is ready.";

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A starting node has made progress if its threads were runnable for this long since its last check.
/// An idle node, which only responds to probes, needs much less.
const MIN_BUSY_TIME: Duration = Duration::from_secs(3);
/// The limit on a start, even of a node that makes progress.
const MAX_START_TIME: Duration = Duration::from_secs(15 * 60);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Run a local network with your applications and the web console
#[derive(Args)]
pub(crate) struct Arguments {
    /// Application packages to install on every node
    #[arg(value_name = "PACKAGE")]
    packages: Vec<PathBuf>,
    /// Directory of the network. The ledger is kept between runs
    #[arg(long, default_value = "dev-network")]
    dir: PathBuf,
    /// Parties of a new network, besides the notary: a number, or names such as Bank,Alice,Bob
    /// [default: 2]
    #[arg(long, value_name = "N|NAMES")]
    parties: Option<Parties>,
    /// Give a new network a validating notary
    #[arg(long)]
    validating: bool,
    /// First port of a new network. Each node uses four [default: 10002]
    #[arg(long, env = "QUORATE_DEV_BASE_PORT",
        value_parser = clap::value_parser!(u16).range(1024..=65_000))]
    base_port: Option<u16>,
    /// Delete the nodes with their ledgers, keys and applications, and create new ones
    #[arg(long)]
    reset: bool,
    /// Return when the network is ready, and leave it running
    #[arg(long)]
    detach: bool,
    /// Stop the running network
    #[arg(long, conflicts_with_all = ["packages", "parties", "validating", "reset", "detach"])]
    stop: bool,
}

/// The organisations of a network's parties. Each also names a directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Parties(Vec<String>);

impl Parties {
    fn lettered(count: u8) -> Self {
        Self((0..count).map(|index| format!("Party{}", char::from(b'A' + index))).collect())
    }
}

impl FromStr for Parties {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let check_count = |count: usize| {
            let is_valid = (1..=MAX_PARTIES.into()).contains(&count);
            ensure!(is_valid, "a network has 1 to {MAX_PARTIES} parties");
            Ok(())
        };
        if let Ok(count) = text.parse() {
            return check_count(count).map(|()| Self::lettered(count as u8));
        }
        let names = Vec::from_iter(text.split(',').map(|name| name.trim().to_owned()));
        check_count(names.len())?;
        // Some file systems ignore case.
        let mut taken = BTreeSet::from([NOTARY.to_ascii_lowercase()]);
        for name in &names {
            ensure!(
                (2..=MAX_NAME_BYTES).contains(&name.len())
                    && name.starts_with(|it: char| it.is_ascii_uppercase())
                    && name.chars().all(|it| it.is_ascii_alphanumeric()),
                "'{name}' is not a name; use 2 to {MAX_NAME_BYTES} letters and digits, starting \
                 with a capital letter"
            );
            ensure!(taken.insert(name.to_ascii_lowercase()), "another node is called {name}");
        }
        Ok(Self(names))
    }
}

impl TryFrom<String> for Parties {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<Parties> for String {
    fn from(parties: Parties) -> Self {
        let count = parties.0.len() as u8;
        match parties == Parties::lettered(count) {
            true => count.to_string(),
            false => parties.0.join(","),
        }
    }
}

/// The options that are fixed when a development network is created.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Layout {
    parties: Parties,
    validating: bool,
    base_port: u16,
}

impl Default for Layout {
    fn default() -> Self {
        Self { parties: Parties::lettered(2), validating: false, base_port: DEFAULT_BASE_PORT }
    }
}

impl Layout {
    fn overridden_by(&self, arguments: &Arguments) -> Self {
        Self {
            parties: arguments.parties.as_ref().unwrap_or(&self.parties).clone(),
            validating: arguments.validating || self.validating,
            base_port: arguments.base_port.unwrap_or(self.base_port),
        }
    }

    fn nodes(&self) -> impl Iterator<Item = (NodeSpec, Ports)> {
        // A `NodeSpec` needs a static name. This runs only a few times in a process.
        let parties = self.parties.0.iter().map(|name| NodeSpec::single(name.clone().leak()));
        let role = if self.validating { Role::ValidatingNotary } else { Role::Notary };
        let notary = NodeSpec { role, ..NodeSpec::single(NOTARY) };
        parties.chain([notary]).zip(0..).map(move |(node, index)| {
            let port = |offset: u16| self.base_port.saturating_add(PORTS_PER_NODE * index + offset);
            let ports = Ports {
                host: Ipv4Addr::LOCALHOST,
                p2p: port(0),
                rpc: port(1),
                web: port(2),
                operations: port(3),
            };
            (node.with_config(REPLACE_CASH), ports)
        })
    }

    /// Without this check, another network's nodes could answer the readiness probes.
    fn check_ports(&self) -> Result<()> {
        for (_, ports) in self.nodes() {
            for port in ports.p2p..=ports.operations {
                ensure!(
                    TcpStream::connect((ports.host, port)).is_err(),
                    "port {port} is in use; stop the program or the other network that listens on \
                     it, or create a network with another --base-port"
                );
            }
        }
        Ok(())
    }
}

/// Starts or stops a development network.
///
/// # Errors
/// Returns an error if the directory or a port is in use, or if a node fails or rejects a package.
pub(crate) async fn run(arguments: Arguments) -> Result<ExitCode> {
    if arguments.stop {
        stop(&arguments.dir).await?;
        return Ok(ExitCode::SUCCESS);
    }
    for package in &arguments.packages {
        ensure!(
            package.is_file() && package.extension().is_some_and(|it| it == "qapp"),
            "{} is not a .qapp file; create a package with `quorate app build`",
            package.display()
        );
        Package::read(package).with_context(|| format!("cannot use {}", package.display()))?;
    }
    let lock = lock(&arguments.dir)?;
    ensure!(
        running_nodes(&arguments.dir).await.is_empty(),
        "nodes in {} are still running; stop them with --stop",
        arguments.dir.display()
    );
    let layout = open_or_create(&arguments)?;
    if arguments.detach {
        drop(lock);
        detach(&arguments).await
    } else {
        supervise(&arguments, &layout).await?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Locks the network's directory, which must be new, empty or created by this command.
fn lock(dir: &Path) -> Result<File> {
    let path = dir.join(LOCK_FILE);
    let shown = dir.display();
    fs::create_dir_all(dir).with_context(|| format!("cannot create {shown}"))?;
    ensure!(
        path.exists() || fs::read_dir(dir)?.next().is_none(),
        "{shown} is not a development network; give --dir a new or empty directory"
    );
    let file = File::options().create(true).append(true).open(&path);
    let mut file = file.with_context(|| format!("cannot open {}", path.display()))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => bail!(
            "the network in {shown} is already running; add a package with `quorate app install`, \
             or stop the network with --stop"
        ),
        result => result?,
    }
    file.set_len(0)?;
    write!(file, "{}", std::process::id())?;
    Ok(file)
}

fn open_or_create(arguments: &Arguments) -> Result<Layout> {
    let dir = &arguments.dir;
    let file = arguments.dir.join(LAYOUT_FILE);
    if file.exists() && !arguments.reset {
        let layout: Layout = serde_json::from_slice(&fs::read(&file)?)
            .with_context(|| format!("{} is damaged; add --reset", file.display()))?;
        ensure!(
            layout.overridden_by(arguments) == layout,
            "the network was created with --parties {} --base-port {}{}; add --reset to replace it",
            String::from(layout.parties),
            layout.base_port,
            if layout.validating { " --validating" } else { "" }
        );
        layout.check_ports()?;
        return Ok(layout);
    }
    ensure!(
        arguments.reset || fs::read_dir(dir)?.count() == 1,
        "the network in {} is incomplete; add --reset to replace it",
        dir.display()
    );
    let layout = Layout::default().overridden_by(arguments);
    layout.check_ports()?;
    eprintln!("Creating a network in {}...", dir.display());
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else if entry.file_name() != LOCK_FILE {
            fs::remove_file(entry.path())?;
        }
    }
    for (node, ports) in layout.nodes() {
        let name = node.organisation;
        let database = DatabaseLocation::Sqlite(dir.join(name).join("persistence.db"));
        let text = node.configuration(0, &[ports], &database, None);
        fs::write(dir.join(format!("{name}_node.conf")), text)?;
    }
    bootstrap(process::quorate, dir)?;
    fs::write(file, serde_json::to_vec(&layout)?)?;
    Ok(layout)
}

/// Runs the nodes until this process receives a signal.
async fn supervise(arguments: &Arguments, layout: &Layout) -> Result<()> {
    let stopped = stop_signal()?;
    let grants = Vec::from_iter(arguments.packages.iter().filter_map(|it| grant_for(it)));
    grants.iter().for_each(|line| eprintln!("Granting {line}"));
    let mut nodes = Vec::new();
    for (node, ports) in layout.nodes() {
        let label = node.organisation;
        let name = node.legal_name().parse()?;
        let directory = arguments.dir.join(label);
        add_lines(&directory.join("node.conf"), &grants)
            .with_context(|| format!("cannot update {label}/node.conf; add --reset"))?;
        let node = LocalNode::existing(process::quorate, label, name, directory, ports);
        nodes.push(node.with_context(|| format!("cannot read {label}/node.conf; add --reset"))?);
    }
    let outcome = tokio::select! {
        // Ctrl-C also reaches the nodes, whose exit is then no failure.
        biased;
        () = stopped => Ok(()),
        outcome = start_and_watch(&mut nodes, &arguments.packages) => outcome,
    };
    for node in &mut nodes {
        node.signal(Signal::TERM)?;
    }
    for node in &mut nodes {
        node.reap().await?;
    }
    outcome
}

/// Returns the line of `node.conf` that lets a package use the states of its dependencies. The nodes
/// report a package that cannot be read.
fn grant_for(path: &Path) -> Option<String> {
    let package = quorate_wasm::Package::read(path).ok()?;
    let dependencies = quorate_wasm::app::describe(package.flow_module()?).ok()?.dependencies;
    let apps = Vec::from_iter(dependencies.into_iter().map(|it| it.app));
    let is_valid = apps.iter().all(|app| quorate_ledger::contract_policy::is_valid_app_name(app));
    let line = format!("cordapps.grants.{}.sign = [{}]", package.name(), apps.join(", "));
    (is_valid && !apps.is_empty()).then_some(line)
}

/// Appends those of `lines` that the file lacks.
fn add_lines(path: &Path, lines: &[String]) -> std::io::Result<()> {
    let mut text = fs::read_to_string(path)?;
    let length = text.len();
    for line in lines {
        if !text.lines().any(|it| it == line) {
            text = format!("{}\n{line}\n", text.trim_end());
        }
    }
    if text.len() == length { Ok(()) } else { fs::write(path, text) }
}

/// Starts the nodes. Returns only if the start fails or all nodes have exited.
async fn start_and_watch(nodes: &mut [LocalNode], packages: &[PathBuf]) -> Result<()> {
    eprintln!("Starting {} nodes...", nodes.len());
    for node in &mut *nodes {
        packages.iter().try_for_each(|it| node.copy_package(it))?;
        node.spawn()?;
    }
    for node in &mut *nodes {
        wait_while_starting(node).await?;
        let accepted = node.check_packages_accepted(packages).await;
        accepted.context("cannot install a package; --reset removes all installed versions")?;
    }
    println!("\n  {:<28} {:<16} console", "node", "RPC");
    for node in &*nodes {
        let name = node.name.to_string();
        let rpc = node.rpc_address();
        let web = node.ports.web;
        println!("  {name:<28} {rpc:<16} http://127.0.0.1:{web}/console/");
    }
    println!("\nThe user name and the password are both `{RPC_USER}`.\n{READY}");
    if io::stdout().is_terminal() {
        println!("Press Ctrl-C to stop it.");
    }
    // The other nodes keep running if one exits, so that a developer can try out a crash.
    while nodes.iter().any(|node| node.pid() != 0) {
        tokio::time::sleep(POLL_INTERVAL).await;
        for node in nodes.iter_mut().filter(|node| node.pid() != 0) {
            if !node.is_running()? {
                let label = &node.label;
                let directory = node.directory.display();
                eprintln!("{label} has exited. To restart it: quorate node -b {directory}");
            }
        }
    }
    Ok(())
}

/// Waits until a node is active. On a busy machine, or with large packages, that can take much longer
/// than the usual timeout.
async fn wait_while_starting(node: &mut LocalNode) -> Result<()> {
    let started_at = Instant::now();
    loop {
        let before = busy_time(node.pid());
        let Err(error) = node.wait_until_active().await else { return Ok(()) };
        if busy_time(node.pid()) < before + MIN_BUSY_TIME || started_at.elapsed() > MAX_START_TIME {
            return Err(error);
        }
        eprintln!("{} is still starting...", node.label);
    }
}

/// Returns the time for which the threads of a process have run or waited for a CPU.
fn busy_time(pid: u32) -> Duration {
    let mut nanos = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let times = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
        nanos += times.split(' ').take(2).filter_map(|it| it.parse::<u64>().ok()).sum::<u64>();
    }
    Duration::from_nanos(nanos)
}

/// Starts a supervisor in the background, and prints its output when it is ready or has failed.
async fn detach(arguments: &Arguments) -> Result<ExitCode> {
    let mut stopped = std::pin::pin!(stop_signal()?);
    let log = arguments.dir.join(LOG_FILE);
    fs::write(&log, "")?;
    let mut command = process::quorate("network");
    command.args(["dev", "--dir"]).arg(&arguments.dir);
    command.arg("--").args(&arguments.packages);
    // The layout is already stored, and --base-port may have overridden this variable.
    command.env_remove("QUORATE_DEV_BASE_PORT");
    let mut supervisor = Process::new(log.clone());
    // A process group of its own does not receive the terminal's signals.
    supervisor.spawn(command.process_group(0))?;
    loop {
        let has_exited = supervisor.try_wait()?.is_some();
        let output = fs::read_to_string(&log)?;
        if has_exited {
            eprint!("{output}");
            return Ok(ExitCode::FAILURE);
        }
        if output.lines().any(|line| line == READY) {
            supervisor.detach();
            let dir = arguments.dir.display();
            println!("{output}To stop it: quorate network dev --dir {dir} --stop");
            return Ok(ExitCode::SUCCESS);
        }
        if tokio::time::timeout(POLL_INTERVAL, &mut stopped).await.is_ok() {
            supervisor.signal(Signal::TERM)?;
            supervisor.wait_or_kill(STOP_TIMEOUT).await?;
            bail!("stopped by a signal");
        }
    }
}

/// Returns the processes that listen on the nodes' control sockets. A node runs without a supervisor
/// if the developer has restarted it, or if the supervisor was killed.
async fn running_nodes(dir: &Path) -> Vec<Pid> {
    let mut pids = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let socket = UnixStream::connect(entry.path().join(CONTROL_SOCKET)).await;
        if let Ok(peer) = socket.and_then(|socket| socket.peer_cred()) {
            pids.extend(peer.pid().and_then(Pid::from_raw));
        }
    }
    pids
}

async fn stop(dir: &Path) -> Result<()> {
    let mut was_running = stop_supervisor(dir).await?;
    // Other networks have nodes with the same names.
    if dir.join(LOCK_FILE).exists() {
        for pid in running_nodes(dir).await {
            was_running = true;
            match kill_process(pid, Signal::TERM) {
                Err(rustix::io::Errno::SRCH) => continue,
                result => result.context("cannot signal a node's process")?,
            }
            // The command line of a zombie process is empty.
            let command_line = format!("/proc/{}/cmdline", pid.as_raw_nonzero());
            let has_exited = async || fs::read(&command_line).unwrap_or_default().is_empty();
            poll::within(STOP_TIMEOUT, "a node stops", has_exited).await?;
        }
    }
    match was_running {
        true => println!("The network has stopped."),
        false => println!("No network is running in {}.", dir.display()),
    }
    Ok(())
}

/// Returns whether a supervisor was running.
async fn stop_supervisor(dir: &Path) -> Result<bool> {
    let path = dir.join(LOCK_FILE);
    // Only the lock shows that the process id in the file is still the supervisor's.
    let is_running = || {
        File::open(&path)
            .is_ok_and(|it| matches!(it.try_lock_shared(), Err(TryLockError::WouldBlock)))
    };
    if !is_running() {
        return Ok(false);
    }
    let pid = fs::read_to_string(&path)?.parse().ok().filter(|id| *id > 0);
    let pid = pid.and_then(Pid::from_raw);
    let pid = pid.with_context(|| format!("{} has no process id; try again", path.display()))?;
    kill_process(pid, Signal::TERM).context("cannot signal the network's process")?;
    poll::within(STOP_TIMEOUT, "the network stops", async || !is_running()).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parties_are_a_number_or_distinct_names() {
        let parse = |text: &str| text.parse::<Parties>();
        assert_eq!(parse("26").unwrap().0[25], "PartyZ");
        assert_eq!(String::from(parse("PartyA,PartyB").unwrap()), "2");
        assert_eq!(String::from(parse("Bank, Alice").unwrap()), "Bank,Alice");
        for invalid in ["0", "27", "256", "", "A", "bank", "Bank,", "Bank,BANK", "Notary", "A/../B"]
        {
            parse(invalid).unwrap_err();
        }
    }

    #[test]
    fn only_a_running_process_is_busy() {
        assert!(busy_time(std::process::id()) > Duration::ZERO);
        assert_eq!(busy_time(0), Duration::ZERO);
    }
}
