//! The keys of the selection indexes, which order the unconsumed states of a pool by amount.
//!
//! A pool is the set of states that share a notary and the values of the columns that an
//! application's [`SelectionIndex`] names. The keys are hashes of those values. They are columns of
//! `vault_states`, so that consuming a state removes it from the indexes without another write.
//! Hashes may collide, so every query also applies the criteria themselves.
//!
//! A subpool is the part of a pool that also shares the value of [`SelectionIndex::subpool`].

use std::collections::BTreeSet;

use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::schema::{ColumnValue, SelectionIndex, TableDescription};
use quorate_ledger::vault::{Cmp, Criteria};

use crate::sql::{Value, values};

/// Maximum number of pools or subpools that one selection reads separately.
const MAX_RANGES: usize = 16;

/// A state's entry in the selection indexes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndexEntry {
    pool: i64,
    subpool: Option<i64>,
    quantity: i64,
}

impl IndexEntry {
    /// Returns the entry of a state that has `row` in `table`, or `None` if the table has no
    /// selection index or the state has no positive amount.
    pub(crate) fn new(
        table: &TableDescription,
        row: &[ColumnValue],
        notary: &X500Name,
    ) -> Option<Self> {
        let index = table.selection.as_ref()?;
        let value = |name: &str| row.get(table.columns.iter().position(|it| it.name == name)?);
        let &ColumnValue::BigInt(quantity @ 1..) = value(index.amount)? else {
            return None;
        };
        let pool = pool_key(table, index, notary, value)?;
        let subpool = index.subpool.and_then(value);
        Some(Self { pool, subpool: subpool.map(|value| extend_key(pool, value)), quantity })
    }

    /// Returns the values of the columns `pool_key`, `subpool_key` and `quantity`.
    pub(crate) fn columns(entry: Option<Self>) -> Vec<Value> {
        values![
            entry.map(|entry| entry.pool),
            entry.and_then(|entry| entry.subpool),
            entry.map(|entry| entry.quantity),
        ]
    }
}

/// The disjoint parts of a selection index that contain every state that matches some criteria.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct IndexRanges {
    /// The column of `vault_states` that holds the keys.
    pub(crate) column: &'static str,
    pub(crate) keys: BTreeSet<i64>,
}

impl IndexRanges {
    /// Returns the ranges for a selection that sums the column `amount` of `schema`, whose table is
    /// `table`. Returns `None` if the index does not apply.
    pub(crate) fn new(
        schema: &str,
        table: &TableDescription,
        amount: &str,
        criteria: &Criteria,
    ) -> Option<Self> {
        let index = table.selection.as_ref().filter(|it| it.amount == amount)?;
        let terms = conjuncts(criteria);
        let notaries = terms.iter().find_map(|term| match term {
            Criteria::Notaries(names) if (1..=MAX_RANGES).contains(&names.len()) => Some(names),
            _ => None,
        })?;
        let allowed = |name: &str| terms.iter().find_map(|term| allowed_values(term, schema, name));
        let only_value = |name: &str| allowed(name).filter(|all| all.len() == 1)?.pop();
        let pool = |notary| pool_key(table, index, notary, only_value);
        let pools: BTreeSet<i64> = notaries.iter().map(pool).collect::<Option<_>>()?;
        let values = index.subpool.and_then(allowed).unwrap_or_default();
        if !(1..=MAX_RANGES).contains(&(pools.len() * values.len())) {
            return Some(Self { column: "pool_key", keys: pools });
        }
        let subpools = |pool: i64| values.iter().map(move |value| extend_key(pool, value));
        Some(Self { column: "subpool_key", keys: pools.into_iter().flat_map(subpools).collect() })
    }
}

/// Returns the conditions that must all hold for `criteria` to match.
pub(crate) fn conjuncts(criteria: &Criteria) -> Vec<&Criteria> {
    match criteria {
        Criteria::And(parts) => parts.iter().flat_map(conjuncts).collect(),
        single => vec![single],
    }
}

