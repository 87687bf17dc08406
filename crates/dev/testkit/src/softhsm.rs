//! Private tokens of SoftHSM: a hardware security module for tests, of the Debian package `softhsm2`.
//!
//! SoftHSM learns from its environment where its tokens are, and once per process. A test therefore runs in a process of
//! its own, which it starts itself: [`with_token`].

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::own_process;

/// The variable from which SoftHSM learns where its configuration is.
const CONFIGURATION: &str = "SOFTHSM2_CONF";

/// Where distributions put the library.
const LIBRARIES: [&str; 4] = [
    "/usr/lib/softhsm/libsofthsm2.so",
    "/usr/lib64/softhsm/libsofthsm2.so",
    "/usr/lib64/pkcs11/libsofthsm2.so",
    "/usr/local/lib/softhsm/libsofthsm2.so",
];

/// The PIN of every token made here.
pub const PIN: &str = "7294-pin";

/// The library, if the package is installed.
#[must_use]
pub fn library() -> Option<PathBuf> {
    LIBRARIES
        .into_iter()
        .map(PathBuf::from)
        .find(|path| path.exists())
}

/// Starts the calling test again in a child process that has one empty token with this label and [`PIN`], and calls `test`
/// there. Must be the only statement of the test.
///
/// # Panics
/// If SoftHSM is not installed, or the test does not pass in the child.
pub fn with_token(label: &str, test: impl FnOnce(Tokens)) {
    let prepare = |folder: &Path, child: &mut Command| {
        let configuration = create_token(folder, label)
            .expect("SoftHSM creates a token (`scripts/prepare test` installs it)");
        child.env(CONFIGURATION, configuration);
    };
    own_process::run_prepared(prepare, |folder| {
        let folder = folder.to_owned();
        test(Tokens { folder });
    });
}

/// Creates a token below `folder`, and returns the path of SoftHSM's configuration file.
fn create_token(folder: &Path, label: &str) -> io::Result<PathBuf> {
    let (tokens, configuration) = (folder.join("tokens"), folder.join("softhsm2.conf"));
    std::fs::create_dir(&tokens)?;
    let settings = format!(
        "directories.tokendir = {}\nobjectstore.backend = file\nlog.level = ERROR\n",
        tokens.display()
    );
    std::fs::write(&configuration, settings)?;
    let output = Command::new("softhsm2-util")
        .args(["--init-token", "--free", "--label", label])
        .args(["--so-pin", "so-pin-of-tests", "--pin", PIN])
        .env(CONFIGURATION, &configuration)
        .output()?;
    if output.status.success() {
        return Ok(configuration);
    }
    let reason = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(io::Error::other(reason))
}

/// The tokens of a process that [`with_token`] started.
#[derive(Debug)]
pub struct Tokens {
    folder: PathBuf,
}

impl Tokens {
    /// Takes all tokens away, as if the module had been unplugged.
    ///
    /// # Errors
    /// The folder cannot be renamed.
    pub fn take_away(&self) -> io::Result<()> {
        std::fs::rename(self.folder.join("tokens"), self.folder.join("away"))?;
        std::fs::create_dir(self.folder.join("tokens"))
    }

    /// Brings them back.
    ///
    /// # Errors
    /// The folder cannot be renamed.
    pub fn bring_back(&self) -> io::Result<()> {
        std::fs::remove_dir_all(self.folder.join("tokens"))?;
        std::fs::rename(self.folder.join("away"), self.folder.join("tokens"))
    }
}
