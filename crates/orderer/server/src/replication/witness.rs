//! Whether the other orderers have the chain of the one that is about to be read from.
//!
//! A single consenter's signature is usually enough for a block. So one whose ledger is a fork, be it that an old backup was
//! restored or that it deceives, could pass the fork on. Each block names the hash of the one before: two ledgers that have
//! the same block are the same up to there. So every other orderer is compared once, at the last block that both have, before
//! anything is taken; and mostly nobody has to be asked, as all have shown their newest block.
//!
//! Where there are two forks, [`verdict`] is the rule, and our own ledger has a say if it is long enough to tell them apart.
//! Where nobody else can tell, the one orderer is believed.

use futures::stream::{self, StreamExt as _};

use super::probe::{MAX_PROBES, Probed};
use super::{ChainVerifier, LOG, PullFailure, Puller, signed};
use crate::store::StoredBlock;

/// How another orderer compares with the one that was chosen.
#[derive(Debug)]
struct Testimony {
    endpoint: String,
    /// The block at which they were compared.
    number: u64,
    /// Whether it is the same one.
    same: bool,
}

/// What is made of it that some have another chain than the `chosen` orderer: its chain is taken (`Ok`) if more than half of
/// those that can tell have it, itself included. The text is for people, either way.
fn verdict(chosen: &str, heard: &[Testimony]) -> Result<String, String> {
    let others: Vec<_> = heard
        .iter()
        .filter(|one| !one.same)
        .map(|one| format!("block [{}] of {}", one.number, one.endpoint))
        .collect();
    let all = heard.len() + 1;
    let siding = all - others.len();
    let is_taken = siding > others.len();
    let text = format!(
        "{chosen} does not have {}: these are two forks of the channel, and {siding} of {all} orderers have that of {chosen}. \
         It is {}taken. Compare that block with `quorate channel fetch`; whoever has the wrong one has to leave the channel and \
         join it anew",
        others.join(" and "),
        if is_taken { "" } else { "not " }
    );
    if is_taken { Ok(text) } else { Err(text) }
}

impl Puller {
    /// Compares the chosen orderer with the others. Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`PullFailure::Fork`] if nothing may be taken from it.
    pub(super) async fn hear(
        &self,
        chosen: &Probed,
        others: Vec<Probed>,
    ) -> Result<(), PullFailure> {
        let heard: Vec<_> = stream::iter(others)
            .map(|other| async move {
                let number = chosen.last.min(other.last);
                let said = self.compare(chosen, &other, number).await;
                (other, said)
            })
            .buffered(MAX_PROBES)
            .collect()
            .await;
        let said = heard.iter().filter_map(|(_, said)| said.as_ref());
        let disputed = said.filter(|said| !said.same).map(|said| said.number);
        let Some(disputed) = disputed.max() else {
            return Ok(());
        };
        // Our ledger sides with the chosen one if it is on another side than all who contradict.
        let (mut votes, mut is_ours) = (Vec::new(), true);
        for (other, said) in heard {
            let said = match said {
                // Both forks may have that block. By now the orderer may have the one that tells them apart.
                Some(said) if said.same && said.number < disputed => {
                    self.compare(chosen, &other, disputed).await
                }
                said => said,
            };
            if said.as_ref().is_some_and(|said| !said.same) {
                is_ours = is_ours && self.is_of_another_chain(&other).await;
            }
            votes.extend(said);
        }
        if is_ours {
            votes.push(Testimony {
                endpoint: "this orderer".to_owned(),
                number: disputed,
                same: true,
            });
        }
        let text = verdict(&chosen.endpoint, &votes).map_err(PullFailure::Fork)?;
        tracing::error!(target: LOG, channel = %self.channel, "{text}");
        Ok(())
    }

    /// Compares two orderers at one block; `None` if one of them does not show it, or if the other one's does not count.
    async fn compare(&self, chosen: &Probed, other: &Probed, number: u64) -> Option<Testimony> {
        let expected = self.single(chosen, number).await.ok()?;
        let shown = self.single(other, number).await.ok()?;
        let same = expected.header_hash() == shown.header_hash();
        let endpoint = other.endpoint.clone();
        if !same && self.is_signed(&expected) && !self.is_signed(&shown) {
            tracing::error!(target: LOG, channel = %self.channel,
                "Block [{number}] of {endpoint} is not that of {}, and is not signed as the channel demands: it does not count",
                chosen.endpoint);
            return None;
        }
        Some(Testimony {
            endpoint,
            number,
            same,
        })
    }

    /// Whether the newest configuration that is known approves of the block's signatures; without one, they are not judged.
    fn is_signed(&self, block: &StoredBlock) -> bool {
        let verifier = self.verifier.as_ref();
        let config = verifier.and_then(ChainVerifier::newest_config);
        config.is_none_or(|config| signed(&block.block(), config).is_ok())
    }

    /// Whether the orderer has another block where our chain ends.
    async fn is_of_another_chain(&self, other: &Probed) -> bool {
        let Some(ours) = self.verifier.as_ref().and_then(ChainVerifier::previous) else {
            return false;
        };
        let theirs = self.single(other, ours.number).await;
        theirs.is_ok_and(|theirs| theirs.header() != ours)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;

    #[test]
    fn what_more_than_half_have_is_taken() {
        let judge = |siding: usize, others: usize| {
            let testimony = |at: usize| Testimony {
                endpoint: format!("other{at}:7050"),
                number: 40,
                same: at >= others,
            };
            let heard: Vec<_> = (0..siding + others).map(testimony).collect();
            verdict("chosen:7050", &heard)
        };
        // Besides the chosen one.
        for (siding, others, is_taken) in [
            (0, 1, false),
            (1, 1, true),
            (0, 2, false),
            (1, 2, false),
            (2, 2, true),
        ] {
            let verdict = judge(siding, others);
            assert_eq!(verdict.is_ok(), is_taken, "{verdict:?}");
        }
        assert_eq!(
            judge(0, 1).unwrap_err(),
            "chosen:7050 does not have block [40] of other0:7050: these are two forks of the channel, and 1 of 2 orderers have \
             that of chosen:7050. It is not taken. Compare that block with `quorate channel fetch`; whoever has the \
             wrong one has to leave the channel and join it anew"
        );
    }
}
