//! Helpers shared by the fuzz targets.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response};
use quorate_consensus::{CommittedKind, Group, Options, RaftId, Wal};
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::msp::LocalMsp;
use quorate_identity::{
    CertRole, CertificateAuthority, Identity, KeyPair, NodeKeys, Party, SecureHash, UnixTime,
    X500Name,
};
use quorate_ledger::network::NodeInfo;
use quorate_ledger::{
    AttachmentId, Command, ContractRef, PLATFORM_VERSION, SignedTransaction, StateRef, TimeWindow,
    Timestamp, TransactionBuilder, TransactionState, TxId,
};
use quorate_runtime::{Clock, ManualClock};
use quorate_storage::{Options as StoreOptions, Store, migrate};
use tokio::runtime::{Builder, Runtime};
use tower::ServiceExt as _;

/// A time at which the certificates in the fixtures and the seeds are valid.
pub(crate) const NOW: UnixTime = UnixTime(1_795_200_000);

/// Separates the parts of an input. Unlike length prefixes, it survives insertions and deletions.
const SEPARATOR: &[u8] = b"\n%%\n";

/// Splits an input at each separator. Returns at least one part.
pub(crate) fn parts(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    let mut at = 0;
    while at < input.len() {
        if input[at] == SEPARATOR[0] && input[at..].starts_with(SEPARATOR) {
            parts.push(&input[..at]);
            input = &input[at + SEPARATOR.len()..];
            at = 0;
        } else {
            at += 1;
        }
    }
    parts.push(input);
    parts
}

/// Builds an input from a selector and parts.
pub(crate) fn input(selector: u8, parts: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let parts = Vec::from_iter(parts.iter().map(AsRef::as_ref));
    [vec![selector], parts.join(SEPARATOR)].concat()
}

/// Runs a future on a runtime that outlives it, as database connections require.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_current_thread().enable_all().build().unwrap());
    RUNTIME.block_on(future)
}

/// Returns a clock that stays at [`NOW`].
pub(crate) fn clock() -> Clock {
    static CLOCK: LazyLock<(Clock, ManualClock)> =
        LazyLock::new(|| Clock::manual(NOW.0 * 1_000_000));
    CLOCK.0.clone()
}

/// Creates a node's SQLite database in the scratch directory.
pub(crate) async fn new_store(name: &str) -> Store {
    let url = format!("sqlite:{}/{name}.db", scratch_directory().display());
    let store = Store::connect(StoreOptions::new(url.parse().unwrap()), Vec::new()).await.unwrap();
    migrate::execute(&store).await.unwrap();
    store
}

/// The development CA, which is the same in every process.
pub(crate) static CA: LazyLock<CertificateAuthority> =
    LazyLock::new(CertificateAuthority::development);

/// Returns a key that is the same in every process.
pub(crate) fn key(seed: u8) -> KeyPair {
    KeyPair::ed25519_from_seed(&[seed; 32])
}

/// Returns the legal name of an organisation.
pub(crate) fn name(organisation: &str) -> X500Name {
    X500Name::new(organisation, "Osaka", "JP").unwrap()
}

/// A legal identity that [`CA`] has certified.
pub(crate) static MEMBER: LazyLock<Identity> = LazyLock::new(|| {
    let path = CA.certify(CertRole::NodeCa, &name("Member"), key(1).public(), NOW).unwrap();
    let node_ca = Identity::new(key(1), path).unwrap();
    let keys = NodeKeys::issue(node_ca, key(2).into(), key(3).into(), CA.trust(), NOW);
    keys.unwrap().legal_identity().clone()
});

/// Returns a node info of [`MEMBER`].
pub(crate) fn node_info() -> NodeInfo {
    NodeInfo {
        addresses: vec!["node.example.com:10002".parse().unwrap()],
        identities: vec![(&*MEMBER).into()],
        platform_version: PLATFORM_VERSION,
        serial: 1,
    }
}

/// Returns a transaction with a component of each kind and all required signatures. [`MEMBER`] signs
/// its command, and key 4 is its notary.
pub(crate) fn signed_transaction() -> SignedTransaction {
    let notary = Party::new(name("Notary"), key(4).public().clone());
    let owner = key(2).public().clone();
    let state = TransactionState {
        state_type: "fuzz.State".to_owned(),
        contract: ContractRef { name: "fuzz.Contract".to_owned(), code: SecureHash::ALL_ONES },
        notary: notary.clone(),
        participants: vec![owner.clone()],
        data: b"data".to_vec(),
    };
    let parent = TxId::new(SecureHash::sha256(b"parent"));
    let wire = TransactionBuilder::new(notary)
        .add_input(StateRef::new(parent, 0))
        .add_reference(StateRef::new(parent, 1))
        .add_output(state)
        .add_command(Command::new("fuzz.Move", [owner]))
        .add_attachment(AttachmentId::of(b"terms"))
        .time_window(TimeWindow::from_time(Timestamp::from_seconds(NOW.0)))
        .build([1; 32]);
    SignedTransaction::unsigned(wire.unwrap()).sign(&key(2)).unwrap().sign(&key(4)).unwrap()
}

