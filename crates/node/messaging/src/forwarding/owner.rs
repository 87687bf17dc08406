//! Receives the messages that another instance forwards, as if their peer had sent them.

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt as _;
use quorate_identity::{CertificatePath, X500Name};
use quorate_runtime::Shutdown;
use quorate_runtime::listener::Slot;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::greeting::{ChannelBinding, accept_forwarder};
use super::{ACKNOWLEDGED, decode_batch};
use crate::context::Context;
use crate::peers::Peer;
use crate::queues::{Durable, Incoming};
use crate::transport::BoxStream;
use crate::transport::accept::ServerStream;
use crate::transport::query_frame::read_frame;

/// The bytes by which a batch may exceed its largest message.
const BATCH_OVERHEAD_BYTES: usize = 8 * 1024 * 1024;

/// Serves a TLS connection to the forwarding port until it closes. It holds `slot` until the client
/// has shown that it is another instance.
pub(crate) async fn serve(
    context: Arc<Context>,
    shutdown: Shutdown,
    slot: Slot,
    stream: ServerStream,
    client: CertificatePath,
    from: SocketAddr,
) {
    let greeting = timeout(context.options.handshake_timeout, greet(&context, stream, &client));
    let Some(Ok(greeted)) = shutdown.run(slot.run(greeting)).await else { return };
    let (stream, name) = match greeted.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(greeted) => greeted,
        Err(error) => {
            tracing::debug!(%from, "rejected a connection to the forwarding port: {error}");
            return;
        }
    };
    let peer = context.peers.get_or_insert(&name);
    let stream = context.open.register(stream, client);
    let (reader, writer) = tokio::io::split(stream);
    // The relay's budget bounds both queues.
    let (arrived, batches) = unbounded_channel();
    let (delivered, durables) = unbounded_channel();
    // The relay stores what is not acknowledged, so no delivery starts after the connection's end.
    let ended = CancellationToken::new();
    let reading = async {
        shutdown.run(ended.run_until_cancelled(read(&context, reader, arrived))).await;
        ended.cancel();
    };
    let delivering = deliver(&context, &peer, batches, delivered, &ended);
    let acknowledging = async {
        acknowledge(writer, durables).await;
        ended.cancel();
    };
    tokio::join!(reading, delivering, acknowledging);
    context.peers.remove_if_unused(&peer);
}

/// Authenticates the client, and returns the peer whose messages the connection carries.
async fn greet(
    context: &Context,
    stream: ServerStream,
    client: &CertificatePath,
) -> io::Result<(BoxStream, X500Name)> {
    if *client.name() != context.options.own_name {
        return Err(io::Error::other(format!("{} is another node", client.name())));
    }
    let options = context.options.forwarding.as_ref().expect("the forwarding port is open");
    let binding = ChannelBinding::of(stream.get_ref().1)?;
    let mut stream: BoxStream = stream;
    let peer = accept_forwarder(&mut stream, &binding, &options.key, &context.instances).await?;
    Ok((stream, peer))
}

async fn read(
    context: &Context,
    mut reader: ReadHalf<BoxStream>,
    arrived: UnboundedSender<Vec<Incoming>>,
) {
    let limit = context.options.max_message_bytes.saturating_add(BATCH_OVERHEAD_BYTES);
    while let Ok(batch) = read_frame(&mut reader, limit).await.and_then(|it| decode_batch(&it)) {
        let _ = arrived.send(batch);
    }
}

/// Delivers all waiting batches together, until a delivery fails. A delivery is never cancelled.
async fn deliver<'a>(
    context: &'a Context,
    peer: &Peer,
    mut batches: UnboundedReceiver<Vec<Incoming>>,
    delivered: UnboundedSender<(usize, Durable<'a>)>,
    ended: &CancellationToken,
) {
    while let Some(mut messages) = batches.recv().await
        && let Some(_one_at_a_time) = ended.run_until_cancelled(peer.delivery_lock.lock()).await
    {
        let mut count = 1;
        while let Ok(next) = batches.try_recv() {
            messages.extend(next);
            count += 1;
        }
        match context.inbound.deliver(peer.name.clone(), messages).await {
            Ok(durable) => drop(delivered.send((count, durable))),
            Err(error) => return drop(delivered.send((count, ready(Err(error)).boxed()))),
        }
    }
}

/// Acknowledges the batches of each delivery once they are durable, until one fails.
async fn acknowledge(
    mut writer: WriteHalf<BoxStream>,
    mut durables: UnboundedReceiver<(usize, Durable<'_>)>,
) {
    let mut is_open = true;
    while let Some((count, durable)) = durables.recv().await {
        if durable.await.is_err() {
            break;
        }
        // Even if nobody reads the acknowledgements, the dispatched messages should be stored.
        is_open = is_open
            && writer.write_all(&vec![ACKNOWLEDGED; count]).await.is_ok()
            && writer.flush().await.is_ok();
    }
}
