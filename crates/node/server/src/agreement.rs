//! Which network parameters the node's operator has agreed to ahead of time, and when they come into force.
//!
//! The network map shows what is proposed. An operator accepts it at the instance that serves, and the database keeps that for
//! all machines of the node. Only the instance that serves decides ([`Consent`]): at the deadline it writes down that the
//! accepted parameters are in force, or before that they were withdrawn, because others were proposed. All instances follow
//! what is written down ([`Agreement`]), whichever files they have.
//!
//! That other parties follow other parameters shows in the transactions that they make ([`HeardOf`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{Certificate, SecureHash, UnixTime, X500Name};
use quorate_ledger::network::{NetworkError, SignedNetworkParameters, SignedParametersUpdate};
use quorate_runtime::tasks::chain;
use quorate_runtime::{Clock, Shutdown};
use quorate_storage::{CommitError, Error as StoreError, Store, UnitOfWork, Writer};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use crate::network_map::{Agreed, BelievedParameters, NetworkSnapshot, Proposal};

/// The setting of the database that keeps it.
const KEPT: &str = "agreedNetworkParameters";

/// Between two looks of an instance that does not serve at what the one that does has written down.
const FOLLOW_EVERY: Duration = Duration::from_secs(10);

/// Between two looks at the clock and at what is proposed.
const DECIDE_EVERY: Duration = Duration::from_secs(1);

/// How long the network map may take to follow. It does so at once; only a stopping one does not.
const FOLLOWED_WITHIN: Duration = Duration::from_secs(5);

/// What was agreed to.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Terms {
    /// Came into force by an acceptance.
    in_force: Option<Arc<BelievedParameters>>,
    /// Comes into force at its deadline.
    accepted: Option<Arc<Proposal>>,
}

/// How the database keeps [`Terms`].
#[derive(Default, Serialize, Deserialize)]
struct KeptTerms {
    in_force: Option<SignedNetworkParameters>,
    accepted: Option<SignedParametersUpdate>,
}

impl Terms {
    /// The proposal that waits for its deadline.
    pub(crate) fn accepted(&self) -> Option<&Arc<Proposal>> {
        self.accepted.as_ref()
    }

    fn read(kept: &str, trust_root: &Certificate, now: UnixTime) -> Result<Self, String> {
        let kept: KeptTerms = serde_json::from_str(kept).map_err(|error| error.to_string())?;
        let in_force = kept.in_force.map(|signed| {
            let parameters = signed.verify(trust_root, now)?;
            Ok::<_, NetworkError>(Arc::new(BelievedParameters { signed, parameters }))
        });
        let accepted = kept
            .accepted
            .map(|signed| Proposal::verified(signed, trust_root, now).map(Arc::new));
        Ok(Self {
            in_force: in_force.transpose().map_err(|error| chain(&error))?,
            accepted: accepted.transpose().map_err(|error| chain(&error))?,
        })
    }

    fn to_text(&self) -> String {
        let kept = KeptTerms {
            in_force: self.in_force.as_ref().map(|found| found.signed.clone()),
            accepted: self.accepted.as_ref().map(|found| found.signed.clone()),
        };
        serde_json::to_string(&kept).expect("texts and options are JSON")
    }

    /// What becomes of it at `now`, while parameters of this epoch are in force and these are proposed; none if it stays as
    /// it is.
    fn after(&self, epoch: u32, proposed: Option<&Proposal>, now: UnixTime) -> Option<Self> {
        let accepted = self.accepted.as_ref()?;
        let deadline = accepted.update.update_deadline;
        let overtaken = epoch >= accepted.parameters.epoch;
        // Whoever learns of the later proposal only after the deadline decides as all others did.
        let withdrawn = proposed.is_some_and(|other| {
            let made = other.parameters.modified_time;
            made > accepted.parameters.modified_time && made < deadline
        });
        if overtaken || withdrawn {
            return Some(Self {
                accepted: None,
                ..self.clone()
            });
        }
        (now >= UnixTime::from(deadline)).then(|| Self {
            in_force: Some(Arc::new(BelievedParameters {
                signed: accepted.update.parameters.clone(),
                parameters: accepted.parameters.clone(),
            })),
            accepted: None,
        })
    }
}

/// Follows what is written down. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Agreement {
    pub(crate) store: Store,
    pub(crate) trust_root: Certificate,
    pub(crate) clock: Clock,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The network map is told here.
    pub(crate) agreed: Agreed,
}

impl Agreement {
    /// What is written down.
    pub(crate) async fn terms(&self) -> Result<Terms, StoreError> {
        let Some(kept) = self.store.setting(KEPT).await? else {
            return Ok(Terms::default());
        };
        let now = UnixTime(self.clock.now_seconds());
        Ok(
            Terms::read(&kept, &self.trust_root, now).unwrap_or_else(|error| {
                tracing::error!(
                    error,
                    "the network parameters that were accepted can no longer be used; this node goes on with those it has"
                );
                Terms::default()
            }),
        )
    }

