//! Sends states to a peer that builds a transaction with them. WebAssembly applications compile it too.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::{StateAndRef, StateRef};

use super::{receive_transaction, send_transaction};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::values::{Finality, SignaturePolicy, StatesToRecord};

/// Maximum number of states in one call.
const MAX_STATES: usize = 500;

/// Sends up to 500 distinct states with their transactions and backchains. The peer must run
/// [`receive_states`], and also sees the other outputs of those transactions.
///
/// # Errors
/// Fails if this node does not have the final transaction of a state, or if the peer rejects one.
pub async fn send_states(
    ctx: &Context,
    session: &Session,
    states: &[StateRef],
) -> Result<(), FlowError> {
    session.send(&states).await?;
    for id in BTreeSet::from_iter(states.iter().map(|it| it.tx)) {
        let found = ctx.transactions(vec![id]).await?.pop();
        let found = found.ok_or_else(|| FlowError::unknown(format_args!("transaction {id}")))?;
        send_transaction(ctx, session, &found).await?;
    }
    Ok(())
}

/// The counterpart of [`send_states`]. Verifies and stores the transactions, and returns the states
/// in the sender's order. They do not enter the vault, and may already be consumed.
///
/// # Errors
/// Fails if a transaction is invalid or not final, or is not that of a state.
pub async fn receive_states(
    ctx: &Context,
    session: &Session,
) -> Result<Vec<StateAndRef>, FlowError> {
    let malformed = |reason: &str| session.malformed("states", reason);
    let refs: Vec<StateRef> = session.receive().await?;
    if refs.len() > MAX_STATES || BTreeSet::from_iter(&refs).len() < refs.len() {
        return Err(malformed(&format!("it must list at most {MAX_STATES} states, each once")));
    }
    let mut states = BTreeMap::new();
    for id in BTreeSet::from_iter(refs.iter().map(|it| it.tx)) {
        let received = receive_transaction(ctx, session, SignaturePolicy::All).await?.transaction;
        if received.id() != id {
            return Err(malformed("it has sent another transaction than that of a state"));
        }
        for reference in refs.iter().filter(|it| it.tx == id) {
            let state = received.wire().output(reference.index);
            states.insert(reference, state.ok_or_else(|| malformed("a state does not exist"))?);
        }
        ctx.record(vec![received], StatesToRecord::None, Finality::Final).await?;
    }
    Ok(refs.iter().filter_map(|it| states.remove(it)).collect())
}
