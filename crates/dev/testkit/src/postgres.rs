//! Runs a private PostgreSQL server from the installed binaries, for tests and benchmarks.
//!
//! [`Postgres::start`] creates a cluster in a temporary directory and runs it on a free port as an
//! unprivileged user, because PostgreSQL does not run as root. The server stops when the value is
//! dropped. It also stops if this process dies, because a supervising shell watches a pipe that
//! only this process holds open.
//!
//! This module manages only the server, not the data in it. Start reading at [`Postgres`].
//! [`Postgres::start_replica`] adds a streaming replica.

mod patroni;
mod pgbouncer;
mod replication;

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Output, Stdio};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::ports::free_port;
use crate::proxy::Proxy;
use crate::test_dir::{TestDir, create_log};

pub use patroni::PatroniCluster;
pub use pgbouncer::PgBouncer;
pub use replication::{ReplicationMode, multi_host_url};

/// The timeout for the PostgreSQL server to start or stop.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A stop that takes longer than this may be waiting for a client.
const SLOW_STOP: Duration = Duration::from_millis(200);

/// The poll interval while waiting for the server to start or stop.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The superuser of the private cluster. Local connections need no password.
pub const USER: &str = "quorate";

/// An error from starting or controlling the private PostgreSQL server.
#[derive(Debug, thiserror::Error)]
pub enum PostgresError {
    /// The PostgreSQL server binaries were not found.
    #[error(
        "cannot find the PostgreSQL server binaries (initdb, postgres, psql) in {searched}; \
         install them (Debian, Ubuntu: apt-get install postgresql)"
    )]
    NotInstalled {
        /// The directories that were searched for the PostgreSQL binaries.
        searched: String,
    },
    /// This process runs as root, and there is no unprivileged account for the server.
    #[error(
        "PostgreSQL cannot run as root, and neither the user 'postgres' nor the user \
         'nobody' exists"
    )]
    NoUnprivilegedUser,
    /// An external command could not be started.
    #[error("cannot run {program}")]
    Run {
        /// The name of the external command, such as `initdb` or `psql`.
        program: String,
        /// The I/O error from starting the command.
        #[source]
        source: io::Error,
    },
    /// An external command exited with a failure status.
    #[error("{program} failed: {output}")]
    Failed {
        /// The name of the external command, such as `initdb` or `psql`.
        program: String,
        /// The command's standard error and standard output.
        output: String,
    },
    /// A file or directory of the cluster could not be created or read.
    #[error("cannot prepare {path}")]
    File {
        /// The path of the PostgreSQL server's file or directory that cannot be accessed.
        path: PathBuf,
        /// The I/O error from accessing the path.
        #[source]
        source: io::Error,
    },
    /// The private PostgreSQL server did not become ready for connections in time.
    #[error(
        "the PostgreSQL server on port {port} did not become ready within {TIMEOUT:?}; \
         server log: {log}"
    )]
    NotReady {
        /// The TCP port of the PostgreSQL server that did not become ready.
        port: u16,
        /// The server's log since its last start.
        log: String,
    },
    /// The server did not stop within the timeout.
    #[error(
        "the PostgreSQL server on port {port} did not stop within {TIMEOUT:?}; server log: {log}"
    )]
    NotStopped {
        /// The TCP port of the PostgreSQL server that did not stop.
        port: u16,
        /// The last lines of the server's log.
        log: String,
    },
    /// The server did not reach an expected state, such as streaming from its primary.
    #[error(transparent)]
    TimedOut(#[from] crate::poll::TimedOut),
}

/// The settings of a private PostgreSQL server.
#[derive(Debug, Clone)]
pub struct PostgresOptions {
    /// Whether commits are synced to disk. Tests disable this for speed, and benchmarks need it
    /// enabled.
    pub durable: bool,
    /// Additional `postgresql.conf` settings, such as `("max_connections", "300")`.
    pub settings: Vec<(String, String)>,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        Self { durable: true, settings: Vec::new() }
    }
}

/// A private PostgreSQL server, which is stopped when dropped. Its methods block the calling
/// thread.
#[derive(Debug)]
pub struct Postgres {
    bin_dir: PathBuf,
    account: Option<Account>,
    dir: tempfile::TempDir,
    /// In a test, holds the server's log so that it is saved and shown. Demos and benchmarks keep
    /// the log in `dir`.
    logs: Option<TestDir>,
    port: u16,
    running: Mutex<Option<ServerProcess>>,
    /// On a replica, the proxy through which it streams from its primary.
    upstream: Mutex<Option<Proxy>>,
}

