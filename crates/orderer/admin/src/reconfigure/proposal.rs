//! Computes and signs a configuration update, and checks that it is safe to apply.

use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::block;
use quorate_fabric::config::raft_config::{self, ConsenterChange, MembershipChange};
use quorate_fabric::config::{
    ChannelConfig, UpdateReview, compute_update, config_update_message, sign_update,
};
use quorate_fabric::envelope::{RawEnvelope, SignatureHeader};
use quorate_fabric::msp::{LocalMsp, SignError, Signer as _};
use quorate_fabric::proto::common::ConfigUpdateEnvelope;
use quorate_fabric::proto::etcdraft::{BlockMetadata, Consenter};
use quorate_identity::UnixTime;

use super::health::{self, UnsafeChange};
use super::{
    BlockRequest, ChannelSession, Event, Reconfiguration, ReconfigureError, Result, UpdateMode,
};
use crate::deliver_client::{BlockSelector, NONCE_BYTES};
use crate::desired::DesiredConfig;
use crate::warnings::{raft_option_risks, warnings};

/// A channel's current configuration, as fetched from an orderer.
pub(super) struct CurrentConfig {
    pub(super) config: ChannelConfig,
    pub(super) raft: BlockMetadata,
    /// The addresses of the session's orderers, starting with the one that returned this
    /// configuration.
    pub(super) orderers: Vec<String>,
}

impl CurrentConfig {
    /// Fetches the configuration from the first orderer that responds. Also makes the session trust
    /// the TLS CAs of the channel's orderers.
    pub(super) async fn fetch(session: &ChannelSession) -> Result<Self> {
        let request = BlockRequest::immediate(BlockSelector::Config);
        let (first, block) =
            session.fetch_from_any(request).await.map_err(ReconfigureError::ConfigUnavailable)?;
        let mut orderers = vec![first];
        for other in &session.orderers {
            if !orderers.contains(other) {
                orderers.push(other.clone());
            }
        }
        let current = Self::from_block(&block, orderers)?;
        session.trust_orderer_cas(&current.config);
        Ok(current)
    }

    fn from_block(block: &StoredBlock, orderers: Vec<String>) -> Result<Self> {
        let number = block.number();
        let block = block.block();
        let config = ChannelConfig::from_block(&block)
            .map_err(|source| ReconfigureError::InvalidConfigBlock { number, source })?;
        let consenters = config.raft_metadata().consenters.len() as u64;
        // A genesis block contains no Raft ids. Its consenters are numbered from 1.
        let raft = block::consenter_metadata(&block)?
            .filter(|metadata| !metadata.consenter_ids.is_empty())
            .unwrap_or_else(|| BlockMetadata {
                consenter_ids: (1..=consenters).collect(),
                next_consenter_id: consenters + 1,
                raft_index: 0,
            });
        Ok(Self { config, raft, orderers })
    }

    /// Determines how `next` changes the consenter set.
    ///
    /// A new address or server certificate is treated as a rotation. Raft sees no membership
    /// change, but the other orderers cannot reach the consenter until it uses the new values.
    fn membership_change(&self, next: &ChannelConfig, force: bool) -> Result<MembershipChange> {
        let old = self.config.raft_metadata();
        let new = next.raft_metadata();
        let mut change =
            raft_config::membership_change(&self.raft, &old.consenters, &new.consenters)?;
        let moved: Vec<(&Consenter, u64)> = old
            .consenters
            .iter()
            .zip(self.raft.consenter_ids.iter().copied())
            .filter(|(before, _)| {
                let same = |after: &&Consenter| after.client_tls_cert == before.client_tls_cert;
                new.consenters.iter().find(same).is_some_and(|after| after != *before)
            })
            .collect();
        match (change.change, &moved[..]) {
            (_, []) => {}
            (ConsenterChange::None, [(_, id)]) => change.change = ConsenterChange::Rotated(*id),
            _ if force => {}
            _ => {
                let moved = moved.iter().map(|(member, _)| health::cluster_address(member));
                return Err(ReconfigureError::SeveralConsenters { moved: moved.collect() });
            }
        }
        Ok(change)
    }
}

/// A configuration update with the signatures collected so far.
pub(super) struct Proposal {
    pub(super) signed: ConfigUpdateEnvelope,
    pub(super) review: UpdateReview,
}

impl Proposal {
    /// Wraps the configuration update in a `CONFIG_UPDATE` envelope from the session's identity.
    pub(super) fn envelope(&self, session: &ChannelSession) -> Result<RawEnvelope, SignError> {
        let nonce = session.entropy.bytes::<NONCE_BYTES>();
        let now = session.clock.now_seconds();
        config_update_message(&session.channel, &self.signed, now, &nonce, &*session.msp)
    }
}

