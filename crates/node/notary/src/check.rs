//! Stateless validation of notarisation requests, which needs neither the database nor the clock.

use quorate_identity::Party;
use quorate_ledger::{
    NotarisationMessage, NotarisationPayload, NotaryError, TimeWindow, Timestamp, TxId,
};
use quorate_storage::NotaryEntry;

/// A notarisation request that is well formed, complete and signed by the requester.
#[derive(Debug, Clone)]
pub(crate) struct ValidatedRequest {
    entry: NotaryEntry,
    pub(crate) window: Option<TimeWindow>,
}

impl ValidatedRequest {
    pub(crate) fn tx(&self) -> TxId {
        self.entry.tx
    }

    /// Returns the number of input and reference states in the request.
    pub(crate) fn state_count(&self) -> usize {
        self.entry.inputs.len() + self.entry.references.len()
    }

    /// Returns the request in the form that the store commits, checking its time window at `now`.
    pub(crate) fn entry_at(&self, now: Timestamp) -> NotaryEntry {
        NotaryEntry {
            within_time_window: self.window.is_none_or(|window| window.contains(now)),
            ..self.entry.clone()
        }
    }
}

/// Returns the error with which a validating notary rejects a request that it cannot verify.
pub(crate) fn full_transaction_required() -> NotaryError {
    NotaryError::TransactionInvalid(
        "this notary is validating and needs the whole transaction, not a tear-off; check \
         that the network parameters list it as validating"
            .to_owned(),
    )
}

/// Validates a request that is addressed to `notary`. For a validating notary, the caller must
/// already have verified the transaction.
pub(crate) fn validate_request(
    notary: &Party,
    validating: bool,
    requester: &Party,
    message: &NotarisationMessage,
) -> Result<ValidatedRequest, NotaryError> {
    let payload = &message.payload;
    if validating && matches!(payload, NotarisationPayload::Filtered(_)) {
        return Err(full_transaction_required());
    }
    payload.check_complete().map_err(|error| NotaryError::TransactionInvalid(error.to_string()))?;
    if payload.notary() != Some(notary) {
        return Err(NotaryError::WrongNotary {
            wanted: payload.notary().cloned(),
            asked: notary.clone(),
        });
    }
    let signature = &message.request_signature;
    if signature.by != requester.owning_key {
        let reason = format!("the signing key does not belong to {}", requester.name);
        return Err(NotaryError::RequestSignatureInvalid(reason));
    }
    let request = payload.request();
    request
        .verify(signature)
        .map_err(|error| NotaryError::RequestSignatureInvalid(error.to_string()))?;
    let window = payload.time_window();
    if request.inputs().is_empty() && request.references().is_empty() && window.is_none() {
        // The transaction needs no notarisation, and the signature could be misused as the consent
        // of a party with the same key.
        let reason =
            "the transaction has no inputs, references or time window, and needs no notary";
        return Err(NotaryError::TransactionInvalid(reason.to_owned()));
    }
    Ok(ValidatedRequest {
        window,
        entry: NotaryEntry {
            tx: request.tx(),
            inputs: request.inputs().iter().copied().collect(),
            references: request.references().iter().copied().collect(),
            requester: requester.name.clone(),
            request_signature: signature.signature.as_bytes().to_vec(),
            within_time_window: false,
        },
    })
}