/// The unprivileged account that runs the server if this process runs as root.
#[derive(Debug, Clone)]
struct Account {
    user: u32,
    group: u32,
}

#[derive(Debug)]
struct ServerProcess {
    /// A shell that runs the server and stops it when a line or end of file arrives on its standard
    /// input.
    supervisor: Child,
    stdin: Option<ChildStdin>,
}

impl Postgres {
    /// Creates a new PostgreSQL data directory and starts a server on it.
    pub fn start(options: &PostgresOptions) -> Result<Self, PostgresError> {
        let server = Self::without_data()?;
        server.initialise(options)?;
        server.ensure_running()?;
        Ok(server)
    }

    /// Reserves a directory and a port for a server.
    fn without_data() -> Result<Self, PostgresError> {
        let bin_dir = find_binaries()?;
        let account = unprivileged_account()?;
        let dir = tempfile::Builder::new()
            .prefix("quorate-postgres-")
            .tempdir()
            .map_err(file_error(&std::env::temp_dir()))?;
        if let Some(account) = &account {
            chown(dir.path(), Some(account.user), Some(account.group))
                .map_err(file_error(dir.path()))?;
        }
        let logs = crate::target_dir().map(|_| TestDir::new()).transpose();
        let logs = logs.map_err(file_error(&std::env::temp_dir()))?;
        Ok(Self {
            bin_dir,
            account,
            dir,
            logs,
            port: free_port(),
            running: Mutex::new(None),
            upstream: Mutex::new(None),
        })
    }

    /// Returns a server that all tests in this process share. The first call starts it, and
    /// dropping the last reference stops it. The server runs with `fsync` disabled.
    pub fn shared() -> Result<Arc<Self>, PostgresError> {
        static SHARED: Mutex<Weak<Postgres>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(server) = shared.upgrade() {
            return Ok(server);
        }
        let server =
            Arc::new(Self::start(&PostgresOptions { durable: false, settings: Vec::new() })?);
        *shared = Arc::downgrade(&server);
        Ok(server)
    }

    fn initdb(&self) -> Result<(), PostgresError> {
        let mut initdb = self.unprivileged_command(self.bin_dir.join("initdb"));
        initdb.current_dir(self.dir.path()).stdin(Stdio::null());
        initdb.arg("-D").arg(self.data_dir());
        initdb.args(["-U", USER, "-A", "trust", "-E", "UTF8", "--locale=C"]);
        initdb.args(["--no-sync", "--wal-segsize=4"]);
        check_output("initdb", initdb.output()).map(drop)
    }

    /// Returns the directory in which test processes cache the output of `initdb`. Under nextest
    /// each test starts its own server, and a copy takes a sixth of the CPU time of `initdb`. The
    /// name changes when PostgreSQL is upgraded.
    fn template_dir(&self) -> Option<PathBuf> {
        let initdb = fs::metadata(self.bin_dir.join("initdb")).ok()?;
        let owner = fs::metadata(self.dir.path()).ok()?.uid();
        let name = format!("postgres-{owner}-{}-{}", initdb.ino(), initdb.mtime());
        Some(crate::target_dir()?.join("tmp").join(name))
    }

    fn create_data_dir(&self) -> Result<(), PostgresError> {
        let copy = |from: &Path, to: &Path| {
            check_output("cp", Command::new("cp").arg("-a").args([from, to]).output()).map(drop)
        };
        match self.template_dir() {
            None => self.initdb(),
            Some(template_dir) if template_dir.exists() => copy(&template_dir, &self.data_dir()),
            Some(template_dir) => {
                self.initdb()?;
                // The rename publishes only a complete copy. It fails if another test was faster,
                // which is harmless.
                if let Ok(staging) = tempfile::tempdir_in(template_dir.with_file_name("")) {
                    let staged = staging.path().join("data");
                    copy(&self.data_dir(), &staged)?;
                    let _ = fs::rename(staged, template_dir);
                }
                Ok(())
            }
        }
    }

