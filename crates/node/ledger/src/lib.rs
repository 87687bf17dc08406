//! The ledger data model: states, transactions, signatures, tear-offs, contract verification and
//! notarisation.
//!
//! This crate is pure: it has no I/O, clock, randomness or dependence on hash map order, so the
//! same bytes give the same result on every node. Keys and certificates are in `quorate-identity`.
//! Flows collect signatures and contact notaries, and the storage layer persists the values.
//!
//! Start with [`WireTransaction`], and [`component`] for how its ID is computed.
//! [`SignedTransaction`] is the form that is recorded and sent, and [`LedgerTransaction`] is the
//! form that contracts verify. [`verifier`] has the rules by which a node accepts a transaction.
//! [`canonical`] defines the encoding and [`limits`] the size limits.
//! [`vault`] and [`schema`] define queries over recorded states, and [`network`] defines node infos
//! and network parameters.
//!
//! A WebAssembly application gets everything except signing, notarisation and certificates. The node
//! calls its contracts through [`contract_abi`].
//!
//! A notary's signature never counts as a party's consent. A transaction that needs notarisation
//! lists its notary's key as a required signer only for a notary change, and a notary signs no
//! transaction that does not need notarisation.

#![warn(missing_docs)]
// The private helpers of the signing functions are unused there.
#![cfg_attr(target_family = "wasm", allow(dead_code))]

pub mod account;
mod builder;
pub mod canonical;
pub mod component;
pub mod contract_abi;
pub mod contract_policy;
pub mod contract_upgrade;
pub mod fresh_key;
mod ledger_transaction;
pub mod limits;
pub mod linear;
pub mod merkle;
#[cfg_attr(target_family = "wasm", path = "network/notary_info.rs")]
pub mod network;
#[cfg(not(target_family = "wasm"))]
pub mod notarisation;
pub mod notary_change;
mod notary_error;
#[cfg(not(target_family = "wasm"))]
pub mod notary_history;
mod pointer;
mod reference;
mod rules;
pub mod scheduled;
pub mod schema;
mod signature;
mod signed_transaction;
mod state;
mod tear_off;
mod time;
mod transaction;
pub mod vault;
#[cfg(not(target_family = "wasm"))]
pub mod verifier;
pub mod view;

pub use account::{Account, AccountName};
pub use builder::{NetworkBasis, TransactionBuilder};
pub use canonical::DecodeError;
pub use component::{CommandData, Component, ComponentGroup, SigningKeyEntry};
pub use contract_upgrade::UpgradedState;
pub use ledger_transaction::{
    Attachment, AttachmentTooLargeError, Contract, ContractRegistry, ContractViolation,
    DuplicateContractError, LedgerTransaction, ResolutionError, VerificationError,
};
pub use limits::{MAX_MESSAGE_BYTES, PLATFORM_VERSION};
pub use linear::{Creator, LinearChange, LinearState};
pub use merkle::{MerkleProof, ProofError};
#[cfg(not(target_family = "wasm"))]
pub use notarisation::{
    NotarisationMessage, NotarisationPayload, NotarisationRequest, NotarisationResponse,
    NotaryStatus, NotaryStatusRequest, RequestDigest, RequestSignature, SignedNotaryStatus,
    SignedRefusal,
};
pub use notary_error::{ConsumingTx, NotaryError};
pub use pointer::LinearPointer;
pub use reference::{AttachmentId, HashedTxId, ReferenceError, StateRef, TxId, UniqueId};
pub use rules::contract_of;
pub use scheduled::SchedulableState;
pub use signature::{SignatureMetadata, TransactionSignature, TransactionSignatureError, signable};
#[cfg(not(target_family = "wasm"))]
pub use signature::{sign_batch, sign_transaction, try_sign_batch, try_sign_transaction};
pub use signed_transaction::{SignaturePolicy, SignaturesError, SignedTransaction};
pub use state::{
    ComponentError, ContractRef, ContractState, StateAndRef, StateError, TransactionState,
    values_of,
};
pub use tear_off::{FilteredTransaction, TearOffError};
pub use time::{TimeWindow, TimeWindowError, Timestamp, TimestampError};
pub use transaction::{BuildError, Command, NotaryChangeError, WireTransaction};
