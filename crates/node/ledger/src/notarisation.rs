//! The requests and responses of the notarisation protocol.
//!
//! The requester sends a [`NotarisationMessage`]. It contains a tear-off for a non-validating
//! notary, or the whole transaction for a validating notary, plus a signature with
//! which the notary can later prove who made the request. The response is either a signature or an
//! error that indicates whether a retry can succeed.

mod statement;

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{
    KeyPair, Party, PublicKey, SecureHash, Signature, SignatureError, SigningError, SigningKey,
};
use serde::{Deserialize, Serialize};

pub use self::statement::{
    NotaryStatus, NotaryStatusRequest, RequestDigest, SignedNotaryStatus, SignedRefusal,
};
pub use crate::notary_error::{ConsumingTx, NotaryError};
use crate::{
    canonical::{self, DecodeError, serde_as_base64},
    component::{Component, ComponentGroup},
    limits::{
        MAX_INPUTS, MAX_REASON_BYTES, MAX_REFERENCES, MAX_SIGNATURES, MAX_VALUE_BYTES,
        PLATFORM_VERSION,
    },
    network::KeySuccessions,
    reference::{StateRef, TxId},
    signature::{SignaturePurpose, TransactionSignature},
    signed_transaction::SignedTransaction,
    tear_off::{FilteredTransaction, TearOffError},
    time::TimeWindow,
    transaction::WireTransaction,
};

/// The statement that a party signs to request notarisation. It asks the notary to mark the inputs
/// as consumed by a transaction, provided that no other transaction has consumed the inputs or
/// reference states.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct NotarisationRequest {
    inputs: BTreeSet<StateRef>,
    references: BTreeSet<StateRef>,
    tx: TxId,
}

/// A requester's signature over a [`NotarisationRequest`].
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RequestSignature {
    /// The legal identity key of the requester.
    pub by: PublicKey,
    /// The requester's platform version, which the signature also covers.
    pub platform_version: u32,
    /// The signature over the request and the platform version.
    pub signature: Signature,
}

impl NotarisationRequest {
    /// Creates a request for transaction `tx` with the given input and reference states.
    pub fn new(
        inputs: impl IntoIterator<Item = StateRef>,
        references: impl IntoIterator<Item = StateRef>,
        tx: TxId,
    ) -> Self {
        Self {
            inputs: inputs.into_iter().collect(),
            references: references.into_iter().collect(),
            tx,
        }
    }

    /// Creates the notarisation request for a transaction.
    pub fn for_transaction(wire: &WireTransaction) -> Self {
        let inputs = wire.inputs().iter();
        let references = wire.references().iter();
        Self::new(inputs.copied(), references.copied(), wire.id())
    }

    /// Creates the request that cancels transaction `tx` by spending its
    /// [marker](StateRef::cancellation_marker).
    pub fn for_cancellation(tx: TxId) -> Self {
        // The preimage is shorter than a Merkle node, so no transaction has this ID.
        let spender = SecureHash::sha256_parts(&[b"quorate cancellation", tx.as_bytes()]);
        Self::new([StateRef::cancellation_marker(tx)], [], TxId::new(spender))
    }

    /// Creates the notary's own request that refuses all later transactions with `count` key
    /// successions, by spending their [marker](StateRef::cut_off_marker).
    pub fn for_cut_off(count: u32) -> Self {
        // The preimage is shorter than a Merkle node, so no transaction has this ID.
        let spender = SecureHash::sha256_parts(&[b"quorate cut-off", &count.to_be_bytes()]);
        Self::new([StateRef::cut_off_marker(count)], [], TxId::new(spender))
    }

    /// Returns the input states to mark as consumed, in ascending order.
    pub fn inputs(&self) -> &BTreeSet<StateRef> {
        &self.inputs
    }

    /// Returns the reference states, which must be unconsumed, in ascending order.
    pub fn references(&self) -> &BTreeSet<StateRef> {
        &self.references
    }

    /// Returns the ID of the transaction to notarise.
    pub fn tx(&self) -> TxId {
        self.tx
    }

