//! `quorate keys generate fabric`: generates keys and certificates for test deployments of an ordering service.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use quorate_orderer_admin::crypto_material::{extend, generate};
use quorate_runtime::Clock;
use time::OffsetDateTime;

#[derive(Args)]
pub(super) struct Arguments {
    /// File that describes the organisations
    #[arg(long, value_name = "FILE", default_value = "crypto-config.yaml")]
    config: PathBuf,
    /// Directory for ordererOrganizations and peerOrganizations. Existing files are never overwritten
    // `cryptogen extend` calls it --input.
    #[arg(long, alias = "input", value_name = "DIR", default_value = "crypto-config")]
    output: PathBuf,
    /// Add the nodes, users and organisations that the directory lacks, such as a new orderer. For a
    /// new certificate of an existing orderer, add another name with the same addresses. Directories
    /// from Fabric's cryptogen can be extended too
    #[arg(long)]
    extend: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<()> {
    let Arguments { config, output, .. } = arguments;
    let now = OffsetDateTime::from_unix_timestamp(Clock::system().now_seconds())
        .context("the system clock is out of range")?;
    let bytes = fs::read(config).with_context(|| format!("cannot read {}", config.display()))?;
    let text = quorate_fabric::yaml::text(&bytes);
    let context = || config.display().to_string();
    if arguments.extend {
        let material = extend(&text, output, now).with_context(context)?;
        print_warnings(config, material.warnings());
        material.write(output)?;
        print_dirs(output, material.members());
    } else {
        let material = generate(&text, now).with_context(context)?;
        print_warnings(config, material.warnings());
        material.write(output)?;
        print_dirs(output, material.organizations());
    }
    Ok(())
}

fn print_warnings(config: &Path, warnings: &[String]) {
    for warning in warnings {
        eprintln!("warning: {}: {warning}", config.display());
    }
}

fn print_dirs<'a>(root: &Path, dirs: impl Iterator<Item = &'a Path>) {
    for dir in dirs {
        show!("{}", root.join(dir).display());
    }
}
