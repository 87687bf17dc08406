//! Individual and batch signatures over transaction IDs.
//!
//! A bare hash is never signed. The signed bytes start with a domain separator, so that a signature
//! cannot be reused for another purpose, and include the [`SignatureMetadata`].
//!
//! A batch signature signs the Merkle root of many transaction IDs, and each transaction gets an
//! inclusion proof. The signed bytes say whether the hash is an ID or such a root.

use borsh::{BorshDeserialize, BorshSerialize};
#[cfg(not(target_family = "wasm"))]
use quorate_identity::{KeyPair, SigningError, SigningKey};
use quorate_identity::{PublicKey, SecureHash, Signature, SignatureError, SignatureScheme};
use serde::{Deserialize, Serialize};

use crate::{
    canonical,
    limits::{MAX_BATCH, PLATFORM_VERSION},
    merkle::{self, MerkleProof, ProofError},
    reference::TxId,
};

/// The domain separator of a signature. Each variant has a prefix that starts the signed bytes, and
/// no prefix is a prefix of another.
#[derive(Clone, Copy)]
pub(crate) enum SignaturePurpose {
    Transaction,
    NotarisationRequest,
    NotaryRefusal,
    NotaryStatus,
    NodeInfo,
    NetworkParameters,
    ParametersUpdate,
    NetworkMap,
    ParametersAck,
    KeySuccession,
}

impl SignaturePurpose {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Transaction => "quorate transaction signature 1\n",
            Self::NotarisationRequest => "quorate notarisation request 1\n",
            Self::NotaryRefusal => "quorate notary refusal 1\n",
            Self::NotaryStatus => "quorate notary status 1\n",
            Self::NodeInfo => "quorate node info 1\n",
            Self::NetworkParameters => "quorate network parameters 1\n",
            Self::ParametersUpdate => "quorate parameters update 1\n",
            Self::NetworkMap => "quorate network map 1\n",
            Self::ParametersAck => "quorate parameters acknowledgement 1\n",
            Self::KeySuccession => "quorate key succession 1\n",
        }
    }

    /// Returns the bytes to sign: the domain separator followed by `content`.
    pub(crate) fn message(self, content: &[u8]) -> Vec<u8> {
        [self.prefix().as_bytes(), content].concat()
    }
}

/// The hash that a signature covers.
///
/// A transaction ID is a Merkle root too, and the builder of a tear-off chooses its hidden leaves. If
/// both kinds were signed alike, a signed tear-off would be a batch signature of any transaction.
#[derive(Clone, Copy)]
enum Subject {
    Id(SecureHash),
    BatchRoot(SecureHash),
}

/// The platform version and signature scheme that a signer declares. The signature covers this
/// metadata.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SignatureMetadata {
    /// The platform version of the signer.
    pub platform_version: u32,
    /// The numeric code of the signature scheme. See [`SignatureScheme::code`].
    pub scheme: u8,
}

impl SignatureMetadata {
    /// Returns the platform version and scheme code to declare when signing with `scheme`.
    pub const fn for_scheme(scheme: SignatureScheme) -> Self {
        Self { platform_version: PLATFORM_VERSION, scheme: scheme.code() }
    }
}

/// A signature over a transaction.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TransactionSignature {
    /// The public key of the signer. If a key succession has replaced it, its
    /// [signing key](crate::WireTransaction::signing_keys) has made the signature.
    pub by: PublicKey,
    /// The signature, which covers both the transaction ID (or batch root) and `metadata`.
    pub signature: Signature,
    /// The signer's platform version and signature scheme.
    pub metadata: SignatureMetadata,
    /// For a batch signature, the Merkle proof that the transaction is in the batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<MerkleProof>,
}