    /// Returns the versioned canonical encoding of the request.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes a request from its canonical encoding.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "notarisation request";
        let request: Self = canonical::decode_v1(WHAT, bytes, MAX_VALUE_BYTES)?;
        if request.inputs.len() > MAX_INPUTS || request.references.len() > MAX_REFERENCES {
            let reason =
                "the number of input or reference states exceeds the limit for a transaction";
            return Err(DecodeError::invalid(WHAT, reason));
        }
        Ok(request)
    }

    /// Signs the request with the requester's legal identity key.
    pub fn sign(&self, key: &KeyPair) -> RequestSignature {
        let signature = key.sign(&self.signed_bytes(PLATFORM_VERSION));
        RequestSignature { by: key.public().clone(), platform_version: PLATFORM_VERSION, signature }
    }

    /// Like [`sign`](Self::sign), but with a key that may be in an HSM. Blocks until the HSM
    /// responds.
    ///
    /// # Errors
    /// Returns an error if the HSM fails to sign.
    pub fn try_sign(&self, key: &SigningKey) -> Result<RequestSignature, SigningError> {
        Ok(RequestSignature {
            by: key.public().clone(),
            platform_version: PLATFORM_VERSION,
            signature: key.sign(&self.signed_bytes(PLATFORM_VERSION))?,
        })
    }

    /// Verifies a signature over this request. The caller must check that the key belongs to the
    /// requester.
    pub fn verify(&self, signature: &RequestSignature) -> Result<(), SignatureError> {
        let signed = self.signed_bytes(signature.platform_version);
        signature.by.verify(&signed, &signature.signature)
    }

    /// Like [`verify`](Self::verify), under the first `count` key successions.
    fn verify_under(
        &self,
        signature: &RequestSignature,
        successions: &KeySuccessions,
        count: u32,
    ) -> Result<(), SignatureError> {
        let Some(succession) = successions.replacement_of(&signature.by, count) else {
            return self.verify(signature);
        };
        let signed = self.signed_bytes(signature.platform_version);
        succession.signing_key.verify_for_replaced(&signature.by, &signed, &signature.signature)
    }

    fn signed_bytes(&self, platform_version: u32) -> Vec<u8> {
        SignaturePurpose::NotarisationRequest
            .message(&canonical::encode(&(platform_version, self.encode())))
    }
}

/// The transaction data that is disclosed to the notary.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub enum NotarisationPayload {
    /// A tear-off with only the components that a non-validating notary needs.
    Filtered(FilteredTransaction),
    /// The whole transaction, for a validating notary.
    Full {
        /// The transaction, with all required signatures except the notary's.
        tx: SignedTransaction,
        /// The salts of the transactions that produced the reference states, in the order of their
        /// IDs. The requester need not send a stored transaction whose salt it knows.
        reference_salts: Vec<[u8; 32]>,
    },
    /// Asks either kind of notary never to commit a transaction. The response is
    /// [`NotaryError::Cancelled`], or the signature if the transaction is already committed.
    Cancellation {
        /// The ID of the transaction. Knowing it is the authority to cancel.
        tx: TxId,
        /// The notary of the transaction.
        notary: Party,
    },
}

impl NotarisationPayload {
    /// Builds the tear-off for a non-validating notary, which reveals the inputs, reference states,
    /// time window, notary, network parameters hash, submitter and number of key successions.
    ///
    /// # Errors
    /// Returns an error if the transaction has none of these components, in which case it needs no
    /// notary.
    pub fn filtered(wire: &WireTransaction) -> Result<Self, TearOffError> {
        let keep = |component: &Component| VISIBLE_TO_NOTARY.contains(&component.group());
        FilteredTransaction::build(wire, keep).map(Self::Filtered)
    }

    /// Builds the statement that the requester signs: the transaction ID, inputs and references.
    pub fn request(&self) -> NotarisationRequest {
        match self {
            Self::Filtered(filtered) => {
                NotarisationRequest::new(filtered.inputs(), filtered.references(), filtered.id())
            }
            Self::Full { tx, .. } => NotarisationRequest::for_transaction(tx.wire()),
            Self::Cancellation { tx, .. } => NotarisationRequest::for_cancellation(*tx),
        }
    }

