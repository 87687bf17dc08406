//! The information about the network that flows can look up without I/O. The node builds a
//! [`NetworkView`] from its network map and network parameters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::NetworkBasis;
use quorate_ledger::limits::{ENVELOPE_OVERHEAD_BYTES, MAX_LOAD_BYTES};
use quorate_ledger::network::{KeySuccessions, NotaryInfo};
use serde::{Deserialize, Serialize};

use crate::error::FlowError;
use crate::settings::Settings;
use crate::transfer::BackchainLimits;

/// Maximum exponent in an exponential backoff. By this many retries, any delay is at its cap.
pub(crate) const MAX_BACKOFF_STEPS: u32 = 64;

/// A snapshot of the network information that flows can look up without I/O.
#[derive(Debug, Clone)]
pub struct NetworkView {
    /// The party on whose behalf this node acts.
    pub me: Party,
    /// Additional identities for which this node acts, such as a notary service.
    pub services: Vec<Party>,
    /// The network map: all addressable parties, keyed by legal name.
    pub parties: BTreeMap<X500Name, Party>,
    /// The parties that are missing from `parties` because their certificates are revoked.
    pub revoked: Vec<X500Name>,
    /// The nodes that provide each shared service, keyed by the service's name. A request may go to
    /// any of these nodes.
    pub providers: BTreeMap<X500Name, Vec<X500Name>>,
    /// The timeout after which a flow fails over to another node of a service.
    pub flow_timeout: FlowTimeout,
    /// The node's limits on backchain transfers.
    pub backchain_limits: BackchainLimits,
    /// The notaries of the network.
    pub notaries: Vec<NotaryInfo>,
    /// The hash of the current network parameters.
    pub parameters: Option<SecureHash>,
    /// The key successions that the node knows.
    pub key_successions: KeySuccessions,
    /// The maximum size of an encoded outgoing envelope, in bytes.
    pub max_message_size: usize,
    /// The maximum size of a new transaction with its attachments, in bytes.
    pub max_transaction_size: u64,
    /// The code hash of each installed contract, keyed by contract name.
    pub contracts: BTreeMap<String, SecureHash>,
    /// The settings of each application in the node's configuration, keyed by application name.
    pub app_settings: BTreeMap<String, serde_json::Value>,
    /// What the operator has granted to the packages of each application, keyed by its name.
    pub grants: BTreeMap<String, Grants>,
    /// Whether the node runs in development mode, and so accepts any issuer by default.
    pub dev_mode: bool,
}

/// What the flows of a package may do beyond using the states of their own application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Grants {
    /// The applications whose states they may read and send to peers.
    pub read: BTreeSet<String>,
    /// The applications whose states they may also lock, create, spend and add to the vault, and
    /// whose commands they may sign.
    pub sign: BTreeSet<String>,
    /// Whether they may sign a transaction whose states are hidden from the node.
    pub sign_tear_offs: bool,
    /// Whether they may use the stored attachments, which belong to no application.
    pub attachments: bool,
    /// Whether they may find out the owner of any fresh key, and sign with any of the node's. Without
    /// this, a flow can use only the keys that it creates or finds as participants in the vault.
    pub fresh_keys: bool,
}

impl NetworkView {
    /// Returns the party with this name if it is this node or one of this node's services.
    pub(crate) fn local_identity(&self, name: &X500Name) -> Option<&Party> {
        std::iter::once(&self.me).chain(&self.services).find(|party| party.name == *name)
    }

    /// Implements [`Context::check_issuer`](crate::Context::check_issuer).
    pub(crate) fn check_issuer(&self, app: &str, issuer: &Party) -> Result<(), FlowError> {
        match self.party(&issuer.name) {
            Some(known) if known == issuer => Settings::read(&self.app_settings)?.check_issuer(
                &self.me,
                self.dev_mode,
                app,
                issuer,
            ),
            Some(_) => Err(FlowError::failed(format!(
                "the key given for {issuer} does not match the key of {issuer} in the network map"
            ))),
            // Disclose that the party is unknown, so that the counterparty can send its node info.
            None => Err(FlowError::failed(self.unknown_party(&issuer.name).to_string())),
        }
    }

    /// Returns what a new transaction with these `signers` states about the network.
    pub(crate) fn basis(&self, signers: &BTreeSet<PublicKey>) -> NetworkBasis {
        let count = self.key_successions.count();
        NetworkBasis {
            parameters: self.parameters,
            key_successions: count,
            signing_keys: self.key_successions.signing_keys(signers, count),
            stale_signers: BTreeSet::new(),
        }
    }