/// The reason why a transaction signature is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransactionSignatureError {
    /// The scheme in the signature's metadata differs from the scheme of its key.
    #[error(
        "the signature of {} declares scheme {scheme}, but its key uses scheme {}",
        by.to_string_short(),
        by.scheme().code()
    )]
    Scheme {
        /// The public key of the signer.
        by: PublicKey,
        /// The numeric code of the signature scheme that the signature's metadata declares.
        scheme: u8,
    },
    /// The Merkle proof of a batch signature does not cover exactly one leaf.
    #[error(
        "the batch proof in the signature of {} does not cover exactly one transaction",
        by.to_string_short()
    )]
    NotSingleLeaf {
        /// The public key of the signer.
        by: PublicKey,
    },
    /// The Merkle proof of a batch signature is malformed.
    #[error("the batch proof in the signature of {} is invalid", by.to_string_short())]
    Proof {
        /// The public key of the signer.
        by: PublicKey,
        /// The error in the Merkle proof.
        #[source]
        source: ProofError,
    },
    /// The signature does not verify for this transaction and key.
    #[error("the signature of {} is not valid for transaction {tx}", by.to_string_short())]
    Invalid {
        /// The public key of the signer.
        by: PublicKey,
        /// The ID of the transaction.
        tx: TxId,
        /// The signature verification error.
        #[source]
        source: SignatureError,
    },
}

impl TransactionSignature {
    /// Verifies that the signature covers the transaction `id`, either directly or through its
    /// batch proof.
    ///
    /// This is right only for a notary, whose key is never replaced. For a party's signature, use
    /// [`WireTransaction::verify_signature`](crate::WireTransaction::verify_signature).
    pub fn verify(&self, id: &TxId) -> Result<(), TransactionSignatureError> {
        self.verify_with(None, id)
    }

    /// Like [`verify`](Self::verify), with the key that signs for the signer, if that is replaced.
    pub(crate) fn verify_with(
        &self,
        signing_key: Option<&PublicKey>,
        id: &TxId,
    ) -> Result<(), TransactionSignatureError> {
        self.verify_for(SignaturePurpose::Transaction, signing_key, id)
    }

    /// Like [`verify_with`](Self::verify_with), for a hash that was signed for `purpose`.
    pub(crate) fn verify_for(
        &self,
        purpose: SignaturePurpose,
        signing_key: Option<&PublicKey>,
        id: &TxId,
    ) -> Result<(), TransactionSignatureError> {
        self.check_structure()?;
        let signed = match &self.proof {
            None => Subject::Id(*id.hash()),
            Some(proof) => {
                proof.root(&[batch_leaf(id)]).map(Subject::BatchRoot).map_err(|source| {
                    let by = self.by.clone();
                    TransactionSignatureError::Proof { by, source }
                })?
            }
        };
        let message = signable_for(purpose, signed, &self.metadata);
        let verified = match signing_key {
            Some(key) => key.verify_for_replaced(&self.by, &message, &self.signature),
            None => self.by.verify(&message, &self.signature),
        };
        verified.map_err(|source| TransactionSignatureError::Invalid {
            by: self.by.clone(),
            tx: *id,
            source,
        })
    }

    /// Checks the scheme and the shape of the batch proof, which does not require the transaction.
    /// This also limits the size of the signature.
    pub(crate) fn check_structure(&self) -> Result<(), TransactionSignatureError> {
        let by = &self.by;
        let scheme = self.metadata.scheme;
        if scheme != by.scheme().code() {
            let by = by.clone();
            return Err(TransactionSignatureError::Scheme { by, scheme });
        }
        if let Some(proof) = &self.proof
            && !proof.is_single_leaf()
        {
            return Err(TransactionSignatureError::NotSingleLeaf { by: by.clone() });
        }
        Ok(())
    }
}

/// Returns the bytes that a signature without a batch proof covers. `hash` is the transaction ID.
pub fn signable(hash: &SecureHash, metadata: &SignatureMetadata) -> Vec<u8> {
    signable_for(SignaturePurpose::Transaction, Subject::Id(*hash), metadata)
}

fn signable_for(
    purpose: SignaturePurpose,
    subject: Subject,
    metadata: &SignatureMetadata,
) -> Vec<u8> {
    purpose.message(&match subject {
        Subject::Id(id) => canonical::encode(&(id, metadata)),
        Subject::BatchRoot(root) => canonical::encode(&(root, metadata, *b"batch")),
    })
}

/// Signs a single transaction ID.
#[cfg(not(target_family = "wasm"))]
pub fn sign_transaction(key: &KeyPair, id: &TxId) -> TransactionSignature {
    let Ok(signature) =
        sign::<!>(SignaturePurpose::Transaction, key.public(), Subject::Id(*id.hash()), &|bytes| {
            Ok(key.sign(bytes))
        });
    signature
}

