//! Tracks which proposed network parameters the operator has accepted, and when they take effect.
//!
//! The network map shows the proposal. The operator accepts it on an active instance, and the
//! database stores the acceptance for all instances of the node. Only an active instance decides
//! what happens next ([`ParametersAcceptor`]). It records that the accepted parameters took effect
//! at their deadline, or that a newer proposal withdrew them before it. Every instance follows the
//! stored state ([`AgreementFollower`]), regardless of its local files.
//!
//! With a network map service, only the accepted hash is stored. The deadline has no effect:
//! `map_service` switches the parameters when the map does.
//!
//! [`SeenParameters`] detects, from their transactions, that other parties use different
//! parameters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{SecureHash, UnixTime, X500Name};
use quorate_ledger::DecodeError;
use quorate_ledger::limits::PLATFORM_VERSION;
use quorate_ledger::network::{NetworkError, SignedNetworkParameters, SignedParametersUpdate};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Shutdown};
use quorate_storage::{CommitError, Error as StoreError, Store, UnitOfWork, Writer};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use crate::map::{
    AcceptedParametersSender, NetworkSnapshot, ParametersProposal, VerifiedParameters,
};

/// The key of the database setting that stores which network parameters the operator accepted.
const AGREEMENT_SETTING: &str = "agreedNetworkParameters";

/// The key of the database setting with the hash of the accepted proposal of a network map service.
const ACCEPTED_HASH_SETTING: &str = "acceptedNetworkParameters";

/// How often an instance reloads the operator-accepted network parameters from the database.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(10);

/// How often the active instance checks whether accepted network parameters are due or withdrawn.
const ACTIVATION_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for the network map to apply new network parameters. The map applies them
/// immediately unless it is stopping.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The network parameters that the operator has accepted.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct AgreementState {
    /// The network parameters that the operator accepted and that have already taken effect.
    current: Option<Arc<VerifiedParameters>>,
    /// A network parameters proposal that the operator accepted. It takes effect at its deadline.
    accepted: Option<Arc<ParametersProposal>>,
}

/// The form in which [`AgreementState`] is stored in the database.
#[derive(Default, Serialize, Deserialize)]
struct StoredAgreement {
    current: Option<SignedNetworkParameters>,
    accepted: Option<SignedParametersUpdate>,
}

/// The reason why the database's record of the accepted network parameters is unusable.
#[derive(Debug, thiserror::Error)]
enum StoredAgreementError {
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error(transparent)]
    Content(#[from] DecodeError),
}

impl AgreementState {
    /// Returns the accepted network parameters proposal that is waiting for its deadline.
    pub fn accepted(&self) -> Option<&Arc<ParametersProposal>> {
        self.accepted.as_ref()
    }

    /// Decodes the stored state. It is not verified again, so that it outlives its signer's root.
    fn from_json(stored: &str) -> Result<Self, StoredAgreementError> {
        let stored: StoredAgreement = serde_json::from_str(stored)?;
        let current = stored.current.map(|signed| {
            let parameters = signed.unverified()?;
            Ok::<_, DecodeError>(Arc::new(VerifiedParameters { signed, parameters }))
        });
        let accepted = stored.accepted.map(|signed| {
            let update = signed.unverified()?;
            Ok::<_, DecodeError>(Arc::new(ParametersProposal {
                signed: Some(signed),
                parameters: update.parameters.unverified()?,
                update,
            }))
        });
        Ok(Self { current: current.transpose()?, accepted: accepted.transpose()? })
    }

    fn to_json(&self) -> String {
        let stored = StoredAgreement {
            current: self.current.as_ref().map(|entry| entry.signed.clone()),
            accepted: self.accepted.as_ref().and_then(|entry| entry.signed.clone()),
        };
        serde_json::to_string(&stored).expect("strings and options always serialise to JSON")
    }

    /// Returns the next state of the operator's acceptance of network parameters at time `now`,
    /// given the current parameters' `epoch` and the latest proposal. Returns `None` if the state
    /// does not change.
    fn transition(
        &self,
        epoch: u32,
        proposed: Option<&ParametersProposal>,
        now: UnixTime,
    ) -> Option<Self> {
        let accepted = self.accepted.as_ref()?;
        let deadline = accepted.update.update_deadline;
        let superseded = epoch >= accepted.parameters.epoch;
        // Compare with the deadline, not with `now`. A node that sees the later proposal only after
        // the deadline must reach the same decision as all other nodes.
        let withdrawn = proposed.is_some_and(|other| {
            let modified_at = other.parameters.modified_time;
            modified_at > accepted.parameters.modified_time && modified_at < deadline
        });
        if superseded || withdrawn {
            return Some(Self { accepted: None, ..self.clone() });
        }
        (now >= UnixTime::from(deadline)).then(|| Self {
            current: Some(Arc::new(VerifiedParameters {
                signed: accepted.update.parameters.clone(),
                parameters: accepted.parameters.clone(),
            })),
            accepted: None,
        })
    }
}

