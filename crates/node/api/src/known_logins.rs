//! Remembers the clients from which each user has logged in.
//!
//! Guesses and connection floods from unknown addresses cannot lock them out. The instances
//! share the list through the database, because all users reconnect after a restart or a failover.
//!
//! The clients that have used the same passwords form an [`AddressGroup`]. A thief of a password then
//! cannot lock out the clients with a row for another, and a routine change exposes no client to floods.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_identity::SecureHash;
use quorate_ledger::Timestamp;
use quorate_runtime::listener::largest_share;
use quorate_runtime::tasks::{error_chain, lock};
use quorate_runtime::{Clock, Shutdown};
use quorate_storage::{Error, KnownLogin, Store};

use super::OIDC_USER_PREFIX;
use super::shares::{AddressGroup, Client};

/// The maximum number of distinct [`KnownLogin`]s.
const MAX_KNOWN_LOGINS: usize = 1024;
/// The maximum number of rows that one transaction saves or deletes. On SQLite, it blocks all other
/// writes.
const MAX_CHANGES: usize = 256;
/// How often an instance saves its new logins and reads those of the others.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// The age at which another login renews a saved one. Until then, it causes no write.
const RENEWAL_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// The age at which a saved login is deleted, because the address may have another owner by then.
const MAX_AGE: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// The clients from which users have logged in. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct KnownLogins(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    passwords: PasswordTags,
    all: LoginList<MAX_KNOWN_LOGINS>,
    /// The logins that this instance has yet to save.
    unsaved: LoginList<MAX_CHANGES>,
    /// The saved logins that are younger than [`RENEWAL_AGE`].
    fresh: HashSet<KnownLogin>,
    /// The groups of known clients, so that the connections from an address with many users share
    /// one set. Cleared when `all` changes.
    cached_groups: HashMap<Client, Arc<BTreeSet<AddressGroup>>>,
}

impl State {
    /// Returns the groups that contain `client`, of the users that `is_wanted` accepts. A user who has
    /// been removed has none.
    fn groups(
        &self,
        client: &Client,
        is_wanted: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = AddressGroup> {
        let client = client.to_string();
        let logins = self.all.0.iter().filter(|it| it.client == client && is_wanted(&it.user));
        tags_by_user_and_client(logins).into_iter().filter_map(|((user, _), tags)| {
            let is_former = !tags.contains(self.passwords.of(user));
            let is_removed = is_former && !self.passwords.0.contains_key(user);
            let passwords = digest(&tags);
            (!is_removed).then(|| AddressGroup { user: user.into(), passwords, is_former })
        })
    }
}

fn tags_by_user_and_client<'a>(
    logins: impl Iterator<Item = &'a KnownLogin>,
) -> BTreeMap<(&'a str, &'a str), BTreeSet<&'a [u8]>> {
    let mut tags = BTreeMap::<_, BTreeSet<_>>::new();
    for KnownLogin { user, client, password_tag } in logins {
        tags.entry((user.as_str(), client.as_str())).or_default().insert(password_tag.as_slice());
    }
    tags
}

fn digest(tags: &BTreeSet<&[u8]>) -> SecureHash {
    SecureHash::sha256(&Vec::from_iter(tags.iter().copied()).concat())
}

/// The tag of each configured user's password.
#[derive(Debug, Default)]
struct PasswordTags(HashMap<String, Vec<u8>>);

impl PasswordTags {
    fn of(&self, user: &str) -> &[u8] {
        self.0.get(user).map_or(&[], Vec::as_slice)
    }
}

/// At most `LIMIT` distinct logins, oldest first.
#[derive(Debug, Default)]
struct LoginList<const LIMIT: usize>(Vec<KnownLogin>);

impl<const LIMIT: usize> LoginList<LIMIT> {
    /// Makes `logins` the latest.
    fn extend(&mut self, logins: &[KnownLogin]) {
        self.0.retain(|known| !logins.contains(known));
        self.0.extend_from_slice(logins);
        self.trim();
    }

    /// Removes the oldest login of the user with the most, so that no user can displace the others.
    /// OIDC users can be numerous, so they cannot displace configured users together either. Only the
    /// user's [`AddressGroup`] with the most logins is considered, so that a thief displaces its own.
    fn trim(&mut self) {
        if self.0.len() <= LIMIT {
            return;
        }
        let tags = tags_by_user_and_client(self.0.iter());
        let passwords = |it: &KnownLogin| digest(&tags[&(it.user.as_str(), it.client.as_str())]);
        let mut passwords = Vec::from_iter(self.0.iter().map(passwords));
        while self.0.len() > LIMIT {
            let user = |index: &usize| self.0[*index].user.as_str();
            let indices = Vec::from_iter(0..self.0.len());
            let kind = largest_share(indices, |index| user(index).starts_with(OIDC_USER_PREFIX));
            let oldest = largest_share(largest_share(kind, user), |index| passwords[*index])[0];
            self.0.remove(oldest);
            passwords.remove(oldest);
        }
    }
}

