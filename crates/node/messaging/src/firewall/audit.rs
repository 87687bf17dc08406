//! The firewall's audit log, which records the identity, address, direction, duration and traffic
//! volume of every peer connection.
//!
//! The log is a separate file, rotated daily, with one JSON object per line. It never contains
//! message content. Unauthenticated clients could flood the log, so rejections above a rate limit
//! are only counted. A node connects to itself every few seconds to check its addresses, so those
//! connections are left out.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_runtime::metrics::families::IntCounterVec;
use quorate_runtime::metrics::{IntCounter, IntGauge};
use quorate_runtime::tasks::lock;
use quorate_runtime::telemetry::RollingFile;
use quorate_runtime::{Clock, Metrics};
use serde_json::{Map, Value, json};

use crate::status::Direction;
use crate::tunnel::relay::RelaySummary;

/// Maximum number of rejected connections that are logged individually per minute.
const MAX_LOGGED_REJECTIONS_PER_MINUTE: u64 = 50;

/// Returns the name of a connection's direction in the audit log and in metric labels.
fn label(direction: Direction) -> &'static str {
    match direction {
        Direction::Inbound => "inbound",
        Direction::Outbound => "outbound",
    }
}

/// Records peer connections in the audit file, the process log and the metrics.
pub(super) struct AuditLog {
    clock: Clock,
    file: Option<RollingFile>,
    silenced: Vec<IpAddr>,
    rejections: Mutex<RejectionRateLimit>,
    connected: AtomicU64,
    received: AtomicU64,
    sent: AtomicU64,
    metrics: AuditMetrics,
}

#[derive(Default)]
struct RejectionRateLimit {
    minute: i64,
    logged: u64,
    suppressed: u64,
}

struct AuditMetrics {
    connections: IntCounterVec,
    rejected: IntCounter,
    bytes: IntCounterVec,
    open: IntGauge,
}

/// The audit state of one open peer connection.
pub(super) struct AuditedConnection<'a> {
    audit: &'a AuditLog,
    direction: Direction,
    fields: Map<String, Value>,
    started: Duration,
}

impl AuditLog {
    pub(super) fn new(
        clock: Clock,
        file: Option<RollingFile>,
        silenced: Vec<IpAddr>,
        metrics: &Metrics,
    ) -> Self {
        Self {
            clock,
            file,
            silenced,
            rejections: Mutex::default(),
            connected: AtomicU64::new(0),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            metrics: AuditMetrics {
                connections: metrics.counter_family(
                    "quorate_firewall_connections_total",
                    "Connections of authenticated peers that were forwarded.",
                    &["direction"],
                ),
                rejected: metrics.counter(
                    "quorate_firewall_refused_total",
                    "Connections that were rejected or failed.",
                ),
                bytes: metrics.counter_family(
                    "quorate_firewall_bytes_total",
                    "Bytes forwarded from and to peers, counted when the connection closes.",
                    &["direction"],
                ),
                open: metrics.gauge(
                    "quorate_firewall_connections_open",
                    "Open connections of authenticated peers.",
                ),
            },
        }
    }

    /// Returns whether failed connections from this address are excluded from the firewall's audit
    /// log. Operators use this to hide load balancer probes.
    pub(super) fn is_silenced(&self, from: SocketAddr) -> bool {
        self.silenced.contains(&from.ip().to_canonical())
    }

    /// Records in the firewall's audit log that a peer connection was rejected or failed.
    pub(super) fn rejected(
        &self,
        direction: Direction,
        address: &str,
        peer: Option<&X500Name>,
        reason: &str,
    ) {
        self.metrics.rejected.inc();
        let minute = self.clock.now_seconds() / 60;
        let suppressed = {
            let mut rejections = lock(&self.rejections);
            if rejections.minute != minute {
                rejections.minute = minute;
                rejections.logged = 0;
            }
            if rejections.logged >= MAX_LOGGED_REJECTIONS_PER_MINUTE {
                rejections.suppressed += 1;
                return;
            }
            rejections.logged += 1;
            std::mem::take(&mut rejections.suppressed)
        };
        // Unauthenticated clients connect constantly, so their failures are logged at debug level.
        let label = label(direction);
        match peer {
            Some(peer) => {
                tracing::info!(direction = label, address, %peer, "connection rejected: {reason}");
            }
            None => tracing::debug!(direction = label, address, "connection rejected: {reason}"),
        }
        let mut fields = self.fields("refused", direction, address);
        if let Some(peer) = peer {
            fields.insert("peer".into(), peer.to_string().into());
        }
        fields.insert("reason".into(), reason.into());
        if suppressed > 0 {
            fields.insert("suppressed_before".into(), suppressed.into());
        }
        self.write_record(fields);
    }

