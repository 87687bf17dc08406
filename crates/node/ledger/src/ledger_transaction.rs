//! Resolved transactions and their verification by contracts.
//!
//! A [`Contract`] is a pure function of a [`LedgerTransaction`]. It has no access to the vault, a
//! clock or the network, so it returns the same result on every node at any time.
//! [`LedgerTransaction::verify`] checks the platform rules and then runs every contract that an
//! input or output names. Signatures are verified separately by
//! [`SignedTransaction`](crate::SignedTransaction).

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use quorate_identity::{Party, PublicKey, SecureHash};

use crate::{
    canonical::{DecodeError, message_with_cause},
    contract_upgrade::{self, UpgradeError, UpgradedState},
    limits::{MAX_ATTACHMENT_BYTES, MAX_READABLE_ATTACHMENT_BYTES},
    reference::{AttachmentId, StateRef, TxId},
    state::{ContractRef, ContractState, StateAndRef, StateError, TransactionState, values_of},
    time::TimeWindow,
    transaction::{Command, WireTransaction},
};

/// The name of the contract of accounts.
pub(crate) const ACCOUNT_CONTRACT: &str = "quorate.Account";

/// The rules that a transaction must satisfy to consume or create certain states. Implementations
/// must be deterministic and stateless, and must not use clocks or randomness.
pub trait Contract: Send + Sync {
    /// Returns the name by which states refer to the contract, e.g. `cash.Cash`.
    fn name(&self) -> &str;
    /// Returns the hash of the contract's code, which states use to pin the contract version.
    ///
    /// A package ignores this method, because its code is the hash of its contract module. A
    /// contract that is built into a node must return a new value whenever its rules change.
    fn code(&self) -> SecureHash {
        SecureHash::sha256(format!("quorate contract {}", self.name()).as_bytes())
    }
    /// Verifies that a transaction satisfies the contract.
    ///
    /// # Errors
    /// Returns the rule that the transaction violates, worded to help the transaction's author.
    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation>;
    /// Returns the codes of the earlier versions whose states can be
    /// [upgraded](crate::contract_upgrade) to this one.
    fn predecessors(&self) -> Vec<SecureHash> {
        Vec::new()
    }
    /// Converts a state of a predecessor. By default, the state keeps its content.
    ///
    /// # Errors
    /// Returns the reason why this version does not accept the state. [`verify`](Self::verify)
    /// does not run for an upgrade, so this method must check what the predecessor did not.
    fn upgrade(&self, state: &TransactionState) -> Result<UpgradedState, ContractViolation> {
        Ok(UpgradedState::unchanged(state))
    }
}

/// The error returned when a transaction violates a contract rule.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{rule}")]
pub struct ContractViolation {
    rule: String,
    is_transient: bool,
}

impl ContractViolation {
    /// Creates a violation from the text of the rule, such as "the sum of outputs must equal the
    /// sum of inputs".
    pub fn new(rule: impl Into<String>) -> Self {
        Self { rule: rule.into(), is_transient: false }
    }

    /// Reports that the node could not run the contract, which says nothing about the transaction.
    /// Only the sandbox has a use for it, because a contract's own result is deterministic.
    #[cfg(not(target_family = "wasm"))]
    pub fn transient(cause: impl Into<String>) -> Self {
        Self { rule: cause.into(), is_transient: true }
    }

    /// Converts the error with `reject`, unless it is transient.
    fn into_error(self, reject: impl FnOnce(Self) -> VerificationError) -> VerificationError {
        match self.is_transient {
            true => VerificationError::Transient(self.rule),
            false => reject(self),
        }
    }

    /// Returns `Ok` if `condition` is true, and a violation of `rule` otherwise.
    pub fn require(condition: bool, rule: &str) -> Result<(), Self> {
        if condition { Ok(()) } else { Err(Self::new(rule)) }
    }
}

