//! A database that was restored from a backup: what has to be noted in it before the node runs again.
//!
//! The node cannot find this out by itself. Peers take its next messages for old ones, in silence; and if somebody
//! has only started it on an old copy by mistake, what peers have for it must wait until the newest one is back.

use std::time::Duration;

use quorate_flow::{Envelope, FlowId, SessionMessage};
use quorate_storage::lease::{self, Attempt, Candidate, Holder, Policy};
use quorate_storage::{CommitError, Relevance, Store, UnitOfWork, Writer};

use crate::config::{DEFAULT_UPDATE_INTERVAL, DEFAULT_WAIT_INTERVAL, NodeConfiguration};
use crate::instance::RESOURCE;
use crate::post::is_notarisation;

/// Messages that are read at a time.
const INBOX_PAGE: u32 = 1_000;

/// What peers are told whose flows nobody answers.
const FORGOTTEN: &str =
    "the node was restored from a backup and does not know whether it has answered since";

/// A restoration was not noted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoredError {
    /// The node runs.
    #[error(
        "{holder} serves this node, or did so a moment ago: stop it, and try again in {lapses_in:.0?} at the latest"
    )]
    Served {
        /// The instance that has the lease.
        holder: String,
        /// How long its lease runs if it gives no further sign of life.
        lapses_in: Duration,
    },
    /// What is spent stands in this very database.
    #[error(
        "this node is a notary, and this database says what is spent: an old copy would let states be spent a second \
         time. Bring back the newest copy that there is; if what was spent since is lost, issuers have to give out the \
         states that name this notary anew, under another one"
    )]
    Notary,
    /// The database cannot be used.
    #[error("the database cannot be used")]
    Store(#[from] quorate_storage::Error),
    /// The database could not be written to.
    #[error("the database could not be written to")]
    Commit(#[from] CommitError),
}

/// Notes in a node's database that it was restored from a backup, see [`UnitOfWork::restored()`]. It takes the lease
/// for that, and gives it back.
///
/// # Errors
/// See [`RestoredError`].
pub async fn begin_anew(
    configuration: &NodeConfiguration,
    store: &Store,
) -> Result<(), RestoredError> {
    let notary = configuration.notary.as_ref();
    if notary.is_some_and(|notary| notary.shared_database.is_none()) {
        return Err(RestoredError::Notary);
    }
    let exclusion = &configuration.mutual_exclusion;
    let policy = if exclusion.on {
        Policy::Exclusive {
            update_interval: exclusion.update_interval,
            wait_interval: exclusion.wait_interval,
        }
    } else {
        // A node without mutual exclusion gives signs of life, too.
        Policy::Exclusive {
            update_interval: DEFAULT_UPDATE_INTERVAL,
            wait_interval: DEFAULT_WAIT_INTERVAL,
        }
    };
    let holder = Holder::this_process(
        exclusion.machine_name.clone(),
        configuration.base_directory.to_string_lossy(),
    );
    let mut candidate = Candidate::new(store, RESOURCE, holder, policy);
    let fence = match candidate.attempt().await? {
        Attempt::Acquired(fence) => fence,
        Attempt::Held { lease, lapses_in } => {
            let holder = lease.holder.instance();
            return Err(RestoredError::Served { holder, lapses_in });
        }
    };
    let (writer, service) = store.writer(fence.clone(), Relevance::default());
    // The service ends with the writer.
    let (noted, _) = tokio::join!(note(store, writer), service.run());
    lease::release(store, &fence).await?;
    noted
}

/// Notes it. Sessions that peers have opened, and that no flow had begun to answer, end with an error: they may have
/// been answered since, and would be answered again.
async fn note(store: &Store, writer: Writer) -> Result<(), RestoredError> {
    let mut unit = UnitOfWork::restored();
    let mut after = None;
    loop {
        let page = store.inbox(after.as_ref(), INBOX_PAGE).await?;
        let Some(last) = page.last() else {
            break;
        };
        after = Some(last.id.clone());
        for message in page {
            // The node says at its start what it cannot read.
            let Ok(envelope) = Envelope::decode(&message.envelope) else {
                continue;
            };
            let opens = matches!(envelope.body, SessionMessage::Initiate { .. });
            let flow = FlowId::of_responder(&envelope.sender, envelope.session);
            if opens && !is_notarisation(&envelope) && store.flow(flow).await?.is_none() {
                unit.consumed.push(message.id);
                unit.outgoing.push(envelope.undeliverable(FORGOTTEN).1);
            }
        }
    }
    writer.commit(unit).await?;
    Ok(())
}
