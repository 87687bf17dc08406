//! Stores and reads the [final histories](quorate_ledger::notary_history) of retired notaries.
//!
//! A *part* is an index or a page. Each is a file that is named by its hash, and every read checks
//! that hash, so neither the files nor the network map service are trusted. Nodes use
//! [`NotaryHistories`]. An [`Export`] takes a history from the notary to the network operator.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fmt, fs};

use quorate_identity::SecureHash;
use quorate_ledger::network::FormerNotary;
use quorate_ledger::notary_history::{HashedStateRef, Index, MAX_PART_BYTES, Page, SpentPage};
use quorate_ledger::{DecodeError, HashedTxId, StateRef, TxId};
use quorate_runtime::http_client::{HttpClient, HttpError, HttpUrl};
use quorate_runtime::tasks::{TaskFailure, blocking, error_chain, lock};

/// The directory of all parts, in a node's base directory.
pub const NOTARY_HISTORIES_DIRECTORY: &str = "notary-histories";

/// The name of the index in an [`Export`].
const INDEX_FILE: &str = "index";

/// A history holds no secret.
const PUBLIC_MODE: u32 = 0o644;

/// The reason why a final history cannot be used. It says nothing about any transaction.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// A file is missing or damaged.
    #[error(
        "cannot read {} of a retired notary's history; copy its whole directory again",
        .0.display()
    )]
    Read(PathBuf, #[source] io::Error),
    /// A file cannot be written.
    #[error("cannot write a retired notary's history to {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    /// The network map service is unreachable or has returned an error.
    #[error("cannot download a retired notary's history from the network map service")]
    Download(#[from] HttpError),
    /// The network map service has returned other bytes than those with this hash.
    #[error("the network map service returned a wrong part {0} of a retired notary's history")]
    WrongPart(SecureHash),
    /// A part has an unknown format.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    /// The file I/O panicked.
    #[error(transparent)]
    Task(#[from] TaskFailure),
}

type Result<T> = std::result::Result<T, HistoryError>;

fn read_file(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(MAX_PART_BYTES as u64).read_to_end(&mut bytes))
        .map_err(|error| HistoryError::Read(path.to_owned(), error))?;
    Ok(bytes)
}

fn write_file(directory: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    quorate_atomic_file::create_dir_all(directory)
        .and_then(|()| quorate_atomic_file::replace(&directory.join(name), bytes, PUBLIC_MODE))
        .map_err(|error| HistoryError::Write(directory.to_owned(), error))
}

/// Reads the part with this hash from `directory`. Blocks.
pub fn read_part(directory: &Path, hash: SecureHash) -> Result<Vec<u8>> {
    let path = directory.join(hash.to_string());
    let bytes = read_file(&path)?;
    if SecureHash::sha256(&bytes) != hash {
        return Err(HistoryError::Read(path, io::Error::other("the file is damaged")));
    }
    Ok(bytes)
}

/// Writes a part to `directory`, unless it is already there. Blocks.
pub fn write_part(directory: &Path, bytes: &[u8]) -> Result<()> {
    let hash = SecureHash::sha256(bytes);
    if read_part(directory, hash).is_ok() {
        return Ok(());
    }
    write_file(directory, &hash.to_string(), bytes)
}

/// A directory with one history, as `quorate notary retire` writes it. Its methods block.
#[derive(Debug, Clone)]
pub struct Export {
    directory: PathBuf,
    index: Index,
}

impl Export {
    /// Creates `directory` for an export. It may hold an earlier export, but nothing else,
    /// because the operator will give it to another organisation.
    pub fn prepare(directory: &Path) -> io::Result<()> {
        quorate_atomic_file::create_dir_all(directory)?;
        for entry in fs::read_dir(directory)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let is_temporary =
                name.starts_with('.') && name.ends_with(quorate_atomic_file::TEMPORARY_SUFFIX);
            if !(name == INDEX_FILE || is_temporary || name.parse::<SecureHash>().is_ok()) {
                let problem = format!("it contains {name}; choose a new or empty directory");
                return Err(io::Error::new(io::ErrorKind::DirectoryNotEmpty, problem));
            }
        }
        Ok(())
    }

    /// Completes an export whose pages [`write_part`] has written to `directory`, and opens it.
    pub fn finish(directory: &Path, index: &Index) -> Result<Self> {
        write_file(directory, INDEX_FILE, &index.encode())?;
        Self::open(directory)
    }

    /// Opens an export, and checks that no page is missing or damaged.
    pub fn open(directory: &Path) -> Result<Self> {
        let index = Index::decode(&read_file(&directory.join(INDEX_FILE))?)?;
        for hash in index.pages() {
            read_part(directory, hash)?;
        }
        Ok(Self { directory: directory.to_owned(), index })
    }

    /// Returns the index, which names the notary.
    pub fn index(&self) -> &Index {
        &self.index
    }

    /// Reads the pages one at a time, followed by the index.
    pub fn parts(&self) -> impl Iterator<Item = Result<Vec<u8>>> {
        let pages = self.index.pages().into_iter().map(|hash| read_part(&self.directory, hash));
        pages.chain([Ok(self.index.encode())])
    }
}

