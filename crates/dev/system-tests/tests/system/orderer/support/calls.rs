//! gRPC calls with raw bytes, so that recorded requests are sent unchanged even if malformed.

use std::fs;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::orderer::{BroadcastResponse, DeliverResponse, deliver_response::Type};
use quorate_orderer::transport::raw_codec::RawCodec;
use quorate_testkit::poll::{TIMEOUT, until};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Streaming};
use tonic_health::pb::health_client::HealthClient;

use crate::orderer_harness::fixture;

pub(crate) const BROADCAST: &str = "/orderer.AtomicBroadcast/Broadcast";
pub(crate) const DELIVER: &str = "/orderer.AtomicBroadcast/Deliver";
pub(crate) const STEP: &str = "/orderer.Cluster/Step";

/// Maximum size of a response, in bytes.
const MAX_MESSAGE_BYTES: usize = 100 * 1024 * 1024;

/// How long a call must be silent to count as open.
const SILENCE: Duration = Duration::from_millis(40);

/// The roots of all orderers of the fixtures.
pub(super) const ROOTS: &str =
    "crypto/ordererOrganizations/orderer.test/orderers/orderer0.orderer.test/tls/ca.crt";

/// A TLS certificate and key in PEM.
#[derive(Clone)]
pub(crate) struct Identity {
    pub(super) certificate: Vec<u8>,
    pub(super) key: Vec<u8>,
}

impl Identity {
    /// Reads `<name>.crt` and `<name>.key` from the fixture directory `dir`.
    pub(crate) fn read(dir: &str, name: &str) -> Self {
        let read = |kind: &str| fs::read(fixture(&format!("{dir}/{name}.{kind}"))).unwrap();
        Self { certificate: read("crt"), key: read("key") }
    }

    /// The orderer organisation's admin.
    pub(crate) fn admin() -> Self {
        let dir = "crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/tls";
        Self::read(dir, "client")
    }

    pub(crate) fn orderer(number: usize) -> Self {
        let dir = format!(
            "crypto/ordererOrganizations/orderer.test/orderers/orderer{number}.orderer.test/tls"
        );
        Self::read(&dir, "server")
    }

    /// A pair of `crypto/special`.
    pub(crate) fn special(name: &str) -> Self {
        Self::read(&format!("crypto/special/{name}"), "server")
    }
}

/// Returns the MSP that signs requests that are not in the recordings.
pub(crate) fn orderer_admin() -> LocalMsp {
    let dir = fixture("crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/msp");
    LocalMsp::load(&dir, "OrdererOrgMSP").unwrap()
}

/// The gRPC code and message with which a call ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CallStatus(pub(crate) i32, pub(crate) String);

impl From<tonic::Status> for CallStatus {
    fn from(status: tonic::Status) -> Self {
        Self(status.code().into(), status.message().to_owned())
    }
}

/// A response message or the end of a call.
#[derive(Debug)]
pub(crate) enum CallEvent {
    Message(Bytes),
    Closed(CallStatus),
}

/// A gRPC connection to an orderer.
#[derive(Clone)]
pub(crate) struct GrpcConnection {
    channel: Channel,
}

impl GrpcConnection {
    /// Connects to an orderer, optionally with a client certificate.
    pub(crate) async fn open(
        port: u16,
        identity: Option<&Identity>,
    ) -> Result<Self, tonic::transport::Error> {
        let roots = Certificate::from_pem(fs::read(fixture(ROOTS)).unwrap());
        let mut tls = ClientTlsConfig::new().ca_certificate(roots).domain_name("localhost");
        if let Some(own) = identity {
            let identity = tonic::transport::Identity::from_pem(&own.certificate, &own.key);
            tls = tls.identity(identity);
        }
        let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{port}"))
            .and_then(|endpoint| endpoint.tls_config(tls))
            .unwrap();
        let channel = endpoint.connect().await?;
        Ok(Self { channel })
    }

    pub(crate) fn health(&self) -> HealthClient<Channel> {
        HealthClient::new(self.channel.clone())
    }

    pub(crate) async fn broadcast(&self) -> Call {
        self.call(BROADCAST).await.unwrap()
    }

    pub(crate) async fn deliver(&self) -> Call {
        self.call(DELIVER).await.unwrap()
    }

    pub(crate) async fn step(&self) -> Result<Call, CallStatus> {
        self.call(STEP).await
    }

