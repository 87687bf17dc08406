//! Inspects and kills the processes of this host. Deciding when to do so is left to `lease`.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use quorate_runtime::simulation;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// The byte of SQLite's `-shm` file that a writer locks (<https://sqlite.org/walformat.html>).
const WAL_WRITE_LOCK: u64 = 120;

/// The initial size in bytes of the buffer for `/proc/locks`.
const LOCK_LIST_BUFFER: usize = 8192;

/// The maximum number of times that `/proc/locks` is read in search of a lock.
const MAX_LOCK_LISTS: usize = 4;

/// The state of a process that has not exited.
#[derive(Debug, Clone, Copy)]
pub struct ProcessStatus {
    /// The start time in clock ticks since boot. It distinguishes processes with the same PID.
    pub started: u64,
    /// Whether a signal or a debugger has suspended the process.
    pub is_suspended: bool,
}

/// The processes of one host.
pub trait ProcessTable: Send + Sync {
    /// Returns the PID of the calling process.
    fn own_id(&self) -> u32;

    /// Names the scope within which a PID is unique. It is empty if that is unknown.
    fn host(&self) -> String;

    /// Returns the state of the process `id`, or `None` if it has exited.
    fn status(&self, id: u32) -> Option<ProcessStatus>;

    /// Returns whether the process `id` runs the same executable as the calling one.
    fn runs_this_program(&self, id: u32) -> bool;

    /// Kills the process with this PID and start time, unless it has exited.
    ///
    /// # Errors
    /// Returns an error if the caller may not kill it.
    fn kill(&self, id: u32, started: u64) -> io::Result<()>;

    /// Returns the PID of the process that holds the write lock of a SQLite database.
    ///
    /// # Errors
    /// Returns an error if the host does not list locks, as in some sandboxes.
    fn write_lock_holder(&self, database: &Path) -> io::Result<Option<u32>>;
}

/// Returns the process table of the calling process's host.
pub(crate) fn table() -> Arc<dyn ProcessTable> {
    simulation::service().unwrap_or_else(|| Arc::new(Procfs) as Arc<dyn ProcessTable>)
}

/// The process table that Linux shows in `/proc`.
struct Procfs;

impl ProcessTable for Procfs {
    fn own_id(&self) -> u32 {
        std::process::id()
    }

    fn host(&self) -> String {
        // Every poll of the leases asks for it, once for each instance.
        static HOST: OnceLock<String> = OnceLock::new();
        if let Some(host) = HOST.get() {
            return host.clone();
        }
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
        match (boot.trim(), namespace.to_str()) {
            ("", _) | (_, None | Some("")) => String::new(),
            (boot, Some(namespace)) => HOST.get_or_init(|| format!("{boot} {namespace}")).clone(),
        }
    }

    /// The state and the start time are fields 3 and 22 of `/proc/PID/stat`. Field 2, the command
    /// name, is in parentheses and may contain any character.
    fn status(&self, id: u32) -> Option<ProcessStatus> {
        let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        let mut fields = stat.get(stat.rfind(')')? + 1..)?.split_ascii_whitespace();
        let state = fields.next()?.chars().next()?;
        let started = fields.nth(18)?.parse().ok()?;
        // A zombie process has exited, although its entry remains until its parent reaps it.
        (state != 'Z')
            .then_some(ProcessStatus { started, is_suspended: matches!(state, 'T' | 't') })
    }

    fn runs_this_program(&self, id: u32) -> bool {
        let program = |process: &str| fs::read_link(format!("/proc/{process}/exe")).ok();
        program(&id.to_string()).is_some_and(|theirs| Some(theirs) == program("self"))
    }

    /// Uses a pidfd, so that PID reuse cannot cause another process to be killed.
    fn kill(&self, id: u32, started: u64) -> io::Result<()> {
        let Some(pid) = i32::try_from(id).ok().and_then(Pid::from_raw) else {
            return Ok(());
        };
        // Check after opening the pidfd, in case the PID was reused before.
        let killed =
            pidfd_open(pid, PidfdFlags::empty()).and_then(|handle| match self.status(id) {
                Some(status) if status.started == started => {
                    pidfd_send_signal(handle, Signal::KILL)
                }
                _ => Ok(()),
            });
        match killed {
            Err(Errno::SRCH) => Ok(()),
            other => Ok(other?),
        }
    }

    fn write_lock_holder(&self, database: &Path) -> io::Result<Option<u32>> {
        find_write_lock(wal_index_inode(database), || {
            // An empty buffer would be filled by many small reads.
            let mut locks = String::with_capacity(LOCK_LIST_BUFFER);
            fs::File::open("/proc/locks")?.read_to_string(&mut locks)?;
            Ok(locks)
        })
    }
}

/// Returns the process that holds the write lock in the file `inode`, according to `list_locks`.
///
/// Linux lists at most a page of locks per `read`, and continues at a line number. A list therefore
/// skips a lock if any process releases another one between two reads. A lock is taken to be absent
/// only if the next list is the same, or if several lists lack it.
fn find_write_lock(
    inode: Option<u64>,
    mut list_locks: impl FnMut() -> io::Result<String>,
) -> io::Result<Option<u32>> {
    let mut previous = None;
    for _ in 0..MAX_LOCK_LISTS {
        let locks = list_locks()?;
        let owner = locks.lines().find_map(|line| write_lock_owner(line, inode?));
        if owner.is_some() || previous.as_ref() == Some(&locks) {
            return Ok(owner);
        }
        previous = Some(locks);
    }
    Ok(None)
}

fn wal_index_inode(database: &Path) -> Option<u64> {
    let mut index = database.canonicalize().ok()?.into_os_string();
    index.push("-shm");
    // Do not open the file: closing it would release all of this process's locks on it.
    Some(fs::metadata(index).ok()?.ino())
}

/// Parses a line of `/proc/locks`, such as `1: POSIX ADVISORY WRITE 4711 08:01:99 120 120`. The
/// device is ignored, because some file systems report another one to `stat`.
fn write_lock_owner(line: &str, inode: u64) -> Option<u32> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [_, "POSIX", _, "WRITE", process, file, start, end] = fields[..] else {
        return None;
    };
    let range = start.parse::<u64>().ok()?..=end.parse().ok()?;
    let is_match = file.rsplit(':').next()?.parse() == Ok(inode) && range.contains(&WAL_WRITE_LOCK);
    process.parse().ok().filter(|_| is_match)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_found_although_a_list_skips_it() {
        let other = "1: POSIX  ADVISORY  READ 12 08:01:99 128 128\n";
        let complete = format!("{other}2: POSIX  ADVISORY  WRITE 4711 08:01:99 120 120\n");
        let find = |lists: [&str; 2]| {
            let mut lists = lists.into_iter();
            find_write_lock(Some(99), || Ok(lists.next().unwrap().to_owned())).unwrap()
        };
        assert_eq!(find([other, &complete]), Some(4711));
        assert_eq!(find([other, other]), None);
    }
}
