//! Helpers for running `quorate` processes and creating node directories.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use quorate_testkit::directory;
use quorate_testkit::ports::free_port;
use quorate_testkit::test_dir::TestDir;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, test_kill_process, waitpid};

use crate::binary;
use crate::watchdog::TIMEOUT;

/// Waits for a condition.
pub(crate) fn until<T>(description: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "not within {TIMEOUT:?}: {description}"
        );
        thread::sleep(Duration::from_millis(50));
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
    child: Child,
    output: PathBuf,
    _directory: TestDir,
}

impl Process {
    pub(crate) fn start(arguments: &[impl AsRef<str>], environment: &[(&str, String)]) -> Self {
        let directory = TestDir::new().expect("a directory for the output");
        let output = directory.path().join("output.log");
        let file = File::create(&output).expect("a file for the output");
        let child = Command::new(binary())
            .args(arguments.iter().map(AsRef::as_ref))
            .envs(environment.iter().map(|(name, value)| (*name, value)))
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("the file handle can be cloned"))
            .stderr(file)
            .spawn()
            .expect("the program starts");
        Self {
            child,
            output,
            _directory: directory,
        }
    }

    pub(crate) fn id(&self) -> i32 {
        i32::try_from(self.child.id()).expect("a process id")
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap_or_default()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send_signal(self.id(), signal);
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub(crate) fn suspend(&self) {
        self.signal(Signal::STOP);
        waitpid(Some(pid(self.id())), WaitOptions::UNTRACED)
            .expect("our process can be waited for");
    }

    /// Waits until this node has started.
    pub(crate) fn wait_until_started(&mut self) {
        until("the node has started", || {
            let status = self
                .child
                .try_wait()
                .expect("our process can be waited for");
            let output = self.output();
            assert!(
                status.is_none() && !output.contains("errorCode="),
                "{output}"
            );
            output.contains("started up and registered").then_some(())
        });
    }

    /// Waits for the process to exit and returns its exit code, or -1 if a signal killed it.
    pub(crate) fn exit_code(&mut self) -> i32 {
        let child = &mut self.child;
        let status = until("the process ends", || {
            child.try_wait().expect("our process can be waited for")
        });
        status.code().unwrap_or(-1)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(Some(_))) {
            return;
        }
        // A watchdog forwards the first SIGTERM and kills its child on the second, which a
        // suspended child needs.
        for _ in 0..2 {
            let _ = kill_process(pid(self.id()), Signal::TERM);
            let deadline = Instant::now() + Duration::from_secs(8);
            while Instant::now() < deadline {
                if matches!(self.child.try_wait(), Ok(Some(_))) {
                    return;
                }
                thread::sleep(Duration::from_millis(20));
            }
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The base directory of the only node of a network.
pub(crate) struct BaseDirectory {
    path: PathBuf,
    _root: TestDir,
}

impl BaseDirectory {
    /// Bootstraps a node and appends `extra_config` to its configuration.
    pub(crate) fn new(extra_config: &str) -> Self {
        let root = TestDir::new().expect("a directory");
        let directory = root.path().canonicalize().expect("the directory's path");
        fs::write(directory.join("Solo_node.conf"), configuration(""))
            .expect("the configuration is written");
        let bootstrap = Command::new(binary())
            .args(["network", "bootstrap", "--dir"])
            .arg(&directory)
            .output()
            .expect("the program runs");
        assert!(bootstrap.status.success(), "{bootstrap:?}");
        let path = directory.join("Solo");
        fs::write(path.join("node.conf"), configuration(extra_config))
            .expect("the configuration is written");
        Self { path, _root: root }
    }

    /// A directory with only a configuration, for tests that start no node.
    pub(crate) fn without_keys(extra_config: &str) -> Self {
        let root = TestDir::new().expect("a directory");
        let path = root.path().canonicalize().expect("the directory's path");
        fs::write(path.join("node.conf"), configuration(extra_config))
            .expect("the configuration is written");
        Self { path, _root: root }
    }

    /// Creates the directory of another instance of this node, with copied keys, its own ports and
    /// the same database.
    pub(crate) fn second_instance(&self, extra_config: &str) -> Self {
        let root = TestDir::new().expect("a directory");
        let path = root.path().canonicalize().expect("the directory's path");
        let parameters = "network-parameters";
        fs::copy(self.path.join(parameters), path.join(parameters)).expect("the file is copied");
        for name in ["certificates", "additional-node-infos"] {
            directory::copy(&self.path.join(name), &path.join(name))
                .expect("the directory is copied");
        }
        let database = self.path.join("persistence.db");
        let extra_config = format!(
            "{extra_config}\ndataSourceProperties.dataSource.url = \"jdbc:sqlite:{}\"",
            database.display()
        );
        fs::write(path.join("node.conf"), configuration(&extra_config))
            .expect("the configuration is written");
        Self { path, _root: root }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn rpc_address(&self) -> String {
        let configuration =
            fs::read_to_string(self.path.join("node.conf")).expect("the configuration is there");
        let (_, address) = configuration
            .split_once("rpcSettings.address = \"")
            .expect("an RPC address");
        let (address, _) = address
            .split_once('"')
            .expect("the address has a closing quote");
        address.to_owned()
    }

    pub(crate) fn health(&self) -> (i32, String) {
        health_in(&self.path)
    }
}

/// Runs `quorate node health` and returns its exit code and output.
pub(crate) fn health_in(base: &Path) -> (i32, String) {
    let output = Command::new(binary())
        .args(["node", "health", "-b"])
        .arg(base)
        .output()
        .expect("the program runs");
    let line = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.code().unwrap_or(-1), line)
}

fn configuration(extra_config: &str) -> String {
    format!(
        "myLegalName = \"O=Solo, L=Osaka, C=JP\"\n\
         devMode = true\n\
         p2pAddress = \"127.0.0.1:{}\"\n\
         messagingServerAddress = ${{p2pAddress}}\n\
         rpcSettings.address = \"127.0.0.1:{}\"\n\
         notary.validating = false\n\
         {extra_config}\n",
        free_port(),
        free_port()
    )
}