/// Returns the hash of the last proposal of a network map service that the operator has accepted.
pub async fn accepted_hash(store: &Store) -> Result<Option<SecureHash>, StoreError> {
    let stored = store.setting(ACCEPTED_HASH_SETTING).await?;
    Ok(stored.and_then(|hash| hash.parse().ok()))
}

/// Returns the accepted parameters that an instance of the node has last put into effect.
pub(crate) async fn stored_parameters(
    store: &Store,
) -> Result<Option<SignedNetworkParameters>, StoreError> {
    let stored = store.setting(AGREEMENT_SETTING).await?;
    Ok(stored.and_then(|it| serde_json::from_str::<StoredAgreement>(&it).ok()?.current))
}

/// Decodes parameters that were verified earlier, unless they need a later release.
pub(crate) fn usable(
    signed: &SignedNetworkParameters,
) -> Result<Arc<VerifiedParameters>, NetworkError> {
    let parameters = signed.unverified()?;
    let required = parameters.minimum_platform_version;
    if required > PLATFORM_VERSION {
        return Err(NetworkError::PlatformVersion { required });
    }
    let signed = signed.clone();
    Ok(Arc::new(VerifiedParameters { signed, parameters }))
}

/// Applies the accepted network parameters in the database to the network map. Cheap to clone.
#[derive(Clone)]
pub struct AgreementFollower {
    pub store: Store,
    pub clock: Clock,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// Notifies the network map when parameters that the operator accepted take effect.
    pub agreed: AcceptedParametersSender,
}

impl AgreementFollower {
    /// Reads from the database which network parameters the operator has accepted.
    pub async fn load_state(&self) -> Result<AgreementState, StoreError> {
        let stored = self.store.setting(AGREEMENT_SETTING).await?;
        Ok(self.decode(stored.as_deref()))
    }

    fn decode(&self, stored: Option<&str>) -> AgreementState {
        // An agreement from before the network had a map service no longer applies.
        let Some(stored) = stored.filter(|_| !self.network.borrow().has_service()) else {
            return AgreementState::default();
        };
        let state = AgreementState::from_json(stored);
        state.unwrap_or_else(|error| {
            tracing::error!(
                error = error_chain(&error),
                "the accepted network parameters are no longer usable; the node keeps \
                 its current parameters"
            );
            AgreementState::default()
        })
    }

    /// Applies the accepted network parameters in the database to the map and awaits the update.
    pub async fn reload(&self) -> Result<AgreementState, StoreError> {
        let state = self.load_state().await?;
        self.apply(&state).await;
        Ok(state)
    }

    /// Passes the accepted parameters in `state` to the network map, and waits for it to apply them.
    pub async fn apply(&self, state: &AgreementState) {
        let Some(agreed) = &state.current else {
            return;
        };
        // The process soon exits: see `crate::platform_version`.
        if agreed.parameters.minimum_platform_version > PLATFORM_VERSION {
            return;
        }
        let epoch = agreed.parameters.epoch;
        self.agreed.send_if_modified(|known| {
            let changed = known.as_ref() != Some(agreed);
            *known = Some(Arc::clone(agreed));
            changed
        });
        let mut network = self.network.clone();
        let applied = network.wait_for(|network| network.parameters().epoch >= epoch);
        let _ = tokio::time::timeout(APPLY_TIMEOUT, applied).await;
    }

    /// Reloads the accepted network parameters from the database periodically until shutdown. A
    /// failed read is retried at the next interval.
    pub async fn follow(self, shutdown: Shutdown) {
        let clock = &self.clock;
        while shutdown.run(clock.sleep(FOLLOW_INTERVAL)).await.is_some() {
            // A slow database must not delay the exit of the process.
            if let Some(Err(error)) = shutdown.run(self.reload()).await {
                tracing::debug!(error = %error_chain(&error),
                    "cannot read the accepted network parameters");
            }
        }
    }
}

/// Records the operator's acceptance of proposed network parameters and activates them at their
/// deadline. Runs only on active instances.
pub struct ParametersAcceptor {
    agreement: AgreementFollower,
    writer: Writer,
    known: Mutex<KnownAgreement>,
}

/// The setting as it was last read, and the state that was verified from it.
#[derive(Default)]
struct KnownAgreement {
    stored: Option<String>,
    state: AgreementState,
}

impl ParametersAcceptor {
    pub fn new(agreement: AgreementFollower, writer: Writer) -> Self {
        Self { agreement, writer, known: Mutex::default() }
    }

