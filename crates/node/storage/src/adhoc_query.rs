//! Runs read-only ad hoc SQL queries for operators.

use quorate_runtime::tasks::error_chain;

use crate::Store;
use crate::error::Error;
use crate::options::Engine;
use crate::sql::{Row, values};

/// An error from running an operator's ad hoc SQL query.
#[derive(Debug, thiserror::Error)]
pub enum AdHocQueryError {
    /// The text is not exactly one SELECT statement.
    #[error("expected one SELECT statement: {0}")]
    NotSingleSelect(&'static str),
    /// The database rejected the query.
    #[error("the database rejected the query: {0}")]
    Rejected(String),
}

impl Store {
    /// Runs one read-only SELECT statement and returns up to `limit` rows as JSON objects,
    /// preserving the column order. Binary values use PostgreSQL's format: `\x` followed by
    /// hexadecimal digits.
    ///
    /// # Errors
    /// Returns an error if `sql` is not a single SELECT statement or the database rejects it.
    pub async fn ad_hoc_query(
        &self,
        sql: &str,
        limit: u32,
    ) -> Result<Vec<String>, AdHocQueryError> {
        let statement = single_select(sql)?;
        let limit = i64::from(limit);
        let operation = "running an ad hoc query";
        let found = self.snapshot(async |connection| {
            connection.enable_custom_plans(operation).await?;
            // As a subquery, the statement cannot be a command or modify data.
            let sql = match connection.engine() {
                Engine::Postgres => {
                    format!("SELECT CAST(row_to_json(q) AS TEXT) FROM ({statement}\n) q LIMIT $1")
                }
                Engine::Sqlite => format!("SELECT * FROM ({statement}\n) LIMIT $1"),
            };
            let rows = connection.fetch_dynamic(operation, sql, values![limit]);
            rows.await?.iter().map(Row::json).collect()
        });
        let rejected = |error: Error| AdHocQueryError::Rejected(error_chain(&error));
        found.await.map_err(rejected)
    }
}

/// Checks that `sql` is a single SELECT, WITH or VALUES statement, and returns it without trailing
/// semicolons.
fn single_select(sql: &str) -> Result<&str, AdHocQueryError> {
    let invalid = |reason| Err(AdHocQueryError::NotSingleSelect(reason));
    let text = sql.trim().trim_end_matches(|c: char| c == ';' || c.is_whitespace());
    let keyword: String = text.chars().take_while(char::is_ascii_alphabetic).collect();
    if !["SELECT", "WITH", "VALUES"].contains(&keyword.to_ascii_uppercase().as_str()) {
        return invalid("the text does not start with SELECT, WITH or VALUES");
    }
    let mut open_quote = None;
    for character in text.chars() {
        match (open_quote, character) {
            (None, '\'' | '"') => open_quote = Some(character),
            (None, ';') => return invalid("the text contains several statements"),
            (Some(quote), _) if quote == character => open_quote = None,
            _ => {}
        }
    }
    match open_quote {
        None => Ok(text),
        Some(_) => invalid("the text has an unterminated quote"),
    }
}

#[cfg(test)]
mod tests {
    use super::single_select;

    #[test]
    fn only_a_single_select_is_accepted() {
        for good in ["select 1", " SELECT ';' ; ", "with a as (select 1) select * from a;"] {
            assert!(single_select(good).is_ok(), "{good}");
        }
        for bad in ["", "DELETE FROM flows", "select 1; drop table flows", "select 'a", "pragma x"]
        {
            assert!(single_select(bad).is_err(), "{bad}");
        }
    }
}
