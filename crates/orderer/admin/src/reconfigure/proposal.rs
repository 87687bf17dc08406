//! Applies a channel configuration update: computes it, shows the changes and the required
//! signatures, signs it, submits it and waits for it to take effect.
//!
//! Every command that changes a channel uses this module. Start reading at [`Proposal::new`].
//! [`UpdateOptions`] holds the operator's choices.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::block;
use quorate_fabric::config::raft_config::{self, ConsenterChange, MembershipChange};
use quorate_fabric::config::{
    ChannelConfig, UpdateReview, compute_update, config_update_message, sign_update,
};
use quorate_fabric::inspect::config_difference;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::policy::Requirement;
use quorate_fabric::proto::common::{Config, ConfigUpdateEnvelope};
use quorate_fabric::proto::etcdraft::{BlockMetadata, Consenter};
use quorate_identity::UnixTime;
use quorate_orderer_admin::deliver_client::{BlockSelector, DeliverError, RejectionStatus};
use tokio::time::{Instant, sleep};

use super::access::{BlockRequest, ChannelAccess, ChannelSession, EXPIRED, UNKNOWN_CA};
use super::health::{self, UnsafeChange};
use super::{IfExists, advice, write_atomically};

/// Length of the nonce in a signature header, as in Fabric.
pub(super) const NONCE_BYTES: usize = 24;
/// Poll interval while waiting for an update to take effect.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for fetching an orderer's configuration block while polling.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which an update with an unknown outcome is resubmitted. This is safe, because an
/// update cannot be applied twice.
const RESUBMIT_INTERVAL: Duration = Duration::from_secs(5);
/// How long an update is retried while the orderers reject it for quorum loss. It allows for an
/// election with default settings, after which they know which consenters are active.
const QUORUM_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// Part of the error text with which an orderer rejects a change because too few consenters are
/// active.
const QUORUM_LOSS: &str = "configuration will result in quorum loss";

/// Options that control how a configuration update is signed and whether it is submitted.
#[derive(Args, Clone)]
pub(super) struct UpdateOptions {
    /// Show the changes, the applicable policies and the required signatures without changing
    /// anything
    #[arg(long)]
    dry_run: bool,
    /// Sign the update and write it to this file instead of submitting it. Others can then sign it
    /// with `quorate channel sign` or `peer channel signconfigtx`. Submit it with
    /// `quorate channel update`
    #[arg(long, conflicts_with = "dry_run", value_name = "FILE")]
    output: Option<PathBuf>,
    /// Also sign with this identity. Can be repeated
    #[arg(long, value_name = "MSPID=DIR")]
    sign_as: Vec<String>,
    /// Wait until the new configuration is in effect on all remaining consenters
    #[arg(long)]
    wait: bool,
    /// Proceed even if consenters are unhealthy or the Raft options are dangerous. A change that
    /// would lose the quorum is still rejected
    #[arg(long)]
    pub(super) force: bool,
}

impl UpdateOptions {
    /// Returns whether the update is written to a file (`--output`).
    pub(super) fn writes_file(&self) -> bool {
        self.output.is_some()
    }

    /// Returns whether the update is submitted to the channel, rather than only shown or written to
    /// a file.
    pub(super) fn submits(&self) -> bool {
        !self.dry_run && self.output.is_none()
    }
}

/// A channel's current configuration, as fetched from an orderer.
pub(super) struct CurrentConfig {
    pub(super) config: ChannelConfig,
    raft: BlockMetadata,
    /// The orderer addresses from the command line, starting with the one that returned the
    /// configuration.
    orderers: Vec<String>,
}

