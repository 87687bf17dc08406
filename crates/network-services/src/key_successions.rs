//! Checks and publishes the key successions that the offline root signs (decision 0069).
//!
//! The root cannot know whose key a request names. The service therefore records the *owner* of each
//! key, which is the first member that has published it in a node info.

use quorate_identity::{Party, PublicKey};
use quorate_ledger::network::{KeySuccessionRequest, KeySuccessions};
use quorate_storage::network::Filter;

use crate::error::Error;
use crate::members::provides_notary;
use crate::registry::{Change, Registry};

/// Checks a request before the root signs it. Changes nothing.
///
/// # Errors
/// Refuses a key that is not the member's, a notary, and a member whose old certificates are not revoked.
pub async fn check(registry: &Registry, request: &KeySuccessionRequest) -> Result<(), Error> {
    let mut change = registry.repair().await?;
    let party = &request.party;
    if change.first_owner(&party.owning_key).is_none() {
        return Err(Error::NotFound(format!(
            "{party} has never published a node info with the key {}; reject the request",
            party.owning_key.to_string_short()
        )));
    }
    check_party(&mut change, party).await?;
    check_revoked(&mut change, party, &request.signing_key).await
}

/// Publishes the root's list of key successions. Returns how many of them are new.
///
/// # Errors
/// Refuses a list that lacks a published key succession or that no current root has signed, and a new key
/// succession that fails [`check`]. An unknown key passes, because a restore may have lost its owner.
pub async fn import(registry: &Registry, signed: &KeySuccessions) -> Result<usize, Error> {
    let mut change = registry.repair().await?;
    let known = change.before.key_successions()?;
    let known = known.as_slice();
    let all = signed.as_slice();
    if known.len() > all.len() || known.iter().zip(all).any(|(old, new)| old.hash() != new.hash()) {
        return Err(Error::Conflict(
            "the file lacks a published key succession; the root's directory needs the latest \
             key-successions file, of which every node has a copy"
                .into(),
        ));
    }
    KeySuccessions::default().extended(all, &change.before.trust).map_err(Error::invalid)?;
    let new = &all[known.len()..];
    for succession in new.iter().map(|it| it.content()) {
        let party = &succession.party;
        check_party(&mut change, party).await?;
        check_revoked(&mut change, party, signed.signing_key_of(&party.owning_key)).await?;
    }
    change.set_key_successions(signed);
    change.commit().await?;
    Ok(new.len())
}

async fn check_party(change: &mut Change<'_>, party: &Party) -> Result<(), Error> {
    if let Some(owner) = change.first_owner(&party.owning_key).filter(|it| *it != party) {
        return Err(Error::Forbidden(format!(
            "the key that {party} wants to replace belongs to {owner}; reject the request"
        )));
    }
    if provides_notary(change, &party.name).await? {
        return Err(Error::Conflict(format!(
            "{party} provides a notary, whose key has no successor; retire the notary instead"
        )));
    }
    Ok(())
}

/// Fails if a node CA that has certified another key for `party` than `signing_key` is not revoked.
async fn check_revoked(
    change: &mut Change<'_>,
    party: &Party,
    signing_key: &PublicKey,
) -> Result<(), Error> {
    let approved = change.session.requests(Filter::Approved(&party.name)).await?;
    let mut used = approved.iter().filter_map(|request| change.first_use(&request.key));
    if used.any(|it| it.signing_key != *signing_key) {
        return Err(Error::Conflict(format!(
            "{party} is still certified with its old key; run `quorate network revoke` first"
        )));
    }
    Ok(())
}