    pub(crate) fn unknown_party(&self, name: &X500Name) -> FlowError {
        let reason = match self.revoked.contains(name) {
            true => "its certificate is revoked",
            false => "no node info is available for it",
        };
        FlowError::unknown(format_args!("party '{name}' ({reason})"))
    }

    /// Returns the maximum payload size of a message, in bytes.
    pub(crate) fn max_payload(&self) -> usize {
        self.max_message_size.saturating_sub(ENVELOPE_OVERHEAD_BYTES)
    }

    /// Returns the maximum size of the attachments of one transfer, in bytes. A payee must deposit
    /// them, and a payer chooses other coins only if this limit stops it first.
    pub(crate) fn max_transferred_attachment_bytes(&self) -> u64 {
        let for_network = self.max_transaction_size.saturating_mul(2).max(MAX_LOAD_BYTES);
        for_network.min(self.backchain_limits.max_bytes)
    }

    /// Returns the nodes that act for `party`: the providers if it is a shared service, and
    /// otherwise the party itself.
    pub(crate) fn nodes_of(&self, party: &X500Name) -> Vec<X500Name> {
        match self.providers.get(party) {
            Some(nodes) if !nodes.is_empty() => nodes.clone(),
            _ => vec![party.clone()],
        }
    }

    /// Returns true if `peer` provides one of this node's services.
    pub(crate) fn shares_service_with(&self, peer: &X500Name) -> bool {
        let mut providers = self.services.iter().filter_map(|it| self.providers.get(&it.name));
        providers.any(|nodes| nodes.contains(peer))
    }

    /// Returns all parties in order of their names, except notaries and their workers.
    pub(crate) fn members(&self) -> Vec<Party> {
        let mut members = self.parties.clone();
        members.insert(self.me.name.clone(), self.me.clone());
        for notary in &self.notaries {
            members.remove(&notary.identity.name);
            for worker in self.nodes_of(&notary.identity.name) {
                members.remove(&worker);
            }
        }
        members.into_values().collect()
    }

    /// Returns true for the key of a notary, or of a local service that may become one.
    pub(crate) fn is_notary_key(&self, key: &PublicKey) -> bool {
        let notaries = self.notaries.iter().map(|notary| &notary.identity);
        notaries.chain(&self.services).any(|party| party.owning_key == *key)
    }

    pub(crate) fn party_of_key(&self, key: &PublicKey) -> Option<&Party> {
        std::iter::once(&self.me)
            .chain(&self.services)
            .chain(self.parties.values())
            .chain(self.notaries.iter().map(|notary| &notary.identity))
            .find(|party| party.owning_key == *key)
    }

    pub(crate) fn party(&self, name: &X500Name) -> Option<&Party> {
        if *name == self.me.name {
            return Some(&self.me);
        }
        self.parties.get(name).or_else(|| {
            self.notaries.iter().map(|notary| &notary.identity).find(|party| party.name == *name)
        })
    }
}

/// Controls when a flow that is waiting for a service, such as a notary, fails over to another node
/// of that service.
#[derive(Debug, Clone, PartialEq)]
pub struct FlowTimeout {
    /// How long a flow first waits for a service's node before it tries another, before jitter.
    pub timeout: Duration,
    /// The number of attempts after which the failover timeout stops growing. The request is never
    /// abandoned, because it may already have succeeded.
    pub max_restart_count: u32,
    /// The factor by which the failover timeout grows with each attempt. Values below 1 count as 1.
    pub backoff_base: f64,
}

impl Default for FlowTimeout {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(30), max_restart_count: 6, backoff_base: 1.8 }
    }
}

/// The upper limit on the failover timeout, regardless of the configured backoff.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

impl FlowTimeout {
    /// Returns the failover timeout for the zero-based `attempt`. `jitter` adds up to 50 %, so that
    /// flows that lost the same node do not all retry at once.
    pub(crate) fn for_attempt(&self, attempt: u32, jitter: u8) -> Duration {
        let exponent = attempt.min(self.max_restart_count).min(MAX_BACKOFF_STEPS);
        let factor = self.backoff_base.max(1.0).powi(exponent as i32);
        let seconds = self.timeout.as_secs_f64() * factor * (1.0 + 0.5 * f64::from(jitter) / 255.0);
        Duration::try_from_secs_f64(seconds)
            .map_or(MAX_TIMEOUT, |duration| duration.min(MAX_TIMEOUT))
    }
}