    /// Records in the firewall's audit log that a peer has connected and its traffic is being
    /// forwarded. Returns `None` for a node's connection to itself.
    pub(super) fn connected(
        &self,
        direction: Direction,
        address: &str,
        peer: &X500Name,
        identity: &X500Name,
        handshake_time: Duration,
    ) -> Option<AuditedConnection<'_>> {
        if peer == identity {
            return None;
        }
        self.connected.fetch_add(1, Ordering::Relaxed);
        self.metrics.connections.with_label_values(&[label(direction)]).inc();
        self.metrics.open.inc();
        tracing::info!(direction = label(direction), address, %peer, %identity, "connected");
        let mut fields = self.fields("connected", direction, address);
        fields.insert("peer".into(), peer.to_string().into());
        fields.insert("identity".into(), identity.to_string().into());
        let connection = AuditedConnection {
            audit: self,
            direction,
            fields: fields.clone(),
            started: self.clock.monotonic(),
        };
        fields.insert("handshake_millis".into(), millis(handshake_time));
        self.write_record(fields);
        Some(connection)
    }

    /// Returns the connection and byte counters since the process started, for the periodic
    /// statistics log.
    pub(super) fn statistics(&self) -> BTreeMap<&'static str, u64> {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        BTreeMap::from([
            ("open", self.metrics.open.get().unsigned_abs()),
            ("connected", load(&self.connected)),
            ("refused", self.metrics.rejected.get()),
            ("received", load(&self.received)),
            ("sent", load(&self.sent)),
        ])
    }

    fn fields(&self, event: &str, direction: Direction, address: &str) -> Map<String, Value> {
        let mut fields = Map::new();
        fields.insert("time".into(), self.clock.rfc3339().into());
        fields.insert("event".into(), event.into());
        fields.insert("direction".into(), label(direction).into());
        fields.insert("address".into(), address.into());
        fields
    }

    fn write_record(&self, fields: Map<String, Value>) {
        let Some(file) = &self.file else { return };
        let line = format!("{}\n", Value::Object(fields));
        if let Err(error) = file.write_line(line.as_bytes()) {
            tracing::error!("cannot write the audit log: {error}; check that the disk is not full");
        }
    }
}

impl AuditedConnection<'_> {
    /// Audits that a peer connection through the firewall has closed, with its traffic and the
    /// reason.
    pub(super) fn record_disconnect(mut self, summary: &RelaySummary) {
        let received = summary.received;
        let sent = summary.sent;
        let reason = &summary.reason;
        let audit = self.audit;
        audit.received.fetch_add(received, Ordering::Relaxed);
        audit.sent.fetch_add(sent, Ordering::Relaxed);
        for (label, count) in [("received", received), ("sent", sent)] {
            let bytes = audit.metrics.bytes.with_label_values(&[label]);
            bytes.inc_by(count);
        }
        let mut fields = std::mem::take(&mut self.fields);
        let peer = fields.get("peer").and_then(Value::as_str);
        let peer = peer.unwrap_or_default();
        tracing::info!(
            direction = label(self.direction),
            peer,
            received,
            sent,
            "disconnected: {reason}"
        );
        let duration = audit.clock.monotonic().saturating_sub(self.started);
        fields.insert("event".into(), "disconnected".into());
        fields.insert("time".into(), audit.clock.rfc3339().into());
        fields.insert("received".into(), received.into());
        fields.insert("sent".into(), sent.into());
        fields.insert("lasted_millis".into(), millis(duration));
        fields.insert("reason".into(), reason.as_str().into());
        audit.write_record(fields);
    }
}

impl Drop for AuditedConnection<'_> {
    fn drop(&mut self) {
        self.audit.metrics.open.dec();
    }
}

fn millis(duration: Duration) -> Value {
    json!(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
