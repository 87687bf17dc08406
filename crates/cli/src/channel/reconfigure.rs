//! The options, progress output and error messages of all commands that change a channel. The
//! changes are made by [`quorate_orderer_admin::reconfigure`].

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::{ChannelConfig, UpdateReview};
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::policy::Requirement;
use quorate_orderer_admin::admin_client::ChannelInfoResponse;
use quorate_orderer_admin::deliver_client::DeliverError;
use quorate_orderer_admin::genesis::DiskFiles;
use quorate_orderer_admin::inspect::config_difference;
use quorate_orderer_admin::reconfigure::{
    Event, Outcome, Reconfiguration, ReconfigureError, UnsafeChange, UpdateMode,
};
use quorate_orderer_admin::status::Progress;
use quorate_runtime::tasks::error_chain;

use super::access::{ChannelAccess, EXPIRED, UNKNOWN_CA};
use super::{IfExists, write_atomically};

/// Options that control how a configuration update is signed and whether it is submitted.
#[derive(Args)]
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
    force: bool,
}

impl UpdateOptions {
    /// Returns whether the channel configuration update is written to a file (`--output`).
    pub(super) fn writes_file(&self) -> bool {
        self.output.is_some()
    }

    /// Returns whether the configuration update is submitted, rather than only shown or saved.
    pub(super) fn submits(&self) -> bool {
        !self.dry_run && self.output.is_none()
    }