    async fn call(&self, path: &'static str) -> Result<Call, CallStatus> {
        let (sender, requests) = mpsc::unbounded_channel();
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let opening = async {
            grpc.ready().await.expect("the connection is ready");
            let requests = Request::new(UnboundedReceiverStream::new(requests));
            let path = PathAndQuery::from_static(path);
            grpc.streaming(requests, path, RawCodec).await
        };
        let responses = timeout(TIMEOUT, opening)
            .await
            .expect("the call starts in time")
            .map_err(CallStatus::from)?;
        Ok(Call { sender, responses: responses.into_inner() })
    }

    /// Broadcasts one envelope and returns the response's status and info.
    pub(crate) async fn submit(&self, envelope: Bytes) -> (i32, String) {
        let mut call = self.broadcast().await;
        call.send(envelope);
        call.response().await.unwrap()
    }

    /// Like [`Self::submit`], but retries while the orderer has no leader. That rejection has no
    /// side effects.
    pub(crate) async fn submit_with_retry(&self, envelope: Bytes) -> (i32, String) {
        until("the orderer has a leader", async || {
            let (status, info) = self.submit(envelope.clone()).await;
            let leaderless = status == 503 && info == "no Raft leader";
            (!leaderless).then_some((status, info))
        })
        .await
    }

    /// Sends a Deliver request for a finite range. Returns the blocks and the final status.
    ///
    /// Retries after status 503, which an orderer returns while it has no leader.
    pub(crate) async fn deliver_with_retry(&self, request: Bytes) -> (Vec<StoredBlock>, i32) {
        until("Deliver returns a status other than 503", async || {
            let mut call = self.deliver().await;
            call.send(request.clone());
            let mut blocks = Vec::new();
            let status = loop {
                match call.delivery().await.unwrap() {
                    Delivery::Block(block) => blocks.push(block),
                    Delivery::Status(status) => break status,
                }
            };
            (status != 503).then_some((blocks, status))
        })
        .await
    }
}

/// A bidirectional streaming call. Dropping it ends the call.
pub(crate) struct Call {
    sender: mpsc::UnboundedSender<Bytes>,
    responses: Streaming<Bytes>,
}

impl Call {
    /// Sends a request. If the call has ended, nothing happens.
    pub(crate) fn send(&self, request: Bytes) {
        let _ = self.sender.send(request);
    }

    /// Waits for the next event.
    pub(crate) async fn next(&mut self) -> CallEvent {
        self.next_within(TIMEOUT).await.expect("the call responds or ends in time")
    }

    /// Returns the next event, or `None` if there is none within `limit`.
    pub(crate) async fn next_within(&mut self, limit: Duration) -> Option<CallEvent> {
        Some(match timeout(limit, self.responses.message()).await.ok()? {
            Ok(Some(message)) => CallEvent::Message(message),
            Ok(None) => CallEvent::Closed(CallStatus(0, String::new())),
            Err(status) => CallEvent::Closed(status.into()),
        })
    }

    /// Returns the next event if one arrives almost immediately.
    pub(crate) async fn try_next(&mut self) -> Option<CallEvent> {
        self.next_within(SILENCE).await
    }

    /// Returns the status and info of the next Broadcast response.
    pub(crate) async fn response(&mut self) -> Result<(i32, String), CallStatus> {
        match self.next().await {
            CallEvent::Message(message) => {
                let response = BroadcastResponse::decode(message).unwrap();
                Ok((response.status, response.info))
            }
            CallEvent::Closed(ended) => Err(ended),
        }
    }

    /// Returns the next Deliver response.
    pub(crate) async fn delivery(&mut self) -> Result<Delivery, CallStatus> {
        match self.next().await {
            CallEvent::Message(message) => Ok(Delivery::read(message)),
            CallEvent::Closed(ended) => Err(ended),
        }
    }

    /// Returns the next Deliver response, which must be a block.
    pub(crate) async fn block(&mut self) -> StoredBlock {
        match self.delivery().await {
            Ok(Delivery::Block(block)) => block,
            other => panic!("not a block: {other:?}"),
        }
    }
}

/// A Deliver response.
#[derive(Debug)]
pub(crate) enum Delivery {
    Block(StoredBlock),
    Status(i32),
}

impl Delivery {
    pub(crate) fn read(message: Bytes) -> Self {
        match DeliverResponse::decode(message).unwrap().r#type {
            Some(Type::Block(block)) => Self::Block(StoredBlock::new(&block).unwrap()),
            Some(Type::Status(status)) => Self::Status(status),
            other => panic!("neither block nor status: {other:?}"),
        }
    }
}
