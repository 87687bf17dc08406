//! Runs a PostgreSQL cluster that Patroni manages, with etcd as its configuration store.

use std::fs;
use std::process::Stdio;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use super::{Postgres, PostgresError, ServerProcess, USER, file_error};
use crate::poll;
use crate::ports::free_port;
use crate::test_dir::create_log;

/// The time allowed for Patroni to create the cluster or to replace a dead leader. The leader's
/// key expires after 20 s, which is the shortest time that Patroni accepts.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs a program until standard input delivers a line or ends. Then kills it, and the PostgreSQL
/// server that it has started, if any.
const SUPERVISOR: &str = r#""$0" "$@" </dev/null & child=$!; read -r line
kill -KILL $child $(head -n 1 data/postmaster.pid 2>/dev/null); wait $child"#;

/// Two PostgreSQL servers in Patroni's synchronous mode. All processes stop when it is dropped.
#[derive(Debug)]
pub struct PatroniCluster {
    /// The servers. [`Postgres::kill`] sends SIGKILL to a server and to its Patroni process.
    pub members: [Arc<Postgres>; 2],
    /// Owns only the directory, the log and the process of etcd.
    _etcd: Postgres,
}

impl PatroniCluster {
    /// Starts etcd and both members, and waits until the first leads and the second is its
    /// synchronous standby. `scripts/prepare full` installs the programs.
    pub fn start() -> Result<Self, PostgresError> {
        let etcd = Postgres::without_data()?;
        let [client, peer] =
            [etcd.port, free_port()].map(|port| format!("http://127.0.0.1:{port}"));
        etcd.supervise(&[
            "etcd",
            &format!("--listen-client-urls={client}"),
            &format!("--advertise-client-urls={client}"),
            &format!("--listen-peer-urls={peer}"),
            &format!("--initial-advertise-peer-urls={peer}"),
            &format!("--initial-cluster=default={peer}"),
        ])?;
        let leader = start_member(etcd.port)?;
        wait_for(&leader, "SELECT NOT pg_is_in_recovery()")?;
        let standby = start_member(etcd.port)?;
        wait_for(&leader, "SELECT sync_state = 'sync' FROM pg_stat_replication")?;
        // Patroni promotes only a standby that it has recorded in etcd as synchronous.
        let is_recorded = || leader.log().contains("Synchronous standby status assigned");
        poll::within_blocking(TIMEOUT, "Patroni records its standby", is_recorded)?;
        Ok(Self { members: [leader, standby].map(Arc::new), _etcd: etcd })
    }

    /// Kills the first member, and waits until Patroni has promoted the second.
    pub fn fail_over(&self) -> Result<(), PostgresError> {
        self.members[0].kill()?;
        wait_for(&self.members[1], "SELECT NOT pg_is_in_recovery()")
    }
}

fn wait_for(server: &Postgres, query: &str) -> Result<(), PostgresError> {
    let is_true = || server.psql("postgres", query).is_ok_and(|row| row == "t");
    Ok(poll::within_blocking(TIMEOUT, query, is_true)?)
}

fn start_member(etcd_port: u16) -> Result<Postgres, PostgresError> {
    let server = Postgres::without_data()?;
    let port = server.port;
    let api_port = free_port();
    let dir = server.dir.path().display();
    let bin_dir = server.bin_dir.display();
    let configuration = format!(
        r#"scope: quorate
name: member{port}
restapi: {{listen: "127.0.0.1:{api_port}", connect_address: "127.0.0.1:{api_port}"}}
etcd3: {{host: "127.0.0.1:{etcd_port}"}}
bootstrap:
  dcs: {{ttl: 20, loop_wait: 2, retry_timeout: 8, synchronous_mode: true}}
  initdb: [{{encoding: UTF8}}, {{locale: C}}, no-sync]
postgresql:
  listen: 127.0.0.1:{port}
  connect_address: 127.0.0.1:{port}
  data_dir: {dir}/data
  pgpass: {dir}/pgpass
  bin_dir: {bin_dir}
  parameters: {{unix_socket_directories: ""}}
  pg_hba: ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"]
  authentication:
    superuser: {{username: {USER}}}
    replication: {{username: replicator, password: unused}}
"#
    );
    let path = server.dir.path().join("patroni.yml");
    fs::write(&path, configuration).map_err(file_error(&path))?;
    server.supervise(&["patroni", "patroni.yml"])?;
    Ok(server)
}

impl Postgres {
    /// Runs `command` in place of the server, with the server's account, directory and log.
    fn supervise(&self, command: &[&str]) -> Result<(), PostgresError> {
        let path = self.log_path();
        let log = create_log(&path).map_err(file_error(&path))?;
        let mut shell = self.unprivileged_command("sh");
        shell.args(["-c", SUPERVISOR]).args(command);
        shell.current_dir(self.dir.path()).stdin(Stdio::piped());
        shell.stderr(log.try_clone().map_err(file_error(&path))?);
        let mut supervisor = shell.stdout(log).spawn().map_err(|source| {
            let program = command[0].to_owned();
            PostgresError::Run { program, source }
        })?;
        let stdin = supervisor.stdin.take();
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        *running = Some(ServerProcess { supervisor, stdin });
        Ok(())
    }
}
