//! Client calls that transfer attachments in chunks.

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::hash::Hasher;
use quorate_ledger::AttachmentId;
use tokio::time::timeout;
use tonic::Streaming;

use crate::api::{ATTACHMENT_CHUNK_BYTES, MAX_ATTACHMENT_BYTES};
use crate::client::{Client, ClientError, invalid_response};
use crate::methods::Method;
use crate::wire::{WireError, proto};

/// The timeout of an upload grows by one second for this many bytes.
const MIN_UPLOAD_BYTES_PER_SECOND: u64 = 256 * 1024;

/// How often a download starts again after an interruption.
const MAX_RESTARTS: u32 = 3;

impl Client {
    /// Uploads an attachment and returns its id, which is the hash of its contents.
    pub async fn upload_attachment(&self, bytes: &[u8]) -> Result<AttachmentId, ClientError> {
        let bytes = bytes.to_vec();
        let size = bytes.len() as u64;
        let read = move |offset: u64, chunk: &mut [u8]| {
            chunk.copy_from_slice(&bytes[offset as usize..][..chunk.len()]);
            true
        };
        self.upload_attachment_from(size, read).await
    }

    /// Like [`Self::upload_attachment`], for `size` bytes that need not fit in memory.
    ///
    /// `read` fills a chunk with the bytes at an offset. A retry reads them again. If `read` returns
    /// false, the node rejects the upload.
    pub async fn upload_attachment_from(
        &self,
        size: u64,
        read: impl Fn(u64, &mut [u8]) -> bool + Send + Sync + 'static,
    ) -> Result<AttachmentId, ClientError> {
        let mut call = Method::UploadAttachment.call_spec(self);
        self.wait_for_connection(&call).await?;
        let seconds = size.min(MAX_ATTACHMENT_BYTES as u64) / MIN_UPLOAD_BYTES_PER_SECOND;
        call.deadline += Duration::from_secs(seconds);
        call.attempt_timeout += Duration::from_secs(seconds);
        let read = Arc::new(read);
        let chunks = (0..size).step_by(ATTACHMENT_CHUNK_BYTES).map_while(move |offset| {
            let mut data = vec![0; (size - offset).min(ATTACHMENT_CHUNK_BYTES as u64) as usize];
            let size = (offset == 0).then_some(size);
            read(offset, &mut data).then_some(proto::AttachmentChunk { data, size })
        });
        self.call(call, chunks, |stub, request| async move {
            stub.generated().upload_attachment(request.map(tokio_stream::iter)).await
        })
        .await
    }

    /// Downloads an attachment into memory, and verifies that its hash matches `id`.
    pub async fn open_attachment(&self, id: AttachmentId) -> Result<Vec<u8>, ClientError> {
        let mut download = self.download_attachment(id).await?;
        let mut bytes = Vec::new();
        while let Some(chunk) = download.next().await? {
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }

    /// Starts to download an attachment that need not fit in memory.
    pub async fn download_attachment(
        &self,
        id: AttachmentId,
    ) -> Result<AttachmentDownload, ClientError> {
        Ok(AttachmentDownload {
            client: self.clone(),
            id,
            chunks: self.request_chunks(id).await?,
            streamed: 0,
            returned: 0,
            restarts: 0,
            hasher: Hasher::default(),
        })
    }

    async fn request_chunks(
        &self,
        id: AttachmentId,
    ) -> Result<Streaming<proto::AttachmentChunk>, ClientError> {
        let call = Method::OpenAttachment.call_spec(self);
        self.call_with_retry(call, |stub, _| async move {
            stub.generated().open_attachment(proto::AttachmentRequest { id: id.to_string() }).await
        })
        .await
    }
}

/// The chunks of an attachment. They can be trusted only once [`Self::next`] has returned `None`.
pub struct AttachmentDownload {
    client: Client,
    id: AttachmentId,
    chunks: Streaming<proto::AttachmentChunk>,
    /// The bytes that have arrived in `chunks`. After a restart, they repeat the returned ones.
    streamed: usize,
    returned: usize,
    restarts: u32,
    hasher: Hasher,
}

impl AttachmentDownload {
    /// Returns the next chunk, or `None` if the content is complete and matches its id. The call
    /// timeout applies to each chunk. Cancellation-safe.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, ClientError> {
        loop {
            let call = Method::OpenAttachment.call_spec(&self.client);
            let invalid = |reason: &str| invalid_response(call, WireError::new("data", reason));
            match timeout(call.attempt_timeout, self.chunks.message()).await {
                Ok(Ok(Some(chunk))) => {
                    let mut data = chunk.data;
                    let repeated = self.returned.saturating_sub(self.streamed).min(data.len());
                    self.streamed += data.len();
                    if self.streamed > MAX_ATTACHMENT_BYTES {
                        return Err(invalid("exceeds the maximum size of an attachment"));
                    }
                    data.drain(..repeated);
                    self.returned += data.len();
                    self.hasher.update(&data);
                    if !data.is_empty() {
                        return Ok(Some(data));
                    }
                }
                Ok(Ok(None)) if AttachmentId::new(self.hasher.hash()) == self.id => {
                    return Ok(None);
                }
                Ok(Ok(None)) => return Err(invalid("does not match the requested attachment id")),
                Ok(Err(status)) if self.restarts == MAX_RESTARTS => {
                    let reason = format!("is incomplete: {}", status.message());
                    return Err(invalid_response(call, WireError::new("data", reason)));
                }
                Err(_) if self.restarts == MAX_RESTARTS => {
                    let waited = call.started.elapsed();
                    return Err(ClientError::TimedOut { method: call.method, waited });
                }
                Ok(Err(_)) | Err(_) => {
                    self.chunks = self.client.request_chunks(self.id).await?;
                    self.streamed = 0;
                    self.restarts += 1;
                }
            }
        }
    }
}