impl CurrentConfig {
    /// Fetches the configuration from the first orderer that responds. Also makes the session trust
    /// the TLS CAs of the channel's orderers.
    pub(super) async fn fetch(session: &ChannelSession, access: &ChannelAccess) -> Result<Self> {
        let request = BlockRequest::immediate(BlockSelector::Config);
        let (first, block) = session
            .fetch_from_any(&access.orderer, request)
            .await
            .map_err(|errors| {
                let leaderless = errors.iter().any(|failure| {
                    matches!(
                        failure,
                        DeliverError::Rejected {
                            status: RejectionStatus::ServiceUnavailable,
                            ..
                        }
                    )
                });
                let hint = if leaderless {
                    "; a channel without a leader cannot be changed"
                } else {
                    ""
                };
                let errors: Vec<String> = errors
                    .iter()
                    .map(|failure| access.explain(failure, &session.msp))
                    .collect();
                anyhow!(
                    "cannot fetch the current configuration from any orderer{hint}:\n{}",
                    errors.join("\n")
                )
            })?;
        let mut orderers = vec![first];
        for other in &access.orderer {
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
            .with_context(|| format!("block {number} does not contain a valid configuration"))?;
        let consenters = config.raft_metadata().consenters.len() as u64;
        // A genesis block contains no Raft ids. Its consenters are numbered from 1.
        let raft = block::consenter_metadata(&block)?
            .filter(|metadata| !metadata.consenter_ids.is_empty())
            .unwrap_or_else(|| BlockMetadata {
                consenter_ids: (1..=consenters).collect(),
                next_consenter_id: consenters + 1,
                raft_index: 0,
            });
        Ok(Self {
            config,
            raft,
            orderers,
        })
    }

    /// Determines how `next` changes the consenter set.
    ///
    /// A new address or server certificate is treated as a rotation. Raft sees no membership
    /// change, but the other orderers cannot reach the consenter until it uses the new values.
    fn membership_change(&self, next: &ChannelConfig, force: bool) -> Result<MembershipChange> {
        let (old, new) = (self.config.raft_metadata(), next.raft_metadata());
        let mut change =
            raft_config::membership_change(&self.raft, &old.consenters, &new.consenters)?;
        let moved: Vec<(&Consenter, u64)> = old
            .consenters
            .iter()
            .zip(self.raft.consenter_ids.iter().copied())
            .filter(|(before, _)| {
                let same = |after: &&Consenter| after.client_tls_cert == before.client_tls_cert;
                new.consenters
                    .iter()
                    .find(same)
                    .is_some_and(|after| after != *before)
            })
            .collect();
        match (change.change, &moved[..]) {
            (_, []) => {}
            (ConsenterChange::None, [(_, id)]) => change.change = ConsenterChange::Rotated(*id),
            _ if force => {}
            _ => {
                let moved: Vec<String> = moved
                    .iter()
                    .map(|(member, _)| health::cluster_address(member))
                    .collect();
                bail!(
                    "rejected: the update changes several consenters at once, including the \
                     address or server certificate of {}; change one at a time and wait until \
                     it is healthy, or use --force",
                    moved.join(", ")
                );
            }
        }
        Ok(change)
    }
}

pub(super) fn error_chain(error: &DeliverError) -> String {
    quorate_runtime::tasks::error_chain(error)
}

/// A configuration update with the signatures collected so far.
pub(super) struct Proposal {
    pub(super) signed: ConfigUpdateEnvelope,
    pub(super) review: UpdateReview,
}

impl Proposal {
    /// Computes and signs the update from the current configuration to `desired`. Returns `None` if
    /// the two are equal.
    pub(super) fn new(
        session: &ChannelSession,
        current: &CurrentConfig,
        desired: &Config,
        options: &UpdateOptions,
    ) -> Result<Option<Self>> {
        if desired.channel_group == current.config.proto().channel_group {
            return Ok(None);
        }
        let update = compute_update(&session.channel, current.config.proto(), desired)?;
        let unsigned = ConfigUpdateEnvelope {
            config_update: update.encode_to_vec(),
            signatures: Vec::new(),
        };
        Self::from_envelope(session, current, unsigned, options).map(Some)
    }

    /// Validates an existing update and, except in a dry run, signs it with the session's identity
    /// and the `--sign-as` identities.
    pub(super) fn from_envelope(
        session: &ChannelSession,
        current: &CurrentConfig,
        mut signed: ConfigUpdateEnvelope,
        options: &UpdateOptions,
    ) -> Result<Self> {
        // Reject an invalid update before signing it.
        let mut review = current.config.review(&signed)?;
        raft_config::check(&review.next, UnixTime(session.clock.now_seconds()))
            .map_err(|error| with_remedy(error.into()))?;
        if !options.dry_run {
            let mut signers = vec![session.msp.clone()];
            for other in &options.sign_as {
                signers.push(load_signer(other)?.into());
            }
            for signer in signers {
                add_signature(
                    &mut signed,
                    &signer,
                    &session.entropy.bytes::<NONCE_BYTES>(),
                )?;
            }
            review = current.config.review(&signed)?;
        }
        Ok(Self { signed, review })
    }

