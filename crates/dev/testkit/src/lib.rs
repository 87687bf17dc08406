//! Support for tests, demos and benchmarks.
//!
//! * [`tier`]: test parameters and seeds of the default and the full tier.
//! * [`machine`], [`ports`]: sharing CPUs and TCP ports between tests that run at the same time.
//! * [`test_dir`]: a working directory whose logs are kept; [`directory`]: copying a directory.
//! * [`logs`]: showing the log of in-process code; [`own_process`]: running a test in a child
//!   process.
//! * [`postgres`]: private PostgreSQL servers; [`softhsm`]: private hardware security modules.
//! * [`rabbitmq`]: private message brokers.
//! * [`small_disk`]: a tmpfs that a test can fill; [`volatile_disk`]: a disk that can lose power.
//! * [`proxy`]: a TCP proxy that delays, cuts or silences connections.
//! * [`namespace`]: a network namespace whose link can be cut.
//! * [`clock`]: running a process with a wrong clock; [`paused`]: tokio's paused clock with real
//!   sockets.
//! * [`hostile`]: seeded mutation of valid input; [`log_capture`]: capturing log output.
//! * [`poll`]: waiting for a condition; [`assert_contains`]: checking an error or other text.
//! * [`monitoring`]: the metrics that the dashboards and alert rules query.

use std::fmt::Display;
use std::path::PathBuf;

pub mod clock;
pub mod directory;
pub mod hostile;
pub mod log_capture;
pub mod logs;
pub mod machine;
pub mod monitoring;
pub mod namespace;
pub mod own_process;
pub mod paused;
pub mod poll;
pub mod ports;
pub mod postgres;
pub mod proxy;
pub mod rabbitmq;
pub mod small_disk;
pub mod softhsm;
pub mod test_dir;
pub mod tier;
pub mod volatile_disk;

/// Asserts that `text`, as formatted by [`Display`], contains the substring `part`.
#[track_caller]
pub fn assert_contains(text: &(impl Display + ?Sized), part: &str) {
    let text = text.to_string();
    assert!(text.contains(part), "{part:?} is not in: {text}");
}

/// Returns Cargo's target directory if this process is a test binary
/// (`<target>/<profile>/build/<package>/<hash>/out/<name>`).
fn target_dir() -> Option<PathBuf> {
    let binary = std::env::current_exe().ok()?;
    let build = binary.ancestors().nth(4).filter(|it| it.ends_with("build"))?;
    Some(build.parent()?.parent()?.to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn target_directory_is_found() {
        let target = super::target_dir().expect("cargo's layout is known");
        assert!(target.join("CACHEDIR.TAG").exists() || target.join(".rustc_info.json").exists());
    }
}
