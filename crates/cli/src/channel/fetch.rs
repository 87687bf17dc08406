//! `quorate channel fetch`: fetches one block of a channel from an orderer's Deliver service.

use std::fmt;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;

use anyhow::{Context, Result, bail};
use clap::Args;
use quorate_fabric::BlockNumber;
use quorate_fabric::msp::LocalMsp;
use quorate_orderer_admin::deliver_client::{BlockSelector, DeliverError, RejectionStatus};
use quorate_orderer_admin::reconfigure::BlockRequest;

use super::access::ChannelAccess;
use super::{IfExists, write_atomically};

#[derive(Args)]
pub(super) struct Arguments {
    /// Block to fetch: newest, oldest, config (the current configuration block) or a block number
    #[arg(value_name = "newest|oldest|config|NUMBER")]
    block: BlockArgument,
    /// Output file, or - for standard output. An existing file is overwritten [default:
    /// NAME_BLOCK.block in the current directory]
    file: Option<PathBuf>,
    #[command(flatten)]
    access: ChannelAccess,
    /// Wait for the block if it is the next one to be created
    #[arg(long)]
    wait: bool,
    /// Fetch the block even from an orderer that knows no leader
    #[arg(long, visible_alias = "bestEffort")]
    best_effort: bool,
}

/// The command-line argument that selects a block: `newest`, `oldest`, `config` or a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BlockArgument(BlockSelector);

impl FromStr for BlockArgument {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        Ok(Self(match text {
            "newest" => BlockSelector::Newest,
            "oldest" => BlockSelector::Oldest,
            "config" => BlockSelector::Config,
            number => {
                let expected = "expected newest, oldest, config or a block number";
                BlockSelector::Number(BlockNumber(number.parse().context(expected)?))
            }
        }))
    }
}

impl fmt::Display for BlockArgument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            BlockSelector::Newest => f.write_str("newest"),
            BlockSelector::Oldest => f.write_str("oldest"),
            BlockSelector::Config => f.write_str("config"),
            BlockSelector::Number(number) => number.fmt(f),
        }
    }
}

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode> {
    let session = arguments.access.open()?;
    let request = BlockRequest {
        which: arguments.block.0,
        wait: arguments.wait,
        best_effort: arguments.best_effort,
    };
    let fetched = session.fetch_from_any(request).await;
    let msp = session.msp.clone();
    session.close().await;
    let block = match fetched {
        Ok((_, block)) => block,
        Err(errors) => {
            let errors: Vec<String> =
                errors.iter().map(|error| explain_error(error, arguments, &msp)).collect();
            bail!("{}", errors.join("\n"));
        }
    };

    // Fabric's `peer channel fetch` prints this line to standard error, and scripts depend on it.
    eprintln!("Received block: {}", block.number());
    let channel = &arguments.access.channel;
    let default = || PathBuf::from(format!("{channel}_{}.block", arguments.block));
    let path = arguments.file.clone().unwrap_or_else(default);
    if path == Path::new("-") {
        let mut out = io::stdout().lock();
        out.write_all(block.encoded())?;
        out.flush()?;
    } else {
        write_atomically(&path, block.encoded(), IfExists::Replace)
            .with_context(|| format!("cannot write {}", path.display()))?;
        let number = block.number();
        let path = path.display();
        show!("block {number} of channel {channel} written to {path}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Formats a fetch error, adding troubleshooting advice for known causes.
fn explain_error(error: &DeliverError, arguments: &Arguments, msp: &LocalMsp) -> String {
    let access = &arguments.access;
    let channel = &access.channel;
    let advice = match error {
        DeliverError::Rejected { status, .. } => match (status, arguments.block.0) {
            (RejectionStatus::NotFound, BlockSelector::Number(number)) => format!(
                "the orderer does not have channel {channel}, does not have block \
                 {number} yet (--wait waits for the next block), or has pruned it (try \
                 another orderer or the archive)"
            ),
            (RejectionStatus::ServiceUnavailable, _) => format!(
                "the orderer knows no leader for channel {channel}, or is still starting; \
                 try another orderer, or use --best-effort to read the blocks that this one \
                 has"
            ),
            _ => return access.explain(error, msp),
        },
        DeliverError::Timeout { .. } if arguments.wait => {
            "the block did not arrive within --timeout".to_owned()
        }
        _ => return access.explain(error, msp),
    };
    format!("{}: {advice}", quorate_runtime::tasks::error_chain(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_selector_matches_fabric_peer_syntax() {
        for (text, which) in [
            ("newest", BlockSelector::Newest),
            ("oldest", BlockSelector::Oldest),
            ("config", BlockSelector::Config),
            ("0", BlockSelector::Number(BlockNumber::ZERO)),
            ("18446744073709551615", BlockSelector::Number(BlockNumber::MAX)),
        ] {
            let selector: BlockArgument = text.parse().expect(text);
            assert_eq!(selector.0, which);
            assert_eq!(selector.to_string(), text);
        }
        for invalid in ["", "latest", "-1", "18446744073709551616", "1.0"] {
            assert!(invalid.parse::<BlockArgument>().is_err(), "{invalid}");
        }
    }
}
