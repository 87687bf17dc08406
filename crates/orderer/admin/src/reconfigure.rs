//! Changes the configuration of a running channel.
//!
//! Every operation of a [`Reconfiguration`] takes the same steps. It fetches the current
//! configuration, computes and signs the update, and checks that the change cannot cost the channel
//! its quorum (`proposal`, `health`). Depending on the [`UpdateMode`], it then stops, returns the
//! update for others to sign, or submits it and waits for it to take effect (`submission`).
//! `consenter` builds the procedures for consenters on these steps.
//!
//! Dropping an operation's future is safe, but an update that was already submitted may still be
//! committed. All operations are idempotent, so repeat the call to finish.

mod consenter;
mod error;
mod health;
mod proposal;
mod session;
mod submission;

use std::sync::Arc;

use quorate_fabric::BlockNumber;
use quorate_fabric::config::{ChannelConfig, UpdateReview};
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::ConfigUpdateEnvelope;

pub use self::consenter::{ConsenterCertificates, JoinOutcome, NewConsenter};
pub use self::error::ReconfigureError;
pub use self::health::{ConsenterHealth, HealthState, UnsafeChange};
pub use self::proposal::add_signature;
use self::proposal::{CurrentConfig, Proposal};
pub use self::session::ChannelSession;
use crate::admin_client::ChannelInfoResponse;
pub use crate::deliver_client::BlockRequest;
use crate::deliver_client::DeliverError;
use crate::desired::DesiredConfig;
use crate::genesis::ProfileFiles;

type Result<T, E = ReconfigureError> = std::result::Result<T, E>;

/// A client that changes one channel's configuration, with the identities that sign the updates and
/// the options for the safety checks.
pub struct Reconfiguration<'a> {
    /// The channel, and the identity that signs and submits updates.
    pub session: &'a ChannelSession,
    /// Whether a validated configuration update is only checked, also signed, or also submitted.
    pub mode: UpdateMode,
    /// The identities that sign each configuration update in addition to the session's identity.
    pub cosigners: Vec<Arc<LocalMsp>>,
    /// Whether to update the channel even if consenters are unhealthy or unreachable, or the Raft
    /// options are dangerous. A change that would lose the quorum is still rejected.
    pub force: bool,
    /// Loads the certificate files and MSP directories that the requested configuration refers to.
    pub files: &'a (dyn ProfileFiles + Sync),
    /// The callback that receives each progress event of an operation. It must not block.
    pub on_event: &'a (dyn Fn(Event<'_>) + Sync),
}

/// Whether a validated channel configuration update is only checked, also signed, or also
/// submitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateMode {
    /// Only validate the configuration update, without signing or submitting it.
    DryRun,
    /// Sign the configuration update and return it unsubmitted, so that others can add their
    /// signatures.
    Prepare,
    /// Sign the configuration update, submit it to an orderer, and wait until it is committed.
    Submit {
        /// Whether to also wait until every consenter that stays in the channel has applied the
        /// update.
        wait_for_all: bool,
    },
}

/// The result of a channel reconfiguration that succeeded.
pub enum Outcome {
    /// The channel already has the requested configuration.
    Unchanged,
    /// The configuration update passed all checks, but was not submitted ([`UpdateMode::DryRun`]).
    Checked,
    /// The configuration update was signed, but not submitted ([`UpdateMode::Prepare`]).
    Prepared {
        /// The `CONFIG_UPDATE` envelope, in the format that Fabric's tools exchange.
        envelope: RawEnvelope,
        /// The configuration that the update would produce, and which of the required policies the
        /// update's signatures satisfy so far.
        review: Box<UpdateReview>,
    },
    /// The configuration update was committed to the channel and is in effect.
    Committed {
        /// The number of the configuration block in which the update took effect.
        block: BlockNumber,
    },
}

