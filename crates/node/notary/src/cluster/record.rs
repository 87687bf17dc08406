//! The records that workers write to the log, and their encryption.
//!
//! An encrypted message is a version byte, the key's id, and the Borsh encoding under AES-256-GCM.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, SealingKey, SealingKeyId, SecureHash};
use quorate_ledger::{StateRef, TimeWindow, Timestamp, TxId};

const VERSION: u8 = 1;
const RECORD_PURPOSE: &str = "record";

/// A random number by which a worker recognises its own record. Resent copies have the same id.
pub(super) type RecordId = [u8; 16];

/// One worker's batch of requests. A record without entries is a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Record {
    pub(super) id: RecordId,
    /// The worker's legal name.
    pub(super) worker: String,
    pub(super) base: Base,
    /// The time on the worker's clock.
    pub(super) time: Timestamp,
    /// The other workers that have recently confirmed that clock.
    pub(super) confirmed_by: Vec<String>,
    /// Asks the other workers to write a record at once, which shows their digests and clocks.
    pub(super) wants_reply: bool,
    pub(super) entries: Vec<Entry>,
}

/// The last block that a worker had applied when it wrote a record, and its digest after that block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Base {
    pub(super) block: u64,
    pub(super) digest: SecureHash,
}

/// A notarisation request whose signature the worker has verified.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Entry {
    pub(super) tx: TxId,
    pub(super) inputs: Vec<StateRef>,
    pub(super) references: Vec<StateRef>,
    pub(super) requester: String,
    pub(super) request_signature: Vec<u8>,
    pub(super) window: Option<TimeWindow>,
    /// If false, the request succeeds only if the transaction is already committed.
    pub(super) is_valid: bool,
}

impl Record {
    pub(super) fn seal(&self, keys: &RecordKeys) -> Vec<u8> {
        keys.seal(RECORD_PURPOSE, encode(self))
    }

    /// Returns the record, and the key that encrypted it.
    pub(super) fn open(
        sealed: &[u8],
        keys: &RecordKeys,
    ) -> Result<(Self, SealingKeyId), RecordError> {
        let record = decode(&keys.open(RECORD_PURPOSE, sealed)?)?;
        Ok((record, split_header(sealed)?.0))
    }
}

pub(super) fn encode(value: &impl BorshSerialize) -> Vec<u8> {
    borsh::to_vec(value).expect("encoding to memory does not fail")
}

pub(super) fn decode<T: BorshDeserialize>(bytes: &[u8]) -> Result<T, RecordError> {
    borsh::from_slice(bytes).map_err(|_| RecordError::Malformed)
}

/// The reason why a record, a checkpoint or a part of a snapshot cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// A later release wrote it.
    #[error("it has format version {0}, which this release does not know; upgrade this worker")]
    UnknownVersion(u8),
    /// The worker does not have the key that encrypted it.
    #[error(
        "it is encrypted with key {0}, which this worker does not have; add the key to the file \
         that notary.ordering.recordKeys names"
    )]
    UnknownKey(SealingKeyId),
    /// Its authentication tag is wrong.
    #[error("it was modified, or belongs to another channel or notary")]
    NotAuthentic,
    /// It is truncated or cannot be decoded.
    #[error("it is malformed")]
    Malformed,
}

/// [`RecordKeys`] needs at least one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("there is no record key")]
pub struct NoRecordKey;

/// The keys with which the workers of one notary encrypt their records and snapshots.
#[derive(Debug, Clone)]
pub struct RecordKeys {
    /// The encoded channel and notary, to which every encrypted message is bound.
    scope: Vec<u8>,
    keys: Vec<SealingKey>,
}

impl RecordKeys {
    /// Binds keys to a channel and notary. The first key encrypts, and all keys decrypt.
    ///
    /// # Errors
    /// Returns an error if `keys` is empty.
    pub fn new(channel: &str, notary: &Party, keys: Vec<SealingKey>) -> Result<Self, NoRecordKey> {
        if keys.is_empty() {
            return Err(NoRecordKey);
        }
        let scope = encode(&(channel, notary));
        Ok(Self { scope, keys })
    }

