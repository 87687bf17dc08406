//! The operator, who follows the runbook when a node reports a quarantine or a gap in messages.

use std::rc::Rc;
use std::time::Duration;

use quorate_node_admin::notary::{self, Acceptance};
use quorate_node_admin::recovery::{RecoveryOptions, RecoveryReport, recover_node};
use quorate_runtime::tasks::error_chain;
use tokio::time::sleep;

use crate::nodes::{Node, Role};
use crate::trace::event;
use crate::{random, template};

const MEMBER_TIMEOUT: Duration = Duration::from_secs(20);

/// How often the operator reads the count of gaps. A peer resends its messages more often.
const GAP_ALERT_INTERVAL: Duration = Duration::from_secs(60);

/// Recovers the node whenever it is quarantined. A worker of a notary cluster recovers by itself.
pub(crate) async fn watch(node: Rc<Node>) {
    loop {
        sleep(random::millis(100..=1_000)).await;
        if node.role != Role::Worker && node.is_quarantined() && !node.is_recovering.replace(true) {
            event!("quarantine" => "of {}", node.name);
            recover(&node).await;
            node.is_recovering.set(false);
            // The instances report the quarantine until their next poll.
            while node.is_quarantined() && !has_quarantine_flag(&node) {
                sleep(random::millis(100..=200)).await;
            }
        }
    }
}

/// Recovers a worker that has lost its marks, if a gap in a peer's messages lasts. If the lost commits
/// had only received messages, no witness proves the loss, and the worker does not recover by itself.
pub(crate) async fn watch_gaps(node: Rc<Node>) {
    let mut before = 0.0;
    loop {
        sleep(GAP_ALERT_INTERVAL).await;
        let running = node.instances.iter().filter_map(|instance| instance.running());
        let families = Vec::from_iter(running.flat_map(|it| it.metrics.gather()));
        let gaps = families.iter().filter(|it| it.name() == "quorate_p2p_sequence_gaps_total");
        let now: f64 =
            gaps.flat_map(|it| it.get_metric()).map(|it| it.get_counter().get_value()).sum();
        let persists = before > 0.0 && now > before;
        before = now;
        if persists && node.has_lost_marks.get() && !node.is_recovering.replace(true) {
            event!("lasting gap" => "in the messages to {}", node.name);
            node.stop().await;
            run_node_recover(&node).await;
            node.is_stopped.set(false);
            node.is_recovering.set(false);
        }
    }
}

pub(crate) fn has_quarantine_flag(node: &Node) -> bool {
    node.database.column::<bool>("SELECT quarantine IS NOT NULL FROM database_state")[0]
}

/// Repeats the recovery command until nothing is missing.
pub(crate) async fn recover(node: &Node) {
    // A failover without synchronous replication quarantines a notary even if nothing is lost.
    node.has_lost_flows.set(true);
    match node.role {
        Role::Member => run_node_recover(node).await,
        Role::Notary => recover_notary(node).await,
        Role::Worker => {}
    }
    node.is_stopped.set(false);
    event!("recovery" => "of {} is complete", node.name);
}

/// Runs `quorate node recover`, which is for every node that is not a notary with its own spent states.
async fn run_node_recover(node: &Node) {
    let mut options = RecoveryOptions { member_timeout: MEMBER_TIMEOUT, ..Default::default() };
    let with_parcels = node.history.read().workers_with_parcels_of(node.name);
    loop {
        let command = async |_, offline| {
            let report = recover_node(offline, &options, &|_, _, _| {}).await;
            report.map(|report| without_hostile_offers(node, report))
        };
        match node.run_command(command).await {
            Some(Ok(report)) if !report.can_fetch_more() => {
                node.must_import.set(!report.needed_archives.is_empty());
                // A member cannot tell a worker that it never reached from one that was emptied.
                let unrepaired = &report.deposits.unrepaired;
                let is_harmless = !unrepaired.is_empty() && unrepaired.is_disjoint(&with_parcels);
                if !is_harmless || acknowledge_recovery(node).await {
                    return node.lacks_archived_history.set(false);
                }
                node.stop().await;
            }
            Some(Ok(report)) => {
                if report.members.iter().any(|member| member.archived > 0) {
                    node.lacks_archived_history.set(true);
                }
                event!("partial recovery" => "of {}", node.name);
                tracing::info!("{report:?}");
                options.fetch_only = true;
                // The node serves with what it has, until the operator tries again.
                node.is_stopped.set(false);
                sleep(random::millis(200..=3_000)).await;
                node.stop().await;
            }
            Some(Err(error)) => {
                tracing::warn!("the recovery failed: {}", error_chain(&error));
                options.fetch_only &= !matches!(error, quorate_node::RecoveryError::NotReset);
                node.stop().await;
            }
            None => {}
        }
        sleep(random::millis(100..=1_000)).await;
    }
}

/// Tells the node that no deposits are lost, so that it accepts unknown client IDs again. Returns
/// whether the command succeeded.
async fn acknowledge_recovery(node: &Node) -> bool {
    event!("acknowledgement" => "of the recovery of {}", node.name);
    let command = async |_, options| quorate_node::acknowledge::recovery(options).await;
    matches!(node.run_command(command).await, Some(Ok(_)))
}

/// A hostile member can list a transaction that it never supplies in full, so another attempt would
/// not help. The oracle still checks that the node has what it is owed.
fn without_hostile_offers(node: &Node, mut report: RecoveryReport) -> RecoveryReport {
    let hostile = node.hostile_member.map(template::legal_name);
    for member in report.members.iter_mut().filter(|it| Some(&it.name) == hostile.as_ref()) {
        member.unrecovered = Default::default();
    }
    report
}

async fn recover_notary(node: &Node) {
    let pending = Default::default();
    loop {
        let recover =
            async |_, node| notary::recover(node, false, MEMBER_TIMEOUT, &|_| {}, &pending).await;
        let resume = async |_, node| {
            notary::resume(node, Acceptance::default(), MEMBER_TIMEOUT, &|_| {}).await
        };
        let mut result = node.run_command(recover).await;
        if let Some(Ok(_)) = result {
            result = node.run_command(resume).await;
        }
        match result {
            Some(Ok(_)) => return,
            Some(Err(notary::NotaryCommandError::NotAccepted(report, _))) => {
                tracing::warn!("the notary cannot resume: {report}");
            }
            Some(Err(error)) => tracing::warn!("the recovery failed: {}", error_chain(&error)),
            None => {}
        }
        node.stop().await;
        sleep(random::millis(100..=1_000)).await;
    }
}
