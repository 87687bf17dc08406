//! RPC clients that observe a node across failovers. [`InstanceMonitor`] records which instance
//! responded when, and [`VaultMonitor`] records which transactions the node stored.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use quorate_ledger::{Timestamp, TxId};
use quorate_rpc::{Client, TrackFrom};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::FLOW_TIMEOUT;

/// Interval between two polls of the node. It determines the precision of the recorded times.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The period during which one node instance was active and responded, between two takeovers.
#[derive(Debug, Clone)]
pub(super) struct LeaseTerm {
    pub(super) generation: u64,
    /// The instance name reported by the node, consisting of `machineName` and the base directory.
    pub(super) instance: String,
    /// When the node instance first responded after it became active.
    pub(super) first_response: Instant,
    pub(super) last_response: Instant,
}

/// Polls a node continuously to record which of its instances is active.
pub(super) struct InstanceMonitor {
    terms: watch::Receiver<Vec<LeaseTerm>>,
    // The task is aborted when the set is dropped.
    _task: JoinSet<()>,
}

impl InstanceMonitor {
    pub(super) fn start(client: Client) -> Self {
        let (sender, terms) = watch::channel(Vec::<LeaseTerm>::new());
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                // Failed calls are expected during a failover. They appear as the gap between two
                // terms.
                if let Ok(response) = client.diagnostics().await {
                    let now = Instant::now();
                    let generation = response.lease.map_or(0, |lease| lease.generation);
                    sender.send_modify(|terms| match terms.last_mut() {
                        Some(term)
                            if term.generation == generation
                                && term.instance == response.instance =>
                        {
                            term.last_response = now;
                        }
                        _ => terms.push(LeaseTerm {
                            generation,
                            instance: response.instance,
                            first_response: now,
                            last_response: now,
                        }),
                    });
                }
                sleep(POLL_INTERVAL).await;
            }
        });
        Self { terms, _task: task }
    }

    /// Returns the observed periods in which one node instance was active, oldest first.
    pub(super) fn terms(&self) -> Vec<LeaseTerm> {
        self.terms.borrow().clone()
    }

    /// Waits until more than `known_terms` periods with one active node instance have been
    /// observed, and returns the latest.
    pub(super) async fn wait_for_new_term(&mut self, known_terms: usize) -> Result<LeaseTerm> {
        let new_term = self.terms.wait_for(|terms| terms.len() > known_terms);
        let terms = timeout(FLOW_TIMEOUT, new_term).await.with_context(|| {
            format!("no instance took over within {} s", FLOW_TIMEOUT.as_secs())
        })??;
        terms.last().cloned().context("no lease term was observed")
    }
}

/// Tracks a node's vault updates from the start of the demo, across reconnections.
pub(super) struct VaultMonitor {
    recorded: watch::Receiver<Vec<RecordedTransaction>>,
    _task: JoinSet<()>,
}

/// A transaction id and the time at which the node recorded it, on the node's clock.
type RecordedTransaction = (TxId, Timestamp);

impl VaultMonitor {
    pub(super) async fn follow(client: &Client) -> Result<Self> {
        let mut tracker = client.vault_track(TrackFrom::Now).await?;
        let (sender, recorded) = watch::channel(Vec::new());
        let mut task = JoinSet::new();
        task.spawn(async move {
            while let Ok(update) = tracker.next().await {
                sender.send_modify(|recorded| recorded.push((update.tx, update.recorded_at)));
            }
        });
        Ok(Self { recorded, _task: task })
    }

    /// Returns the ids of the transactions in the vault updates, in the order received.
    pub(super) fn transactions(&self) -> Vec<TxId> {
        self.recorded.borrow().iter().map(|(tx, _)| *tx).collect()
    }

    /// Waits until the node has recorded `tx`, and returns the time at which it did so.
    pub(super) async fn wait_for_transaction(&mut self, tx: TxId) -> Result<Timestamp> {
        let recorded_at =
            |recorded: &[RecordedTransaction]| Some(recorded.iter().find(|(id, _)| *id == tx)?.1);
        let appeared = self.recorded.wait_for(|recorded| recorded_at(recorded).is_some());
        let recorded = timeout(FLOW_TIMEOUT, appeared)
            .await
            .with_context(|| format!("transaction {tx} was not recorded"))??;
        recorded_at(&recorded).context("the transaction disappeared from the recorded updates")
    }
}