impl fmt::Display for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Index { notary, transactions, cluster, .. } = &self.index;
        write!(f, "Final history of {notary}")?;
        if let Some(exporter) = cluster {
            write!(f, " from the worker {}", exporter.worker)?;
        }
        write!(f, ": {transactions} transaction(s), digest {}", self.index.digest())
    }
}

/// The network map service from which missing parts are downloaded.
pub(crate) struct HistoryService {
    pub(crate) client: HttpClient,
    /// The URL that ends with `/network-map`.
    pub(crate) url: HttpUrl,
}

impl fmt::Debug for HistoryService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistoryService").finish_non_exhaustive()
    }
}

/// A node's copy of the histories. Only the indexes stay in memory. All methods are
/// cancellation-safe.
#[derive(Debug)]
pub struct NotaryHistories {
    directory: PathBuf,
    service: Option<Arc<HistoryService>>,
    indexes: Mutex<BTreeMap<SecureHash, Arc<Index>>>,
    /// The last error of each history, until all its parts have been read again.
    failures: Mutex<BTreeMap<SecureHash, String>>,
}

impl NotaryHistories {
    pub(crate) fn new(base_directory: &Path, service: Option<Arc<HistoryService>>) -> Self {
        let directory = base_directory.join(NOTARY_HISTORIES_DIRECTORY);
        Self { directory, service, indexes: Mutex::default(), failures: Mutex::default() }
    }

    /// Returns the page that lists transaction `id`, or `None` if `notary` never committed it.
    pub async fn find(&self, notary: &FormerNotary, id: TxId) -> Result<Option<Page>> {
        self.find_page(notary, id).await.inspect_err(|error| self.note_failure(notary, error))
    }

    /// Returns those of `states` that `notary` has recorded as spent, each with its consumer.
    pub async fn consumers(
        &self,
        notary: &FormerNotary,
        states: &[StateRef],
    ) -> Result<BTreeMap<StateRef, HashedTxId>> {
        let found = self.find_consumers(notary, states).await;
        found.inspect_err(|error| self.note_failure(notary, error))
    }

    /// Reads each page at most once, because a member can fill many with invented outputs of one
    /// transaction.
    async fn find_consumers(
        &self,
        notary: &FormerNotary,
        states: &[StateRef],
    ) -> Result<BTreeMap<StateRef, HashedTxId>> {
        let index = self.index(notary.history).await?;
        let producers = BTreeSet::from_iter(states.iter().map(|state| state.tx));
        let pages = BTreeSet::from_iter(producers.iter().flat_map(|it| index.spent_pages_for(it)));
        let wanted = Vec::from_iter(states.iter().map(|it| (*it, HashedStateRef::of(it))));
        let mut found = BTreeMap::new();
        for hash in pages {
            let page = SpentPage::decode(&self.part(hash).await?)?;
            found.extend(wanted.iter().filter_map(|(it, hash)| Some((*it, page.consumer(hash)?))));
        }
        Ok(found)
    }

    /// Returns why the history of `notary` is known to be incomplete, if it is.
    pub fn failure(&self, notary: &FormerNotary) -> Option<String> {
        lock(&self.failures).get(&notary.history).cloned()
    }

    fn note_failure(&self, notary: &FormerNotary, error: &HistoryError) {
        lock(&self.failures).insert(notary.history, error_chain(error));
    }

    async fn find_page(&self, notary: &FormerNotary, id: TxId) -> Result<Option<Page>> {
        let index = self.index(notary.history).await?;
        for hash in index.pages_for(&id) {
            let page = Page::decode(&self.part(hash).await?)?;
            if page.contains(&id) {
                return Ok(Some(page));
            }
        }
        Ok(None)
    }

    /// Checks all parts of a history, and downloads those that are missing.
    pub(crate) async fn complete(&self, notary: &FormerNotary) -> Result<()> {
        self.read_all(notary).await.inspect_err(|error| self.note_failure(notary, error))?;
        lock(&self.failures).remove(&notary.history);
        Ok(())
    }

    async fn read_all(&self, notary: &FormerNotary) -> Result<()> {
        let index = self.index(notary.history).await?;
        for hash in index.pages() {
            self.part(hash).await?;
        }
        Ok(())
    }

    async fn index(&self, digest: SecureHash) -> Result<Arc<Index>> {
        let cached = lock(&self.indexes).get(&digest).cloned();
        if let Some(index) = cached {
            return Ok(index);
        }
        let index = Arc::new(Index::decode(&self.part(digest).await?)?);
        lock(&self.indexes).insert(digest, Arc::clone(&index));
        Ok(index)
    }

    async fn part(&self, hash: SecureHash) -> Result<Vec<u8>> {
        let directory = self.directory.clone();
        let stored = blocking("read a notary history", move || read_part(&directory, hash)).await?;
        let Some(service) = self.service.as_ref().filter(|_| stored.is_err()) else {
            return stored;
        };
        let url = service.url.join(&format!("notary-history/{hash}"));
        let bytes = service.client.get(&url, MAX_PART_BYTES).await?;
        if SecureHash::sha256(&bytes) != hash {
            return Err(HistoryError::WrongPart(hash));
        }
        let directory = self.directory.clone();
        let store = move || write_part(&directory, &bytes).map(|()| bytes);
        blocking("write a notary history", store).await?
    }
}
