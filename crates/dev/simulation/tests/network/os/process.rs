//! Machines with their clocks, and processes that can be paused and killed.

use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate_runtime::Entropy;
use quorate_runtime::tasks::lock;
use tokio::sync::watch;

use crate::random;
use crate::trace::{self, START_MICROS};

/// The next number of a machine or a process. No number is used twice.
static NEXT_ID: AtomicU32 = AtomicU32::new(1);

pub(crate) struct Machine {
    pub(crate) id: u32,
    pub(crate) name: String,
    clock_offset_micros: AtomicI64,
    processes: Mutex<Vec<Weak<Process>>>,
}

impl Machine {
    pub(crate) fn new(name: String) -> Arc<Self> {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { id, name, clock_offset_micros: 0.into(), processes: Mutex::default() })
    }

    pub(crate) fn now_micros(&self) -> i64 {
        let offset = self.clock_offset_micros.load(Ordering::Relaxed);
        START_MICROS + trace::elapsed().as_micros() as i64 + offset
    }

    /// Steps the wall clock, so that it differs from the true time by `millis`.
    pub(crate) fn set_clock_offset(&self, millis: i64) {
        self.clock_offset_micros.store(millis * 1_000, Ordering::Relaxed);
    }

    pub(crate) fn start(self: &Arc<Self>, name: &str, is_command: bool) -> Arc<Process> {
        let process = Arc::new(Process {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            name: name.to_owned(),
            machine: self.clone(),
            is_command,
            entropy: random::fork(),
            state: watch::Sender::new(State { pauses: 0, is_alive: true }),
        });
        lock(&self.processes).push(Arc::downgrade(&process));
        process
    }

    /// Returns the processes that are alive.
    pub(crate) fn processes(&self) -> Vec<Arc<Process>> {
        let processes = lock(&self.processes);
        processes.iter().filter_map(Weak::upgrade).filter(|it| it.is_alive()).collect()
    }

    pub(crate) fn process(&self, id: u32) -> Option<Arc<Process>> {
        self.processes().into_iter().find(|process| process.id == id)
    }
}

#[derive(Clone, Copy)]
struct State {
    /// The number of overlapping pauses.
    pauses: u32,
    is_alive: bool,
}

pub(crate) struct Process {
    pub(crate) id: u32,
    name: String,
    pub(crate) machine: Arc<Machine>,
    /// Whether it runs an operator's command instead of an instance.
    pub(crate) is_command: bool,
    pub(crate) entropy: Entropy,
    state: watch::Sender<State>,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]", self.name, self.id)
    }
}

impl Process {
    pub(crate) fn is_alive(&self) -> bool {
        self.state.borrow().is_alive
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state.borrow().pauses > 0
    }

    /// Acts like `kill -9`. Its tasks are dropped later, but its streams and database sessions take
    /// nothing new from now on, so their destructors have no effect.
    pub(crate) fn kill(&self) {
        self.state.send_modify(|state| state.is_alive = false);
    }

    /// Acts like SIGSTOP now, and like SIGCONT after `duration`.
    pub(crate) fn pause(self: &Arc<Self>, duration: Duration) {
        self.state.send_modify(|state| state.pauses += 1);
        let process = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(duration).await;
            process.state.send_modify(|state| state.pauses -= 1);
        });
    }

    pub(crate) async fn died(&self) {
        let _ = self.state.subscribe().wait_for(|state| !state.is_alive).await;
    }

    /// Waits while the process is paused. Returns whether it is alive.
    pub(crate) async fn resumed(&self) -> bool {
        if self.is_paused() {
            let _ = self.state.subscribe().wait_for(|it| it.pauses == 0 || !it.is_alive).await;
        }
        self.is_alive()
    }

    /// Polls `work` only while the process runs. Returns `None` if the process dies first.
    pub(crate) async fn while_alive<F: Future>(&self, work: F) -> Option<F::Output> {
        let mut work = pin!(work);
        let mut states = self.state.subscribe();
        loop {
            let state = *states.borrow_and_update();
            if !state.is_alive {
                return None;
            }
            tokio::select! {
                biased;
                _ = states.changed() => {}
                output = &mut work, if state.pauses == 0 => return Some(output),
            }
        }
    }
}
