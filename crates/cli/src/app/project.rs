//! `quorate app new`: writes a project from the template and the SDK that this binary embeds.
//! `quorate app update` replaces a project's SDK with that one.
//!
//! The template's Rust code is `examples/starter`, so the workspace compiles and tests it. The
//! project gets this workspace's `Cargo.lock`, from which cargo removes the unused entries.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use quorate_wasm::package::check_name;

/// The directory of a project that has the SDK.
const SDK: &str = "sdk";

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

#[derive(Args)]
pub(super) struct UpdateArguments {
    /// Directory of the project
    #[arg(default_value = ".")]
    directory: PathBuf,
}

/// An interrupted update can be repeated.
pub(super) fn update(UpdateArguments { directory }: &UpdateArguments) -> Result<ExitCode> {
    let shown = directory.display();
    let manifest = directory.join("Cargo.toml");
    ensure!(
        fs::read_to_string(&manifest).is_ok_and(|it| it.contains("\"sdk/crates/node/flow\"")),
        "{shown} is not a project from `quorate app new`: it has no Cargo.toml that refers to sdk/"
    );
    replace_sdk(&directory.join(SDK)).with_context(|| format!("cannot replace {shown}/{SDK}"))?;
    let vendored = fs::read_dir(directory.join("vendor")).into_iter().flatten().flatten();
    let vendored = vendored.map(|entry| entry.path().join("Cargo.toml")).filter(|it| it.is_file());
    for path in vendored.chain([manifest]) {
        set_versions(&path).with_context(|| format!("cannot update {}", path.display()))?;
    }
    show!(
        "The project now has the SDK of release {}. If its contracts are unchanged, pass its last \
         package to `quorate app build --contracts-from`, so that they keep their hash.",
        crate::RELEASE
    );
    Ok(ExitCode::SUCCESS)
}

fn replace_sdk(sdk: &Path) -> io::Result<()> {
    match fs::remove_dir_all(sdk) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => write_sdk(sdk),
    }
}

/// Sets the version in each line such as `quorate-flow = "=1.0.0"`, and keeps all other text.
fn set_versions(manifest: &Path) -> io::Result<()> {
    let mut text = String::new();
    for line in fs::read_to_string(manifest)?.split_inclusive('\n') {
        let requirement =
            line.split_once("\"=").filter(|_| line.trim_start().starts_with("quorate-"));
        match requirement.and_then(|(start, rest)| Some((start, rest.split_once('"')?.1))) {
            Some((start, end)) => text += &format!("{start}\"={}\"{end}", crate::RELEASE),
            None => text += line,
        }
    }
    let mode = fs::metadata(manifest)?.permissions().mode();
    quorate_atomic_file::replace(manifest, text.as_bytes(), mode)
}

fn write(directory: &Path, name: &str) -> io::Result<()> {
    directory.parent().map_or(Ok(()), fs::create_dir_all)?;
    // Fails if the directory exists, so that no file is overwritten.
    fs::create_dir(directory)?;
    for &(path, text) in FILES.iter().filter(|(path, _)| !Path::new(path).starts_with(SDK)) {
        let text = match path {
            "Cargo.lock" => text.to_owned(),
            _ => text.replace("starter", name).replace("SDK_VERSION", crate::RELEASE),
        };
        write_file(&directory.join(path), &text)?;
    }
    write_sdk(&directory.join(SDK))
}

fn write_sdk(sdk: &Path) -> io::Result<()> {
    for &(path, text) in FILES {
        match Path::new(path).strip_prefix(SDK) {
            Ok(file) if file.ends_with("Cargo.toml") => {
                write_file(&sdk.join(file), &sdk_manifest(text))?
            }
            Ok(file) => write_file(&sdk.join(file), text)?,
            Err(_) => {}
        }
    }
    Ok(())
}

fn write_file(path: &Path, text: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, text)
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
            manifest.push_str("members = [\"apps/*\", \"crates/*/*\"]\n");
        } else if !is_omitted && !line.starts_with('#') {
            manifest.push_str(line);
        }
    }
    manifest
}
