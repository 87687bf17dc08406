//! What a notary signs besides transactions: refusals, and the status of states and transactions.
//!
//! A node deletes a transaction or marks states as consumed on the strength of these statements. It
//! therefore treats one as final only if the notary signed it for that request. TLS alone would let
//! a compromised firewall forge them.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{PublicKey, SecureHash, Signature, SigningError, SigningKey, X500Name};
use serde::{Deserialize, Serialize};

use super::NotaryError;
use crate::{
    canonical,
    reference::{HashedTxId, StateRef, TxId},
    signature::{SignaturePurpose, TransactionSignature, sign_batches},
};

/// Identifies one party's notarisation request.
///
/// The transaction ID alone would not do. Another party that knows the ID could send a faulty
/// request for it, and pass on the refusal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize)]
pub struct RequestDigest(SecureHash);

impl RequestDigest {
    /// Hashes the requester's name and its encoded
    /// [`NotarisationMessage`](crate::NotarisationMessage), which contains the transaction ID.
    pub fn new(requester: &X500Name, message: &[u8]) -> Self {
        let content = (requester, SecureHash::sha256(message));
        Self(SecureHash::sha256(&canonical::encode(&content)))
    }
}

/// A notary's refusal of one request, with the notary's signature over the request and the error.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SignedRefusal {
    /// The reason for the refusal.
    pub error: NotaryError,
    signature: TransactionSignature,
}

impl SignedRefusal {
    /// Signs refusals with one signature over their Merkle root, and returns them in the same
    /// order. Blocks until an HSM responds.
    ///
    /// # Errors
    /// Returns an error if the HSM fails to sign.
    pub fn sign_batch(
        key: &SigningKey,
        mut refusals: Vec<(RequestDigest, NotaryError)>,
    ) -> Result<Vec<Self>, SigningError> {
        let mut leaves = Vec::with_capacity(refusals.len());
        for (request, error) in &mut refusals {
            error.truncate();
            leaves.push(Self::leaf(request, error));
        }
        let purpose = SignaturePurpose::NotaryRefusal;
        let signatures = sign_batches(purpose, key.public(), &leaves, &|bytes| key.sign(bytes))?;
        let signed = refusals.into_iter().zip(signatures);
        Ok(signed.map(|((_, error), signature)| Self { error, signature }).collect())
    }

    /// Returns true if `notary` signed this refusal in response to `request`.
    pub fn is_valid(&self, notary: &PublicKey, request: &RequestDigest) -> bool {
        let leaf = Self::leaf(request, &self.error);
        let purpose = SignaturePurpose::NotaryRefusal;
        self.signature.by == *notary && self.signature.verify_for(purpose, None, &leaf).is_ok()
    }

    fn leaf(request: &RequestDigest, error: &NotaryError) -> TxId {
        TxId::new(SecureHash::sha256(&canonical::encode(&(request, error))))
    }
}

/// Asks a notary which states are spent and which transactions it has committed. Unlike a
/// notarisation request, it never spends a state.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct NotaryStatusRequest {
    /// A random value, so that an earlier response cannot be replayed.
    pub nonce: [u8; 16],
    /// The states to look up.
    pub states: Vec<StateRef>,
    /// The transactions to look up. Only a party that knows an ID can obtain its signature.
    pub transactions: Vec<TxId>,
}

/// What a notary has recorded about the states and transactions of a [`NotaryStatusRequest`].
#[derive(Clone, Default, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct NotaryStatus {
    /// The states that are spent, each with the hashed ID of its consuming transaction.
    pub spent: BTreeMap<StateRef, HashedTxId>,
    /// The notary's signatures of the transactions that it had already committed.
    pub signatures: BTreeMap<TxId, TransactionSignature>,
}

impl NotaryStatus {
    /// Returns true if transaction `tx` can never be notarised, because another transaction or a
    /// cancellation has spent one of the states that it
    /// [requires](crate::WireTransaction::required_unspent).
    ///
    /// The notary must have looked up `tx` after `required`. A committed transaction stays
    /// committed when its reference states or its marker are spent later.
    pub fn rules_out(&self, tx: TxId, required: &[StateRef]) -> bool {
        let mut consumers = required.iter().filter_map(|state| self.spent.get(state));
        !self.signatures.contains_key(&tx) && consumers.any(|by| *by != HashedTxId::of(&tx))
    }
}

/// A [`NotaryStatus`] with the notary's signature over it and over the request.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SignedNotaryStatus {
    status: NotaryStatus,
    signature: Signature,
}

impl SignedNotaryStatus {
    /// Signs `status` as the response to `request`. Blocks until an HSM responds.
    ///
    /// # Errors
    /// Returns an error if the HSM fails to sign.
    pub fn sign(
        key: &SigningKey,
        request: &NotaryStatusRequest,
        status: NotaryStatus,
    ) -> Result<Self, SigningError> {
        let signature = key.sign(&Self::signed_bytes(request, &status))?;
        Ok(Self { status, signature })
    }

    /// Returns the status if `notary` signed it in response to `request`, and signed each of its
    /// transactions.
    pub fn verify(self, notary: &PublicKey, request: &NotaryStatusRequest) -> Option<NotaryStatus> {
        let signed = Self::signed_bytes(request, &self.status);
        notary.verify(&signed, &self.signature).ok()?;
        let mut signatures = self.status.signatures.iter();
        signatures
            .all(|(tx, signature)| signature.by == *notary && signature.verify(tx).is_ok())
            .then_some(self.status)
    }

    /// The content is hashed, because HSMs limit the size of the messages that they sign.
    fn signed_bytes(request: &NotaryStatusRequest, status: &NotaryStatus) -> Vec<u8> {
        let content = SecureHash::sha256(&canonical::encode(&(request, status)));
        SignaturePurpose::NotaryStatus.message(content.as_bytes())
    }
}