    fn initialise(&self, options: &PostgresOptions) -> Result<(), PostgresError> {
        self.create_data_dir()?;
        let durability = if options.durable { "on" } else { "off" };
        let mut settings = format!(
            "listen_addresses = '127.0.0.1'\nunix_socket_directories = ''\nmax_connections = 200\n\
             fsync = {durability}\nsynchronous_commit = on\nfull_page_writes = {durability}\n"
        );
        for (name, value) in &options.settings {
            settings.push_str(&format!("{name} = '{}'\n", value.replace('\'', "''")));
        }
        // PostgreSQL reads this file last, so it overrides the settings from `initdb`.
        let path = self.data_dir().join("postgresql.auto.conf");
        fs::write(&path, settings).map_err(file_error(&path))
    }

    /// Restarts the server after [`stop`](Self::stop) or [`kill`](Self::kill), with the same port
    /// and data. Does nothing if the server is running.
    pub fn ensure_running(&self) -> Result<(), PostgresError> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if running.is_some() {
            return Ok(());
        }
        let log = create_log(&self.log_path()).map_err(file_error(&self.log_path()))?;
        // `read` returns when this process writes a signal name, closes the pipe or dies.
        let script = concat!(
            r#""$0" "$@" </dev/null & server=$!; "#,
            r#"read -r line; kill -"${line:-QUIT}" $server; wait $server"#
        );
        let mut supervisor = self.unprivileged_command("sh");
        supervisor.args(["-c", script]).arg(self.bin_dir.join("postgres"));
        supervisor.arg("-D").arg(self.data_dir()).args(["-p", &self.port.to_string()]);
        let stderr = log.try_clone().map_err(file_error(&self.log_path()))?;
        let mut supervisor = supervisor
            .current_dir(self.dir.path())
            .stdin(Stdio::piped())
            .stdout(log)
            .stderr(stderr)
            .spawn()
            .map_err(|source| PostgresError::Run { program: "postgres".into(), source })?;
        let stdin = supervisor.stdin.take();
        *running = Some(ServerProcess { supervisor, stdin });
        drop(running);
        self.wait_until_ready()
    }

    fn wait_until_ready(&self) -> Result<(), PostgresError> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            // The postmaster writes its status to the eighth line of the pid file.
            let state = fs::read_to_string(self.pid_path()).unwrap_or_default();
            if state.lines().nth(7).map(str::trim) == Some("ready") {
                return Ok(());
            }
            let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
            let has_exited =
                running.as_mut().is_some_and(|r| matches!(r.supervisor.try_wait(), Ok(Some(_))));
            // The supervisor keeps running if the server cannot bind its port, so check the log
            // too.
            if has_exited || self.log().contains("could not bind") {
                break;
            }
            drop(running);
            thread::sleep(POLL_INTERVAL);
        }
        Err(PostgresError::NotReady { port: self.port, log: self.log() })
    }

    /// Shuts the server down cleanly. Open connections are closed, and the next start needs no
    /// crash recovery.
    pub fn stop(&self) -> Result<(), PostgresError> {
        self.stop_with_signal("INT")
    }

    /// Stops the server immediately to simulate a crash. The next start runs crash recovery.
    pub fn kill(&self) -> Result<(), PostgresError> {
        self.stop_with_signal("QUIT")
    }

    fn stop_with_signal(&self, signal: &str) -> Result<(), PostgresError> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(mut process) = running.take() else {
            return Ok(());
        };
        if let Some(mut stdin) = process.stdin.take() {
            // The write fails if the supervisor has already exited, which is harmless.
            let _ = io::Write::write_all(&mut stdin, format!("{signal}\n").as_bytes());
        }
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            if matches!(process.supervisor.try_wait(), Ok(Some(_))) {
                return Ok(());
            }
            if started.elapsed() >= SLOW_STOP {
                self.terminate_silent_connections();
            }
            thread::sleep(POLL_INTERVAL);
        }
        let _ = process.supervisor.kill();
        let log = self.log();
        let lines = Vec::from_iter(log.lines());
        let log = lines[lines.len().saturating_sub(20)..].join("\n");
        Err(PostgresError::NotStopped { port: self.port, log })
    }

    /// Terminates the server processes whose clients have not sent a startup packet.
    ///
    /// Before version 18, a shutdown does not signal the processes that only reject a connection.
    /// It waits for them, which takes a minute if the client is frozen or cut off.
    fn terminate_silent_connections(&self) {
        let command_line = |pid: u32| fs::read(format!("/proc/{pid}/cmdline")).ok();
        let Some(postmaster) = self.pid() else { return };
        // Until it has read the packet, a process keeps the postmaster's command line.
        let Some(inherited) = command_line(postmaster) else { return };
        for pid in child_pids(postmaster) {
            if command_line(pid).as_ref() == Some(&inherited) {
                send_signal(pid, Signal::TERM);
            }
        }
    }

    /// Returns the server's TCP port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the process id of the postmaster, or `None` if the server is not running.
    pub fn pid(&self) -> Option<u32> {
        let text = fs::read_to_string(self.pid_path()).ok()?;
        text.lines().next()?.trim().parse().ok()
    }

    /// Returns the connection URL of `database` on this server.
    pub fn url(&self, database: &str) -> String {
        format!("postgres://{USER}@127.0.0.1:{}/{database}", self.port)
    }

    /// Creates an empty database and returns its URL.
    pub fn create_database(&self, name: &str) -> Result<String, PostgresError> {
        let quoted = name.replace('"', "\"\"");
        let sql = format!("CREATE DATABASE \"{quoted}\" TEMPLATE template0");
        self.psql("postgres", &sql)?;
        Ok(self.url(name))
    }

    /// Runs SQL as the superuser in `database`, and returns the output of `psql` without headers or
    /// alignment.
    pub fn psql(&self, database: &str, sql: &str) -> Result<String, PostgresError> {
        check_output("psql", self.psql_command(self.port, database).args(["-c", sql]).output())
    }

    /// Sends `count` empty queries on one connection, and returns the time that each took. `port`
    /// is the server's own port or that of a proxy in front of it.
    pub fn measure_round_trips(
        &self,
        port: u16,
        count: usize,
    ) -> Result<Vec<Duration>, PostgresError> {
        let mut psql = self.psql_command(port, "postgres");
        psql.env("LC_ALL", "C").args(["-c", "\\timing on"]).args(["-c", ";"].repeat(count));
        let output = check_output("psql", psql.output())?;
        // Each line has the form `Time: 2.154 ms`.
        let parse = |line: &str| -> Option<Duration> {
            let millis: f64 = line.split(' ').nth(1)?.parse().ok()?;
            Duration::try_from_secs_f64(millis / 1000.0).ok()
        };
        let times: Option<Vec<Duration>> = output.lines().map(parse).collect();
        times.ok_or_else(|| PostgresError::Failed { program: "psql".into(), output })
    }

    fn psql_command(&self, port: u16, database: &str) -> Command {
        let mut psql = Command::new(self.bin_dir.join("psql"));
        psql.args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1"]);
        psql.args(["-h", "127.0.0.1", "-U", USER]);
        psql.args(["-p", &port.to_string(), "-d", database]).stdin(Stdio::null());
        psql
    }

    /// Accepts clients from the addresses in `network`, such as `10.0.0.0/8`, without a password.
    pub fn trust(&self, network: &str) -> Result<(), PostgresError> {
        let path = self.data_dir().join("pg_hba.conf");
        let rules = fs::read_to_string(&path).map_err(file_error(&path))?;
        let rules = format!("{rules}host all all {network} trust\n");
        fs::write(&path, rules).map_err(file_error(&path))?;
        self.psql("postgres", "SELECT pg_reload_conf()").map(drop)
    }

    /// Returns the server's log since its last start.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn log_path(&self) -> PathBuf {
        let logs = self.logs.as_ref();
        let dir = logs.map_or(self.dir.path(), TestDir::path);
        dir.join("postgres.log")
    }

    fn pid_path(&self) -> PathBuf {
        self.data_dir().join("postmaster.pid")
    }

    /// Builds a command for `program` that runs as the unprivileged account if this process runs as
    /// root.
    fn unprivileged_command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let Some(Account { user, group }) = &self.account else {
            return Command::new(program);
        };
        let mut command = Command::new("setpriv");
        command.args([format!("--reuid={user}"), format!("--regid={group}")]);
        command.args(["--clear-groups", "--"]).arg(program);
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // The data is about to be deleted, so a clean shutdown is unnecessary.
        let _ = self.kill();
    }
}

