//! Tracks the current network parameters and any update that the network operator proposes.
//!
//! The current parameters come from the `network-parameters` file. Replacing that file with a later
//! epoch takes effect immediately. A proposal arrives as `network-parameters-update`, with a
//! description and a deadline, and this module only exposes it. Acceptance by the node operator is
//! handled elsewhere. Accepted parameters arrive through [`AcceptedParametersSender`] when they
//! take effect.
//!
//! With a network map service, both come from the [`MapListing`] instead.

use std::path::Path;
use std::sync::Arc;

use quorate_identity::{SecureHash, TrustStore, UnixTime};
use quorate_ledger::network::NetworkParameters;
use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;

use super::files::{
    FileChange, NETWORK_PARAMETERS_FILE, PARAMETERS_UPDATE_FILE, WatchedFile, read_parameters,
    write_public,
};
use super::verified::{ParametersProposal, VerifiedParameters};
use super::{MapListing, NetworkMapError};
use crate::notary_history::NotaryHistories;

/// Notifies the network map that parameters accepted by the node operator have taken effect.
pub type AcceptedParametersSender = watch::Sender<Option<Arc<VerifiedParameters>>>;

/// The current network parameters and the pending proposal, if any.
#[derive(Debug, Clone)]
pub(super) struct KnownParameters {
    pub(super) current: Arc<NetworkParameters>,
    pub(super) hash: SecureHash,
    /// The proposed network parameters, if their epoch is later than the current one.
    pub(super) proposed: Option<Arc<ParametersProposal>>,
    /// The source of the parameters, if the network has a map service.
    pub(super) listing: Option<MapListing>,
    pub(super) histories: Arc<NotaryHistories>,
}

/// Watches the network parameter files and determines the current parameters.
pub(super) struct ParametersWatcher {
    trust: TrustStore,
    file: WatchedFile,
    update_file: WatchedFile,
    agreed: watch::Receiver<Option<Arc<VerifiedParameters>>>,
    known: KnownParameters,
}

impl ParametersWatcher {
    pub(super) fn load(
        listing: Option<MapListing>,
        base_directory: &Path,
        directory: &Path,
        agreed: watch::Receiver<Option<Arc<VerifiedParameters>>>,
        trust: TrustStore,
        now: UnixTime,
    ) -> Result<Self, NetworkMapError> {
        let path = directory.join(NETWORK_PARAMETERS_FILE);
        let (file, (signed, parameters)) = if let Some(listing) = &listing {
            let VerifiedParameters { signed, parameters } = (*listing.parameters).clone();
            (WatchedFile::new(path), (signed, parameters))
        } else if matches!(path.try_exists(), Ok(false)) {
            return Err(NetworkMapError::ParametersMissing { path });
        } else {
            WatchedFile::read(path, |path| read_parameters(path, &trust, now))
                .map_err(NetworkMapError::Parameters)?
        };
        let service = listing.as_ref().map(|listing| listing.history_service.clone());
        Ok(Self {
            trust,
            file,
            update_file: WatchedFile::new(directory.join(PARAMETERS_UPDATE_FILE)),
            agreed,
            known: KnownParameters {
                current: Arc::new(parameters),
                hash: signed.hash(),
                proposed: None,
                listing,
                histories: Arc::new(NotaryHistories::new(base_directory, service)),
            },
        })
    }

    pub(super) fn known(&self) -> &KnownParameters {
        &self.known
    }

    pub(super) fn set_listing(&mut self, listing: MapListing) {
        let hash = listing.parameters.signed.hash();
        if hash != self.known.hash {
            self.activate(listing.parameters.parameters.clone(), hash);
        }
        let known = self.known.proposed.as_ref().map(|it| it.hash());
        match &listing.proposed {
            Some(proposal) if Some(proposal.hash()) != known => log_proposal(proposal),
            _ => {}
        }
        self.known.proposed.clone_from(&listing.proposed);
        self.known.listing = Some(listing);
    }

