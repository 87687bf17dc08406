//! Converts the notary's commit results into signed responses.

use std::collections::BTreeMap;

use quorate_flow::{Envelope, Owner, SessionMessage};
use quorate_identity::{Party, SigningError, SigningKey};
use quorate_ledger::{
    NotarisationResponse, NotaryError, TimeWindow, Timestamp, TransactionSignature, TxId,
    try_sign_batch,
};
use quorate_storage::NotaryResult;

use crate::metrics::NotaryMetrics;
use crate::queue::ReturnAddress;

/// The identity and signing key of the notary service.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The party that transactions specify as their notary.
    pub party: Party,
    /// The key with which the notary signs transactions.
    pub key: SigningKey,
    /// The node instance and its lease generation (fencing token), which each response carries.
    pub owner: Owner,
}

/// Whether a notarisation request was included in the batch to commit or rejected beforehand.
pub(crate) enum RequestStatus {
    /// The notarisation request is in the batch to commit. Holds its index in that batch.
    InBatch(usize),
    /// The notarisation request was rejected with this error, without being committed.
    Rejected(NotaryError),
}

/// Builds the notary's responses to a batch of requests. It is prepared before the database commit
/// and invoked during it.
pub(crate) struct BatchResponder {
    pub(crate) identity: Identity,
    /// The transaction ID and time window of each notarisation request in the batch.
    pub(crate) entries: Vec<(TxId, Option<TimeWindow>)>,
    /// For each notarisation request from a peer: where to respond, and whether it is in the batch.
    pub(crate) sessions: Vec<(ReturnAddress, RequestStatus)>,
    /// The time against which the notary checks the time windows of the batch's transactions.
    pub(crate) now: Timestamp,
    pub(crate) metrics: NotaryMetrics,
}

/// The notary's signature for each committed transaction of a batch.
pub(crate) type BatchSignatures = BTreeMap<TxId, TransactionSignature>;

impl BatchResponder {
    /// Signs the Merkle root of all committed transactions once, and returns a signature with an
    /// inclusion proof for each.
    ///
    /// # Errors
    /// Returns an error if the HSM that holds the notary's key fails to sign.
    pub(crate) fn signatures(
        &self,
        results: &[NotaryResult],
    ) -> Result<BatchSignatures, SigningError> {
        let mut committed: Vec<TxId> = self
            .entries
            .iter()
            .zip(results)
            .filter(|(_, result)| matches!(result, NotaryResult::Committed))
            .map(|((tx, _), _)| *tx)
            .collect();
        if committed.is_empty() {
            return Ok(BatchSignatures::new());
        }
        committed.sort_unstable();
        committed.dedup();
        let timer = self.metrics.sign.start_timer();
        let signatures = try_sign_batch(&self.identity.key, &committed)?;
        timer.observe_duration();
        Ok(committed.into_iter().zip(signatures).collect())
    }

    pub(crate) fn response(
        &self,
        status: &RequestStatus,
        results: &[NotaryResult],
        batch_signatures: &BatchSignatures,
    ) -> NotarisationResponse {
        let index = match status {
            RequestStatus::Rejected(error) => return NotarisationResponse::Refused(error.clone()),
            RequestStatus::InBatch(index) => *index,
        };
        let undecided =
            || NotaryError::General("no result was recorded for the request; retry it".to_owned());
        let (Some((tx, window)), Some(result)) = (self.entries.get(index), results.get(index))
        else {
            return NotarisationResponse::Refused(undecided());
        };
        let error = match (result, window) {
            (NotaryResult::Committed, _) => match batch_signatures.get(tx) {
                Some(signature) => return NotarisationResponse::Signed(vec![signature.clone()]),
                None => undecided(),
            },
            (NotaryResult::Conflict(consumed), _) => NotaryError::Conflict {
                tx: *tx,
                consumed: consumed.clone(),
            },
            (NotaryResult::OutsideTimeWindow, Some(window)) => NotaryError::TimeWindowInvalid {
                window: *window,
                now: self.now,
            },
            (NotaryResult::OutsideTimeWindow, None) => undecided(),
        };
        NotarisationResponse::Refused(error)
    }

    /// Signs the batch's notarised transactions and builds the response for each peer's session.
    ///
    /// # Errors
    /// Returns an error if [`BatchResponder::signatures`] fails.
    pub(crate) fn envelopes(
        &self,
        results: &[NotaryResult],
    ) -> Result<Vec<Envelope>, SigningError> {
        let batch_signatures = self.signatures(results)?;
        let envelopes = self.sessions.iter().map(|(address, status)| {
            let body = SessionMessage::Data {
                payload: self.response(status, results, &batch_signatures).encode(),
                last: true,
            };
            let (from, to) = (address.recipient.clone(), address.peer.clone());
            let owner = self.identity.owner.clone();
            Envelope::new(from, to, (address.session, false), 0, owner, body)
        });
        Ok(envelopes.collect())
    }
}
