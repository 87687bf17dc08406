//! Human-readable views of transactions for the shell, RPC and the web console. The views cannot be
//! hashed, signed or converted back.

use std::num::NonZeroU32;

use quorate_identity::{Party, PublicKey, SecureHash};
use serde::Serialize;
use serde_json::Value;

use crate::{
    canonical::base64_bytes,
    reference::{AttachmentId, StateRef, TxId},
    signed_transaction::SignedTransaction,
    state::{ContractRef, TransactionState},
    time::TimeWindow,
    transaction::WireTransaction,
};

/// A human-readable view of a transaction, with all its content except the privacy salt.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TransactionView {
    /// The transaction ID.
    pub id: TxId,
    /// The references of the input states.
    pub inputs: Vec<StateRef>,
    /// The reference states, which are read but not consumed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub references: Vec<StateRef>,
    /// The output states.
    pub outputs: Vec<OutputView>,
    /// The transaction's commands.
    pub commands: Vec<CommandView>,
    /// The IDs of the attachments.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub attachments: Vec<AttachmentId>,
    /// The transaction's notary, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notary: Option<Party>,
    /// The time window in which the transaction may be notarised.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_window: Option<TimeWindow>,
    /// The hash of the network parameters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parameters: Option<SecureHash>,
    /// The number of key successions that apply, unless it is zero.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_successions: Option<NonZeroU32>,
    /// The keys that must sign the transaction.
    pub required_signers: Vec<PublicKey>,
    /// The keys that have signed. Absent if the view was built from a transaction without
    /// signatures.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signed_by: Option<Vec<PublicKey>>,
}

/// A human-readable view of an output state.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OutputView {
    /// The transaction ID and output index of the state.
    pub reference: StateRef,
    /// The name of the state type.
    pub state_type: String,
    /// The contract that governs the state.
    pub contract: ContractRef,
    /// The state's value as JSON, if an installed application could decode it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// The raw data of the state (base64 in JSON), if no application could decode it.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "base64_option")]
    pub data: Option<Vec<u8>>,
    /// The keys of the state's participants.
    pub participants: Vec<PublicKey>,
    /// The notary of the state.
    pub notary: Party,
}

/// A human-readable view of a command.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CommandView {
    /// The kind of command, e.g. `cash.Move`.
    pub kind: String,
    /// The command's data (base64 in JSON).
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "base64_bytes::serialize")]
    pub data: Vec<u8>,
    /// The keys that must sign because of this command.
    pub signers: Vec<PublicKey>,
}

fn base64_option<S: serde::Serializer>(
    bytes: &Option<Vec<u8>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    base64_bytes::serialize(bytes.as_deref().unwrap_or_default(), serializer)
}

impl TransactionView {
    /// Builds the view of a transaction. `decode_state` converts a state into JSON, or returns
    /// `None` for an unknown type.
    pub fn new(
        wire: &WireTransaction,
        decode_state: impl Fn(&TransactionState) -> Option<Value>,
    ) -> Self {
        let output = |(index, output): (u32, &TransactionState)| {
            let value = decode_state(output);
            OutputView {
                reference: StateRef::new(wire.id(), index),
                state_type: output.state_type.clone(),
                contract: output.contract.clone(),
                data: value.is_none().then(|| output.data.clone()),
                value,
                participants: output.participants.clone(),
                notary: output.notary.clone(),
            }
        };
        let command = |command: &crate::Command| CommandView {
            kind: command.kind.clone(),
            data: command.data.clone(),
            signers: command.signers.clone(),
        };
        Self {
            id: wire.id(),
            inputs: wire.inputs().to_vec(),
            references: wire.references().to_vec(),
            outputs: (0..).zip(wire.outputs()).map(output).collect(),
            commands: wire.commands().iter().map(command).collect(),
            attachments: wire.attachments().to_vec(),
            notary: wire.notary().cloned(),
            time_window: wire.time_window(),
            parameters: wire.parameters().copied(),
            key_successions: NonZeroU32::new(wire.key_successions()),
            required_signers: wire.required_signers().into_iter().collect(),
            signed_by: None,
        }
    }

    /// Builds the view of a signed transaction, including the keys that have signed it.
    pub fn from_signed(
        signed: &SignedTransaction,
        decode_state: impl Fn(&TransactionState) -> Option<Value>,
    ) -> Self {
        let signed_by = signed.signatures().iter().map(|signature| signature.by.clone()).collect();
        Self { signed_by: Some(signed_by), ..Self::new(signed.wire(), decode_state) }
    }
}

impl WireTransaction {
    /// Returns a human-readable view with the states as raw bytes. Use [`TransactionView::new`] to
    /// show their decoded values.
    pub fn view(&self) -> TransactionView {
        TransactionView::new(self, |_| None)
    }
}
