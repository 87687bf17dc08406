//! Monitoring: the operations [`endpoint`], the StatsD exporter and the maintenance gauges.
//! The metrics themselves are declared in [`crate::metrics`].

pub(crate) mod endpoint;
pub(crate) mod maintenance;
pub(crate) mod statsd;