/// Builds a request from the lines `METHOD URI` and `name:value`, an empty line, and the body.
pub(crate) fn http_request(input: &[u8]) -> Option<Request<Vec<u8>>> {
    let end = input.windows(2).position(|pair| pair == b"\n\n").unwrap_or(input.len());
    let mut lines = input[..end].split(|byte| *byte == b'\n');
    let mut words = lines.next()?.splitn(2, |byte| *byte == b' ');
    let mut request = Request::builder().method(words.next()?).uri(words.next()?);
    for line in lines {
        let mut halves = line.splitn(2, |byte| *byte == b':');
        request = request.header(halves.next()?, halves.next()?);
    }
    request.body(input.get(end + 2..).unwrap_or_default().to_vec()).ok()
}

/// Passes a request to a router, and reads the whole response.
pub(crate) fn respond(router: Router, request: Request<Vec<u8>>) -> Response<Bytes> {
    block_on(async {
        let (head, body) = router.oneshot(request.map(Body::from)).await.unwrap().into_parts();
        Response::from_parts(head, to_bytes(body, usize::MAX).await.unwrap())
    })
}

/// The tag of a DER sequence.
pub(crate) const SEQUENCE: u8 = 0x30;

/// Returns a DER element.
pub(crate) fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let digits = content.len().to_be_bytes();
    let digits = &digits[content.len().leading_zeros() as usize / 8..];
    match content.len() {
        short @ ..0x80 => [&[tag, short as u8], content].concat(),
        _ => [&[tag, 0x80 + digits.len() as u8], digits, content].concat(),
    }
}

/// Returns the header length and the content length of a valid DER element.
pub(crate) fn der_lengths(der: &[u8]) -> (usize, usize) {
    match usize::from(der[1]) {
        short @ ..0x80 => (2, short),
        long => {
            let digits = &der[2..][..long - 0x80];
            let length = digits.iter().fold(0, |n, &d| n << 8 | usize::from(d));
            (2 + digits.len(), length)
        }
    }
}

/// Returns the path of a file in `fixtures/fabric`.
pub(crate) fn fixture_path(name: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/fabric")).join(name)
}

/// Reads a file in `fixtures/fabric`.
pub(crate) fn fixture(name: &str) -> Vec<u8> {
    std::fs::read(fixture_path(name)).unwrap()
}

/// Returns a directory that belongs to this process. The caller of the targets removes it.
pub fn scratch_directory() -> PathBuf {
    let directory = std::env::temp_dir().join(format!("quorate-fuzz-{}", std::process::id()));
    std::fs::create_dir_all(&directory).unwrap();
    directory
}

/// Returns the MSP `id` in a directory below `fixtures/fabric/crypto`.
pub(crate) fn local_msp(directory: &str, id: &str) -> LocalMsp {
    LocalMsp::load(&fixture_path(&format!("crypto/{directory}/msp")), id).unwrap()
}

/// Returns the configuration in a recorded genesis block.
pub(crate) fn channel_config(name: &str) -> ChannelConfig {
    let block = fixture(&format!("genesis/{name}.block"));
    ChannelConfig::from_block(&prost::Message::decode(&block[..]).unwrap()).unwrap()
}

/// Returns the options of Raft member 1.
pub(crate) fn raft_options() -> Options {
    Options {
        id: RaftId(1),
        name: "fuzz".to_owned(),
        election_tick: 5,
        heartbeat_tick: 1,
        max_inflight: 3,
        max_size_per_message: 1 << 20,
    }
}

/// Writes and applies everything that a Raft group has ready, and drops its outgoing messages.
/// Returns `false` if the group has failed.
pub(crate) fn drive(group: &mut Group, log: &Wal) -> bool {
    loop {
        let ready = match group.ready() {
            Ok(Some(ready)) => ready,
            Ok(None) => return true,
            Err(_) => return false,
        };
        if let Some(write) = ready.write {
            log.append(group.id(), write, Box::new(|_| ()));
            group.persisted(ready.number);
        }
        if let Some(snapshot) = ready.snapshot {
            group.applied(snapshot.index);
        }
        for entry in ready.committed {
            if let CommittedKind::MembershipChange { change, .. } = entry.kind {
                group.apply_membership(change);
            }
            group.applied(entry.index);
        }
    }
}
