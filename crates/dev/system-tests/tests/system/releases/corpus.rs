//! Uses the data that each release has left in `fixtures/releases`, and writes that of this release.
//!
//! Certificates expire, and nodes delete old rows. Every process therefore runs with a shifted clock:
//! a corpus is written at [`WRITTEN_AT`], and used [`DOWNTIME_SECONDS`] later. That time is in the
//! future, so a check of a certificate against the real clock fails at once, and not years later.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::SystemTime;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use quorate_devtools::local_network::{Engine, NodeSpec, run};
use quorate_rpc::api::AppStatus;
use quorate_test_apps::TestApp;
use quorate_testkit::{clock, directory, machine};

use super::{corpus_nodes, corpus_orderer, patched_binary, plain};
use crate::faults::support::consistency::audit;
use crate::faults::support::network::{Network, with_peers};
use crate::faults::support::payments::Payer;

/// 2040-01-01 00:00 UTC, in seconds since 1970. Published corpora depend on it.
const WRITTEN_AT: i64 = 2_208_988_800;
/// Longer than writing a corpus takes.
const DOWNTIME_SECONDS: i64 = 600;

const CHECKSUMS: &str = "SHA256SUMS";
const PACKAGE_ARCHIVE: &str = "package.tar.gz";
const PACKAGE: &str = "cash.qapp";

/// Returns the offset from the real clock to `time`, in libfaketime's notation.
fn offset_to(time: i64) -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    format!("{:+}", time - i64::try_from(now).unwrap())
}

/// Returns a command of the build that writes a corpus.
pub(super) fn writer(subcommand: &str) -> Command {
    static OFFSET: LazyLock<String> = LazyLock::new(|| offset_to(WRITTEN_AT));
    let mut command = plain(subcommand);
    clock::shift(&mut command, &OFFSET);
    command
}

/// Returns a command of the build that uses a corpus.
pub(super) fn reader(subcommand: &str) -> Command {
    static OFFSET: LazyLock<String> = LazyLock::new(|| offset_to(WRITTEN_AT + DOWNTIME_SECONDS));
    let mut command = match patched_binary() {
        Some(program) => crate::quorate_at(program, subcommand),
        None => plain(subcommand),
    };
    clock::shift(&mut command, &OFFSET);
    command
}

/// Archives `entries` of the directory `from`. Git would lose empty directories and permissions.
pub(super) fn pack(from: &Path, entries: &[&str], archive: &Path) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sparse", "--sort=name", "--numeric-owner"]);
    tar.args(["--owner=0", "--group=0", "--exclude=logs", "--exclude=console.log"]);
    tar.arg(format!("--mtime=@{WRITTEN_AT}"));
    run(tar.arg("--file").arg(archive).arg("--directory").arg(from).args(entries))?;
    Ok(())
}

pub(super) fn unpack(archive: &Path, into: &Path) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--touch", "--no-same-owner", "--preserve-permissions"]);
    run(tar.arg("--file").arg(archive).arg("--directory").arg(into))?;
    Ok(())
}

fn releases_dir() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3);
    root.unwrap().join("fixtures/releases")
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    Vec::from_iter(BTreeSet::from_iter(entries))
}

/// Returns the directory of each release's corpus.
fn published() -> Vec<PathBuf> {
    let mut corpora = entries(&releases_dir());
    corpora.retain(|path| path.is_dir());
    assert!(!corpora.is_empty(), "no corpus is published");
    corpora
}

/// Returns the output of `sha256sum` for the files of a published corpus.
fn checksums(corpus: &Path) -> Result<String> {
    let root = releases_dir();
    let files = entries(corpus);
    let files = files.iter().map(|file| file.strip_prefix(&root).unwrap());
    run(Command::new("sha256sum").args(files).current_dir(&root))
}

/// Installs the corpus's package in place of the built-in cash application, and pays with it.
async fn use_package(corpus: &Path) -> Result<()> {
    let nodes = with_peers(NodeSpec::single("PartyB"));
    let nodes = nodes.map(|node| node.with_config("cordapps.replaceBuiltIn = [ cash ]"));
    let mut network = Network::with_program(reader, Engine::Sqlite, &nodes)?;
    unpack(&corpus.join(PACKAGE_ARCHIVE), network.path())?;
    for member in ["PartyA", "PartyB"] {
        let mut install = reader("app");
        install.arg("install").arg(network.path().join(PACKAGE));
        run(install.arg("--dir").arg(&network.node(member).directory))?;
    }
    network.start().await?;
    for member in ["PartyA", "PartyB"] {
        let listed = network.client(member)?.installed_apps().await?;
        let mut current = listed.apps.iter().filter(|app| app.status == AppStatus::Current);
        ensure!(current.any(|app| app.name == "cash" && app.package.is_some()), "{listed:?}");
    }
    let payer = Payer::new(&network, "PartyA", "PartyB", 1).await?;
    let settled = [payer.pay(1, 250).await?];
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}

#[test]
fn published_corpora_are_unchanged() -> Result<()> {
    let listed = fs::read_to_string(releases_dir().join(CHECKSUMS))?;
    let mut found = String::new();
    for corpus in published() {
        found += &checksums(&corpus)?;
    }
    assert_eq!(
        BTreeSet::from_iter(found.lines()),
        BTreeSet::from_iter(listed.lines()),
        "a published corpus must never change; make the code read it instead"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn suspended_payments_finish_and_backup_is_restored() -> Result<()> {
    let _machine = machine::shared();
    for corpus in published() {
        corpus_nodes::resume(&corpus).await.with_context(|| corpus.display().to_string())?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn package_installs_and_runs() -> Result<()> {
    let _machine = machine::shared();
    for corpus in published() {
        use_package(&corpus).await.with_context(|| corpus.display().to_string())?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn orderer_serves_old_blocks_and_appends() -> Result<()> {
    for corpus in published() {
        corpus_orderer::resume(&corpus).await.with_context(|| corpus.display().to_string())?;
    }
    Ok(())
}

/// With `TEST_PUBLISH_CORPUS=1`, the corpus is then added to `fixtures/releases`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: writes the data that only a new release needs"]
async fn this_release_writes_a_usable_corpus() -> Result<()> {
    let _machine = machine::shared();
    let target = releases_dir().join(env!("CARGO_PKG_VERSION"));
    let publishes = env::var_os("TEST_PUBLISH_CORPUS").is_some();
    ensure!(!publishes || !target.exists(), "{} is already published", target.display());

    let temporary = tempfile::tempdir()?;
    let corpus = &temporary.path().join("corpus");
    fs::create_dir(corpus)?;
    fs::write(temporary.path().join(PACKAGE), TestApp::new("apps/cash").package().encode())?;
    pack(temporary.path(), &[PACKAGE], &corpus.join(PACKAGE_ARCHIVE))?;
    corpus_nodes::write(corpus).await?;
    corpus_orderer::write(corpus).await?;

    corpus_nodes::resume(corpus).await?;
    corpus_orderer::resume(corpus).await?;
    use_package(corpus).await?;

    if publishes {
        directory::copy(corpus, &target)?;
        let list = releases_dir().join(CHECKSUMS);
        let earlier = if list.exists() { fs::read_to_string(&list)? } else { String::new() };
        fs::write(list, earlier + &checksums(&target)?)?;
    }
    Ok(())
}