impl From<StateError> for ContractViolation {
    fn from(error: StateError) -> Self {
        // Include the cause, because a violation is sent to other parties as plain text.
        Self::new(message_with_cause(&error))
    }
}

impl From<DecodeError> for ContractViolation {
    fn from(error: DecodeError) -> Self {
        Self::new(error.to_string())
    }
}

/// The contracts installed on a node, keyed by name and code hash. Several versions of a contract
/// can coexist while states of an older version remain on the ledger.
#[derive(Clone, Default)]
pub struct ContractRegistry {
    by_name: BTreeMap<String, BTreeMap<SecureHash, Arc<dyn Contract>>>,
}

/// The error returned when two contracts have the same name and code hash.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "contract {} with code {} is registered twice; two applications must not share a contract's \
     name and code",
    .0.name,
    .0.code
)]
pub struct DuplicateContractError(pub ContractRef);

impl ContractRegistry {
    /// Creates an empty contract registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers a contract.
    ///
    /// # Errors
    /// Returns an error if a contract with the same name and code hash is already registered.
    pub fn register(&mut self, contract: Arc<dyn Contract>) -> Result<(), DuplicateContractError> {
        let name = contract.name().to_owned();
        let code = contract.code();
        let versions = self.by_name.entry(name.clone()).or_default();
        if versions.contains_key(&code) {
            return Err(DuplicateContractError(ContractRef { name, code }));
        }
        versions.insert(code, contract);
        Ok(())
    }

    /// Returns the contract with the given name and code hash.
    pub fn get(&self, contract: &ContractRef) -> Option<&Arc<dyn Contract>> {
        self.by_name.get(&contract.name)?.get(&contract.code)
    }

    /// Iterates over all contracts, ordered by name and code hash.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<dyn Contract>> {
        self.by_name.values().flat_map(BTreeMap::values)
    }

    /// Returns the content that `state` has after an upgrade to the contract `to`.
    ///
    /// # Errors
    /// Returns an error if that contract is not registered or does not accept the state.
    pub fn convert(
        &self,
        state: &TransactionState,
        to: &ContractRef,
    ) -> Result<UpgradedState, VerificationError> {
        let new = self.get(to).ok_or_else(|| self.unknown_contract_error(to))?;
        let old = &state.contract;
        if old.name != to.name || old == to || !new.predecessors().contains(&old.code) {
            return Err(UpgradeError::NotPredecessor(old.clone()).into());
        }
        let refuse = |reason: ContractViolation| UpgradeError::Refused(reason.rule).into();
        let converted = new.upgrade(state).map_err(|error| error.into_error(refuse))?;
        if converted.participants != state.participants {
            return Err(UpgradeError::Participants.into());
        }
        Ok(converted)
    }

    fn unknown_contract_error(&self, contract: &ContractRef) -> VerificationError {
        let name = contract.name.clone();
        match self.by_name.get(&name) {
            None => VerificationError::UnknownContract { name },
            Some(versions) => VerificationError::CodeMismatch {
                name,
                code: contract.code,
                known: versions.keys().copied().collect(),
            },
        }
    }
}

impl fmt::Debug for ContractRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let contracts = self.by_name.iter();
        let codes = contracts.map(|(name, versions)| (name, versions.keys()));
        f.debug_map().entries(codes).finish()
    }
}

/// A file that a transaction references by its hash.
#[derive(Clone, PartialEq, Eq)]
pub struct Attachment {
    id: AttachmentId,
    size: u64,
    content: Option<Arc<[u8]>>,
}

impl Attachment {
    /// Creates an attachment from its content.
    ///
    /// # Errors
    /// Returns an error if the content is larger than [`MAX_ATTACHMENT_BYTES`].
    pub fn new(content: impl AsRef<[u8]>) -> Result<Self, AttachmentTooLargeError> {
        let content = content.as_ref();
        let size = content.len();
        if size > MAX_ATTACHMENT_BYTES {
            return Err(AttachmentTooLargeError { size });
        }
        let id = AttachmentId::of(content);
        Ok(Self { id, size: size as u64, content: Some(content.into()) })
    }

