//! Provides [`SignedTransaction`], the form in which transactions are recorded and sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use borsh::{BorshDeserialize, BorshSerialize};
#[cfg(not(target_family = "wasm"))]
use quorate_identity::KeyPair;
use quorate_identity::PublicKey;
use schemars::JsonSchema;

use crate::{
    canonical::{self, DecodeError, borsh_as_bytes, serde_as_base64},
    limits::{MAX_SIGNATURES, MAX_TRANSACTION_BYTES},
    reference::TxId,
    signature::{TransactionSignature, TransactionSignatureError},
    transaction::WireTransaction,
};

/// A transaction with signatures over its ID, at most one per key and sorted by key.
///
/// The signatures may be invalid or incomplete. Verify them before you rely on the transaction.
#[derive(Clone, PartialEq, Eq, Debug, JsonSchema)]
#[schemars(with = "String", extend("contentEncoding" = "base64"))]
pub struct SignedTransaction {
    wire: Arc<WireTransaction>,
    signatures: Arc<[TransactionSignature]>,
}

/// Specifies which of a transaction's required signatures must be present for verification to pass.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum SignaturePolicy {
    /// All signatures must be present, including the notary's.
    All,
    /// All signatures except the notary's must be present. Used before notarisation.
    AllButNotary,
    /// All signatures must be present, except the notary's and those of the listed keys.
    AllBut(Vec<PublicKey>),
}

/// The error returned when a transaction's signatures are missing, invalid or too many.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignaturesError {
    /// A signature is invalid.
    #[error("transaction {tx} has an invalid signature")]
    Invalid {
        /// The ID of the transaction.
        tx: TxId,
        /// The reason why the signature is invalid.
        #[source]
        source: TransactionSignatureError,
    },
    /// Required signatures are missing.
    #[error("transaction {tx} lacks the signatures of {}", join_short_keys(missing))]
    Missing {
        /// The ID of the transaction.
        tx: TxId,
        /// The required keys that have not signed.
        missing: BTreeSet<PublicKey>,
    },
    /// The number of signatures exceeds the limit.
    #[error("transaction {tx} has {count} signatures, but the limit is {MAX_SIGNATURES}")]
    TooMany {
        /// The ID of the transaction.
        tx: TxId,
        /// The number of signatures on the transaction.
        count: usize,
    },
}

fn join_short_keys(keys: &BTreeSet<PublicKey>) -> String {
    let keys: Vec<_> = keys.iter().map(PublicKey::to_string_short).collect();
    keys.join(", ")
}

impl SignedTransaction {
    /// The offset in [`encode`](Self::encode), from 0, of the 32-byte ID of the transaction that
    /// produced the first input. A database uses it to follow a backchain without decoding. If the
    /// transaction has no inputs, other data is at this offset.
    // The version, the length and version of the wire transaction, its salt, the number of groups,
    // the kind and size of the first group, and the length of its first component.
    pub const FIRST_INPUT_OFFSET: usize = 1 + 4 + 1 + 32 + 4 + 1 + 4 + 4;

    /// Wraps a transaction with no signatures.
    pub fn unsigned(wire: impl Into<Arc<WireTransaction>>) -> Self {
        Self { wire: wire.into(), signatures: Arc::new([]) }
    }

    /// Wraps a transaction with the given signatures, without verifying them.
    ///
    /// # Errors
    /// Returns the same errors as [`with_signatures`](Self::with_signatures).
    pub fn new(
        wire: impl Into<Arc<WireTransaction>>,
        signatures: impl IntoIterator<Item = TransactionSignature>,
    ) -> Result<Self, SignaturesError> {
        Self::unsigned(wire).with_signatures(signatures)
    }

    /// Returns a copy of the transaction with `additional` signatures, without verifying them.
    ///
    /// If a key has already signed, its existing signature is kept, because that signature may
    /// already have been verified.
    ///
    /// # Errors
    /// Returns an error if there are too many signatures or a signature is malformed.
    pub fn with_signatures(
        &self,
        additional: impl IntoIterator<Item = TransactionSignature>,
    ) -> Result<Self, SignaturesError> {
        let tx = self.id();
        let mut by_key: BTreeMap<PublicKey, TransactionSignature> = self
            .signatures
            .iter()
            .map(|signature| (signature.by.clone(), signature.clone()))
            .collect();
        for signature in additional {
            signature
                .check_structure()
                .map_err(|source| SignaturesError::Invalid { tx, source })?;
            by_key.entry(signature.by.clone()).or_insert(signature);
        }
        if by_key.len() > MAX_SIGNATURES {
            let count = by_key.len();
            return Err(SignaturesError::TooMany { tx, count });
        }
        Ok(Self { wire: Arc::clone(&self.wire), signatures: by_key.into_values().collect() })
    }

