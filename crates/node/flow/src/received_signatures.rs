//! Finds the notary signatures that flows have received, without running those flows.

use std::collections::BTreeMap;

use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::{NotarisationResponse, TransactionSignature, TxId};

use crate::commit::{Checkpoint, RecoveryToken};
use crate::header::FlowHeader;
use crate::ids::SessionId;
use crate::journal::{Reply, decode_journal};
use crate::message::{Envelope, SessionMessage};

/// The maximum size of a payload that is decoded. A notary's signature is far smaller.
const MAX_PAYLOAD_BYTES: usize = 16 * 1024;

/// A notary's valid signature that a flow has received.
pub struct ReceivedSignature {
    /// The transaction that it signs.
    pub tx: TxId,
    /// The signature itself.
    pub signature: TransactionSignature,
    /// The token that a commit of the signature requires, if the flow has not read it yet.
    pub token: Option<RecoveryToken>,
}

/// Matches the signatures in waiting messages and in journals with the transactions in doubt.
pub struct ReceivedSignatures {
    notaries: Vec<PublicKey>,
    /// The first unverified signature in each session. A flow fails if that one is forged, so later
    /// ones do not count. This bounds the work that a hostile peer can cause.
    waiting: BTreeMap<(X500Name, SessionId), TransactionSignature>,
}

impl ReceivedSignatures {
    /// Creates a search for signatures by the keys of `notaries`.
    pub fn new(notaries: Vec<PublicKey>) -> Self {
        Self { notaries, waiting: BTreeMap::new() }
    }

    /// Notes a message that waits in the inbox. Pass each peer's messages in order.
    pub fn add_message(&mut self, envelope: Envelope) {
        if let SessionMessage::Data { payload, .. } = &envelope.body
            && let Some(signature) = self.decode(payload)
        {
            self.waiting.entry((envelope.sender, envelope.session)).or_insert(signature);
        }
    }

    /// Returns the valid signatures that a flow has received for its transactions in doubt. The
    /// result is empty if the checkpoint's header is unreadable, because such a flow cannot run.
    pub fn of_flow(&self, flow: &Checkpoint) -> Vec<ReceivedSignature> {
        let Ok(header) = FlowHeader::decode(&flow.header) else {
            return Vec::new();
        };
        let in_doubt = header.commitments().in_doubt;
        if in_doubt.is_empty() {
            return Vec::new();
        }
        let mut signatures = Vec::new();
        for (id, session) in header.sessions {
            let waiting = self.waiting.get(&(session.peer, id)).cloned();
            signatures.extend(waiting.map(|signature| (signature, session.recovery_token)));
        }
        for entry in decode_journal(&flow.entries).unwrap_or_default() {
            if let Reply::Payload(payload) = entry.reply {
                signatures.extend(self.decode(&payload).map(|signature| (signature, None)));
            }
        }
        let with_transaction = |(signature, token): (TransactionSignature, _)| {
            let id = in_doubt.iter().find(|id| signature.verify(id).is_ok())?;
            Some(ReceivedSignature { tx: *id, signature, token })
        };
        signatures.into_iter().filter_map(with_transaction).collect()
    }

    /// Decodes a notary's response, or the signatures that a submitter forwards after it.
    fn decode(&self, payload: &[u8]) -> Option<TransactionSignature> {
        if payload.len() > MAX_PAYLOAD_BYTES {
            return None;
        }
        let signatures: Vec<TransactionSignature> = match NotarisationResponse::decode(payload) {
            Ok(NotarisationResponse::Signed(signatures)) => signatures,
            _ => borsh::from_slice(payload).ok()?,
        };
        signatures.into_iter().find(|signature| self.notaries.contains(&signature.by))
    }
}
