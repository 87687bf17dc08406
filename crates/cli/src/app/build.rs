//! `quorate app build`: the arguments and files around `quorate-app-build`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use quorate_app_build::{Compiler, Contracts, Predecessor, Release};
use quorate_flow::App;
use quorate_wasm::Package;
use quorate_wasm::sandbox::ModuleKind;

use super::{list_directory, read_package, sign, write_package};
use crate::node::apps::built_in_except;

#[derive(Args)]
pub(super) struct Arguments {
    /// Directory with the application's Cargo.toml
    #[arg(default_value = ".", value_name = "DIR")]
    directory: PathBuf,
    /// Directory for the package [default: DIR/dist]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Cargo features to enable
    #[arg(long, value_delimiter = ',')]
    features: Vec<String>,
    /// Let the contracts upgrade the states of an earlier package, or of a built-in application
    /// such as `cash`. Can be repeated
    #[arg(long, value_name = "OLD")]
    upgrades: Vec<PathBuf>,
    /// Reuse the contract module of an earlier package, for a release that changes only flows
    #[arg(long, value_name = "OLD", conflicts_with = "upgrades")]
    contracts_from: Option<PathBuf>,
}

pub(super) fn run(arguments: Arguments, apps: &[Arc<dyn App>]) -> Result<ExitCode> {
    let compiler = Compiler {
        directory: arguments.directory,
        features: arguments.features,
        environment: Vec::new(),
    };
    let contracts = match &arguments.contracts_from {
        Some(old) => Contracts::Unchanged(Arc::new(read_package(old)?)),
        None => {
            let earlier = arguments.upgrades.iter().map(|old| predecessor(old, apps));
            let earlier = earlier.collect::<Result<_>>()?;
            Contracts::Compiled(compiler.compile(ModuleKind::Contract)?.wasm, earlier)
        }
    };
    let flow_module = compiler.compile(ModuleKind::Flow)?.wasm;
    warn_about_system_clock(&flow_module);
    let release = Release { contracts, flow_module, version: None };
    let package = release.package(&sign::development_key(&compiler.directory)?)?;

    let out = arguments.out.unwrap_or(compiler.directory.join("dist"));
    fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
    let path = out.join(package.file_name());
    write_unless_released(&package, &path)?;
    warn_about_missing_upgrade(&package, &out)?;
    show!("{}", path.strip_prefix(".").unwrap_or(&path).display());
    Ok(ExitCode::SUCCESS)
}

/// This is not an error, because a library may have such a call that never runs.
fn warn_about_system_clock(flow_module: &[u8]) {
    // The panic message of the standard library's clocks in WebAssembly.
    if String::from_utf8_lossy(flow_module).contains("time not implemented on this platform") {
        eprintln!(
            "warning: the application calls `SystemTime::now` or `Instant::now`, which panic on a \
             node; use `ctx.now()` in a flow"
        );
    }
}

/// `quorate app sign` changes a package in place, so `path` may hold the only copy of a release.
fn write_unless_released(new: &Package, path: &Path) -> Result<()> {
    if let Ok(existing) = Package::read(path) {
        ensure!(
            existing.signers().eq(new.signers()),
            "{} is signed with another key and may be a release; increase `App::version`, pass \
             --out, or delete the file",
            path.display()
        );
    }
    write_package(new, path)
}

fn predecessor(old: &Path, apps: &[Arc<dyn App>]) -> Result<Predecessor> {
    let mut linked = apps.iter().cloned().chain(built_in_except(apps));
    Ok(match linked.find(|app| old.as_os_str() == app.name()) {
        Some(app) => Predecessor::BuiltIn(app),
        None => Predecessor::Package(Arc::new(read_package(old)?)),
    })
}

/// Almost any edit can change the contract module's hash, so a release without `--upgrades` or
/// `--contracts-from` is usually a mistake.
fn warn_about_missing_upgrade(new: &Package, out: &Path) -> Result<()> {
    let previous = list_directory(out)?
        .into_iter()
        .filter_map(|path| Some((Package::read(&path).ok()?, path)))
        .filter(|(old, _)| old.name() == new.name() && old.version() < new.version())
        .max_by_key(|(old, _)| old.version());
    if let Some((old, path)) = previous
        && let Some(code) = old.contract_code()
        && new.contract_code() != Some(code)
        && !new.contracts().iter().any(|it| it.predecessors.contains(&code))
    {
        let path = path.display();
        eprintln!(
            "warning: the contracts have a new hash and cannot upgrade the states of {path}; pass \
             that file to --contracts-from if the rules are unchanged, or else to --upgrades"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_test_apps::key;
    use quorate_testkit::test_dir::TestDir;

    use super::*;

    #[test]
    fn build_keeps_a_package_that_another_key_has_signed() {
        let dir = TestDir::new().unwrap();
        let path = dir.path().join("a-1.qapp");
        let signed_by = |index| Package::new("a", 1, None, Vec::new(), &key(index)).unwrap();
        write_unless_released(&signed_by(0), &path).unwrap();
        write_unless_released(&signed_by(0), &path).unwrap();
        write_unless_released(&signed_by(1), &path).unwrap_err();
        assert_eq!(read_package(&path).unwrap(), signed_by(0));
    }
}