    /// Prints and validates the update, then submits it, writes it to a file or stops (dry run), as
    /// `options` specify.
    pub(super) async fn execute(
        self,
        session: &ChannelSession,
        current: &CurrentConfig,
        options: &UpdateOptions,
    ) -> Result<ExitCode> {
        self.print_summary(current);
        let change = self.validate(session, current, options).await?;
        if options.dry_run {
            show!("nothing was changed (--dry-run)");
            return Ok(ExitCode::SUCCESS);
        }
        if let Some(path) = &options.output {
            self.write_to(session, path)?;
            self.print_next_steps(session, path);
            return Ok(ExitCode::SUCCESS);
        }
        self.check_signatures()?;
        self.submit(session, current, options, &change).await?;
        Ok(ExitCode::SUCCESS)
    }

    /// Checks that the update is safe to apply now, ignoring signatures. Returns its effect on the
    /// consenter set.
    pub(super) async fn validate(
        &self,
        session: &ChannelSession,
        current: &CurrentConfig,
        options: &UpdateOptions,
    ) -> Result<MembershipChange> {
        self.check_options(current, session, options.force)?;
        let change = current.membership_change(&self.review.next, options.force)?;
        self.check_members(session, current, &change, options)
            .await?;
        Ok(change)
    }

    /// Fails unless the collected signatures satisfy all applicable policies.
    fn check_signatures(&self) -> Result<()> {
        if !self.review.is_authorised() {
            bail!(
                "signatures are missing: write the update to a file with --output, have the \
                 signers listed above sign it with `quorate channel sign`, then submit it \
                 with `quorate channel update`"
            );
        }
        Ok(())
    }

    /// Prints the changes, the applicable policies and the signers so far.
    pub(super) fn print_summary(&self, current: &CurrentConfig) {
        let (before, after) = (current.config.proto(), self.review.next.proto());
        show!(
            "channel {}, config sequence {} -> {}",
            current.config.channel_id(),
            before.sequence,
            after.sequence
        );
        show!("{}", indent(&config_difference(before, after)).trim_end());
        show!("required policies (+ satisfied, - not yet)");
        for evaluation in &self.review.policy_checks {
            show!("{}", indent(&evaluation.requirement.to_string()).trim_end());
        }
        if self.review.signers.is_empty() {
            show!("no signatures yet");
            return;
        }
        show!("signed by");
        for signer in &self.review.signers {
            let problem = match &signer.rejection_reason {
                None => String::new(),
                Some(problem) => format!(" (DOES NOT COUNT: {problem})"),
            };
            show!("  {}: {}{problem}", signer.msp_id, signer.subject);
        }
    }

    /// Prints the warnings that the update introduces. Unless `force` is set, rejects new Raft
    /// options that may leave the channel permanently without a leader.
    fn check_options(
        &self,
        current: &CurrentConfig,
        session: &ChannelSession,
        force: bool,
    ) -> Result<()> {
        let now = UnixTime(session.clock.now_seconds());
        let existing = advice::warnings(&current.config, now);
        let warnings = advice::warnings(&self.review.next, now);
        for warning in warnings.iter().filter(|text| !existing.contains(text)) {
            eprintln!("warning: {warning}");
        }
        let existing = advice::raft_option_risks(&current.config);
        let dangers = advice::raft_option_risks(&self.review.next);
        let new: Vec<&String> = dangers
            .iter()
            .filter(|text| !existing.contains(text))
            .collect();
        if let Some(first) = new.first()
            && !force
        {
            bail!(
                "rejected: {first}. A channel without a leader cannot be repaired by an \
                 update, only by setting Consensus.TickIntervalOverride on all orderers; use \
                 --force to proceed anyway"
            );
        }
        let (before, after) = (
            raft_config::options(current.config.raft_metadata())?,
            raft_config::options(self.review.next.raft_metadata())?,
        );
        let timing = |options: &raft_config::RaftOptions| {
            (
                options.tick_interval,
                options.election_tick,
                options.heartbeat_tick,
            )
        };
        if timing(&before) != timing(&after) {
            eprintln!(
                "warning: an orderer applies new tick settings only when it restarts; \
                 restart the orderers one at a time, waiting for each to become healthy"
            );
        }
        Ok(())
    }

