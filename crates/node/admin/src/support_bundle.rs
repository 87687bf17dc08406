//! Collects the information that is needed to diagnose a node into one `.tar.gz` archive.
//!
//! The archive is built from a list of known items. No configuration file, key store or flow
//! argument is ever copied, and every item passes through the `Redactor`. An item that cannot be
//! collected, for example because the node or its database is down, states the reason instead.
//!
//! Start reading at [`write_support_bundle`].

use std::error::Error;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use quorate_atomic_file::SECRET_MODE;
use quorate_identity::node_keys::{NODE_KEY_STORE, SSL_KEY_STORE, TRUST_STORE};
use quorate_node::LEASE_RESOURCE;
use quorate_node_config::{NodeConfiguration, Redactor};
use quorate_node_keys::stored;
use quorate_rpc::api::MonitoringSnapshot;
use quorate_rpc::control::ControlClient;
use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;
use quorate_storage::migrate::{self, MigrationState};
use quorate_storage::{DatabaseUrl, Options, Store, lease};

/// The directory in the archive that holds all items.
const ROOT: &str = "quorate-support";

/// The time limit for each item. It exceeds the timeout of the node's self-check.
const ITEM_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum number of log files, and of bytes from all of them together.
const MAX_LOG_FILES: usize = 10;
const MAX_LOG_BYTES: u64 = 32 * 1024 * 1024;

const MAX_FLOWS: u32 = 1_000;
const MAX_LEASE_TERMS: u32 = 20;

type Collected<T = String> = Result<T, Box<dyn Error>>;

/// The files of a bundle, already redacted.
struct Bundle {
    redactor: Redactor,
    files: Vec<(String, String)>,
    unavailable: Vec<String>,
}

/// Writes a support bundle for a running or stopped node to the new file `destination`, which only
/// its owner can read. `version` describes this binary. Blocks the calling thread on file I/O.
///
/// Returns a line for each item that could not be collected.
///
/// # Errors
/// Returns an error if `destination` exists or cannot be written.
pub async fn write_support_bundle(
    configuration: &NodeConfiguration,
    version: &str,
    clock: &Clock,
    destination: &Path,
) -> io::Result<Vec<String>> {
    let base = &configuration.base_directory;
    let mut bundle = Bundle {
        redactor: Redactor::new(configuration),
        files: Vec::new(),
        unavailable: Vec::new(),
    };
    let version = format!("{version}\ncollected at {}\n", clock.rfc3339());
    bundle.add("version.txt", Ok(version));
    bundle.add("configuration.txt", settings(configuration));
    bundle.add("certificates.txt", certificates(configuration));
    bundle.add("status.json", with_timeout(status(base)).await);
    match with_timeout(diagnostics(base)).await {
        Ok(MonitoringSnapshot { health, metrics }) => {
            bundle.add("health.json", Ok(serde_json::to_string_pretty(&health)?));
            bundle.add("metrics.txt", Ok(metrics));
        }
        Err(error) => bundle.add("metrics.txt", Err(error)),
    }
    let own = configuration.database.store_options();
    bundle.add("database.txt", with_timeout(database(own)).await);
    let notary = configuration.notary.as_ref();
    if let Some(shared) = notary.and_then(|notary| notary.shared_database.as_ref()) {
        let shared = database(shared.shared_store_options());
        bundle.add("notary-database.txt", with_timeout(shared).await);
    }
    if let Err(error) = bundle.add_logs(&base.join("logs")) {
        bundle.add("logs.txt", Err(error.into()));
    }
    let archive = bundle.archive(u64::try_from(clock.now_seconds()).unwrap_or(0))?;
    quorate_atomic_file::create_new(destination, &archive, SECRET_MODE)?;
    Ok(bundle.unavailable)
}

impl Bundle {
    fn add(&mut self, name: &str, collected: Collected) {
        let text = match collected {
            Ok(text) => self.redactor.redact(text),
            Err(error) => {
                let reason = self.redactor.redact(error_chain(error.as_ref()));
                self.unavailable.push(format!("{name}: {reason}"));
                format!("unavailable: {reason}\n")
            }
        };
        self.files.push((name.to_owned(), text));
    }

