//! Fails over the database of a node that has a PostgreSQL server and a replica of its own.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_testkit::poll;
use quorate_testkit::postgres::{Postgres, ReplicationMode};

use super::{DatabaseLocation, LocalNetwork, LocalNode, run};

/// How long a node may take to report a rollback of its database.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);

impl LocalNetwork {
    /// Like [`LocalNode::fail_over_database`], for a node with several instances.
    pub fn fail_over_database(&mut self, organisation: &str) -> Result<()> {
        let first = self.node(organisation);
        first.fail_over_database()?;
        let database = first.database.clone();
        let replica = first.replica.clone();
        for node in &mut self.nodes {
            if node.organisation == organisation {
                node.database = database.clone();
                node.replica = replica.clone();
            }
        }
        Ok(())
    }
}

impl LocalNode {
    /// Returns the primary and the replica of the node's database.
    pub fn servers(&self) -> Result<(Arc<Postgres>, Arc<Postgres>)> {
        match (&self.database, &self.replica) {
            (DatabaseLocation::Postgres { server, .. }, Some(replica)) => {
                Ok((Arc::clone(server), Arc::clone(replica)))
            }
            _ => bail!("the database of {} has no replica", self.label),
        }
    }

    /// Replaces the replica with a new copy of the primary, and waits until it is streaming.
    pub fn rebuild_replica(&self, mode: ReplicationMode) -> Result<()> {
        let (primary, replica) = self.servers()?;
        Ok(replica.recreate_as_replica_of(&primary, mode)?)
    }

    /// Crashes the primary and promotes the replica. The former primary stays down until
    /// [`rebuild_replica`](Self::rebuild_replica) makes it the new replica.
    pub fn fail_over_database(&mut self) -> Result<()> {
        let (primary, replica) = self.servers()?;
        primary.kill()?;
        replica.promote()?;
        if let DatabaseLocation::Postgres { server, .. } = &mut self.database {
            *server = replica;
            self.replica = Some(primary);
        }
        Ok(())
    }

    /// Waits until the health check fails and names a recovery command. Returns its response.
    pub async fn wait_for_quarantine(&self) -> Result<String> {
        let description = format!("{} reports a rollback", self.label);
        let report = poll::within(DETECTION_TIMEOUT, &description, async || {
            let (status, body) = self.get("/healthz").await?;
            ensure!(status == 503 && body.contains(" recover`"), "{body}");
            Ok(body)
        });
        report.await.with_context(|| self.tail())
    }

    /// Runs `quorate notary` for this instance, which must succeed, and returns its output.
    pub fn run_notary(&self, arguments: &[&str]) -> Result<String> {
        let mut command = (self.process.program)("notary");
        run(command.arg("-b").arg(&self.directory).args(arguments))
    }
}