    /// Applies the configuration `change` to the channel and prints its progress and outcome. Files
    /// that the change names are relative to `dir`.
    pub(super) async fn run(
        &self,
        access: &ChannelAccess,
        dir: PathBuf,
        change: impl AsyncFnOnce(&Reconfiguration<'_>) -> Result<Outcome>,
    ) -> Result<()> {
        let session = access.open()?;
        let msp = session.msp.clone();
        let mode = match (self.dry_run, &self.output) {
            (true, _) => UpdateMode::DryRun,
            (false, Some(_)) => UpdateMode::Prepare,
            (false, None) => UpdateMode::Submit { wait_for_all: self.wait },
        };
        let cosigners = self.sign_as.iter().filter(|_| !self.dry_run);
        let warnings = Mutex::default();
        let result = change(&Reconfiguration {
            session: &session,
            mode,
            cosigners: cosigners
                .map(|text| load_signer(text).map(Arc::new))
                .collect::<Result<_>>()?,
            force: self.force,
            files: &DiskFiles(dir),
            on_event: &|event| print_event(event, access, &msp, &warnings),
        })
        .await;
        session.close().await;
        let outcome = result.map_err(|error| {
            let message = error.downcast_ref().and_then(|error| explain(error, access, &msp));
            message.map_or(error, |message| anyhow!(message))
        })?;
        match (outcome, &self.output) {
            (Outcome::Checked, _) => show!("nothing was changed (--dry-run)"),
            (Outcome::Prepared { envelope, review }, Some(path)) => {
                write_update(path, &envelope, &review)?;
                print_next_steps(path, &review, access);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Loads a signing identity from a `--sign-as` value of the form `MSPID=DIR`.
fn load_signer(text: &str) -> Result<LocalMsp> {
    let (msp_id, dir) = text
        .split_once('=')
        .with_context(|| format!("invalid value {text:?}: expected MSPID=DIR"))?;
    LocalMsp::load(Path::new(dir), msp_id)
        .with_context(|| format!("cannot load the MSP directory {dir}"))
}

/// Prints the progress of a channel reconfiguration. `warnings` holds the warnings printed so far,
/// because `consenter add --join` validates its update both before and after the orderer joins.
fn print_event(
    event: Event<'_>,
    access: &ChannelAccess,
    msp: &LocalMsp,
    warnings: &Mutex<BTreeSet<String>>,
) {
    match event {
        Event::Unchanged => show!("the channel already has this configuration"),
        Event::Proposed { current, review } => print_summary(current, review),
        Event::Warning(text) => {
            let mut printed = warnings.lock().unwrap_or_else(PoisonError::into_inner);
            if printed.insert(text.to_owned()) {
                eprintln!("warning: {text}");
            }
        }
        Event::Probed(members) => {
            show!("current consenters");
            for member in members {
                show!("  {member}");
            }
        }
        Event::WaitingForQuorum => {
            eprintln!("the orderers do not see all consenters as active yet; retrying");
        }
        Event::InDoubt(errors) => {
            eprintln!("no orderer confirmed the update, but one may have accepted it:");
            for error in errors {
                eprintln!("{}", error_chain(error));
            }
        }
        Event::ResubmitFailed(error) => {
            let message = explain(error, access, msp).unwrap_or_else(|| error_chain(error));
            eprintln!("resubmitting the update failed: {message}");
        }
        Event::Committed { block } => show!("in effect since block {block}"),
        Event::Propagated(names) => {
            let names = names.join(", ");
            show!("in effect on all remaining consenters: {names}");
        }
        Event::Joined { address, block } => show!("{address} joined with block {block}"),
        Event::AlreadyJoined { address } => show!("{address} has already joined the channel"),
        Event::JoinsThroughSystemChannel { address } => {
            show!("{address} has a system channel and will join this channel automatically");
        }
        Event::CatchingUp { address, info, last } => {
            let progress = format_progress(info, last.0);
            let relation = &info.consensus_relation;
            let status = &info.status;
            show!("{address}: {relation}, {status}, {progress}");
        }
        Event::CaughtUp { address, height } => show!("{address} has {}", format_height(height)),
        Event::Active { address, height } => {
            let blocks = format_height(height);
            show!("{address} is an active consenter with {blocks}");
        }
    }
}

fn format_height(BlockNumber(height): BlockNumber) -> String {
    let unit = if height == 1 { "block" } else { "blocks" };
    format!("{height} {unit}")
}

/// Formats an error with a remedy that names this program's options. Returns `None` if there is no
/// such remedy.
fn explain(error: &ReconfigureError, access: &ChannelAccess, msp: &LocalMsp) -> Option<String> {
    use ReconfigureError as E;
    let text = error_chain(error);
    Some(match error {
        E::ConfigUnavailable(errors) => {
            let hint = if errors.iter().any(DeliverError::is_leaderless) {
                "; a channel without a leader cannot be changed"
            } else {
                ""
            };
            let errors: Vec<_> = errors.iter().map(|error| access.explain(error, msp)).collect();
            format!(
                "cannot fetch the current configuration from any orderer{hint}:\n{}",
                errors.join("\n")
            )
        }
        E::NotApplicable(cause) => format!("{error}: {}", explain(cause, access, msp)?),
        E::InvalidRaftConfig(_) | E::Rejected(_)
            if text.contains(EXPIRED) || text.contains(UNKNOWN_CA) =>
        {
            format!(
                "{text}\nif the TLS CA has expired or is unknown to the channel, first add the new \
                 CA to its organisation: `quorate channel set --org orderer/NAME --org-msp-dir DIR`"
            )
        }
        E::AlreadyAConsenter { .. } => {
            format!("{text}; use `quorate channel consenter rotate` to change them")
        }
        E::ClientCertificateRequired { .. } => format!(
            "{text}; pass its client certificate with --client-tls-cert, even if that \
             certificate does not change"
        ),
        E::OrganisationRequired { known } => {
            format!("specify the consenter's organisation with --org: {}", known.join(", "))
        }
        E::SeveralConsenters { .. } => format!("{text}, or use --force"),
        E::DangerousRaftOptions { .. } => format!("{text}; use --force to proceed anyway"),
        E::Unsafe(UnsafeChange::UnhealthyConsenters(_)) => format!(
            "{text}\nfirst remove the consenters that cannot be recovered, or use --force to \
             proceed anyway"
        ),
        E::ClusterAddressUnreachable { .. } => {
            format!("{text}. If only the other orderers can reach that address, use --force")
        }
        E::EndpointUnreachable { .. } => format!(
            "{text}. If it has a separate cluster listener (General.Cluster.ListenPort), pass \
             its client address with --endpoint. If only clients can reach that address, use \
             --force"
        ),
        E::SignaturesMissing => format!(
            "{text}: write the update to a file with --output, have the signers listed above \
             sign it with `quorate channel sign`, then submit it with `quorate channel update`"
        ),
        E::SignaturesMissingBeforeJoin => format!(
            "{text}; add --output FILE to let the new orderer join and copy the blocks, and to \
             write the update for the signers listed above"
        ),
        E::NotCommitted { .. } => format!("{text}, so check with `quorate channel fetch config`"),
        E::ConsenterJoinFailed { address, source } => format!(
            "{error}; run `quorate channel join`, or undo the change with `quorate channel \
             consenter remove {address}`: {}",
            error_chain(source)
        ),
        E::RestartRequired { .. } => {
            format!("{text}; restart it, then run the same command to continue")
        }
        E::Isolated { address } => format!(
            "{text}. Check their logs and fix the cause, or undo the change with `quorate \
             channel consenter remove {address}`"
        ),
        E::CatchingUp { address, is_consenter, timeout, height, target } => {
            let membership =
                if *is_consenter { "is a consenter" } else { "is not a consenter yet" };
            format!(
                "{address} {membership} and is still catching up after {timeout:?} (--timeout): \
                 {height} of {target} blocks. Its client endpoint has not been published yet; \
                 run the same command to continue"
            )
        }
        _ => return None,
    })
}

/// Prints a channel configuration update's changes, the policies it must satisfy and its signers.
fn print_summary(current: &ChannelConfig, review: &UpdateReview) {
    let before = current.proto();
    let after = review.next.proto();
    show!(
        "channel {}, config sequence {} -> {}",
        current.channel_id(),
        before.sequence,
        after.sequence
    );
    show!("{}", indent(&config_difference(before, after)).trim_end());
    show!("required policies (+ satisfied, - not yet)");
    for evaluation in &review.policy_checks {
        show!("{}", indent(&evaluation.requirement.to_string()).trim_end());
    }
    if review.signers.is_empty() {
        show!("no signatures yet");
        return;
    }
    show!("signed by");
    for signer in &review.signers {
        let problem = match &signer.rejection_reason {
            None => String::new(),
            Some(problem) => format!(" (DOES NOT COUNT: {problem})"),
        };
        show!("  {}: {}{problem}", signer.msp_id, signer.subject);
    }
}

fn indent(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}

/// Writes a signed channel configuration update to a new file.
fn write_update(path: &Path, envelope: &RawEnvelope, review: &UpdateReview) -> Result<()> {
    match write_atomically(path, envelope.encoded(), IfExists::Fail) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => bail!(
            "{} already exists and may contain other signatures; continue with that \
             file, or choose another name",
            path.display()
        ),
        result => result.with_context(|| format!("cannot write {}", path.display()))?,
    }
    let state = if review.is_authorised() {
        "it has all required signatures"
    } else {
        "signatures are missing"
    };
    show!("update written to {}; {state}", path.display());
    Ok(())
}

/// Prints the commands for signing and submitting a channel configuration update file.
fn print_next_steps(path: &Path, review: &UpdateReview, access: &ChannelAccess) {
    let file = path.display();
    let access_flags = access.to_command_line();
    if review.is_authorised() {
        show!("next: quorate channel update {file} {access_flags} --wait");
        return;
    }
    let mut signers = BTreeSet::new();
    for evaluation in &review.policy_checks {
        collect_missing_signers(&evaluation.requirement, &mut signers);
    }
    let signers = Vec::from_iter(signers).join(", ");
    show!("next, collect signatures from {signers} (as required by the policies marked - above):");
    show!("  quorate channel sign {file} --msp-id ID --msp-dir DIR --output SIGNED");
    show!("then submit all signed copies:");
    show!("  quorate channel update {file} SIGNED {access_flags} --wait");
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

/// Formats the catch-up progress of a new consenter, with the estimated remaining time if the
/// orderer reports one.
fn format_progress(info: &ChannelInfoResponse, target: u64) -> String {
    let height = info.height;
    match info.replication {
        Some(progress) if progress.seconds_left.is_some() => {
            // The orderer updates its progress less often than it is polled, so use the current
            // height.
            Progress { height, ..progress }.to_string()
        }
        _ => format!("{height} of {} blocks", target + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_block_is_singular() {
        assert_eq!(format_height(BlockNumber(1)), "1 block");
        assert_eq!(format_height(BlockNumber(2)), "2 blocks");
    }

    #[test]
    fn progress_shows_time_estimate_when_known() {
        let mut info = ChannelInfoResponse {
            name: "books".to_owned(),
            url: String::new(),
            consensus_relation: "follower".to_owned(),
            status: "onboarding".to_owned(),
            height: 120,
            replication: None,
        };
        assert_eq!(format_progress(&info, 999), "120 of 1000 blocks");
        let mut progress =
            Progress { height: 100, target: 1000, blocks_per_second: 0, seconds_left: None };
        info.replication = Some(progress);
        assert_eq!(format_progress(&info, 999), "120 of 1000 blocks");
        progress.blocks_per_second = 10;
        progress.seconds_left = Some(90);
        info.replication = Some(progress);
        assert_eq!(
            format_progress(&info, 999),
            "120 of 1000 blocks, 10 blocks/s, about 1 min 30 s left"
        );
    }
}