    /// Returns the ID of the transaction to notarise.
    pub fn id(&self) -> TxId {
        match self {
            Self::Filtered(filtered) => filtered.id(),
            Self::Full { tx, .. } => tx.id(),
            Self::Cancellation { tx, .. } => *tx,
        }
    }

    /// Returns the notary that the transaction specifies.
    pub fn notary(&self) -> Option<&Party> {
        match self {
            Self::Filtered(filtered) => filtered.notary(),
            Self::Full { tx, .. } => tx.wire().notary(),
            Self::Cancellation { notary, .. } => Some(notary),
        }
    }

    /// Returns the time window of the transaction.
    pub fn time_window(&self) -> Option<TimeWindow> {
        match self {
            Self::Filtered(filtered) => filtered.time_window(),
            Self::Full { tx, .. } => tx.wire().time_window(),
            Self::Cancellation { .. } => None,
        }
    }

    /// Returns the number of key successions that the transaction states. A cancellation states none.
    pub fn key_successions(&self) -> Option<u32> {
        match self {
            Self::Filtered(filtered) => Some(filtered.key_successions()),
            Self::Full { tx, .. } => Some(tx.wire().key_successions()),
            Self::Cancellation { .. } => None,
        }
    }

    fn submitter(&self) -> Option<&PublicKey> {
        match self {
            Self::Filtered(filtered) => filtered.submitter(),
            Self::Full { tx, .. } => tx.wire().submitter(),
            Self::Cancellation { .. } => None,
        }
    }

    /// Checks that a tear-off is valid and hides none of the components that the notary must see. A
    /// full transaction always passes.
    pub fn check_complete(&self) -> Result<(), TearOffError> {
        match self {
            Self::Filtered(filtered) => {
                filtered.verify()?;
                VISIBLE_TO_NOTARY.iter().try_for_each(|&group| filtered.check_all_visible(group))
            }
            Self::Full { .. } | Self::Cancellation { .. } => Ok(()),
        }
    }
}

/// The component groups that must be fully visible to a non-validating notary.
const VISIBLE_TO_NOTARY: [ComponentGroup; 7] = [
    ComponentGroup::Inputs,
    ComponentGroup::Notary,
    ComponentGroup::TimeWindow,
    ComponentGroup::References,
    ComponentGroup::Parameters,
    ComponentGroup::Submitter,
    ComponentGroup::KeySuccessions,
];

/// The message that a requester sends to a notary: the transaction data and a signature over the
/// request.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct NotarisationMessage {
    /// The transaction or tear-off that is disclosed to the notary.
    pub payload: NotarisationPayload,
    /// The requester's signature over the transaction ID, inputs and reference states in `payload`.
    pub request_signature: RequestSignature,
}

impl NotarisationMessage {
    /// Creates a notarisation request from `payload`, signed by `requester`.
    pub fn new(payload: NotarisationPayload, requester: &KeyPair) -> Self {
        let request_signature = payload.request().sign(requester);
        Self { payload, request_signature }
    }

