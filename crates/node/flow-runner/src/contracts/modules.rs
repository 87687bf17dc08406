//! Keeps the contract modules that this node has fetched from peers.
//!
//! A module is compiled, stored and returned only against a [`Trust`]. The database shares modules
//! between instances, and each instance caches those that it has compiled.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::contract_policy::{ContractPolicy, app_of};
use quorate_ledger::{Contract, ContractRef};
use quorate_node_network::peer_queries::{PeerClient, QueryError};
use quorate_runtime::tasks::{blocking, error_chain, lock};
use quorate_storage::{Operation, Store, UnitOfWork, Writer};
use quorate_wasm::contract::ContractModule;
use quorate_wasm::package::{Package, PackageError};
use quorate_wasm::sandbox::SandboxError;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

use super::transfer::download;
use crate::permits::KeyedSemaphore;

/// The maximum number of compiled modules in memory, and the maximum total size of their packages.
const MAX_CACHED_MODULES: usize = 64;
const MAX_CACHED_BYTES: usize = 32 * 1024 * 1024;

/// The maximum number of concurrent downloads. Each peer gets one at most.
const MAX_DOWNLOADS: usize = 16;

/// The time for one attempt to fetch a module, including the wait for other downloads.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The condition under which the module of one contract may run.
pub(super) struct Trust<'a> {
    contract: &'a ContractRef,
    is_code_listed: bool,
    signers: BTreeSet<SecureHash>,
}

impl<'a> Trust<'a> {
    /// Returns `None` if no module can satisfy the policies.
    pub(super) fn find(contract: &'a ContractRef, policies: [&ContractPolicy; 2]) -> Option<Self> {
        let mut retired = policies.iter().flat_map(|policy| &policy.retired);
        if retired.any(|it| it.refuse_history && it.code == contract.code) {
            return None;
        }
        let entries = policies.map(|policy| policy.trusted.get(app_of(&contract.name)));
        let entries = || entries.iter().flatten();
        let trust = Self {
            contract,
            is_code_listed: entries().any(|it| it.codes.contains(&contract.code)),
            signers: entries().flat_map(|it| &it.signers).copied().collect(),
        };
        (trust.is_code_listed || !trust.signers.is_empty()).then_some(trust)
    }

    fn check(&self, package: &Package) -> Result<(), ModuleError> {
        let app = app_of(&self.contract.name);
        if package.name() != app || package.contract_code() != Some(self.contract.code) {
            return Err(ModuleError::Mismatch);
        }
        let mut signers = package.signers().map(|key| key.hash());
        match self.is_code_listed || signers.any(|it| self.signers.contains(&it)) {
            true => Ok(()),
            false => Err(ModuleError::Untrusted(app.to_owned())),
        }
    }
}

/// The reason why a contract's module is not available.
#[derive(Debug, thiserror::Error)]
pub(super) enum ModuleError {
    #[error("its module cannot be fetched from the sender")]
    Fetch(#[from] QueryError),
    #[error("its package is invalid")]
    Package(#[from] PackageError),
    #[error("the sender's package does not contain it")]
    Mismatch,
    #[error(
        "no signer of its package is trusted for the application '{0}'; install the package, or \
         list its code or signer in cordapps.trusted.{0}"
    )]
    Untrusted(String),
    #[error("its module cannot be compiled")]
    Compile(#[from] SandboxError),
    #[error("its module cannot be loaded or stored: {0}")]
    Local(String),
}

impl ModuleError {
    fn local(error: impl std::error::Error + 'static) -> Self {
        Self::Local(error_chain(&error))
    }

    pub(super) fn is_transient(&self) -> bool {
        use QueryError::{Connection, Timeout, Unavailable};
        matches!(
            self,
            Self::Local(_)
                | Self::Compile(SandboxError::HostOutOfMemory)
                | Self::Fetch(Connection(_) | Timeout(_) | Unavailable)
        )
    }
}

struct Compiled {
    package: Package,
    module: ContractModule,
}

/// A least-recently-used cache by code hash, limited in entries and bytes. The newest is first.
struct Cache<T>(VecDeque<(SecureHash, usize, T)>);

impl<T: Clone> Cache<T> {
    fn get(&mut self, code: SecureHash) -> Option<T> {
        let position = self.0.iter().position(|(it, ..)| *it == code)?;
        let (_, size, value) = self.0.remove(position)?;
        self.0.push_front((code, size, value.clone()));
        Some(value)
    }

