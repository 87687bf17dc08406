//! Runs cargo with fixed settings, so that the same source gives the same module in any directory.

use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quorate_wasm::sandbox::ModuleKind;
use serde::Deserialize;

use crate::floats::float_functions;

const TARGET: &str = "wasm32-unknown-unknown";

/// The settings of the cargo profile `qapp`. They override the project's.
const PROFILE: [&str; 9] = [
    "inherits='release'",
    "opt-level=3",
    // Also removes the flows, which may use floating-point numbers, from the contract module.
    "lto='fat'",
    "codegen-units=1",
    "panic='abort'",
    // Contract arithmetic must never wrap silently.
    "overflow-checks=true",
    "debug-assertions=false",
    "debug=false",
    "strip=true",
];

/// The node allocates the stack for each contract call and each flow, so it is smaller than the
/// default of 1 MiB.
const STACK_BYTES: usize = 128 * 1024;

/// Maximum number of functions that an error lists.
const MAX_LISTED_FUNCTIONS: usize = 10;

/// The reason why a crate cannot be compiled.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CompileError {
    /// The directory is not a crate.
    #[error(
        "{} has no Cargo.toml; pass the directory of an application, or create one with `quorate \
         app new`",
        .0.display()
    )]
    NoManifest(PathBuf),
    /// The named program cannot be started.
    #[error("cannot run {}; install Rust from https://rustup.rs", .0.display())]
    Start(OsString, #[source] io::Error),
    /// The toolchain lacks the standard library for WebAssembly.
    #[error("the Rust target {TARGET} is not installed; run `rustup target add {TARGET}`")]
    MissingTarget,
    /// The named program failed, and has written the reason to standard error.
    #[error("{} failed; see its messages above", .0.display())]
    Failed(OsString),
    /// The named functions of the contract module use floating-point numbers.
    #[error(
        "a contract must not use floating-point numbers; compute with integers in a smaller unit, \
         such as pence. These functions, or code that was inlined into them, use `f32` or `f64`:\n  {}",
        .0.join("\n  ")
    )]
    Floats(Vec<String>),
    /// Cargo's output lacks the named information.
    #[error("cargo did not report the {0}; check that the crate is a library")]
    NotReported(&'static str),
    /// A file in the target directory cannot be accessed.
    #[error("cannot access {}", .0.display())]
    File(PathBuf, #[source] io::Error),
}

/// Compiles one library crate that calls `export_app!`.
#[derive(Debug, Clone)]
pub struct Compiler {
    /// The directory with the crate's `Cargo.toml`.
    pub directory: PathBuf,
    /// The cargo features to enable.
    pub features: Vec<String>,
    /// Additional environment variables for cargo and rustc, such as `CARGO_TARGET_DIR`.
    pub environment: Vec<(&'static str, OsString)>,
}

/// The result of [`Compiler::compile`].
pub struct CompiledModule {
    /// The WebAssembly module.
    pub wasm: Vec<u8>,
    /// The directories of the crate and of its path dependencies.
    pub local_crates: Vec<PathBuf>,
}

/// The output of `cargo metadata`.
#[derive(Deserialize)]
struct Metadata {
    target_directory: PathBuf,
}

/// Cargo's message about one compiled crate.
#[derive(Deserialize)]
struct Artifact {
    package_id: String,
    manifest_path: PathBuf,
    filenames: Vec<PathBuf>,
}

impl Compiler {
    /// Compiles one module. Cargo writes its progress and diagnostics to standard error.
    ///
    /// # Errors
    /// Returns an error if the toolchain is incomplete, the crate does not compile, or a contract uses
    /// floating-point numbers.
    pub fn compile(&self, kind: ModuleKind) -> Result<CompiledModule, CompileError> {
        if !self.directory.join("Cargo.toml").is_file() {
            return Err(CompileError::NoManifest(self.directory.clone()));
        }
        let libraries =
            output(&mut self.command("rustc", &["--print=target-libdir", "--target", TARGET]))?;
        if !Path::new(&libraries).is_dir() {
            return Err(CompileError::MissingTarget);
        }
        let metadata =
            output(&mut self.command("cargo", &["metadata", "--format-version=1", "--no-deps"]))?;
        let Metadata { target_directory } = serde_json::from_str(&metadata)
            .map_err(|_| CompileError::NotReported("target directory"))?;
        // Both kinds of module have one file name, and cargo's own lock ends before the file is read.
        let _lock = lock(&target_directory)
            .map_err(|error| CompileError::File(target_directory.clone(), error))?;

        let module = self.run_cargo(kind, &target_directory, &[])?;
        // The sandbox reports a module that cannot be parsed.
        let find_floats = |it: &CompiledModule| float_functions(&it.wasm).unwrap_or_default();
        if kind == ModuleKind::Flow || find_floats(&module).is_empty() {
            return Ok(module);
        }
        let mut names = find_floats(&self.run_cargo(kind, &target_directory, &["-Cstrip=none"])?);
        // The standard library's functions are usually called by one of the others.
        names.sort_by_key(|name| name.starts_with("core::"));
        if let more @ 1.. = names.len().saturating_sub(MAX_LISTED_FUNCTIONS) {
            names.truncate(MAX_LISTED_FUNCTIONS);
            names.push(format!("and {more} more"));
        }
        Err(CompileError::Floats(names))
    }

    /// `flags` apply only to the application's own crate.
    fn run_cargo(
        &self,
        kind: ModuleKind,
        target_directory: &Path,
        flags: &[&str],
    ) -> Result<CompiledModule, CompileError> {
        let mut cargo = self.command("cargo", &["rustc", "--lib", "--crate-type=cdylib"]);
        cargo
            .args(["--target", TARGET, "--profile=qapp"])
            .args(PROFILE.map(|setting| format!("--config=profile.qapp.{setting}")))
            .args(self.features.iter().map(|name| format!("--features={name}")))
            .args(["--message-format=json-render-diagnostics", "--"])
            .arg(format!("-Clink-arg=-zstack-size={STACK_BYTES}"))
            .arg(match kind {
                ModuleKind::Contract => "--cfg=quorate_module=\"contract\"",
                ModuleKind::Flow => "--cfg=quorate_module=\"flow\"",
            })
            .args(flags)
            .env("CARGO_INCREMENTAL", "0");
        let mut remapping = self.remap_flags(target_directory)?;
        loop {
            let messages = output(cargo.env("CARGO_ENCODED_RUSTFLAGS", &remapping))?;
            // The first download from a registry creates its directory, which was then not remapped.
            let used = std::mem::replace(&mut remapping, self.remap_flags(target_directory)?);
            if used == remapping {
                return read_module(&messages);
            }
        }
    }

    /// Returns the flags that keep this machine's directories out of panic locations, which are part
    /// of the module. Cargo already uses relative paths for the crates below the workspace root.
    fn remap_flags(&self, target_directory: &Path) -> Result<String, CompileError> {
        let sysroot = PathBuf::from(output(&mut self.command("rustc", &["--print=sysroot"]))?);
        let version = output(&mut self.command("rustc", &["-vV"]))?;
        let commit = version.lines().find_map(|line| line.strip_prefix("commit-hash: "));
        let cargo_home = match env::var_os("CARGO_HOME") {
            Some(home) => PathBuf::from(home),
            None => env::home_dir().unwrap_or_default().join(".cargo"),
        };
        let remap = |from: &Path, to: &str| format!("--remap-path-prefix={}={to}", from.display());
        let mut flags = vec![
            remap(&cargo_home, "/cargo"),
            remap(target_directory, "/target"),
            // The path that rustc uses if the `rust-src` component is not installed.
            remap(
                &sysroot.join("lib/rustlib/src/rust"),
                &format!("/rustc/{}", commit.unwrap_or_default()),
            ),
        ];
        // These directories are named after hosts, so a mirror would change the module's hash. The last
        // matching flag applies.
        let registries = std::fs::read_dir(cargo_home.join("registry/src")).into_iter().flatten();
        let mut registries = Vec::from_iter(registries.flatten().map(|entry| entry.path()));
        registries.sort();
        flags.extend(registries.iter().map(|directory| remap(directory, "/registry")));
        Ok(flags.join("\x1f"))
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        // The directory selects the project's `rust-toolchain.toml` and cargo configuration.
        command.args(arguments).current_dir(&self.directory);
        for (name, _) in env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("CARGO_PROFILE_") || text.starts_with("CARGO_RESOLVER_") {
                command.env_remove(&name);
            }
        }
        command.envs(self.environment.iter().cloned());
        command
    }
}

/// Reads the module that cargo's JSON `messages` name last.
fn read_module(messages: &str) -> Result<CompiledModule, CompileError> {
    let artifacts = messages.lines().filter_map(|line| serde_json::from_str(line).ok());
    let local: Vec<Artifact> =
        artifacts.filter(|artifact: &Artifact| artifact.package_id.starts_with("path+")).collect();
    let file = local
        .iter()
        .flat_map(|artifact| &artifact.filenames)
        .rfind(|file| file.extension() == Some("wasm".as_ref()))
        .ok_or(CompileError::NotReported("WebAssembly module"))?;
    let directories = local.iter().filter_map(|it| it.manifest_path.parent());
    Ok(CompiledModule {
        wasm: fs::read(file).map_err(|error| CompileError::File(file.clone(), error))?,
        local_crates: directories.map(Path::to_owned).collect(),
    })
}

fn lock(directory: &Path) -> io::Result<File> {
    fs::create_dir_all(directory)?;
    let file = File::create(directory.join(".qapp-lock"))?;
    file.lock()?;
    Ok(file)
}

fn output(command: &mut Command) -> Result<String, CompileError> {
    let program = command.get_program().to_owned();
    match command.stderr(Stdio::inherit()).output() {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
        }
        Ok(_) => Err(CompileError::Failed(program)),
        Err(error) => Err(CompileError::Start(program, error)),
    }
}