/// Returns the process ids of the children of `parent`, such as the processes of a postmaster.
pub fn child_pids(parent: u32) -> Vec<u32> {
    let is_child = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let found = status.lines().find_map(|line| line.strip_prefix("PPid:"));
        found.and_then(|number| number.trim().parse().ok()) == Some(parent)
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_child).collect()
}

/// Sends a signal to a process, unless it has exited.
fn send_signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> PostgresError + use<> {
    let path = path.to_owned();
    move |source| PostgresError::File { path, source }
}

fn check_output(program: &str, output: io::Result<Output>) -> Result<String, PostgresError> {
    let output = output.map_err(|source| PostgresError::Run { program: program.into(), source })?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let text = stdout.trim_end();
    if output.status.success() {
        return Ok(text.to_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(PostgresError::Failed {
        program: program.into(),
        output: format!("{}{text}", stderr.trim_end()),
    })
}

/// Finds the directory that contains `initdb`, `postgres` and `psql`. Searches Debian's
/// installations (newest first), then `pg_config --bindir`, then `PATH`. If `TEST_POSTGRES_BIN` is
/// set, only that directory is searched.
fn find_binaries() -> Result<PathBuf, PostgresError> {
    let has_all_binaries = |path: &&PathBuf| {
        ["initdb", "postgres", "psql"].iter().all(|name| path.join(name).is_file())
    };
    if let Some(dir) = std::env::var_os("TEST_POSTGRES_BIN").map(PathBuf::from) {
        let searched = format!("{} (TEST_POSTGRES_BIN)", dir.display());
        let found = Some(&dir).filter(has_all_binaries).cloned();
        return found.ok_or(PostgresError::NotInstalled { searched });
    }
    let mut candidates: Vec<(u32, PathBuf)> = fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            let version = entry.file_name().to_str()?.parse().ok()?;
            Some((version, entry.path().join("bin")))
        })
        .collect();
    candidates.sort_by(|a, b| b.cmp(a));
    let mut dirs: Vec<PathBuf> = candidates.into_iter().map(|(_, path)| path).collect();
    if let Ok(output) = Command::new("pg_config").arg("--bindir").output() {
        dirs.push(String::from_utf8_lossy(&output.stdout).trim().into());
    }
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    dirs.extend(std::env::split_paths(&search_path));
    dirs.iter().find(has_all_binaries).cloned().ok_or_else(|| PostgresError::NotInstalled {
        searched: format!(
            "/usr/lib/postgresql/*/bin, pg_config --bindir and PATH ({} directories)",
            dirs.len()
        ),
    })
}

