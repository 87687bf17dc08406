//! Programs that see another time than the machine's.

use std::process::Command;

/// The library that shows it to them, where Debian's package libfaketime puts it; the loader knows `$LIB`.
const FAKE_TIME: &str = "/usr/$LIB/faketime/libfaketimeMT.so.1";

/// Lets the program that `command` starts see a clock that is ahead (`+1h`, `+30d`) or behind (`-1h`), as libfaketime writes
/// it. Time passes as it does elsewhere.
pub fn shift(command: &mut Command, offset: &str) {
    command
        .env("LD_PRELOAD", FAKE_TIME)
        .env("FAKETIME", offset)
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
}
