//! Sums by key in a temporary file, for reports whose number of keys another party controls.

use std::io;
use std::sync::Mutex;

use quorate_runtime::tasks::lock;
use rusqlite::{Connection, OptionalExtension};

const SETUP: &str = "PRAGMA journal_mode = OFF;
    CREATE TABLE sums (key TEXT PRIMARY KEY, count INTEGER NOT NULL, quantity TEXT NOT NULL) WITHOUT ROWID";

/// A count and a quantity for each key. It uses about 2 MB of memory for any number of keys, and keeps
/// the rest in an unlinked file in `TMPDIR`. Its methods block on that file, and return its errors.
#[derive(Debug, Default)]
pub struct Tally {
    /// Opened for the first key.
    connection: Option<Mutex<Connection>>,
}

impl Tally {
    /// Returns whether nothing was added.
    pub fn is_empty(&self) -> bool {
        self.connection.is_none()
    }

    /// Adds to the sums of `key`.
    pub fn add(&mut self, key: &str, count: u64, quantity: i128) -> io::Result<()> {
        let connection = match &self.connection {
            Some(connection) => connection,
            None => self.connection.insert(Mutex::new(open().map_err(io::Error::other)?)),
        };
        add(&lock(connection), key, count, quantity).map_err(io::Error::other)
    }

    /// Returns whether anything was added to `key`.
    pub fn contains(&self, key: &str) -> io::Result<bool> {
        let Some(connection) = &self.connection else { return Ok(false) };
        Ok(get(&lock(connection), key).map_err(io::Error::other)?.is_some())
    }

    /// Iterates over the keys in order, each with its count and quantity. An error is the last item.
    pub fn iter(&self) -> impl Iterator<Item = io::Result<(String, u64, i128)>> {
        let read_after = |key: Option<&str>| {
            let connection = lock(self.connection.as_ref()?);
            next(&connection, key).map_err(io::Error::other).transpose()
        };
        std::iter::successors(read_after(None), move |last| {
            read_after(Some(&last.as_ref().ok()?.0))
        })
    }
}

fn open() -> rusqlite::Result<Connection> {
    // The empty path selects a temporary database.
    let connection = Connection::open("")?;
    connection.execute_batch(SETUP)?;
    Ok(connection)
}

fn add(connection: &Connection, key: &str, count: u64, quantity: i128) -> rusqlite::Result<()> {
    // SQLite's integers have 64 bits, so it cannot add the quantities.
    let (_, old_count, old_quantity) = get(connection, key)?.unwrap_or_default();
    let mut replace = connection.prepare_cached("REPLACE INTO sums VALUES (?1, ?2, ?3)")?;
    replace.execute((
        key,
        (old_count + count).cast_signed(),
        (old_quantity + quantity).to_string(),
    ))?;
    Ok(())
}

fn get(connection: &Connection, key: &str) -> rusqlite::Result<Option<(String, u64, i128)>> {
    let mut select = connection.prepare_cached("SELECT * FROM sums WHERE key = ?1")?;
    select.query_row([key], decode).optional()
}

fn next(
    connection: &Connection,
    after: Option<&str>,
) -> rusqlite::Result<Option<(String, u64, i128)>> {
    let sql = match after {
        None => "SELECT * FROM sums WHERE key >= ?1 ORDER BY key LIMIT 1",
        Some(_) => "SELECT * FROM sums WHERE key > ?1 ORDER BY key LIMIT 1",
    };
    connection.prepare_cached(sql)?.query_row([after.unwrap_or_default()], decode).optional()
}

fn decode(row: &rusqlite::Row<'_>) -> rusqlite::Result<(String, u64, i128)> {
    let quantity = row.get::<_, String>(2)?.parse().map_err(|error| {
        rusqlite::Error::FromSqlConversionFailure(2, rusqlite::types::Type::Text, Box::new(error))
    })?;
    Ok((row.get(0)?, row.get::<_, i64>(1)?.cast_unsigned(), quantity))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_exceed_64_bits_and_keys_come_in_order() {
        let mut tally = Tally::default();
        assert!(tally.is_empty() && tally.iter().next().is_none());
        let large = i128::from(u64::MAX);
        for key in ["b", "", "b"] {
            tally.add(key, 2, large).unwrap();
        }
        let all = Vec::from_iter(tally.iter().map(Result::unwrap));
        assert_eq!(all, [(String::new(), 2, large), ("b".to_owned(), 4, 2 * large)]);
    }
}
