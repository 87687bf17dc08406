//! The transaction verifier: every rule that decides whether a node accepts a transaction.
//!
//! Flows, validating notaries, ledger recovery and the application test kit
//! all call [`verify`]. It makes the checks and decides their order. A [`Host`] only loads data,
//! looks up trusted modules and chooses the thread on which contracts run, so it cannot omit a
//! rule. [`verify_in_memory`] needs no async runtime.
//!
//! Signatures and sizes come first, so that a forgery cannot make the node load stored data:
//!
//! 1. A transaction that is not final must satisfy the current size limit and notary list. A
//!    peer's fully signed transaction may also name former notaries.
//! 2. All transactions must name current or former notaries, and have valid signatures. If a
//!    transaction needs a former notary, it must be in that notary's final history. A
//!    [succession](crate::notary_change) needs the successor as its notary, and no earlier history
//!    may list an input as spent. No stored ancestor may break these rules. The signing keys must be
//!    those of the stated key successions, and a transaction that is not final must state all.
//! 3. The stored parents and attachments must not exceed
//!    [`MAX_LOAD_BYTES`](crate::limits::MAX_LOAD_BYTES). Until here, only their sizes were read.
//! 4. In order of dependency, each transaction is resolved. It is then checked against the
//!    rules for stale issuances, the retirements, the ownership of state types and the consent to
//!    upgrades, and finally by [`LedgerTransaction::verify`](crate::LedgerTransaction::verify), which
//!    runs its contracts.
//!
//! The structural rules need no check here, because every
//! [`WireTransaction`](crate::WireTransaction) satisfies them.

mod attachments;
mod checks;
mod contracts;
mod interface;
mod key_successions;
mod memory;
mod rejection;

pub use self::checks::verify;
pub use self::contracts::{ContractRun, InstalledContracts, Verdict};
pub use self::interface::{Host, Request, Rules, Source, StoredStatus};
pub use self::memory::{MemoryStore, verify_in_memory};
pub use self::rejection::{InvalidTransaction, Rejection};
