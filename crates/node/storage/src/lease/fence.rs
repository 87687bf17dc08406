//! The fencing token, and the error for a token whose lease is lost.

use std::sync::Arc;

use quorate_flow::{Partition, PartitionSet};

use crate::error::Error;
use crate::position::Position;
use crate::sql::{Connection, Value, int, values};

/// A fencing token: the right to write to the database during one term of a lease. After the lease
/// is released or revoked, writes that use the token are rejected.
///
/// Each fence is used by one [`Writer`](crate::Writer).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    pub(crate) resource: Arc<str>,
    pub(crate) instance: Arc<str>,
    /// The random id of this acquisition. After a rollback, another may have the same generation.
    pub(crate) term: [u8; 16],
    /// The commit that acquired the lease, as the first position in each writer's commit log.
    pub(crate) logs: Arc<[Position]>,
    pub(super) shared: bool,
}

impl Fence {
    /// Returns the name of the leased resource.
    pub fn resource(&self) -> &str {
        &self.resource
    }

    /// Returns the token's lease generation, a number that increases with every acquisition.
    pub fn generation(&self) -> u64 {
        self.logs[0].generation
    }

    /// Returns the name of the instance that holds the lease, in the form `machine:base_directory`.
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// Returns whether other instances may hold leases on the resource at the same time.
    pub fn is_shared(&self) -> bool {
        self.shared
    }

    /// Returns the number of writers that commit in parallel during the term.
    pub fn writers(&self) -> usize {
        self.logs.len()
    }

    /// Returns the index of the writer that commits the changes of `partition`.
    pub fn writer_of(&self, partition: Partition) -> usize {
        usize::from(partition.index()) % self.writers()
    }

    /// Returns those of `partitions` that belong to the writer with this index.
    pub(crate) fn share(&self, writer: usize, partitions: PartitionSet) -> PartitionSet {
        partitions.iter().filter(|partition| self.writer_of(*partition) == writer).collect()
    }

    /// Returns the parameters `$1` to `$3` that select the token's lease row.
    pub(crate) fn key(&self) -> Result<Vec<Value>, Error> {
        Ok(values![self.resource(), int(self.generation())?, &self.term])
    }
}

/// Builds the [`Error::Fenced`] for a lost lease, naming the current holder if it can be
/// determined.
pub(crate) async fn fenced_error(connection: &mut Connection, fence: &Fence) -> Error {
    let sql = "SELECT generation, machine, base_directory, released, shared FROM leases
               WHERE resource = $1 ORDER BY released, generation DESC LIMIT 1";
    let row = connection.fetch_one("reading the lease", sql, values![fence.resource()]);
    let current_holder = match row.await {
        Ok(Some(row)) => match (row.int(0), row.text(1), row.text(2), row.int(3), row.int(4)) {
            (.., Ok(0), Ok(1)) => "the other active instances".into(),
            (Ok(generation), Ok(machine), Ok(dir), Ok(0), _) => {
                format!("generation {generation} of {machine}:{dir}")
            }
            _ => "no holder (it was released)".into(),
        },
        Ok(None) => "no holder (its row was deleted)".into(),
        Err(_) => "an unknown holder".into(),
    };
    Error::Fenced {
        resource: fence.resource().to_owned(),
        generation: fence.generation(),
        current_holder,
    }
}
