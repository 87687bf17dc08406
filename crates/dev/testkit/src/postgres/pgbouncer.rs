//! Runs the connection pooler PgBouncer in front of a private PostgreSQL server.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, Stdio};

use super::{Postgres, PostgresError, TIMEOUT, USER, file_error};
use crate::poll;
use crate::ports::free_port;

/// Where Debian's package installs PgBouncer. `scripts/prepare full` installs it.
const PROGRAM: &str = "/usr/sbin/pgbouncer";

/// A PgBouncer process, which is stopped when dropped.
#[derive(Debug)]
pub struct PgBouncer {
    port: u16,
    /// A shell that stops PgBouncer when its standard input is closed.
    supervisor: Child,
}

impl Postgres {
    /// Starts PgBouncer for all databases of this server. Apart from its address, its users and
    /// `pool_mode`, it has the default settings.
    pub fn start_pgbouncer(&self, pool_mode: &str) -> Result<PgBouncer, PostgresError> {
        let run_error = |source| PostgresError::Run { program: PROGRAM.into(), source };
        fs::metadata(PROGRAM).map_err(run_error)?;
        let port = free_port();
        let users = self.dir.path().join("pgbouncer-users.txt");
        fs::write(&users, format!("\"{USER}\" \"\"\n")).map_err(file_error(&users))?;
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = trust\nauth_file = {}\n\
             pool_mode = {pool_mode}\n",
            self.port,
            users.display()
        );
        let path = self.dir.path().join(format!("pgbouncer-{port}.ini"));
        fs::write(&path, settings).map_err(file_error(&path))?;
        let script = r#""$0" "$1" </dev/null & pooler=$!; read -r line; kill -KILL $pooler"#;
        let mut supervisor = self.unprivileged_command("sh");
        supervisor.args(["-c", script, PROGRAM]).arg(path);
        supervisor.current_dir(self.dir.path()).stdin(Stdio::piped());
        let supervisor = supervisor.spawn().map_err(run_error)?;
        let pooler = PgBouncer { port, supervisor };
        let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, port));
        poll::within_blocking(TIMEOUT, "PgBouncer listens", connect)?;
        Ok(pooler)
    }
}

impl PgBouncer {
    /// Returns PgBouncer's TCP port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        // Waiting closes the standard input first.
        let _ = self.supervisor.wait();
    }
}
