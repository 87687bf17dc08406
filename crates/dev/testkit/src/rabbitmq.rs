//! Runs a private RabbitMQ 4 broker, set up as `docs/how-to/external-broker.md` describes.

use std::io;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use tempfile::TempDir;

use crate::poll;
use crate::ports::free_port;

/// The only user of the broker.
pub const USER: &str = "quorate";
/// The password of [`USER`].
pub const PASSWORD: &str = "broker-password";

const PROGRAM: &str = "rabbitmq-server";
/// Startup takes seconds on an idle machine, and minutes on a busy one.
const START_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_SYMLINKS: usize = 8;
const DEFINITIONS: &str = include_str!("../../../../deploy/broker/definitions.json");

/// An unclustered broker, which is killed when dropped.
#[derive(Debug)]
pub struct RabbitMq {
    dir: TempDir,
    /// The port on 127.0.0.1 for AMQP without TLS.
    pub port: u16,
    /// The port on 127.0.0.1 for AMQP with TLS.
    pub tls_port: u16,
    /// A shell that kills its process group when its standard input is closed.
    supervisor: Option<Child>,
}

impl RabbitMq {
    /// Writes the configuration and a self-signed certificate. Does not start the broker.
    pub fn new() -> io::Result<Self> {
        let dir = tempfile::tempdir()?;
        let port = free_port();
        let tls_port = free_port();
        let path = dir.path().display();
        let settings = format!(
            "listeners.tcp.1 = 127.0.0.1:{port}\nlisteners.ssl.1 = 127.0.0.1:{tls_port}\n\
             ssl_options.certfile = {path}/certificate.pem\nssl_options.keyfile = {path}/key.pem\n\
             ssl_options.verify = verify_none\nssl_options.fail_if_no_peer_cert = false\n\
             distribution.listener.interface = 127.0.0.1\n\
             definitions.import_backend = local_filesystem\n\
             definitions.local.path = {path}/definitions.json\n"
        );
        fs::write(dir.path().join("rabbitmq.conf"), settings)?;
        let definitions = DEFINITIONS.replace("CHANGE-ME", PASSWORD);
        fs::write(dir.path().join("definitions.json"), definitions)?;
        let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
                         -keyout key.pem -out certificate.pem -subj /CN=broker";
        let mut openssl = Command::new("openssl");
        let output = openssl.args(arguments.split(' ')).current_dir(&dir).output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
        }
        Ok(Self { dir, port, tls_port, supervisor: None })
    }

    /// Returns the broker's certificate in PEM.
    pub fn certificate(&self) -> io::Result<String> {
        fs::read_to_string(self.dir.path().join("certificate.pem"))
    }

    /// Starts the broker without waiting for it.
    pub fn spawn(&mut self) -> io::Result<()> {
        let dir = self.dir.path();
        let mut path = vec![program_directory()?];
        path.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
        let output = fs::File::create(dir.join("console.log"))?;
        // Erlang would start epmd as a daemon, which would outlive the test.
        let script = format!("epmd & {PROGRAM} & read -r line; kill -KILL 0");
        // Idle schedulers must not spin, because other processes need the CPUs.
        let erlang = "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false";
        let supervisor = Command::new("sh")
            .args(["-c", &script])
            .env("PATH", env::join_paths(path).map_err(io::Error::other)?)
            .env("HOME", dir)
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("ERL_EPMD_PORT", free_port().to_string())
            .env("RABBITMQ_DIST_PORT", free_port().to_string())
            .env("RABBITMQ_NODENAME", "rabbit@localhost")
            .env("RABBITMQ_CONFIG_FILE", dir.join("rabbitmq.conf"))
            .env("RABBITMQ_ENABLED_PLUGINS_FILE", dir.join("plugins"))
            .env("RABBITMQ_MNESIA_BASE", dir.join("data"))
            .env("RABBITMQ_LOG_BASE", dir.join("log"))
            .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", erlang)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        self.supervisor = Some(supervisor);
        Ok(())
    }

    /// Blocks until the broker accepts connections.
    pub fn wait_until_ready(&self) -> io::Result<()> {
        let ready = poll::within_blocking(START_TIMEOUT, "RabbitMQ listens", || self.connect());
        ready.map(drop).map_err(|error| {
            let output = fs::read_to_string(self.dir.path().join("console.log"));
            io::Error::other(format!("{error}\n{}", output.unwrap_or_default()))
        })
    }

    /// Kills the broker with SIGKILL, and deletes all its data.
    pub fn kill_and_wipe(&mut self) -> io::Result<()> {
        self.kill();
        let wipe = || match self.connect() {
            Ok(_) => Err(io::Error::other("the port is still open")),
            Err(_) => fs::remove_dir_all(self.dir.path().join("data")),
        };
        poll::within_blocking(poll::TIMEOUT, "RabbitMQ is wiped", wipe).map_err(io::Error::other)
    }

    /// Kills the broker with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut supervisor) = self.supervisor.take() {
            // Waiting closes the standard input first.
            let _ = supervisor.wait();
        }
    }

    fn connect(&self) -> io::Result<TcpStream> {
        TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))
    }
}

impl Drop for RabbitMq {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Finds the program on the PATH, and follows symbolic links to the directory that also has Erlang.
fn program_directory() -> io::Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).find(|dir| dir.join(PROGRAM).exists());
    let missing = format!("{PROGRAM} is not on the PATH; `scripts/prepare full` installs it");
    let found = found.ok_or_else(|| io::Error::other(missing))?;
    let follow = |dir: &PathBuf| {
        let target = dir.join(fs::read_link(dir.join(PROGRAM)).ok()?);
        Some(target.parent()?.to_owned())
    };
    let mut chain = std::iter::successors(Some(found.clone()), follow).take(MAX_SYMLINKS);
    Ok(chain.find(|dir| dir.join("erl").exists()).unwrap_or(found))
}