/// Returns the account that should run the server, or `None` if this process is not root and can
/// run the server itself.
fn unprivileged_account() -> Result<Option<Account>, PostgresError> {
    let proc_self = Path::new("/proc/self");
    let metadata = fs::metadata(proc_self).map_err(file_error(proc_self))?;
    if metadata.uid() != 0 {
        return Ok(None);
    }
    let accounts = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let find = |account_name: &str| {
        accounts.lines().find_map(|line| {
            let fields: Vec<&str> = line.split(':').collect();
            match fields[..] {
                [name, _, user, group, ..] if name == account_name => {
                    Some(Account { user: user.parse().ok()?, group: group.parse().ok()? })
                }
                _ => None,
            }
        })
    };
    find("postgres").or_else(|| find("nobody")).map(Some).ok_or(PostgresError::NoUnprivilegedUser)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;
    use crate::poll;

    #[test]
    fn server_survives_crash_and_stops_on_drop() {
        let server = Postgres::start(&PostgresOptions::default())
            .expect("the private PostgreSQL server starts");
        server.create_database("one").unwrap();
        server.psql("one", "CREATE TABLE t (x bigint); INSERT INTO t VALUES (7)").unwrap();
        server.kill().unwrap();
        assert!(server.psql("one", "SELECT 1").is_err());
        server.ensure_running().unwrap();
        assert_eq!(server.psql("one", "SELECT x FROM t").unwrap(), "7");
        let pid = server.pid().unwrap();
        drop(server);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }

    #[test]
    fn silent_client_does_not_delay_a_stop() {
        let server = Postgres::start(&PostgresOptions::default()).unwrap();
        let connect_silently = || {
            let client = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
            // The server accepts connections in order.
            let _ = server.psql("postgres", "SELECT 1");
            client
        };
        for stop in [Postgres::stop, Postgres::kill] {
            server.ensure_running().unwrap();
            // A smart shutdown waits for the first client, and rejects the second.
            let _accepted = connect_silently();
            send_signal(server.pid().unwrap(), Signal::TERM);
            let is_rejecting = || server.psql("postgres", "SELECT 1").is_err();
            poll::within_blocking(TIMEOUT, "the shutdown starts", is_rejecting).unwrap();
            let _rejected = connect_silently();
            stop(&server).unwrap();
        }
    }
}
