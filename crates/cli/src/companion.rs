//! `quorate demo`, `quorate bench` and `quorate network dev`, which a separate program implements.
//!
//! They launch test databases and attempt double spends, so the server must not contain them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::{env, io};

use anyhow::{Error, anyhow};
use clap::Args;

const PROGRAM: &str = "quorate-dev";

// Accepts everything, including `--help`, because only the companion knows the options.
#[derive(Args)]
#[command(
    disable_help_flag = true,
    after_help = "The quorate-dev program implements this command. For the options, run the \
                  command with --help, or see quorate-dev(1)."
)]
pub(crate) struct Arguments {
    /// Arguments for quorate-dev
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process with the companion, which therefore receives its signals and sets its exit
/// code. Returns only on failure.
pub(crate) fn exec() -> Error {
    let server = match env::current_exe() {
        Ok(path) => path,
        Err(error) => return Error::new(error).context("cannot find the path of this program"),
    };
    let sibling = server.with_file_name(PROGRAM);
    let program = if sibling.exists() { sibling.as_os_str() } else { PROGRAM.as_ref() };
    // The original arguments, because the parser drops a leading `--`.
    let arguments = env::args_os().skip(1);
    let error = Command::new(program).arg("--server").arg(&server).args(arguments).exec();
    if error.kind() != io::ErrorKind::NotFound || sibling.exists() {
        return Error::new(error).context(format!("cannot run {}", program.display()));
    }
    anyhow!(
        "this command needs the {PROGRAM} program, which is neither at {} nor on PATH; install the \
         {PROGRAM} package, copy bin/{PROGRAM} from the release archive, or build it in a checkout \
         with `cargo build {}--bin {PROGRAM}`",
        sibling.display(),
        if cfg!(debug_assertions) { "" } else { "--release " }
    )
}