    /// Checks everything that `notary` can check without its database, its clock or contracts, and
    /// returns the statement that `requester` has signed.
    ///
    /// # Errors
    /// Returns the notary's refusal.
    pub fn validate(
        &self,
        notary: &Party,
        requester: &Party,
        successions: &KeySuccessions,
    ) -> Result<NotarisationRequest, NotaryError> {
        let payload = &self.payload;
        payload
            .check_complete()
            .map_err(|error| NotaryError::TransactionInvalid(error.to_string()))?;
        if payload.notary() != Some(notary) {
            return Err(NotaryError::WrongNotary {
                wanted: payload.notary().cloned(),
                asked: notary.clone(),
            });
        }
        let signature = &self.request_signature;
        if signature.by != requester.owning_key {
            let reason = format!("the signing key does not belong to {}", requester.name);
            return Err(NotaryError::RequestSignatureInvalid(reason));
        }
        if payload.submitter().is_some_and(|submitter| *submitter != signature.by) {
            let reason = format!("{} is not the submitter of the transaction", requester.name);
            return Err(NotaryError::RequestSignatureInvalid(reason));
        }
        let request = payload.request();
        let known = successions.count();
        let stated = payload.key_successions().unwrap_or(known);
        // A request from before a key succession still gets its earlier signature, or the cut-off.
        let verified = match request.verify_under(signature, successions, known) {
            Err(_) if stated < known => request.verify_under(signature, successions, stated),
            verified => verified,
        };
        verified.map_err(|error| match stated > known {
            true => NotaryError::General(format!(
                "it knows only {known} of the transaction's {stated} key successions; retry it"
            )),
            false => NotaryError::RequestSignatureInvalid(error.to_string()),
        })?;
        if matches!(payload, NotarisationPayload::Cancellation { .. }) {
            return Ok(request);
        }
        if request.inputs.iter().chain(&request.references).any(StateRef::is_marker) {
            let reason = "the transaction uses a state that no transaction can produce";
            return Err(NotaryError::TransactionInvalid(reason.to_owned()));
        }
        let has_states = !request.inputs.is_empty() || !request.references.is_empty();
        if !has_states && payload.time_window().is_none() && payload.submitter().is_none() {
            // The signature could be misused as the consent of a party with the same key.
            let reason = "the transaction has no inputs, references, time window or submitter, \
                          and needs no notary";
            return Err(NotaryError::TransactionInvalid(reason.to_owned()));
        }
        Ok(request)
    }

    /// Returns the versioned canonical encoding of the message.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(self)
    }

    /// Decodes a notarisation message. The Merkle proofs of a tear-off are verified, but signatures
    /// are not.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "notarisation message";
        let message: Self = canonical::decode_v1(WHAT, bytes, MAX_VALUE_BYTES)?;
        if let NotarisationPayload::Full { reference_salts, .. } = &message.payload
            && reference_salts.len() > MAX_REFERENCES
        {
            let count = reference_salts.len();
            let reason = format!("{count} salts exceed the limit of {MAX_REFERENCES}");
            return Err(DecodeError::invalid(WHAT, reason));
        }
        Ok(message)
    }
}

serde_as_base64!(NotarisationMessage);

/// A notary's response to a notarisation request.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NotarisationResponse {
    /// The notary signed the transaction.
    Signed(Vec<TransactionSignature>),
    /// The notary cannot process the request now. This response is not signed, so it never proves
    /// that the transaction cannot be notarised.
    Refused(NotaryError),
    /// The notary refused the request and signed the refusal.
    SignedRefusal(SignedRefusal),
}

impl NotarisationResponse {
    /// Returns the versioned canonical encoding of the response. An error text longer than
    /// [`MAX_REASON_BYTES`] is truncated.
    pub fn encode(&self) -> Vec<u8> {
        let mut response = self.clone();
        if let Self::Refused(error) = &mut response {
            error.truncate();
        }
        canonical::encode_v1(response)
    }

    /// Returns the error of a refusal, without verifying its signature.
    pub fn error(&self) -> Option<&NotaryError> {
        match self {
            Self::Signed(_) => None,
            Self::Refused(error) => Some(error),
            Self::SignedRefusal(refusal) => Some(&refusal.error),
        }
    }

    /// Decodes a notarisation response without verifying its signatures.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "notarisation response";
        let response: Self = canonical::decode_v1(WHAT, bytes, MAX_VALUE_BYTES)?;
        let reason = match (&response, response.error()) {
            (Self::Signed(signatures), _) if signatures.len() > MAX_SIGNATURES => {
                "too many signatures"
            }
            (_, Some(NotaryError::Conflict { consumed, .. }))
                if consumed.len() > MAX_INPUTS + MAX_REFERENCES =>
            {
                "the number of conflicts exceeds the number of states that a transaction can \
                 have"
            }
            (
                _,
                Some(
                    NotaryError::TransactionInvalid(text)
                    | NotaryError::RequestSignatureInvalid(text)
                    | NotaryError::General(text),
                ),
            ) if text.len() > MAX_REASON_BYTES => "the error text is too long",
            _ => return Ok(response),
        };
        Err(DecodeError::invalid(WHAT, reason))
    }
}
