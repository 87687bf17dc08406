//! The content of an attachment on its way between a transport and the node.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::MAX_ATTACHMENT_BYTES;
use crate::error::{ErrorCode, RpcError, RpcResult};

/// How long a node waits for the next bytes of an upload.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

type Chunks = BoxStream<'static, RpcResult<Vec<u8>>>;

/// The content of an attachment, as a stream that can be read once. Its JSON has only the size.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub struct AttachmentContent {
    /// The size in bytes, unless it is an upload that does not declare one.
    pub size: Option<u64>,
    #[serde(skip)]
    chunks: Arc<Mutex<Option<Chunks>>>,
}

impl AttachmentContent {
    /// Wraps the `chunks` of the content.
    pub fn new(
        size: Option<u64>,
        chunks: impl Stream<Item = RpcResult<Vec<u8>>> + Send + 'static,
    ) -> Self {
        Self { size, chunks: Arc::new(Mutex::new(Some(chunks.boxed()))) }
    }

    /// Wraps the `chunks` that a client sends. They end with an error if the client stalls, or if the
    /// content is empty, too large or not of the declared `size`.
    pub fn upload(
        size: Option<u64>,
        chunks: impl Stream<Item = RpcResult<Vec<u8>>> + Send + 'static,
    ) -> Self {
        let checked =
            stream::try_unfold((chunks.boxed(), 0), move |(mut chunks, read)| async move {
                let next = tokio::time::timeout(UPLOAD_IDLE_TIMEOUT, chunks.next()).await;
                let stalled =
                    |_| RpcError::new(ErrorCode::TimedOut, "timed out reading the attachment");
                let Some(chunk) = next.map_err(stalled)?.transpose()? else {
                    check_size(read)?;
                    return match size.filter(|size| *size != read) {
                        Some(size) => Err(RpcError::invalid(format!(
                            "the upload ended after {read} bytes, but declared {size}"
                        ))),
                        None => Ok(None),
                    };
                };
                let read = read + chunk.len() as u64;
                check_size(read.max(1))?;
                Ok(Some((chunk, (chunks, read))))
            });
        Self::new(size, checked)
    }

    /// Takes the stream, which clones share.
    pub fn into_chunks(self) -> BoxStream<'static, RpcResult<Vec<u8>>> {
        let taken = self.chunks.lock().ok().and_then(|mut chunks| chunks.take());
        let missing = || Err(RpcError::internal("the content of the attachment was already read"));
        taken.unwrap_or_else(|| stream::iter([missing()]).boxed())
    }

    /// Rejects a declared size that is 0 or exceeds [`MAX_ATTACHMENT_BYTES`].
    pub(crate) fn check_declared_size(&self) -> RpcResult<()> {
        self.size.map_or(Ok(()), check_size)
    }
}

impl fmt::Debug for AttachmentContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AttachmentContent").field("size", &self.size).finish_non_exhaustive()
    }
}

fn check_size(bytes: u64) -> RpcResult<()> {
    if bytes == 0 {
        return Err(RpcError::invalid("an attachment must not be empty"));
    }
    if bytes > MAX_ATTACHMENT_BYTES as u64 {
        let message = format!("an attachment must not exceed {MAX_ATTACHMENT_BYTES} bytes");
        return Err(RpcError::new(ErrorCode::TooLarge, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;

    #[tokio::test]
    async fn upload_is_checked_while_it_arrives() {
        const HALF: usize = MAX_ATTACHMENT_BYTES / 2;
        for (size, lengths, expected) in [
            (None, vec![HALF, HALF], None),
            (None, vec![HALF, HALF, 1], Some(ErrorCode::TooLarge)),
            (None, vec![0], Some(ErrorCode::InvalidArgument)),
            (Some(3), vec![1, 2], None),
            (Some(3), vec![2], Some(ErrorCode::InvalidArgument)),
        ] {
            let chunks = stream::iter(lengths).map(|length| Ok(vec![0; length]));
            let chunks = AttachmentContent::upload(size, chunks).into_chunks();
            let result = chunks.try_for_each(|_| async { Ok(()) }).await;
            assert_eq!(result.err().map(|error| error.code), expected);
        }
    }
}