    /// Adds the most recent lines of the node's log files.
    fn add_logs(&mut self, directory: &Path) -> io::Result<()> {
        let mut logs = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // This does not follow a symbolic link, which could lead to a secret.
            let metadata = entry.metadata()?;
            if metadata.is_file() && name.starts_with("node-") && name.contains(".log") {
                logs.push((metadata.modified()?, name, metadata.len()));
            }
        }
        logs.sort();
        let mut budget = MAX_LOG_BYTES;
        for (_, name, size) in logs.into_iter().rev().take(MAX_LOG_FILES) {
            if budget == 0 {
                break;
            }
            let length = size.min(budget);
            budget -= length;
            let lines = read_lines(&directory.join(&name), size - length, length);
            self.add(&format!("logs/{name}"), lines);
        }
        Ok(())
    }

    fn archive(&self, modified_seconds: u64) -> io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (name, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(SECRET_MODE);
            header.set_mtime(modified_seconds);
            archive.append_data(&mut header, format!("{ROOT}/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}

/// Reads the complete lines in a range of a file. A partial line could hold part of a secret, which
/// the redactor would not recognise.
fn read_lines(path: &Path, start: u64, length: u64) -> Collected {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.split_inclusive('\n').skip(usize::from(start > 0));
    Ok(lines.filter(|line| line.ends_with('\n')).collect())
}

async fn with_timeout<T>(item: impl Future<Output = Collected<T>>) -> Collected<T> {
    let collected = tokio::time::timeout(ITEM_TIMEOUT, item).await;
    collected.map_err(|_| format!("no response within {ITEM_TIMEOUT:?}"))?
}

fn settings(configuration: &NodeConfiguration) -> Collected {
    let mut findings = configuration.findings.clone();
    findings.settings = Redactor::new(configuration).settings(configuration);
    let mut text = findings.describe();
    for warning in &configuration.findings.warnings {
        writeln!(text, "# warning: {warning}")?;
    }
    Ok(text)
}

fn certificates(configuration: &NodeConfiguration) -> Collected {
    let mut text = String::new();
    for (file, password) in [
        (NODE_KEY_STORE, &configuration.key_store_password),
        (SSL_KEY_STORE, &configuration.key_store_password),
        (TRUST_STORE, &configuration.trust_store_password),
    ] {
        let path = configuration.certificates_directory.join(file);
        for (alias, certificate) in stored::certificates(&path, password)? {
            let validity = certificate.validity();
            writeln!(text, "{file}, alias {alias}")?;
            writeln!(text, "  subject: {}", certificate.subject())?;
            writeln!(text, "  issuer:  {}", certificate.issuer())?;
            let from = validity.not_before;
            let until = validity.not_after;
            writeln!(text, "  valid:   {from} to {until}")?;
            writeln!(text, "  SHA-256: {}", certificate.fingerprint())?;
        }
    }
    Ok(text)
}

/// Returns the running instance's role and the result of its self-check.
async fn status(base: &Path) -> Collected {
    let response = ControlClient::new(base).check_health().await?;
    Ok(serde_json::to_string_pretty(&response)?)
}

async fn diagnostics(base: &Path) -> Collected<MonitoringSnapshot> {
    Ok(ControlClient::new(base).monitoring_snapshot().await?)
}

async fn database(options: Options) -> Collected {
    if let DatabaseUrl::Sqlite { path } = &options.url
        && !path.exists()
    {
        // Connecting would create the file.
        return Err(format!("{} does not exist", path.display()).into());
    }
    let store = Store::connect(options, Vec::new()).await?;
    let mut text = format!("database: {}\n", store.name());
    // Keep the part that was read, because a table may be missing or damaged.
    let described = describe_database(&store, &mut text).await;
    let failure = described.err().map(|error| error_chain(error.as_ref()));
    store.close().await;
    text.extend(failure.map(|reason| format!("unavailable: {reason}\n")));
    Ok(text)
}

async fn describe_database(store: &Store, text: &mut String) -> Collected<()> {
    for migration in migrate::status(store).await? {
        let state = match migration.state {
            MigrationState::Pending => "pending",
            MigrationState::Changed => "changed",
            _ => "applied",
        };
        let component = migration.component;
        let version = migration.version;
        writeln!(text, "migration: {component} {version} {state}")?;
    }
    match store.quarantine_status().await? {
        Some(reason) => writeln!(text, "quarantine: {reason}")?,
        None => writeln!(text, "quarantine: none")?,
    }
    if let Some(lease) = lease::current(store, LEASE_RESOURCE).await? {
        let state = if lease.released { "released" } else { "held" };
        let holder = lease.holder.instance();
        let age = lease.age();
        writeln!(text, "lease: {state} by {holder}, renewed {age:.1?} ago")?;
    }
    for term in lease::history(store, LEASE_RESOURCE, MAX_LEASE_TERMS).await? {
        let holder = term.holder.instance();
        let since = term.acquired_at;
        writeln!(text, "generation {}: {holder} at {since}", term.generation)?;
    }
    for queue in store.outbox_peers().await? {
        let oldest = queue.oldest_at.map(|at| format!(", the oldest since {at}"));
        let waiting = queue.waiting;
        let oldest = oldest.unwrap_or_default();
        writeln!(text, "queue for {}: {waiting} messages{oldest}", queue.peer)?;
    }
    for flow in store.flow_summaries(MAX_FLOWS).await? {
        let class = flow.class;
        let status = flow.status;
        let since = flow.started_at;
        writeln!(text, "flow {}: {class}, {status}, started {since}", flow.id)?;
    }
    Ok(())
}
