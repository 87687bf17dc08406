//! A direct connection to either database engine, which shares no code with the node.

use std::path::Path;

use anyhow::{Context, Result};
use rusqlite::types::{FromSql, Value};
use tokio::task::block_in_place;
use tokio_postgres::types::{FromSqlOwned, ToSql};
use tokio_postgres::{Client, NoTls};

pub(crate) enum Session {
    Postgres(Client),
    /// The mutex only makes the session `Sync`.
    Sqlite(std::sync::Mutex<rusqlite::Connection>),
}

pub(crate) enum Row {
    Postgres(tokio_postgres::Row),
    Sqlite(Vec<Value>),
}

impl Row {
    pub(crate) fn try_get<T: FromSql + FromSqlOwned>(&self, column: usize) -> Result<T> {
        Ok(match self {
            Self::Postgres(row) => row.try_get(column)?,
            Self::Sqlite(row) => T::column_result(row.get(column).context("no column")?.into())?,
        })
    }
}

impl Session {
    pub(crate) async fn postgres(url: &str) -> Result<Self> {
        let (client, socket) = tokio_postgres::connect(url, NoTls).await?;
        // The task ends when the client is dropped.
        tokio::spawn(socket);
        Ok(Self::Postgres(client))
    }

    pub(crate) fn sqlite(path: &Path) -> Result<Self> {
        let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE;
        Ok(Self::Sqlite(rusqlite::Connection::open_with_flags(path, flags)?.into()))
    }

    pub(crate) async fn script(&mut self, sql: &str) -> Result<()> {
        match self {
            Self::Postgres(client) => client.batch_execute(sql).await?,
            Self::Sqlite(file) => block_in_place(|| file.get_mut().unwrap().execute_batch(sql))?,
        }
        Ok(())
    }

    /// Runs a statement with binary parameters, and returns the number of affected rows.
    pub(crate) async fn execute(&mut self, sql: &str, values: &[&[u8]]) -> Result<u64> {
        Ok(match self {
            Self::Postgres(client) => {
                let values = Vec::from_iter(values.iter().map(|it| it as &(dyn ToSql + Sync)));
                client.execute(sql, &values).await?
            }
            Self::Sqlite(file) => {
                let values = rusqlite::params_from_iter(values);
                block_in_place(|| file.get_mut().unwrap().execute(sql, values))? as u64
            }
        })
    }

    pub(crate) async fn rows(&mut self, sql: &str) -> Result<Vec<Row>> {
        match self {
            Self::Postgres(client) => {
                Ok(client.query(sql, &[]).await?.into_iter().map(Row::Postgres).collect())
            }
            Self::Sqlite(file) => block_in_place(|| {
                let mut statement = file.get_mut().unwrap().prepare(sql)?;
                let columns = 0..statement.column_count();
                let rows = statement.query_map([], |row| {
                    columns.clone().map(|column| row.get(column)).collect::<Result<_, _>>()
                })?;
                rows.map(|row| Ok(Row::Sqlite(row?))).collect()
            }),
        }
    }
}
