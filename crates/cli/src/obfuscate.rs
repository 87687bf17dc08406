//! `quorate node obfuscate-config`: obfuscates the marked secrets in a configuration file.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use quorate_identity::obfuscation::ObfuscationKey;
use zeroize::Zeroizing;

/// Obfuscates the marked values in `file` and writes the result to `target`, or to standard output
/// if `target` is `None`.
pub(crate) fn run(key: &ObfuscationKey, file: &Path, target: Option<&Path>) -> Result<ExitCode> {
    let text = Zeroizing::new(
        fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?,
    );
    let (obfuscated, count) = key
        .obfuscate(&text)
        .with_context(|| file.display().to_string())?;
    let Some(target) = target else {
        print!("{obfuscated}");
        return Ok(ExitCode::SUCCESS);
    };
    replace_file(file, target, &obfuscated)
        .with_context(|| format!("cannot write {}", target.display()))?;
    println!("{count} value(s) obfuscated in {}", target.display());
    Ok(ExitCode::SUCCESS)
}

/// Atomically replaces `target` with a file that contains `text` and has the permissions of
/// `source`.
fn replace_file(source: &Path, target: &Path, text: &str) -> Result<()> {
    let permissions = fs::metadata(source)?.permissions();
    quorate_atomic_file::replace(target, text.as_bytes(), permissions.mode())?;
    // Restore any permissions that the umask removed.
    fs::set_permissions(target, permissions)?;
    Ok(())
}
