//! Identifies the instance and the operating system process that hold a lease.

use std::fs;

use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// Identifies a running process, and distinguishes it from a later process with the same PID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessIdentity {
    /// The operating system's process id (PID).
    pub id: u32,
    /// The process's start time in kernel clock ticks since boot, or 0 if unknown.
    pub started: u64,
    /// The host's boot id and PID namespace, within which the PID is unique. Empty if unknown.
    pub host: String,
}

impl ProcessIdentity {
    /// Returns the identity of the current process.
    pub fn current() -> Self {
        Self::local(std::process::id())
    }

    /// Returns the identity of the process that now has the PID `id` on this host.
    pub(super) fn local(id: u32) -> Self {
        Self { id, started: start_time(id).unwrap_or(0), host: host_identity() }
    }

    /// Returns whether the process is still running, or `None` if that cannot be determined, for
    /// example because it is on another host.
    pub(crate) fn is_alive(&self) -> Option<bool> {
        if self.host.is_empty() || self.started == 0 || self.host != host_identity() {
            return None;
        }
        Some(start_time(self.id) == Some(self.started))
    }

    /// Returns whether a signal or a debugger has suspended this local process.
    pub(super) fn is_suspended(&self) -> bool {
        status(self.id).is_some_and(|(state, _)| matches!(state, 'T' | 't'))
    }

    /// Returns whether this local process runs the same executable as the current one.
    pub(super) fn runs_this_program(&self) -> bool {
        let program = |process: &str| fs::read_link(format!("/proc/{process}/exe")).ok();
        program(&self.id.to_string()).is_some_and(|theirs| Some(theirs) == program("self"))
    }

    /// Kills the process unless it has exited. It is addressed through a pidfd, so PID reuse cannot
    /// cause another process to be killed.
    pub(super) fn kill(&self) -> Result<(), Errno> {
        let Some(pid) = i32::try_from(self.id).ok().and_then(Pid::from_raw) else {
            return Ok(());
        };
        // Check after opening the pidfd, in case the PID was reused before.
        let killed =
            pidfd_open(pid, PidfdFlags::empty()).and_then(|handle| match self.is_alive() {
                Some(true) => pidfd_send_signal(handle, Signal::KILL),
                _ => Ok(()),
            });
        match killed {
            Err(Errno::SRCH) => Ok(()),
            other => other,
        }
    }
}

/// Returns a process's state and start time, which are fields 3 and 22 of `/proc/PID/stat`. Field
/// 2, the command name, is in parentheses and may contain any character.
fn status(id: u32) -> Option<(char, u64)> {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    let mut fields = stat.get(stat.rfind(')')? + 1..)?.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((state, fields.nth(18)?.parse().ok()?))
}

fn start_time(id: u32) -> Option<u64> {
    // A zombie process has exited, although its entry remains until its parent reaps it.
    let (state, started) = status(id)?;
    (state != 'Z').then_some(started)
}

fn host_identity() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    match (boot.trim(), namespace.to_str()) {
        ("", _) | (_, None | Some("")) => String::new(),
        (boot, Some(namespace)) => format!("{boot} {namespace}"),
    }
}

/// A node instance that can hold a lease. As in Corda, it is identified by its machine name and
/// base directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The name of the instance's host (`machineName`).
    pub machine: String,
    /// The node's base directory on the lease holder's host.
    pub base_directory: String,
    /// The operating system process that runs the lease-holding node instance.
    pub process: ProcessIdentity,
}

impl Holder {
    /// Describes the current process as a lease holder that runs in `base_directory` on `machine`.
    pub fn this_process(machine: impl Into<String>, base_directory: impl Into<String>) -> Self {
        Self {
            machine: machine.into(),
            base_directory: base_directory.into(),
            process: ProcessIdentity::current(),
        }
    }

    /// Returns the instance name, in the form `machine:base_directory`.
    pub fn instance(&self) -> String {
        format!("{}:{}", self.machine, self.base_directory)
    }

    /// Returns whether both are the same instance, possibly in different processes.
    pub(super) fn is_same_instance(&self, other: &Self) -> bool {
        self.machine == other.machine && self.base_directory == other.base_directory
    }
}
