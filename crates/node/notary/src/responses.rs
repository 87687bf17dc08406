//! Converts the notary's commit results into signed responses.

use std::collections::BTreeMap;

use quorate_flow::{Envelope, Owner, SessionMessage};
use quorate_identity::{Party, SigningError, SigningKey};
use quorate_ledger::{
    NotarisationResponse, NotaryError, RequestDigest, SignedRefusal, TimeWindow, Timestamp,
    TransactionSignature, TxId, try_sign_batch,
};
use quorate_storage::NotaryResult;

use crate::metrics::NotaryMetrics;
use crate::queue::ReturnAddress;

/// How long a client waits before it repeats a request that the provider could not decide.
const UNDECIDED_RETRY_MILLIS: u64 = 250;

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
    /// A validating notary found the transaction invalid. It is in the batch, at this index, only
    /// to find out whether another worker has already committed it.
    Invalid(usize, NotaryError),
}

/// A request in a batch. The digest is `None` if the request was declined without being read.
pub(crate) type Request = (RequestStatus, Option<RequestDigest>);

/// Builds the notary's responses to a batch of requests. It is prepared before the database commit
/// and invoked once the decisions are known.
pub(crate) struct BatchResponder {
    pub(crate) identity: Identity,
    /// The transaction ID and time window of each notarisation request in the batch.
    pub(crate) entries: Vec<(TxId, Option<TimeWindow>)>,
    /// For each notarisation request from a peer: where to respond, and whether it is in the batch.
    pub(crate) sessions: Vec<(ReturnAddress, Request)>,
    /// The time against which the notary checks the time windows of the batch's transactions.
    pub(crate) now: Timestamp,
    pub(crate) metrics: NotaryMetrics,
}

/// The notary's signature for each committed transaction of a batch.
type BatchSignatures = BTreeMap<TxId, TransactionSignature>;

impl BatchResponder {
    /// Signs the Merkle root of all committed transactions once, and returns a signature with an
    /// inclusion proof for each.
    ///
    /// # Errors
    /// Returns an error if the HSM that holds the notary's key fails to sign.
    fn signatures(&self, results: &[NotaryResult]) -> Result<BatchSignatures, SigningError> {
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

    /// Returns the responses to `requests`, in order. One signature covers the committed
    /// transactions, and another covers the refusals that do not merely ask for a retry.
    ///
    /// # Errors
    /// Returns an error if the HSM that holds the notary's key fails to sign.
    pub(crate) fn responses<'a>(
        &self,
        requests: impl Iterator<Item = &'a Request>,
        results: &[NotaryResult],
    ) -> Result<Vec<NotarisationResponse>, SigningError> {
        let batch_signatures = self.signatures(results)?;
        let mut responses = Vec::new();
        let mut positions = Vec::new();
        let mut refusals = Vec::new();
        for (status, digest) in requests {
            let response = self.unsigned_response(status, results, &batch_signatures);
            if let (Some(error), Some(digest)) = (response.error(), digest)
                && !matches!(error, NotaryError::General(_) | NotaryError::Overloaded { .. })
            {
                positions.push(responses.len());
                refusals.push((*digest, error.clone()));
            }
            responses.push(response);
        }
        let refusals = SignedRefusal::sign_batch(&self.identity.key, refusals)?;
        for (position, refusal) in positions.into_iter().zip(refusals) {
            responses[position] = NotarisationResponse::SignedRefusal(refusal);
        }
        Ok(responses)
    }

    /// Returns the response to one request. A refusal is not signed yet.
    fn unsigned_response(
        &self,
        status: &RequestStatus,
        results: &[NotaryResult],
        batch_signatures: &BatchSignatures,
    ) -> NotarisationResponse {
        let index = match status {
            RequestStatus::Rejected(error) => return NotarisationResponse::Refused(error.clone()),
            RequestStatus::Invalid(index, error)
                if !matches!(
                    results.get(*index),
                    Some(NotaryResult::Committed | NotaryResult::Undecided)
                ) =>
            {
                return NotarisationResponse::Refused(error.clone());
            }
            RequestStatus::InBatch(index) | RequestStatus::Invalid(index, _) => *index,
        };
        let undecided =
            || NotaryError::General("no result was recorded for the request; retry it".to_owned());
        let (Some((tx, window)), Some(result)) = (self.entries.get(index), results.get(index))
        else {
            return NotarisationResponse::Refused(undecided());
        };
        let retry = NotaryError::Overloaded { retry_after_millis: UNDECIDED_RETRY_MILLIS };
        let error = match (result, window) {
            (NotaryResult::Committed, _) => match batch_signatures.get(tx) {
                Some(signature) => return NotarisationResponse::Signed(vec![signature.clone()]),
                None => undecided(),
            },
            (NotaryResult::Conflict(consumed), _) => {
                NotaryError::for_spent_states(*tx, consumed.clone())
            }
            // A cluster decides with the log's time, which can be ahead of this worker's. A refusal
            // would then name a time inside the window.
            (NotaryResult::OutsideTimeWindow, Some(window)) if window.contains(self.now) => retry,
            (NotaryResult::OutsideTimeWindow, Some(window)) => {
                NotaryError::TimeWindowInvalid { window: *window, now: self.now }
            }
            // Without a window, the worker is closed, or a cancellation's first entry was not decided.
            (NotaryResult::OutsideTimeWindow, None) | (NotaryResult::Undecided, _) => retry,
        };
        NotarisationResponse::Refused(error)
    }

    /// Signs the batch's notarised transactions and builds the response for each peer's session.
    ///
    /// # Errors
    /// Returns an error if [`BatchResponder::responses`] fails.
    pub(crate) fn envelopes(
        &self,
        results: &[NotaryResult],
    ) -> Result<Vec<Envelope>, SigningError> {
        let requests = self.sessions.iter().map(|(_, request)| request);
        let responses = self.responses(requests, results)?;
        let envelopes = self.sessions.iter().zip(responses).map(|((address, _), response)| {
            let body = SessionMessage::Data { payload: response.encode(), last: true };
            let from = address.recipient.clone();
            let to = address.peer.clone();
            let owner = self.identity.owner.clone();
            Envelope::new(from, to, (address.session, false), 0, owner, body)
        });
        Ok(envelopes.collect())
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::{KeyPair, SignatureScheme, X500Name};
    use quorate_runtime::Metrics;

    use super::*;

    #[test]
    fn cancellation_with_an_undecided_marker_is_retried() {
        let key = KeyPair::generate(SignatureScheme::Ed25519);
        let name = X500Name::new("Notary", "Osaka", "JP").unwrap();
        let party = Party { name, owning_key: key.public().clone() };
        let owner = Owner { instance: String::new(), generation: 1 };
        let tx: TxId = borsh::from_slice(&[1; 32]).unwrap();
        let responder = BatchResponder {
            identity: Identity { party, key: key.into(), owner },
            entries: vec![(tx, None); 2],
            sessions: Vec::new(),
            now: Timestamp::EPOCH,
            metrics: NotaryMetrics::new(&Metrics::new()),
        };
        let requests = [(RequestStatus::InBatch(1), None)];
        let results = [NotaryResult::Undecided, NotaryResult::OutsideTimeWindow];
        let responses = responder.responses(requests.iter(), &results).unwrap();
        assert!(matches!(responses[0].error(), Some(NotaryError::Overloaded { .. })));
    }
}
