//! Provides [`WireTransaction`], the form in which a transaction is proposed, hashed and signed.
//!
//! It refers to input states by reference only, whereas
//! [`LedgerTransaction`](crate::LedgerTransaction) has them resolved. Every `WireTransaction`
//! satisfies the structural rules, which are those that can be checked without other data, because
//! [`WireTransaction::decode`] and [`TransactionBuilder::build`](crate::TransactionBuilder::build)
//! enforce them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    io::{self, Read, Write},
    num::NonZeroU32,
};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey, SecureHash};
use serde::{Deserialize, Serialize};

use crate::{
    canonical::{self, DecodeError, serde_as_base64},
    component::{
        self, CommandData, Component, ComponentGroup, EncodedGroups, RawTransaction,
        SigningKeyEntry,
    },
    limits::{MAX_SIGNATURES, MAX_SIGNERS_PER_COMMAND, MAX_WIRE_BYTES},
    reference::{AttachmentId, StateRef, TxId},
    signature::{TransactionSignature, TransactionSignatureError},
    state::{
        ComponentError, ContractState, StateAndRef, StateError, TransactionState, check_type_name,
        values_of,
    },
    time::TimeWindow,
};

/// A command, which declares the intent of a transaction and the keys that must sign it.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Command {
    /// The kind of command by which contracts recognise it, e.g. `cash.Move`.
    pub kind: String,
    /// The canonical encoding of the command's data, which is often empty (base64 in JSON).
    #[serde(with = "canonical::base64_bytes")]
    pub data: Vec<u8>,
    /// The keys that must sign the transaction because of this command, sorted and without
    /// duplicates.
    pub signers: Vec<PublicKey>,
}

impl Command {
    /// The reserved command kind that marks a transaction as a
    /// [notary change](crate::notary_change).
    pub const NOTARY_CHANGE: &str = "quorate.NotaryChange";

    /// The reserved command kind of a notary change that moves the states of a retired notary to
    /// its successor.
    pub const NOTARY_SUCCESSION: &str = "quorate.NotarySuccession";

    /// The reserved kind of the only command of a [contract upgrade](crate::contract_upgrade).
    pub const CONTRACT_UPGRADE: &str = "quorate.ContractUpgrade";

    /// Creates a command without data.
    pub fn new(kind: impl Into<String>, signers: impl IntoIterator<Item = PublicKey>) -> Self {
        let signers: BTreeSet<_> = signers.into_iter().collect();
        Self { kind: kind.into(), data: Vec::new(), signers: signers.into_iter().collect() }
    }

    /// Returns the command with its data set to the canonical encoding of `data`.
    #[must_use]
    pub fn with_data<T: BorshSerialize + ?Sized>(mut self, data: &T) -> Self {
        self.data = canonical::encode(data);
        self
    }

    /// Decodes the command's data.
    pub fn read<T: BorshSerialize + BorshDeserialize>(&self) -> Result<T, DecodeError> {
        canonical::decode("command data", &self.data, MAX_WIRE_BYTES)
    }
}

/// An immutable transaction without signatures. Its encoding and ID are computed once and cached.
#[derive(Clone)]
pub struct WireTransaction {
    parts: TransactionParts,
    id: TxId,
    bytes: Vec<u8>,
}

/// The components and salt of a transaction, before validation. The Borsh encoding is part of the
/// contract ABI.
#[derive(Clone, Debug, Default, BorshSerialize, BorshDeserialize)]
pub(crate) struct TransactionParts {
    pub(crate) salt: [u8; 32],
    pub(crate) inputs: Vec<StateRef>,
    pub(crate) outputs: Vec<TransactionState>,
    pub(crate) commands: Vec<Command>,
    pub(crate) attachments: Vec<AttachmentId>,
    pub(crate) notary: Option<Party>,
    pub(crate) time_window: Option<TimeWindow>,
    pub(crate) references: Vec<StateRef>,
    pub(crate) parameters: Option<SecureHash>,
    pub(crate) submitter: Option<PublicKey>,
    pub(crate) key_successions: u32,
    pub(crate) signing_keys: BTreeMap<PublicKey, PublicKey>,
    /// A subset of the replaced keys in `signing_keys`.
    pub(crate) confirming_keys: BTreeSet<PublicKey>,
}

