//! Provides [`TransactionBuilder`], which assembles and validates a transaction.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey, SecureHash};
use serde::{Deserialize, Serialize};

use crate::{
    reference::{AttachmentId, StateRef, TxId},
    state::{StateAndRef, TransactionState},
    time::{TimeWindow, Timestamp},
    transaction::{BuildError, Command, TransactionParts, WireTransaction},
};

/// What a new transaction states about the network, as the node that builds it knows the network.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, BorshSerialize, BorshDeserialize,
)]
pub struct NetworkBasis {
    /// The hash of the network parameters.
    pub parameters: Option<SecureHash>,
    /// The number of key successions.
    pub key_successions: u32,
    /// Each of the transaction's signers that they have replaced, with the key that signs for it.
    pub signing_keys: BTreeMap<PublicKey, PublicKey>,
    /// The owning keys of the parties that have a stale issuance among the inputs and reference states.
    pub stale_signers: BTreeSet<PublicKey>,
}

/// Assembles a transaction. Inputs, outputs and commands keep the order in which they are added.
///
/// ```
/// use quorate_identity::{KeyPair, Party, SecureHash, SignatureScheme, X500Name};
/// use quorate_ledger::{
///     Command, ContractRef, SignedTransaction, StateRef, TransactionBuilder, TransactionState,
///     TxId,
/// };
///
/// let alice = KeyPair::generate(SignatureScheme::Ed25519);
/// let notary_key = KeyPair::generate(SignatureScheme::Ed25519);
/// let name = X500Name::new("Notary", "London", "GB")?;
/// let notary = Party::new(name, notary_key.public().clone());
///
/// let deed = TransactionState {
///     contract: ContractRef {
///         name: "deeds.Deed".into(),
///         code: SecureHash::sha256(b"the contract's code"),
///     },
///     state_type: "deeds.Deed.State".into(),
///     data: b"12 Acacia Avenue".to_vec(),
///     participants: vec![alice.public().clone()],
///     notary: notary.clone(),
/// };
/// let input = StateRef::new(TxId::new(SecureHash::sha256(b"previous transaction")), 0);
/// let wire = TransactionBuilder::new(notary)
///     .add_input(input)
///     .add_output(deed)
///     .add_command(Command::new("deeds.Transfer", [alice.public().clone()]))
///     .submitter(alice.public().clone())
///     .build([0x5a; 32])?; // In production, use 32 fresh random bytes.
///
/// let signed = SignedTransaction::unsigned(wire).sign(&alice)?;
/// assert_eq!(signed.missing_signers(), [notary_key.public().clone()].into());
/// signed.sign(&notary_key)?.verify_required_signatures()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct TransactionBuilder {
    parts: TransactionParts,
}

impl TransactionBuilder {
    /// Creates a builder for a transaction that `notary` notarises if notarisation is required.
    pub fn new(notary: Party) -> Self {
        let mut builder = Self::without_notary();
        builder.parts.notary = Some(notary);
        builder
    }

    /// Creates a builder for a transaction without a notary. Such a transaction cannot have inputs,
    /// reference states or a time window.
    pub fn without_notary() -> Self {
        Self { parts: TransactionParts::default() }
    }

    /// Adds an input state, which the transaction consumes.
    #[must_use]
    pub fn add_input(mut self, input: impl Into<StateRef>) -> Self {
        self.parts.inputs.push(input.into());
        self
    }

    /// Adds a reference state, which the transaction reads without consuming it.
    #[must_use]
    pub fn add_reference(mut self, reference: impl Into<StateRef>) -> Self {
        self.parts.references.push(reference.into());
        self
    }

    /// Adds an output state.
    #[must_use]
    pub fn add_output(mut self, output: TransactionState) -> Self {
        self.parts.outputs.push(output);
        self
    }

    /// Adds a command, after sorting and deduplicating its signers.
    #[must_use]
    pub fn add_command(mut self, mut command: Command) -> Self {
        command.signers.sort();
        command.signers.dedup();
        self.parts.commands.push(command);
        self
    }

