//! Runs child processes with a shifted clock.

use std::process::Command;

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
