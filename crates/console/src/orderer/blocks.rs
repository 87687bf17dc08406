//! The block explorer: a channel's blocks, one block, and one transaction.
//!
//! Pages are read, decoded and rendered on the blocking thread pool. They do not update themselves,
//! because the orderer logs each read.

use askama::Template;
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use quorate_blockstore::{BlockStore, StoreError};
use quorate_fabric::proto::common::Block;
use quorate_fabric::{BlockNumber, block};
use quorate_orderer::console::OrdererView;
use quorate_orderer_admin::inspect::summary::{
    self, Configuration, Envelope, Excerpt, Invocation, SummaryError,
};
use quorate_orderer_admin::inspect::{config_difference, config_text};
use quorate_runtime::tasks::{blocking, error_chain};
use serde::Deserialize;
use tokio::sync::Semaphore;

use super::access::LedgerReader;
use super::pager::Pager;
use super::{Tone, channel_unavailable, date_time};
use crate::format;
use crate::page::{Page, PageError};

/// The size of the largest block that the console reads, in bytes.
const MAX_BLOCK_BYTES: usize = 32 << 20;
/// The number of blocks on one page of the list.
const LIST_BLOCKS: u64 = 25;
/// The number of bytes that one page of the list reads. Of further blocks it shows only the size.
const MAX_LIST_BYTES: usize = 16 << 20;
/// The number of lines that are shown of a configuration or a difference.
const MAX_LINES: usize = 2_000;
/// The number of bytes that are shown of each of those lines.
const MAX_LINE_BYTES: usize = 500;
/// The number of pages that are built at the same time. Other requests wait.
const MAX_CONCURRENT_READS: usize = 2;

const USE_COMMANDS: &str = "use quorate channel fetch and quorate channel inspect to read it";

static READ_PERMITS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_READS);

impl LedgerReader {
    /// Logs the read of `content`, and builds a page from the channel's ledger.
    async fn render(
        self,
        orderer: &OrdererView,
        channel: &str,
        content: &str,
        build: impl FnOnce(&BlockStore) -> Result<Page, PageError> + Send + 'static,
    ) -> Result<Page, PageError> {
        let store = orderer.ledger(&self.0, channel, content);
        let store = store.ok_or_else(|| channel_unavailable(orderer, channel))?;
        let permit = READ_PERMITS.acquire().await;
        let page = blocking("reading blocks for the console", move || {
            // The work continues if the client disconnects, so it owns the permit.
            let _permit = permit;
            build(&store)
        });
        page.await.map_err(|failure| PageError::new(StatusCode::INTERNAL_SERVER_ERROR, failure))?
    }
}

impl From<StoreError> for PageError {
    fn from(error: StoreError) -> Self {
        let status = match error {
            StoreError::Pruned { .. } | StoreError::Removed { .. } => StatusCode::GONE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error_chain(&error))
    }
}

impl From<SummaryError> for PageError {
    fn from(error: SummaryError) -> Self {
        let message = format!("the console cannot decode this transaction: {error}");
        Self::new(StatusCode::CONFLICT, message).with_remedy(USE_COMMANDS)
    }
}

fn read(store: &BlockStore, number: u64) -> Result<Block, PageError> {
    let missing = || {
        let channel = store.channel();
        let height = store.height();
        PageError::not_found(format!(
            "this orderer does not have block {number} of channel {channel}"
        ))
        .with_remedy(format!("enter a number below {height}, the height of its ledger"))
    };
    if number >= store.height().0 {
        return Err(missing());
    }
    if store.stored_size(BlockNumber(number))? > Some(MAX_BLOCK_BYTES) {
        let limit = size(MAX_BLOCK_BYTES);
        let message = format!("block {number} exceeds the console's limit of {limit}");
        return Err(PageError::new(StatusCode::CONFLICT, message).with_remedy(USE_COMMANDS));
    }
    Ok(store.read(BlockNumber(number))?.ok_or_else(missing)?.block())
}

fn envelopes(block: &Block) -> &[Bytes] {
    block.data.as_ref().map_or(&[], |data| &data.data)
}

fn last_config(block: &Block) -> Option<u64> {
    block::last_config(block).ok().map(|number| number.0)
}

fn header_hash(block: &Block) -> String {
    let hash = block.header.as_ref().map(block::header_hash);
    hash.map(hex::encode).unwrap_or_default()
}

