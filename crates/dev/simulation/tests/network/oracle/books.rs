//! Checks the books of each wallet of an honest member.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::Flow as _;
use quorate_flow::standard::{CreateAccount, ShareAccount};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::fresh_key::fresh_keys_of;
use quorate_ledger::{Account, AccountName, StateRef, TxId};
use serde::de::DeserializeOwned;

use super::{Ledger, Pending, state_ref};
use crate::app::{Coin, Holder, Issue, Pay, Swap, has_ordered, owner_of, wallet_of};
use crate::history::Record;
use crate::nodes::{Node, World};
use crate::template::{identity_key, legal_name};
use crate::workload::{Outcome, Request, Workload};

const HOSTILE_BOOK: &str = "hostile";

pub(super) struct Books<'a> {
    ledger: &'a Ledger<'a>,
    /// The identity key of each member.
    hosts: BTreeMap<X500Name, PublicKey>,
    hostile: Option<PublicKey>,
    /// The key of each account that an honest host has ever created, also in a lost commit.
    accounts: BTreeMap<(PublicKey, AccountName), PublicKey>,
    /// The ledger's coins, including the spent ones.
    coins: BTreeMap<StateRef, Coin>,
}

fn arguments<T: DeserializeOwned>(request: &Request) -> T {
    serde_json::from_value(request.arguments.clone()).unwrap()
}

impl<'a> Books<'a> {
    /// Panics if a name has had two keys, or a key two names.
    pub(super) fn new(world: &World, history: &Record, ledger: &'a Ledger<'a>) -> Self {
        let key_of = |node: &Node| identity_key(node.name).public().clone();
        let hosts = world.members().iter().map(|node| (legal_name(node.name), key_of(node)));
        let hostile = world.hostile_member().map(|node| key_of(node));
        let mut accounts = BTreeMap::new();
        for transaction in history.transactions.values() {
            for Account { name, key } in transaction.wire().outputs_of().unwrap() {
                if Some(key.host()) != hostile.as_ref() && transaction.is_signed_by(key.host()) {
                    let first = accounts.entry((key.host().clone(), name.clone()));
                    assert_eq!(*first.or_insert(key.clone()), key, "{name} has two keys");
                }
            }
        }
        let keys = BTreeSet::from_iter(accounts.values());
        assert_eq!(keys.len(), accounts.len(), "two accounts have the same key");
        let outputs = ledger.transactions.values().flat_map(|it| it.wire().outputs_with_refs());
        let coins = outputs.filter(|it| it.state.is::<Coin>());
        let coins = coins.map(|it| (it.reference, it.read().unwrap())).collect();
        Self { ledger, hosts: hosts.collect(), hostile, accounts, coins }
    }

    fn is_hostile(&self, key: &PublicKey) -> bool {
        Some(owner_of(key).host()) == self.hostile.as_ref()
    }

    /// Returns the book of a holder's coins. The hostile member may give a name several keys, so it has
    /// one book.
    fn book_of(&self, holder: &Holder) -> String {
        let host = &self.hosts[&holder.node];
        let owner = match &holder.wallet.account {
            _ if self.is_hostile(host) => return HOSTILE_BOOK.to_owned(),
            Some(name) => &self.accounts[&(host.clone(), name.clone())],
            None => host,
        };
        if holder.wallet.is_fresh { fresh_keys_of(owner) } else { owner.to_string() }
    }

    /// Checks that only coins are spent, each on the order of a flow that acts for its owner.
    pub(super) fn check_orders(&self) {
        for (id, transaction) in &self.ledger.transactions {
            for state in transaction.wire().inputs() {
                let coin = self.coins.get(state);
                let Coin { owner, .. } = coin.unwrap_or_else(|| panic!("{state} is not a coin"));
                let is_allowed = self.is_hostile(owner) || has_ordered(owner, *id);
                assert!(is_allowed, "{id} has spent {state} without an order of {owner}");
            }
        }
    }

