//! Verifies recovered transactions by the rules that flows apply, and records them in batches.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quorate_flow::standard::{MAX_DEPENDENCY_BYTES, dependencies_of};
use quorate_flow::{
    ClientTag, Distribution, Finality, FlowError, HostError, Recording, SignaturePolicy,
    StatesToRecord,
};
use quorate_identity::X500Name;
use quorate_ledger::{Attachment, SignedTransaction, TxId};
use quorate_storage::{NewAttachment, UnitOfWork, Writer};

use crate::flows::contracts::{Contracts, VerificationMode};
use crate::flows::verification::{
    InvalidTransaction, ResolvedReferences, check_network_rules, verify_signatures,
};
use crate::lifecycle::OfflineNode;
use crate::lifecycle::restore::RecoveryError;
use crate::network::map::NetworkSnapshot;

/// The number of transactions, and their size in bytes, at which a batch is committed.
const MAX_BATCH_TRANSACTIONS: usize = 500;
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// The reason why a transaction is not recorded.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("it is not valid")]
    Invalid(#[from] InvalidTransaction),
    #[error("it is not valid: {0}")]
    Contract(String),
    #[error("it cannot be verified at the moment")]
    Unverified(#[source] HostError),
    #[error("transaction {0} of its backchain is not available")]
    MissingParent(TxId),
    #[error("its parents or its attachments exceed {MAX_DEPENDENCY_BYTES} bytes")]
    TooLarge,
}

/// Collects verified transactions from one member. Add them in dependency order.
pub(super) struct Recorder<'a> {
    node: &'a OfflineNode,
    writer: &'a Writer,
    network: Arc<NetworkSnapshot>,
    contracts: Contracts,
    member: X500Name,
    /// The transactions that this recorder has accepted as final, which may not be committed yet.
    accepted: BTreeMap<TxId, SignedTransaction>,
    batch: UnitOfWork,
    batch_bytes: usize,
}

impl<'a> Recorder<'a> {
    pub(super) fn new(node: &'a OfflineNode, writer: &'a Writer, member: &X500Name) -> Self {
        Self {
            node,
            writer,
            network: Arc::clone(&node.prepared.network.borrow()),
            contracts: node.prepared.contracts(writer, node.peers()),
            member: member.clone(),
            accepted: BTreeMap::new(),
            batch: UnitOfWork::new(),
            batch_bytes: 0,
        }
    }

    /// Returns whether a transaction requires and has this node's signature. [`Self::add`] verifies
    /// only required signatures, so any other may be forged.
    pub(super) fn is_own(&self, transaction: &SignedTransaction) -> bool {
        let key = self.node.prepared.keys.legal_identity().key().public();
        transaction.is_signed_by(key) && transaction.required_signers().contains(key)
    }

    /// Verifies a transaction and adds it to the batch, with those of its attachments that are not
    /// stored. Returns whether it is final, which depends only on its signatures.
    pub(super) async fn add(
        &mut self,
        transaction: &SignedTransaction,
        attachments: Vec<Attachment>,
        may_be_in_flight: bool,
        states: StatesToRecord,
    ) -> Result<Result<bool, Rejection>, RecoveryError> {
        // Further signatures could leave no space for those of a stored copy.
        let transaction = transaction.without_unrequired_signatures();
        let (missing, is_own) = (transaction.missing_signers(), self.is_own(&transaction));
        let is_final = missing.is_empty();
        let policy = if is_final || !may_be_in_flight {
            SignaturePolicy::All
        } else if is_own {
            // A node keeps what it has signed, even if other parties have yet to sign.
            SignaturePolicy::AllBut(missing.into_iter().collect())
        } else {
            SignaturePolicy::AllButNotary
        };
        if let Err(rejection) = self.verify(&transaction, &attachments, &policy).await? {
            return Ok(Err(rejection));
        }
        for attachment in attachments {
            // Mark the batch as full to force a commit. The next transaction may name the same
            // attachment, and `resolve` reads it only from the store.
            self.batch_bytes = MAX_BATCH_BYTES;
            self.batch.attachments.push(NewAttachment {
                id: attachment.id(),
                bytes: attachment.content().into(),
                uploader: format!("recovery from {}", self.member),
            });
        }
        // The node's own transactions were in its vault, even those that it has shared only as
        // backchain, such as issuances to itself.
        let states = match is_own {
            true => states.max(StatesToRecord::OnlyRelevant),
            false => states,
        };
        let finality = match is_final {
            true => Finality::Final,
            false => Finality::InFlight,
        };
        if is_final {
            self.accepted.insert(transaction.id(), transaction.clone());
        }
        self.batch_bytes += transaction.encoded_len();
        self.batch.recordings.push(Recording { transaction, states, finality });
        Ok(Ok(is_final))
    }

