//! The peer queries with which a member stores encrypted parcels on a notary's worker, and reads them
//! back. A member reaches only its own parcels. Their content is left to `deposits` in
//! `quorate-node-flow-runner`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_runtime::tasks::lock;
use quorate_storage::{
    CommitError, CoveredStore, DatabaseIncarnation, DepositAccount, Operation, RejectionError,
    UnitOfWork, Writer,
};
use tokio::sync::watch;

use crate::deposit_space::DepositSpace;
use crate::map::NetworkSnapshot;
use crate::peer_queries::{PeerQuery, QueryFailure, QueryRouter};

/// The maximum size of a parcel. It fits in the smallest message size.
pub const MAX_PARCEL_BYTES: usize = 60 * 1024;

/// The maximum number of parcels in one request.
pub const MAX_PARCELS: usize = 4;

/// The maximum size of a page that has more than one parcel.
const MAX_PAGE_BYTES: u64 = 1024 * 1024;

/// The quota divided by this number is reserved for the member's own transactions.
const OWN_RESERVE_DIVISOR: u64 = 8;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);

/// Stores parcels durably. Without any, it only asks for the [`Receipt`].
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub struct StoreParcels(pub Vec<Vec<u8>>);

impl PeerQuery for StoreParcels {
    const NAME: &'static str = "deposit-store";
    const MAX_RESPONSE_BYTES: usize = 64;
    type Response = Receipt;
}

/// The state of the caller's deposits without the parcels of this request.
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub struct Receipt {
    /// Changes when the worker's database is replaced or restored.
    pub database: DatabaseIncarnation,
    /// The number of bytes that the caller has ever deposited. Only a rollback lowers it.
    pub end: u64,
    /// How long the worker keeps a parcel.
    pub retention_seconds: u64,
    /// The bytes of the caller's parcels that have not expired.
    pub used: u64,
    /// The limit of `used`.
    pub quota: u64,
}

impl Receipt {
    /// Returns whether only the last eighth of the quota is left. The caller reserves that for its
    /// own new transactions.
    pub fn is_nearly_full(&self) -> bool {
        self.unreserved_bytes() == 0
    }

    /// Returns the free space before the last eighth of the quota.
    pub fn unreserved_bytes(&self) -> u64 {
        (self.quota - self.quota / OWN_RESERVE_DIVISOR).saturating_sub(self.used)
    }
}

/// Asks for a page of the caller's parcels, oldest first. An empty page is the last.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct ListParcels {
    /// The lowest position to return.
    pub from: u64,
}

impl PeerQuery for ListParcels {
    const NAME: &'static str = "deposit-list";
    type Response = ParcelPage;
}

/// The response to [`ListParcels`].
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub struct ParcelPage {
    /// The position after the caller's last parcel.
    pub end: u64,
    /// Each parcel's position, time of arrival and content. The first ever has position 0.
    pub parcels: Vec<(u64, Timestamp, Vec<u8>)>,
}

/// Keeps the members' parcels on a notary's worker.
#[derive(Clone)]
pub struct DepositServer {
    /// The worker's own database.
    pub store: CoveredStore,
    /// The writer of that database.
    pub writer: Writer,
    /// Gives the maximum message size.
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// How long a parcel is kept.
    pub retention: Duration,
    /// Gives the number of bytes from which a member's further parcels are refused.
    pub space: Arc<DepositSpace>,
    /// Starts empty.
    pub known_use: KnownUse,
}

/// The bytes that each member used at its last deposit on this instance. Clones share them.
#[derive(Clone, Default)]
pub struct KnownUse(Arc<Mutex<BTreeMap<X500Name, u64>>>);

impl KnownUse {
    /// Returns whether `member` was so far below `quota` that its next commit should succeed.
    fn has_room(&self, member: &X500Name, quota: u64) -> bool {
        let reserve = (MAX_PARCELS * MAX_PARCEL_BYTES) as u64;
        lock(&self.0).get(member).is_some_and(|used| used.saturating_add(reserve) < quota / 2)
    }
}

