//! The files of a channel's ledger (`f`), and blocks pulled from another orderer (`p`).

use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use crc32c::{crc32c, crc32c_append};
use prost::Message as _;
use quorate_blockstore::verify::ChainVerifier;
use quorate_blockstore::{ChainReader, Ledgers, ScanItem, StoredBlock};
use quorate_fabric::block;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::proto::common::Block;
use quorate_orderer_admin::inspect;

use crate::support::{channel_config, fixture, parts, scratch_directory};

const CHANNEL: &str = "fixture";

static CONFIG: LazyLock<Arc<ChannelConfig>> = LazyLock::new(|| Arc::new(channel_config(CHANNEL)));
static GENESIS: LazyLock<Block> =
    LazyLock::new(|| Block::decode(&fixture("chain/00.block")[..]).unwrap());

pub(crate) fn run(input: &[u8]) -> Option<()> {
    match input {
        [b'f', rest @ ..] => (ledger(rest)? > 0).then_some(()),
        [b'p', rest @ ..] => pulled_block(rest),
        _ => None,
    }
}

/// Opens a ledger whose files are the parts of `input`, and returns its height. An empty part is a
/// missing file.
fn ledger(input: &[u8]) -> Option<u64> {
    let root = scratch_directory().join("ledger");
    let directory = root.join("chains").join(CHANNEL);
    fs::create_dir_all(&directory).unwrap();
    let names = ["blockfile_000000", "blockfile_000001", "index.quorate", "base.quorate"];
    for (name, part) in names.into_iter().zip(parts(input)) {
        let mut bytes = part.to_vec();
        match name {
            "index.quorate" => fix_index_checksums(&mut bytes),
            "base.quorate" if bytes.len() >= 12 => {
                let checksum = crc32c(&bytes[12..]);
                bytes[8..12].copy_from_slice(&checksum.to_le_bytes());
            }
            _ => {}
        }
        if !bytes.is_empty() {
            fs::write(directory.join(name), bytes).unwrap();
        }
    }
    if let Ok(mut walk) = ChainReader::open(&directory, CHANNEL) {
        let mut number = walk.first_block();
        while let Ok(Some(ScanItem::Record(record))) = walk.next_item() {
            let _ = walk.check_index(number, &record);
            number = number.wrapping_add(1);
        }
    }
    let height = recover(&root);
    if height.is_some() {
        assert_eq!(recover(&root), height, "recovery is not idempotent");
    }
    fs::remove_dir_all(root).unwrap();
    height
}

fn fix_index_checksums(index: &mut [u8]) {
    let Some((header, entries)) = index.split_at_mut_checked(32) else {
        return;
    };
    let checksum = crc32c(&header[..24]);
    header[24..28].copy_from_slice(&checksum.to_le_bytes());
    for (number, entry) in (0_u64..).zip(entries.as_chunks_mut::<24>().0) {
        let checksum = crc32c_append(crc32c(&number.to_le_bytes()), &entry[..20]);
        entry[20..].copy_from_slice(&checksum.to_le_bytes());
    }
}

fn recover(root: &Path) -> Option<u64> {
    let ledgers = Ledgers::open(root).unwrap();
    let store = ledgers.get(CHANNEL).ok()??;
    for number in store.first_block().until(store.height()).take(100) {
        if let Ok(Some(block)) = store.read(number) {
            assert_eq!(block.number(), number);
        }
    }
    store.last_config_number();
    let _ = store.prune_boundary(store.height());
    Some(store.height().0)
}

fn pulled_block(input: &[u8]) -> Option<()> {
    if let Ok(stored) = StoredBlock::decode(input.to_vec().into()) {
        let again = StoredBlock::new(&stored.block()).unwrap();
        assert_eq!(again.header_hash(), stored.header_hash());
    }
    let mut block = Block::decode(input).ok()?;
    // Correct the data hash, so that mutated envelopes reach the later checks.
    if let (Some(header), Some(data)) = (&mut block.header, &block.data) {
        header.data_hash = block::data_hash(data).to_vec().into();
    }
    let _ = block::last_config(&block);
    let _ = block::consenter_metadata(&block);
    let _ = inspect::block_text(&block);
    let _ = ChainVerifier::new(CHANNEL, None, None).verify(&[&block]);
    let _ =
        ChainVerifier::new(CHANNEL, Some(CONFIG.clone()), GENESIS.header.clone()).verify(&[&block]);
    Some(())
}