/// The error returned when a transaction violates a structural rule, which is a rule that can be
/// checked without other data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// The transaction has neither inputs nor outputs.
    #[error("a transaction must consume or produce at least one state")]
    Empty,
    /// The transaction has no commands.
    #[error("a transaction needs at least one command, so that it has a required signer")]
    NoCommand,
    /// A command has no signers.
    #[error("command {kind} has no signers")]
    NoSigners {
        /// The kind of the offending command, e.g. `cash.Move`.
        kind: String,
    },
    /// The signers of a command are unsorted or contain duplicates.
    #[error("the signers of command {kind} are not in ascending order or contain duplicates")]
    UnsortedSigners {
        /// The kind of the offending command, e.g. `cash.Move`.
        kind: String,
    },
    /// The transaction lists the same state or attachment twice.
    #[error("{0} appears twice")]
    Duplicate(String),
    /// A state is both an input and a reference state.
    #[error(
        "state {0} is both an input and a reference state; remove the reference, because \
         contracts can already read inputs"
    )]
    InputAndReference(StateRef),
    /// The transaction has inputs, reference states, a time window or a submitter, but no notary.
    #[error("a transaction with a submitter, inputs, references or a time window needs a notary")]
    NoNotary,
    /// An output has a different notary from the transaction.
    #[error(
        "output {index} has notary {found}, but the transaction has notary {expected}; \
         change the notary in a separate transaction"
    )]
    OutputNotary {
        /// The index of the output whose notary differs from that of its transaction.
        index: usize,
        /// The notary of the output.
        found: Party,
        /// The notary of the transaction.
        expected: Party,
    },
    /// A command lists the transaction's own notary as a signer. A notary's signature does not
    /// express its consent as a party.
    #[error(
        "command {kind} lists the transaction's notary {notary} as a signer, but a notary \
         signature does not express consent; use another notary, or give this notary a \
         separate identity (notary.serviceLegalName)"
    )]
    NotaryAsSigner {
        /// The kind of the offending command, e.g. `cash.Move`.
        kind: String,
        /// The notary of the transaction.
        notary: Party,
    },
    /// The transaction lists a signing key for this key, which cannot have one.
    #[error("{0} has a signing key, but is the notary's or does not sign the transaction")]
    UnneededSigningKey(PublicKey),
    /// The number of components or signers exceeds a limit.
    #[error("{count} × {what} exceeds the limit of {max}; split the transaction")]
    TooMany {
        /// The kind of transaction item, such as inputs or signers, whose limit is exceeded.
        what: &'static str,
        /// The number of items in the transaction.
        count: usize,
        /// The maximum number of items of this kind that a transaction may have.
        max: usize,
    },
    /// The encoded transaction exceeds the size limit.
    #[error(
        "the transaction has {size} bytes, but the limit is {MAX_WIRE_BYTES}; split it, or \
         move data to an attachment"
    )]
    TooLarge {
        /// The size of the encoded transaction, in bytes.
        size: usize,
    },
    /// An output or a command is invalid.
    #[error(transparent)]
    Component(#[from] ComponentError),
    /// The transaction is a malformed notary change.
    #[error(transparent)]
    NotaryChange(#[from] NotaryChangeError),
}

/// A structural rule of [notary changes](crate::notary_change) that a transaction violates.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotaryChangeError {
    /// The transaction has another command besides the notary change command.
    #[error("a notary change must have no other command")]
    OtherCommand,
    /// The notary change command's data cannot be decoded as a notary. Holds the error text.
    #[error("{0}")]
    InvalidData(String),
    /// The new notary is the same as the old one.
    #[error("the states already have notary {0}, so there is no notary to change")]
    SameNotary(Party),
    /// The states in a notary change have different notaries. Holds a state, its notary, and the
    /// notary of the first state.
    #[error("state {0} has notary {1}, but the first state has notary {2}")]
    MixedNotaries(StateRef, Party, Party),
    /// The notary change has no inputs, or its numbers of inputs and outputs differ.
    #[error("a notary change must have at least one input and as many outputs as inputs")]
    StateCount,
    /// The notary change has reference states or attachments, which it must not have.
    #[error("a notary change must have no reference states or attachments")]
    OtherComponents,
    /// An output of the notary change lacks the new notary. Holds its index and the new notary.
    #[error("output {0} of a notary change does not name the new notary {1}")]
    OutputNotary(usize, Party),
    /// The transaction's notary is a participant, but is not the submitter.
    #[error("the notary {0} is a participant of a state, so only it can start the notary change")]
    NotaryNotSubmitter(Party),
}