    /// Adds the distribution record of the transaction that was just added, and the client tag of
    /// this node's flow that made it.
    pub(super) fn add_exchange(&mut self, record: Distribution, client_tag: Option<ClientTag>) {
        let tagged = client_tag.map(|tag| (tag, record.tx));
        self.batch.recovered_client_tags.extend(tagged);
        self.batch.distributions.push(record);
    }

    pub(super) async fn commit_if_full(&mut self) -> Result<(), RecoveryError> {
        if self.batch.recordings.len() >= MAX_BATCH_TRANSACTIONS
            || self.batch_bytes >= MAX_BATCH_BYTES
        {
            self.commit().await?;
        }
        Ok(())
    }

    pub(super) async fn commit(&mut self) -> Result<(), RecoveryError> {
        if !self.batch.recordings.is_empty() {
            self.batch_bytes = 0;
            fail::fail_point!("recovery::before_recording");
            self.writer.commit(std::mem::take(&mut self.batch)).await?;
            fail::fail_point!("recovery::after_recording");
        }
        Ok(())
    }

    async fn verify(
        &self,
        transaction: &SignedTransaction,
        received: &[Attachment],
        policy: &SignaturePolicy,
    ) -> Result<Result<(), Rejection>, RecoveryError> {
        let parameters = self.network.parameters();
        if let Err(invalid) = verify_signatures(transaction, policy, parameters) {
            return Ok(Err(invalid.into()));
        }
        let resolved = match self.resolve(transaction, received).await? {
            Ok(resolved) => resolved,
            Err(rejection) => return Ok(Err(rejection)),
        };
        let sizes = resolved.attachments.values().map(|it| it.content().len());
        // As in flows, only a transaction that is not final must fit the current parameters.
        let rules = match policy {
            SignaturePolicy::All => Ok(()),
            _ => check_network_rules(transaction, sizes.sum::<usize>() as u64, parameters),
        };
        if let Err(invalid) = rules {
            return Ok(Err(invalid.into()));
        }
        let verified = async {
            self.contracts.fetch_missing(transaction, &self.member).await?;
            self.contracts.verify(transaction, &resolved, VerificationMode::History).await
        };
        Ok(Box::pin(verified).await.map_err(|error| match error {
            HostError::Failed(FlowError::Verification { reason, .. }) => {
                Rejection::Contract(reason)
            }
            error => Rejection::Unverified(error),
        }))
    }

    /// Looks up the states and attachments of a transaction. Checks their sizes before loading.
    async fn resolve(
        &self,
        transaction: &SignedTransaction,
        received: &[Attachment],
    ) -> Result<Result<ResolvedReferences, Rejection>, RecoveryError> {
        let (store, wire) = (&self.node.prepared.store, transaction.wire());
        let mut parents = Vec::from_iter(dependencies_of(transaction));
        parents.retain(|id| !self.accepted.contains_key(id));
        let mut stored = BTreeMap::new();
        if !parents.is_empty() {
            let sizes = store.final_transaction_sizes(&parents).await?;
            if let Some(missing) = parents.iter().find(|id| !sizes.contains_key(id)) {
                return Ok(Err(Rejection::MissingParent(*missing)));
            }
            if sizes.values().sum::<u64>() > MAX_DEPENDENCY_BYTES as u64 {
                return Ok(Err(Rejection::TooLarge));
            }
            stored = store.transactions(&parents).await?;
        }
        let mut states = HashMap::new();
        for state in wire.inputs().iter().chain(wire.references()) {
            let loaded = stored.get(&state.tx).map(|stored| &stored.transaction);
            let parent = loaded.or_else(|| self.accepted.get(&state.tx));
            let output = parent.and_then(|parent| parent.wire().output(state.index));
            states.extend(output.map(|output| (*state, output.state)));
        }
        let mut attachments: HashMap<_, _> =
            received.iter().map(|it| (it.id(), it.clone())).collect();
        if attachments.len() < wire.attachments().len() {
            let sizes = store.attachment_sizes(wire.attachments()).await?;
            if sizes.values().sum::<u64>() > MAX_DEPENDENCY_BYTES as u64 {
                return Ok(Err(Rejection::TooLarge));
            }
            for id in sizes.into_keys() {
                let stored = store.attachment(&id).await?;
                let attachment = stored.and_then(|stored| Attachment::new(stored.bytes).ok());
                attachments.extend(attachment.map(|attachment| (id, attachment)));
            }
        }
        Ok(Ok(ResolvedReferences { states, attachments }))
    }
}
