//! Follows the expiry times of this orderer's certificates, which change when its TLS files do.

use std::sync::Arc;

use quorate_identity::UnixTime;
use quorate_runtime::{Clock, Tasks};
use tokio::sync::Notify;

use super::tls::TlsConfigs;
use crate::cluster::track_expiry;

/// The role and the expiry time of each of some certificates.
type Certificates = Vec<(&'static str, UnixTime)>;

const TLS_GROUP: &str = "TLS expiry";

pub(super) struct Expiries {
    /// The certificates that only a restart replaces.
    enrollment: Certificates,
    tls: Certificates,
    /// The tasks that warn of the expiry of `tls`.
    tls_tasks: Tasks,
    clock: Clock,
    tasks: Tasks,
}

impl Expiries {
    /// Logs the expiry times, and warns a week before each.
    pub(super) fn track(
        enrollment: Certificates,
        tls: &TlsConfigs,
        clock: &Clock,
        tasks: &Tasks,
    ) -> Self {
        for (role, expiry) in &enrollment {
            track_expiry(role, *expiry, clock, tasks);
        }
        let tls_tasks = tasks.child(TLS_GROUP);
        let tasks = tasks.clone();
        let clock = clock.clone();
        let mut expiries = Self { enrollment, tls: Vec::new(), tls_tasks, clock, tasks };
        expiries.add(tls.certificate_expiries());
        expiries
    }

    /// Also tracks the CAs of the TLS certificates, which may be known only from a channel.
    pub(super) fn add_tls_ca(&mut self, tls: &TlsConfigs) {
        let expiry = tls.earliest_ca_expiry(UnixTime(self.clock.now_seconds()));
        self.add(expiry.map(|expiry| ("TLS CA", expiry)));
    }

    pub(super) fn all(&self) -> Certificates {
        [&self.enrollment[..], &self.tls].concat()
    }

    /// Reloads the TLS files whenever they change. Calls `publish` now, and after each renewal.
    pub(super) fn follow_renewals(
        mut self,
        tls: TlsConfigs,
        publish: impl Fn(Certificates) + Send + 'static,
    ) {
        publish(self.all());
        let renewed = Arc::new(Notify::new());
        let tasks = self.tasks.clone();
        tls.follow_files(&renewed, &self.clock, &tasks);
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("certificate renewals", async move {
            while shutdown.run(renewed.notified()).await.is_some() {
                self.tls_tasks.shutdown().request("a certificate was renewed");
                self.tls_tasks = self.tasks.child(TLS_GROUP);
                self.tls.clear();
                self.add(tls.certificate_expiries());
                self.add_tls_ca(&tls);
                publish(self.all());
            }
        });
    }

    fn add(&mut self, certificates: impl IntoIterator<Item = (&'static str, UnixTime)>) {
        for (role, expiry) in certificates {
            track_expiry(role, expiry, &self.clock, &self.tls_tasks);
            self.tls.push((role, expiry));
        }
    }
}
