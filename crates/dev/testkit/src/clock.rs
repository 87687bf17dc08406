//! Runs child processes with a shifted clock.

use std::path::PathBuf;
use std::process::Command;
use std::{fs, io};

/// The path of the library in Debian's `libfaketime` package. The dynamic loader expands `$LIB`.
const LIBFAKETIME_PATH: &str = "/usr/$LIB/faketime/libfaketimeMT.so.1";

/// Shifts the wall clock of the process that `command` starts by `offset`, in libfaketime's
/// notation (`+1h`, `+30d`, `-1h`). The clock runs at normal speed.
pub fn shift(command: &mut Command, offset: &str) {
    command
        .env("LD_PRELOAD", LIBFAKETIME_PATH)
        .env("FAKETIME", offset)
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
}

/// A wall clock that a test can make jump while a process uses it.
#[derive(Debug)]
pub struct JumpingClock(PathBuf);

impl JumpingClock {
    /// Creates a correct clock, which keeps its offset in `file`.
    pub fn create(file: PathBuf) -> io::Result<Self> {
        let clock = Self(file);
        clock.set_offset(0)?;
        Ok(clock)
    }

    /// Returns a program and arguments that execute the command that follows with this clock. They
    /// need root.
    pub fn launcher(&self) -> Vec<String> {
        // libfaketime leaves files in /dev/shm when its process is killed. The private namespace must
        // not keep another test's `VolatileDisk` mounted.
        let script = r#"findmnt -rno TARGET -O commit=3600 | xargs -r umount -l
            mount -t tmpfs tmpfs /dev/shm && exec env "$@""#;
        let private = ["unshare", "--mount", "sh", "-c", script, "sh"].map(str::to_owned);
        let variables = [
            format!("LD_PRELOAD={LIBFAKETIME_PATH}"),
            format!("FAKETIME_TIMESTAMP_FILE={}", self.0.display()),
            "FAKETIME_CACHE_DURATION=1".to_owned(),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
        ];
        private.into_iter().chain(variables).collect()
    }

    /// Sets the difference from the real time. A running process follows within two seconds.
    pub fn set_offset(&self, seconds: i32) -> io::Result<()> {
        // The process must never read an incomplete file.
        let staged = self.0.with_extension("new");
        fs::write(&staged, format!("{seconds:+}\n"))?;
        fs::rename(staged, &self.0)
    }
}
