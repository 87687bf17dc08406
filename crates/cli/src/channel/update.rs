//! `quorate channel update` and `quorate channel sign`: apply changes described in YAML, and sign
//! or submit update files that organisations pass to each other.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Args;
use prost::Message as _;
use quorate_fabric::config::{
    ChannelConfig, UpdateReview, config_update_message, merge_signatures, parse_config_update,
};
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::msp_principal::Classification;
use quorate_fabric::proto::common::msp_role::MspRoleType;
use quorate_fabric::proto::common::{ConfigUpdate, ConfigUpdateEnvelope, MspPrincipal, MspRole};
use quorate_orderer_admin::deliver_client::NONCE_BYTES;
use quorate_orderer_admin::desired::DesiredConfig;
use quorate_orderer_admin::inspect::{Document, config_difference};
use quorate_orderer_admin::reconfigure::{Reconfiguration, add_signature};
use quorate_runtime::{Clock, Entropy};

use super::access::{ChannelAccess, SignerArgs};
use super::reconfigure::UpdateOptions;
use super::{IfExists, read_file, write_atomically};

#[derive(Args)]
pub(super) struct Arguments {
    /// Either one YAML file that describes the desired changes with the keys of configtx.yaml, or a
    /// configuration update file and any copies that others have signed
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    access: ChannelAccess,
    #[command(flatten)]
    options: UpdateOptions,
}

