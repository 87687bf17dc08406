//! Fork detection: checks that the other orderers have the same chain as the orderer chosen as the
//! source.
//!
//! A block usually needs only one consenter's signature. An orderer with a forked ledger, whether
//! restored from an old backup or malicious, could therefore spread the fork. Because of the hash
//! chain, two ledgers with the same block are identical up to that block. So before any block is
//! pulled, each other orderer is compared once, at the last block that both have. This usually
//! needs no extra request, because the probes returned the newest blocks.
//!
//! If there is a fork, [`verdict`] decides by majority. The local ledger votes too if it extends
//! past the fork point. If no other orderer can be compared, the chosen orderer is trusted.

use futures::stream::{self, StreamExt as _};
use quorate_blockstore::StoredBlock;
use quorate_blockstore::verify::{ChainVerifier, verify_block_signatures};
use quorate_fabric::BlockNumber;

use super::probe::{MAX_PROBES, ProbedOrderer};
use super::{LOG, PullError, Puller};

/// The result of comparing another orderer's chain with that of the orderer chosen to pull blocks
/// from.
#[derive(Debug)]
struct ForkCheck {
    endpoint: String,
    /// The number of the block that was compared.
    number: BlockNumber,
    /// Whether both orderers have the same block.
    same: bool,
}

/// Decides whether to pull from the `chosen` orderer although some orderers have a different chain.
/// Returns `Ok` if more than half of the compared orderers, including the chosen one, have its
/// chain. Both variants carry a message for operators.
fn verdict(chosen: &str, checks: &[ForkCheck]) -> Result<String, PullError> {
    let others: Vec<_> = checks
        .iter()
        .filter(|check| !check.same)
        .map(|check| format!("block [{}] of {}", check.number, check.endpoint))
        .collect();
    let all = checks.len() + 1;
    let agreeing = all - others.len();
    let has_majority = agreeing > others.len();
    let text = format!(
        "{chosen} does not have {}: these are two forks of the channel, and {agreeing} of \
         {all} orderers have the fork of {chosen}. Its chain is {}pulled. Compare that block \
         with `quorate channel fetch`. Each orderer with the wrong block must remove the \
         channel and join it again",
        others.join(" and "),
        if has_majority { "" } else { "not " }
    );
    if has_majority { Ok(text) } else { Err(PullError::Fork(text)) }
}

impl Puller {
    /// Compares the chosen orderer's chain with those of the other orderers. This method is
    /// cancellation-safe.
    ///
    /// # Errors
    /// Returns [`PullError::Fork`] if there is a fork and the chosen orderer is not in the
    /// majority.
    pub(super) async fn check_for_fork(
        &self,
        chosen: &ProbedOrderer,
        others: Vec<ProbedOrderer>,
    ) -> Result<(), PullError> {
        let checks: Vec<_> = stream::iter(others)
            .map(|other| async move {
                let number = chosen.last.min(other.last);
                let comparison = self.compare(chosen, &other, number).await;
                (other, comparison)
            })
            .buffered(MAX_PROBES)
            .collect()
            .await;
        let compared = checks.iter().filter_map(|(_, check)| check.as_ref());
        let disputed = compared.filter(|check| !check.same);
        let Some(disputed) = disputed.map(|check| check.number).max() else {
            return Ok(());
        };
        // The local ledger votes for the chosen orderer if it conflicts with every orderer that
        // disagrees.
        let mut votes = Vec::new();
        let mut own_ledger_agrees = true;
        for (other, comparison) in checks {
            let comparison = match comparison {
                // This block may precede the fork point. The orderer may have received the disputed
                // block by now.
                Some(comparison) if comparison.same && comparison.number < disputed => {
                    self.compare(chosen, &other, disputed).await
                }
                comparison => comparison,
            };
            if comparison.as_ref().is_some_and(|check| !check.same) {
                own_ledger_agrees =
                    own_ledger_agrees && self.conflicts_with_own_ledger(&other).await;
            }
            votes.extend(comparison);
        }
        if own_ledger_agrees {
            votes.push(ForkCheck {
                endpoint: "this orderer".to_owned(),
                number: disputed,
                same: true,
            });
        }
        let text = verdict(&chosen.endpoint, &votes)?;
        tracing::error!(target: LOG, channel = %self.channel, "{text}");
        Ok(())
    }

    /// Compares two orderers at block `number`. Returns `None` if either does not deliver the
    /// block, or if only the chosen orderer's block is validly signed.
    async fn compare(
        &self,
        chosen: &ProbedOrderer,
        other: &ProbedOrderer,
        number: BlockNumber,
    ) -> Option<ForkCheck> {
        let expected = self.fetch_block(chosen, number).await.ok()?;
        let actual = self.fetch_block(other, number).await.ok()?;
        let same = expected.header_hash() == actual.header_hash();
        let endpoint = other.endpoint.clone();
        if !same && self.is_signed(&expected) && !self.is_signed(&actual) {
            tracing::error!(target: LOG, channel = %self.channel,
                "Ignoring block [{number}] of {endpoint}: it differs from the block of {} \
                 and does not satisfy the channel's block validation policy",
                chosen.endpoint);
            return None;
        }
        Some(ForkCheck { endpoint, number, same })
    }

    /// Returns whether the block's signatures satisfy the newest known configuration. Returns
    /// `true` if no configuration is known.
    fn is_signed(&self, block: &StoredBlock) -> bool {
        let verifier = self.verifier.as_ref();
        let config = verifier.and_then(ChainVerifier::newest_config);
        config.is_none_or(|config| verify_block_signatures(&block.block(), config).is_ok())
    }

    /// Returns whether the orderer has a different block at the end of the local ledger.
    async fn conflicts_with_own_ledger(&self, other: &ProbedOrderer) -> bool {
        let Some(ours) = self.verifier.as_ref().and_then(ChainVerifier::previous) else {
            return false;
        };
        let theirs = self.fetch_block(other, BlockNumber(ours.number)).await;
        theirs.is_ok_and(|theirs| theirs.header() != ours)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;

    #[test]
    fn chain_needs_strict_majority() {
        let decide = |agreeing: usize, others: usize| {
            let check = |index: usize| ForkCheck {
                endpoint: format!("other{index}:7050"),
                number: BlockNumber(40),
                same: index >= others,
            };
            let checks: Vec<_> = (0..agreeing + others).map(check).collect();
            verdict("chosen:7050", &checks)
        };
        // The counts exclude the chosen orderer.
        for (agreeing, others, has_majority) in
            [(0, 1, false), (1, 1, true), (0, 2, false), (1, 2, false), (2, 2, true)]
        {
            let verdict = decide(agreeing, others);
            assert_eq!(verdict.is_ok(), has_majority, "{verdict:?}");
        }
        assert_eq!(
            decide(0, 1).unwrap_err().to_string(),
            "chosen:7050 does not have block [40] of other0:7050: these are two forks of the \
             channel, and 1 of 2 orderers have the fork of chosen:7050. Its chain is not \
             pulled. Compare that block with `quorate channel fetch`. Each orderer with the \
             wrong block must remove the channel and join it again"
        );
    }
}