impl Reconfiguration<'_> {
    /// Computes and signs the update that applies `desired`. Returns `None` if nothing would
    /// change.
    pub(super) fn propose(
        &self,
        current: &CurrentConfig,
        desired: &DesiredConfig,
    ) -> Result<Option<Proposal>> {
        let next = desired.apply(&current.config, self.files)?;
        if next.channel_group == current.config.proto().channel_group {
            return Ok(None);
        }
        let update = compute_update(&self.session.channel, current.config.proto(), &next)?;
        let unsigned =
            ConfigUpdateEnvelope { config_update: update.encode_to_vec(), signatures: Vec::new() };
        self.review_and_sign(current, unsigned).map(Some)
    }

    /// Validates a configuration update and, except in a dry run, signs it with the session's
    /// identity and the cosigners.
    pub(super) fn review_and_sign(
        &self,
        current: &CurrentConfig,
        mut signed: ConfigUpdateEnvelope,
    ) -> Result<Proposal> {
        let session = self.session;
        // Reject an invalid update before signing it.
        let mut review = current.config.review(&signed)?;
        raft_config::check(&review.next, UnixTime(session.clock.now_seconds()))
            .map_err(ReconfigureError::InvalidRaftConfig)?;
        if self.mode != UpdateMode::DryRun {
            for signer in std::iter::once(&session.msp).chain(&self.cosigners) {
                add_signature(&mut signed, signer, &session.entropy.bytes::<NONCE_BYTES>())?;
            }
            review = current.config.review(&signed)?;
        }
        Ok(Proposal { signed, review })
    }

    /// Checks that the channel can safely switch to the configuration `next` now, without checking
    /// the update's signatures. Returns the effect on the consenter set.
    pub(super) async fn validate(
        &self,
        current: &CurrentConfig,
        next: &ChannelConfig,
    ) -> Result<MembershipChange> {
        self.check_options(current, next)?;
        let change = current.membership_change(next, self.force)?;
        if change.change == ConsenterChange::None {
            return Ok(change);
        }
        let members = health::probe_consenters(self.session, &current.config).await;
        self.emit(Event::Probed(&members));
        match health::check_change(&members, &current.raft.consenter_ids, &change) {
            None => {}
            Some(UnsafeChange::UnhealthyConsenters(reason)) if self.force => {
                self.emit(Event::Warning(&reason));
            }
            Some(reason) => return Err(ReconfigureError::Unsafe(reason)),
        }
        Ok(change)
    }

    /// Reports the configuration warnings that apply after an update but did not apply before it.
    /// Unless `force` is set, rejects new Raft options that may leave the channel permanently
    /// without a leader.
    fn check_options(&self, current: &CurrentConfig, next: &ChannelConfig) -> Result<()> {
        let now = UnixTime(self.session.clock.now_seconds());
        let existing = warnings(&current.config, now);
        for warning in warnings(next, now) {
            if !existing.contains(&warning) {
                self.emit(Event::Warning(&warning));
            }
        }
        let existing = raft_option_risks(&current.config);
        let mut risks = raft_option_risks(next).into_iter();
        if let Some(risk) = risks.find(|text| !existing.contains(text))
            && !self.force
        {
            return Err(ReconfigureError::DangerousRaftOptions { risk });
        }
        let before = raft_config::options(current.config.raft_metadata())?;
        let after = raft_config::options(next.raft_metadata())?;
        if before.tick_interval != after.tick_interval
            || before.election_tick != after.election_tick
            || before.heartbeat_tick != after.heartbeat_tick
        {
            self.emit(Event::Warning(
                "an orderer applies new tick settings only when it restarts; \
                 restart the orderers one at a time, waiting for each to become healthy",
            ));
        }
        Ok(())
    }
}

/// Signs the configuration update with `signer`. Returns `false` and adds nothing if the update
/// already has a valid signature from that identity.
pub fn add_signature(
    signed: &mut ConfigUpdateEnvelope,
    signer: &LocalMsp,
    nonce: &[u8],
) -> Result<bool, SignError> {
    let creator = signer.creator();
    // The file may come from another party, so an existing signature in the signer's name counts
    // only if it is valid for this update.
    let already_signed = signed.signatures.iter().any(|signature| {
        let signed_bytes = [&signature.signature_header[..], &signed.config_update].concat();
        SignatureHeader::decode(&signature.signature_header.clone().into())
            .is_ok_and(|header| header.creator == creator)
            && signer.identity().verify(&signed_bytes, &signature.signature).is_ok()
    });
    if already_signed {
        return Ok(false);
    }
    let signature = sign_update(&signed.config_update, nonce, signer)?;
    signed.signatures.push(signature);
    Ok(true)
}
