//! What a caller gives to the verifier: a request, the node's rules and its I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_identity::{PublicKey, X500Name};

use super::contracts::{ContractRun, InstalledContracts, Verdict};
use super::rejection::Rejection;
use crate::contract_policy::Retirement;
use crate::ledger_transaction::{Attachment, Contract};
use crate::network::{FormerNotary, KeySuccessions, NetworkParameters};
use crate::reference::{AttachmentId, StateRef, TxId};
use crate::signed_transaction::{SignaturePolicy, SignedTransaction};
use crate::state::ContractRef;

/// A transaction to verify, with the data that it needs and that is not stored.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The transaction to verify.
    pub transaction: &'a SignedTransaction,
    /// The signatures that `transaction` must have.
    pub signatures: &'a SignaturePolicy,
    /// Where `transaction` comes from.
    pub source: Source,
    /// Ancestors that are verified first, in this order, and must have all their signatures. Each
    /// may refer to earlier ones.
    pub dependencies: &'a [SignedTransaction],
    /// Ancestors that are already verified. They count as stored.
    pub verified: &'a [SignedTransaction],
}

/// Where a transaction comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// One of this node's flows has built it.
    Local,
    /// A peer has sent it to a flow.
    Peer,
    /// Ledger recovery has fetched it from a member.
    Recovery,
}

impl Source {
    /// Returns the source of a flow's transaction, given the peer that sent it, if one did.
    pub fn of_flow(sender: Option<&X500Name>) -> Self {
        sender.map_or(Self::Local, |_| Self::Peer)
    }
}

/// The configuration of a node that affects which transactions are valid.
#[derive(Debug, Clone, Copy)]
pub struct Rules<'a> {
    /// The current network parameters.
    pub parameters: &'a NetworkParameters,
    /// The key successions that the node knows.
    pub key_successions: &'a KeySuccessions,
    /// The codes that the node's operator has retired, in addition to those in `parameters`.
    pub retired: &'a [Retirement],
    /// The contracts of the node's applications.
    pub contracts: &'a InstalledContracts,
}

/// How a transaction is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoredStatus {
    /// The node has recorded it, but does not know whether it is notarised.
    InFlight,
    /// The node has recorded it as final.
    Final,
}

/// The I/O that [`verify`](super::verify) needs. A lookup omits what is not stored.
pub trait Host: Sync {
    /// A rejection, or a failure of the host.
    type Error: From<Rejection> + Send;
    /// Keeps memory reserved until it is dropped.
    type Reservation: Send;

    /// Returns the encoded size in bytes of each final transaction among `ids`.
    fn transaction_sizes(
        &self,
        ids: &[TxId],
    ) -> impl Future<Output = Result<BTreeMap<TxId, u64>, Self::Error>> + Send;

    /// Returns the size in bytes of each attachment among `ids` that is stored, or has arrived with
    /// the transactions.
    fn attachment_sizes(
        &self,
        ids: &[AttachmentId],
    ) -> impl Future<Output = Result<BTreeMap<AttachmentId, u64>, Self::Error>> + Send;

    /// Waits until `bytes` may be loaded. It is called once, before any load.
    fn reserve(&self, bytes: u64) -> impl Future<Output = Self::Reservation> + Send;

    /// Loads the final transactions among `ids`.
    fn transactions(
        &self,
        ids: &[TxId],
    ) -> impl Future<Output = Result<BTreeMap<TxId, SignedTransaction>, Self::Error>> + Send;

    /// Loads an attachment. It is called only for one that contracts can read.
    fn attachment(
        &self,
        id: AttachmentId,
    ) -> impl Future<Output = Result<Option<Attachment>, Self::Error>> + Send;

    /// Returns how a transaction is stored. It is called only if that could avert a rejection.
    fn status(
        &self,
        id: TxId,
    ) -> impl Future<Output = Result<Option<StoredStatus>, Self::Error>> + Send;

    /// Returns whether the final history of `notary` lists a transaction. A history that cannot be
    /// read is a failure of the host.
    fn is_in_history(
        &self,
        notary: &FormerNotary,
        id: TxId,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Returns one of `states` that the final history of `notary` lists as spent, if there is one.
    fn find_spent(
        &self,
        notary: &FormerNotary,
        states: &[StateRef],
    ) -> impl Future<Output = Result<Option<StateRef>, Self::Error>> + Send;

    /// Returns whether a stored transaction, or one of its ancestors, contradicts the final history
    /// of a former notary.
    fn is_forged(&self, id: TxId) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Returns whether the vault has a state, even a consumed one.
    fn is_in_vault(
        &self,
        state: StateRef,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Returns whether `key` belongs to one of the node's identities.
    fn is_own_key(&self, key: &PublicKey) -> bool;

    /// Returns a contract that `transaction` needs and that is not installed, if the node has a
    /// trusted module for it.
    fn trusted_contract(
        &self,
        transaction: &SignedTransaction,
        contract: &ContractRef,
    ) -> impl Future<Output = Result<Option<Arc<dyn Contract>>, Self::Error>> + Send;

    /// Calls [`ContractRun::run`] on a suitable thread.
    fn run(&self, run: ContractRun) -> impl Future<Output = Result<Verdict, Self::Error>> + Send;

    /// Lets other tasks run, so that a long backchain does not block them.
    fn yield_now(&self) -> impl Future<Output = ()> + Send;
}