/// A progress event reported while a channel's configuration is changed. In the events about an
/// orderer that joins the channel, `address` is the `host:port` of its cluster service.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    /// No update is needed, because the channel already has the requested configuration.
    Unchanged,
    /// An update to the channel's `current` configuration was computed, but has not been checked
    /// for safety or submitted yet.
    Proposed { current: &'a ChannelConfig, review: &'a UpdateReview },
    /// A description of a problem that does not stop the channel reconfiguration.
    Warning(&'a str),
    /// The results of health checks on the channel's current consenters, which run before an update
    /// changes the consenter set.
    Probed(&'a [ConsenterHealth]),
    /// The orderers rejected the configuration update because they count too few active consenters
    /// for a quorum. The update will be submitted again.
    WaitingForQuorum,
    /// The outcome of submitting the configuration update is unknown: every attempt failed with one
    /// of these errors, but an orderer may still have accepted the update.
    InDoubt(&'a [DeliverError]),
    /// Resubmitting the configuration update failed. An earlier submission may still be committed.
    ResubmitFailed(&'a ReconfigureError),
    /// The configuration update was committed in block number `block`.
    Committed { block: BlockNumber },
    /// The consenters with these addresses have applied the committed configuration update.
    Propagated(&'a [&'a str]),
    /// The new orderer joined the channel, using config block number `block` as its join block.
    Joined { address: &'a str, block: BlockNumber },
    /// The orderer that is being added as a consenter had already joined the channel.
    AlreadyJoined { address: &'a str },
    /// The new consenter has a system channel, so it cannot join through the participation API. It
    /// will receive the channel through its system channel.
    JoinsThroughSystemChannel { address: &'a str },
    /// The orderer that joined the channel is still copying its blocks, and must reach block number
    /// `last`.
    CatchingUp { address: &'a str, info: &'a ChannelInfoResponse, last: BlockNumber },
    /// The joining orderer has copied the channel's existing blocks, and its ledger has `height`.
    CaughtUp { address: &'a str, height: BlockNumber },
    /// The new orderer is now an active consenter: it knows the Raft leader and has `height`
    /// blocks.
    Active { address: &'a str, height: BlockNumber },
}

impl Reconfiguration<'_> {
    /// Changes the channel settings that `desired` lists. All other settings keep their values.
    ///
    /// # Errors
    /// Returns an error if the change is invalid, unsafe or unauthorised, or is not seen to take
    /// effect in time.
    pub async fn apply(&self, desired: &DesiredConfig) -> Result<Outcome> {
        let current = CurrentConfig::fetch(self.session).await?;
        self.change(&current, desired).await
    }

    /// Applies a channel configuration update that was computed earlier and may already carry
    /// signatures.
    ///
    /// # Errors
    /// As [`Reconfiguration::apply`].
    pub async fn apply_update(&self, update: ConfigUpdateEnvelope) -> Result<Outcome> {
        let current = CurrentConfig::fetch(self.session).await?;
        let proposal = self
            .review_and_sign(&current, update)
            .map_err(|error| ReconfigureError::NotApplicable(Box::new(error)))?;
        self.execute(&current, proposal).await
    }

    async fn change(&self, current: &CurrentConfig, desired: &DesiredConfig) -> Result<Outcome> {
        let Some(proposal) = self.propose(current, desired)? else {
            self.emit(Event::Unchanged);
            return Ok(Outcome::Unchanged);
        };
        self.execute(current, proposal).await
    }

    async fn execute(&self, current: &CurrentConfig, proposal: Proposal) -> Result<Outcome> {
        let review = &proposal.review;
        self.emit(Event::Proposed { current: &current.config, review });
        let change = self.validate(current, &review.next).await?;
        match self.mode {
            UpdateMode::DryRun => Ok(Outcome::Checked),
            UpdateMode::Prepare => Ok(Outcome::Prepared {
                envelope: proposal.envelope(self.session)?,
                review: Box::new(proposal.review),
            }),
            UpdateMode::Submit { .. } if !review.is_authorised() => {
                Err(ReconfigureError::SignaturesMissing)
            }
            UpdateMode::Submit { wait_for_all } => {
                let block = self.submit(current, &proposal, &change, wait_for_all).await?;
                Ok(Outcome::Committed { block })
            }
        }
    }

    fn emit(&self, event: Event<'_>) {
        (self.on_event)(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compiles only if the reconfiguration futures are `Send`, as multi-threaded runtimes require.
    #[expect(dead_code, reason = "it only has to compile")]
    fn futures_are_send(
        channel: &Reconfiguration<'_>,
        new: &NewConsenter,
        admin: &crate::admin_client::AdminClient,
    ) {
        fn assert_send(_: impl Send) {}
        assert_send(channel.join_and_add_consenter(new, admin));
        assert_send(channel.remove_consenter(&new.address, None));
    }
}
