//! Runs HAProxy in front of a node's two instances, with the configuration in `deploy/haproxy`.
//!
//! HAProxy does not read the lease. It routes to the instances whose ports are open, which are the
//! active ones.

use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_testkit::poll;

use super::{LocalNetwork, Ports, run, write_file};
use crate::process::Process;

/// The health check interval, one tenth of the production default.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Locations to try for the HAProxy binary. Debian installs it in `/usr/sbin`, which is not on
/// every user's `PATH`.
const BINARY_PATHS: [&str; 2] = ["haproxy", "/usr/sbin/haproxy"];
const CONFIGURATION: &str = include_str!("../../../../../deploy/haproxy/quorate.cfg");
/// The names of HAProxy's files in the network's directory.
const CONFIG_FILE: &str = "haproxy.cfg";
const ENV_FILE: &str = "haproxy.env";
/// Timeout for HAProxy to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the installed binary and its version, or an error if HAProxy is not installed.
pub(crate) fn installed() -> Result<(&'static str, String)> {
    let (binary, output) = BINARY_PATHS
        .into_iter()
        .find_map(|binary| Some((binary, run(Command::new(binary).arg("-v")).ok()?)))
        .context("HAProxy is not installed; on Debian, run: apt-get install haproxy")?;
    // "HAProxy version 2.6.12-1+deb12u1 2023/12/16 - https://haproxy.org/"
    let version = output.split_ascii_whitespace().nth(2);
    Ok((binary, version.unwrap_or("(unknown version)").to_owned()))
}

/// Writes HAProxy's files to the network's directory. Returns a command that routes the `frontend`
/// ports to the instances of `organisation`.
pub fn command(network: &LocalNetwork, organisation: &str, frontend: &Ports) -> Result<Command> {
    let services = |ports: &Ports| [("P2P", ports.p2p), ("RPC", ports.rpc), ("WEB", ports.web)];
    let interval = format!("{}ms", PROBE_INTERVAL.as_millis());
    let mut variables = vec![("PROBE_INTERVAL".to_owned(), interval)];
    for (service, port) in services(frontend) {
        variables.push((format!("{service}_BIND"), format!("127.0.0.1:{port}")));
    }
    for (number, node) in (1_u32..).zip(network.instances(organisation)) {
        variables.push((format!("NODE{number}"), "127.0.0.1".to_owned()));
        for (service, port) in services(&node.ports) {
            variables.push((format!("NODE{number}_{service}_PORT"), port.to_string()));
        }
    }
    let lines: String = variables.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
    write_file(&network.path().join(ENV_FILE), &lines)?;
    let file = network.path().join(CONFIG_FILE);
    write_file(&file, CONFIGURATION)?;
    let mut command = Command::new(installed()?.0);
    command.arg("-f").arg(file).envs(variables);
    Ok(command)
}

/// Starts [`command`] and waits until HAProxy listens on the `frontend` ports.
pub async fn start(
    network: &LocalNetwork,
    organisation: &str,
    frontend: &Ports,
) -> Result<Process> {
    let mut process = Process::new(network.path().join("haproxy.log"));
    process.spawn(command(network, organisation, frontend)?.arg("-db"))?;
    let connect = async || TcpStream::connect((Ipv4Addr::LOCALHOST, frontend.p2p));
    let waited = poll::within(START_TIMEOUT, "HAProxy listens", connect).await;
    let output = || process.output_tail();
    waited.with_context(|| format!("HAProxy did not start listening:\n{}", output()))?;
    Ok(process)
}

/// Returns the shell command that restarts HAProxy, if it has run in the network's `directory`.
pub(crate) fn restart_command(directory: &Path) -> Option<String> {
    let [variables, file] = [ENV_FILE, CONFIG_FILE].map(|name| directory.join(name));
    let variables = variables.display();
    let path = file.display();
    file.exists().then(|| format!("env $(cat {variables}) haproxy -f {path}"))
}
