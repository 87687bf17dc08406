//! The network parameters: those in force, and those that the network's authority proposes.
//!
//! What is in force stands in the file `network-parameters`. Whoever lays a later epoch there has decided. A proposal comes
//! as `network-parameters-update`, with a description and a deadline; it is shown, and no more. What an operator agrees to,
//! and when that comes into force, is decided in `agreement`, which says it through [`Agreed`].

use std::path::Path;
use std::sync::Arc;

use quorate_identity::{Certificate, SecureHash, UnixTime};
use quorate_ledger::network::{
    NetworkError, NetworkParameters, ParametersUpdate, SignedNetworkParameters,
    SignedParametersUpdate,
};
use quorate_runtime::tasks::chain;
use tokio::sync::watch;

use super::NetworkMapError;
use super::files::{
    NETWORK_PARAMETERS_FILE, News, PARAMETERS_UPDATE_FILE, Watched, read_parameters, read_update,
    write_public,
};

/// Network parameters as they were signed, and what they say.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BelievedParameters {
    /// As they were signed.
    pub signed: SignedNetworkParameters,
    /// What they say.
    pub parameters: NetworkParameters,
}

/// Where a network map is told which parameters are in force because the node's operator has accepted them.
pub type Agreed = watch::Sender<Option<Arc<BelievedParameters>>>;

/// Network parameters that are proposed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// As it was signed.
    pub signed: SignedParametersUpdate,
    /// Description and deadline.
    pub update: ParametersUpdate,
    /// What would come into force.
    pub parameters: NetworkParameters,
}

impl Proposal {
    /// The hash by which it is accepted: that of the new parameters.
    #[must_use]
    pub fn hash(&self) -> SecureHash {
        self.update.parameters.hash()
    }

    /// One that is to be believed.
    pub(crate) fn verified(
        signed: SignedParametersUpdate,
        trust_root: &Certificate,
        now: UnixTime,
    ) -> Result<Self, NetworkError> {
        let (update, parameters) = signed.verify(trust_root, now)?;
        Ok(Self {
            signed,
            update,
            parameters,
        })
    }
}

/// What the node knows of network parameters.
#[derive(Debug, Clone)]
pub(super) struct KnownParameters {
    pub(super) in_force: Arc<NetworkParameters>,
    pub(super) hash: SecureHash,
    /// Of a later epoch than those in force.
    pub(super) proposed: Option<Arc<Proposal>>,
}

/// Reads the files, and decides what is in force.
pub(super) struct Parameters {
    trust_root: Certificate,
    file: Watched,
    update_file: Watched,
    agreed: watch::Receiver<Option<Arc<BelievedParameters>>>,
    known: KnownParameters,
}

impl Parameters {
    pub(super) fn load(
        base_directory: &Path,
        agreed: watch::Receiver<Option<Arc<BelievedParameters>>>,
        trust_root: Certificate,
        now: UnixTime,
    ) -> Result<Self, NetworkMapError> {
        let path = base_directory.join(NETWORK_PARAMETERS_FILE);
        if matches!(path.try_exists(), Ok(false)) {
            return Err(NetworkMapError::ParametersMissing { path });
        }
        let (file, (signed, parameters)) =
            Watched::read(path, |path| read_parameters(path, &trust_root, now))
                .map_err(NetworkMapError::Parameters)?;
        Ok(Self {
            trust_root,
            file,
            update_file: Watched::new(base_directory.join(PARAMETERS_UPDATE_FILE)),
            agreed,
            known: KnownParameters {
                in_force: Arc::new(parameters),
                hash: signed.hash(),
                proposed: None,
            },
        })
    }

    pub(super) fn known(&self) -> &KnownParameters {
        &self.known
    }

    /// Resolves when there is something to look at besides the files.
    pub(super) async fn agreed(&mut self) {
        if self.agreed.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Whether anything else is in force or proposed than before.
    pub(super) fn look(&mut self, now: UnixTime) -> bool {
        let replaced = self.look_at_file(now);
        let agreed = self.look_at_agreement();
        let proposed = self.look_at_proposal(now);
        replaced || agreed || proposed
    }

    /// Only a later epoch comes into force; anything else is reported, and what was in force stays so.
    fn look_at_file(&mut self, now: UnixTime) -> bool {
        let news = self
            .file
            .look(|path| read_parameters(path, &self.trust_root, now));
        match news {
            News::Nothing => false,
            News::Gone => {
                tracing::warn!(file = %self.file.path().display(),
                    "the network parameters were removed; this node goes on with those it has, but will not start again");
                false
            }
            News::Refused(error) => {
                tracing::warn!(error = %chain(&error),
                    "the new network parameters are ignored; this node goes on with those it has");
                false
            }
            News::Read((signed, _)) if signed.hash() == self.known.hash => false,
            News::Read((_, parameters)) if !self.is_later(&parameters) => {
                tracing::warn!(file = %self.file.path().display(), epoch = parameters.epoch,
                    current = self.known.in_force.epoch,
                    "these network parameters are not newer than those in force, and are ignored");
                false
            }
            News::Read((signed, parameters)) => {
                self.enforce(parameters, signed.hash());
                true
            }
        }
    }

    fn look_at_proposal(&mut self, now: UnixTime) -> bool {
        let news = self
            .update_file
            .look(|path| read_update(path, &self.trust_root, now));
        let proposal = match news {
            News::Nothing => return false,
            News::Gone => return self.known.proposed.take().is_some(),
            News::Refused(error) => {
                tracing::warn!(error = %chain(&error), "the proposed network parameters are ignored");
                return false;
            }
            News::Read(proposal) => proposal,
        };
        // One that has long come into force may lie there for ever.
        if !self.is_later(&proposal.parameters) {
            return self.known.proposed.take().is_some();
        }
        tracing::warn!(
            description = proposal.update.description,
            epoch = proposal.parameters.epoch,
            deadline = %proposal.update.update_deadline,
            "new network parameters are proposed; `run networkParameters` in the shell shows them, and \
             `run acceptNewNetworkParameters parametersHash: {}` accepts them",
            proposal.hash()
        );
        self.known.proposed = Some(Arc::new(proposal));
        true
    }

    /// Follows what the operator has agreed to, and leaves it where the next start finds it and people copy it from.
    fn look_at_agreement(&mut self) -> bool {
        let Some(agreed) = self.agreed.borrow_and_update().clone() else {
            return false;
        };
        if !self.is_later(&agreed.parameters) {
            return false;
        }
        if self.file.is_in_doubt() {
            tracing::warn!(file = %self.file.path().display(), "the file is left as it is, for it may be newer than the accepted parameters");
        } else if let Err(error) = write_public(self.file.path(), &agreed.signed.encode()) {
            tracing::warn!(file = %self.file.path().display(), error = %chain(&error),
                "the accepted network parameters could not be written here; they are in the node's database");
        }
        self.enforce(agreed.parameters.clone(), agreed.signed.hash());
        true
    }

    fn is_later(&self, parameters: &NetworkParameters) -> bool {
        parameters.epoch > self.known.in_force.epoch
    }

    fn enforce(&mut self, parameters: NetworkParameters, hash: SecureHash) {
        tracing::warn!(epoch = parameters.epoch, %hash,
            "new network parameters are in force; a changed maxMessageSize takes full effect at the next start");
        self.known.in_force = Arc::new(parameters);
        self.known.hash = hash;
        let stale = |proposal: &Arc<Proposal>| !self.is_later(&proposal.parameters);
        if self.known.proposed.as_ref().is_some_and(stale) {
            self.known.proposed = None;
        }
    }
}