    /// Records that the operator accepts the network parameters in `proposal`, replacing any
    /// proposal accepted earlier.
    pub async fn accept(&self, proposal: Arc<ParametersProposal>) -> Result<(), CommitError> {
        let mut known = self.known.lock().await;
        let refreshed = self.refresh(&mut known).await;
        refreshed.map_err(|error| CommitError::Transient(Arc::new(error)))?;
        tracing::info!(hash = %proposal.hash(), deadline = %proposal.update.update_deadline,
            "accepted new network parameters");
        if proposal.signed.is_none() {
            let unit =
                UnitOfWork::setting(ACCEPTED_HASH_SETTING, Some(proposal.hash().to_string()));
            self.writer.commit(unit).await?;
            self.agreement.network.borrow().request_poll();
            return Ok(());
        }
        let next = AgreementState { accepted: Some(proposal), ..known.state.clone() };
        self.persist(&known, next).await
    }

    async fn refresh(&self, known: &mut KnownAgreement) -> Result<(), StoreError> {
        let stored = self.agreement.store.setting(AGREEMENT_SETTING).await?;
        if stored != known.stored {
            let state = self.agreement.decode(stored.as_deref());
            *known = KnownAgreement { stored, state };
        }
        Ok(())
    }

    /// Stores `next`, unless another instance has changed the setting since it was read.
    async fn persist(
        &self,
        known: &KnownAgreement,
        next: AgreementState,
    ) -> Result<(), CommitError> {
        let mut unit = UnitOfWork::setting(AGREEMENT_SETTING, Some(next.to_json()));
        unit.expected_settings = vec![(AGREEMENT_SETTING.to_owned(), known.stored.clone())];
        self.writer.commit(unit).await?;
        self.agreement.apply(&next).await;
        Ok(())
    }

    /// Activates the accepted network parameters at their deadline, or discards them if a newer
    /// proposal withdraws them first. Runs until shutdown.
    pub async fn run(self: Arc<Self>, shutdown: Shutdown) {
        if self.agreement.network.borrow().has_service() {
            return;
        }
        let clock = &self.agreement.clock;
        // The hash of the last unaccepted proposal that was logged as past its deadline.
        let mut overdue = None;
        while let Some(()) = shutdown.run(clock.sleep(ACTIVATION_INTERVAL)).await {
            let now = UnixTime(clock.now_seconds());
            let (epoch, proposed) = {
                let network = self.agreement.network.borrow();
                let proposed = network.proposed_parameters().cloned();
                (network.parameters().epoch, proposed)
            };
            let mut known = self.known.lock().await;
            // The writer and the health check report a database outage.
            if self.refresh(&mut known).await.is_err() {
                continue;
            }
            let state = &known.state;
            if let Some(next) = state.transition(epoch, proposed.as_deref(), now) {
                if next.current == state.current {
                    tracing::warn!(
                        "the accepted network parameters will not take effect: the network \
                         has moved to other parameters, or there is a newer proposal that \
                         must be accepted separately"
                    );
                }
                if let Err(error) = self.persist(&known, next).await {
                    tracing::warn!(error = %error_chain(&error),
                        "cannot store the new state of the accepted network parameters");
                }
            } else if let Some(proposal) = proposed
                && state.accepted.is_none()
                && now >= UnixTime::from(proposal.update.update_deadline)
            {
                log_overdue_once(&mut overdue, &proposal);
            }
        }
    }
}

/// The maximum number of unknown network parameter hashes recorded per party. The limit stops a
/// party that forges hashes from crowding out other parties.
const MAX_REPORTS_PER_PARTY: usize = 10;

/// The hashes of network parameters that this node has used or has seen other parties use.
#[derive(Default)]
pub struct SeenParameters {
    parameters: BTreeSet<SecureHash>,
    /// For each party, the number of unknown network parameter hashes first seen from it.
    reported: BTreeMap<X500Name, usize>,
}

impl SeenParameters {
    /// Returns whether the network parameters `hash` has been seen before. Also records `current`,
    /// the hash of this node's parameters, as seen.
    pub fn is_known(&mut self, hash: SecureHash, current: SecureHash) -> bool {
        self.parameters.insert(current);
        self.parameters.contains(&hash)
    }

    /// Records that `party` uses the network parameters `hash`. Returns `true` if the hash is new
    /// and the limit on hashes recorded per party is not reached.
    pub fn record_if_new(&mut self, hash: SecureHash, party: &X500Name) -> bool {
        let reported = self.reported.entry(party.clone()).or_default();
        let is_new = *reported < MAX_REPORTS_PER_PARTY && self.parameters.insert(hash);
        *reported += usize::from(is_new);
        is_new
    }
}

