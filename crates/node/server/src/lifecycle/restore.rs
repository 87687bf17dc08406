//! Prepares a database that was restored from a backup, before the node runs again.
//!
//! The node cannot detect a restore by itself. Without this step, peers would silently drop its
//! next messages as duplicates. The step must also be explicit: if the node was started on an old
//! copy by mistake, peers must keep their messages until the latest copy is back.

use std::time::Duration;

use quorate_flow::{Envelope, FlowId, SessionMessage};
use quorate_storage::lease::{self, AcquireOutcome, Candidate, Holder, Policy};
use quorate_storage::{CommitError, Relevance, Store, UnitOfWork, Writer};

use super::prepared::LEASE_RESOURCE;
use crate::config::{DEFAULT_UPDATE_INTERVAL, DEFAULT_WAIT_INTERVAL, NodeConfiguration};
use crate::flows::dispatch::is_notarisation;

/// The number of inbox messages read per query.
const INBOX_PAGE_SIZE: u32 = 1_000;

/// The error sent to peers whose session requests are dropped after a database restore.
const RESTORED_MESSAGE: &str = "the node was restored from a backup and does not know whether it \
     has already responded to this session";

/// An error that prevents a node's database from being marked as restored from a backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MarkRestoredError {
    /// The database cannot be marked as restored while an instance of the node holds the lease.
    #[error(
        "{holder} is the active instance of this node, or was until recently; stop it and \
         try again, at the latest in {expires_in:.0?}"
    )]
    LeaseHeld {
        /// The name of the node instance that holds the lease and is therefore active.
        holder: String,
        /// The time until the lease expires unless its holder renews it.
        expires_in: Duration,
    },
    /// The node is a notary that records spent states in this database, so an old copy would allow
    /// double spends.
    #[error(
        "this node is a notary that records spent states in this database, so an old copy \
         would allow double spends; restore the latest available copy. If recent spends are \
         lost, issuers must reissue this notary's states under another notary"
    )]
    Notary,
    /// The database that is to be marked as restored from a backup cannot be opened or read.
    #[error("cannot use the database")]
    Store(#[from] quorate_storage::Error),
    /// The write that marks the database as restored from a backup failed.
    #[error("cannot write to the database")]
    Commit(#[from] CommitError),
}

/// Records in a node's database that it was restored from a backup. See [`UnitOfWork::restored()`].
/// Holds the lease while it writes.
///
/// # Errors
/// Returns a [`MarkRestoredError`] if the node is running, if it is a notary that stores spent
/// states in this database, or if the database fails.
pub async fn mark_restored(
    configuration: &NodeConfiguration,
    store: &Store,
) -> Result<(), MarkRestoredError> {
    let notary = configuration.notary.as_ref();
    if notary.is_some_and(|notary| notary.shared_database.is_none()) {
        return Err(MarkRestoredError::Notary);
    }
    let exclusion = &configuration.mutual_exclusion;
    // A node without mutual exclusion also renews its lease, so a running one is still detected.
    let (update_interval, wait_interval) = if exclusion.enabled {
        (exclusion.update_interval, exclusion.wait_interval)
    } else {
        (DEFAULT_UPDATE_INTERVAL, DEFAULT_WAIT_INTERVAL)
    };
    let policy = Policy::Exclusive {
        update_interval,
        wait_interval,
    };
    let holder = Holder::this_process(
        exclusion.machine_name.clone(),
        configuration.base_directory.to_string_lossy(),
    );
    let mut candidate = Candidate::new(store, LEASE_RESOURCE, holder, policy);
    let fence = match candidate.try_acquire().await? {
        AcquireOutcome::Acquired(fence) => fence,
        AcquireOutcome::Held { lease, expires_in } => {
            let holder = lease.holder.instance();
            return Err(MarkRestoredError::LeaseHeld { holder, expires_in });
        }
    };
    let (writer, service) = store.writer(fence.clone(), Relevance::default());
    // The writer service exits when the writer is dropped.
    let (result, _) = tokio::join!(record_restore(store, writer), service.run());
    lease::release(store, &fence).await?;
    result
}

/// Records that the database was restored from a backup, and fails every flow session that a peer
/// has initiated but that has no responder flow yet. The node may have responded to such a session
/// after the backup, and must not respond twice.
async fn record_restore(store: &Store, writer: Writer) -> Result<(), MarkRestoredError> {
    let mut unit = UnitOfWork::restored();
    let mut after = None;
    loop {
        let page = store.inbox(after.as_ref(), INBOX_PAGE_SIZE).await?;
        let Some(last) = page.last() else {
            break;
        };
        after = Some(last.id.clone());
        for message in page {
            // The node logs undecodable messages when it starts.
            let Ok(envelope) = Envelope::decode(&message.envelope) else {
                continue;
            };
            let is_initiation = matches!(envelope.body, SessionMessage::Initiate { .. });
            let flow = FlowId::for_responder(&envelope.sender, envelope.session);
            if is_initiation && !is_notarisation(&envelope) && store.flow(flow).await?.is_none() {
                unit.consumed.push(message.id);
                unit.outgoing
                    .push(envelope.undeliverable(RESTORED_MESSAGE).1);
            }
        }
    }
    writer.commit(unit).await?;
    Ok(())
}
