//! Real application packages for tests, built by the same code as `quorate app build`.
//!
//! Start with [`TestApp`]. All test processes share the modules in `target/guests`, which are
//! compiled again only if their source changes. The functions block, and panic on failure.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{env, io};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_app_build::{Compiler, Contracts, Predecessor, Release};
use quorate_identity::{KeyPair, SecureHash};
use quorate_wasm::Package;
use quorate_wasm::sandbox::ModuleKind;

/// The files that affect every module.
const COMMON_SOURCES: [&str; 2] = ["Cargo.lock", "crates/node/app-build/src/compiler.rs"];

/// Returns a vendor's signing key. The same number always gives the same key.
#[must_use]
pub fn key(number: u8) -> KeyPair {
    KeyPair::ed25519_from_seed(&[number; 32])
}

/// Returns the cargo target directory for WebAssembly builds.
#[must_use]
pub fn guests_dir() -> PathBuf {
    target_dir().join("guests")
}

fn workspace_root() -> &'static Path {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3);
    root.expect("this crate is in crates/dev")
}

fn target_dir() -> PathBuf {
    workspace_root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// A builder for one package. Only another crate or feature needs another compilation.
#[derive(Clone)]
#[must_use]
pub struct TestApp {
    directory: String,
    features: Vec<String>,
    version: Option<u32>,
    signer: KeyPair,
    predecessors: Vec<Predecessor>,
    contracts_from: Option<Arc<Package>>,
}

impl TestApp {
    /// Selects a crate by its directory in the workspace, such as `apps/cash`.
    pub fn new(directory: &str) -> Self {
        Self {
            directory: directory.to_owned(),
            features: Vec::new(),
            version: None,
            signer: key(0),
            predecessors: Vec::new(),
            contracts_from: None,
        }
    }

    /// Enables a cargo feature of the crate.
    pub fn feature(mut self, name: &str) -> Self {
        self.features.push(name.to_owned());
        self
    }

    /// Replaces the version that the crate declares.
    pub fn version(mut self, version: u32) -> Self {
        self.version = Some(version);
        self
    }

    /// Replaces the default signer, `key(0)`.
    pub fn signer(mut self, key: KeyPair) -> Self {
        self.signer = key;
        self
    }

    /// Like `--upgrades`. The contract module gets a new hash, even if its source is the same.
    pub fn upgrades(mut self, old: &Package) -> Self {
        self.predecessors.push(Predecessor::Package(Arc::new(old.clone())));
        self
    }

    /// Like `--contracts-from`: keeps the contract module of `old`.
    pub fn contracts_from(mut self, old: &Package) -> Self {
        self.contracts_from = Some(Arc::new(old.clone()));
        self
    }

    /// Returns the package. Takes up to a few minutes if its modules are not cached.
    #[must_use]
    pub fn package(&self) -> Package {
        let modules = self.modules().expect("the module cache is accessible");
        let release = Release {
            contracts: match &self.contracts_from {
                Some(old) => Contracts::Unchanged(Arc::clone(old)),
                None => Contracts::Compiled(modules.contract, self.predecessors.clone()),
            },
            flow_module: modules.flow,
            version: self.version,
        };
        release.package(&self.signer).expect("the package is valid")
    }

    /// Atomically writes the package into `dir`, which is created if necessary. Returns its path.
    pub fn write_to(&self, dir: impl AsRef<Path>) -> PathBuf {
        let package = self.package();
        let path = dir.as_ref().join(package.file_name());
        fs::create_dir_all(dir)
            .and_then(|()| quorate_atomic_file::replace(&path, &package.encode(), 0o644))
            .expect("the directory is writable");
        path
    }

    /// Cargo cannot cache the modules itself, because each build of a crate replaces the last one.
    fn modules(&self) -> io::Result<CachedModules> {
        let dir = guests_dir().join("modules").join(&self.directory);
        fs::create_dir_all(&dir)?;
        let file = dir.join(format!("features-{}", self.features.join("-")));
        let lock = File::create(file.with_extension("lock"))?;
        lock.lock()?;
        let started = SystemTime::now();
        let cached = fs::read(&file).and_then(|bytes| CachedModules::try_from_slice(&bytes));
        if let Ok(cached) = cached
            && hash_sources(&cached.sources, started).is_ok_and(|hash| hash == cached.hash)
        {
            return Ok(cached);
        }

        let compiler = Compiler {
            directory: workspace_root().join(&self.directory),
            features: self.features.clone(),
            environment: vec![("CARGO_TARGET_DIR", guests_dir().into())],
        };
        let [contract, flow] = [ModuleKind::Contract, ModuleKind::Flow].map(|kind| {
            compiler.compile(kind).expect("the crate compiles after `scripts/prepare test`")
        });
        let mut sources = BTreeSet::from(COMMON_SOURCES.map(str::to_owned));
        for dir in &flow.local_crates {
            let dir = dir.strip_prefix(workspace_root()).unwrap_or(dir).display();
            sources.extend([format!("{dir}/Cargo.toml"), format!("{dir}/src")]);
        }
        let modules = CachedModules {
            // After an edit during the compilation, the next call must compile again.
            hash: hash_sources(&sources, started).unwrap_or(SecureHash::ZERO),
            sources,
            contract: contract.wasm,
            flow: flow.wasm,
        };
        quorate_atomic_file::replace(&file, &borsh::to_vec(&modules)?, 0o644)?;
        Ok(modules)
    }
}

#[derive(BorshSerialize, BorshDeserialize)]
struct CachedModules {
    /// The files and directories in the workspace that the modules were compiled from.
    sources: BTreeSet<String>,
    hash: SecureHash,
    contract: Vec<u8>,
    flow: Vec<u8>,
}

/// Hashes files and directories. Fails if a file was modified after `started`.
fn hash_sources(paths: &BTreeSet<impl AsRef<Path>>, started: SystemTime) -> io::Result<SecureHash> {
    paths.iter().try_fold(SecureHash::ZERO, |hash, path| {
        let path = workspace_root().join(path);
        let content = if path.is_dir() {
            let entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
            hash_sources(&entries.collect::<io::Result<BTreeSet<PathBuf>>>()?, started)?
        } else if path.metadata()?.modified()? > started {
            return Err(io::Error::other("a source file has changed"));
        } else {
            SecureHash::sha256(&fs::read(path)?)
        };
        Ok(hash.concat(&content))
    })
}