    fn insert(&mut self, code: SecureHash, size: usize, value: T) {
        self.0.retain(|(it, ..)| *it != code);
        self.0.push_front((code, size, value));
        self.0.truncate(MAX_CACHED_MODULES);
        let mut total = 0;
        self.0.retain(|(_, size, _)| {
            total += size;
            total <= MAX_CACHED_BYTES
        });
    }
}

/// The fetched modules of a node. All methods are cancellation-safe.
pub(super) struct FetchedModules {
    store: Store,
    writer: Writer,
    peers: PeerClient,
    cache: Mutex<Cache<Arc<Compiled>>>,
    /// Held while a module is loaded from the database, so that concurrent flows compile it once.
    loading: AsyncMutex<()>,
    /// One lock for each peer with a download. A slow peer then delays only its own transactions.
    downloading: KeyedSemaphore<X500Name>,
    downloads: Semaphore,
}

impl FetchedModules {
    pub(super) fn new(store: Store, writer: Writer, peers: PeerClient) -> Self {
        Self {
            store,
            writer,
            peers,
            cache: Mutex::new(Cache(VecDeque::new())),
            loading: AsyncMutex::default(),
            downloading: KeyedSemaphore::new(1),
            downloads: Semaphore::new(MAX_DOWNLOADS),
        }
    }

    /// Returns the contract, if the database has a copy of its module that is trusted now.
    pub(super) async fn get(
        &self,
        trust: &Trust<'_>,
    ) -> Result<Option<Arc<dyn Contract>>, ModuleError> {
        let Some(compiled) = self.load(trust).await? else {
            return Ok(None);
        };
        let name = &trust.contract.name;
        let declared = compiled.package.contracts().iter().find(|it| it.name == *name);
        let predecessors = declared.ok_or(ModuleError::Mismatch)?.predecessors.clone();
        Ok(Some(Arc::new(compiled.module.contract(name, predecessors))))
    }

    /// Fetches the contract's module from `peer` and stores it, unless the database has it.
    pub(super) async fn fetch(
        &self,
        trust: &Trust<'_>,
        peer: &X500Name,
    ) -> Result<(), ModuleError> {
        if self.load(trust).await?.is_some() {
            return Ok(());
        }
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.fetch_in_turn(trust, peer)).await;
        fetched.map_err(|_| QueryError::Timeout(FETCH_TIMEOUT))?
    }

    async fn fetch_in_turn(&self, trust: &Trust<'_>, peer: &X500Name) -> Result<(), ModuleError> {
        let _turn = self.downloading.acquire(peer).await;
        if self.load(trust).await?.is_some() {
            return Ok(());
        }
        let _permit = self.downloads.acquire().await;
        let ContractRef { name, code } = trust.contract;
        let bytes = download(&self.peers, peer, *code, &trust.signers, FETCH_TIMEOUT).await?;
        let size = bytes.len();
        let compiled = compile(trust, bytes).await?;
        let bytes = compiled.package.encode_without_flows();
        let unit = UnitOfWork::of(Operation::StoreContractModule(*code, bytes));
        // A cached module must be durable, or the node could record history that it cannot serve.
        self.writer.commit(unit).await.map_err(ModuleError::local)?;
        lock(&self.cache).insert(*code, size, compiled);
        tracing::info!(app = app_of(name), %code, %peer, "fetched a trusted contract module");
        Ok(())
    }

    async fn load(&self, trust: &Trust<'_>) -> Result<Option<Arc<Compiled>>, ModuleError> {
        let code = trust.contract.code;
        let cached = || lock(&self.cache).get(code).filter(|it| trust.check(&it.package).is_ok());
        if let Some(compiled) = cached() {
            return Ok(Some(compiled));
        }
        let _loading = self.loading.lock().await;
        if let Some(compiled) = cached() {
            return Ok(Some(compiled));
        }
        let stored = self.store.contract_module(&code).await;
        let Some(bytes) = stored.map_err(ModuleError::local)? else {
            return Ok(None);
        };
        let size = bytes.len();
        let compiled = match compile(trust, bytes).await {
            // A peer may have an intact copy, or one with a signer that is still trusted.
            Err(ModuleError::Package(_) | ModuleError::Untrusted(_)) => return Ok(None),
            result => result?,
        };
        lock(&self.cache).insert(code, size, Arc::clone(&compiled));
        Ok(Some(compiled))
    }
}

/// Verifies a package's hashes and signatures, and compiles its contract module if it is trusted.
async fn compile(trust: &Trust<'_>, bytes: Vec<u8>) -> Result<Arc<Compiled>, ModuleError> {
    let decoded = blocking("package verification", move || Package::decode(&bytes)).await;
    let package = decoded.map_err(ModuleError::local)??;
    trust.check(&package)?;
    let compiled = blocking("contract compilation", move || {
        let module =
            ContractModule::compile(package.contract_module().ok_or(ModuleError::Mismatch)?)?;
        Ok(Arc::new(Compiled { package, module }))
    });
    compiled.await.map_err(ModuleError::local)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_evicts_the_least_recently_used_by_count_and_size() {
        let code = |n: usize| SecureHash::sha256(&n.to_le_bytes());
        let mut cache = Cache(VecDeque::new());
        for n in 0..=MAX_CACHED_MODULES {
            cache.insert(code(n), 1, n);
            assert_eq!(cache.get(code(0)), Some(0));
        }
        assert_eq!((cache.get(code(1)), cache.get(code(2))), (None, Some(2)));
        cache.insert(code(1), MAX_CACHED_BYTES - 1, 1);
        assert_eq!(Vec::from_iter(cache.0.iter().map(|it| it.2)), [1, 2]);
    }
}