impl WireTransaction {
    /// Validates and encodes the components, and computes the transaction ID.
    pub(crate) fn new(parts: TransactionParts) -> Result<Self, BuildError> {
        parts.check()?;
        let groups = parts.encode_groups();
        let id = component::transaction_id(&component::group_hashes(&parts.salt, &groups));
        let bytes = canonical::encode_v1(RawTransaction::new(parts.salt, groups));
        if bytes.len() > MAX_WIRE_BYTES {
            return Err(BuildError::TooLarge { size: bytes.len() });
        }
        Ok(Self { parts, id, bytes })
    }

    /// Returns a copy of the transaction's versioned canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        self.bytes.clone()
    }

    /// Returns the transaction's cached canonical encoding without copying it.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Decodes a transaction and checks its structural rules.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::from_bytes(bytes.to_vec())
    }

    fn from_bytes(bytes: Vec<u8>) -> Result<Self, DecodeError> {
        const WHAT: &str = "transaction";
        let raw: RawTransaction = canonical::decode_v1(WHAT, &bytes, MAX_WIRE_BYTES)?;
        let (salt, groups) = raw.into_groups()?;
        let parts = TransactionParts::from_groups(salt, &groups)?;
        parts.check().map_err(|reason| DecodeError::invalid(WHAT, reason))?;
        let id = component::transaction_id(&component::group_hashes(&salt, &groups));
        Ok(Self { parts, id, bytes })
    }

    /// Returns the ID, the decoded components and the encoding, which the node passes to a contract
    /// module.
    pub(crate) fn as_validated(&self) -> (TxId, &TransactionParts, &[u8]) {
        (self.id, &self.parts, &self.bytes)
    }

    /// Reassembles a transaction that the node has validated and hashed.
    #[cfg(target_family = "wasm")]
    pub(crate) fn from_validated((id, parts, bytes): (TxId, TransactionParts, Vec<u8>)) -> Self {
        Self { parts, id, bytes }
    }

    /// Returns the transaction ID.
    pub fn id(&self) -> TxId {
        self.id
    }

    /// Returns the references of the input states.
    pub fn inputs(&self) -> &[StateRef] {
        &self.parts.inputs
    }

    /// Returns the reference states, which are read but not consumed.
    pub fn references(&self) -> &[StateRef] {
        &self.parts.references
    }

    /// Returns the output states.
    pub fn outputs(&self) -> &[TransactionState] {
        &self.parts.outputs
    }

    /// Returns the transaction's commands.
    pub fn commands(&self) -> &[Command] {
        &self.parts.commands
    }

    /// Returns the IDs of the attachments.
    pub fn attachments(&self) -> &[AttachmentId] {
        &self.parts.attachments
    }

    /// Returns the transaction's notary, if it has one.
    pub fn notary(&self) -> Option<&Party> {
        self.parts.notary.as_ref()
    }

    /// Returns the time window in which the transaction may be notarised, if it has one.
    pub fn time_window(&self) -> Option<TimeWindow> {
        self.parts.time_window
    }

    /// Returns the hash of the network parameters under which the transaction was built.
    pub fn parameters(&self) -> Option<&SecureHash> {
        self.parts.parameters.as_ref()
    }

    /// Returns the salt that protects the hidden components of a tear-off. A party that knows the
    /// salt can test guesses about hidden components.
    pub fn privacy_salt(&self) -> &[u8; 32] {
        &self.parts.salt
    }

    /// Returns the output at `index` with its state reference.
    pub fn output(&self, index: u32) -> Option<StateAndRef> {
        let state = self.parts.outputs.get(index as usize)?;
        let reference = StateRef::new(self.id, index);
        Some(StateAndRef::new(state.clone(), reference))
    }

    /// Returns all outputs with their state references.
    pub fn outputs_with_refs(&self) -> Vec<StateAndRef> {
        (0..).map_while(|index| self.output(index)).collect()
    }

    /// Decodes the outputs of type `S`, skipping outputs of other types.
    ///
    /// # Errors
    /// Returns an error if an output is labelled as an `S` but cannot be decoded.
    pub fn outputs_of<S: ContractState>(&self) -> Result<Vec<S>, StateError> {
        values_of(self.outputs())
    }

    /// Returns the only key that may request notarisation. `None` lets every member request it.
    pub fn submitter(&self) -> Option<&PublicKey> {
        self.parts.submitter.as_ref()
    }

    /// Returns the number of the network's key successions that its builder knew. Exactly those apply.
    pub fn key_successions(&self) -> u32 {
        self.parts.key_successions
    }

    /// Returns each replaced key that must sign, with the key that signs for it. This is only the
    /// builder's claim until the node has verified the transaction.
    pub fn signing_keys(&self) -> &BTreeMap<PublicKey, PublicKey> {
        &self.parts.signing_keys
    }

    /// Returns the replaced keys whose signatures also confirm their party's stale issuances among the
    /// inputs and reference states. Such a key does not sign a tear-off.
    pub fn confirming_keys(&self) -> &BTreeSet<PublicKey> {
        &self.parts.confirming_keys
    }

    /// Verifies a signature of this transaction. For a replaced key, only its
    /// [signing key](Self::signing_keys) can have made it.
    pub fn verify_signature(
        &self,
        signature: &TransactionSignature,
    ) -> Result<(), TransactionSignatureError> {
        signature.verify_with(self.signing_keys().get(&signature.by), &self.id)
    }

    /// Returns the states that must be unspent when the notary commits the transaction: its inputs,
    /// its reference states, its [cancellation marker](StateRef::cancellation_marker), and the
    /// [marker of the next key succession](StateRef::cut_off_marker).
    pub fn required_unspent(&self) -> Vec<StateRef> {
        let markers = [
            StateRef::cancellation_marker(self.id),
            StateRef::cut_off_marker(self.key_successions()),
        ];
        [self.inputs(), self.references(), &markers].concat()
    }

    /// Returns true if the transaction must be notarised, because it has inputs, reference states,
    /// a time window or a submitter.
    pub fn needs_notary(&self) -> bool {
        self.parts.needs_notary()
    }

    /// Returns true if the transaction is verified as a contract upgrade.
    pub fn is_contract_upgrade(&self) -> bool {
        matches!(self.commands(), [only] if only.kind == Command::CONTRACT_UPGRADE)
    }

    /// Returns true if the transaction only moves states to another notary.
    pub fn is_notary_change(&self) -> bool {
        self.parts.is_notary_change()
    }

    /// Returns the retired notary of the inputs, if the transaction is a
    /// [succession](crate::notary_change).
    pub fn succession_source(&self) -> Option<Party> {
        match self.commands() {
            [only] if only.kind == Command::NOTARY_SUCCESSION => only.read().ok(),
            _ => None,
        }
    }

    /// Iterates over the keys that must sign as parties, with repetitions: the signers of all commands,
    /// and the [fresh keys](PublicKey::is_fresh) among the participants of the outputs.
    pub fn party_signers(&self) -> impl Iterator<Item = &PublicKey> {
        self.parts.party_signers()
    }

    /// Returns the keys that must sign: the [parties' keys](Self::party_signers), and the notary if
    /// notarisation is required.
    pub fn required_signers(&self) -> BTreeSet<PublicKey> {
        self.parts.required_signers()
    }

    /// Iterates over all components of the transaction, in group order.
    pub fn components(&self) -> impl Iterator<Item = Component> + '_ {
        let parts = &self.parts;
        let commands = parts
            .commands
            .iter()
            .map(|command| CommandData { kind: command.kind.clone(), data: command.data.clone() });
        let signers = parts.commands.iter().map(|command| command.signers.clone());
        let inputs = parts.inputs.iter().copied().map(Component::Input);
        inputs
            .chain(parts.outputs.iter().cloned().map(Component::Output))
            .chain(commands.map(Component::Command))
            .chain(parts.attachments.iter().copied().map(Component::Attachment))
            .chain(parts.notary.clone().map(Component::Notary))
            .chain(parts.time_window.map(Component::TimeWindow))
            .chain(signers.map(Component::Signers))
            .chain(parts.references.iter().copied().map(Component::Reference))
            .chain(parts.parameters.map(Component::Parameters))
            .chain(parts.submitter.clone().map(Component::Submitter))
            .chain(NonZeroU32::new(parts.key_successions).map(Component::KeySuccessions))
            .chain(parts.signing_key_entries().map(Component::SigningKey))
    }

    pub(crate) fn encode_groups(&self) -> EncodedGroups {
        self.parts.encode_groups()
    }
}

