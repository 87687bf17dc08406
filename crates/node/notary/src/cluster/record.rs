//! The records that workers write to the log, and their encryption.
//!
//! A sealed message is a version byte, the key's id, and the Borsh encoding under AES-256-GCM.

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
    /// Whether another worker has recently confirmed that clock.
    pub(super) is_time_confirmed: bool,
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

    pub(super) fn open(sealed: &[u8], keys: &RecordKeys) -> Result<Self, RecordError> {
        decode(&keys.open(RECORD_PURPOSE, sealed)?)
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
    /// The worker does not have the key that sealed it.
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
    /// The encoded channel and notary, to which every sealed message is bound.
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
        let (&version, rest) = sealed.split_first().ok_or(RecordError::Malformed)?;
        if version != VERSION {
            return Err(RecordError::UnknownVersion(version));
        }
        let (id, ciphertext) = rest.split_first_chunk().ok_or(RecordError::Malformed)?;
        let id = SealingKeyId(*id);
        let key = self.keys.iter().find(|key| key.id() == id);
        let key = key.ok_or(RecordError::UnknownKey(id))?;
        let plaintext = key.open(&self.context(purpose), ciphertext);
        plaintext.ok_or(RecordError::NotAuthentic)
    }

    fn context(&self, purpose: &str) -> Vec<u8> {
        encode(&(VERSION, purpose, &self.scope))
    }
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
            base: Base {
                block: 0,
                digest: SecureHash::ZERO,
            },
            time,
            is_time_confirmed: true,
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
        let block = Block {
            number: 1,
            hash: [8; 32],
            records: vec![record],
        };
        let mut checkpoint = Checkpoint::initial(quorate_storage::HistoryHead::EMPTY);
        checkpoint.apply(&block, &mut quorate_storage::SpentIndex::default());
        assert_eq!(checkpoint.history().pages, 1);
        let hashes = [encoded, checkpoint.encode()].map(|it| SecureHash::sha256(&it).to_string());
        assert_eq!(
            hashes,
            [
                "15D02ADD563D46C4D69ED61BFCBB311FD58B307585A2270D44D9B688C6AB28C7",
                "F0D696C04AD526D8D42A2C492C3B7A1A6F7EFA9782D67A0BE33D33518E1C42EF"
            ]
        );
    }
}