    /// Creates an attachment that is too large for a contract to read.
    pub(crate) fn unreadable(id: AttachmentId, size: u64) -> Self {
        Self { id, size, content: None }
    }

    /// Returns the attachment's ID, which is the hash of its content.
    pub fn id(&self) -> AttachmentId {
        self.id
    }

    /// Returns the attachment's size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the attachment's content.
    ///
    /// # Errors
    /// The contracts of a transaction can read [`MAX_READABLE_ATTACHMENT_BYTES`] in total. In the
    /// transaction's order, each attachment that fits in the rest is readable. Any other returns an
    /// error, on every node.
    pub fn content(&self) -> Result<&[u8], ContractViolation> {
        self.content.as_deref().ok_or_else(|| {
            ContractViolation::new(format!(
                "attachment {} of {} bytes cannot be read: contracts can read only \
                 {MAX_READABLE_ATTACHMENT_BYTES} bytes of a transaction's attachments; make it \
                 smaller, or add it before the others",
                self.id, self.size
            ))
        })
    }

    pub(crate) fn size_and_content(&self) -> (u64, Option<&[u8]>) {
        (self.size, self.content.as_deref())
    }
}

impl fmt::Debug for Attachment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Attachment({}, {} bytes)", self.id, self.size)
    }
}

/// The error returned when an attachment exceeds [`MAX_ATTACHMENT_BYTES`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an attachment of {size} bytes exceeds the limit of {MAX_ATTACHMENT_BYTES} bytes")]
pub struct AttachmentTooLargeError {
    size: usize,
}

/// A transaction with its input states, reference states and attachments resolved. This is the only
/// data that a contract sees.
#[derive(Clone, Debug)]
pub struct LedgerTransaction {
    wire: Arc<WireTransaction>,
    inputs: Vec<StateAndRef>,
    references: Vec<StateAndRef>,
    attachments: Vec<Attachment>,
}

/// The error returned when states or attachments that a transaction references cannot be found.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ResolutionError {
    /// Some states cannot be found, because their transactions are unknown or have no output at
    /// that index.
    #[error(
        "transaction {tx} refers to {} unknown states, the first is {}",
        missing.len(),
        missing[0]
    )]
    States {
        /// The ID of the transaction being resolved.
        tx: TxId,
        /// The states that were not found. Never empty.
        missing: Vec<StateRef>,
    },
    /// Some attachments cannot be found.
    #[error(
        "transaction {tx} refers to {} unknown attachments, the first is {}",
        missing.len(),
        missing[0]
    )]
    Attachments {
        /// The ID of the transaction being resolved.
        tx: TxId,
        /// The attachments that were not found. Never empty.
        missing: Vec<AttachmentId>,
    },
}

