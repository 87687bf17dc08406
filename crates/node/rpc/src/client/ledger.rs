//! Client calls for the vault, transactions, attachments and network information.

use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::VaultQuery;
use quorate_ledger::{AttachmentId, TxId};

use super::{
    Client, ClientError, NetworkMapWatcher, TrackFrom, VaultTracker, empty_request,
    invalid_response, request_with_timeout,
};
use crate::api;
use crate::error::RpcError;
use crate::method::Method;
use crate::wire::{self, WireError, proto};

impl Client {
    /// Returns one page of the vault states that match `query`.
    pub async fn vault_query(&self, query: &VaultQuery) -> Result<api::VaultPage, ClientError> {
        let method = Method::VaultQuery;
        let query_json = serde_json::to_string(query).map_err(|error| ClientError::Rejected {
            method: method.name(),
            error: RpcError::invalid(format!("cannot encode the vault query as JSON: {error}")),
        })?;
        let request = proto::VaultQueryRequest { query_json };
        self.call(self.call_spec(method), |mut stub, timeout| {
            let request = request_with_timeout(request.clone(), timeout);
            async move { stub.vault_query(request).await }
        })
        .await
    }

    /// Returns a stream of vault updates that starts at `from`, without gaps or duplicates across
    /// reconnections and failovers. To resume after the application restarts, store the cursor of
    /// the last processed update.
    pub async fn vault_track(&self, from: TrackFrom) -> Result<VaultTracker, ClientError> {
        VaultTracker::open(self.clone(), from).await
    }

    /// Returns the recorded transaction with this id.
    pub async fn transaction(&self, id: TxId) -> Result<api::Transaction, ClientError> {
        let request = proto::TransactionRequest { tx: id.to_string() };
        let call = self.call_spec(Method::Transaction);
        self.call(call, |mut stub, timeout| {
            let request = request_with_timeout(request.clone(), timeout);
            async move { stub.transaction(request).await }
        })
        .await
    }

    /// Uploads an attachment and returns its id, which is the hash of its contents.
    pub async fn upload_attachment(&self, bytes: &[u8]) -> Result<AttachmentId, ClientError> {
        let call = self.call_spec(Method::UploadAttachment);
        let chunks: Vec<_> = bytes
            .chunks(api::ATTACHMENT_CHUNK_BYTES)
            .map(|data| proto::AttachmentChunk {
                data: data.to_vec(),
            })
            .collect();
        let reply = self
            .call_with_retry(call, |mut stub, timeout| {
                let request = request_with_timeout(tokio_stream::iter(chunks.clone()), timeout);
                async move { stub.upload_attachment(request).await }
            })
            .await?;
        wire::parse_field("id", &reply.id).map_err(|source| invalid_response(call, source))
    }

    /// Returns whether the node has the attachment with this id.
    pub async fn attachment_exists(&self, id: AttachmentId) -> Result<bool, ClientError> {
        let request = proto::AttachmentRequest { id: id.to_string() };
        let call = self.call_spec(Method::AttachmentExists);
        self.call_bool(call, |mut stub, timeout| {
            let request = request_with_timeout(request.clone(), timeout);
            async move { stub.attachment_exists(request).await }
        })
        .await
    }

    /// Lists the attachments that match `query`, oldest first. A response holds at most 10,000
    /// entries. To get more, query again from the time of the last entry.
    pub async fn query_attachments(
        &self,
        query: api::AttachmentQuery,
    ) -> Result<Vec<api::AttachmentInfo>, ClientError> {
        let request: proto::AttachmentQuery = query.into();
        let call = self.call_spec(Method::QueryAttachments);
        self.call(call, |mut stub, timeout| {
            let request = request_with_timeout(request.clone(), timeout);
            async move { stub.query_attachments(request).await }
        })
        .await
    }

    /// Downloads an attachment and verifies that its hash matches `id`.
    pub async fn open_attachment(&self, id: AttachmentId) -> Result<Vec<u8>, ClientError> {
        let request = proto::AttachmentRequest { id: id.to_string() };
        let call = self.call_spec(Method::OpenAttachment);
        let bytes = self
            .call_with_retry(call, |mut stub, timeout| {
                let request = request_with_timeout(request.clone(), timeout);
                async move {
                    let mut chunks = stub.open_attachment(request).await?.into_inner();
                    let mut bytes = Vec::new();
                    while let Some(chunk) = chunks.message().await? {
                        if bytes.len() + chunk.data.len() > api::MAX_ATTACHMENT_BYTES {
                            return Err(tonic::Status::out_of_range(
                                "the attachment exceeds the maximum attachment size",
                            ));
                        }
                        bytes.extend_from_slice(&chunk.data);
                    }
                    Ok(tonic::Response::new(bytes))
                }
            })
            .await?;
        if api::attachment_id(&bytes) != id {
            let source = WireError {
                field: "data",
                reason: "does not match the requested attachment id".into(),
            };
            return Err(invalid_response(call, source));
        }
        Ok(bytes)
    }

    /// Looks up the party with this legal name in the network map.
    pub async fn party_from_name(&self, name: &X500Name) -> Result<Option<Party>, ClientError> {
        let request = proto::PartyFromNameRequest {
            name: name.to_string(),
        };
        let call = self.call_spec(Method::WellKnownPartyFromX500Name);
        let reply = self
            .call_with_retry(call, |mut stub, timeout| {
                let request = request_with_timeout(request.clone(), timeout);
                async move { stub.party_from_name(request).await }
            })
            .await?;
        let party = reply.party.map(wire::party_from_proto).transpose();
        party.map_err(|source| invalid_response(call, source))
    }

    /// Lists the notaries of the network.
    pub async fn notary_identities(&self) -> Result<Vec<Party>, ClientError> {
        let call = self.call_spec(Method::NotaryIdentities);
        self.call(call, |mut stub, timeout| async move {
            stub.notary_identities(empty_request(timeout)).await
        })
        .await
    }

    /// Returns the current network parameters and any proposed update.
    pub async fn network_parameters(&self) -> Result<api::NetworkParameters, ClientError> {
        let call = self.call_spec(Method::NetworkParameters);
        self.call(call, |mut stub, timeout| async move {
            stub.network_parameters(empty_request(timeout)).await
        })
        .await
    }

    /// Accepts the proposed network parameters with this hash. They take effect at the update
    /// deadline.
    pub async fn accept_new_network_parameters(&self, hash: SecureHash) -> Result<(), ClientError> {
        let request = proto::AcceptParametersRequest {
            parameters_hash: hash.to_string(),
        };
        let call = self.call_spec(Method::AcceptNewNetworkParameters);
        self.call_with_retry(call, |mut stub, timeout| {
            let request = request_with_timeout(request.clone(), timeout);
            async move { stub.accept_new_network_parameters(request).await }
        })
        .await
        .map(drop)
    }

    /// Returns all entries of the network map.
    pub async fn network_map_snapshot(&self) -> Result<Vec<api::NodeInfo>, ClientError> {
        let call = self.call_spec(Method::NetworkMapSnapshot);
        self.call(call, |mut stub, timeout| async move {
            stub.network_map_snapshot(empty_request(timeout)).await
        })
        .await
    }

    /// Returns a stream of the current network map entries and their later changes.
    pub async fn watch_network_map(&self) -> Result<NetworkMapWatcher, ClientError> {
        NetworkMapWatcher::open(self.clone()).await
    }
}
