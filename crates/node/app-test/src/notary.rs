//! A non-validating notary.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::standard::NOTARISE;
use quorate_flow::{Envelope, SessionMessage};
use quorate_identity::Party;
use quorate_ledger::network::KeySuccessions;
use quorate_ledger::{
    ConsumingTx, NotarisationMessage, NotarisationPayload, NotarisationResponse, NotaryError,
    RequestDigest, SignedRefusal, StateRef, Timestamp, TxId, sign_transaction,
};

use crate::parties::{key, party};

pub(crate) struct Notary {
    pub(crate) identity: Party,
    spent: BTreeMap<StateRef, TxId>,
    signed: BTreeSet<TxId>,
    cancelled: BTreeSet<TxId>,
}

impl Notary {
    pub(crate) fn new(organisation: &str) -> Self {
        Self {
            identity: party(organisation),
            spent: BTreeMap::new(),
            signed: BTreeSet::new(),
            cancelled: BTreeSet::new(),
        }
    }

    pub(crate) fn spent(&self) -> impl Iterator<Item = StateRef> {
        self.spent.keys().copied()
    }

    /// Answers the first message of a session, and ignores the others.
    pub(crate) fn respond(
        &mut self,
        request: Envelope,
        now: Timestamp,
        successions: &KeySuccessions,
    ) -> Option<Envelope> {
        let SessionMessage::Initiate { flow, first, .. } = &request.body else {
            return None;
        };
        let bytes = first.as_deref().unwrap_or_default();
        let body = match NotarisationMessage::decode(bytes) {
            Ok(message) if flow == NOTARISE => {
                let key = key(self.identity.name.organisation());
                let requester = party(request.sender.organisation());
                let response = match self.commit(&requester, &message, now, successions) {
                    Ok(tx) => NotarisationResponse::Signed(vec![sign_transaction(&key, &tx)]),
                    Err(error) => {
                        let refusals = vec![(RequestDigest::new(&request.sender, bytes), error)];
                        let mut signed = SignedRefusal::sign_batch(&key.into(), refusals)
                            .expect("a key in memory can always sign");
                        NotarisationResponse::SignedRefusal(signed.remove(0))
                    }
                };
                let payload = response.encode();
                let last = true;
                SessionMessage::Data { payload, last }
            }
            _ => SessionMessage::error("a mock notary accepts only notarisation requests"),
        };
        let from = request.recipient;
        let to = request.sender;
        let session = (request.session, false);
        Some(Envelope::new(from, to, session, 0, request.owner, body))
    }

    fn commit(
        &mut self,
        requester: &Party,
        message: &NotarisationMessage,
        now: Timestamp,
        successions: &KeySuccessions,
    ) -> Result<TxId, NotaryError> {
        let payload = &message.payload;
        let tx = payload.id();
        let request = message.validate(&self.identity, requester, successions)?;
        if self.signed.contains(&tx) {
            return Ok(tx);
        }
        if matches!(payload, NotarisationPayload::Cancellation { .. }) {
            self.cancelled.insert(tx);
        }
        let conflict = |state: &StateRef| {
            let as_reference = request.references().contains(state);
            let by = ConsumingTx::new(*self.spent.get(state)?, as_reference);
            Some((*state, by))
        };
        let states = request.inputs().iter().chain(request.references());
        let consumed = BTreeMap::from_iter(states.filter_map(conflict));
        if !consumed.is_empty() {
            return Err(NotaryError::Conflict { tx, consumed });
        }
        if self.cancelled.contains(&tx) {
            return Err(NotaryError::Cancelled);
        }
        if payload.key_successions().is_some_and(|stated| stated < successions.count()) {
            return Err(NotaryError::CutOff);
        }
        if let Some(window) = payload.time_window().filter(|it| !it.contains(now)) {
            return Err(NotaryError::TimeWindowInvalid { window, now });
        }
        let inputs = request.inputs().iter();
        self.spent.extend(inputs.map(|input| (*input, tx)));
        self.signed.insert(tx);
        Ok(tx)
    }
}
