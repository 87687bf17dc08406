//! `quorate app new`: writes a project from the template and the SDK that this binary embeds.
//!
//! The template's Rust code is `examples/starter`, so the workspace compiles and tests it. The
//! project gets this workspace's `Cargo.lock`, from which cargo removes the unused entries.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use anyhow::{Context as _, Result};
use clap::Args;
use quorate_wasm::package::check_name;

/// The path in the project and the content of each file. `build.rs` lists them.
static FILES: &[(&str, &str)] = &include!(concat!(env!("OUT_DIR"), "/project_files.rs"));

#[derive(Args)]
pub(super) struct Arguments {
    /// Directory to create. Its last component names the application: lower-case letters and digits
    #[arg(value_name = "NAME")]
    directory: PathBuf,
}

pub(super) fn run(Arguments { directory }: &Arguments) -> Result<ExitCode> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    check_name(&name)?;
    let shown = directory.display();
    write(directory, &name).with_context(|| format!("cannot create the new directory {shown}"))?;
    show!("Created the application {name}. To run it on a local network:\n");
    show!("  cd {shown}\n  quorate app build\n  quorate network dev dist/{name}-1.qapp");
    Ok(ExitCode::SUCCESS)
}

fn write(directory: &Path, name: &str) -> io::Result<()> {
    let create_parent = |path: &Path| path.parent().map_or(Ok(()), fs::create_dir_all);
    create_parent(directory)?;
    // Fails if the directory exists, so that no file is overwritten.
    fs::create_dir(directory)?;
    for &(path, text) in FILES {
        let text = match path.strip_prefix("sdk/") {
            Some(file) if file.ends_with("Cargo.toml") => sdk_manifest(text),
            None if path != "Cargo.lock" => {
                text.replace("starter", name).replace("SDK_VERSION", crate::RELEASE)
            }
            _ => text.to_owned(),
        };
        let path = directory.join(path);
        create_parent(&path)?;
        fs::write(path, text)?;
    }
    Ok(())
}

/// Removes the parts of a manifest that need files which the SDK lacks, or have no effect in it.
fn sdk_manifest(text: &str) -> String {
    const OMITTED_TABLES: [&str; 3] = ["[dev-dependencies]", "[[test]]", "[profile."];
    let mut is_omitted = false;
    let mut manifest = String::new();
    for line in text.split_inclusive('\n') {
        if line.starts_with('[') {
            is_omitted = OMITTED_TABLES.iter().any(|table| line.starts_with(table));
        }
        if line.starts_with("members = ") {
            manifest.push_str("members = [\"crates/*/*\"]\n");
        } else if !is_omitted && !line.starts_with('#') {
            manifest.push_str(line);
        }
    }
    manifest
}
