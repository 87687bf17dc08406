//! Confines the requests of a flow to the accounts of the RPC user who has started it.
//!
//! A request's fingerprint is taken first, so the journal does not depend on the scope.

use crate::error::FlowError;
use crate::journal::HostRequest;
use crate::values::AccountScope;

/// Refuses a request that exceeds `scope`, and narrows its vault criteria to it.
#[deny(clippy::wildcard_enum_match_arm, reason = "each new request needs a decision")]
pub(super) fn confine(request: &mut HostRequest, scope: &AccountScope) -> Result<(), FlowError> {
    match request {
        // `Context::sign` accepts only the fresh keys whose owners are in the scope.
        HostRequest::Sign { by, .. } => {
            by.iter().filter(|key| !key.is_fresh()).try_for_each(|key| scope.check_key(key))?;
        }
        HostRequest::FreshKey { owner, .. } => scope.check_key(owner)?,
        // These need a key that cannot be guessed.
        HostRequest::FreshKeyOwners(_) | HostRequest::KeyLink(_) => {}
        HostRequest::Query(query) => scope.narrow(&mut query.criteria),
        HostRequest::Aggregate(query) => scope.narrow(&mut query.criteria),
        HostRequest::Lock(query) => scope.narrow(&mut query.criteria),
        HostRequest::Select(request) => {
            request.alternatives.iter_mut().for_each(|criteria| scope.narrow(criteria));
        }
        // The node submits every account's transactions, after it has verified their signatures.
        HostRequest::SignNotarisation { .. }
        | HostRequest::Deposit { .. }
        | HostRequest::MarkConsumed { .. } => {}
        // These need a hash that cannot be guessed. A backchain has other owners' transactions.
        HostRequest::Verify { .. }
        | HostRequest::MissingTransactions { .. }
        | HostRequest::Unshown { .. }
        | HostRequest::StaleSigners(_)
        | HostRequest::Transactions { .. }
        | HostRequest::Ancestors(_)
        | HostRequest::States { .. }
        | HostRequest::AvoidStates { .. }
        | HostRequest::MissingAttachments { .. }
        | HostRequest::Attachment { .. }
        | HostRequest::ReadAttachment { .. }
        | HostRequest::DigestDraft { .. } => {}
        // A payer must find its payee, by the exact name.
        HostRequest::Account(_) => {}
        // These read no states.
        HostRequest::Staged { .. }
        | HostRequest::StagingUsage { .. }
        | HostRequest::StoreAttachment { .. }
        | HostRequest::SideEffect { .. } => {}
        // Only the node's own code makes these, and it returns nothing of them to an application.
        HostRequest::Notarise { .. }
        | HostRequest::ChargeMember { .. }
        | HostRequest::InFlight { .. }
        | HostRequest::DeriveAccount(_) => {}
    }
    Ok(())
}
