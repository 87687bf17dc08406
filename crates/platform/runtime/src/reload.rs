//! Reloads files that another program replaces, such as the TLS certificates of cert-manager.
//!
//! It compares their content at intervals. File system notifications and modification times miss the
//! changes in a Kubernetes volume, which swaps a symbolic link to a directory.

use std::error::Error;
use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest;
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::Tasks;
use crate::tasks::{blocking, error_chain};

/// The interval between two comparisons.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long changed files must stay the same before they are loaded. A chain that is still being
/// written may end between two certificates, which no parser can detect.
const SETTLE_DELAY: Duration = Duration::from_millis(500);

/// The delay after which unchanged files are tried again. A certificate may have become valid.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The number of bytes of each file that are compared.
const MAX_COMPARED_BYTES: u64 = 1 << 20;

/// Files that are loaded together, and their content at one time.
#[derive(Debug, Clone)]
pub struct WatchedFiles {
    paths: Arc<[PathBuf]>,
    fingerprint: Vec<u8>,
}

impl WatchedFiles {
    /// Reads the files, and blocks meanwhile. Call it **before** you first load them, so that no change
    /// is missed.
    pub fn new(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let paths = Arc::from_iter(paths);
        Self { fingerprint: fingerprint(&paths), paths }
    }

    /// Calls `reload` on a blocking thread after each change, once the files are stable, until `tasks`
    /// stops. `subject` names the files in the log.
    ///
    /// If `reload` fails, it must keep what it has loaded before. It is called again after the next
    /// change, so a key may arrive later than its certificate, and otherwise once a minute.
    pub fn watch<E: Error + Send + 'static>(
        self,
        tasks: &Tasks,
        subject: impl Into<String>,
        reload: impl Fn() -> Result<(), E> + Send + Sync + 'static,
    ) {
        let subject = subject.into();
        let name = format!("reloading {subject}");
        let Self { paths, fingerprint: mut known } = self;
        let reload = Arc::new(reload);
        let follow = async move {
            let mut retry_at = None;
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let is_due = retry_at.is_some_and(|at| at <= Instant::now());
                let compared = paths.clone();
                let comparison = blocking("comparing files", move || fingerprint(&compared));
                let Ok(current) = comparison.await else { continue };
                if !is_due && current == known {
                    continue;
                }
                tokio::time::sleep(SETTLE_DELAY).await;
                let paths = paths.clone();
                let reload = reload.clone();
                let change = blocking("reloading files", move || {
                    let is_stable = fingerprint(&paths) == current;
                    is_stable.then(|| (current, reload()))
                });
                let Ok(Some((current, result))) = change.await else { continue };
                known = current;
                retry_at = result.is_err().then(|| Instant::now() + RETRY_DELAY);
                match result {
                    Ok(()) => tracing::info!("reloaded {subject}"),
                    Err(error) => tracing::warn!(
                        error = error_chain(&error),
                        "cannot reload {subject}; the previous files stay in effect"
                    ),
                }
            }
        };
        let shutdown = tasks.shutdown().clone();
        tasks.spawn(name, async move {
            let _: Option<()> = shutdown.run(follow).await;
        });
    }
}

/// Returns the hashes of the files. One that cannot be read counts as empty.
fn fingerprint(paths: &[PathBuf]) -> Vec<u8> {
    let mut hashes = Vec::new();
    for path in paths {
        let mut content = Zeroizing::new(Vec::new());
        let _ =
            File::open(path).and_then(|it| it.take(MAX_COMPARED_BYTES).read_to_end(&mut content));
        hashes.extend(digest::digest(&digest::SHA256, &content).as_ref());
    }
    hashes
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_behind_a_symbolic_link_are_loaded() {
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("current");
        let publish = |content: &str| {
            let file = directory.path().join(content);
            let next = directory.path().join("next");
            fs::write(&file, content).unwrap();
            symlink(file, &next).unwrap();
            fs::rename(next, &link).unwrap();
        };
        publish("1");
        let files = WatchedFiles::new([link.clone()]);
        // This change precedes the watch, and cannot be parsed.
        publish("x");
        let (sender, mut loaded) = mpsc::unbounded_channel();
        let tasks = Tasks::new("test");
        let path = link.clone();
        files.watch(&tasks, "the number", move || {
            let text = fs::read_to_string(&path).unwrap();
            sender.send(text.clone()).unwrap();
            text.parse::<u8>().map(drop)
        });
        assert_eq!(loaded.recv().await.unwrap(), "x");
        tokio::time::sleep(POLL_INTERVAL * 5).await;
        assert!(loaded.is_empty());
        assert_eq!(loaded.recv().await.unwrap(), "x", "a failure is retried");
        publish("2");
        assert_eq!(loaded.recv().await.unwrap(), "2");
        publish("3");
        tokio::time::sleep(POLL_INTERVAL + SETTLE_DELAY / 2).await;
        publish("34");
        assert_eq!(loaded.recv().await.unwrap(), "34", "a file that still changes is not loaded");
        assert!(tasks.stop(Duration::from_secs(60)).await.is_clean());
    }
}