/// The writes that bring the database up to date.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    recent: Vec<KnownLogin>,
    removed: Vec<KnownLogin>,
}

impl KnownLogins {
    /// Reads the saved logins. `password_tags` comes from [`Users::password_tags`]. Fails if the
    /// database cannot be read.
    ///
    /// [`Users::password_tags`]: crate::Users::password_tags
    pub async fn load(
        store: &Store,
        clock: &Clock,
        password_tags: HashMap<String, Vec<u8>>,
    ) -> Result<Self, Error> {
        let known = Self::default();
        lock(&known.0).passwords = PasswordTags(password_tags);
        known.merge(store.known_logins().await?, Timestamp::from_micros(clock.now_micros()));
        Ok(known)
    }

    /// Exchanges logins with the other instances until `shutdown`. A read-only instance saves none.
    pub async fn sync_until(
        self,
        store: Store,
        clock: Clock,
        is_read_only: bool,
        shutdown: Shutdown,
    ) {
        let sync = async || {
            let now = Timestamp::from_micros(clock.now_micros());
            let changes = self.merge(store.known_logins().await?, now);
            if !is_read_only && changes != Changes::default() {
                store.save_known_logins(&changes.recent, &changes.removed, now).await?;
            }
            Result::<(), Error>::Ok(())
        };
        let mut has_warned = false;
        while shutdown.run(tokio::time::sleep(SYNC_INTERVAL)).await.is_some() {
            // The health checks report a database that is unavailable.
            if let Some(Err(error)) = shutdown.run(sync()).await
                && !error.is_transient()
                && !std::mem::replace(&mut has_warned, true)
            {
                let error = error_chain(&error);
                tracing::warn!("other instances will not know where users have logged in: {error}");
            }
        }
    }

    /// Replaces the list with `saved`, which is oldest first, and this instance's unsaved logins.
    fn merge(&self, saved: Vec<(KnownLogin, Timestamp)>, now: Timestamp) -> Changes {
        let younger_than = |age| {
            let logins = saved.iter().filter(move |(_, seen_at)| now.since(*seen_at) < age);
            logins.map(|(login, _)| login.clone())
        };
        let State { all, unsaved, fresh, cached_groups, .. } = &mut *lock(&self.0);
        cached_groups.clear();
        *fresh = younger_than(RENEWAL_AGE).collect();
        unsaved.0.retain(|login| !fresh.contains(login));
        all.0 = younger_than(MAX_AGE).collect();
        all.extend(&unsaved.0);
        let kept = HashSet::<&KnownLogin>::from_iter(&all.0);
        unsaved.0.retain(|login| kept.contains(login));
        fresh.retain(|login| kept.contains(login));
        let removed = saved.iter().map(|(login, _)| login).filter(|login| !kept.contains(login));
        Changes { recent: unsaved.0.clone(), removed: removed.take(MAX_CHANGES).cloned().collect() }
    }

    pub(crate) fn record(&self, user: &str, client: &Client) {
        let State { passwords, all, unsaved, fresh, cached_groups } = &mut *lock(&self.0);
        let password_tag = passwords.of(user).to_vec();
        let login = KnownLogin { user: user.to_owned(), client: client.to_string(), password_tag };
        if !fresh.contains(&login) {
            cached_groups.clear();
            let logins = [login];
            all.extend(&logins);
            unsaved.extend(&logins);
        }
    }

    pub(crate) fn contains(&self, user: &str, client: &Client) -> bool {
        self.group(user, client).is_some()
    }

    /// Returns the group of `user` that contains `client`.
    pub(crate) fn group(&self, user: &str, client: &Client) -> Option<AddressGroup> {
        lock(&self.0).groups(client, |it| it == user).next()
    }

    /// Returns the groups of all users that contain `client`, or `None` if it is unknown.
    pub(crate) fn groups(&self, client: &Client) -> Option<Arc<BTreeSet<AddressGroup>>> {
        let mut state = lock(&self.0);
        if !state.cached_groups.contains_key(client) {
            let groups = BTreeSet::from_iter(state.groups(client, |_| true));
            if !groups.is_empty() {
                state.cached_groups.insert(client.clone(), Arc::new(groups));
            }
        }
        state.cached_groups.get(client).cloned()
    }

