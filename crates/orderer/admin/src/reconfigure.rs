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
pub use self::session::{BlockRequest, ChannelSession};
use crate::admin_client::ChannelInfoResponse;
use crate::deliver_client::DeliverError;
use crate::desired::DesiredConfig;
use crate::genesis::ProfileFiles;

type Result<T, E = ReconfigureError> = std::result::Result<T, E>;

/// A client that changes one channel's configuration, with its signers and safety settings.
pub struct Reconfiguration<'a> {
    /// The channel, and the identity that signs and submits updates.
    pub session: &'a ChannelSession,
    /// What to do with an update that has passed all checks.
    pub mode: UpdateMode,
    /// Further identities that sign each update.
    pub cosigners: Vec<Arc<LocalMsp>>,
    /// Whether to proceed even if consenters are unhealthy or unreachable, or the Raft options are
    /// dangerous. A change that would lose the quorum is still rejected.
    pub force: bool,
    /// Loads the certificates and MSP directories that a change names.
    pub files: &'a (dyn ProfileFiles + Sync),
    /// The callback that receives each progress event of an operation. It must not block.
    pub on_event: &'a (dyn Fn(Event<'_>) + Sync),
}

/// What to do with an update that has passed all checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateMode {
    /// Only check the update, without signing or submitting it.
    DryRun,
    /// Sign the update and return it unsubmitted, so that others can add their signatures.
    Prepare,
    /// Sign the update, submit it to an orderer, and wait until it is committed.
    Submit {
        /// Whether to also wait until all remaining consenters have applied the update.
        wait_for_all: bool,
    },
}

/// The result of a channel reconfiguration that succeeded.
pub enum Outcome {
    /// The channel already has the requested configuration.
    Unchanged,
    /// The update passed all checks in [`UpdateMode::DryRun`].
    Checked,
    /// The update was signed in [`UpdateMode::Prepare`].
    Prepared {
        /// The `CONFIG_UPDATE` envelope, in the format that Fabric's tools exchange.
        envelope: RawEnvelope,
        /// The resulting configuration, and which policies the signatures satisfy so far.
        review: Box<UpdateReview>,
    },
    /// The update is in effect.
    Committed {
        /// The number of the configuration block in which the update took effect.
        block: BlockNumber,
    },
}

/// A progress event of a reconfiguration. An `address` is the joining orderer's cluster address.
#[derive(Clone, Copy)]
#[allow(
    missing_docs,
    reason = "the variants' documentation covers their fields"
)]
pub enum Event<'a> {
    /// No update is needed, because the channel already has the configuration.
    Unchanged,
    /// An update to the `current` configuration was computed. The safety checks come next.
    Proposed {
        current: &'a ChannelConfig,
        review: &'a UpdateReview,
    },
    /// The operation continues despite this problem.
    Warning(&'a str),
    /// The current consenters were probed, because the update changes the consenter set.
    Probed(&'a [ConsenterHealth]),
    /// The update is retried, because the orderers do not see all consenters as active yet.
    WaitingForQuorum,
    /// No orderer confirmed the update, but one may have accepted it.
    InDoubt(&'a [DeliverError]),
    /// Submitting the update again failed. An earlier submission may still be committed.
    ResubmitFailed(&'a ReconfigureError),
    /// The update is in effect since `block`.
    Committed { block: BlockNumber },
    /// The update is in effect on the consenters with these addresses.
    Propagated(&'a [&'a str]),
    /// The orderer joined the channel with the configuration in `block`.
    Joined {
        address: &'a str,
        block: BlockNumber,
    },
    /// The orderer had joined the channel before.
    AlreadyJoined { address: &'a str },
    /// The orderer will receive the channel through its system channel.
    JoinsThroughSystemChannel { address: &'a str },
    /// The joining orderer is still copying blocks, and must reach block number `last`.
    CatchingUp {
        address: &'a str,
        info: &'a ChannelInfoResponse,
        last: BlockNumber,
    },
    /// The orderer has copied the blocks and has reached `height`.
    CaughtUp {
        address: &'a str,
        height: BlockNumber,
    },
    /// The orderer is an active consenter at `height`, and knows the leader.
    Active {
        address: &'a str,
        height: BlockNumber,
    },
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

    /// Applies an update that was computed earlier and may already carry signatures.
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
        self.emit(Event::Proposed {
            current: &current.config,
            review,
        });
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
                let block = self
                    .submit(current, &proposal, &change, wait_for_all)
                    .await?;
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

    /// A server must be able to run the operations on a multi-threaded runtime.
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
