//! Builds envelopes, submits them and fetches blocks. The client reconnects after a restart.

use std::fs;
use std::ops::Range;
use std::path::Path;

use futures::{StreamExt as _, stream};
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::{ChannelConfig, compute_update, sign_update};
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope, sign, tx_id};
use quorate_fabric::msp::{LocalMsp, Signer};
use quorate_fabric::proto::common::{
    ChannelHeader, Config, ConfigGroup, ConfigUpdate, ConfigUpdateEnvelope, HeaderType, Payload,
    Status,
};
use quorate_fabric::proto::etcdraft::ConfigMetadata;
use quorate_fabric::proto::orderer::ConsensusType;
use quorate_orderer_admin::grpc::{
    AtomicBroadcastClient, DeliverResponse, SeekRequest, SeekTarget,
};
use quorate_runtime::{Clock, Entropy};
use quorate_testkit::poll::{TIMEOUT, until};
use tokio::time::timeout;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};

use super::{CHANNEL, fixture};

/// Maximum gRPC message size, in bytes.
const MAX_MESSAGE_BYTES: usize = 100 * 1024 * 1024;

/// The outcome of a submitted envelope, as seen by the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubmitOutcome {
    /// The orderer confirmed that the envelope is committed.
    Acknowledged,
    /// The envelope was rejected or got no response. It may still have been ordered.
    Unknown,
}

/// A Broadcast and Deliver client for one orderer. Connects on first use.
#[derive(Clone)]
pub(crate) struct OrdererClient {
    client: AtomicBroadcastClient<Channel>,
}

impl OrdererClient {
    pub(crate) fn new(port: u16, roots: &Path) -> Self {
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(fs::read(roots).unwrap()))
            .domain_name("localhost");
        let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{port}"))
            .and_then(|endpoint| endpoint.tls_config(tls))
            .unwrap();
        Self { client: AtomicBroadcastClient::new(endpoint.connect_lazy(), MAX_MESSAGE_BYTES) }
    }

    /// Creates a client for a port without TLS.
    pub(crate) fn plaintext(port: u16) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
        Self { client: AtomicBroadcastClient::new(endpoint.connect_lazy(), MAX_MESSAGE_BYTES) }
    }

    /// Submits one envelope. Returns the reason as text if it is not acknowledged.
    pub(crate) async fn submit(&self, envelope: RawEnvelope) -> Result<(), String> {
        let mut client = self.client.clone();
        let work = async {
            let requests = stream::iter([envelope]).chain(stream::pending());
            let mut responses = client.broadcast(requests).await?;
            responses.message().await
        };
        match timeout(TIMEOUT, work).await {
            Err(_) => Err("no response".to_owned()),
            Ok(Err(status)) => Err(status.to_string()),
            Ok(Ok(None)) => Err("the call ended".to_owned()),
            Ok(Ok(Some(response))) if response.status == Status::Success as i32 => Ok(()),
            Ok(Ok(Some(response))) => Err(format!("{} {}", response.status, response.info)),
        }
    }

    /// Submits a transaction and records its outcome. Returns whether it was acknowledged.
    pub(crate) async fn submit_recorded(
        &self,
        name: String,
        signer: &LocalMsp,
        submissions: &mut Submissions,
    ) -> bool {
        let outcome = match self.submit(transaction(&name, signer)).await {
            Ok(()) => SubmitOutcome::Acknowledged,
            Err(_) => SubmitOutcome::Unknown,
        };
        submissions.push((name, outcome));
        outcome == SubmitOutcome::Acknowledged
    }

    /// Submits one transaction of `bytes` bytes for each number, in sequence. Above 64 KB each gets
    /// its own block.
    pub(crate) async fn submit_large(
        &self,
        numbers: Range<usize>,
        bytes: usize,
        signer: &LocalMsp,
    ) -> Submissions {
        let mut submissions = Submissions::new();
        for number in numbers {
            // An envelope is never repeated, so a retry during an election needs a new name.
            until("a large transaction is acknowledged", async || {
                let name = format!("{number}.{} {}", submissions.len(), "x".repeat(bytes));
                self.submit_recorded(name, signer, &mut submissions).await
            })
            .await;
        }
        submissions
    }

    /// Fetches all blocks below `height`.
    pub(crate) async fn fetch_chain(
        &self,
        height: u64,
        reader: &LocalMsp,
    ) -> Result<Vec<StoredBlock>, String> {
        let request = SeekRequest {
            fail_if_not_ready: true,
            best_effort: true,
            ..SeekRequest::new(
                CHANNEL,
                SeekTarget::Oldest,
                SeekTarget::Number(BlockNumber(height - 1)),
            )
        };
        self.deliver(request, reader).await
    }

    /// Returns the blocks that `request` asks for.
    pub(crate) async fn deliver(
        &self,
        request: SeekRequest,
        reader: &LocalMsp,
    ) -> Result<Vec<StoredBlock>, String> {
        let request = request.sign(reader, &nonce(), Clock::system().now_micros()).unwrap();
        let mut client = self.client.clone();
        let work = async {
            let requests = stream::iter([request]).chain(stream::pending());
            let mut responses =
                client.deliver(requests).await.map_err(|status| status.to_string())?;
            let mut blocks = Vec::new();
            loop {
                match responses.message().await {
                    Ok(Some(DeliverResponse::Block(bytes))) => {
                        blocks.push(StoredBlock::decode(bytes).map_err(|error| error.to_string())?);
                    }
                    Ok(Some(DeliverResponse::Status(Status::Success))) => return Ok(blocks),
                    other => return Err(format!("after {} blocks: {other:?}", blocks.len())),
                }
            }
        };
        timeout(TIMEOUT, work).await.map_err(|_| "no response".to_owned())?
    }
}