    /// Checks that a request's transaction changes each book as the client has ordered.
    pub(super) fn check_transfer(&self, request: &Request, id: TxId) {
        let own = |wallet| Holder { node: legal_name(request.node.name), wallet };
        let mut ordered = Vec::new();
        match request.class {
            Issue::NAME => {
                let Issue { wallet, amount } = arguments(request);
                ordered.push((own(wallet), amount));
            }
            Pay::NAME => {
                let Pay { wallet, to, amount, .. } = arguments(request);
                ordered.push((own(wallet), -amount * to.len() as i64));
                ordered.extend(to.into_iter().map(|payee| (payee, amount)));
            }
            Swap::NAME => {
                let Swap { wallet, with, give, take } = arguments(request);
                ordered.push((own(wallet), (take - give) * with.len() as i64));
                ordered.extend(with.into_iter().map(|peer| (peer, give - take)));
            }
            _ => {}
        }
        let mut errors = BTreeMap::<String, i64>::new();
        for (holder, amount) in &ordered {
            *errors.entry(self.book_of(holder)).or_default() -= amount;
        }
        let wire = self.ledger.transactions[&id].wire();
        let inputs = wire.inputs().iter().map(|state| (*state, -1));
        let outputs = (0..wire.outputs().len() as u32).map(|index| (StateRef::new(id, index), 1));
        for (state, sign) in inputs.chain(outputs) {
            let Coin { owner, amount } = &self.coins[&state];
            let book =
                if self.is_hostile(owner) { HOSTILE_BOOK.to_owned() } else { wallet_of(owner) };
            *errors.entry(book).or_default() += sign * amount;
        }
        errors.retain(|_, error| *error != 0);
        assert!(errors.is_empty(), "{} has misplaced {errors:?}", request.client_id);
    }

    /// Checks the sum of each wallet in the application's table, from which payments select. It leaves
    /// out the coins that the `exempt` transactions have produced or spent.
    pub(super) fn check_balances(&self, node: &Node, exempt: &BTreeSet<TxId>) {
        let host = &self.hosts[&legal_name(node.name)];
        let counts = |state: &StateRef| {
            let spender = self.ledger.spent.get(state);
            !exempt.contains(&state.tx) && spender.is_none_or(|by| !exempt.contains(by))
        };
        let mut expected = BTreeMap::<String, i64>::new();
        for (state, Coin { owner, amount }) in &self.coins {
            if owner_of(owner).host() == host
                && counts(state)
                && !self.ledger.spent.contains_key(state)
            {
                *expected.entry(wallet_of(owner)).or_default() += amount;
            }
        }
        let sql = "SELECT tx_id, idx, owner_key, amount FROM coins
                   JOIN vault_states USING (tx_id, idx) WHERE status = 0";
        let rows: Vec<(_, String, i64)> =
            node.database.query(sql, |row| (state_ref(row), row.get_unwrap(2), row.get_unwrap(3)));
        let mut found = BTreeMap::<String, i64>::new();
        for (_, owner, amount) in rows.into_iter().filter(|(state, ..)| counts(state)) {
            *found.entry(owner).or_default() += amount;
        }
        assert_eq!(found, expected, "the balances of {}", node.name);
    }

    /// Describes an account that the node lacks, although a client was told that it has it. Panics if
    /// it has an honest host's account that no client has ordered for it.
    pub(super) fn find_missing_account(&self, workload: &Workload, node: &Node) -> Option<Pending> {
        let sql = "SELECT name, account_key FROM quorate_accounts";
        let rows: Vec<(String, String)> =
            node.database.query(sql, |row| (row.get_unwrap(0), row.get_unwrap(1)));
        let known = rows.iter().map(|(name, key)| (name.parse().unwrap(), key.parse().unwrap()));
        let known: BTreeSet<(AccountName, PublicKey)> = known.collect();
        let mut ordered = BTreeSet::new();
        for request in workload.requests.borrow().iter().filter(|it| !it.node.is_hostile) {
            let host = legal_name(request.node.name);
            let (name, user) = match request.class {
                CreateAccount::NAME => (arguments::<CreateAccount>(request).name, host.clone()),
                ShareAccount::NAME => {
                    let ShareAccount { name, with } = arguments(request);
                    (name, with)
                }
                _ => continue,
            };
            if user != legal_name(node.name) {
                continue;
            }
            let key = self.accounts.get(&(self.hosts[&host].clone(), name.clone()));
            let account = key.map(|key| (name.clone(), key.clone()));
            let is_completed =
                |it: &Outcome| matches!(it, Outcome::Finished(row) if row.status == "COMPLETED");
            let is_known = account.as_ref().is_some_and(|it| known.contains(it));
            if !is_known && request.outcomes.borrow().iter().any(is_completed) {
                return Some(format!("{} lacks the account {name} of {host}", node.name));
            }
            ordered.extend(account);
        }
        for (name, key) in known.difference(&ordered) {
            assert!(self.is_hostile(key), "{} has the foreign account {name}: {key}", node.name);
        }
        None
    }
}