/// Like [`sign_transaction`], but with a key that may be in an HSM. Blocks until the HSM responds.
///
/// # Errors
/// Returns an error if the HSM fails to sign.
#[cfg(not(target_family = "wasm"))]
pub fn try_sign_transaction(
    key: &SigningKey,
    id: &TxId,
) -> Result<TransactionSignature, SigningError> {
    sign(SignaturePurpose::Transaction, key.public(), Subject::Id(*id.hash()), &|message| {
        key.sign(message)
    })
}

/// Signs many transactions with one signature over their Merkle root, and returns a signature with
/// a proof for each, in the order of `ids`.
///
/// A batch with a single ID is signed without a proof. More than [`MAX_BATCH`] IDs are split into
/// several batches.
#[cfg(not(target_family = "wasm"))]
pub fn sign_batch(key: &KeyPair, ids: &[TxId]) -> Vec<TransactionSignature> {
    let Ok(all) = sign_batches::<!>(SignaturePurpose::Transaction, key.public(), ids, &|bytes| {
        Ok(key.sign(bytes))
    });
    all
}

/// Like [`sign_batch`], but with a key that may be in an HSM. Blocks until the HSM responds.
///
/// # Errors
/// Returns an error, and no partial result, if the HSM fails to sign.
#[cfg(not(target_family = "wasm"))]
pub fn try_sign_batch(
    key: &SigningKey,
    ids: &[TxId],
) -> Result<Vec<TransactionSignature>, SigningError> {
    sign_batches(SignaturePurpose::Transaction, key.public(), ids, &|message| key.sign(message))
}

/// Signs the root of a batch's `leaves`. The result is valid only with a proof.
#[cfg(not(target_family = "wasm"))]
pub(crate) fn try_sign_leaves(
    key: &SigningKey,
    leaves: &[SecureHash],
) -> Result<TransactionSignature, SigningError> {
    let root = Subject::BatchRoot(merkle::root(leaves));
    sign(SignaturePurpose::Transaction, key.public(), root, &|message| key.sign(message))
}

/// A function that signs bytes with a fixed key.
type SignFn<'a, E> = &'a dyn Fn(&[u8]) -> Result<Signature, E>;

pub(crate) fn sign_batches<E>(
    purpose: SignaturePurpose,
    by: &PublicKey,
    ids: &[TxId],
    signer: SignFn<'_, E>,
) -> Result<Vec<TransactionSignature>, E> {
    let mut signatures = Vec::with_capacity(ids.len());
    for batch in ids.chunks(MAX_BATCH) {
        if let [id] = batch {
            signatures.push(sign(purpose, by, Subject::Id(*id.hash()), signer)?);
            continue;
        }
        let leaves: Vec<_> = batch.iter().map(batch_leaf).collect();
        let shared = sign(purpose, by, Subject::BatchRoot(merkle::root(&leaves)), signer)?;
        let proofs = MerkleProof::for_each_leaf(&leaves).into_iter();
        signatures.extend(
            proofs.map(|proof| TransactionSignature { proof: Some(proof), ..shared.clone() }),
        );
    }
    Ok(signatures)
}

fn sign<E>(
    purpose: SignaturePurpose,
    by: &PublicKey,
    subject: Subject,
    signer: SignFn<'_, E>,
) -> Result<TransactionSignature, E> {
    let metadata = SignatureMetadata::for_scheme(by.scheme());
    let signature = signer(&signable_for(purpose, subject, &metadata))?;
    Ok(TransactionSignature { by: by.clone(), signature, metadata, proof: None })
}

pub(crate) fn batch_leaf(id: &TxId) -> SecureHash {
    SecureHash::double_hash(id.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_of_ids_and_of_batches_are_not_interchangeable() {
        let key = KeyPair::generate(SignatureScheme::Ed25519);
        let ids = [b"shown", b"other"].map(|name| TxId::new(SecureHash::sha256(name)));
        // The ID of a tear-off whose group hashes are the leaves of a batch.
        let decoy = TxId::new(merkle::root(&ids.each_ref().map(batch_leaf)));
        let batch = sign_batch(&key, &ids).remove(1);
        batch.verify(&ids[1]).unwrap();
        let proof = batch.proof.clone();
        let forged = TransactionSignature { proof, ..sign_transaction(&key, &decoy) };
        forged.verify(&ids[1]).unwrap_err();
        TransactionSignature { proof: None, ..batch }.verify(&decoy).unwrap_err();
    }
}