    /// Waits until the network parameters that the node operator accepted take effect.
    pub(super) async fn agreed(&mut self) {
        if self.agreed.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Polls the network parameter files and the parameters that the operator accepted. Returns
    /// whether the current or the proposed parameters have changed.
    pub(super) fn poll(&mut self, now: UnixTime) -> bool {
        if self.known.listing.is_some() {
            return false;
        }
        let replaced = self.poll_parameters_file(now);
        let agreed = self.poll_accepted(now);
        let proposed = self.poll_proposal_file(now);
        replaced || agreed || proposed
    }

    /// Polls the `network-parameters` file. Only a later epoch takes effect. Any other content is
    /// logged and ignored.
    fn poll_parameters_file(&mut self, now: UnixTime) -> bool {
        let change = self.file.poll(|path| read_parameters(path, &self.trust, now));
        match change {
            FileChange::Unchanged => false,
            FileChange::Removed => {
                tracing::warn!(file = %self.file.path().display(),
                    "the network parameters file was removed; the node keeps its current \
                     parameters but cannot restart without the file");
                false
            }
            FileChange::Rejected(error) => {
                tracing::warn!(error = %error_chain(&error),
                    "ignoring an invalid network parameters file; the node keeps its current \
                     parameters");
                false
            }
            FileChange::Updated((signed, _)) if signed.hash() == self.known.hash => false,
            FileChange::Updated((_, parameters)) if !self.is_newer(&parameters) => {
                tracing::warn!(file = %self.file.path().display(), epoch = parameters.epoch,
                    current = self.known.current.epoch,
                    "ignoring network parameters that are not newer than the current ones");
                false
            }
            FileChange::Updated((signed, parameters)) => {
                self.activate(parameters, signed.hash());
                true
            }
        }
    }

    fn poll_proposal_file(&mut self, now: UnixTime) -> bool {
        let change = self.update_file.poll(|path| ParametersProposal::read(path, &self.trust, now));
        let proposal = match change {
            FileChange::Unchanged => return false,
            FileChange::Removed => return self.known.proposed.take().is_some(),
            FileChange::Rejected(error) => {
                tracing::warn!(error = %error_chain(&error),
                    "ignoring an invalid network parameters proposal");
                return false;
            }
            FileChange::Updated(proposal) => proposal,
        };
        // The file of a proposal that took effect long ago may never be removed.
        if !self.is_newer(&proposal.parameters) {
            return self.known.proposed.take().is_some();
        }
        log_proposal(&proposal);
        self.known.proposed = Some(Arc::new(proposal));
        true
    }

    /// Activates the network parameters that the operator has accepted. Also writes them to the
    /// `network-parameters` file, for the next start and for operators to copy.
    fn poll_accepted(&mut self, now: UnixTime) -> bool {
        let Some(agreed) = self.agreed.borrow_and_update().clone() else {
            return false;
        };
        if !self.is_newer(&agreed.parameters) {
            return false;
        }
        if self.file.is_invalid() {
            tracing::warn!(file = %self.file.path().display(),
                "not overwriting the invalid network parameters file, because it may be \
                 newer than the accepted parameters");
        } else if let Err(error) = agreed.signed.verify(&self.trust, now) {
            tracing::warn!(file = %self.file.path().display(), error = %error_chain(&error),
                "not writing the accepted network parameters to the file, because their signer \
                 is no longer trusted");
        } else if let Err(error) = write_public(self.file.path(), &agreed.signed.encode()) {
            tracing::warn!(file = %self.file.path().display(), error = %error_chain(&error),
                "cannot write the accepted network parameters to the file; they remain \
                 stored in the node's database");
        }
        self.activate(agreed.parameters.clone(), agreed.signed.hash());
        true
    }

    fn is_newer(&self, parameters: &NetworkParameters) -> bool {
        parameters.epoch > self.known.current.epoch
    }

    fn activate(&mut self, parameters: NetworkParameters, hash: SecureHash) {
        tracing::warn!(epoch = parameters.epoch, %hash,
            "new network parameters are in effect; a changed maxMessageSize takes full \
             effect after a restart");
        self.known.current = Arc::new(parameters);
        self.known.hash = hash;
        let epoch = self.known.current.epoch;
        self.known.proposed.take_if(|proposal| proposal.parameters.epoch <= epoch);
    }
}

fn log_proposal(proposal: &ParametersProposal) {
    tracing::warn!(
        description = proposal.update.description,
        epoch = proposal.parameters.epoch,
        deadline = %proposal.update.update_deadline,
        "new network parameters are proposed; `run networkParameters` in the shell shows them, \
         and `run acceptNewNetworkParameters parametersHash: {}` accepts them",
        proposal.hash()
    );
}