/// The reason why a transaction failed verification, independently of its signatures.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VerificationError {
    /// The transaction uses a contract that is not installed on this node.
    #[error(
        "contract {name} is not installed on this node; install the application that \
         provides it, or list it in cordapps.trusted"
    )]
    UnknownContract {
        /// The name of the contract.
        name: String,
    },
    /// The contract is installed, but not with the code hash that the state requires.
    #[error(
        "contract {name} with code hash {code} is not installed on this node (installed: \
         {}); install the application version that created the state, or list it in \
         cordapps.trusted",
        join_hashes(known)
    )]
    CodeMismatch {
        /// The name of the contract.
        name: String,
        /// The code hash that the state requires.
        code: SecureHash,
        /// The code hashes of the installed versions.
        known: Vec<SecureHash>,
    },
    /// A contract rejected the transaction.
    #[error("contract {contract} rejected transaction {tx}")]
    ContractRejected {
        /// The name of the contract.
        contract: String,
        /// The ID of the rejected transaction.
        tx: TxId,
        /// The contract rule that the transaction violates.
        #[source]
        source: ContractViolation,
    },
    /// The node could not run a contract. The transaction may be valid, so the caller must retry.
    #[error("cannot run a contract: {0}")]
    Transient(String),
    /// An input or reference state has a different notary from the transaction.
    #[error(
        "state {state} has notary {found}, but the transaction has notary {expected}; change \
         the state's notary first"
    )]
    NotaryMismatch {
        /// The reference of the state.
        state: StateRef,
        /// The notary of the state.
        found: Party,
        /// The notary of the transaction.
        expected: Party,
    },
    /// A notary change modifies more than the notary, or does not list every participant as a
    /// signer.
    #[error("not a valid notary change: {0}")]
    NotaryChange(String),
    /// The inputs and outputs of one contract do not all have the same code.
    #[error(
        "the transaction has states of contract {name} with the codes {} and {}; outputs must \
         keep the code of the inputs, which only the flow quorate.UpgradeContract changes",
        codes[0],
        codes[1]
    )]
    MixedCodes {
        /// The name of the contract.
        name: String,
        /// Two of the codes.
        codes: [SecureHash; 2],
    },
    /// A contract upgrade is invalid.
    #[error("not a valid contract upgrade: {0}")]
    Upgrade(UpgradeError),
}

impl From<UpgradeError> for VerificationError {
    fn from(error: UpgradeError) -> Self {
        Self::Upgrade(error)
    }
}

fn join_hashes(hashes: &[SecureHash]) -> String {
    let hashes: Vec<_> = hashes.iter().map(ToString::to_string).collect();
    hashes.join(", ")
}

impl LedgerTransaction {
    /// Reassembles a transaction that the node has resolved. `contents` holds the attachments.
    #[cfg(target_family = "wasm")]
    pub(crate) fn from_resolved(
        wire: WireTransaction,
        inputs: Vec<StateAndRef>,
        references: Vec<StateAndRef>,
        contents: Vec<(u64, Option<Vec<u8>>)>,
    ) -> Self {
        let attachments = wire
            .attachments()
            .iter()
            .zip(contents)
            .map(|(&id, (size, content))| Attachment { id, size, content: content.map(Arc::from) });
        Self { attachments: attachments.collect(), wire: Arc::new(wire), inputs, references }
    }

    /// Resolves the states and attachments that `wire` references. The lookup functions are trusted
    /// and must return data from verified transactions only.
    ///
    /// # Errors
    /// Returns an error that lists all states that were not found or, if all states were found, all
    /// missing attachments.
    pub fn resolve(
        wire: impl Into<Arc<WireTransaction>>,
        mut state: impl FnMut(&StateRef) -> Option<TransactionState>,
        mut attachment: impl FnMut(&AttachmentId) -> Option<Attachment>,
    ) -> Result<Self, ResolutionError> {
        let wire = wire.into();
        let tx = wire.id();
        let mut missing = Vec::new();
        let mut look_up = |references: &[StateRef]| {
            let mut found = Vec::with_capacity(references.len());
            for &reference in references {
                match state(&reference) {
                    Some(state) => found.push(StateAndRef::new(state, reference)),
                    None => missing.push(reference),
                }
            }
            found
        };
        let inputs = look_up(wire.inputs());
        let references = look_up(wire.references());
        if !missing.is_empty() {
            return Err(ResolutionError::States { tx, missing });
        }
        let mut attachments = Vec::with_capacity(wire.attachments().len());
        let mut missing = Vec::new();
        for id in wire.attachments() {
            match attachment(id).filter(|attachment| attachment.id() == *id) {
                Some(attachment) => attachments.push(attachment),
                None => missing.push(*id),
            }
        }
        if !missing.is_empty() {
            return Err(ResolutionError::Attachments { tx, missing });
        }
        Ok(Self { wire, inputs, references, attachments })
    }

