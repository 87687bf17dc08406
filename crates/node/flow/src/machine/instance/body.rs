//! The in-memory part of a flow: its future and operation state while it is loaded, and its pending
//! messages at all times.

use std::collections::VecDeque;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker};

use quorate_identity::X500Name;

use crate::commit::{FlowStart, Origin};
use crate::error::FlowError;
use crate::header::FlowHeader;
use crate::ids::FlowId;
use crate::journal::Entry;
use crate::machine::environment::Environment;
use crate::machine::guest_memory::Demand;
use crate::mailbox::Mailboxes;
use crate::quota::{Permit, Quota};
use crate::registry::{BodyError, FlowFuture, FlowInput, panic_text};
use crate::session::SessionTable;
use crate::state::{FlowState, SharedState};
use crate::values::LogLevel;

/// The approximate bytes of memory that a loaded flow uses besides its recorded operation results.
const BODY_OVERHEAD_BYTES: usize = 2_048;

/// The result of running a flow's async function until it suspends or finishes.
pub(super) enum Polled {
    Suspended,
    Finished(Result<String, FlowError>),
    /// The flow must be sent to the flow hospital. Holds the reason that the operator sees.
    NeedsOperator(String),
}

pub(super) struct FlowBody(Residency);

enum Residency {
    Loaded {
        state: SharedState,
        future: FlowFuture,
        /// The share of the memory budget that the suspended flow holds while it stays in memory.
        permit: Option<Permit>,
        /// Counts the flow's WebAssembly memory towards the limit of its package.
        guest_permit: Option<Permit>,
    },
    Unloaded {
        mailboxes: Mailboxes,
        /// Set if the suspended flow was dropped from memory because the budget was exhausted.
        /// Describes the event that the flow is waiting for, which triggers a reload.
        evicted_wait: Option<String>,
    },
}

impl FlowBody {
    pub(super) fn unloaded(mailboxes: Mailboxes) -> Self {
        Self(Residency::Unloaded { mailboxes, evicted_wait: None })
    }

    /// Creates the body of a suspended flow that is not in memory. `wait` describes what it awaits.
    pub(super) fn evicted(wait: String) -> Self {
        Self(Residency::Unloaded { mailboxes: Mailboxes::default(), evicted_wait: Some(wait) })
    }

    pub(super) fn is_loaded(&self) -> bool {
        matches!(self.0, Residency::Loaded { .. })
    }

    pub(super) fn is_evicted(&self) -> bool {
        matches!(&self.0, Residency::Unloaded { evicted_wait, .. } if evicted_wait.is_some())
    }

