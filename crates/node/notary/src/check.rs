//! Stateless validation of notarisation requests, which needs neither the database nor the clock.

use quorate_identity::Party;
use quorate_ledger::network::KeySuccessions;
use quorate_ledger::{
    NotarisationMessage, NotarisationPayload, NotarisationRequest, NotaryError, StateRef,
    TimeWindow, Timestamp, TxId,
};
use quorate_storage::NotaryEntry;

/// A notarisation request that is well formed, complete and signed by the requester.
#[derive(Debug, Clone)]
pub(crate) struct ValidatedRequest {
    entry: NotaryEntry,
    pub(crate) window: Option<TimeWindow>,
    /// For a cancellation, the spend of the transaction's marker. It is decided first, and `entry`
    /// then only looks the transaction up.
    pub(crate) cancellation: Option<NotaryEntry>,
}

impl ValidatedRequest {
    /// Returns the notary's own request that cuts off the transactions with `count` key successions.
    pub(crate) fn cut_off(notary: &Party, count: u32) -> Self {
        let request = NotarisationRequest::for_cut_off(count);
        let entry = NotaryEntry {
            tx: request.tx(),
            inputs: request.inputs().iter().copied().collect(),
            references: Vec::new(),
            requester: notary.name.clone(),
            request_signature: Vec::new(),
            within_time_window: true,
        };
        Self { entry, window: None, cancellation: None }
    }

    pub(crate) fn tx(&self) -> TxId {
        self.entry.tx
    }

    /// Returns the number of input and reference states in the request.
    pub(crate) fn state_count(&self) -> usize {
        let states = self.entry.inputs.iter().chain(&self.entry.references);
        states.filter(|state| !state.is_marker()).count()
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
    successions: &KeySuccessions,
) -> Result<ValidatedRequest, NotaryError> {
    let payload = &message.payload;
    if validating && matches!(payload, NotarisationPayload::Filtered(_)) {
        return Err(full_transaction_required());
    }
    let request = message.validate(notary, requester, successions)?;
    let tx = payload.id();
    let mut entry = NotaryEntry {
        tx: request.tx(),
        inputs: request.inputs().iter().copied().collect(),
        references: request.references().iter().copied().collect(),
        requester: requester.name.clone(),
        request_signature: message.request_signature.signature.as_bytes().to_vec(),
        within_time_window: true,
    };
    let mut cancellation = None;
    if matches!(payload, NotarisationPayload::Cancellation { .. }) {
        cancellation = Some(entry.clone());
        entry.tx = tx;
        entry.inputs.clear();
    }
    entry.references.push(StateRef::cancellation_marker(tx));
    entry.references.extend(payload.key_successions().map(StateRef::cut_off_marker));
    Ok(ValidatedRequest { entry, window: payload.time_window(), cancellation })
}