/// Writes the length-prefixed canonical encoding, so that a nested transaction keeps its own
/// version tag.
impl BorshSerialize for WireTransaction {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        BorshSerialize::serialize(&self.bytes, writer)
    }
}

impl BorshDeserialize for WireTransaction {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let bytes = canonical::read_bounded(reader, MAX_WIRE_BYTES)?;
        Self::from_bytes(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

serde_as_base64!(WireTransaction);

impl PartialEq for WireTransaction {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for WireTransaction {}

impl fmt::Debug for WireTransaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let commands = self.commands().iter();
        let kinds: Vec<_> = commands.map(|command| &command.kind).collect();
        // Omit the salt, because logs have a wider audience than transactions.
        f.debug_struct("WireTransaction")
            .field("id", &self.id)
            .field("inputs", &self.parts.inputs)
            .field("outputs", &self.parts.outputs.len())
            .field("commands", &kinds)
            .finish_non_exhaustive()
    }
}

impl TransactionParts {
    pub(crate) fn needs_notary(&self) -> bool {
        !self.inputs.is_empty()
            || !self.references.is_empty()
            || self.time_window.is_some()
            || self.submitter.is_some()
    }

    fn required_signers(&self) -> BTreeSet<PublicKey> {
        let notary = self.notary.iter().filter(|_| self.needs_notary());
        let notary = notary.map(|notary| &notary.owning_key);
        self.party_signers().chain(notary).cloned().collect()
    }

