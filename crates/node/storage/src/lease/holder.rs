//! Identifies the instance and the operating system process that hold a lease.

use std::io;

use crate::processes;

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
        Self::local(processes::table().own_id())
    }

    /// Returns the identity of the process that now has the PID `id` on this host.
    pub(super) fn local(id: u32) -> Self {
        let table = processes::table();
        let started = table.status(id).map_or(0, |status| status.started);
        Self { id, started, host: table.host() }
    }

    /// Returns whether the process is still running, or `None` if that cannot be determined, for
    /// example because it is on another host.
    pub(crate) fn is_alive(&self) -> Option<bool> {
        let table = processes::table();
        if self.host.is_empty() || self.started == 0 || self.host != table.host() {
            return None;
        }
        Some(table.status(self.id).is_some_and(|status| status.started == self.started))
    }

    /// Returns whether a signal or a debugger has suspended this local process.
    pub(super) fn is_suspended(&self) -> bool {
        processes::table().status(self.id).is_some_and(|status| status.is_suspended)
    }

    /// Returns whether this local process runs the same executable as the current one.
    pub(super) fn runs_this_program(&self) -> bool {
        processes::table().runs_this_program(self.id)
    }

    /// Kills the process if it is known to be running on this host.
    pub(super) fn kill(&self) -> io::Result<()> {
        match self.is_alive() {
            Some(true) => processes::table().kill(self.id, self.started),
            _ => Ok(()),
        }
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