    /// Has the network map follow what is written down, and returns when it does.
    pub(crate) async fn recall(&self) -> Result<Terms, StoreError> {
        let terms = self.terms().await?;
        self.tell(&terms).await;
        Ok(terms)
    }

    async fn tell(&self, terms: &Terms) {
        let Some(agreed) = &terms.in_force else {
            return;
        };
        let epoch = agreed.parameters.epoch;
        self.agreed.send_if_modified(|known| {
            let news = known.as_ref() != Some(agreed);
            *known = Some(Arc::clone(agreed));
            news
        });
        let mut network = self.network.clone();
        let followed = network.wait_for(|network| network.parameters().epoch >= epoch);
        let _ = tokio::time::timeout(FOLLOWED_WITHIN, followed).await;
    }

    /// Follows for as long as the instance runs. A database that does not answer is asked again.
    pub(crate) async fn follow(self, shutdown: Shutdown) {
        while next_look(&self.clock, FOLLOW_EVERY, &shutdown).await {
            if let Err(error) = self.recall().await {
                tracing::debug!(error = %chain(&error), "the agreed network parameters could not be read");
            }
        }
    }
}

/// Decides, at the instance that serves.
pub(crate) struct Consent {
    agreement: Agreement,
    writer: Writer,
    terms: Mutex<Terms>,
}

impl Consent {
    pub(crate) fn new(agreement: Agreement, terms: Terms, writer: Writer) -> Self {
        Self {
            agreement,
            writer,
            terms: Mutex::new(terms),
        }
    }

    /// The operator agrees to a proposal, and to none that was accepted before.
    pub(crate) async fn accept(&self, proposal: Arc<Proposal>) -> Result<(), CommitError> {
        let mut terms = self.terms.lock().await;
        tracing::info!(hash = %proposal.hash(), deadline = %proposal.update.update_deadline, "new network parameters are accepted");
        let next = Terms {
            accepted: Some(proposal),
            ..terms.clone()
        };
        self.write_down(&mut terms, next).await
    }

    async fn write_down(&self, terms: &mut Terms, next: Terms) -> Result<(), CommitError> {
        let unit = UnitOfWork::setting(KEPT, Some(next.to_text()));
        self.writer.commit(unit).await?;
        self.agreement.tell(&next).await;
        *terms = next;
        Ok(())
    }

    /// Decides for as long as the instance serves.
    pub(crate) async fn decide(self: Arc<Self>, shutdown: Shutdown) {
        let clock = &self.agreement.clock;
        // Of which it was said that its deadline has passed without an acceptance.
        let mut overdue = None;
        while next_look(clock, DECIDE_EVERY, &shutdown).await {
            let now = UnixTime(clock.now_seconds());
            let (epoch, proposed) = {
                let network = self.agreement.network.borrow();
                let proposed = network.proposed_parameters().cloned();
                (network.parameters().epoch, proposed)
            };
            let mut terms = self.terms.lock().await;
            if let Some(next) = terms.after(epoch, proposed.as_deref(), now) {
                if next.in_force == terms.in_force {
                    tracing::warn!(
                        "the accepted network parameters will not come into force: the network has gone over to others, or \
                         others are proposed, which have to be accepted anew"
                    );
                }
                if let Err(error) = self.write_down(&mut terms, next).await {
                    tracing::warn!(error = %chain(&error), "what became of the accepted network parameters could not be written down");
                }
            } else if let Some(proposal) = proposed
                && terms.accepted.is_none()
                && now >= UnixTime::from(proposal.update.update_deadline)
            {
                say_once(&mut overdue, &proposal);
            }
        }
    }
}

/// Of how many network parameters one party can be the first to tell: whoever makes them up must not keep others from being
/// heard.
const MAX_NEWS_OF_ONE: usize = 10;

/// Network parameters that were in force here, or that others have followed.
#[derive(Default)]
pub(crate) struct HeardOf {
    parameters: BTreeSet<SecureHash>,
    /// How many of them each party was the first to tell of.
    told: BTreeMap<X500Name, usize>,
}

impl HeardOf {
    /// Whether these parameters were heard of before. Those in force here are known from now on.
    pub(crate) fn knows(&mut self, named: SecureHash, in_force: SecureHash) -> bool {
        self.parameters.insert(in_force);
        self.parameters.contains(&named)
    }

    /// Whether it is news that this party follows these parameters.
    pub(crate) fn is_news(&mut self, named: SecureHash, party: &X500Name) -> bool {
        let told = self.told.entry(party.clone()).or_default();
        let is_news = *told < MAX_NEWS_OF_ONE && self.parameters.insert(named);
        *told += usize::from(is_news);
        is_news
    }
}