    /// Verifies the platform rules and the contracts of the transaction, but not its signatures.
    ///
    /// This is only the last step of the [verifier](crate::verifier), which decides whether a node
    /// accepts a transaction.
    pub fn verify(&self, contracts: &ContractRegistry) -> Result<(), VerificationError> {
        self.check_notary()?;
        if self.wire.is_notary_change() {
            return self.verify_notary_change();
        }
        if self.wire.is_contract_upgrade() {
            return self.verify_upgrade(contracts);
        }
        let named = self.contracts_to_run();
        // A contract recognises its states by name. Without this rule, it would count the states
        // that other code has created as its own.
        for (one, other) in named.iter().zip(named.iter().skip(1)) {
            if one.name == other.name {
                let name = one.name.clone();
                let codes = [one.code, other.code];
                return Err(VerificationError::MixedCodes { name, codes });
            }
        }
        for contract in named {
            let Some(implementation) = contracts.get(contract) else {
                return Err(contracts.unknown_contract_error(contract));
            };
            let reject = |source| VerificationError::ContractRejected {
                contract: contract.name.clone(),
                tx: self.id(),
                source,
            };
            implementation.verify(self).map_err(|error| error.into_error(reject))?;
        }
        Ok(())
    }

    /// Returns the contracts that [`verify`](Self::verify) needs.
    pub(crate) fn contracts_to_run(&self) -> BTreeSet<&ContractRef> {
        if self.wire.is_notary_change() {
            return BTreeSet::new();
        }
        let mut contracts = BTreeSet::from_iter(self.outputs().iter().map(|it| &it.contract));
        if !self.wire.is_contract_upgrade() {
            contracts.extend(self.inputs.iter().map(|it| &it.state.contract));
        }
        contracts
    }

    fn verify_upgrade(&self, contracts: &ContractRegistry) -> Result<(), VerificationError> {
        let to = contract_upgrade::check_structure(&self.wire)?;
        let signers = self.signers_of(Command::CONTRACT_UPGRADE);
        let mut unneeded = signers.clone();
        for (index, (input, output)) in self.inputs.iter().zip(self.outputs()).enumerate() {
            let converted = contracts.convert(&input.state, to)?;
            if converted.output(&input.state, to.code) != *output {
                return Err(UpgradeError::Output(index).into());
            }
            if !converted.signers().all(|key| signers.contains(key)) {
                return Err(UpgradeError::Signer(index).into());
            }
            for key in converted.signers() {
                unneeded.remove(key);
            }
        }
        if !unneeded.is_empty() {
            return Err(UpgradeError::UnneededSigner.into());
        }
        Ok(())
    }

    /// Verifies that each output differs from its input only in the notary, and that the signers
    /// are exactly the participants.
    fn verify_notary_change(&self) -> Result<(), VerificationError> {
        let signers = BTreeSet::from_iter(self.commands().iter().flat_map(|it| &it.signers));
        let mut unneeded = signers.clone();
        for (index, (input, output)) in self.inputs.iter().zip(self.outputs()).enumerate() {
            // Making one account known would disclose all that were moved with it.
            if input.state.contract.name == ACCOUNT_CONTRACT {
                let reason = format!("input {index} is an account, which needs no notary");
                return Err(VerificationError::NotaryChange(reason));
            }
            let mut moved = input.state.clone();
            moved.notary = output.notary.clone();
            if moved != *output {
                let reason = format!("output {index} differs from its input");
                return Err(VerificationError::NotaryChange(reason));
            }
            if let Some(key) = moved.participants.iter().find(|key| !signers.contains(key)) {
                let key = key.to_string_short();
                let reason = format!("participant {key} of input {index} is not among the signers");
                return Err(VerificationError::NotaryChange(reason));
            }
            for key in &output.participants {
                unneeded.remove(key);
            }
        }
        if let Some(key) = unneeded.first() {
            let reason = format!("signer {} is not a participant", key.to_string_short());
            return Err(VerificationError::NotaryChange(reason));
        }
        Ok(())
    }

