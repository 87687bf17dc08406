//! `quorate channel inspect`: shows the contents of a block, envelope, configuration or
//! configuration update file.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use quorate_fabric::block;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_orderer_admin::inspect::Document;

/// Maximum size of the input file, in bytes. Orderer messages are at most 100 MiB.
const MAX_FILE_BYTES: u64 = 256 * 1024 * 1024;
/// The policy that a block's signatures must satisfy.
const BLOCK_VALIDATION: &str = "/Channel/Orderer/BlockValidation";

/// What a successful verification has established.
enum Evidence {
    /// The block's signatures satisfy the configuration's policy.
    Signatures,
    /// The block is the given genesis block, which is unsigned.
    SameGenesisBlock,
}

#[derive(Args)]
pub(super) struct Arguments {
    /// Input file, or - for standard input. The type of its content is detected automatically
    file: PathBuf,
    /// Print JSON, as configtxlator proto_decode does
    #[arg(long)]
    json: bool,
    /// Verify the block's hash and signatures against the policy in this configuration block. Exits
    /// with code 1 if verification fails
    #[arg(long, value_name = "CONFIG_BLOCK")]
    verify_with: Option<PathBuf>,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let document = load_document(&arguments.file)?;
    let verdict = match &arguments.verify_with {
        Some(config_block) => Some(verify(&document, config_block)?),
        None => None,
    };
    if arguments.json {
        crate::print_json(&document.json())?;
    } else {
        crate::print(&document.text())?;
    }
    Ok(match verdict {
        None => ExitCode::SUCCESS,
        Some(Ok(Evidence::SameGenesisBlock)) => {
            eprintln!(
                "same block: both files contain the same genesis block; it is unsigned, so this \
                 does not prove its origin"
            );
            ExitCode::SUCCESS
        }
        Some(Ok(Evidence::Signatures)) => {
            eprintln!("verified: the block was created by the orderers of that configuration");
            ExitCode::SUCCESS
        }
        Some(Err(reason)) => {
            eprintln!("NOT VERIFIED: {reason}");
            ExitCode::FAILURE
        }
    })
}

fn load_document(path: &Path) -> Result<Document> {
    let name = if path == Path::new("-") {
        "standard input".to_owned()
    } else {
        path.display().to_string()
    };
    let bytes = read_input(path).with_context(|| format!("cannot read {name}"))?;
    if let Some(document) = Document::detect(&bytes) {
        return Ok(document);
    }
    let hint = match bytes.iter().find(|byte| !byte.is_ascii_whitespace()) {
        None => "it is empty",
        Some(b'{' | b'[') => "it appears to be JSON, but the binary protobuf encoding is required",
        Some(b'-') if bytes.starts_with(b"-----BEGIN ") => "it is a PEM file",
        Some(_) => "it contains another message type or is corrupt",
    };
    bail!("{name} is not a block, envelope, configuration or configuration update: {hint}")
}

fn read_input(path: &Path) -> io::Result<Vec<u8>> {
    let source: &mut dyn Read =
        if path == Path::new("-") { &mut io::stdin().lock() } else { &mut File::open(path)? };
    let mut bytes = Vec::new();
    source.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other(format!(
            "the input is larger than {} MiB",
            MAX_FILE_BYTES >> 20
        )));
    }
    Ok(bytes)
}

/// Verifies that the block was created by the orderers of the channel in `config_block`. The inner
/// result is the verdict. The outer error means that verification could not be performed.
fn verify(document: &Document, config_block: &Path) -> Result<Result<Evidence>> {
    let Document::Block(block_to_verify) = document else {
        bail!("only blocks can be verified; this file contains: {}", document.kind());
    };
    let name = || config_block.display().to_string();
    let Document::Block(config_source) = load_document(config_block)? else {
        bail!("{} is not a block", name());
    };
    let config = ChannelConfig::from_block(&config_source)
        .with_context(|| format!("{} is not a valid configuration block", name()))?;
    let policy = config
        .policies()
        .get(BLOCK_VALIDATION)
        .with_context(|| format!("{} has no policy {BLOCK_VALIDATION}", name()))?;
    // Only the envelopes identify a block's channel. The hash and the signatures do not.
    for encoded in block_to_verify.data.iter().flat_map(|data| &data.data) {
        let parts = RawEnvelope::decode(encoded.clone())
            .map_err(anyhow::Error::from)
            .and_then(|envelope| Ok(EnvelopeParts::parse(&envelope)?));
        match parts {
            Ok(parts) if parts.channel_header.channel_id == config.channel_id() => {}
            Ok(parts) => {
                return Ok(Err(anyhow!(
                    "the block belongs to channel {}, but {} belongs to channel {}",
                    parts.channel_header.channel_id,
                    name(),
                    config.channel_id()
                )));
            }
            Err(error) => {
                return Ok(Err(anyhow!("the block contains a corrupt envelope: {error}")));
            }
        }
    }
    if let (Some(header), Some(config_header)) = (&block_to_verify.header, &config_source.header)
        && header.number == 0
    {
        // A genesis block is unsigned, so it is valid only if it is identical to the given
        // configuration block.
        let same = block::check_data_hash(block_to_verify).is_ok()
            && block::header_hash(header) == block::header_hash(config_header);
        return Ok(if same {
            Ok(Evidence::SameGenesisBlock)
        } else {
            Err(anyhow!(
                "a genesis block is unsigned, so it can only be verified against the block \
                 that the channel was created with"
            ))
        });
    }
    Ok(block::check_data_hash(block_to_verify)
        .and_then(|()| block::verify_signatures(block_to_verify, &policy))
        .map(|()| Evidence::Signatures)
        .map_err(|error| anyhow!(quorate_runtime::tasks::error_chain(&error))))
}
