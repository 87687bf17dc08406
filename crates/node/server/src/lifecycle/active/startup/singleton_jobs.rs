//! Starts the jobs that only one instance of a node runs.
//!
//! [`Ownership`](crate::lifecycle::active::ownership::Ownership) decides when they start and stop.

use std::sync::Arc;

use quorate_node_archive::{ArchiveError, Archiver, Job, Task};
use quorate_node_flow_runner::copy_repair::CopyRepair;
use quorate_node_flow_runner::deliveries::DeliveryService;
use quorate_node_flow_runner::deposits::repair;
use quorate_node_flow_runner::driver::DriverHandle;
use quorate_node_flow_runner::forged_states::ForgedStates;
use quorate_node_flow_runner::in_flight::InFlightResolver;
use quorate_node_flow_runner::metrics::{
    NotaryCheckMetrics, deposit_quota_gauge, failing_deliveries_gauge, overdue_transactions_gauge,
    scheduling_delay_gauge,
};
use quorate_node_flow_runner::node_flows::NodeFlows;
use quorate_node_flow_runner::scheduler::{self, Scheduler};
use quorate_node_flow_runner::system::SystemFlows;
use quorate_node_maintenance::metrics::MaintenanceMetrics;
use quorate_node_maintenance::{
    MaintenanceScheduler, MaintenanceTask, ScheduledArchive, TableCleaner,
};
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::Store;

use super::{Startup, signing_keys};
use crate::api::operations::ActiveOperations;
use crate::lifecycle::active::renewal::Renewal;

/// Submits the archive job of a maintenance window. The window does not wait for it.
async fn request_archiving(store: Store, archive: Option<ScheduledArchive>) {
    let Some(ScheduledArchive { directory, keep }) = archive else { return };
    let submit = async {
        let cutoff = keep.before(store.now().await?);
        Job::submit_scheduled(&store, Task::Archive { directory, cutoff }).await
    };
    let submitted: Result<bool, ArchiveError> = submit.await;
    match submitted {
        Ok(true) => {}
        Ok(false) => {
            tracing::info!(
                "skipping the archiving, because a job is unfinished or history was imported within \
                 seven days; `quorate node archive` shows the last job"
            );
        }
        Err(error) => tracing::warn!(error = error_chain(&error), "cannot schedule the archiving"),
    }
}