    async fn check_members(
        &self,
        session: &ChannelSession,
        current: &CurrentConfig,
        change: &MembershipChange,
        options: &UpdateOptions,
    ) -> Result<()> {
        if change.change == ConsenterChange::None {
            return Ok(());
        }
        let members = health::probe_consenters(session, &current.config).await;
        show!("current consenters");
        for member in &members {
            show!("  {member}");
        }
        match health::check_change(&members, &current.raft.consenter_ids, change) {
            None => Ok(()),
            Some(UnsafeChange::QuorumLoss(reason)) => {
                bail!("rejected: the channel would lose its quorum: {reason}")
            }
            Some(UnsafeChange::UnhealthyConsenters(reason)) if options.force => {
                eprintln!("warning: {reason}");
                Ok(())
            }
            Some(UnsafeChange::UnhealthyConsenters(reason)) => bail!(
                "rejected: {reason}\nfirst remove the consenters that cannot be recovered, \
                 or use --force to proceed anyway"
            ),
        }
    }

    /// Writes the update to a file as a CONFIG_UPDATE envelope, the format that Fabric's tools use.
    fn write_to(&self, session: &ChannelSession, path: &Path) -> Result<()> {
        let envelope = build_envelope(session, &self.signed)?;
        match write_atomically(path, envelope.encoded(), IfExists::Fail) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => bail!(
                "{} already exists and may contain other signatures; continue with that \
                 file, or choose another name",
                path.display()
            ),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot write {}", path.display()));
            }
        }
        let state = if self.review.is_authorised() {
            "it has all required signatures"
        } else {
            "signatures are missing"
        };
        show!("update written to {}; {state}", path.display());
        Ok(())
    }

    /// Prints the commands for signing and submitting the update file.
    fn print_next_steps(&self, session: &ChannelSession, path: &Path) {
        let (file, access_flags) = (path.display(), &session.access_flags);
        if self.review.is_authorised() {
            show!("next: quorate channel update {file} {access_flags} --wait");
            return;
        }
        let mut signers = BTreeSet::new();
        for evaluation in &self.review.policy_checks {
            collect_missing_signers(&evaluation.requirement, &mut signers);
        }
        let signers: Vec<&str> = signers.into_iter().collect();
        show!(
            "next, collect signatures from {} (as required by the policies marked - above):",
            signers.join(", ")
        );
        show!("  quorate channel sign {file} --msp-id ID --msp-dir DIR --output SIGNED");
        show!("then submit all signed copies:");
        show!("  quorate channel update {file} SIGNED {access_flags} --wait");
    }

    async fn submit(
        &self,
        session: &ChannelSession,
        current: &CurrentConfig,
        options: &UpdateOptions,
        change: &MembershipChange,
    ) -> Result<()> {
        let target_sequence = self.review.next.sequence();
        let retained = retained_consenters(session, current, &self.review.next, change).await;
        let orderers = submission_order(current, &retained);
        self.send_with_quorum_retry(session, &orderers).await?;
        let mut submitted = Instant::now();
        let deadline = submitted + session.timeout;
        // Fabric orderers acknowledge an update before ordering it, and may lose it when the leader
        // changes.
        let (block, found) = loop {
            if let Some((block, found)) =
                find_committed_config(session, &orderers, target_sequence).await
            {
                if found.is_update_applied(&self.signed)? {
                    break (block, found);
                }
                // A concurrent update was committed. This update can still follow if the two do not
                // conflict.
                if found.review(&self.signed).is_err() {
                    bail!(
                        "a conflicting update was committed first, in block {block}; review \
                         it and run the command again"
                    );
                }
            }
            if Instant::now() > deadline {
                bail!(
                    "the update was submitted but has not taken effect after {:?}; it may \
                     still be committed, so check with `quorate channel fetch config`",
                    session.timeout
                );
            }
            if submitted.elapsed() > RESUBMIT_INTERVAL {
                submitted = Instant::now();
                // A rejection is not fatal here, because the earlier submission may have been
                // ordered in the meantime.
                if let Err(error) = self.send(session, &orderers).await {
                    eprintln!("resubmitting the update failed: {error:#}");
                }
            }
            sleep(POLL_INTERVAL).await;
        };
        show!("in effect since block {block}");
        if options.wait {
            wait_for_consenters(session, &retained, found.sequence(), deadline).await?;
            show!(
                "in effect on all remaining consenters: {}",
                join_names(&retained)
            );
        }
        Ok(())
    }

    /// Submits the update, retrying while the orderers reject it for quorum loss.
    ///
    /// Shortly after an election or a restart, the orderers underestimate the number of active
    /// consenters. Retrying is safe, because this command has probed the consenters directly.
    async fn send_with_quorum_retry(
        &self,
        session: &ChannelSession,
        orderers: &[String],
    ) -> Result<()> {
        let deadline = Instant::now() + session.timeout.min(QUORUM_RETRY_TIMEOUT);
        let mut warned = false;
        loop {
            let Err(error) = self.send(session, orderers).await else {
                return Ok(());
            };
            let is_quorum_rejection = matches!(
                error.downcast_ref(),
                Some(DeliverError::BroadcastRejected { info, .. }) if info.contains(QUORUM_LOSS)
            );
            if !is_quorum_rejection || Instant::now() > deadline {
                return Err(error);
            }
            if !warned {
                eprintln!("the orderers do not see all consenters as active yet; retrying");
                warned = true;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Submits the update to each orderer in turn until one accepts it. Also succeeds if an orderer
    /// may have accepted it without confirming. The caller learns the outcome from the chain.
    async fn send(&self, session: &ChannelSession, orderers: &[String]) -> Result<()> {
        let mut errors = Vec::new();
        let mut is_in_doubt = false;
        for address in orderers {
            match session
                .submit(address, build_envelope(session, &self.signed)?)
                .await
            {
                Ok(()) => return Ok(()),
                // All orderers would reject an invalid update, so stop here. The exception is when
                // an earlier attempt may have succeeded, because an update that is already applied
                // is rejected too.
                Err(
                    error @ DeliverError::BroadcastRejected {
                        status: "BAD_REQUEST" | "FORBIDDEN",
                        ..
                    },
                ) if !is_in_doubt => {
                    return Err(with_remedy(error.into()));
                }
                Err(error) => {
                    is_in_doubt |= matches!(
                        error,
                        DeliverError::BroadcastRejected { .. }
                            | DeliverError::CallFailed { .. }
                            | DeliverError::Timeout { .. }
                    );
                    errors.push(error_chain(&error));
                }
            }
        }
        let errors = errors.join("\n");
        if is_in_doubt {
            eprintln!("no orderer confirmed the update, but one may have accepted it:\n{errors}");
            return Ok(());
        }
        bail!("no orderer accepted the update:\n{errors}")
    }
}

/// Adds the principals whose signatures `requirement` still lacks to `signers`.
fn collect_missing_signers<'a>(requirement: &'a Requirement, signers: &mut BTreeSet<&'a str>) {
    if requirement.satisfied {
        return;
    }
    if requirement.parts.is_empty() {
        signers.insert(&requirement.name);
    }
    for part in &requirement.parts {
        collect_missing_signers(part, signers);
    }
}

/// Appends a remedy to `error` if it reports an expired certificate or an unknown CA.
fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    let text = format!("{error:#}");
    if ![EXPIRED, UNKNOWN_CA]
        .iter()
        .any(|problem| text.contains(problem))
    {
        return error;
    }
    anyhow!(
        "{text}\nif the TLS CA has expired or is unknown to the channel, first add the new \
         CA to its organisation: `quorate channel set --org orderer/NAME --org-msp-dir DIR`"
    )
}