fn nonce() -> [u8; 24] {
    Entropy::system().bytes()
}

/// Builds a signed envelope for `channel`.
pub(crate) fn envelope(
    channel: &str,
    kind: HeaderType,
    data: Vec<u8>,
    signer: &LocalMsp,
) -> RawEnvelope {
    let nonce = nonce();

    let header = ChannelHeader {
        r#type: kind as i32,
        timestamp: Some(prost_types::Timestamp {
            seconds: Clock::system().now_seconds(),
            nanos: 0,
        }),
        channel_id: channel.to_owned(),
        tx_id: tx_id(&nonce, &signer.creator()),
        ..ChannelHeader::default()
    };
    sign(&header, data, &nonce, signer).unwrap()
}

/// Builds a transaction for the default channel, with `name` as its payload.
pub(crate) fn transaction(name: &str, signer: &LocalMsp) -> RawEnvelope {
    transaction_in(CHANNEL, name, signer)
}

/// Builds a transaction for `channel`, with `name` as its payload.
pub(crate) fn transaction_in(channel: &str, name: &str, signer: &LocalMsp) -> RawEnvelope {
    envelope(channel, HeaderType::EndorserTransaction, name.as_bytes().to_vec(), signer)
}

/// Signs `update` with all `signers`. The first one also signs the envelope.
pub(crate) fn signed_update(update: &ConfigUpdate, signers: &[&LocalMsp]) -> RawEnvelope {
    let config_update = update.encode_to_vec();
    let signatures = signers
        .iter()
        .map(|signer| sign_update(&config_update, &nonce(), *signer).unwrap())
        .collect();
    let signed = ConfigUpdateEnvelope { config_update, signatures };
    let channel = &update.channel_id;
    let data = signed.encode_to_vec();
    envelope(channel, HeaderType::ConfigUpdate, data, signers[0])
}

/// Builds a signed update from the current to the desired channel configuration.
pub(crate) fn update(
    channel: &str,
    current: &ChannelConfig,
    desired: &Config,
    admin: &LocalMsp,
) -> RawEnvelope {
    let update = compute_update(channel, current.proto(), desired).unwrap();
    signed_update(&update, &[admin])
}

/// Returns the update with which `configtxgen` creates a channel.
pub(crate) fn creation_update(channel: &str) -> ConfigUpdate {
    let recorded = fs::read(fixture("genesis/fixturetx.pb")).unwrap();
    let recorded = RawEnvelope::decode(recorded.into()).unwrap();
    let data = EnvelopeParts::parse(&recorded).unwrap().data;
    let unsigned = ConfigUpdateEnvelope::decode(data).unwrap();
    let mut update = ConfigUpdate::decode(unsigned.config_update.as_slice()).unwrap();
    update.channel_id = channel.to_owned();
    update
}

pub(crate) fn orderer_group(config: &mut Config) -> &mut ConfigGroup {
    let channel = config.channel_group.as_mut().unwrap();
    channel.groups.get_mut("Orderer").unwrap()
}

/// Edits the value `ConsensusType` of a channel configuration.
pub(crate) fn edit_consensus(config: &mut Config, edit: impl FnOnce(&mut ConsensusType)) {
    let values = &mut orderer_group(config).values;
    let value = values.get_mut("ConsensusType").unwrap();
    let mut kind = ConsensusType::decode(value.value.as_slice()).unwrap();
    edit(&mut kind);
    value.value = kind.encode_to_vec();
}

/// Edits the consenters and Raft options of a channel configuration.
pub(crate) fn edit_raft(config: &mut Config, edit: impl FnOnce(&mut ConfigMetadata)) {
    edit_consensus(config, |kind| {
        let mut metadata = ConfigMetadata::decode(kind.metadata.as_slice()).unwrap();
        edit(&mut metadata);
        kind.metadata = metadata.encode_to_vec();
    });
}

/// Returns the name of a transaction, or `None` for a configuration envelope or a real chaincode
/// transaction, which has a header extension.
pub(crate) fn words(payload: &Payload) -> Option<String> {
    let header = payload.header.as_ref()?;
    let header = ChannelHeader::decode(header.channel_header.as_slice()).unwrap();
    (header.r#type == HeaderType::EndorserTransaction as i32 && header.extension.is_empty())
        .then(|| String::from_utf8(payload.data.clone()).unwrap())
}

/// The name and outcome of every submitted transaction.
pub(crate) type Submissions = Vec<(String, SubmitOutcome)>;