    pub(crate) fn seal(&self, purpose: &str, plaintext: Vec<u8>) -> Vec<u8> {
        let key = &self.keys[0];
        let ciphertext = key.seal(&self.context(purpose), plaintext);
        [&[VERSION][..], &key.id().0, &ciphertext].concat()
    }

    pub(crate) fn open(&self, purpose: &str, sealed: &[u8]) -> Result<Vec<u8>, RecordError> {
        let (id, ciphertext) = split_header(sealed)?;
        let plaintext = self.key(id)?.open(&self.context(purpose), ciphertext);
        plaintext.ok_or(RecordError::NotAuthentic)
    }

    pub(super) fn key(&self, id: SealingKeyId) -> Result<&SealingKey, RecordError> {
        let key = self.keys.iter().find(|key| key.id() == id);
        key.ok_or(RecordError::UnknownKey(id))
    }

    fn context(&self, purpose: &str) -> Vec<u8> {
        encode(&(VERSION, purpose, &self.scope))
    }
}

/// Returns the key id and the ciphertext of an encrypted message.
fn split_header(sealed: &[u8]) -> Result<(SealingKeyId, &[u8]), RecordError> {
    let (&version, rest) = sealed.split_first().ok_or(RecordError::Malformed)?;
    if version != VERSION {
        return Err(RecordError::UnknownVersion(version));
    }
    let (id, ciphertext) = rest.split_first_chunk().ok_or(RecordError::Malformed)?;
    Ok((SealingKeyId(*id), ciphertext))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::replica::{Block, Checkpoint};

    /// Workers of different releases read each other's records and must compute the same digest.
    #[test]
    fn record_checkpoint_and_digest_are_stable() {
        let tx = |byte| TxId::from(SecureHash::from_bytes([byte; 32]));
        let time = Timestamp::from_seconds(1_800_000_000);
        let record = Record {
            id: [1; 16],
            worker: "O=Worker, L=Zurich, C=CH".to_owned(),
            base: Base { block: 0, digest: SecureHash::ZERO },
            time,
            confirmed_by: vec!["O=Worker2, L=Zurich, C=CH".to_owned()],
            wants_reply: false,
            entries: vec![Entry {
                tx: tx(2),
                inputs: vec![StateRef::new(tx(3), 4)],
                references: vec![StateRef::new(tx(5), 6)],
                requester: "O=PartyA, L=London, C=GB".to_owned(),
                request_signature: vec![7; 64],
                window: Some(TimeWindow::from_time(time)),
                is_valid: true,
            }],
        };
        let encoded = encode(&record);
        assert_eq!(decode(&encoded), Ok(record.clone()));
        let heartbeat = Record {
            worker: record.confirmed_by[0].clone(),
            confirmed_by: Vec::new(),
            entries: Vec::new(),
            ..record.clone()
        };
        let block = Block {
            number: 0,
            hash: [8; 32],
            records: vec![heartbeat, record],
            last_key: Some(SealingKeyId([9; 8])),
        };
        let mut checkpoint = Checkpoint::initial(quorate_storage::HistoryHead::EMPTY);
        checkpoint.apply(&block, &mut quorate_storage::KnownSpends::default());
        assert_eq!(checkpoint.history().pages, 1);
        let hashes = [encoded, checkpoint.encode()].map(|it| SecureHash::sha256(&it).to_string());
        assert_eq!(
            hashes,
            [
                "27A2F03E92668957CF42F4F633C7AF7F3B8E0DB3E0D9AF227389C168549084C8",
                "11340B2725FC6FE68B3E36C8C549550B8DB620F054B503D7CEFD82CEE9591633"
            ]
        );
    }
}