    pub(crate) fn party_signers(&self) -> impl Iterator<Item = &PublicKey> {
        let signers = self.commands.iter().flat_map(|command| &command.signers);
        // Any holder of a backchain could otherwise try a fresh key on every member.
        let participants = self.outputs.iter().flat_map(|output| &output.participants);
        signers.chain(participants.filter(|key| key.is_fresh()))
    }

    fn signing_key_entries(&self) -> impl Iterator<Item = SigningKeyEntry> {
        self.signing_keys.iter().map(|(replaced, signing_key)| SigningKeyEntry {
            replaced: replaced.clone(),
            signing_key: signing_key.clone(),
            is_confirming: self.confirming_keys.contains(replaced),
        })
    }

    /// Checks the structural rules, which require no data other than the transaction.
    fn check(&self) -> Result<(), BuildError> {
        for (group, count) in [
            (ComponentGroup::Inputs, self.inputs.len()),
            (ComponentGroup::Outputs, self.outputs.len()),
            (ComponentGroup::Commands, self.commands.len()),
            (ComponentGroup::Attachments, self.attachments.len()),
            (ComponentGroup::References, self.references.len()),
        ] {
            check_count(group.component_name(), count, group.limit())?;
        }
        if self.inputs.is_empty() && self.outputs.is_empty() {
            return Err(BuildError::Empty);
        }
        let inputs = distinct(&self.inputs)?;
        let references = distinct(&self.references)?;
        if let Some(overlap) = inputs.intersection(&references).next() {
            return Err(BuildError::InputAndReference(**overlap));
        }
        distinct(&self.attachments)?;
        self.check_commands()?;
        self.check_signing_keys()?;
        for output in &self.outputs {
            output.check()?;
        }
        match &self.notary {
            None if self.needs_notary() => Err(BuildError::NoNotary),
            _ if self.is_notary_change() => Ok(self.check_notary_change()?),
            Some(expected) => {
                self.check_notary_is_not_signer(expected)?;
                let mut outputs = self.outputs.iter();
                match outputs.position(|output| output.notary != *expected) {
                    Some(index) => Err(BuildError::OutputNotary {
                        index,
                        found: self.outputs[index].notary.clone(),
                        expected: expected.clone(),
                    }),
                    None => Ok(()),
                }
            }
            None => Ok(()),
        }
    }

