//! Checks that a notary's database of spent states may be used for signing.
//!
//! The database must be bound to the notary's key, so that a new or emptied one is never mistaken
//! for proof that nothing is spent. After a recovery, responses from before it must not be sent.
//! The commands that bind and recover the database are in `quorate-node-admin`.

use quorate_flow::{Envelope, PartitionSet, SessionMessage};
use quorate_identity::Identity;
use quorate_ledger::{NotarisationResponse, NotaryError};
use quorate_node_keys::describe_identity;
use quorate_storage::{Store, StoredBy, UnitOfWork, Writer};

use crate::error::NodeError;
use crate::lifecycle::notary::NOTARY_SETTING;
use crate::lifecycle::prepared::PreparedNode;

/// The key of the setting, in a worker's own database, that records the incarnation of the spent
/// states on which its queued responses are based.
const INCARNATION_SETTING: &str = "notaryIncarnation";

/// The prefix of the settings that name the open workers and instances of a validating notary.
const OPEN_PREFIX: &str = "openNotary ";

/// An upper bound on the size of a message with a notary's response.
const MAX_RESPONSE_BYTES: u32 = 1024 * 1024;

/// The number of queued messages per query and per commit.
const PAGE_SIZE: u32 = 64;

/// The database of a notary's spent states, which may be the node's own.
pub struct SpentStates<'a> {
    pub store: &'a Store,
    pub notary: &'a Identity,
    prepared: &'a PreparedNode,
}

impl PreparedNode {
    /// Returns the database of spent states, or `None` if this node is not a notary.
    pub fn spent_states(&self) -> Option<SpentStates<'_>> {
        let configured = self.configuration.notary.as_ref()?;
        let shared = self.notary_database.as_ref();
        Some(SpentStates {
            store: shared.map_or(&self.store, |shared| &shared.store),
            notary: match (&configured.service_legal_name, self.keys.notary_service()) {
                (Some(_), Some(service)) => service,
                _ => self.keys.legal_identity(),
            },
            prepared: self,
        })
    }
}

impl SpentStates<'_> {
    pub async fn is_bound(&self) -> Result<bool, NodeError> {
        let bound = self.store.setting(NOTARY_SETTING).await;
        Ok(bound.map_err(|error| self.error(error))? == Some(describe_identity(self.notary)))
    }

    /// Returns the unit of work that binds the database to the notary's key.
    pub fn binding(&self) -> UnitOfWork {
        UnitOfWork::setting(NOTARY_SETTING, Some(describe_identity(self.notary)))
    }

    /// Returns the legal names of the workers, and the names of the instances, that last became
    /// active as a validating notary without `notary.closed`.
    pub async fn open_names(&self) -> Result<Vec<String>, NodeError> {
        self.store.settings(OPEN_PREFIX).await.map_err(|error| self.error(error))
    }

    /// Updates [`Self::open_names`]. The instance must not have served any request yet.
    pub(crate) async fn record_if_open(&self, spent_writer: &Writer) -> Result<(), NodeError> {
        let configuration = &self.prepared.configuration;
        let Some(notary) = configuration.notary.as_ref().filter(|it| it.service.validating) else {
            return Ok(());
        };
        let instance = self.prepared.instance_info.instance.clone();
        let mut unit = UnitOfWork::new();
        for name in [configuration.my_legal_name.to_string(), instance] {
            let key = format!("{OPEN_PREFIX}{name}");
            unit.settings.push((key, (!notary.service.closed).then_some(name)));
        }
        spent_writer.commit(unit).await?;
        Ok(())
    }

    /// Fails if the database is a cluster's replica, which the database provider must not use.
    pub async fn check_not_replica(&self) -> Result<(), NodeError> {
        let replica = self.store.notary_replica().await;
        match replica.map_err(|error| self.error(error))?.version {
            0 => Ok(()),
            _ => Err(NodeError::NotaryReplica),
        }
    }

    /// Fails unless the database is bound, or the notary may bind it by itself. That is so in
    /// development mode, where the high-water mark alone reveals an emptied database. A worker of a
    /// notary cluster needs no binding, because it rebuilds an empty database from the channel.
    pub(crate) async fn check_bound(&self) -> Result<(), NodeError> {
        let configuration = &self.prepared.configuration;
        if configuration.dev_mode
            || configuration.notary_ordering().is_some()
            || self.is_bound().await?
        {
            return Ok(());
        }
        self.check_not_replica().await?;
        let notary = self.notary.name().clone();
        Err(NodeError::NotaryNotInitialised { notary })
    }

    /// Prepares an active instance to notarise. It must not have sent any message yet.
    /// `spent_writer` writes to the spent states, and `writer` to the node's own database.
    pub(crate) async fn activate(
        &self,
        spent_writer: &Writer,
        writer: &Writer,
    ) -> Result<(), NodeError> {
        self.check_not_replica().await?;
        self.check_bound().await?;
        spent_writer.commit(self.binding()).await?;
        self.record_if_open(spent_writer).await?;
        let incarnation = self.store.incarnation().await;
        let incarnation = incarnation.map_err(|error| self.error(error))?.to_string();
        let own = &self.prepared.store;
        let known = own.setting(INCARNATION_SETTING).await?;
        if known.as_deref().unwrap_or("0") != incarnation {
            withdraw_responses(own, writer).await?;
            // A worker is either not asked by the recovery, or responds without a writer.
            own.replace_recovery_token::<NodeError>(writer, self.notary.name()).await?;
            let unit = UnitOfWork::setting(INCARNATION_SETTING, Some(incarnation));
            writer.commit(unit).await?;
        }
        Ok(())
    }

    fn error(&self, error: quorate_storage::Error) -> NodeError {
        match self.prepared.notary_database {
            Some(_) => NodeError::NotaryStore(error),
            None => NodeError::Store(error),
        }
    }
}

/// Replaces each queued response with a request to retry. The recovery may have overridden the
/// decision, and every worker has its own queues, which the recovery command cannot reach.
async fn withdraw_responses(store: &Store, writer: &Writer) -> Result<(), NodeError> {
    let retry = NotaryError::Overloaded { retry_after_millis: 0 };
    let retry = NotarisationResponse::Refused(retry).encode();
    for head in store.outbox_heads(PartitionSet::ALL, StoredBy::Anyone).await? {
        let mut after = head.settled;
        while after < head.last_sequence {
            let page = store.queued_messages(&head.stream, after, MAX_RESPONSE_BYTES, PAGE_SIZE);
            let page = page.await?;
            let Some((last, _)) = page.last() else { break };
            after = *last;
            let mut unit = UnitOfWork::new();
            for (sequence, bytes) in page {
                if let Ok(mut envelope) = Envelope::decode(&bytes)
                    && !envelope.from_initiator
                    && let SessionMessage::Data { payload, .. } = &mut envelope.body
                    && is_decision(payload)
                {
                    payload.clone_from(&retry);
                    unit.replaced.push((sequence, envelope));
                }
            }
            writer.commit(unit).await?;
        }
    }
    Ok(())
}

fn is_decision(payload: &[u8]) -> bool {
    match NotarisationResponse::decode(payload) {
        Ok(NotarisationResponse::Signed(signatures)) => !signatures.is_empty(),
        Ok(NotarisationResponse::SignedRefusal(_)) => true,
        Ok(NotarisationResponse::Refused(_)) | Err(_) => false,
    }
}
