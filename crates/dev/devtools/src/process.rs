//! Starts, signals and stops the child processes of demos and benchmarks. No process outlives its
//! [`Process`], unless it is detached.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

/// Poll interval while waiting for a process to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of lines from the end of a log that are included in an error.
const TAIL_LINES: usize = 20;

/// The server program if `--server` is not given. It is looked up on `PATH`.
pub(crate) const DEFAULT_SERVER: &str = "quorate";

static SERVER: OnceLock<PathBuf> = OnceLock::new();

/// Selects the program that [`quorate`] runs. Fails if it is called twice.
pub(crate) fn set_server(program: &Path) -> Result<()> {
    // A child process may start in another directory.
    let has_directory = program.components().count() > 1;
    let program = if has_directory { std::path::absolute(program)? } else { program.to_owned() };
    ensure!(SERVER.set(program).is_ok(), "the server program is already selected");
    Ok(())
}

/// Returns a command that runs a subcommand of the server program.
pub(crate) fn quorate(subcommand: &str) -> Command {
    let mut command = Command::new(SERVER.get_or_init(|| DEFAULT_SERVER.into()));
    command.arg0("quorate").arg(subcommand);
    command
}

/// A child process that can be started several times. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    /// The file to which standard output and standard error are appended.
    log: PathBuf,
    child: Option<Child>,
}

impl Process {
    /// Creates a process that is not running yet and whose output goes to `log`.
    pub fn new(log: PathBuf) -> Self {
        Self { log, child: None }
    }

    /// Starts `command` unless the process is already running.
    pub fn spawn(&mut self, command: &mut Command) -> Result<()> {
        if self.child.is_none() {
            let output = File::options()
                .create(true)
                .append(true)
                .open(&self.log)
                .with_context(|| format!("cannot open {}", self.log.display()))?;
            command.stdin(Stdio::null()).stdout(output.try_clone()?);
            let child = command.stderr(output).spawn();
            let program = command.get_program().display();
            self.child = Some(child.with_context(|| format!("cannot run {program}"))?);
        }
        Ok(())
    }

    /// Leaves the process running after this one exits.
    pub(crate) fn detach(mut self) {
        self.child = None;
    }

    /// Returns the process id, if the process is running.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Sends a signal, if the process is running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        if let Some(child) = &self.child {
            kill_process(Pid::from_child(child), signal)?;
        }
        Ok(())
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Returns the exit status if the process has exited, after which it can be started again.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        let child = self.child.as_mut().context("the process was not started")?;
        let status = child.try_wait()?;
        if status.is_some() {
            self.child = None;
        }
        Ok(status)
    }

    /// Waits until the process exits. After `timeout`, kills it and returns `None`.
    pub async fn wait_or_kill(&mut self, timeout: Duration) -> Result<Option<ExitStatus>> {
        let started_at = Instant::now();
        while started_at.elapsed() < timeout {
            if let Some(status) = self.try_wait()? {
                return Ok(Some(status));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.kill()?;
        Ok(None)
    }

    /// Returns the last lines of the process's output.
    pub fn output_tail(&self) -> String {
        let output = fs::read_to_string(&self.log).unwrap_or_default();
        last_lines(&output, TAIL_LINES)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Errors cannot be reported from `drop`.
        let _ = self.kill();
    }
}

pub(crate) fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Runs `work` to completion, or cancels it on SIGTERM, SIGINT or SIGHUP. Cancelling drops `work`,
/// which kills the processes that it started.
pub(crate) async fn run_until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let stopped = stop_signal()?;
    tokio::select! {
        result = work => result,
        () = stopped => bail!("stopped by a signal"),
    }
}

/// Installs handlers for SIGTERM, SIGINT and SIGHUP. The future completes at the first signal.
pub(crate) fn stop_signal() -> Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            _ = hang_up.recv() => {}
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn process_that_misses_the_timeout_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = Process::new(dir.path().join("log"));
        process.spawn(Command::new("sleep").arg("60")).unwrap();
        let entry = PathBuf::from(format!("/proc/{}", process.pid().unwrap()));
        assert!(entry.exists());
        assert_eq!(process.wait_or_kill(POLL_INTERVAL).await.unwrap(), None);
        assert!(!entry.exists());
    }
}