    #[cfg(test)]
    pub(crate) fn set_password_tag(&self, user: &str, tag: &str) {
        lock(&self.0).passwords.0.insert(user.to_owned(), tag.into());
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn address(number: usize) -> Client {
        Client::Address(Ipv4Addr::from_bits(number as u32).into())
    }

    fn login(number: usize) -> KnownLogin {
        let client = address(number).to_string();
        KnownLogin { user: "app".into(), client, password_tag: Vec::new() }
    }

    #[test]
    fn logins_with_a_former_password_form_their_own_group() {
        let now = Timestamp::from_micros(0);
        let saved =
            |number, tag: &str| (KnownLogin { password_tag: tag.into(), ..login(number) }, now);
        let mut table = Vec::from_iter((2..=MAX_KNOWN_LOGINS).map(|number| saved(number, "new")));
        table.extend([saved(0, "stolen"), saved(1, "stolen")]);

        let known = KnownLogins::default();
        known.set_password_tag("app", "new");
        assert_eq!(known.merge(table.clone(), now).removed, [saved(2, "new").0]);
        assert!(known.group("app", &address(1)).unwrap().is_former);
        assert!(!known.group("app", &address(3)).unwrap().is_former);

        let without_user = KnownLogins::default();
        without_user.merge(table, now);
        assert_eq!(without_user.groups(&address(5)), None);
    }

    #[test]
    fn address_that_has_used_another_password_stays_apart_from_a_thief() {
        let user = address(0);
        let thief = address(1);
        for stolen in ["first", "second"] {
            let known = KnownLogins::default();
            for current in ["first", "second", "third"] {
                known.set_password_tag("app", current);
                if current == stolen {
                    known.record("app", &thief);
                }
                if current != "third" {
                    known.record("app", &user);
                }
                if current != "first" {
                    let [of_user, of_thief] = [&user, &thief].map(|it| known.group("app", it));
                    assert_ne!(of_user.unwrap(), of_thief.unwrap(), "{stolen} {current}");
                }
            }
        }
    }

    #[test]
    fn logins_with_a_stolen_password_do_not_displace_those_with_another() {
        let known = KnownLogins::default();
        known.set_password_tag("app", "first");
        known.record("app", &address(0));
        known.set_password_tag("app", "stolen");
        (1..=MAX_KNOWN_LOGINS).for_each(|number| known.record("app", &address(number)));
        known.set_password_tag("app", "third");
        known.record("app", &address(MAX_KNOWN_LOGINS + 1));
        assert!(known.contains("app", &address(0)));
        assert!(known.contains("app", &address(MAX_KNOWN_LOGINS + 1)));
        assert!(!known.contains("app", &address(2)));
    }

    #[test]
    fn user_with_many_addresses_displaces_only_its_own() {
        for (victim, greedy) in [("ops", "app"), ("oidc:alice", "oidc:bob")] {
            let known = KnownLogins::default();
            known.record(victim, &address(0));
            for number in 1..=MAX_KNOWN_LOGINS + 1 {
                known.record(greedy, &address(number));
            }
            assert!(known.contains(victim, &address(0)));
            assert!(!known.contains(greedy, &address(2)));
            assert!(known.contains(greedy, &address(3)));
            let recent = known.merge(Vec::new(), Timestamp::from_micros(0)).recent;
            assert_eq!((recent.len(), recent[0].user.as_str()), (MAX_CHANGES, victim));
        }
    }

    #[test]
    fn connections_share_the_groups_of_an_address_until_they_change() {
        let known = KnownLogins::default();
        let groups = || known.groups(&address(0)).unwrap();
        known.record("app", &address(0));
        assert!(Arc::ptr_eq(&groups(), &groups()));
        known.record("ops", &address(0));
        assert_eq!(groups().len(), 2);

        let now = Timestamp::from_micros(0);
        known.merge(vec![(KnownLogin { user: "audit".into(), ..login(0) }, now)], now);
        assert_eq!(groups().len(), 3);
    }

    #[test]
    fn oidc_users_do_not_displace_configured_users() {
        let known = KnownLogins::default();
        known.record("ops", &address(0));
        for number in 1..=MAX_KNOWN_LOGINS {
            known.record(&format!("oidc:{number}"), &address(number));
        }
        assert!(known.contains("ops", &address(0)));
    }

    #[test]
    fn new_login_replaces_the_oldest_in_a_full_table() {
        let now = Timestamp::from_micros(0);
        let saved = Vec::from_iter((1..=MAX_KNOWN_LOGINS).map(|number| (login(number), now)));
        let known = KnownLogins::default();
        known.record("app", &address(0));
        let expected = Changes { recent: vec![login(0)], removed: vec![login(1)] };
        assert_eq!(known.merge(saved, now), expected);
    }

    #[test]
    fn saved_login_is_renewed_after_a_day_or_expires() {
        let start = Timestamp::from_micros(0);
        let saved = || vec![(login(0), start), (login(1), start)];
        let known = KnownLogins::default();
        known.record("app", &address(0));
        assert_eq!(known.merge(saved(), start), Changes::default());
        known.record("app", &address(0));
        assert_eq!(known.merge(saved(), start + RENEWAL_AGE), Changes::default());
        assert!(known.contains("app", &address(1)));

        known.record("app", &address(0));
        let expected = Changes { recent: vec![login(0)], removed: vec![login(1)] };
        assert_eq!(known.merge(saved(), start + MAX_AGE), expected);
        assert!(!known.contains("app", &address(1)));
    }
}
