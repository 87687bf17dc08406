//! Kills the process at a failpoint.

use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Signal, getpid, kill_process};

/// Reads `TEST_FAILPOINT=name` or `name:n`. The process then sends itself SIGKILL when it reaches
/// that failpoint for the first or the n-th time, or SIGSTOP if `TEST_FREEZE` is set.
#[expect(clippy::print_stderr, reason = "the test reads this line")]
pub(crate) fn arm() {
    // Shrinks WAL segments and block files, so that they are often created and deleted.
    if std::env::var_os("TEST_SMALL_FILES").is_some() {
        fail::cfg("small_files", "return").expect("the action is valid");
    }
    // Storage sends `COMMIT` in a round trip of its own while any failpoint with this prefix is set.
    if std::env::var_os("TEST_SEPARATE_COMMIT").is_some() {
        fail::cfg("commit::before_nothing", "off").expect("the action is valid");
    }
    let Ok(setting) = std::env::var("TEST_FAILPOINT") else {
        return;
    };
    let counted = setting.rsplit_once(':');
    let counted = counted.and_then(|(name, hit)| Some((name, hit.parse::<u32>().ok()?)));
    let (name, fatal_hit) = counted.unwrap_or((&setting, 1));
    let message = format!("crashing at failpoint {name}");
    let hits = AtomicU32::new(0);
    let signal = std::env::var_os("TEST_FREEZE").map_or(Signal::KILL, |_| Signal::STOP);
    let crash = move || {
        if hits.fetch_add(1, Ordering::SeqCst) + 1 >= fatal_hit {
            eprintln!("{message}");
            let _ = kill_process(getpid(), signal);
            // The thread must not pass the failpoint while the signal is being delivered.
            loop {
                std::thread::park();
            }
        }
    };
    fail::cfg_callback(name, crash).expect("a callback needs no parsing");
}
