//! States, which one transaction produces and a later transaction consumes.
//!
//! The platform handles a [`TransactionState`]: opaque bytes with a type name, a contract,
//! participants and a notary. An application works with its own type, which implements
//! [`ContractState`].

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey, SecureHash};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    canonical::{self, DecodeError},
    limits::{MAX_PARTICIPANTS, MAX_TYPE_NAME_BYTES, MAX_WIRE_BYTES},
    reference::StateRef,
};

/// Identifies the contract that governs a state, by name and by code hash.
#[derive(
    Clone,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ContractRef {
    /// The name of the contract, e.g. `cash.Cash`.
    pub name: String,
    /// The hash of the contract's code. A node with different code rejects the transaction instead
    /// of verifying it under different rules.
    pub code: SecureHash,
}

/// The trait that an application implements for each of its state types.
///
/// The Borsh encoding is signed, so wrap it in a versioned enum if the fields may change. The serde
/// form is for display and for clients in other languages.
pub trait ContractState: BorshSerialize + BorshDeserialize + Serialize + DeserializeOwned {
    /// The name of the state type, e.g. `cash.Cash.State`.
    const TYPE: &'static str;
    /// The name of the contract that governs the state, e.g. `cash.Cash`.
    const CONTRACT: &'static str;
    /// Returns the keys of the state's participants, whose vaults store the state.
    fn participants(&self) -> Vec<PublicKey>;
}

/// A state as stored on the ledger: the encoded application value with its type, contract,
/// participants and notary.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TransactionState {
    /// The contract that verifies every transaction that consumes or produces this state.
    pub contract: ContractRef,
    /// The name of the application's state type.
    pub state_type: String,
    /// The canonical encoding of the application's value (base64 in JSON).
    #[serde(with = "canonical::base64_bytes")]
    pub data: Vec<u8>,
    /// The keys of the state's participants.
    pub participants: Vec<PublicKey>,
    /// The only notary that can mark this state as consumed.
    pub notary: Party,
}

/// An error from decoding a ledger state into an application type.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The state has a different type or contract from the requested one.
    #[error(
        "the state is a {found} of contract {contract}, not a {expected} of contract \
         {expected_contract}"
    )]
    TypeMismatch {
        /// The requested state type.
        expected: &'static str,
        /// The contract of the requested state type.
        expected_contract: &'static str,
        /// The actual type of the state.
        found: String,
        /// The actual contract of the state.
        contract: String,
    },
    /// The state's data is not a valid encoding of its type.
    #[error(
        "cannot decode the data of a {state_type}; it may have been created by another \
         version of its application"
    )]
    InvalidData {
        /// The name of the state type.
        state_type: &'static str,
        /// The error from decoding the state's data into the application's type.
        #[source]
        source: DecodeError,
    },
    /// The participants recorded on the ledger differ from those of the decoded value.
    #[error("the participants of a {state_type} differ from those recorded on the ledger")]
    ParticipantMismatch {
        /// The name of the state type.
        state_type: &'static str,
    },
}

/// The reason why a state or a command cannot be part of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ComponentError {
    /// A contract name, state type or command kind is invalid. Holds its start and which it is.
    #[error(
        "{0:?} is not a {1} name: use 1 to {MAX_TYPE_NAME_BYTES} printable ASCII characters \
         without spaces"
    )]
    InvalidName(String, &'static str),
    /// A state has no participants. Holds the name of the state type.
    #[error("a {0} has no participants; a state must have at least one")]
    NoParticipants(String),
    /// A state has too many participants. Holds the state type and the number of participants.
    #[error("a {0} has {1} participants, but the limit is {MAX_PARTICIPANTS}")]
    TooManyParticipants(String, usize),
}

impl TransactionState {
    /// Encodes an application value as a ledger state. `code` is the code hash of the value's
    /// contract. If the transaction has inputs of that contract, it must be their code.
    pub fn new<S: ContractState>(state: &S, code: SecureHash, notary: Party) -> Self {
        Self {
            contract: ContractRef { name: S::CONTRACT.to_owned(), code },
            state_type: S::TYPE.to_owned(),
            data: canonical::encode(state),
            participants: state.participants(),
            notary,
        }
    }

