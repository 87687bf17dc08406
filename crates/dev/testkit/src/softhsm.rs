//! Private SoftHSM tokens for tests. SoftHSM is a software HSM from the Debian package `softhsm2`.
//!
//! SoftHSM reads the location of its tokens from the environment once per process. [`with_token`]
//! therefore runs each test in its own child process.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::own_process;

/// The environment variable that holds the path of SoftHSM's configuration file.
const CONFIG_VARIABLE: &str = "SOFTHSM2_CONF";

/// The paths at which Linux distributions install the SoftHSM library.
const LIBRARY_PATHS: [&str; 4] = [
    "/usr/lib/softhsm/libsofthsm2.so",
    "/usr/lib64/softhsm/libsofthsm2.so",
    "/usr/lib64/pkcs11/libsofthsm2.so",
    "/usr/local/lib/softhsm/libsofthsm2.so",
];

/// The user PIN of every test token.
pub const PIN: &str = "7294-pin";

/// Returns the path of SoftHSM's PKCS#11 library, or `None` if it is not installed.
#[must_use]
pub fn library() -> Option<PathBuf> {
    LIBRARY_PATHS.into_iter().map(PathBuf::from).find(|path| path.exists())
}

/// Starts the calling test again in a child process that has one empty token with this label and
/// [`PIN`], and calls `test` there. Must be the only statement of the test.
///
/// # Panics
/// Panics if SoftHSM is not installed, or the test does not pass in the child.
pub fn with_token(label: &str, test: impl FnOnce(Tokens)) {
    let prepare = |dir: &Path, child: &mut Command| {
        let config_path = create_token(dir, label)
            .expect("SoftHSM creates a token (`scripts/prepare test` installs it)");
        child.env(CONFIG_VARIABLE, config_path);
    };
    own_process::run_prepared(prepare, |dir| {
        let dir = dir.to_owned();
        test(Tokens { dir });
    });
}

/// Creates a token under `dir`, and returns the path of SoftHSM's configuration file.
fn create_token(dir: &Path, label: &str) -> io::Result<PathBuf> {
    let tokens = dir.join("tokens");
    let config_path = dir.join("softhsm2.conf");
    std::fs::create_dir(&tokens)?;
    let settings = format!(
        "directories.tokendir = {}\nobjectstore.backend = file\nlog.level = ERROR\n",
        tokens.display()
    );
    std::fs::write(&config_path, settings)?;
    let output = Command::new("softhsm2-util")
        .args(["--init-token", "--free", "--label", label])
        .args(["--so-pin", "so-pin-of-tests", "--pin", PIN])
        .env(CONFIG_VARIABLE, &config_path)
        .output()?;
    if output.status.success() {
        return Ok(config_path);
    }
    let reason = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(io::Error::other(reason))
}

/// A handle to the SoftHSM tokens of a test that runs under [`with_token`].
#[derive(Debug)]
pub struct Tokens {
    dir: PathBuf,
}

impl Tokens {
    /// Hides all tokens, to simulate unplugging the HSM.
    ///
    /// # Errors
    /// Returns an error if the token directory cannot be renamed.
    pub fn unplug(&self) -> io::Result<()> {
        std::fs::rename(self.dir.join("tokens"), self.dir.join("away"))?;
        std::fs::create_dir(self.dir.join("tokens"))
    }

    /// Restores the tokens that [`Tokens::unplug`] hid.
    ///
    /// # Errors
    /// Returns an error if the token directory cannot be renamed.
    pub fn plug_in(&self) -> io::Result<()> {
        std::fs::remove_dir_all(self.dir.join("tokens"))?;
        std::fs::rename(self.dir.join("away"), self.dir.join("tokens"))
    }
}
