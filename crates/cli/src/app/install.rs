//! `quorate app install`: copies a package into `cordapps/` directories.
//!
//! Each node decides whether it accepts the package. This command polls the control socket for the
//! result, so it needs neither RPC credentials nor the secrets in `node.conf`.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use quorate_node::CORDAPPS_DIRECTORY;
use quorate_rpc::api::AppStatus;
use quorate_rpc::control::{CONTROL_SOCKET, ControlClient, ControlError};
use quorate_wasm::Package;
use quorate_wasm::app::WasmApp;

use super::{list_directory, read_package, write_package};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a node may still report its rejection of a replaced file. A package that was signed
/// again has the same name and hash.
const STALE_REJECTION_PERIOD: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(super) struct Arguments {
    /// The package file
    package: PathBuf,
    /// Base directory of a node, or a directory of nodes such as a development network. Can be
    /// repeated
    #[arg(long = "dir", short = 'b', required = true, value_name = "DIR")]
    directories: Vec<PathBuf>,
    /// Seconds to wait for each running node
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    #[arg(value_parser = crate::seconds(0))]
    timeout: u64,
}

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode> {
    let package = Arc::new(read_package(&arguments.package)?);
    WasmApp::load(Arc::clone(&package)).context("the package does not load")?;
    let nodes = find_nodes(&arguments.directories)?;
    let file_in = |node: &Path| node.join(CORDAPPS_DIRECTORY).join(package.file_name());

    let mut stale_period = Duration::ZERO;
    for file in nodes.iter().map(|node| file_in(node)) {
        if let Ok(existing) = Package::read(&file) {
            ensure!(
                existing.hash() == package.hash(),
                "{} is another build of this version; increase `App::version`, or delete that file \
                 if the node has not accepted it. No node was changed",
                file.display()
            );
            stale_period = STALE_REJECTION_PERIOD;
        }
    }
    for node in &nodes {
        let dir = node.join(CORDAPPS_DIRECTORY);
        fs::create_dir_all(&dir)
            .and_then(|()| File::open(node)?.sync_all())
            .with_context(|| format!("cannot create {}", dir.display()))?;
        write_package(&package, &file_in(node))?;
    }

    let stale_until = Instant::now() + stale_period;
    let timeout = Duration::from_secs(arguments.timeout);
    let mut succeeded = true;
    for node in &nodes {
        let outcome =
            tokio::time::timeout(timeout, wait_for_node(node, &package, stale_until)).await;
        let outcome = outcome.ok().with_context(|| {
            format!(
                "copied, but not loaded within {timeout:?}; only an active instance reads new \
                 packages, so check `quorate node status` and the log"
            )
        });
        match outcome.flatten() {
            Ok(text) => show!("{}: {text}", node.display()),
            Err(error) => {
                eprintln!("{}: {error:#}", node.display());
                succeeded = false;
            }
        }
    }
    Ok(crate::exit_code(succeeded))
}

fn find_nodes(directories: &[PathBuf]) -> Result<Vec<PathBuf>> {
    // A node that starts with `--config-file` may have no node.conf in its base directory.
    let is_node =
        |dir: &Path| dir.join("node.conf").is_file() || dir.join(CORDAPPS_DIRECTORY).is_dir();
    let mut nodes = Vec::new();
    for dir in directories {
        if is_node(dir) {
            nodes.push(dir.clone());
            continue;
        }
        let mut found = list_directory(dir)?;
        found.retain(|entry| is_node(entry));
        ensure!(
            !found.is_empty(),
            "found no node in {}; pass a base directory with node.conf or {CORDAPPS_DIRECTORY}/, or \
             its parent",
            dir.display()
        );
        nodes.append(&mut found);
    }
    Ok(nodes)
}

/// Polls a node until it has loaded or rejected the package. Returns the text for the operator.
/// Cancellation-safe.
async fn wait_for_node(
    node: &Path,
    package: &Package,
    stale_until: Instant,
) -> Result<&'static str> {
    let hash = Some(package.hash());
    let socket = fs::canonicalize(node)?.join(CONTROL_SOCKET);
    let client = ControlClient::new(node);
    let mut was_running = false;
    loop {
        let polled = match client.installed_apps().await {
            Ok(listing) => client.report().await.map(|report| Some((listing, report.role))),
            // The node has not loaded its applications yet.
            Err(ControlError::Node(_)) => Ok(None),
            Err(error) => Err(error),
        };
        let response = match polled {
            Ok(response) => response,
            Err(_) if SocketAddr::from_pathname(&socket).is_err() => {
                return Ok(
                    "copied; check the result with `quorate app list`, because the path is \
                     too long for a control socket",
                );
            }
            Err(ControlError::Unreachable { source, .. })
                if !was_running
                    && matches!(
                        source.kind(),
                        ErrorKind::NotFound | ErrorKind::ConnectionRefused
                    ) =>
            {
                return Ok("copied; the node is not running, and validates it at startup");
            }
            Err(error) => return Err(error).context("copied, but the result is unknown"),
        };
        was_running = true;
        if let Some((listing, role)) = response {
            let mut rejected = listing.rejected.iter();
            if let Some(rejected) =
                rejected.find(|it| it.package == hash && it.file == package.file_name())
            {
                if Instant::now() >= stale_until {
                    bail!("rejected: {}", rejected.reason);
                }
            } else if let Some(app) = listing.apps.iter().find(|it| it.package == hash)
                && !matches!(role.as_str(), "starting" | "stopping")
            {
                return Ok(match app.status {
                    AppStatus::Current => "installed",
                    AppStatus::Superseded => "installed, but new flows use a later version",
                    AppStatus::Retired => "installed, but this version is retired",
                });
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