fn size(bytes: usize) -> String {
    match bytes {
        0..1_024 => format!("{bytes} B"),
        1_024..1_048_576 => format!("{:.1} KiB", bytes as f64 / 1_024.0),
        _ => format!("{:.1} MiB", bytes as f64 / 1_048_576.0),
    }
}

fn created(envelope: &Envelope) -> String {
    envelope.created().map_or_else(|| "–".to_owned(), date_time)
}

#[derive(Deserialize)]
pub(super) struct ListQuery {
    channel: String,
    before: Option<u64>,
}

#[derive(Template)]
#[template(path = "orderer/blocks.html")]
struct List<'a> {
    channel: &'a str,
    first: u64,
    last_config: Option<BlockNumber>,
    rows: Vec<BlockRow>,
    /// The values of `before` for the adjacent pages.
    newer: Option<u64>,
    older: Option<u64>,
}

struct BlockRow {
    number: u64,
    size: String,
    /// `None` if the block does not fit into [`MAX_LIST_BYTES`].
    summary: Option<Result<BlockSummary, PageError>>,
}

struct BlockSummary {
    is_config: bool,
    transactions: usize,
    created: String,
    hash: String,
}

impl BlockRow {
    fn read(store: &BlockStore, number: u64, budget: &mut usize) -> Self {
        // Reading the block reports an error of the index.
        let bytes = store.stored_size(BlockNumber(number)).ok().flatten();
        let summary = budget.checked_sub(bytes.unwrap_or(0)).map(|rest| {
            *budget = rest;
            let block = read(store, number)?;
            let first = envelopes(&block).first().and_then(|first| Envelope::decode(first).ok());
            Ok(BlockSummary {
                is_config: last_config(&block) == Some(number),
                transactions: envelopes(&block).len(),
                created: first.as_ref().map(created).unwrap_or_default(),
                hash: header_hash(&block),
            })
        });
        Self { number, size: bytes.map(size).unwrap_or_default(), summary }
    }
}

pub(super) async fn list(
    State(orderer): State<OrdererView>,
    reader: LedgerReader,
    Query(ListQuery { channel, before }): Query<ListQuery>,
) -> Result<Page, PageError> {
    let build = move |store: &BlockStore| {
        let first = store.first_block().0;
        let height = store.height().0;
        let end = before.unwrap_or(height).max(first + 1).min(height);
        let start = end.saturating_sub(LIST_BLOCKS).max(first);
        let mut budget = MAX_LIST_BYTES;
        let row = |number| BlockRow::read(store, number, &mut budget);
        let content = List {
            channel: store.channel(),
            first,
            last_config: store.last_config_number(),
            rows: (start..end).rev().map(row).collect(),
            newer: (end < height).then_some(end + LIST_BLOCKS),
            older: (start > first).then_some(start),
        };
        Page::new("./", format!("Blocks of {}", store.channel()), &content)
    };
    reader.render(&orderer, &channel, "the list of blocks", build).await
}

#[derive(Deserialize)]
pub(super) struct BlockQuery {
    channel: String,
    number: u64,
    #[serde(default)]
    page: usize,
}

#[derive(Template)]
#[template(path = "orderer/block.html")]
struct BlockPage<'a> {
    channel: &'a str,
    number: u64,
    height: u64,
    hash: String,
    previous_hash: String,
    data_hash: String,
    last_config: Option<u64>,
    signers: Result<Excerpt<String>, block::BlockError>,
    change: Option<Result<ConfigChange, PageError>>,
    /// The index, size and content of each transaction on this page.
    transactions: Vec<(usize, String, Result<Envelope, SummaryError>)>,
    pager: Pager,
}

pub(super) async fn block(
    State(orderer): State<OrdererView>,
    reader: LedgerReader,
    Query(query): Query<BlockQuery>,
) -> Result<Page, PageError> {
    let number = query.number;
    let page = query.page;
    let build = move |store: &BlockStore| {
        let block = read(store, number)?;
        let all = envelopes(&block);
        let header = block.header.clone().unwrap_or_default();
        let parameters = [("channel", store.channel()), ("number", &number.to_string())];
        let pager = Pager::new(all.len(), page, "block", &parameters);
        let row = |index: usize| (index, size(all[index].len()), Envelope::decode(&all[index]));
        let hash =
            |bytes: &[u8]| hex::encode(bytes.get(..size_of::<block::Hash>()).unwrap_or(bytes));
        let last_config = last_config(&block);
        let is_update = number > 0 && last_config == Some(number);
        let content = BlockPage {
            channel: store.channel(),
            number,
            height: store.height().0,
            hash: header_hash(&block),
            previous_hash: hash(&header.previous_hash),
            data_hash: hash(&header.data_hash),
            last_config,
            signers: block::signatures(&block)
                .map(|all| Excerpt::new(all, |signed| summary::identity(&signed.identity))),
            change: is_update.then(|| ConfigChange::new(store, number, &block)),
            transactions: pager.rows.clone().map(row).collect(),
            pager,
        };
        Page::new("./", format!("Block {number}"), &content)
    };
    let content = format!("block {number}");
    reader.render(&orderer, &query.channel, &content, build).await
}