impl Startup<'_> {
    /// Starts the jobs that only one instance of a node runs, in a task group of their own.
    pub(crate) fn start_singleton_jobs(&self, operations: &ActiveOperations) -> Tasks {
        let jobs = self.core.child("singletons");
        self.start_maintenance(&jobs);
        self.start_archiver(&jobs);
        self.start_renewal(&jobs);
        self.start_system_flows(&operations.node_flows, &jobs);
        self.start_resolver(operations, &jobs);
        self.start_deliveries(operations, &jobs);
        self.start_copy_repair(&jobs);
        self.start_forged_states(&jobs);
        self.start_deposit_maintenance(&jobs);
        self.start_scheduler(&operations.flows, &jobs);
        jobs
    }

    fn start_maintenance(&self, jobs: &Tasks) {
        let prepared = self.prepared;
        let tables = TableCleaner {
            store: prepared.store.clone(),
            writer: self.writer.clone(),
            shutdown: jobs.shutdown().clone(),
        };
        let expiry = tables.clone().expire_flows(
            prepared.configuration.finished_flow_retention,
            prepared.clock.clone(),
            MaintenanceMetrics::new(&prepared.metrics),
        );
        jobs.spawn("flow expiry", expiry);
        let history = prepared.configuration.flow_history;
        jobs.spawn(
            "history expiry",
            tables.clone().expire_history(history, prepared.clock.clone()),
        );
        let vacuum = tables.clone().vacuum_tables(prepared.clock.clone());
        jobs.spawn("vacuum", vacuum);
        let sweep = tables.clone().sweep_staging(prepared.clock.clone());
        jobs.spawn("staging sweep", sweep);
        let Some(mode) = prepared.configuration.maintenance.clone() else {
            return;
        };
        let maintenance = MaintenanceScheduler {
            mode: mode.clone(),
            clock: prepared.clock.clone(),
            shutdown: jobs.shutdown().clone(),
            metrics: MaintenanceMetrics::new(&prepared.metrics),
        };
        let network = prepared.network.clone();
        let store = prepared.store.clone();
        let shutdown = jobs.shutdown().clone();
        let tasks = move || {
            let horizon = network.borrow().parameters().event_horizon();
            let tasks = MaintenanceTask::from_config(&mode, horizon);
            let request = request_archiving(store.clone(), mode.archive.clone());
            let shutdown = shutdown.clone();
            async move {
                shutdown.run(request).await;
                tasks
            }
        };
        jobs.spawn("maintenance", maintenance.run(tables, tasks));
    }

    fn start_archiver(&self, jobs: &Tasks) {
        let prepared = self.prepared;
        let archiver = Archiver {
            node: prepared.configuration.my_legal_name.to_string(),
            store: prepared.store.clone(),
            writer: self.writer.clone(),
            forgeries: prepared.forgeries(),
            clock: prepared.clock.clone(),
            entropy: prepared.entropy.clone(),
            shutdown: jobs.shutdown().clone(),
        };
        jobs.spawn("archiver", archiver.run());
    }

    fn start_renewal(&self, jobs: &Tasks) {
        let prepared = self.prepared;
        if prepared.configuration.network_services.is_none() {
            return;
        }
        let renewal = Renewal {
            configuration: Arc::new(prepared.configuration.clone()),
            keys: prepared.certificates.subscribe(),
            store: prepared.store.clone(),
            clock: prepared.clock.clone(),
            warning: prepared.warnings.scoped("certificate-renewal"),
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn("certificate renewal", async move {
            shutdown.run(renewal.run()).await;
        });
    }

    fn start_system_flows(&self, flows: &Arc<NodeFlows>, jobs: &Tasks) {
        let prepared = self.prepared;
        let system_flows = SystemFlows {
            flows: flows.clone(),
            clock: prepared.clock.clone(),
            shutdown: jobs.shutdown().clone(),
        };
        if let Some(check) = prepared.configuration.notary_health_check {
            let metrics = NotaryCheckMetrics::new(&prepared.metrics);
            let network = prepared.network.clone();
            let checks = system_flows.check_notaries(check, network, metrics);
            jobs.spawn("notary health checks", checks);
        }
    }

    fn start_scheduler(&self, flows: &DriverHandle, jobs: &Tasks) {
        let prepared = self.prepared;
        let delay = scheduling_delay_gauge(&prepared.metrics);
        let mut applications = prepared.live_applications();
        let own_keys = signing_keys(&prepared.keys).map(|key| key.public().clone());
        let scheduler = Scheduler {
            store: prepared.store.clone(),
            writer: self.writer.clone(),
            flows: flows.clone(),
            own_keys: own_keys.collect(),
            clock: prepared.clock.clone(),
            delay,
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("scheduler", async move {
            let schedule = async {
                let _ =
                    applications.wait_for(|it| scheduler::is_needed(&it.schemas)).await.map(drop);
                scheduler.run().await
            };
            shutdown.run(schedule).await;
        });
    }

    fn start_deposit_maintenance(&self, jobs: &Tasks) {
        let shutdown = jobs.shutdown().clone();
        let quota_percent = deposit_quota_gauge(&self.prepared.metrics);
        if let Some(server) = self.deposit_server() {
            jobs.spawn_essential("deposit expiry", async move {
                shutdown.run(server.expire()).await;
            });
        } else if let Some(context) = self.deposit_context() {
            jobs.spawn_essential("deposit repair", async move {
                shutdown.run(repair::run(context, quota_percent)).await;
            });
        }
    }

    fn start_deliveries(&self, operations: &ActiveOperations, jobs: &Tasks) {
        let service = DeliveryService {
            own_name: self.prepared.instance_info.legal_name.clone(),
            store: self.prepared.store.clone(),
            writer: self.writer.clone(),
            flows: Arc::clone(&operations.node_flows),
            peers: self.peers.clone(),
            network: self.prepared.network.clone(),
            clock: self.prepared.clock.clone(),
            failing_parties: failing_deliveries_gauge(&self.prepared.metrics),
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("deliveries", async move {
            shutdown.run(service.run()).await;
        });
    }

    fn start_copy_repair(&self, jobs: &Tasks) {
        if self.prepared.configuration.notary.is_none() {
            return;
        }
        let repair = CopyRepair {
            forgeries: self.prepared.forgeries(),
            store: self.prepared.store.clone(),
            writer: self.writer.clone(),
            peers: self.peers.clone(),
            network: self.prepared.network.clone(),
            clock: self.prepared.clock.clone(),
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("copy repair", async move {
            shutdown.run(repair.run()).await;
        });
    }

    fn start_forged_states(&self, jobs: &Tasks) {
        let job = ForgedStates {
            store: self.prepared.store.clone(),
            writer: self.writer.clone(),
            forgeries: self.prepared.forgeries(),
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("forged states", async move {
            shutdown.run(job.run()).await;
        });
    }

    fn start_resolver(&self, operations: &ActiveOperations, jobs: &Tasks) {
        let resolver = InFlightResolver {
            store: self.prepared.store.clone(),
            writer: self.writer.clone(),
            flows: Arc::clone(&operations.node_flows),
            host: Arc::clone(&operations.host),
            peers: self.peers.clone(),
            network: self.prepared.network.clone(),
            clock: self.prepared.clock.clone(),
            overdue: overdue_transactions_gauge(&self.prepared.metrics),
            shutdown: jobs.shutdown().clone(),
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("in-flight transactions", async move {
            shutdown.run(resolver.run()).await;
        });
    }
}
