//! Helpers for running `quorate` processes and creating node directories.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_devtools::local_network::bootstrap;
use quorate_devtools::process;
use quorate_testkit::directory;
use quorate_testkit::poll::{Outcome, within_blocking};
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::{self, Postgres};
use quorate_testkit::test_dir::TestDir;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, test_kill_process, waitpid};

use crate::quorate;
use crate::watchdog::TIMEOUT;

/// Blocks until a condition holds.
pub(crate) fn until<O: Outcome>(description: &str, condition: impl FnMut() -> O) -> O::Value {
    within_blocking(TIMEOUT, description, condition).unwrap()
}

#[track_caller]
pub(crate) fn assert_contains(output: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(output.contains(fragment), "no {fragment:?} in: {output}");
    }
}

fn pid(id: i32) -> Pid {
    Pid::from_raw(id).expect("a process id is not 0")
}

pub(crate) fn send_signal(id: i32, signal: Signal) {
    kill_process(pid(id), signal).expect("our process can be signalled");
}

pub(crate) fn is_running(id: i32) -> bool {
    test_kill_process(pid(id)).is_ok()
}

/// A `quorate` process. Dropping it stops the process and its children.
pub(crate) struct Process {
    child: process::Process,
    directory: TestDir,
}

impl Process {
    /// Starts `quorate`. The first argument is the subcommand.
    pub(crate) fn start(arguments: &[&str], environment: &[(&str, String)]) -> Self {
        let directory = TestDir::new().unwrap();
        let mut child = process::Process::new(directory.path().join("output.log"));
        let mut command = quorate(arguments[0]);
        command.args(&arguments[1..]).envs(environment.to_vec());
        child.spawn(&mut command).unwrap();
        Self { child, directory }
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.directory.path().join("output.log")).unwrap_or_default()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child.signal(signal).unwrap();
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub(crate) fn suspend(&self) {
        self.signal(Signal::STOP);
        let id = self.child.pid().unwrap().cast_signed();
        waitpid(Some(pid(id)), WaitOptions::UNTRACED).unwrap();
    }

    /// Sends SIGTERM, expects a clean exit, and returns the output.
    #[track_caller]
    pub(crate) fn stop(&mut self) -> String {
        self.signal(Signal::TERM);
        self.expect_exit(0)
    }

    /// Waits for the process to exit with `code`, and returns its output.
    #[track_caller]
    pub(crate) fn expect_exit(&mut self, code: i32) -> String {
        assert_eq!(self.exit_code(), code, "{}", self.output());
        self.output()
    }

    /// Waits for the process to exit and returns its exit code, or -1 if a signal killed it.
    pub(crate) fn exit_code(&mut self) -> i32 {
        let status = until("the process ends", || self.child.try_wait().unwrap());
        status.code().unwrap_or(-1)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // A watchdog forwards the first SIGTERM and kills its child on the second, which a
        // suspended child needs. Dropping `child` then kills a process that is still running.
        for _ in 0..2 {
            let _ = self.child.signal(Signal::TERM);
            let exited = || !matches!(self.child.try_wait(), Ok(None));
            let _ = within_blocking(Duration::from_secs(8), "the process ends", exited);
        }
    }
}

/// The base directory of the only node of a network.
pub(crate) struct BaseDirectory {
    path: PathBuf,
    p2p_port: u16,
    rpc_port: u16,
    _root: TestDir,
}

impl BaseDirectory {
    /// Bootstraps a node and appends `extra_config` to its configuration.
    pub(crate) fn new(extra_config: &str) -> Self {
        let mut base = Self::without_keys("");
        let generated = base.path.join("node.conf");
        fs::rename(generated, base.path.join("Solo_node.conf")).unwrap();
        bootstrap(quorate, &base.path).unwrap();
        base.path.push("Solo");
        base.configure(extra_config);
        base
    }

    /// Creates `database` on `server`, and bootstraps a node that uses it.
    pub(crate) fn on_postgres(server: &Postgres, database: &str) -> Self {
        server.create_database(database).unwrap();
        let port = server.port();
        let user = postgres::USER;
        Self::new(&format!(
            "dataSourceProperties.dataSource {{ \
             url = \"jdbc:postgresql://127.0.0.1:{port}/{database}\", user = {user} }}"
        ))
    }

    /// A directory with only a configuration, for tests that start no node.
    pub(crate) fn without_keys(extra_config: &str) -> Self {
        let root = TestDir::new().unwrap();
        let base = Self {
            path: root.path().canonicalize().unwrap(),
            p2p_port: free_port(),
            rpc_port: free_port(),
            _root: root,
        };
        base.configure(extra_config);
        base
    }

    /// Creates the directory of another instance of this node, with copied keys, its own ports and
    /// the same database.
    pub(crate) fn second_instance(&self, extra_config: &str) -> Self {
        let second = Self::without_keys(&format!(
            "{extra_config}\ndataSourceProperties.dataSource.url = \"jdbc:sqlite:{}\"",
            self.path.join("persistence.db").display()
        ));
        let parameters = "network-parameters";
        fs::copy(self.path.join(parameters), second.path.join(parameters)).unwrap();
        for name in ["certificates", "additional-node-infos"] {
            directory::copy(&self.path.join(name), &second.path.join(name)).unwrap();
        }
        second.check(&["node", "generate-node-info"], 0, &[]);
        second
    }

    /// Writes a minimal configuration, so that the tests cover the defaults, and `extra_config`.
    pub(crate) fn configure(&self, extra_config: &str) {
        let text = format!(
            "myLegalName = \"O=Solo, L=Osaka, C=JP\"\n\
             devMode = true\n\
             p2pAddress = \"127.0.0.1:{}\"\n\
             messagingServerAddress = ${{p2pAddress}}\n\
             rpcSettings.address = \"{}\"\n\
             notary.validating = false\n\
             {extra_config}\n",
            self.p2p_port,
            self.rpc_address()
        );
        fs::write(self.path.join("node.conf"), text).unwrap();
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn rpc_address(&self) -> String {
        format!("127.0.0.1:{}", self.rpc_port)
    }

    /// Starts a `quorate` command on this directory.
    pub(crate) fn spawn(&self, command: &[&str], environment: &[(&str, String)]) -> Process {
        let arguments = [command, &["-b", self.path.to_str().unwrap()]].concat();
        Process::start(&arguments, environment)
    }

    /// Runs a command that must exit with `code` and print all of `expected`. Returns the output.
    #[track_caller]
    pub(crate) fn check(&self, command: &[&str], code: i32, expected: &[&str]) -> String {
        let output = self.spawn(command, &[]).expect_exit(code);
        assert_contains(&output, expected);
        output
    }

    /// Starts the node and waits until it is active.
    pub(crate) fn start_node(&self) -> Process {
        let mut node = self.spawn(&["node"], &[]);
        until("the node has started", || {
            let status = node.child.try_wait().unwrap();
            let output = node.output();
            assert!(status.is_none(), "{output}");
            assert!(!output.contains("errorCode="), "{output}");
            output.contains("started up and registered")
        });
        node
    }

    pub(crate) fn health(&self) -> (i32, String) {
        health_in(&self.path)
    }
}

/// Runs `quorate node health` and returns its exit code and output.
pub(crate) fn health_in(base: &Path) -> (i32, String) {
    let output =
        quorate("node").args(["health", "-b"]).arg(base).output().expect("the program runs");
    let line = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.code().unwrap_or(-1), line)
}
