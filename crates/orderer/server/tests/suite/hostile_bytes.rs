//! Fuzzes an orderer's inputs by mutating recorded samples: ledger files, pulled blocks, join
//! requests and client messages.
//!
//! A failure prints the mutated input and the seed that reproduces it.

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::Request;
use prost::Message as _;
use quorate_blockstore::verify::ChainVerifier;
use quorate_blockstore::{Ledgers, PruneSummary, StoredBlock};
use quorate_consensus::RaftId;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Block;
use quorate_fabric::{BlockNumber, block};
use quorate_orderer::api::participation::{
    AccessError, BlockId, ChannelInfo, ChannelList, JoinError, Participation, PruneError,
    RemoveError, UpdateError,
};
use quorate_orderer::channel::checks::{self, RequestClass, UpdateContext, ValidationRules};
use quorate_orderer::config::ChannelParticipation;
use quorate_runtime::Entropy;
use quorate_testkit::hostile::InputFormat::{Plain, Protobuf};
use quorate_testkit::hostile::fuzz;
use quorate_testkit::tier;
use tower::ServiceExt as _;

use crate::fixtures::{NOW, fixtures, orderer_msp, read};

const CHANNEL: &str = "fixture";

fn chain() -> Vec<StoredBlock> {
    (0..32)
        .map(|number| StoredBlock::decode(read(format!("chain/{number:02}.block"))).unwrap())
        .collect()
}

fn config() -> ChannelConfig {
    ChannelConfig::from_block(&chain()[0].block()).unwrap()
}

fn requests(dir: &str) -> Vec<Vec<u8>> {
    let mut paths: Vec<_> = fs::read_dir(fixtures().join(dir))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "pb"))
        .collect();
    paths.sort();
    paths.iter().map(|path| fs::read(path).unwrap()).collect()
}

/// A corrupt ledger either fails to open or yields a prefix of the original chain.
#[test]
fn ledger_files() {
    let whole = tempfile::tempdir().unwrap();
    let blocks = &chain()[..8];
    {
        let ledgers = Ledgers::open(whole.path()).unwrap();
        let store = ledgers.get_or_create(CHANNEL).unwrap();
        for block in blocks {
            store.append(block).unwrap();
        }
        store.sync().unwrap();
    }
    let files = ["blockfile_000000", "index.quorate"];
    let inside = |dir: &Path| dir.join("chains").join(CHANNEL);
    for (at, name) in files.iter().enumerate() {
        let sample = fs::read(inside(whole.path()).join(name)).unwrap();
        let other = fs::read(inside(whole.path()).join(files[1 - at])).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let inside = inside(dir.path());
        let mut number = 0;
        fuzz(name, Plain, &[sample], 1_500, |bytes| {
            number += 1;
            fs::create_dir_all(&inside).unwrap();
            fs::write(inside.join(name), bytes).unwrap();
            fs::write(inside.join(files[1 - at]), &other).unwrap();
            // Remove the index in half of the cases, as in a copied ledger.
            if at == 0 && number % 2 == 0 {
                fs::remove_file(inside.join(files[1])).unwrap();
            }
            let Ok(ledgers) = Ledgers::open(dir.path()) else {
                return;
            };
            let Ok(Some(store)) = ledgers.get(CHANNEL) else {
                return;
            };
            assert!(store.height() <= BlockNumber(blocks.len() as u64));
            for (block, number) in blocks.iter().zip(0..store.height().0) {
                if let Ok(Some(read)) = store.read(BlockNumber(number)) {
                    assert_eq!(read.header(), block.header());
                    block::check_data_hash(&read.block()).unwrap();
                }
            }
            let _ = store.last_config_number();
        });
    }
}

#[test]
fn ledger_marker_files() {
    let dir = tempfile::tempdir().unwrap();
    let ledgers = Ledgers::open(dir.path()).unwrap();
    let names = [&b"fixture.join"[..], b"a.remove", b"..", b".join"].map(<[u8]>::to_vec);
    fuzz("names of join blocks", Plain, &names, 500, |bytes| {
        let name = String::from_utf8_lossy(bytes);
        let name: String = name.chars().take(64).collect();
        if ledgers.save_join_block(&name, b"block").is_ok() {
            let _ = ledgers.join_blocks();
            let _ = ledgers.remove_join_block(&name);
        }
        let _ = ledgers.get(&name);
    });
    // No join block was written outside its directory.
    let around: Vec<_> = fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    assert!(around.iter().all(|name| !name.contains("join")), "{around:?}");
}