    /// Locks and returns the flow's `FlowState`, or `None` if the flow is not in memory.
    pub(super) fn state(&self) -> Option<MutexGuard<'_, FlowState>> {
        match &self.0 {
            Residency::Loaded { state, .. } => Some(state.lock()),
            Residency::Unloaded { .. } => None,
        }
    }

    pub(super) fn with_mailboxes<R>(&mut self, action: impl FnOnce(&mut Mailboxes) -> R) -> R {
        match &mut self.0 {
            Residency::Loaded { state, .. } => action(state.lock().sessions().mailboxes()),
            Residency::Unloaded { mailboxes, .. } => action(mailboxes),
        }
    }

    /// Describes the event that the flow is waiting for, for operators.
    pub(super) fn waiting_for(&self) -> Option<String> {
        match &self.0 {
            Residency::Loaded { state, .. } => state.lock().waiting_for(),
            Residency::Unloaded { evicted_wait, .. } => evicted_wait.clone(),
        }
    }

    /// Creates the flow's future, which first replays the operation results in `replay`.
    pub(super) fn load(
        &mut self,
        flow: FlowId,
        start: &FlowStart,
        header: FlowHeader,
        seed: [u8; 32],
        replay: VecDeque<Entry>,
        env: &Environment,
    ) -> Result<(), BodyError> {
        let package = header.package;
        let accepted = header.accepted();
        let sessions = SessionTable::new(Arc::clone(&env.sender), header, Mailboxes::default());
        let network = Arc::clone(&env.network);
        let state = SharedState::new(flow, env.now, seed, network, sessions, replay);
        let ctx = crate::Context::new(state.clone());
        let input = match &start.origin {
            Origin::Peer { name } => {
                let id = accepted.ok_or(BodyError::NoInitiatingSession)?;
                FlowInput::Session(ctx.attach_session(id, name.clone()))
            }
            _ => FlowInput::Arguments(start.arguments.clone()),
        };
        let future = env.registry.create(package, &start.class, input, &ctx)?;
        *state.lock().sessions().mailboxes() = self.with_mailboxes(mem::take);
        self.0 = Residency::Loaded { state, future, permit: None, guest_permit: None };
        Ok(())
    }

    /// Drops the flow's future and its uncommitted changes, but keeps its pending messages.
    pub(super) fn unload(&mut self) {
        let mut mailboxes = self.with_mailboxes(mem::take);
        if self.is_loaded() {
            mailboxes.abandon_step();
        }
        *self = Self::unloaded(mailboxes);
    }

    /// Runs the flow until it suspends or finishes. Returns `None` if it is not in memory.
    pub(super) fn poll(&mut self, env: &Environment, free_storage: usize) -> Option<Polled> {
        let Residency::Loaded { state, future, .. } = &mut self.0 else {
            return None;
        };
        state.lock().prepare_poll(env.now, &env.availability, free_storage);
        let mut context = Context::from_waker(Waker::noop());
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut context)));
        let remaining = state.lock().unreplayed();
        Some(match polled {
            Err(panic) => {
                let message = panic_text(&*panic);
                Polled::NeedsOperator(format!("the flow's code panicked: {message}"))
            }
            Ok(Poll::Ready(Err(FlowError::NeedsOperator(reason)))) => Polled::NeedsOperator(reason),
            Ok(Poll::Ready(_)) if remaining > 0 => Polled::NeedsOperator(format!(
                "the flow is not deterministic: its code finished although its journal has \
                 {remaining} more operations; kill the flow, or install the application version \
                 that started it and retry"
            )),
            Ok(Poll::Ready(result)) => Polled::Finished(result),
            Ok(Poll::Pending) => Polled::Suspended,
        })
    }

    /// Returns the messages that the last poll has logged.
    pub(super) fn take_logs(&mut self) -> Vec<(LogLevel, String)> {
        match &self.0 {
            Residency::Loaded { state, .. } => state.lock().take_logs(),
            Residency::Unloaded { .. } => Vec::new(),
        }
    }

    /// Charges the flow's WebAssembly memory to its package. Returns false if the memory has grown
    /// and the package is over its limit.
    pub(super) fn charge_guest_memory(&mut self, env: &mut Environment) -> bool {
        let Residency::Loaded { state, guest_permit, .. } = &mut self.0 else {
            return true;
        };
        let mut state = state.lock();
        let size = state.guest().memory_bytes;
        let has_grown = size > guest_permit.as_ref().map_or(0, Permit::size);
        let Some(package) = state.sessions().header().package.filter(|_| has_grown) else {
            return true;
        };
        let usage = env.guest_memory.usage(package);
        usage.resize(guest_permit, &env.network.me.name, size);
        env.guest_memory.allows(package, Demand::Grow)
    }

    /// Charges a suspended flow's memory to the budget share of `party`, or drops the flow from
    /// memory if it does not fit.
    pub(super) fn reserve_memory_or_evict(
        &mut self,
        budget: &Quota,
        party: &X500Name,
        journal_bytes: usize,
    ) {
        let Residency::Loaded { permit, state, .. } = &mut self.0 else {
            return;
        };
        let size = BODY_OVERHEAD_BYTES + journal_bytes + state.lock().guest().memory_bytes;
        budget.resize(permit, party, size);
        if permit.is_none() {
            let description = self.waiting_for().unwrap_or_default();
            self.unload();
            if let Residency::Unloaded { evicted_wait, .. } = &mut self.0 {
                *evicted_wait = Some(description);
            }
        }
    }
}
