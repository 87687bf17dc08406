//! Tests the archive format against its golden checksum and against hostile files.

use proptest::prelude::*;
use quorate_flow::StatesToRecord;
use quorate_identity::{KeyPair, Party, X500Name};
use quorate_ledger::{ContractRef, SignedTransaction, TransactionBuilder, TransactionState};
use quorate_storage::ArchivedState;
use quorate_testkit::{assert_contains, hostile, own_process, tier};

use super::*;
use crate::{ArchiveError, verify};

fn header() -> ArchiveHeader {
    ArchiveHeader {
        node: "O=Bank, L=Oslo, C=NO".to_owned(),
        created_at: Timestamp::from_micros(2),
        cutoff: Timestamp::from_micros(1),
    }
}

fn attachment() -> ArchivedAttachment {
    ArchivedAttachment {
        id: AttachmentId::of(b"terms"),
        uploader: "user a".to_owned(),
        stored_at: Timestamp::from_micros(3),
        size: 5,
        offset: 0,
        content: b"terms".to_vec(),
    }
}

fn transaction() -> ArchivedTransaction {
    let key = KeyPair::ed25519_from_seed(&[1; 32]);
    let name = X500Name::new("Notary", "London", "GB").unwrap();
    let notary = Party::new(name, key.public().clone());
    let state = TransactionState {
        state_type: "test.State".to_owned(),
        contract: ContractRef { name: "test.Contract".to_owned(), code: SecureHash::ALL_ONES },
        notary: notary.clone(),
        participants: vec![key.public().clone()],
        data: vec![1],
    };
    let signer = KeyPair::ed25519_from_seed(&[2; 32]);
    let command = quorate_ledger::Command::new("test.Make", [signer.public().clone()]);
    let builder = TransactionBuilder::new(notary).add_output(state);
    let wire = builder.add_command(command).build([7; 32]).unwrap();
    ArchivedTransaction {
        transaction: SignedTransaction::unsigned(wire).sign(&signer).unwrap(),
        visibility: StatesToRecord::OnlyRelevant,
        recorded_at: Timestamp::from_micros(4),
        states: vec![ArchivedState {
            index: 0,
            produced_position: 5,
            produced_at: Timestamp::from_micros(6),
            consumed_position: 7,
            consumed_at: Timestamp::from_micros(8),
            consumed_by: TxId::new(SecureHash::ALL_ONES),
        }],
    }
}

fn record(archived: ArchivedTransaction) -> Record {
    Record::Transaction(archived.transaction.id(), archived)
}

/// Returns the encodings of one record of each kind.
fn samples() -> [Vec<u8>; 2] {
    let records = [Record::Attachment(attachment()), record(transaction())];
    records.map(|record| borsh::to_vec(&record).unwrap())
}

/// Builds a file with correct checksums around any bytes.
fn file(records: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut encoder = Encoder::new(&mut bytes, &header()).unwrap();
    for record in records {
        encoder.write_frame(record).unwrap();
    }
    let checksum = encoder.finish().unwrap();
    assert_eq!(checksum, SecureHash::sha256(&bytes));
    bytes
}

fn decode(bytes: &[u8]) -> Result<Vec<Record>, FileError> {
    let mut decoder = Decoder::new(bytes)?.0;
    let mut records = Vec::new();
    loop {
        match decoder.next_record()? {
            Record::End => return Ok(records),
            record => records.push(record),
        }
    }
}

/// Archives are kept for years, so any other encoding needs a new version of the format.
#[test]
fn format_is_unchanged() {
    let bytes = file(&samples());
    let expected = [Record::Attachment(attachment()), record(transaction())];
    assert_eq!(decode(&bytes).unwrap(), expected);
    let golden = "2CCB4BA687B448DC58B0DF93C456B97047402ACAEEF66E5FF669A27D86090366";
    assert_eq!(SecureHash::sha256(&bytes).to_string(), golden);
}

#[test]
fn every_changed_or_missing_byte_is_detected() {
    let bytes = file(&samples());
    for offset in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[offset] ^= 1;
        assert!(decode(&changed).is_err(), "{offset}");
        assert!(decode(&bytes[..offset]).is_err(), "{offset}");
    }
    assert!(decode(&[&bytes[..], &[0]].concat()).is_err());
}

#[tokio::test]
async fn forgeries_with_correct_checksums_are_rejected() {
    let changed = |change: fn(&mut ArchivedTransaction)| {
        let mut archived = transaction();
        change(&mut archived);
        record(archived)
    };
    let other_content = ArchivedAttachment { content: b"other".to_vec(), ..attachment() };
    let unsigned = changed(|it| {
        it.transaction = SignedTransaction::unsigned(it.transaction.wire().clone());
    });
    let missigned = changed(|it| {
        let key = KeyPair::ed25519_from_seed(&[2; 32]);
        let signature = quorate_ledger::sign_transaction(&key, &TxId::new(SecureHash::ZERO));
        let wire = it.transaction.wire().clone();
        it.transaction = SignedTransaction::new(wire, vec![signature]).unwrap();
    });
    let other_id = Record::Transaction(TxId::new(SecureHash::ZERO), transaction());
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("forged");
    for (record, reason) in [
        (Record::Attachment(other_content), "match its id"),
        (Record::Attachment(ArchivedAttachment { offset: 1, ..attachment() }), "match its id"),
        (Record::Attachment(ArchivedAttachment { size: 6, ..attachment() }), "is incomplete"),
        (other_id, "match its id"),
        (changed(|it| it.states[0].index = 1), "vault states"),
        (changed(|it| it.states.push(it.states[0])), "vault states"),
        (unsigned, "lacks the signatures"),
        (missigned, "invalid signature"),
    ] {
        std::fs::write(&path, file(&[borsh::to_vec(&record).unwrap()])).unwrap();
        let Err(ArchiveError::File { source, .. }) = verify(&path, |_, _| async {}).await else {
            panic!("{record:?} was accepted");
        };
        assert_contains(&source, reason);
    }
    assert!(verify(directory.path(), |_, _| async {}).await.is_err());
}

#[test]
fn false_lengths_allocate_nothing() {
    own_process::run(|| {
        let in_file = |input: &[u8]| drop(decode(&file(&[input.to_vec()])));
        hostile::check_false_lengths(&samples(), in_file);
        hostile::check_false_lengths(&[file(&[])], |input| drop(decode(input)));
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tier::scale(32, 2_000)))]

    #[test]
    fn hostile_record_is_refused_or_exact(seed: u64, noise: Vec<u8>) {
        for input in hostile::inputs(&samples(), seed, &noise) {
            if let Ok(records) = decode(&file(std::slice::from_ref(&input))) {
                assert_eq!(borsh::to_vec(&records[0]).unwrap(), input);
            }
        }
    }
}