#[test]
fn pulled_blocks() {
    let blocks: Vec<Vec<u8>> = chain().iter().map(|block| block.encoded().to_vec()).collect();
    let config = Arc::new(config());
    let first = chain()[0].header().clone();
    fuzz("pulled block", Protobuf, &blocks, 3_000, |bytes| {
        let Ok(block) = Block::decode(bytes) else {
            return;
        };
        let _ = StoredBlock::decode(Bytes::copy_from_slice(bytes));
        let mut verifier = ChainVerifier::new(CHANNEL, Some(config.clone()), Some(first.clone()));
        let _ = verifier.verify(std::slice::from_ref(&block));
        let mut verifier = ChainVerifier::new(CHANNEL, None, None);
        let _ = verifier.verify(&[block]);
    });
}

#[test]
fn client_messages() {
    let mut samples = requests("statuses/requests");
    samples.extend(requests("config-updates"));
    let config = config();
    let signer = orderer_msp(0);
    let rules = ValidationRules::default();
    let entropy = Entropy::seeded(7);
    let context = UpdateContext {
        config: &config,
        consenters: &[1, 2, 3].map(RaftId),
        active: &[1, 2, 3].map(RaftId),
        signer: &signer,
        entropy: &entropy,
    };
    fuzz("client's message", Protobuf, &samples, 6_000, |bytes| {
        let Ok(envelope) = RawEnvelope::decode(Bytes::copy_from_slice(bytes)) else {
            return;
        };
        let Ok(header) = checks::channel_header(&envelope) else {
            return;
        };
        match checks::classify(&header) {
            Ok(RequestClass::ConfigUpdate) => {
                let built = checks::validate_update(&context, &envelope, &rules, NOW);
                if let Ok(built) = built {
                    checks::revalidate_config(&context, &built, &rules, NOW).unwrap();
                }
            }
            Ok(RequestClass::Normal) => {
                let _ = checks::validate_normal(&config, &envelope, &rules, NOW);
            }
            Err(_) => {}
        }
        let _ = checks::revalidate_config(&context, &envelope, &rules, NOW);
    });
}

/// A stub that counts the join requests that reach it.
#[derive(Default)]
struct JoinCounter {
    joined: Mutex<usize>,
}

impl Participation for JoinCounter {
    fn list(&self) -> ChannelList {
        ChannelList::default()
    }

    fn info(&self, _: &str) -> Option<ChannelInfo> {
        None
    }

    fn join(&self, _: Bytes) -> BoxFuture<'_, Result<ChannelInfo, JoinError>> {
        *self.joined.lock().unwrap() += 1;
        Box::pin(async { Err(JoinError::ChannelExists) })
    }

    fn update(&self, _: Bytes) -> BoxFuture<'_, Result<ChannelInfo, UpdateError>> {
        Box::pin(async { Err(AccessError::ChannelNotExist.into()) })
    }

    fn fetch<'a>(&'a self, _: &'a str, _: BlockId) -> BoxFuture<'a, Result<Bytes, AccessError>> {
        Box::pin(async { Err(AccessError::ChannelNotExist) })
    }

    fn prune<'a>(
        &'a self,
        _: &'a str,
        _: BlockNumber,
    ) -> BoxFuture<'a, Result<PruneSummary, PruneError>> {
        Box::pin(async { Err(PruneError::ChannelNotExist) })
    }

    fn remove<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<(), RemoveError>> {
        Box::pin(async { Err(RemoveError::ChannelNotExist) })
    }
}

#[test]
fn join_requests() {
    let counter = Arc::new(JoinCounter::default());
    let options = ChannelParticipation { enabled: true, max_request_body_size: 1 << 20 };
    let router =
        quorate_orderer::api::participation::router(&options, counter.clone(), Entropy::seeded(1));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let kind = "multipart/form-data; boundary=b0123456789";
    let form = b"--b0123456789\r\nContent-Disposition: form-data; name=\"config-block\"; filename=\"b\"\r\nContent-Type: application/octet-stream\r\n\r\nblock\r\n--b0123456789--\r\n";
    let send = |kind: &[u8], body: &[u8]| {
        let request = Request::post("/participation/v1/channels")
            .header("content-type", kind)
            .body(Body::from(body.to_vec()));
        if let Ok(request) = request {
            runtime.block_on(router.clone().oneshot(request)).unwrap();
        }
    };
    let forms = [form.to_vec()];
    fuzz("form", Plain, &forms, 4_000, |bytes| {
        send(kind.as_bytes(), bytes);
    });
    assert!(*counter.joined.lock().unwrap() > tier::scale(10, 100));
    let kinds = [
        kind.as_bytes().to_vec(),
        b"multipart/form-data; charset=\"a b\"; Boundary=\"b0123456789\"".to_vec(),
    ];
    fuzz("content type", Plain, &kinds, 4_000, |bytes| {
        send(bytes, form);
    });
    let paths = [b"/participation/v1/channels/fixture".to_vec()];
    fuzz("path", Plain, &paths, 4_000, |bytes| {
        for method in ["GET", "DELETE"] {
            let request = Request::builder().method(method).uri(bytes).body(Body::empty());
            if let Ok(request) = request {
                runtime.block_on(router.clone().oneshot(request)).unwrap();
            }
        }
    });
}
