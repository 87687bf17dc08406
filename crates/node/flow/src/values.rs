//! The arguments and results of flow operations. Their encodings are part of the
//! [flow ABI](crate::abi).

mod scope;
mod selection;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::StateRef;
use quorate_ledger::canonical::base64_bytes;
use serde::{Deserialize, Serialize};

pub use quorate_ledger::SignaturePolicy;
pub use scope::AccountScope;
pub use selection::{Selected, Selection, SelectionRequest, Shortage};

/// The severity of a message for [`Context::log`](crate::Context::log).
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum LogLevel {
    /// A detail that the node logs only if its operator asks for it.
    Debug,
    /// A normal event.
    Info,
    /// A problem that needs no immediate action.
    Warn,
    /// A problem that needs the operator's attention.
    Error,
}

/// Maximum number of messages that a flow logs between two operations. It drops later ones.
pub const MAX_LOG_MESSAGES: usize = 64;

/// Maximum length of a logged message, in characters.
const MAX_LOG_CHARS: usize = 1_000;

/// Shortens a message, and replaces the control characters with which a peer's text could forge a line.
pub(crate) fn log_text(message: &str) -> String {
    let printable = message.chars().map(|it| if it.is_control() { ' ' } else { it });
    printable.take(MAX_LOG_CHARS).collect()
}

/// Selects which output states of a recorded transaction are added to the vault.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
pub enum StatesToRecord {
    /// Adds no outputs to the vault. The transaction is stored only as part of a backchain. If the
    /// node holds it as [in flight](Finality::InFlight), this acts like [`Self::OnlyRelevant`].
    None,
    /// Adds to the vault only the outputs that have one of this node's keys as a participant.
    OnlyRelevant,
    /// Adds all outputs to the vault, even those of other parties, as on an observer node.
    AllVisible,
}

/// The finality status with which a transaction is recorded.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
pub enum Finality {
    /// The transaction is stored before notarisation, so that it cannot be notarised without every
    /// participant having a copy. The selected outputs, and at least the relevant ones, enter the
    /// vault as soon as the node holds the transaction as final.
    InFlight,
    /// The transaction is notarised or does not need a notary.
    Final,
    /// The transaction will never be notarised, so its in-flight record is deleted. Its backchain
    /// and attachments are kept, because other transactions may depend on them. A transaction that
    /// is already final is not affected.
    Void,
}

/// Specifies which vault states a flow soft-locks.
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum LockTarget {
    /// Locks states until the sum of a column in an application schema reaches an amount.
    Sum {
        /// The name of the application schema whose table has the column to sum.
        schema: String,
        /// The name of the `BigInt` column to sum.
        column: String,
        /// The minimum sum of the column over the soft-locked states.
        at_least: i64,
    },
    /// Locks exactly the listed states.
    References(Vec<StateRef>),
    /// Locks the given number of vault states that match the request's criteria.
    Count(u32),
}

/// A serde adapter that encodes a value as the base64 string of its Borsh encoding.
pub(crate) mod borsh_base64 {
    use borsh::{BorshDeserialize, BorshSerialize};
    use serde::{Deserializer, Serializer};

    pub(crate) fn serialize<T: BorshSerialize, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let bytes = borsh::to_vec(value).map_err(serde::ser::Error::custom)?;
        super::base64_bytes::serialize(&bytes, serializer)
    }

    pub(crate) fn deserialize<'de, T: BorshDeserialize, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        let bytes = super::base64_bytes::deserialize(deserializer)?;
        borsh::from_slice(&bytes).map_err(serde::de::Error::custom)
    }
}
