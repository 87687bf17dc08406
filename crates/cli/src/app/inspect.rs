//! `quorate app inspect`: shows what an operator needs to decide whether to trust a package.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use clap::Args;
use quorate_wasm::app::{WasmApp, describe};
use serde_json::json;

use super::read_package;

#[derive(Args)]
pub(super) struct Arguments {
    /// The package file
    package: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let package = Arc::new(read_package(&arguments.package)?);
    WasmApp::load(Arc::clone(&package)).context("the package does not load")?;
    let description = describe(package.flow_module().unwrap_or_default())?;
    let flows: Vec<_> = description.flows.iter().map(|(name, _)| name).collect();
    let signers: Vec<_> = package.signers().map(|key| key.hash()).collect();
    if arguments.json {
        let contracts = package.contracts().iter();
        let contracts = contracts.map(|it| json!({ "name": it.name, "upgrades": it.predecessors }));
        crate::print_json(&json!({
            "name": package.name(),
            "version": package.version(),
            "package": package.hash(),
            "signers": signers,
            "contractCode": package.contract_code(),
            "contracts": Vec::from_iter(contracts),
            "flows": flows,
            "respondsTo": description.responders,
        }))?;
        return Ok(ExitCode::SUCCESS);
    }
    row("name", [package.name()]);
    row("version", [package.version()]);
    row("package", [package.hash()]);
    row("signers", signers);
    row("contract code", package.contract_code());
    for contract in package.contracts() {
        row("contract", [&contract.name]);
        row("  upgrades", &contract.predecessors);
    }
    row("flows", flows);
    row("responds to", &description.responders);
    Ok(ExitCode::SUCCESS)
}

/// Prints one value per line, escaped because the package is not trusted yet.
fn row(mut label: &str, values: impl IntoIterator<Item = impl ToString>) {
    for value in values {
        show!("{label:<15}{}", value.to_string().escape_debug());
        label = "";
    }
}