    /// Adds the signers of `command` to an earlier command with the same kind and data, or else adds
    /// the command.
    #[must_use]
    pub fn merge_command(mut self, command: Command) -> Self {
        let mut commands = self.parts.commands.iter_mut();
        let Some(same) = commands.find(|it| it.kind == command.kind && it.data == command.data)
        else {
            return self.add_command(command);
        };
        same.signers.extend(command.signers);
        same.signers.sort();
        same.signers.dedup();
        self
    }

    /// Returns the transaction's notary, if it has one.
    pub fn notary(&self) -> Option<&Party> {
        self.parts.notary.as_ref()
    }

    /// Returns the commands so far.
    pub fn commands(&self) -> &[Command] {
        &self.parts.commands
    }

    /// Adds an attachment by its ID.
    #[must_use]
    pub fn add_attachment(mut self, attachment: AttachmentId) -> Self {
        self.parts.attachments.push(attachment);
        self
    }

    /// Sets the time window in which the transaction may be notarised.
    #[must_use]
    pub fn time_window(mut self, window: TimeWindow) -> Self {
        self.parts.time_window = Some(window);
        self
    }

    /// Sets the hash of the current network parameters.
    #[must_use]
    pub fn parameters(mut self, hash: SecureHash) -> Self {
        self.parts.parameters = Some(hash);
        self
    }

    /// Returns the keys that must sign as parties so far.
    pub fn party_signers(&self) -> BTreeSet<PublicKey> {
        self.parts.party_signers().cloned().collect()
    }

    /// Returns the transactions that have produced the inputs and reference states so far.
    pub fn parents(&self) -> BTreeSet<TxId> {
        self.parts.inputs.iter().chain(&self.parts.references).map(|state| state.tx).collect()
    }

    /// Sets what the transaction states about the network, once all its signers are known. In a flow,
    /// `Context::build` does this.
    #[must_use]
    pub fn basis(mut self, basis: NetworkBasis) -> Self {
        self.parts.parameters = basis.parameters;
        self.parts.key_successions = basis.key_successions;
        let confirming =
            basis.signing_keys.keys().filter(|it| basis.stale_signers.contains(it.host()));
        self.parts.confirming_keys = confirming.cloned().collect();
        self.parts.signing_keys = basis.signing_keys;
        self
    }

    /// Names the only key that may request notarisation. A flow names its own node's key, and can
    /// then fail or be killed without the notary until it has sent its request.
    ///
    /// A transaction with a submitter needs the notary. The submitter is therefore left out if it
    /// is the only signer of a transaction that would otherwise need none, and hosts every participant.
    /// Only the notary can prove to another party that an issuance precedes the theft of its key.
    ///
    /// A [fresh key](PublicKey::is_fresh) cannot request notarisation. It is left out too, and if the
    /// transaction would then need no notary, it gets a time window without an end.
    #[must_use]
    pub fn submitter(mut self, key: PublicKey) -> Self {
        self.parts.submitter = Some(key);
        self
    }

    /// Validates and builds the transaction.
    ///
    /// `salt` keeps the hidden components of a tear-off secret, so it must be cryptographically
    /// random and used only once. A flow calls `Context::build` instead.
    ///
    /// # Errors
    /// Returns the first structural rule that the transaction violates.
    pub fn build(self, salt: [u8; 32]) -> Result<WireTransaction, BuildError> {
        let mut parts = TransactionParts { salt, ..self.parts };
        if let Some(submitter) = parts.submitter.take() {
            if submitter.is_fresh() {
                if !parts.needs_notary() {
                    parts.time_window = Some(TimeWindow::from_time(Timestamp::EPOCH));
                }
            } else if parts.needs_notary() || involves_others(&parts, &submitter) {
                parts.submitter = Some(submitter);
            }
        }
        WireTransaction::new(parts)
    }
}

fn involves_others(parts: &TransactionParts, key: &PublicKey) -> bool {
    let participants = parts.outputs.iter().flat_map(|output| &output.participants);
    parts.party_signers().chain(participants.map(PublicKey::host)).any(|it| it != key)
}

impl From<&StateAndRef> for StateRef {
    fn from(state: &StateAndRef) -> Self {
        state.reference
    }
}

impl From<StateAndRef> for StateRef {
    fn from(state: StateAndRef) -> Self {
        state.reference
    }
}