/// Waits; the answer is whether there is anything to be done afterwards.
async fn next_look(clock: &Clock, pause: Duration, shutdown: &Shutdown) -> bool {
    tokio::select! {
        () = shutdown.requested() => false,
        () = clock.sleep(pause) => true,
    }
}

fn say_once(said: &mut Option<SecureHash>, overdue: &Proposal) {
    let hash = overdue.hash();
    if said.replace(hash) != Some(hash) {
        tracing::error!(
            epoch = overdue.parameters.epoch,
            "the deadline for accepting new network parameters has passed: others may follow them now, this node follows the \
             former ones until somebody says `run acceptNewNetworkParameters parametersHash: {hash}` in the shell"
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

    /// Parameters that were made and have their deadline so many seconds from now.
    fn proposal(epoch: u32, made: i64, deadline: i64) -> Proposal {
        let authority = CertificateAuthority::development();
        let made = Timestamp::from_seconds(NOW + made);
        let parameters = NetworkParameters {
            epoch,
            ..NetworkParameters::first(Vec::new(), made)
        };
        let signer = authority.network_map();
        let update = ParametersUpdate {
            parameters: SignedNetworkParameters::sign(&parameters, signer).unwrap(),
            description: String::new(),
            update_deadline: Timestamp::from_seconds(NOW + deadline),
        };
        let signed = SignedParametersUpdate::sign(&update, signer).unwrap();
        Proposal::verified(signed, authority.root(), UnixTime(NOW)).unwrap()
    }

    #[test]
    fn what_is_accepted_comes_into_force_unless_the_authority_thinks_better_of_it() {
        let ours = proposal(2, 0, 100);
        let terms = Terms {
            in_force: None,
            accepted: Some(Arc::new(ours.clone())),
        };
        let after = |epoch, proposed: Option<Proposal>, seconds| {
            let after = terms.after(epoch, proposed.as_ref(), UnixTime(NOW + seconds));
            after.map(|terms| {
                assert_eq!(terms.accepted, None);
                terms.in_force.map(|found| found.parameters.epoch)
            })
        };
        assert_eq!(after(1, Some(ours.clone()), 99), None);
        assert_eq!(after(1, None, 99), None);
        assert_eq!(after(1, Some(ours.clone()), 100), Some(Some(2)));
        assert_eq!(after(1, None, 100), Some(Some(2)));
        // Something else is proposed in time, or in force already.
        assert_eq!(after(1, Some(proposal(3, 50, 300)), 50), Some(None));
        assert_eq!(after(3, None, 50), Some(None));
        // A machine that was off when the deadline passed decides as all others did.
        assert_eq!(after(1, Some(proposal(3, 50, 300)), 200), Some(None));
        assert_eq!(after(1, Some(proposal(3, 150, 300)), 200), Some(Some(2)));
        assert_eq!(Terms::default().after(1, Some(&ours), UnixTime(NOW)), None);
    }

    #[test]
    fn that_others_follow_other_parameters_is_news_once() {
        let [old, new, newest] = [1_u8, 2, 3].map(|epoch| SecureHash::of(&[epoch]));
        let [a, b] = ["PartyA", "PartyB"].map(|name| X500Name::new(name, "London", "GB").unwrap());
        let mut heard = HeardOf::default();
        assert!(heard.knows(old, old));
        assert!(!heard.knows(new, old));
        assert!(heard.is_news(new, &a));
        assert!(heard.knows(new, old));
        assert!(!heard.is_news(new, &b));
        // What is under way when this node goes over to others, and whoever does not.
        let mut heard = HeardOf::default();
        assert!(heard.knows(old, old));
        assert!(heard.knows(new, new));
        assert!(heard.knows(old, new));
        // Whoever makes them up is soon ignored, and nobody else is.
        let invented = (0..1_000_u32).map(|n| SecureHash::of(&n.to_le_bytes()));
        let told = invented.filter(|hash| heard.is_news(*hash, &a)).count();
        assert_eq!(told, MAX_NEWS_OF_ONE);
        assert!(!heard.is_news(newest, &a));
        assert!(heard.is_news(newest, &b));
    }

    #[test]
    fn terms_are_kept_as_text() {
        let later = proposal(3, 0, 100);
        let terms = Terms {
            in_force: Some(Arc::new(BelievedParameters {
                signed: later.update.parameters.clone(),
                parameters: later.parameters.clone(),
            })),
            accepted: Some(Arc::new(later)),
        };
        let root = CertificateAuthority::development().root().clone();
        for terms in [terms, Terms::default()] {
            let read = Terms::read(&terms.to_text(), &root, UnixTime(NOW));
            assert_eq!(read, Ok(terms));
        }
    }
}
