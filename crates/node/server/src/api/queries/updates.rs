//! Reads the vault's updates, or those of the accounts of a limited user.

use quorate_flow::AccountScope;
use quorate_identity::FreshKeys;
use quorate_ledger::vault::{Cursor, VaultUpdate};
use quorate_storage::{Error, MAX_UPDATES, Store};

/// The maximum number of batches without a visible update that one call skips.
const MAX_SKIPPED_BATCHES: usize = 5;

/// The accounts of a limited user, and the secrets with which the node recognises their fresh keys.
pub(super) struct Scope<'a> {
    pub(super) accounts: &'a AccountScope,
    pub(super) fresh_keys: &'a FreshKeys,
}

/// Some updates, and the cursor that follows them and the hidden updates after them.
pub(super) struct Batch {
    pub(super) updates: Vec<VaultUpdate>,
    pub(super) end: Cursor,
    /// Whether a call with `end` would have found nothing.
    pub(super) is_exhausted: bool,
}

/// Returns up to `limit` updates that follow `after`, with only the states that `scope` includes.
pub(super) async fn read(
    store: &Store,
    after: Cursor,
    limit: u32,
    scope: Option<&Scope<'_>>,
) -> Result<Batch, Error> {
    let mut end = after;
    for _ in 0..MAX_SKIPPED_BATCHES {
        let size = if scope.is_some() { MAX_UPDATES } else { limit };
        let mut updates = store.vault_updates_since(end, size).await?;
        let Some(last) = updates.last() else {
            return Ok(Batch { updates, end, is_exhausted: true });
        };
        end = last.cursor;
        if let Some(scope) = scope {
            updates.retain_mut(|update| keep_visible(update, scope));
            if updates.len() > limit as usize {
                updates.truncate(limit as usize);
                end = updates.last().map_or(after, |last| last.cursor);
            }
            if let Some(last) = updates.last_mut().filter(|last| last.more) {
                last.more = has_visible_part(store, last.cursor, scope).await?;
            }
        }
        if !updates.is_empty() {
            return Ok(Batch { updates, end, is_exhausted: false });
        }
    }
    Ok(Batch { updates: Vec::new(), end, is_exhausted: false })
}

/// Removes the states that `scope` does not include, and returns whether any remain.
fn keep_visible(update: &mut VaultUpdate, scope: &Scope<'_>) -> bool {
    update.produced.retain(|it| scope.accounts.includes(&it.state, scope.fresh_keys));
    update.consumed.retain(|it| scope.accounts.includes(&it.state, scope.fresh_keys));
    !(update.produced.is_empty() && update.consumed.is_empty())
}

/// Returns whether the rest of the large update that continues `after` has a visible state.
async fn has_visible_part(
    store: &Store,
    mut after: Cursor,
    scope: &Scope<'_>,
) -> Result<bool, Error> {
    while let Some(mut part) = store.vault_updates_since(after, 1).await?.pop() {
        if keep_visible(&mut part, scope) {
            return Ok(true);
        }
        if !part.more {
            break;
        }
        after = part.cursor;
    }
    Ok(false)
}