    fn is_notary_change(&self) -> bool {
        let mut commands = self.commands.iter();
        commands.any(|it| [Command::NOTARY_CHANGE, Command::NOTARY_SUCCESSION].contains(&&*it.kind))
    }

    /// Checks the notary change rules that do not require the input states to be resolved.
    fn check_notary_change(&self) -> Result<(), NotaryChangeError> {
        let [command] = self.commands.as_slice() else {
            return Err(NotaryChangeError::OtherCommand);
        };
        let named = command.read::<Party>();
        let named = named.map_err(|error| NotaryChangeError::InvalidData(error.to_string()))?;
        if self.notary.as_ref() == Some(&named) {
            return Err(NotaryChangeError::SameNotary(named));
        }
        let to = match &self.notary {
            Some(successor) if command.kind == Command::NOTARY_SUCCESSION => successor.clone(),
            _ => named,
        };
        if self.inputs.is_empty() || self.inputs.len() != self.outputs.len() {
            return Err(NotaryChangeError::StateCount);
        }
        if !self.references.is_empty() || !self.attachments.is_empty() {
            return Err(NotaryChangeError::OtherComponents);
        }
        // A notarisation shows the notary's consent only if no other party can request it.
        if let Some(old) = &self.notary
            && command.signers.contains(&old.owning_key)
            && self.submitter.as_ref() != Some(&old.owning_key)
        {
            return Err(NotaryChangeError::NotaryNotSubmitter(old.clone()));
        }
        match self.outputs.iter().position(|output| output.notary != to) {
            Some(index) => Err(NotaryChangeError::OutputNotary(index, to)),
            None => Ok(()),
        }
    }

