//! Streaming replication between private PostgreSQL servers.
//!
//! A replica is a [`Postgres`] like any other. It streams through a [`Proxy`], so a test can cut or
//! delay replication. A failover looks like this:
//!
//! ```no_run
//! use quorate_testkit::postgres::{Postgres, PostgresOptions, ReplicationMode, multi_host_url};
//!
//! let first = Postgres::start(&PostgresOptions::default())?;
//! first.create_database("node")?;
//! let second = first.start_replica(ReplicationMode::Synchronous)?;
//! let url = multi_host_url(&[first.port(), second.port()], "node");
//! first.kill()?;
//! second.promote()?;
//! first.recreate_as_replica_of(&second, ReplicationMode::Synchronous)?;
//! # Ok::<(), quorate_testkit::postgres::PostgresError>(())
//! ```

use std::fs;
use std::io::Write;
use std::process::Stdio;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use super::{Postgres, PostgresError, TIMEOUT, USER, check_output, file_error};
use crate::poll;
use crate::proxy::Proxy;

/// Whether a primary's commits wait for a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationMode {
    /// Commits wait until the replica has them. They hang while the replica is unreachable.
    Synchronous,
    /// Commits do not wait, so a promotion of the replica may lose some.
    Asynchronous,
}

/// Returns a URL of `database` that selects the primary among the servers on the local `ports`.
pub fn multi_host_url(ports: &[u16], database: &str) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let hosts = hosts.join(",");
    format!("postgres://{USER}@{hosts}/{database}?targetServerType=primary")
}

impl Postgres {
    /// Starts a new server as a replica of this one, and waits until it is streaming.
    pub fn start_replica(&self, mode: ReplicationMode) -> Result<Self, PostgresError> {
        let replica = Self::without_data()?;
        replica.recreate_as_replica_of(self, mode)?;
        Ok(replica)
    }

    /// Discards this server's data and restarts it on the same port as a replica of `primary`.
    /// Waits until it is streaming. `mode` replaces the primary's `synchronous_standby_names`.
    pub fn recreate_as_replica_of(
        &self,
        primary: &Self,
        mode: ReplicationMode,
    ) -> Result<(), PostgresError> {
        self.kill()?;
        let data_dir = self.data_dir();
        if data_dir.exists() {
            fs::remove_dir_all(&data_dir).map_err(file_error(&data_dir))?;
        }
        // There is no replication slot, so the primary must keep WAL for a replica that is cut off.
        primary.set("wal_keep_size", "256MB")?;
        let mut backup = self.unprivileged_command(self.bin_dir.join("pg_basebackup"));
        backup.current_dir(self.dir.path()).stdin(Stdio::null());
        backup.args(["-h", "127.0.0.1", "-p", &primary.port.to_string(), "-U", USER]);
        backup.args(["--checkpoint=fast", "--wal-method=fetch", "--no-sync"]);
        backup.arg("--no-manifest").arg("-D").arg(&data_dir);
        check_output("pg_basebackup", backup.output())?;

        let proxy = Proxy::start(primary.port).map_err(|source| PostgresError::Run {
            program: "the replication proxy".into(),
            source,
        })?;
        let name = self.replica_name();
        let port = proxy.port();
        *self.upstream() = Some(proxy);
        // A promoted replica must not wait for the standbys of its former primary.
        let settings = format!(
            "primary_conninfo = 'host=127.0.0.1 port={port} user={USER} application_name={name}'\n\
             synchronous_standby_names = ''\nwal_retrieve_retry_interval = '100ms'\n"
        );
        let path = data_dir.join("postgresql.auto.conf");
        let file = fs::OpenOptions::new().append(true).open(&path);
        file.and_then(|mut file| file.write_all(settings.as_bytes())).map_err(file_error(&path))?;
        let mut touch = self.unprivileged_command("touch");
        check_output("touch", touch.arg(data_dir.join("standby.signal")).output())?;
        self.ensure_running()?;
        self.wait_for("SELECT pg_is_in_recovery()")?;

        let (standbys, state) = match mode {
            ReplicationMode::Synchronous => (name.as_str(), "sync"),
            ReplicationMode::Asynchronous => ("", "async"),
        };
        primary.set("synchronous_standby_names", standbys)?;
        primary.wait_for(&format!(
            "SELECT COUNT(*) > 0 FROM pg_stat_replication
             WHERE application_name = '{name}' AND state = 'streaming' AND sync_state = '{state}'"
        ))
    }

    /// Disconnects this replica from its primary. WAL that is still delayed is lost.
    pub fn cut_replication(&self) {
        self.upstream().iter().for_each(Proxy::cut);
    }

    /// Lets this replica reconnect after [`cut_replication`](Self::cut_replication).
    pub fn resume_replication(&self) {
        self.upstream().iter().for_each(Proxy::resume);
    }

    /// Makes the primary's WAL reach this replica `delay` late.
    pub fn delay_replication(&self, delay: Duration) {
        if let Some(proxy) = &*self.upstream() {
            proxy.set_delay(delay);
        }
    }

    /// Waits until this replica has replayed everything that `primary` has committed so far.
    pub fn catch_up_with(&self, primary: &Self) -> Result<(), PostgresError> {
        let position = primary.psql("postgres", "SELECT pg_current_wal_flush_lsn()")?;
        self.wait_for(&format!("SELECT pg_last_wal_replay_lsn() >= '{position}'"))
    }

    /// Makes this replica a primary without standbys, and waits until it accepts writes. WAL that
    /// it has not received is lost. The old primary keeps running unless the caller stops it.
    pub fn promote(&self) -> Result<(), PostgresError> {
        *self.upstream() = None;
        self.psql("postgres", "SELECT pg_promote(false)")?;
        self.wait_for("SELECT NOT pg_is_in_recovery()")
    }

    /// Changes a server setting that needs no restart, and waits until new sessions use it. Write
    /// `value` as `SHOW` prints it.
    pub fn set(&self, name: &str, value: &str) -> Result<(), PostgresError> {
        let value = value.replace('\'', "''");
        let is_set = format!("SELECT current_setting('{name}') = '{value}'");
        self.psql("postgres", &format!("ALTER SYSTEM SET {name} = '{value}'"))?;
        self.wait_for(&format!("{is_set} FROM pg_reload_conf()"))
    }

    /// Waits until `query` returns true.
    fn wait_for(&self, query: &str) -> Result<(), PostgresError> {
        let is_true = || match self.psql("postgres", query) {
            Ok(output) if output == "t" => Ok(()),
            Ok(output) => Err(output),
            Err(error) => Err(error.to_string()),
        };
        Ok(poll::within_blocking(TIMEOUT, query, is_true)?)
    }

    fn replica_name(&self) -> String {
        format!("replica_{}", self.port)
    }

    fn upstream(&self) -> MutexGuard<'_, Option<Proxy>> {
        self.upstream.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
