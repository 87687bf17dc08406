//! The warnings that an instance's background tasks raise. `/healthz` lists their codes, and the
//! overview and `quorate node health` show them in full.
//!
//! A warning fails no check, because the node works and a restart would not help.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use quorate_runtime::operations::Health;
use quorate_runtime::tasks::lock;

/// A condition on which the operator should act.
#[derive(Clone)]
pub(crate) struct Warning {
    pub(crate) message: String,
    pub(crate) remedy: &'static str,
    /// The sentence for the overview's health line, if the node counts as degraded.
    pub(crate) problem: Option<&'static str>,
    /// A continuation of `message` that only the control socket shows, such as amounts of money.
    pub(crate) private_details: Option<String>,
}

impl Warning {
    pub(crate) fn new(message: impl Into<String>, remedy: &'static str) -> Self {
        Self { message: message.into(), remedy, problem: None, private_details: None }
    }
}

/// The current warnings, by code. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Warnings {
    health: Health,
    raised: Arc<Mutex<BTreeMap<&'static str, Warning>>>,
}

impl Warnings {
    pub(crate) fn new(health: &Health) -> Self {
        Self { health: health.clone(), raised: Arc::default() }
    }

    /// Raises, replaces or clears the warning with this code.
    pub(crate) fn set(&self, code: &'static str, warning: Option<Warning>) {
        let mut raised = lock(&self.raised);
        self.health.set_warning(code, warning.is_some());
        match warning {
            Some(warning) => raised.insert(code, warning),
            None => raised.remove(code),
        };
    }

    /// Returns a handle to the warning with this code, for a task that ends with the active role.
    pub(crate) fn scoped(&self, code: &'static str) -> ScopedWarning {
        ScopedWarning { warnings: self.clone(), code }
    }

    pub(crate) fn current(&self) -> BTreeMap<&'static str, Warning> {
        lock(&self.raised).clone()
    }
}

/// One warning, which is cleared when this value is dropped.
pub(crate) struct ScopedWarning {
    warnings: Warnings,
    code: &'static str,
}

impl ScopedWarning {
    pub(crate) fn set(&self, warning: Option<Warning>) {
        self.warnings.set(self.code, warning);
    }
}

impl Drop for ScopedWarning {
    fn drop(&mut self) {
        self.set(None);
    }
}
