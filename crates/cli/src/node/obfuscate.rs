//! `quorate node obfuscate-config`: obfuscates the marked secrets in a configuration file.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Args;
use zeroize::Zeroizing;

use super::configuration::NodeLocation;
use crate::service::{PASSPHRASE_VARIABLE, SEED_VARIABLE};

#[derive(Args)]
pub(super) struct Arguments {
    /// Configuration file [default: node.conf in the base directory]
    file: Option<PathBuf>,
    /// Write the result to this new file, or overwrite the input file if no value is given
    #[arg(short, long, num_args = 0..=1)]
    write: Option<Option<PathBuf>>,
}

/// Runs `obfuscate-config`. The file is treated as plain text, so it need not be a complete
/// configuration.
pub(super) fn run(arguments: Arguments, location: &NodeLocation) -> Result<ExitCode> {
    let Some(key) = location.obfuscation_key() else {
        bail!(
            "no passphrase given: set {PASSPHRASE_VARIABLE}, and optionally a seed in \
             {SEED_VARIABLE}"
        );
    };
    let file = &arguments.file.unwrap_or_else(|| location.file());
    let text = Zeroizing::new(
        fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?,
    );
    let (obfuscated, count) = key.obfuscate(&text).with_context(|| file.display().to_string())?;
    let Some(target) = &arguments.write else {
        crate::print(&obfuscated)?;
        return Ok(ExitCode::SUCCESS);
    };
    let target = target.as_deref().unwrap_or(file);
    // `-w FILE` is easily mistaken for "overwrite FILE with its own obfuscated text".
    if target.canonicalize().is_ok_and(|existing| file.canonicalize().ok() != Some(existing)) {
        bail!("{} exists; to obfuscate it in place, put its name before --write", target.display());
    }
    replace_file(file, target, &obfuscated)
        .with_context(|| format!("cannot write {}", target.display()))?;
    show!("{count} value(s) obfuscated in {}", target.display());
    Ok(ExitCode::SUCCESS)
}

/// Atomically replaces `target` with a file that contains `text` and has the permissions of
/// `source`.
fn replace_file(source: &Path, target: &Path, text: &str) -> Result<()> {
    let permissions = fs::metadata(source)?.permissions();
    quorate_atomic_file::replace_with_permissions(target, text.as_bytes(), permissions)?;
    Ok(())
}