#[derive(Args)]
pub(super) struct SignArguments {
    /// Configuration update file, as written by `--output`, `peer channel signconfigtx` or
    /// configtxlator
    file: PathBuf,
    #[command(flatten)]
    identity: SignerArgs,
    /// Write the signed copy to this file instead of overwriting the input file
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The channel's latest configuration block, used to show the changes and the missing
    /// signatures
    #[arg(long, value_name = "FILE")]
    config_block: Option<PathBuf>,
}

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode> {
    let access = &arguments.access;
    let options = &arguments.options;
    let mut copies = Vec::new();
    for path in &arguments.files {
        let bytes = read_file(path)?;
        if let Some((_, update)) = decode_update(&bytes) {
            copies.push(update);
            continue;
        }
        let name = path.display();
        if let Some(other) = Document::detect(&bytes) {
            let kind = other.kind();
            bail!("{name} contains a {kind}, not a configuration update");
        }
        let Ok(text) = String::from_utf8(bytes) else {
            bail!("{name} is neither YAML nor a configuration update");
        };
        if arguments.files.len() > 1 {
            bail!("{name} is not a configuration update; a YAML file must be the only file given");
        }
        let desired = DesiredConfig::from_yaml(&text).with_context(|| name.to_string())?;
        let dir = path.parent().unwrap_or(Path::new("")).to_owned();
        let change = async |channel: &Reconfiguration<'_>| Ok(channel.apply(&desired).await?);
        options.run(access, dir, change).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let update = merge_signatures(copies)?;
    let change = async |channel: &Reconfiguration<'_>| Ok(channel.apply_update(update).await?);
    options.run(access, PathBuf::new(), change).await?;
    Ok(ExitCode::SUCCESS)
}

/// Decodes an `Envelope`, `ConfigUpdateEnvelope` or bare `ConfigUpdate`. Returns the channel name
/// and the update with any signatures.
fn decode_update(bytes: &[u8]) -> Option<(String, ConfigUpdateEnvelope)> {
    match Document::detect(bytes)? {
        Document::Envelope(envelope) => parse_config_update(&envelope).ok(),
        Document::ConfigUpdateEnvelope(signed) => {
            let update = ConfigUpdate::decode(&signed.config_update[..]).unwrap_or_default();
            Some((update.channel_id, *signed))
        }
        Document::ConfigUpdate(update) => {
            let channel = update.channel_id.clone();
            let signed = ConfigUpdateEnvelope {
                // Keep the original bytes, because re-encoding could change them.
                config_update: bytes.to_vec(),
                signatures: Vec::new(),
            };
            Some((channel, signed))
        }
        _ => None,
    }
}

pub(super) fn sign(arguments: &SignArguments) -> Result<ExitCode> {
    let path = &arguments.file;
    let Some((channel, mut update)) = decode_update(&read_file(path)?) else {
        bail!("{} does not contain a configuration update", path.display());
    };
    let msp = arguments.identity.load()?;
    let entropy = Entropy::system();
    let config_block = arguments.config_block.as_deref();
    let config = config_block.map(load_config_block).transpose()?;
    let subject = msp.identity().certificate().subject();
    let before = print_update(arguments, &channel, &update, config.as_ref())?;
    if add_signature(&mut update, &msp, &entropy.bytes::<NONCE_BYTES>())? {
        check_signature_counts(&msp, &update, config.as_ref().zip(before.as_ref()))?;
    } else {
        show!("{subject} has already signed the update");
        // With `--output`, write the copy even though no signature was added.
        if arguments.output.is_none() {
            return Ok(ExitCode::SUCCESS);
        }
    }
    let now = Clock::system().now_seconds();
    let nonce = entropy.bytes::<NONCE_BYTES>();
    let message = config_update_message(&channel, &update, now, &nonce, &msp)?;
    let (target, if_exists) = match &arguments.output {
        Some(output) => (output, IfExists::Fail),
        None => (path, IfExists::Replace),
    };
    write_atomically(target, message.encoded(), if_exists)
        .with_context(|| format!("cannot write {}", target.display()))?;
    let msp_id = &arguments.identity.msp_id;
    let target = target.display();
    show!("signed by {msp_id}: {subject}, written to {target}");
    Ok(ExitCode::SUCCESS)
}

/// Reads the channel configuration from a configuration block file.
fn load_config_block(path: &Path) -> Result<ChannelConfig> {
    let name = || path.display().to_string();
    let Some(Document::Block(block)) = Document::detect(&read_file(path)?) else {
        bail!("{} is not a block", name());
    };
    ChannelConfig::from_block(&block).with_context(name)
}

/// Rejects a new signature on a configuration update if it contributes to no policy, so that the
/// signer learns of the problem immediately. If the channel configuration is unknown, only warns
/// when the signer is not an administrator, which most policies require.
fn check_signature_counts(
    msp: &LocalMsp,
    signed: &ConfigUpdateEnvelope,
    context: Option<(&ChannelConfig, &UpdateReview)>,
) -> Result<()> {
    let subject = msp.identity().certificate().subject();
    let Some((config, before)) = context else {
        if !is_admin(msp) {
            eprintln!(
                "warning: {subject} is not an administrator of {}, which most policies \
                 require; use --config-block to check whether the signature counts",
                msp.identity().msp_id()
            );
        }
        return Ok(());
    };
    let after = config.review(signed)?;
    if before.is_authorised() || after.policy_checks != before.policy_checks {
        return Ok(());
    }
    let signer = after.signers.last();
    let problem = signer.and_then(|signer| signer.rejection_reason.as_ref());
    let problem = problem.map_or_else(String::new, |problem| format!(" ({problem})"));
    bail!(
        "rejected: the signature of {subject} would not count{problem}; the lines marked - \
         above show which signatures are missing"
    )
}

fn is_admin(msp: &LocalMsp) -> bool {
    let role = MspRole {
        msp_identifier: msp.identity().msp_id().to_owned(),
        role: MspRoleType::Admin.into(),
    };
    let principal = MspPrincipal {
        principal_classification: Classification::Role.into(),
        principal: role.encode_to_vec(),
    };
    msp.identity().satisfies(&principal).is_ok()
}

/// Prints a channel configuration update before it is signed. If `config` is given, prints the
/// differences and the policy evaluation and returns that evaluation. Otherwise prints the raw
/// update.
fn print_update(
    arguments: &SignArguments,
    channel: &str,
    update: &ConfigUpdateEnvelope,
    config: Option<&ChannelConfig>,
) -> Result<Option<UpdateReview>> {
    let (text, review) = match config {
        None => {
            let document = Document::detect(&update.config_update);
            let text = document.map(|document| document.text()).unwrap_or_default();
            (text, None)
        }
        Some(current) => {
            let review = current.review(update).with_context(|| {
                let path = arguments.config_block.as_deref().unwrap_or(Path::new(""));
                format!("the update does not apply to the configuration in {}", path.display())
            })?;
            let mut text = config_difference(current.proto(), review.next.proto());
            text.push_str("required policies (+ satisfied, - not yet)\n");
            for evaluation in &review.policy_checks {
                text.push_str(&evaluation.requirement.to_string());
            }
            (text, Some(review))
        }
    };
    show!("configuration update for channel {channel}");
    crate::print(&text)?;
    Ok(review)
}
