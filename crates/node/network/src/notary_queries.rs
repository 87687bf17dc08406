//! The peer queries that a notary's workers serve. The crates above this one serve and send them.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
use quorate_ledger::{NotaryStatusRequest, SignedNotaryStatus, TxId};
use quorate_notary::Conflict;
use quorate_storage::{CopyLevel, DatabaseIncarnation};

use crate::peer_queries::PeerQuery;

/// Asks a worker whether it can decide notarisation requests.
#[derive(BorshSerialize, BorshDeserialize)]
pub struct IsServing;

impl PeerQuery for IsServing {
    const NAME: &'static str = "notary-serving";
    const MAX_RESPONSE_BYTES: usize = 1;
    type Response = bool;
}

/// Asks a worker whether it runs without `notary.closed`.
#[derive(BorshSerialize, BorshDeserialize)]
pub struct IsOpen;

impl PeerQuery for IsOpen {
    const NAME: &'static str = "notary-open";
    const MAX_RESPONSE_BYTES: usize = 1;
    type Response = bool;
}

/// Asks a worker which states are spent, and which transactions the notary has signed.
#[derive(BorshSerialize, BorshDeserialize)]
pub struct StatusQuery {
    pub request: NotaryStatusRequest,
    /// The witness that the caller has kept from an earlier response of this worker.
    pub witness: Option<Vec<u8>>,
}

impl PeerQuery for StatusQuery {
    const NAME: &'static str = "notary-status";
    /// The status, and a witness that covers it.
    type Response = (SignedNotaryStatus, Option<Vec<u8>>);
}

/// Asks another worker of the same validating notary which of these transactions it has.
#[derive(BorshSerialize, BorshDeserialize)]
pub struct FindCopies(pub Vec<TxId>);

impl FindCopies {
    /// The maximum number of transactions in one query. It fits in the smallest message size.
    pub const MAX_TRANSACTIONS: u32 = 1_000;
}

impl PeerQuery for FindCopies {
    const NAME: &'static str = "notary-copies";
    const MAX_RESPONSE_BYTES: usize = 64 + Self::MAX_TRANSACTIONS as usize;
    type Response = Copies;
}

/// The response to [`FindCopies`].
#[derive(BorshSerialize, BorshDeserialize)]
pub struct Copies {
    /// Changes when the worker's database is replaced or restored.
    pub database: DatabaseIncarnation,
    /// A hash of the workers and databases that this worker knows, unless it still owes copies.
    pub repaired_for: Option<SecureHash>,
    /// One level for each transaction of the query.
    pub levels: Vec<CopyLevel>,
}

/// Requests a [`Report`] from a worker of the same notary.
#[derive(BorshSerialize, BorshDeserialize)]
pub struct GetReport;

impl PeerQuery for GetReport {
    const NAME: &'static str = "notary-report";
    const MAX_RESPONSE_BYTES: usize = 64 * 1024;
    type Response = Report;
}

/// A worker's counters and latest conflicts.
#[derive(BorshSerialize, BorshDeserialize)]
pub struct Report {
    /// The number of transactions that the worker has committed.
    pub signed: u64,
    /// The number of requests that the worker has refused as a double spend.
    pub conflicts: u64,
    /// The current length of the worker's queue.
    pub queued: u64,
    /// The number of applied blocks and the height of the log, in a notary cluster.
    pub blocks: Option<(u64, u64)>,
    /// The latest conflicts.
    pub recent: Vec<Conflict>,
}