fn build_envelope(
    session: &ChannelSession,
    signed: &ConfigUpdateEnvelope,
) -> Result<quorate_fabric::envelope::RawEnvelope> {
    let nonce = session.entropy.bytes::<NONCE_BYTES>();
    let now = session.clock.now_seconds();
    Ok(config_update_message(
        &session.channel,
        signed,
        now,
        &nonce,
        &*session.msp,
    )?)
}

/// Signs the update with `signer`. Returns `false` and adds nothing if the update already has a
/// valid signature from that identity.
pub(super) fn add_signature(
    signed: &mut ConfigUpdateEnvelope,
    signer: &LocalMsp,
    nonce: &[u8],
) -> Result<bool> {
    use quorate_fabric::envelope::SignatureHeader;
    use quorate_fabric::msp::Signer as _;
    let creator = signer.creator();
    // The file may come from another party, so an existing signature in the signer's name counts
    // only if it is valid for this update.
    let already_signed = signed.signatures.iter().any(|signature| {
        let signed_bytes = [&signature.signature_header[..], &signed.config_update].concat();
        SignatureHeader::decode(&signature.signature_header.clone().into())
            .is_ok_and(|header| header.creator == creator)
            && signer
                .identity()
                .verify(&signed_bytes, &signature.signature)
                .is_ok()
    });
    if already_signed {
        return Ok(false);
    }
    let signature = sign_update(&signed.config_update, nonce, signer)?;
    signed.signatures.push(signature);
    Ok(true)
}

