//! A look into the database by somebody who knows SQL: an operator's, not the program's.

use quorate_runtime::tasks::chain;

use crate::Store;
use crate::error::{Doing, Error};
use crate::sql::{Engine, values};

/// The text cannot be run.
#[derive(Debug, thiserror::Error)]
pub enum LookError {
    /// It is more, or less, than one question.
    #[error("give one SELECT statement: {0}")]
    NotOneQuestion(&'static str),
    /// The database does not like it.
    #[error("the database refuses it: {0}")]
    Refused(String),
}

impl Store {
    /// Runs one SELECT statement that changes nothing, and returns its first rows as JSON objects with the columns in
    /// their order. Bytes are shown as PostgreSQL shows them: `\x` and hexadecimal digits.
    ///
    /// # Errors
    /// [`LookError`], if the statement is not one that reads, or the database refuses it.
    pub async fn look(&self, sql: &str, limit: u32) -> Result<Vec<String>, LookError> {
        let question = one_question(sql)?;
        let limit = i64::from(limit);
        let doing = "reading what an operator asks for";
        let found = self.database().snapshot(async |connection| {
            connection.plan_freely().await.doing(doing)?;
            // As a part of another question it can neither be a command nor change anything.
            let sql = match connection.engine() {
                Engine::Postgres => {
                    format!("SELECT CAST(row_to_json(q) AS TEXT) FROM ({question}\n) q LIMIT $1")
                }
                Engine::Sqlite => format!("SELECT * FROM ({question}\n) LIMIT $1"),
            };
            let rows = connection.fetch_text(sql, values![limit]).await;
            let rows = rows.doing(doing)?.into_iter();
            rows.map(|row| row.json())
                .collect::<Result<Vec<String>, _>>()
                .doing(doing)
        });
        found
            .await
            .map_err(|error: Error| LookError::Refused(chain(&error)))
    }
}

/// The text without what ends it, if it is one statement.
fn one_question(sql: &str) -> Result<&str, LookError> {
    let text = sql
        .trim()
        .trim_end_matches(|c: char| c == ';' || c.is_whitespace());
    let word: String = text.chars().take_while(char::is_ascii_alphabetic).collect();
    if !["SELECT", "WITH", "VALUES"].contains(&word.to_ascii_uppercase().as_str()) {
        return Err(LookError::NotOneQuestion("it begins with another word"));
    }
    let mut quoted = None;
    for character in text.chars() {
        match (quoted, character) {
            (None, '\'' | '"') => quoted = Some(character),
            (None, ';') => return Err(LookError::NotOneQuestion("there are several")),
            (Some(quote), _) if quote == character => quoted = None,
            _ => {}
        }
    }
    match quoted {
        None => Ok(text),
        Some(_) => Err(LookError::NotOneQuestion("a quotation does not end")),
    }
}

#[cfg(test)]
mod tests {
    use super::one_question;

    #[test]
    fn only_one_question_is_asked() {
        for good in [
            "select 1",
            " SELECT ';' ; ",
            "with a as (select 1) select * from a;",
        ] {
            assert!(one_question(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "DELETE FROM flows",
            "select 1; drop table flows",
            "select 'a",
            "pragma x",
        ] {
            assert!(one_question(bad).is_err(), "{bad}");
        }
    }
}
