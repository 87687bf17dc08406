//! Exports the spent states of a database that [`UnitOfWork::seal_notary`] has sealed.
//!
//! [`UnitOfWork::seal_notary`]: crate::UnitOfWork::seal_notary

use crate::Store;
use crate::database::ConnectionPurpose;
use crate::dump::allow_slow_stream;
use crate::error::{Error, ErrorContext};
use crate::spends::{NotarisedTransaction, SEALED_SETTING, Spends};
use crate::sql::{Connection, Row};

const OPERATION: &str = "exporting the spent states";

/// The number of rows in a full page. Changing it changes the digest of a repeated export.
const PAGE_ROWS: usize = 4_096;

impl Store {
    /// Passes all notarised transactions and then all spent states to `visit`, in pages and in key
    /// order. The pages depend only on the rows, so every export has the same ones. `visit` also
    /// receives the number of rows so far and their total number. It may block.
    ///
    /// # Errors
    /// Returns [`Error::NotaryNotSealed`] if the spent states can still change, or the first error
    /// of the database or of `visit`.
    pub async fn export_spends<E: From<Error>>(
        &self,
        visit: impl FnMut(&Spends, u64, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        // Like a migration, an export must not be subject to the statement timeout.
        let mut connection = self.database().connect(ConnectionPurpose::Migrate).await?;
        let exported = export(&mut connection, visit).await;
        connection.close().await;
        exported
    }
}

async fn export<E: From<Error>>(
    connection: &mut Connection,
    mut visit: impl FnMut(&Spends, u64, u64) -> Result<(), E>,
) -> Result<(), E> {
    connection.begin_snapshot().await.context(OPERATION)?;
    allow_slow_stream(connection, OPERATION).await?;
    // This connection may lead to a new primary, so it must see the seal itself.
    let sql = format!(
        "SELECT (SELECT COUNT(*) FROM notary_transactions) + (SELECT COUNT(*) FROM notary_states)
         FROM settings WHERE name = '{SEALED_SETTING}'"
    );
    // Counting can take longer than the response timeout, which `for_each_row` does not have.
    let mut total = None;
    let read_total = |row: Row| row.count(0).map(|count| total = Some(count));
    connection.for_each_row(OPERATION, sql, read_total).await?;
    let total = total.ok_or(Error::NotaryNotSealed)?;

    let mut page = Spends::default();
    let mut done = 0;
    for (sql, is_state) in [
        (
            "SELECT tx_id, requester, request_signature, committed_at FROM notary_transactions
             ORDER BY tx_id",
            false,
        ),
        ("SELECT tx_id, idx, consumed_by FROM notary_states ORDER BY tx_id, idx", true),
    ] {
        let add_row = |row: Row| -> Result<(), E> {
            match is_state {
                true => page.states.push((row.state_ref(0)?, row.tx_id(2)?)),
                false => page.transactions.push(NotarisedTransaction {
                    tx: row.tx_id(0)?,
                    requester: row.text(1)?,
                    request_signature: row.bytes(2)?,
                    committed_at: row.timestamp(3)?,
                }),
            }
            done += 1;
            if page.transactions.len() + page.states.len() == PAGE_ROWS {
                visit(&std::mem::take(&mut page), done, total)?;
            }
            Ok(())
        };
        let sql = sql.to_owned();
        connection.for_each_row(OPERATION, sql, add_row).await?;
    }
    if page != Spends::default() {
        visit(&page, done, total)?;
    }
    Ok(())
}
