//! The operators who archive all unneeded history under load (decision 0072), and import it again when a
//! recovery lacks it.

use std::path::PathBuf;
use std::rc::Rc;

use quorate_ledger::Timestamp;
use quorate_node_archive::{Job, JobState, Task};
use quorate_runtime::tasks::error_chain;
use quorate_storage::Store;
use quorate_testkit::tier;
use tokio::time::sleep;

use crate::nodes::{Node, World};
use crate::trace::event;
use crate::{COUNT_VARIABLE, operator, oracle, random};

/// The counters that a hundred runs must increment.
pub(crate) const COUNTERS: [&str; 3] = ["archive job", "import job", "pruning"];

/// The limit of one node in the default tier, which saves CPU time. These jobs span the first period
/// of faults.
const MAX_ARCHIVE_JOBS: u32 = 3;

/// Returns whether the number of jobs is unlimited: in the full tier, and with a given number of seeds.
pub(crate) fn is_unlimited() -> bool {
    tier::is_full() || std::env::var_os(COUNT_VARIABLE).is_some()
}

/// Archives and imports on one node, for the rest of the run.
pub(crate) async fn watch(world: Rc<World>, node: Rc<Node>) {
    let mut remaining_jobs = if is_unlimited() { u32::MAX } else { MAX_ARCHIVE_JOBS };
    loop {
        sleep(random::millis(1_500..=4_000)).await;
        if operator::has_quarantine_flag(&node) {
            continue;
        }
        if let Some(JobState::Failed(error)) = last_job(&node).map(|job| job.state) {
            // A restore can precede the pruning into a file that the operator has just named.
            assert!(error.contains("has pruned nothing"), "{}: {error}", node.name);
        }
        if last_job(&node).is_some_and(|job| !job.is_finished()) {
            continue;
        }
        let is_needed = world.members().iter().any(|it| it.lacks_archived_history.get());
        // That wait lasts an hour in an otherwise idle network. Each import reads all earlier files, so
        // a thousand more jobs would take quadratic time.
        if !is_needed && oracle::awaits_only_orphaned_copies(&world) {
            continue;
        }
        let has_tombstones = !node.database.column::<i64>(ANY_TOMBSTONE).is_empty();
        if has_tombstones && (node.must_import.take() || is_needed || random::chance(100)) {
            event!("import job" => "of {}", node.name);
            let files = node.database.column::<String>("SELECT file FROM archives");
            submit(&node, Task::Import { files: files.into_iter().map(PathBuf::from).collect() })
                .await;
        } else if !is_needed && remaining_jobs > 0 {
            remaining_jobs -= 1;
            event!("archive job" => "of {}", node.name);
            let directory = node.instances[0].directory.clone();
            submit(&node, Task::Archive { directory, cutoff: Timestamp::MAX }).await;
        }
    }
}

const ANY_TOMBSTONE: &str = "SELECT archive FROM archived_transactions LIMIT 1";

fn last_job(node: &Node) -> Option<Job> {
    let sql = "SELECT value FROM settings WHERE name = 'archiveJob'";
    node.database.column::<String>(sql).pop().map(|text| serde_json::from_str(&text).unwrap())
}

async fn submit(node: &Node, task: Task) {
    let command = async |_, options: quorate_node::NodeOptions| {
        let store =
            Store::connect(options.configuration.database.store_options(), Vec::new()).await?;
        let submitted = Job::submit(&store, task).await;
        store.close().await;
        submitted
    };
    if let Some(Err(error)) = node.run_command(command).await {
        tracing::info!("cannot submit an archive job: {}", error_chain(&error));
    }
}