    /// Returns a copy of the transaction that keeps only the signatures of required signers.
    #[must_use]
    pub fn without_unrequired_signatures(&self) -> Self {
        let required = self.required_signers();
        let all = self.signatures.iter();
        let retained = all.filter(|signature| required.contains(&signature.by));
        Self { wire: Arc::clone(&self.wire), signatures: retained.cloned().collect() }
    }

    /// Returns a copy of the transaction with a signature by `key` added.
    ///
    /// # Errors
    /// Returns an error if the transaction already has the maximum number of signatures.
    #[cfg(not(target_family = "wasm"))]
    pub fn sign(&self, key: &KeyPair) -> Result<Self, SignaturesError> {
        self.with_signatures([crate::signature::sign_transaction(key, &self.id())])
    }

    /// Returns the transaction ID.
    pub fn id(&self) -> TxId {
        self.wire.id()
    }

    /// Returns the transaction without its signatures.
    pub fn wire(&self) -> &Arc<WireTransaction> {
        &self.wire
    }

    /// Returns the signatures, sorted by key.
    pub fn signatures(&self) -> &[TransactionSignature] {
        &self.signatures
    }

    /// Returns the keys that must sign. See [`WireTransaction::required_signers`].
    pub fn required_signers(&self) -> BTreeSet<PublicKey> {
        self.wire.required_signers()
    }

    /// Returns the required keys that have not signed yet.
    pub fn missing_signers(&self) -> BTreeSet<PublicKey> {
        let mut missing = self.required_signers();
        for signature in self.signatures.iter() {
            missing.remove(&signature.by);
        }
        missing
    }

    /// Returns true if the transaction has a signature by `key`. The signature is not verified.
    pub fn is_signed_by(&self, key: &PublicKey) -> bool {
        self.signatures.binary_search_by(|signature| signature.by.cmp(key)).is_ok()
    }

    /// Returns true if there is a signature of the identity key `host` or of one of its accounts. It
    /// is not verified.
    pub fn is_signed_by_host(&self, host: &PublicKey) -> bool {
        self.signatures.iter().any(|signature| signature.by.host() == host)
    }

    /// Verifies the signatures that are present, without checking for missing signatures.
    pub fn check_signatures_valid(&self) -> Result<(), SignaturesError> {
        let tx = self.id();
        self.signatures
            .iter()
            .try_for_each(|signature| self.wire.verify_signature(signature))
            .map_err(|source| SignaturesError::Invalid { tx, source })
    }

    /// Verifies that all required signatures are present and that every signature is valid.
    pub fn verify_required_signatures(&self) -> Result<(), SignaturesError> {
        self.verify_signatures_except(&[])
    }

    /// Like [`verify_required_signatures`](Self::verify_required_signatures), but the keys in
    /// `allowed_to_be_missing` need not have signed. Any signature by those keys must still be
    /// valid.
    pub fn verify_signatures_except(
        &self,
        allowed_to_be_missing: &[PublicKey],
    ) -> Result<(), SignaturesError> {
        // Do the cheap check first. Verification takes about 35 µs per signature.
        let mut missing = self.missing_signers();
        missing.retain(|key| !allowed_to_be_missing.contains(key));
        if !missing.is_empty() {
            let tx = self.id();
            return Err(SignaturesError::Missing { tx, missing });
        }
        self.check_signatures_valid()
    }

    /// Returns the versioned canonical encoding of the signed transaction. The cached encoding of
    /// the inner transaction is reused.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1((&*self.wire, &*self.signatures))
    }

    /// Returns the length of the output of [`encode`](Self::encode), without copying it.
    pub fn encoded_len(&self) -> usize {
        const VERSION_BYTES: usize = 1;
        let parts = (&*self.wire, &*self.signatures);
        VERSION_BYTES + borsh::object_length(&parts).expect("a transaction has a bounded size")
    }

    /// Decodes a signed transaction and checks its structural rules. Signatures are not verified.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "signed transaction";
        let (wire, signatures): (WireTransaction, Vec<TransactionSignature>) =
            canonical::decode_v1(WHAT, bytes, MAX_TRANSACTION_BYTES)?;
        let count = signatures.len();
        if count > MAX_SIGNATURES {
            let reason = format!("{count} signatures exceed the limit of {MAX_SIGNATURES}");
            return Err(DecodeError::invalid(WHAT, reason));
        }
        if !signatures.windows(2).all(|pair| pair[0].by < pair[1].by) {
            let reason = "the signatures are not sorted by key, or a key has signed twice";
            return Err(DecodeError::invalid(WHAT, reason));
        }
        signatures
            .iter()
            .try_for_each(TransactionSignature::check_structure)
            .map_err(|error| DecodeError::invalid(WHAT, error))?;
        Ok(Self { wire: Arc::new(wire), signatures: signatures.into() })
    }
}

borsh_as_bytes!(SignedTransaction, MAX_TRANSACTION_BYTES);
serde_as_base64!(SignedTransaction);
