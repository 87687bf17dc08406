//! Reads how a PostgreSQL server replicates, which determines what a failover can lose.

use crate::Store;
use crate::error::{DriverError, Error, ErrorClass, ErrorContext};
use crate::options::Engine;
use crate::servers::{TIMELINE, parse_timeline};
use crate::sql::{Connection, values};

/// The replication state of a database server. The default describes SQLite, which has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replication {
    /// The PostgreSQL timeline, which increases with every promotion. `None` on SQLite and on a
    /// standby.
    pub timeline: Option<u32>,
    /// The number of connected standbys, including other clients that stream WAL.
    pub standbys: u64,
    /// The number of physical replication slots. A slot shows that a standby exists even while it
    /// is disconnected.
    pub slots: u64,
    /// Whether commits wait for a standby, because `synchronous_standby_names` is set. They then
    /// hang while no such standby is connected.
    pub synchronous: bool,
}

impl Replication {
    /// Returns whether a standby exists whose promotion could lose acknowledged commits, and no
    /// synchronous one.
    pub fn is_asynchronous_only(&self) -> bool {
        !self.synchronous && (self.standbys > 0 || self.slots > 0)
    }
}

impl Store {
    /// Polls the servers of a multi-host URL, so that a promotion moves all connections to the new
    /// primary even if the old one is silent or still accepts writes. Runs until it is dropped, or
    /// returns at once if there is only one server.
    pub async fn watch_servers(&self) {
        self.database().watch_servers().await;
    }

    /// Returns the database server's current replication state. It needs no special privileges.
    pub async fn replication(&self) -> Result<Replication, Error> {
        if self.engine() == Engine::Sqlite {
            return Ok(Replication::default());
        }
        read_replication(&mut self.database().control().await?).await
    }
}

/// Reads the replication state of the server to which `control` is connected.
pub(crate) async fn read_replication(control: &mut Connection) -> Result<Replication, Error> {
    let operation = "reading the replication state";
    if control.engine() == Engine::Sqlite {
        // Only a simulated server has these functions.
        let row = control.fetch_one(operation, "SELECT timeline(), is_synchronous()", values![]);
        let row = row.await?.ok_or_else(DriverError::no_row).context(operation)?;
        let timeline = row.int(0)?.try_into().ok();
        return Ok(Replication { timeline, synchronous: row.int(1)? == 1, standbys: 1, slots: 0 });
    }
    // Logical subscribers cannot be promoted, and base backups use temporary slots. Only a user
    // with `pg_monitor` sees the state that identifies a base backup's connection.
    let sql = "SELECT
                (SELECT COUNT(*) FROM pg_stat_replication r
                 WHERE r.state IS DISTINCT FROM 'backup' AND r.application_name <> 'pg_basebackup'
                     AND NOT EXISTS (SELECT 1 FROM pg_replication_slots s
                         WHERE s.active_pid = r.pid AND (s.slot_type = 'logical' OR s.temporary))),
                (SELECT COUNT(*) FROM pg_replication_slots
                 WHERE slot_type = 'physical' AND NOT temporary),
                current_setting('synchronous_standby_names')";
    let row = control.fetch_one(operation, sql, values![]).await?;
    let row = row.ok_or_else(DriverError::no_row).context(operation)?;
    let timeline = control.fetch_dynamic(operation, format!("SELECT {TIMELINE}"), values![]);
    let timeline = match timeline.await {
        Ok(rows) => rows.first().map_or(Ok(None), |row| row.opt_text(0))?,
        Err(error) if error.class() == ErrorClass::Connection => return Err(error),
        // Some managed services lack the WAL functions.
        Err(_) => None,
    };
    Ok(Replication {
        timeline: parse_timeline(timeline),
        standbys: row.count(0)?,
        slots: row.count(1)?,
        synchronous: !row.text(2)?.trim().is_empty(),
    })
}