fn log_overdue_once(last_logged: &mut Option<SecureHash>, overdue: &ParametersProposal) {
    let hash = overdue.hash();
    if last_logged.replace(hash) != Some(hash) {
        tracing::error!(
            epoch = overdue.parameters.epoch,
            "the deadline for accepting new network parameters has passed; other nodes may \
             already use them, but this node keeps the old ones until an operator runs `run \
             acceptNewNetworkParameters parametersHash: {hash}` in the shell"
        );
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::CertificateAuthority;
    use quorate_ledger::Timestamp;
    use quorate_ledger::network::{NetworkParameters, ParametersUpdate};

    use super::*;

    const NOW: i64 = 1_800_000_000;

    /// Builds a parameters proposal. Its modification time and deadline are given in seconds after
    /// `NOW`.
    fn proposal(epoch: u32, modified_at: i64, deadline: i64) -> ParametersProposal {
        let ca = CertificateAuthority::development();
        let modified_at = Timestamp::from_seconds(NOW + modified_at);
        let parameters =
            NetworkParameters { epoch, ..NetworkParameters::initial(Vec::new(), modified_at) };
        let signer = ca.network_map();
        let update = ParametersUpdate {
            parameters: SignedNetworkParameters::sign(&parameters, signer).unwrap(),
            description: String::new(),
            update_deadline: Timestamp::from_seconds(NOW + deadline),
        };
        let signed = SignedParametersUpdate::sign(&update, signer).unwrap();
        ParametersProposal::verify(signed, &ca.trust(), UnixTime(NOW)).unwrap()
    }

    #[test]
    fn accepted_parameters_take_effect_unless_withdrawn() {
        let ours = proposal(2, 0, 100);
        let state = AgreementState { current: None, accepted: Some(Arc::new(ours.clone())) };
        let after = |epoch, proposed: Option<ParametersProposal>, seconds| {
            let after = state.transition(epoch, proposed.as_ref(), UnixTime(NOW + seconds));
            after.map(|state| {
                assert_eq!(state.accepted, None);
                state.current.map(|entry| entry.parameters.epoch)
            })
        };
        assert_eq!(after(1, Some(ours.clone()), 99), None);
        assert_eq!(after(1, None, 99), None);
        assert_eq!(after(1, Some(ours.clone()), 100), Some(Some(2)));
        assert_eq!(after(1, None, 100), Some(Some(2)));
        // Other parameters are proposed before the deadline, or are already in effect.
        assert_eq!(after(1, Some(proposal(3, 50, 300)), 50), Some(None));
        assert_eq!(after(3, None, 50), Some(None));
        // An instance that was down at the deadline reaches the same decision as the others.
        assert_eq!(after(1, Some(proposal(3, 50, 300)), 200), Some(None));
        assert_eq!(after(1, Some(proposal(3, 150, 300)), 200), Some(Some(2)));
        assert_eq!(AgreementState::default().transition(1, Some(&ours), UnixTime(NOW)), None);
    }

    #[test]
    fn unknown_parameters_are_reported_once() {
        let [old, new, newest] = [1_u8, 2, 3].map(|epoch| SecureHash::sha256(&[epoch]));
        let [a, b] = ["PartyA", "PartyB"].map(|name| X500Name::new(name, "London", "GB").unwrap());
        let mut seen = SeenParameters::default();
        assert!(seen.is_known(old, old));
        assert!(!seen.is_known(new, old));
        assert!(seen.record_if_new(new, &a));
        assert!(seen.is_known(new, old));
        assert!(!seen.record_if_new(new, &b));
        // After this node switches, the old parameters stay known. Transactions in progress and
        // nodes that have not switched still use them.
        let mut seen = SeenParameters::default();
        assert!(seen.is_known(old, old));
        assert!(seen.is_known(new, new));
        assert!(seen.is_known(old, new));
        // A party that forges hashes soon reaches its limit. Other parties are unaffected.
        let forged = (0..1_000_u32).map(|n| SecureHash::sha256(&n.to_le_bytes()));
        let reported = forged.filter(|hash| seen.record_if_new(*hash, &a)).count();
        assert_eq!(reported, MAX_REPORTS_PER_PARTY);
        assert!(!seen.record_if_new(newest, &a));
        assert!(seen.record_if_new(newest, &b));
    }

    #[test]
    fn state_round_trips_through_json() {
        let later = proposal(3, 0, 100);
        let state = AgreementState {
            current: Some(Arc::new(VerifiedParameters {
                signed: later.update.parameters.clone(),
                parameters: later.parameters.clone(),
            })),
            accepted: Some(Arc::new(later)),
        };
        for state in [state, AgreementState::default()] {
            let read = AgreementState::from_json(&state.to_json());
            assert_eq!(read.unwrap(), state);
        }
    }
}
