//! The page of one transaction.

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::Query;
use quorate_identity::PublicKey;
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{SignedTransaction, StateRef, TxId, WireTransaction};
use quorate_rpc::api::{TransactionDetails, TransactionStatus};
use quorate_rpc::{ErrorCode, RpcResult, api, methods};
use serde::Deserialize;

use super::graph::Graph;
use super::view::{Badge, Names};
use crate::format;
use crate::node::Session;
use crate::page::{Page, PageError};

const PAGE_SIZE: usize = TransactionDetails::PAGE_SIZE as usize;
/// Maximum number of rows in the table of signatures. No valid transaction has more.
const MAX_SIGNERS: usize = quorate_ledger::limits::MAX_SIGNATURES;

/// The node keeps no record of a discarded transaction, so the page cannot name a single reason.
const MISSING_REASONS: &str = "This is normal if a flow proposed the transaction and then failed: \
    the node discards such a transaction without recording it. It is also possible that its flow \
    is still running, or that this node never received it. If the flow's outcome is unknown, the \
    transaction may have taken effect on other nodes.";

#[derive(Deserialize)]
pub(super) struct Selection {
    id: String,
    /// The number of inputs, of reference states and of outputs to skip.
    #[serde(default)]
    offset: u32,
}

#[derive(Template)]
#[template(path = "ledger/archived.html")]
struct ArchivedPage {
    id: TxId,
}

#[derive(Template)]
#[template(path = "ledger/transaction.html")]
struct TransactionPage<'a> {
    details: &'a TransactionDetails,
    wire: &'a WireTransaction,
    status: Badge,
    is_in_flight: bool,
    lists: Vec<StateList<'a>>,
    signers: Vec<Signer>,
    graph: RpcResult<Graph>,
    names: Names,
}

/// One page of the inputs, reference states or outputs.
struct StateList<'a> {
    title: &'static str,
    /// The prefix of the elements' ids.
    kind: &'static str,
    total: usize,
    rows: Vec<StateRow<'a>>,
    /// The offsets of the adjacent pages.
    previous: Option<usize>,
    next: Option<usize>,
}

struct StateRow<'a> {
    position: usize,
    reference: StateRef,
    state: Option<&'a api::State>,
    /// Present for an output that is in the vault.
    in_vault: Option<&'a api::VaultState>,
}

struct Signer {
    key: PublicKey,
    role: &'static str,
    has_signed: bool,
}

pub(super) async fn page(
    session: Session,
    Query(Selection { id, offset }): Query<Selection>,
) -> Result<Page, PageError> {
    let id: TxId = id.parse().map_err(PageError::invalid)?;
    let title = format!("Transaction {}", format::short_id(id));
    let details = match session.call(methods::TransactionDetails { id, offset }).await {
        Err(error) if error.code == ErrorCode::NotFound => {
            return Err(PageError::from(error).with_remedy(MISSING_REASONS));
        }
        details => details?,
    };
    let Some(signed) = &details.signed else {
        return Page::new(super::SECTION, title, &ArchivedPage { id });
    };
    let wire = signed.wire();
    let offset = offset as usize;
    let outputs = Vec::from_iter((0..wire.outputs().len() as u32).map(|it| StateRef::new(id, it)));
    let shown = outputs.iter().skip(offset).take(PAGE_SIZE).copied().collect();
    let query = VaultQuery::new(Criteria::All.and(Criteria::Refs(shown)));
    let (vault, backchain, names) = tokio::join!(
        session.call(methods::VaultQuery { query }),
        session.call(methods::Backchain { id }),
        Names::load(&session),
    );
    let vault = vault.map(|page| page.states).unwrap_or_default();
    let row = |(position, reference): (usize, StateRef)| StateRow {
        position,
        reference,
        state: details.states.iter().find(|it| it.reference == reference),
        in_vault: vault.iter().find(|it| it.state.reference == reference),
    };
    let list = |title, kind, all: &[StateRef]| {
        let page = all.iter().copied().enumerate().skip(offset).take(PAGE_SIZE);
        let last_page = all.len().saturating_sub(1) / PAGE_SIZE * PAGE_SIZE;
        let previous = offset.saturating_sub(PAGE_SIZE).min(last_page);
        StateList {
            title,
            kind,
            total: all.len(),
            rows: page.map(row).collect(),
            previous: (offset > 0 && !all.is_empty()).then_some(previous),
            next: offset.checked_add(PAGE_SIZE).filter(|it| *it < all.len()),
        }
    };
    let mut lists = vec![list("Inputs", "input", wire.inputs())];
    if !wire.references().is_empty() {
        lists.push(list("Reference states", "reference", wire.references()));
    }
    lists.push(list("Outputs", "output", &outputs));
    let content = TransactionPage {
        details: &details,
        wire,
        status: details.status.into(),
        is_in_flight: details.status == TransactionStatus::InFlight,
        lists,
        signers: signers(signed),
        graph: backchain.map(|backchain| Graph::new(&backchain, &names)),
        names,
    };
    Page::new(super::SECTION, title, &content)
}

/// Lists the keys that must sign or have signed, with the missing signatures first.
fn signers(signed: &SignedTransaction) -> Vec<Signer> {
    let required = signed.required_signers();
    let notary = signed.wire().notary().map(|notary| &notary.owning_key);
    let present = signed.signatures().iter().map(|signature| &signature.by);
    let keys: BTreeSet<_> = required.iter().chain(present).collect();
    let mut signers = Vec::from_iter(keys.into_iter().map(|key| Signer {
        key: key.clone(),
        role: match required.contains(key) {
            true if Some(key) == notary => "Notary",
            true => "Required signer",
            false => "Not required",
        },
        has_signed: signed.is_signed_by(key),
    }));
    signers.sort_by_key(|signer| signer.has_signed);
    signers.truncate(MAX_SIGNERS);
    signers
}