fn quota_used_up(used: u64, quota: u64) -> QueryFailure {
    QueryFailure::refused(format!(
        "the quota is used up ({used} of {quota} bytes), and it shrinks when members join; its \
         operator can raise notary.maxDepositSize"
    ))
}

impl DepositServer {
    /// Registers the handlers of this module's queries.
    pub fn register(self, router: &mut QueryRouter) {
        let shared = Arc::new(self);
        let server = Arc::clone(&shared);
        router.register(move |peer, query: StoreParcels| Arc::clone(&server).store(peer, query));
        router.register(move |peer, query: ListParcels| Arc::clone(&shared).list(peer, query));
    }

    /// Deletes expired parcels for ever. Cancellation-safe.
    pub async fn expire(self) {
        loop {
            let unit = UnitOfWork::of(Operation::ExpireParcels(self.retention));
            // The writer and the health check report a database outage.
            if !self.writer.commit(unit).await.is_ok_and(|it| it.removed_rows > 0) {
                tokio::time::sleep(EXPIRY_INTERVAL).await;
            }
        }
    }

    async fn store(
        self: Arc<Self>,
        member: X500Name,
        StoreParcels(parcels): StoreParcels,
    ) -> Result<Receipt, QueryFailure> {
        if parcels.len() > MAX_PARCELS || parcels.iter().any(|it| it.len() > MAX_PARCEL_BYTES) {
            return Err(QueryFailure::refused(format!(
                "a request may have at most {MAX_PARCELS} parcels of {MAX_PARCEL_BYTES} bytes"
            )));
        }
        let quota = self.space.quota();
        let mut replaced = 0;
        if let Some(earlier) = self.space.replaced_parcels(&self.store, &member).await? {
            replaced = earlier.bytes();
            if let Some(unit) = earlier.unrecorded {
                self.writer.commit(unit).await.map_err(QueryFailure::internal)?;
            }
        }
        let account = match parcels.is_empty() {
            true => self.store.deposit_account(&member).await?,
            false => self.append(member, parcels, quota.saturating_add(replaced)).await?,
        };
        Ok(Receipt {
            database: account.database,
            end: account.end,
            retention_seconds: self.retention.as_secs(),
            used: account.used().saturating_sub(replaced),
            quota,
        })
    }

    /// Commits `parcels`. Each payment waits for this several times, so it usually reads nothing first.
    async fn append(
        &self,
        member: X500Name,
        parcels: Vec<Vec<u8>>,
        quota: u64,
    ) -> Result<DepositAccount, QueryFailure> {
        // A rejected unit makes the writer repeat its batch, which no member may cause at will.
        if !self.known_use.has_room(&member, quota) {
            // The commit below raises the high-water mark.
            let used = self.store.uncovered().deposit_account(&member).await?.used();
            if used >= quota {
                return Err(quota_used_up(used, quota));
            }
        }
        let mut unit = UnitOfWork { deposit_quota: Some(quota), ..UnitOfWork::new() };
        unit.parcels.extend(parcels.into_iter().map(|parcel| (member.clone(), parcel)));
        let committed = match self.writer.commit(unit).await {
            Err(CommitError::Rejected(reason))
                if matches!(*reason, RejectionError::QuotaUsedUp) =>
            {
                lock(&self.known_use.0).remove(&member);
                return Err(quota_used_up(
                    self.store.deposit_account(&member).await?.used(),
                    quota,
                ));
            }
            committed => committed.map_err(QueryFailure::internal)?,
        };
        let account = committed.deposit_account.expect("a unit with parcels reads their account");
        lock(&self.known_use.0).insert(member, account.used());
        Ok(account)
    }

    async fn list(
        self: Arc<Self>,
        member: X500Name,
        query: ListParcels,
    ) -> Result<ParcelPage, QueryFailure> {
        let max_bytes = MAX_PAGE_BYTES.min(self.network.borrow().parameters().max_message_size);
        let store = &self.store;
        let stored = store.parcels(&member, query.from, max_bytes as u32).await?;
        let parcels = stored.into_iter().map(|it| (it.position, it.stored_at, it.bytes)).collect();
        Ok(ParcelPage { end: store.deposit_account(&member).await?.end, parcels })
    }
}