    /// Returns true if the state has the type name and contract name of `S`.
    pub fn is<S: ContractState>(&self) -> bool {
        self.state_type == S::TYPE && self.contract.name == S::CONTRACT
    }

    /// Returns true if the identity key `host`, or the key of one of its accounts, is a participant.
    pub fn has_host(&self, host: &PublicKey) -> bool {
        self.participants.iter().any(|key| key.host() == host)
    }

    /// Decodes the state into the application type `S`.
    ///
    /// # Errors
    /// Returns an error if the state has another type, if its data cannot be decoded, or if the
    /// participants on the ledger differ from those of the value. The last check prevents a state
    /// from being hidden from one of its participants.
    pub fn read<S: ContractState>(&self) -> Result<S, StateError> {
        if !self.is::<S>() {
            return Err(StateError::TypeMismatch {
                expected: S::TYPE,
                expected_contract: S::CONTRACT,
                found: self.state_type.clone(),
                contract: self.contract.name.clone(),
            });
        }
        let state_type = S::TYPE;
        let state: S = canonical::decode("state", &self.data, MAX_WIRE_BYTES)
            .map_err(|source| StateError::InvalidData { state_type, source })?;
        if state.participants() != self.participants {
            return Err(StateError::ParticipantMismatch { state_type });
        }
        Ok(state)
    }

    /// Returns the versioned encoding of the state, for storing it separately from its transaction.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes and validates a state written by [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let state: Self = canonical::decode_v1("state", bytes, MAX_WIRE_BYTES + 1)?;
        state.check().map_err(|reason| DecodeError::invalid("state", reason))?;
        Ok(state)
    }

    /// Checks the state's contract name, type name and number of participants.
    pub(crate) fn check(&self) -> Result<(), ComponentError> {
        check_type_name("contract", &self.contract.name)?;
        check_type_name("state type", &self.state_type)?;
        match self.participants.len() {
            0 => Err(ComponentError::NoParticipants(self.state_type.clone())),
            1..=MAX_PARTICIPANTS => Ok(()),
            count => Err(ComponentError::TooManyParticipants(self.state_type.clone(), count)),
        }
    }
}

/// Checks that a contract name, state type or command kind is within the length limit and is
/// printable ASCII without spaces. These names appear in logs, queries and URLs.
pub(crate) fn check_type_name(what: &'static str, name: &str) -> Result<(), ComponentError> {
    let is_valid = (1..=MAX_TYPE_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_graphic());
    if is_valid {
        return Ok(());
    }
    let start = name.chars().take(40).collect();
    Err(ComponentError::InvalidName(start, what))
}

/// Decodes the states of type `S`, skipping states of other types.
///
/// # Errors
/// Returns an error if a state of that type cannot be decoded.
pub fn values_of<'a, S: ContractState>(
    states: impl IntoIterator<Item = &'a TransactionState>,
) -> Result<Vec<S>, StateError> {
    states.into_iter().filter(|state| state.is::<S>()).map(TransactionState::read).collect()
}

/// A state together with the reference that identifies it on the ledger.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct StateAndRef {
    /// The content of the state.
    pub state: TransactionState,
    /// The transaction ID and output index of the state.
    pub reference: StateRef,
}

impl StateAndRef {
    /// Pairs a state with its reference.
    pub fn new(state: TransactionState, reference: StateRef) -> Self {
        Self { state, reference }
    }

    /// Decodes the state into the application type `S`. See [`TransactionState::read`].
    pub fn read<S: ContractState>(&self) -> Result<S, StateError> {
        self.state.read()
    }

    /// Returns `state` as an output that replaces this one. It keeps the notary and the contract
    /// code, even if a later version of the contract is installed, so `S` must have the same contract.
    pub fn successor<S: ContractState>(&self, state: &S) -> TransactionState {
        TransactionState::new(state, self.state.contract.code, self.state.notary.clone())
    }
}
