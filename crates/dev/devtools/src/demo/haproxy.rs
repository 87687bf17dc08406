//! Runs HAProxy in front of a node's two instances for the failover demo.
//!
//! HAProxy does not read the lease. It routes to the instance whose ports are open, which is the
//! active one.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tokio::time::sleep;

use super::POLL_INTERVAL;
use crate::local_network::Ports;

/// Locations to try for the HAProxy binary. Debian installs it in `/usr/sbin`, which is not on
/// every user's `PATH`.
const BINARY_PATHS: [&str; 2] = ["haproxy", "/usr/sbin/haproxy"];
/// The HAProxy configuration that is shipped for production deployments.
const CONFIGURATION: &str = include_str!("../../../../../deploy/haproxy/quorate.cfg");
/// The health check interval, one tenth of the production default.
const PROBE_INTERVAL: &str = "100ms";
/// The name of HAProxy's configuration file in the network's directory.
const CONFIG_FILE: &str = "haproxy.cfg";
const ENV_FILE: &str = "haproxy.env";
/// Timeout for HAProxy to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A running HAProxy process, which is killed when this value is dropped.
#[derive(Debug)]
pub(super) struct HaProxy(Child);

impl HaProxy {
    /// Returns the installed HAProxy version, or an error if HAProxy is not installed.
    pub(super) fn version() -> Result<String> {
        let output_text = run_haproxy(|program| Command::new(program).arg("-v").output())?.stdout;
        let output_text = String::from_utf8_lossy(&output_text);
        // "HAProxy version 2.6.12-1+deb12u1 2023/12/16 - https://haproxy.org/"
        let version = output_text.split_ascii_whitespace().nth(2);
        Ok(version.unwrap_or("(unknown version)").to_owned())
    }

    /// Writes the configuration to `directory`, starts HAProxy and waits until it listens on the
    /// `frontend` ports.
    pub(super) async fn start(
        directory: &Path,
        frontend: &Ports,
        instances: [&Ports; 2],
    ) -> Result<Self> {
        let file = directory.join(CONFIG_FILE);
        fs::write(&file, CONFIGURATION)
            .with_context(|| format!("cannot write {}", file.display()))?;
        let variables = environment(frontend, instances);
        let lines: String = (variables.iter())
            .map(|(name, value)| format!("{name}={value}\n"))
            .collect();
        let env_file = directory.join(ENV_FILE);
        fs::write(&env_file, lines)
            .with_context(|| format!("cannot write {}", env_file.display()))?;
        let log = directory.join("haproxy.log");
        let output =
            File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
        let child = run_haproxy(|program| {
            Command::new(program)
                .arg("-db")
                .arg("-f")
                .arg(&file)
                .envs(variables.iter().map(|(name, value)| (name, value)))
                .stdin(Stdio::null())
                .stdout(output.try_clone()?)
                .stderr(output.try_clone()?)
                .spawn()
        })?;
        let mut proxy = Self(child);
        let started_at = Instant::now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, frontend.p2p)).is_err() {
            let exit_status = proxy.0.try_wait()?;
            if exit_status.is_some() || started_at.elapsed() > START_TIMEOUT {
                let output_text = fs::read_to_string(&log).unwrap_or_default();
                bail!("HAProxy did not start listening:\n{output_text}");
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(proxy)
    }

    /// Returns the shell command that restarts HAProxy with the files in `directory`.
    pub(super) fn restart_command(directory: &Path) -> String {
        format!(
            "env $(cat {}) haproxy -f {}",
            directory.join(ENV_FILE).display(),
            directory.join(CONFIG_FILE).display()
        )
    }

    /// Returns HAProxy's process id.
    pub(super) fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for HaProxy {
    fn drop(&mut self) {
        // Errors cannot be reported from `drop`.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn run_haproxy<T>(mut run: impl FnMut(&str) -> io::Result<T>) -> Result<T> {
    for program in BINARY_PATHS {
        match run(program) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result.with_context(|| format!("cannot run {program}")),
        }
    }
    bail!("HAProxy is not installed; on Debian, run: apt-get install haproxy")
}

/// Returns the environment variables that the HAProxy configuration refers to.
fn environment(frontend: &Ports, instances: [&Ports; 2]) -> Vec<(String, String)> {
    let mut variables = vec![("PROBE_INTERVAL".to_owned(), PROBE_INTERVAL.to_owned())];
    for (service, port) in [
        ("P2P", frontend.p2p),
        ("RPC", frontend.rpc),
        ("WEB", frontend.web),
    ] {
        variables.push((format!("{service}_BIND"), format!("127.0.0.1:{port}")));
    }
    for (node, ports) in ["NODE1", "NODE2"].into_iter().zip(instances) {
        variables.push((node.to_owned(), "127.0.0.1".to_owned()));
        for (service, port) in [("P2P", ports.p2p), ("RPC", ports.rpc), ("WEB", ports.web)] {
            variables.push((format!("{node}_{service}_PORT"), port.to_string()));
        }
    }
    variables
}