/// Returns the values that `term` allows in a column, if it is an equality or a choice of them.
fn allowed_values<'a>(
    term: &'a Criteria,
    in_schema: &str,
    name: &str,
) -> Option<Vec<&'a ColumnValue>> {
    match term {
        Criteria::Column { schema, column, op: Cmp::Equal, value }
            if schema == in_schema && column == name =>
        {
            Some(vec![value])
        }
        Criteria::Or(parts) => {
            let parts = parts.iter().map(|it| allowed_values(it, in_schema, name));
            Some(parts.collect::<Option<Vec<_>>>()?.concat())
        }
        _ => None,
    }
}

fn pool_key<'a>(
    table: &TableDescription,
    index: &SelectionIndex,
    notary: &X500Name,
    value: impl Fn(&str) -> Option<&'a ColumnValue>,
) -> Option<i64> {
    let mut key = hash(hash(0, table.name.as_bytes()), notary.as_str().as_bytes());
    for name in &index.pool {
        key = extend_key(key, value(name)?);
    }
    Some(key)
}

fn extend_key(key: i64, value: &ColumnValue) -> i64 {
    match value {
        ColumnValue::Text(text) => hash(key, text.as_bytes()),
        ColumnValue::BigInt(number) => hash(key, &number.to_be_bytes()),
        ColumnValue::Bytes(bytes) => hash(key, bytes),
        ColumnValue::Null => hash(key, &[]),
    }
}

/// Keys are stored, so this function must never change.
fn hash(key: i64, bytes: &[u8]) -> i64 {
    let digest = SecureHash::sha256(&[&key.to_be_bytes()[..], bytes].concat());
    let mut first = [0; 8];
    first.copy_from_slice(&digest.as_bytes()[..8]);
    i64::from_be_bytes(first)
}

#[cfg(test)]
mod tests {
    use quorate_ledger::schema::{Column, ColumnKind};

    use super::*;

    #[test]
    fn criteria_lead_to_the_narrowest_range_that_contains_the_state() {
        let text = |name| Column::required(name, ColumnKind::Text);
        let table = TableDescription {
            is_child: false,
            name: "coin",
            columns: vec![
                Column::required("amount", ColumnKind::BigInt),
                text("currency"),
                text("issuer"),
            ],
            indexes: Vec::new(),
            selection: Some(SelectionIndex {
                amount: "amount",
                pool: vec!["currency"],
                subpool: Some("issuer"),
            }),
        };
        let [notary, other] =
            ["Notary", "Other"].map(|it| X500Name::new(it, "Osaka", "JP").unwrap());
        let row = [ColumnValue::BigInt(5), "GBP".into(), "Bank".into()];
        let entry = IndexEntry::new(&table, &row, &notary).unwrap();
        let is = |column: &str, value: &str| Criteria::column("coin", column, Cmp::Equal, value);
        let ranges = |criteria: Criteria| {
            let notaries = Criteria::Notaries(vec![notary.clone(), other.clone()]);
            IndexRanges::new("coin", &table, "amount", &criteria.and(notaries))
        };

        let issuers = is("issuer", "Bank").or(is("issuer", "Mint"));
        let found = ranges(is("currency", "GBP").and(issuers.clone())).unwrap();
        assert_eq!((found.column, found.keys.len()), ("subpool_key", 4));
        assert!(found.keys.contains(&entry.subpool.unwrap()));
        let found = ranges(is("currency", "GBP").and(Criteria::Not(Box::new(issuers)))).unwrap();
        assert_eq!((found.column, found.keys.len()), ("pool_key", 2));
        assert!(found.keys.contains(&entry.pool));
        assert_eq!(ranges(is("currency", "GBP").or(is("issuer", "Bank"))), None);
    }

    #[test]
    fn keys_are_stable() {
        let key = extend_key(extend_key(0, &"GBP".into()), &ColumnValue::BigInt(7));
        assert_eq!(key, -4_722_964_013_309_331_471);
    }
}
