//! Reads passwords from files, which keeps them out of the command line that other users can see.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use zeroize::Zeroizing;

/// Minimum length of the password for a new key store or trust store, in characters.
const MIN_PASSWORD_CHARS: usize = 6;

/// Returns the first line of `file`.
pub(crate) fn read(file: &Path) -> Result<Zeroizing<String>> {
    let text = fs::read_to_string(file)
        .map(Zeroizing::new)
        .with_context(|| format!("cannot read the password file {}", file.display()))?;
    Ok(Zeroizing::new(text.lines().next().unwrap_or_default().to_owned()))
}

/// Like [`read`], but returns an empty password if no file is given.
pub(crate) fn read_or_empty(file: Option<&Path>) -> Result<Zeroizing<String>> {
    Ok(file.map(read).transpose()?.unwrap_or_default())
}

/// Like [`read`], but rejects a password that is too short to protect a new key store.
pub(crate) fn read_new(file: &Path) -> Result<Zeroizing<String>> {
    let password = read(file)?;
    ensure!(
        password.chars().count() >= MIN_PASSWORD_CHARS,
        "the first line of {} has fewer than {MIN_PASSWORD_CHARS} characters; choose a longer \
         password",
        file.display()
    );
    Ok(password)
}
