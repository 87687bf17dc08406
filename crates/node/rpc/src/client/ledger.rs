//! What the node knows: its vault, transactions, attachments, and the network.

use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::VaultQuery;
use quorate_ledger::{AttachmentId, TxId};

use super::{
    Client, ClientError, NetworkMapWatcher, TrackFrom, VaultTracker, bad_answer, empty, timed,
};
use crate::api;
use crate::error::RpcError;
use crate::method::Method;
use crate::wire::{self, WireError, proto};

impl Client {
    /// States that match a query, one page.
    pub async fn vault_query(&self, query: &VaultQuery) -> Result<api::VaultPage, ClientError> {
        let method = Method::VaultQuery;
        let query_json = serde_json::to_string(query).map_err(|error| ClientError::Refused {
            method: method.name(),
            error: RpcError::invalid(format!("the query has no JSON form: {error}")),
        })?;
        let request = proto::VaultQueryRequest { query_json };
        self.call(self.call_of(method), |mut stub, timeout| {
            let request = timed(request.clone(), timeout);
            async move { stub.vault_query(request).await }
        })
        .await
    }

    /// Updates of the vault after a place, without gap or repetition over reconnections and
    /// failovers. To continue after the application's own restart, keep the cursor of the last
    /// update that was dealt with.
    pub async fn vault_track(&self, from: TrackFrom) -> Result<VaultTracker, ClientError> {
        VaultTracker::open(self.clone(), from).await
    }

    /// A recorded transaction.
    pub async fn transaction(&self, id: TxId) -> Result<api::Transaction, ClientError> {
        let request = proto::TransactionRequest { tx: id.to_string() };
        let call = self.call_of(Method::Transaction);
        self.call(call, |mut stub, timeout| {
            let request = timed(request.clone(), timeout);
            async move { stub.transaction(request).await }
        })
        .await
    }

    /// Stores an attachment; answers its id, which is its hash.
    pub async fn upload_attachment(&self, bytes: &[u8]) -> Result<AttachmentId, ClientError> {
        let call = self.call_of(Method::UploadAttachment);
        let chunks: Vec<_> = bytes
            .chunks(api::ATTACHMENT_CHUNK_BYTES)
            .map(|data| proto::AttachmentChunk {
                data: data.to_vec(),
            })
            .collect();
        let reply = self
            .exchange(call, |mut stub, timeout| {
                let request = timed(tokio_stream::iter(chunks.clone()), timeout);
                async move { stub.upload_attachment(request).await }
            })
            .await?;
        wire::parsed("id", &reply.id).map_err(|source| bad_answer(call, source))
    }

    /// Whether the node has an attachment.
    pub async fn attachment_exists(&self, id: AttachmentId) -> Result<bool, ClientError> {
        let request = proto::AttachmentRequest { id: id.to_string() };
        let call = self.call_of(Method::AttachmentExists);
        self.yes_or_no(call, |mut stub, timeout| {
            let request = timed(request.clone(), timeout);
            async move { stub.attachment_exists(request).await }
        })
        .await
    }

    /// Which attachments the node has, oldest first. There are ten thousand in an answer at most; whoever wants later
    /// ones asks again from the time of the last.
    pub async fn query_attachments(
        &self,
        query: api::AttachmentQuery,
    ) -> Result<Vec<api::AttachmentInfo>, ClientError> {
        let request: proto::AttachmentQuery = query.into();
        let call = self.call_of(Method::QueryAttachments);
        self.call(call, |mut stub, timeout| {
            let request = timed(request.clone(), timeout);
            async move { stub.query_attachments(request).await }
        })
        .await
    }

    /// An attachment's bytes, checked against its id.
    pub async fn open_attachment(&self, id: AttachmentId) -> Result<Vec<u8>, ClientError> {
        let request = proto::AttachmentRequest { id: id.to_string() };
        let call = self.call_of(Method::OpenAttachment);
        let bytes = self
            .exchange(call, |mut stub, timeout| {
                let request = timed(request.clone(), timeout);
                async move {
                    let mut pieces = stub.open_attachment(request).await?.into_inner();
                    let mut bytes = Vec::new();
                    while let Some(piece) = pieces.message().await? {
                        if bytes.len() + piece.data.len() > api::MAX_ATTACHMENT_BYTES {
                            return Err(tonic::Status::out_of_range(
                                "the attachment is larger than any can be",
                            ));
                        }
                        bytes.extend_from_slice(&piece.data);
                    }
                    Ok(tonic::Response::new(bytes))
                }
            })
            .await?;
        if api::attachment_id(&bytes) != id {
            let source = WireError {
                field: "data",
                reason: "is not the attachment that was asked for".into(),
            };
            return Err(bad_answer(call, source));
        }
        Ok(bytes)
    }

    /// The party of a legal name, if the network map has it.
    pub async fn party_from_name(&self, name: &X500Name) -> Result<Option<Party>, ClientError> {
        let request = proto::PartyFromNameRequest {
            name: name.to_string(),
        };
        let call = self.call_of(Method::WellKnownPartyFromX500Name);
        let reply = self
            .exchange(call, |mut stub, timeout| {
                let request = timed(request.clone(), timeout);
                async move { stub.party_from_name(request).await }
            })
            .await?;
        let party = reply.party.map(wire::party_in).transpose();
        party.map_err(|source| bad_answer(call, source))
    }

    /// The notaries of the network.
    pub async fn notary_identities(&self) -> Result<Vec<Party>, ClientError> {
        let call = self.call_of(Method::NotaryIdentities);
        self.call(call, |mut stub, timeout| async move {
            stub.notary_identities(empty(timeout)).await
        })
        .await
    }

    /// The network parameters in force, and those that are proposed.
    pub async fn network_parameters(&self) -> Result<api::NetworkParameters, ClientError> {
        let call = self.call_of(Method::NetworkParameters);
        self.call(call, |mut stub, timeout| async move {
            stub.network_parameters(empty(timeout)).await
        })
        .await
    }

    /// Accepts the proposed network parameters with this hash; they come into force at their deadline.
    pub async fn accept_new_network_parameters(&self, hash: SecureHash) -> Result<(), ClientError> {
        let request = proto::AcceptParametersRequest {
            parameters_hash: hash.to_string(),
        };
        let call = self.call_of(Method::AcceptNewNetworkParameters);
        self.exchange(call, |mut stub, timeout| {
            let request = timed(request.clone(), timeout);
            async move { stub.accept_new_network_parameters(request).await }
        })
        .await
        .map(drop)
    }

    /// All entries of the network map.
    pub async fn network_map_snapshot(&self) -> Result<Vec<api::NodeInfo>, ClientError> {
        let call = self.call_of(Method::NetworkMapSnapshot);
        self.call(call, |mut stub, timeout| async move {
            stub.network_map_snapshot(empty(timeout)).await
        })
        .await
    }

    /// The entries of the network map, and then every change.
    pub async fn watch_network_map(&self) -> Result<NetworkMapWatcher, ClientError> {
        NetworkMapWatcher::open(self.clone()).await
    }
}