/// Loads a signing identity from a `--sign-as` value of the form `MSPID=DIR`.
fn load_signer(text: &str) -> Result<LocalMsp> {
    let (msp_id, dir) = text
        .split_once('=')
        .with_context(|| format!("invalid value {text:?}: expected MSPID=DIR"))?;
    LocalMsp::load(Path::new(dir), msp_id)
        .with_context(|| format!("cannot load the MSP directory {dir}"))
}

/// A consenter that is in the channel both before and after an update.
pub(super) struct RetainedConsenter {
    name: String,
    endpoint: String,
}

/// Returns the consenters that the update neither removes nor rotates. A rotated consenter is
/// excluded because it may need a restart first.
async fn retained_consenters(
    session: &ChannelSession,
    current: &CurrentConfig,
    next: &ChannelConfig,
    change: &MembershipChange,
) -> Vec<RetainedConsenter> {
    let ids = current.raft.consenter_ids.iter();
    let leaving = match change.change {
        ConsenterChange::Removed(id) | ConsenterChange::Rotated(id) => Some(id),
        ConsenterChange::None | ConsenterChange::Added(_) => None,
    };
    let endpoints = health::client_endpoints(session, next).await;
    let before = current.config.raft_metadata().consenters.iter().zip(ids);
    before
        .filter(|(_, id)| Some(**id) != leaving)
        .filter_map(|(consenter, _)| {
            let client = &consenter.client_tls_cert;
            // Match by client certificate, because the update may change the address.
            let mut after = next.raft_metadata().consenters.iter().zip(&endpoints);
            let (after, endpoint) = after.find(|(member, _)| member.client_tls_cert == *client)?;
            Some(RetainedConsenter {
                name: health::cluster_address(after),
                endpoint: endpoint.clone(),
            })
        })
        .collect()
}

fn join_names(retained: &[RetainedConsenter]) -> String {
    let names: Vec<&str> = retained.iter().map(|member| member.name.as_str()).collect();
    names.join(", ")
}

/// Returns the endpoints to submit to, in order: retained consenters given on the command line,
/// other orderers given there, then all other retained consenters.
fn submission_order(current: &CurrentConfig, retained: &[RetainedConsenter]) -> Vec<String> {
    let stays = |address: &String| retained.iter().any(|member| member.endpoint == *address);
    let mut orderers: Vec<String> = current.orderers.clone();
    orderers.sort_by_key(|address| !stays(address));
    for member in retained {
        if !orderers.contains(&member.endpoint) {
            orderers.push(member.endpoint.clone());
        }
    }
    orderers
}

/// Returns the block number and configuration from the first orderer whose configuration sequence
/// has reached `target_sequence`, if any.
async fn find_committed_config(
    session: &ChannelSession,
    orderers: &[String],
    target_sequence: u64,
) -> Option<(u64, ChannelConfig)> {
    for address in orderers {
        let response = session
            .fetch_block(
                address,
                BlockRequest::best_effort(BlockSelector::Config),
                POLL_TIMEOUT,
            )
            .await;
        if let Ok(block) = response
            && let Ok(config) = ChannelConfig::from_block(&block.block())
            && config.sequence() >= target_sequence
        {
            return Some((block.number(), config));
        }
    }
    None
}

fn config_sequence(block: &StoredBlock) -> Option<u64> {
    ChannelConfig::from_block(&block.block())
        .ok()
        .map(|config| config.sequence())
}

/// Waits until the configuration sequence of every retained consenter has reached
/// `target_sequence`.
async fn wait_for_consenters(
    session: &ChannelSession,
    retained: &[RetainedConsenter],
    target_sequence: u64,
    deadline: Instant,
) -> Result<()> {
    for member in retained {
        loop {
            let response = session
                .fetch_block(
                    &member.endpoint,
                    BlockRequest::best_effort(BlockSelector::Config),
                    POLL_TIMEOUT,
                )
                .await;
            let reason = match response {
                Ok(block)
                    if config_sequence(&block).is_some_and(|found| found >= target_sequence) =>
                {
                    break;
                }
                Ok(block) => format!("its newest configuration block is {}", block.number()),
                Err(error) => error_chain(&error),
            };
            if Instant::now() > deadline {
                bail!(
                    "the update is in effect, but after {:?} it has not reached {}: {reason}",
                    session.timeout,
                    member.name
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

fn indent(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}
