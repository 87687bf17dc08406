//! Forwards the `raft` crate's `slog` output to `tracing`.
//!
//! The crate's messages match those of etcd's Raft, which operators' scripts search for, except
//! that they omit the leading member id. This module adds the id back. The fields `channel` and
//! `node` identify the group and the member.

use std::fmt::{self, Write as _};

use slog::{Drain, KV, Level, Logger, OwnedKVList, Record, Serializer};

use crate::RaftId;

/// The `tracing` target of consensus log messages, which matches Fabric's logger name.
pub const LOG_TARGET: &str = "orderer.consensus.etcdraft";

pub(crate) fn logger(name: &str, id: RaftId) -> Logger {
    let name = name.to_owned();
    Logger::root(TracingDrain { name, id }.ignore_res(), slog::o!())
}

struct TracingDrain {
    name: String,
    id: RaftId,
}

impl Drain for TracingDrain {
    type Ok = ();
    type Err = slog::Never;

    fn is_enabled(&self, level: Level) -> bool {
        match level {
            Level::Critical | Level::Error => {
                tracing::enabled!(target: LOG_TARGET, tracing::Level::ERROR)
            }
            Level::Warning => tracing::enabled!(target: LOG_TARGET, tracing::Level::WARN),
            Level::Info => tracing::enabled!(target: LOG_TARGET, tracing::Level::INFO),
            Level::Debug | Level::Trace => {
                tracing::enabled!(target: LOG_TARGET, tracing::Level::TRACE)
            }
        }
    }

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), slog::Never> {
        if !self.is_enabled(record.level()) {
            return Ok(());
        }
        let mut text = format!("{:x} {}", self.id.0, record.msg());
        let mut pairs = PairWriter { message: record.msg().to_string(), text: &mut text, count: 0 };
        // Writing to a string does not fail.
        let _ = record.kv().serialize(record, &mut pairs);
        if pairs.count > 0 {
            text.push(']');
        }
        let channel = self.name.as_str();
        let node = self.id.0;
        match record.level() {
            Level::Critical | Level::Error => {
                tracing::error!(target: LOG_TARGET, channel, node, "{text}");
            }
            Level::Warning => tracing::warn!(target: LOG_TARGET, channel, node, "{text}"),
            Level::Info => tracing::info!(target: LOG_TARGET, channel, node, "{text}"),
            // The crate's debug output dumps every message, which is too verbose for the debug
            // level.
            Level::Debug | Level::Trace => {
                tracing::trace!(target: LOG_TARGET, channel, node, "{text}")
            }
        }
        Ok(())
    }
}

/// Appends key-value pairs as `text [key: value, key: value]`, omitting values that already appear
/// in the message.
struct PairWriter<'a> {
    message: String,
    text: &'a mut String,
    count: usize,
}

impl Serializer for PairWriter<'_> {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        let value = value.to_string();
        let mut words = self.message.split(|c: char| !c.is_alphanumeric());
        if words.any(|word| word == value) {
            return Ok(());
        }
        let separator = if self.count == 0 { " [" } else { ", " };
        self.count += 1;
        Ok(write!(self.text, "{separator}{key}: {value}")?)
    }
}
