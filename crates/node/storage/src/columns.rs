//! Converts ids, times and states to bind parameters, and decodes them from result rows.

use quorate_flow::{Audience, FlowId, Partition, StatesToRecord};
use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::schema::{ColumnKind, ColumnValue};
use quorate_ledger::{AttachmentId, StateAndRef, StateRef, Timestamp, TransactionState, TxId};

use crate::error::Error;
use crate::sql::{Row, Value};

impl From<&FlowId> for Value {
    fn from(flow: &FlowId) -> Self {
        flow.as_bytes().into()
    }
}

impl From<Partition> for Value {
    fn from(partition: Partition) -> Self {
        i64::from(partition.index()).into()
    }
}

impl From<&TxId> for Value {
    fn from(tx: &TxId) -> Self {
        tx.as_bytes().into()
    }
}

/// Every legal name contains `=`, so a key cannot collide with one.
impl From<&Audience> for Value {
    fn from(audience: &Audience) -> Self {
        match audience {
            Audience::Node(name) => name.into(),
            Audience::Owner(key) => key.to_string().into(),
        }
    }
}

impl From<&X500Name> for Value {
    fn from(name: &X500Name) -> Self {
        name.as_str().into()
    }
}

/// Builds the input rows of a multi-row SQL statement whose only input column is an id.
pub(crate) fn id_rows(ids: impl IntoIterator<Item = impl Into<Value>>) -> Vec<Value> {
    ids.into_iter().map(Into::into).collect()
}

/// Returns the stored code for the outputs of a transaction that a vault keeps. A greater code
/// means more outputs. [`Row::visibility`] decodes it.
pub(crate) fn visibility_code(states: StatesToRecord) -> i64 {
    match states {
        StatesToRecord::None => 0,
        StatesToRecord::OnlyRelevant => 1,
        StatesToRecord::AllVisible => 2,
    }
}

/// Returns the two SQL columns from which [`Row::wide_sum`] reads the sum of `expression`.
///
/// SQLite's `SUM` fails beyond 64 bits, so the upper and the lower 32 bits are summed separately.
/// Those sums fit for 2^31 rows.
pub(crate) fn wide_sum_columns(expression: &str) -> [String; 2] {
    [">> 32", "& 4294967295"].map(|half| format!("CAST(SUM({expression} {half}) AS BIGINT)"))
}

impl Row {
    /// Returns a binary column of exactly `N` bytes. `what` names the value in the error.
    pub(crate) fn array<const N: usize>(
        &self,
        column: usize,
        what: &str,
    ) -> Result<[u8; N], Error> {
        <[u8; N]>::try_from(self.bytes(column)?).map_err(|bytes| {
            Error::corrupt(what, format!("it has {} bytes instead of {N}", bytes.len()))
        })
    }

    /// Decodes a nullable binary column with `decode`.
    pub(crate) fn optional<T>(
        &self,
        column: usize,
        decode: impl FnOnce(&Self, usize) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let present = self.opt_bytes(column)?;
        present.map(|_| decode(self, column)).transpose()
    }

    /// Returns a nullable column of the given type.
    pub(crate) fn column_value(
        &self,
        column: usize,
        kind: ColumnKind,
    ) -> Result<ColumnValue, Error> {
        Ok(match kind {
            ColumnKind::BigInt => self.opt_int(column)?.into(),
            ColumnKind::Text => self.opt_text(column)?.into(),
            ColumnKind::Bytes => self.opt_bytes(column)?.into(),
        })
    }

    /// Decodes [`wide_sum_columns`], starting at column `first`. Returns `None` if no value was
    /// summed.
    pub(crate) fn wide_sum(&self, first: usize) -> Result<Option<i128>, Error> {
        let halves = self.opt_int(first)?.zip(self.opt_int(first + 1)?);
        Ok(halves.map(|(upper, lower)| (i128::from(upper) << 32) + i128::from(lower)))
    }

    /// Decodes a [`visibility_code`].
    pub(crate) fn visibility(&self, column: usize) -> Result<StatesToRecord, Error> {
        Ok(match self.int(column)? {
            0 => StatesToRecord::None,
            1 => StatesToRecord::OnlyRelevant,
            _ => StatesToRecord::AllVisible,
        })
    }

    pub(crate) fn partition(&self, column: usize) -> Result<Partition, Error> {
        let partition = u8::try_from(self.int(column)?).ok().and_then(Partition::new);
        partition.ok_or_else(|| Error::corrupt("partition", "its id is invalid"))
    }

    pub(crate) fn timestamp(&self, column: usize) -> Result<Timestamp, Error> {
        self.int(column).map(Timestamp::from_micros)
    }

    pub(crate) fn opt_timestamp(&self, column: usize) -> Result<Option<Timestamp>, Error> {
        Ok(self.opt_int(column)?.map(Timestamp::from_micros))
    }

    pub(crate) fn epoch(&self, column: usize) -> Result<[u8; 16], Error> {
        self.array(column, "queue epoch")
    }

    pub(crate) fn flow_id(&self, column: usize) -> Result<FlowId, Error> {
        self.array(column, "flow id").map(FlowId::from_bytes)
    }

    pub(crate) fn tx_id(&self, column: usize) -> Result<TxId, Error> {
        let hash = self.array(column, "transaction id")?;
        Ok(TxId::new(SecureHash::from_bytes(hash)))
    }

    pub(crate) fn attachment_id(&self, column: usize) -> Result<AttachmentId, Error> {
        let hash = self.array(column, "attachment id")?;
        Ok(AttachmentId::new(SecureHash::from_bytes(hash)))
    }

    /// Decodes a state reference from the columns `tx_id` and `idx`, starting at column `first`.
    pub(crate) fn state_ref(&self, first: usize) -> Result<StateRef, Error> {
        let index = self.count(first + 1)?;
        let index = u32::try_from(index).map_err(|_| {
            let reason = format!("{index} is not a valid output index");
            Error::corrupt("state reference", reason)
        })?;
        Ok(StateRef::new(self.tx_id(first)?, index))
    }

    /// Decodes a state and its reference from `tx_id`, `idx` and `state`, from column `first`.
    pub(crate) fn state(&self, first: usize) -> Result<StateAndRef, Error> {
        decode_state(self.state_ref(first)?, &self.bytes(first + 2)?)
    }
}

pub(crate) fn decode_state(reference: StateRef, bytes: &[u8]) -> Result<StateAndRef, Error> {
    let state = TransactionState::decode(bytes)
        .map_err(|error| Error::corrupt(format!("state {reference}"), error))?;
    Ok(StateAndRef::new(state, reference))
}