/// The difference between a configuration block and the one before it.
struct ConfigChange {
    previous: u64,
    signers: Excerpt<String>,
    difference: Listing,
}

impl ConfigChange {
    /// `block` has the given `number`, which is not 0.
    fn new(store: &BlockStore, number: u64, block: &Block) -> Result<Self, PageError> {
        let after = configuration(block)?;
        let previous = last_config(&read(store, number - 1)?).ok_or_else(|| {
            PageError::not_found("the previous block does not name its configuration block")
        })?;
        let before = configuration(&read(store, previous)?)?;
        let mut difference = Listing::new(&config_difference(&before.config, &after.config));
        for (tone, line) in &mut difference.lines {
            *tone = match line.trim_start().split_once(' ') {
                Some(("+", _)) => Tone::Ok,
                Some(("-", _)) => Tone::Bad,
                _ if line.contains(" -> ") => Tone::Warn,
                _ => Tone::Neutral,
            };
        }
        Ok(Self { previous, signers: after.signers, difference })
    }
}

fn configuration(block: &Block) -> Result<Configuration, SummaryError> {
    let first = envelopes(block).first().ok_or(SummaryError::Malformed)?;
    Envelope::decode(first)?.configuration()?.ok_or(SummaryError::Data)
}

/// The start of a text.
struct Listing {
    lines: Vec<(Tone, String)>,
    omitted: usize,
}

impl Listing {
    fn new(text: &str) -> Self {
        let mut lines = text.lines();
        let shorten =
            |line: &str| (Tone::Neutral, summary::preview(line.as_bytes(), MAX_LINE_BYTES));
        Self {
            lines: lines.by_ref().take(MAX_LINES).map(shorten).collect(),
            omitted: lines.count(),
        }
    }
}

#[derive(Deserialize)]
pub(super) struct TransactionQuery {
    channel: String,
    block: u64,
    index: usize,
}

#[derive(Template)]
#[template(path = "orderer/transaction.html")]
struct TransactionPage<'a> {
    channel: &'a str,
    number: u64,
    index: usize,
    size: String,
    envelope: Envelope,
    data: Data,
}

/// The decoded payload of a transaction.
enum Data {
    Invocation(Invocation),
    Configuration(Listing),
    /// The type has no decoder, or decoding failed.
    Raw(Option<PageError>),
}

pub(super) async fn transaction(
    State(orderer): State<OrdererView>,
    reader: LedgerReader,
    Query(query): Query<TransactionQuery>,
) -> Result<Page, PageError> {
    let number = query.block;
    let index = query.index;
    let build = move |store: &BlockStore| {
        let block = read(store, number)?;
        let encoded = envelopes(&block).get(index).ok_or_else(|| {
            let count = format::count(envelopes(&block).len(), "transaction");
            PageError::not_found(format!("block {number} has only {count}, numbered from 0"))
        })?;
        let envelope = Envelope::decode(encoded)?;
        let data = match (envelope.invocation(), envelope.configuration()) {
            (Ok(Some(invocation)), _) => Data::Invocation(invocation),
            (_, Ok(Some(new))) => Data::Configuration(Listing::new(&config_text(&new.config))),
            (Err(error), _) | (_, Err(error)) => Data::Raw(Some(error.into())),
            (Ok(None), Ok(None)) => Data::Raw(None),
        };
        let content = TransactionPage {
            channel: store.channel(),
            number,
            index,
            size: size(encoded.len()),
            envelope,
            data,
        };
        Page::new("./", format!("Transaction {index} of block {number}"), &content)
    };
    let content = format!("transaction {index} of block {number}");
    reader.render(&orderer, &query.channel, &content, build).await
}