    /// Rejects a command that lists the notary's key as a signer if the transaction needs
    /// notarisation.
    ///
    /// A notary signs any request that is not a double spend, so its signature must not be mistaken
    /// for the consent of a party with the same key. Notary changes are exempt, so that such a
    /// party can move its states to another notary.
    fn check_notary_is_not_signer(&self, notary: &Party) -> Result<(), BuildError> {
        let mut commands = self.commands.iter();
        match commands.find(|command| command.signers.contains(&notary.owning_key)) {
            Some(command) if self.needs_notary() => Err(BuildError::NotaryAsSigner {
                kind: command.kind.clone(),
                notary: notary.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// A notary's signature must be valid without the transaction, so its key has no signing key.
    fn check_signing_keys(&self) -> Result<(), BuildError> {
        if self.signing_keys.is_empty() {
            return Ok(());
        }
        let mut signers = BTreeSet::from_iter(self.party_signers());
        if let Some(notary) = self.notary.as_ref().filter(|_| self.needs_notary()) {
            signers.remove(&notary.owning_key);
        }
        match self.signing_keys.keys().find(|key| !signers.contains(key)) {
            Some(key) => Err(BuildError::UnneededSigningKey(key.clone())),
            None => Ok(()),
        }
    }

    fn check_commands(&self) -> Result<(), BuildError> {
        if self.commands.is_empty() {
            return Err(BuildError::NoCommand);
        }
        for Command { kind, signers, .. } in &self.commands {
            check_type_name("command", kind)?;
            if signers.is_empty() {
                return Err(BuildError::NoSigners { kind: kind.clone() });
            }
            let count = signers.len();
            check_count("signers of one command", count, MAX_SIGNERS_PER_COMMAND)?;
            if !signers.windows(2).all(|pair| pair[0] < pair[1]) {
                return Err(BuildError::UnsortedSigners { kind: kind.clone() });
            }
        }
        let count = self.required_signers().len();
        check_count("required signers", count, MAX_SIGNATURES)
    }

    /// Returns the canonical encoding of every component, by group.
    fn encode_groups(&self) -> EncodedGroups {
        fn encoded<T: BorshSerialize>(components: impl IntoIterator<Item = T>) -> Vec<Vec<u8>> {
            let encode = |component: T| canonical::encode(&component);
            components.into_iter().map(encode).collect()
        }
        let commands = || self.commands.iter();
        [
            encoded(&self.inputs),
            encoded(&self.outputs),
            // The pair encodes exactly like `CommandData`. A test checks the equivalence.
            encoded(commands().map(|command| (&command.kind, &command.data))),
            encoded(&self.attachments),
            encoded(&self.notary),
            encoded(self.time_window),
            encoded(commands().map(|command| &command.signers)),
            encoded(&self.references),
            encoded(self.parameters),
            encoded(&self.submitter),
            encoded(NonZeroU32::new(self.key_successions)),
            encoded(self.signing_key_entries()),
        ]
    }

    fn from_groups(salt: [u8; 32], groups: &EncodedGroups) -> Result<Self, DecodeError> {
        let mut parts = Self { salt, ..Self::default() };
        let mut commands = Vec::new();
        let mut signers = Vec::new();
        let mut signing_keys = Vec::new();
        for group in ComponentGroup::ALL {
            for bytes in &groups[group.number()] {
                match Component::decode(group, bytes)? {
                    Component::Input(input) => parts.inputs.push(input),
                    Component::Output(output) => parts.outputs.push(output),
                    Component::Command(command) => commands.push(command),
                    Component::Attachment(attachment) => parts.attachments.push(attachment),
                    Component::Notary(notary) => parts.notary = Some(notary),
                    Component::TimeWindow(window) => parts.time_window = Some(window),
                    Component::Signers(keys) => signers.push(keys),
                    Component::Reference(reference) => parts.references.push(reference),
                    Component::Parameters(hash) => parts.parameters = Some(hash),
                    Component::Submitter(key) => parts.submitter = Some(key),
                    Component::KeySuccessions(count) => parts.key_successions = count.get(),
                    Component::SigningKey(entry) => signing_keys.push(entry),
                }
            }
        }
        if !signing_keys.is_sorted_by(|one, other| one.replaced < other.replaced) {
            let reason = "the replaced keys are not in ascending order or contain duplicates";
            return Err(DecodeError::invalid("transaction", reason));
        }
        for SigningKeyEntry { replaced, signing_key, is_confirming } in signing_keys {
            parts.confirming_keys.extend(is_confirming.then(|| replaced.clone()));
            parts.signing_keys.insert(replaced, signing_key);
        }
        if signers.len() != commands.len() {
            let signers = signers.len();
            let commands = commands.len();
            let reason = format!("there are {commands} commands but {signers} signer lists");
            return Err(DecodeError::invalid("transaction", reason));
        }
        for (CommandData { kind, data }, signers) in commands.into_iter().zip(signers) {
            parts.commands.push(Command { kind, data, signers });
        }
        Ok(parts)
    }
}

fn check_count(what: &'static str, count: usize, max: usize) -> Result<(), BuildError> {
    if count > max {
        return Err(BuildError::TooMany { what, count, max });
    }
    Ok(())
}

fn distinct<T: Ord + fmt::Display>(items: &[T]) -> Result<BTreeSet<&T>, BuildError> {
    let mut seen = BTreeSet::new();
    match items.iter().find(|item| !seen.insert(*item)) {
        Some(duplicate) => Err(BuildError::Duplicate(duplicate.to_string())),
        None => Ok(seen),
    }
}
