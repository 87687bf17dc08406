//! Checks that block assembly reproduces a recorded Fabric chain byte for byte, given the same
//! nonces and signatures.

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::block;
use quorate_fabric::msp::{SignError, Signer};
use quorate_fabric::proto::common::{Block, BlockMetadataIndex, SignatureHeader};
use quorate_orderer::channel::assembly::{self, Tip};

use crate::fixtures::read;

/// A signer that returns a recorded signature and asserts that the message is the recorded one.
struct RecordedSigner {
    creator: Bytes,
    input: Vec<u8>,
    signature: Vec<u8>,
}

impl Signer for RecordedSigner {
    fn creator(&self) -> Bytes {
        self.creator.clone()
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignError> {
        assert_eq!(message, self.input);
        Ok(self.signature.clone())
    }
}

#[test]
fn assembled_blocks_match_fabric() {
    let read_block = |number: u64| read(format!("chain/{number:02}.block"));
    let genesis = StoredBlock::decode(read_block(0)).unwrap();
    let mut tip = Tip::from_block(&genesis);
    let mut signed = 0;
    for number in 1..32 {
        let encoded = read_block(number);
        let recorded = Block::decode(encoded.clone()).unwrap();
        let envelopes = recorded.data.clone().unwrap().data;

        let proposed = tip.propose(envelopes);
        assert_eq!(proposed.header, recorded.header, "block {number}");
        assert_eq!(proposed.metadata.as_ref().unwrap().metadata, vec![Bytes::new(); 5]);

        let metadata = block::metadata(&recorded, BlockMetadataIndex::Signatures).unwrap();
        let [signature] = &metadata.signatures[..] else {
            panic!("block {number} must have exactly one signature");
        };
        let header = SignatureHeader::decode(&signature.signature_header[..]).unwrap();
        let signer = RecordedSigner {
            creator: header.creator.into(),
            input: block::signature_input(
                &metadata.value,
                &signature.signature_header,
                recorded.header.as_ref().unwrap(),
            ),
            signature: signature.signature.clone(),
        };
        let finished = assembly::finalise_block(
            proposed,
            block::last_config(&recorded).unwrap(),
            &block::consenter_metadata(&recorded).unwrap().unwrap(),
            &signer,
            header.nonce.try_into().unwrap(),
        )
        .unwrap();
        assert_eq!(finished.encoded(), &encoded, "block {number}");
        assert_eq!(Tip::from_block(&finished), tip);
        signed += 1;
    }
    assert_eq!(signed, 31);
}
