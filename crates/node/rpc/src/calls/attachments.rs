//! Client calls that transfer attachments in chunks.

use quorate_ledger::AttachmentId;

use crate::api;
use crate::client::{Client, ClientError, invalid_response};
use crate::methods::Method;
use crate::wire::{WireError, proto};

impl Client {
    /// Uploads an attachment and returns its id, which is the hash of its contents.
    pub async fn upload_attachment(&self, bytes: &[u8]) -> Result<AttachmentId, ClientError> {
        let chunks: Vec<_> = bytes
            .chunks(api::ATTACHMENT_CHUNK_BYTES)
            .map(|data| proto::AttachmentChunk { data: data.to_vec() })
            .collect();
        let call = Method::UploadAttachment.call_spec(self);
        self.call(call, chunks, |stub, request| async move {
            stub.generated().upload_attachment(request.map(tokio_stream::iter)).await
        })
        .await
    }

    /// Downloads an attachment and verifies that its hash matches `id`.
    pub async fn open_attachment(&self, id: AttachmentId) -> Result<Vec<u8>, ClientError> {
        let request = proto::AttachmentRequest { id: id.to_string() };
        let call = Method::OpenAttachment.call_spec(self);
        let download = self.call(call, request, |stub, request| async move {
            let mut chunks = stub.generated().open_attachment(request).await?.into_inner();
            let mut bytes = Vec::<u8>::new();
            while let Some(chunk) = chunks.message().await? {
                if bytes.len() + chunk.data.len() > api::MAX_ATTACHMENT_BYTES {
                    return Err(tonic::Status::out_of_range(
                        "the attachment exceeds the maximum attachment size",
                    ));
                }
                bytes.extend_from_slice(&chunk.data);
            }
            Ok(tonic::Response::new(bytes))
        });
        let bytes: Vec<u8> = download.await?;
        if api::attachment_id(&bytes) != id {
            let source = WireError::new("data", "does not match the requested attachment id");
            return Err(invalid_response(call, source));
        }
        Ok(bytes)
    }
}