    fn check_notary(&self) -> Result<(), VerificationError> {
        let former = self.wire.succession_source();
        let Some(expected) = former.as_ref().or(self.notary()) else {
            return Ok(());
        };
        let mut states = self.inputs.iter().chain(&self.references);
        match states.find(|state| state.state.notary != *expected) {
            Some(mismatch) => Err(VerificationError::NotaryMismatch {
                state: mismatch.reference,
                found: mismatch.state.notary.clone(),
                expected: expected.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Returns the transaction ID.
    pub fn id(&self) -> TxId {
        self.wire.id()
    }

    /// Returns the wire transaction, which has only references to its inputs and attachments.
    pub fn wire(&self) -> &Arc<WireTransaction> {
        &self.wire
    }

    /// Returns the input states.
    pub fn inputs(&self) -> &[StateAndRef] {
        &self.inputs
    }

    /// Returns the reference states, which are read but not consumed.
    pub fn references(&self) -> &[StateAndRef] {
        &self.references
    }

    /// Returns the output states.
    pub fn outputs(&self) -> &[TransactionState] {
        self.wire.outputs()
    }

    /// Returns the transaction's commands.
    pub fn commands(&self) -> &[Command] {
        self.wire.commands()
    }

    /// Returns the transaction's attachments.
    pub fn attachments(&self) -> &[Attachment] {
        &self.attachments
    }

    /// Returns the transaction's notary, if it has one.
    pub fn notary(&self) -> Option<&Party> {
        self.wire.notary()
    }

    /// Returns the transaction's time window, if it has one.
    pub fn time_window(&self) -> Option<TimeWindow> {
        self.wire.time_window()
    }

    /// Decodes the input states of type `S`, skipping states of other types.
    ///
    /// # Errors
    /// Returns an error if a state is labelled as an `S` but cannot be decoded.
    pub fn inputs_of<S: ContractState>(&self) -> Result<Vec<S>, StateError> {
        values_of(self.inputs.iter().map(|input| &input.state))
    }

    /// Decodes the reference states of type `S`. See [`inputs_of`](Self::inputs_of).
    pub fn references_of<S: ContractState>(&self) -> Result<Vec<S>, StateError> {
        values_of(self.references.iter().map(|reference| &reference.state))
    }

    /// Decodes the output states of type `S`. See [`inputs_of`](Self::inputs_of).
    pub fn outputs_of<S: ContractState>(&self) -> Result<Vec<S>, StateError> {
        values_of(self.outputs())
    }

    /// Returns the commands of the given kind.
    pub fn commands_of(&self, kind: &str) -> Vec<&Command> {
        let commands = self.commands().iter();
        commands.filter(|command| command.kind == kind).collect()
    }

    /// Returns the commands whose kind starts with `prefix`, e.g. `cash.`.
    pub fn commands_starting_with(&self, prefix: &str) -> Vec<&Command> {
        self.commands().iter().filter(|command| command.kind.starts_with(prefix)).collect()
    }

    /// Returns the only command of the given kind.
    ///
    /// # Errors
    /// Returns an error unless the transaction has exactly one such command.
    pub fn single_command(&self, kind: &str) -> Result<&Command, ContractViolation> {
        match self.commands_of(kind).as_slice() {
            [command] => Ok(command),
            commands => Err(ContractViolation::new(format!(
                "there must be exactly one command {kind}, but there are {}",
                commands.len()
            ))),
        }
    }

    /// Returns the required signers of all commands of the given kind.
    pub fn signers_of(&self, kind: &str) -> BTreeSet<&PublicKey> {
        let commands = self.commands_of(kind).into_iter();
        commands.flat_map(|command| &command.signers).collect()
    }
}
