//! Two writers and a reader raise high-water marks, while failovers lose commits.
//!
//! The step that covers a result also releases it. A later release would violate no more
//! properties. Only instance 0 reads, because the instances are symmetric. A log's id is also its
//! start time, so clocks never go back.
//!
//! A term that opens several logs in one commit is the special case in which one instance's writers
//! open them in consecutive steps, and no failover separates those. A forwarder's acknowledgement
//! is a later release of the owner's result, so only the owner's mark must show its loss.

use stateright::{Model, Property};

use crate::check;

const DETECTED: &str = "the mark shows the loss of a released result";
const SLOTS: usize = 2;
const MAX_LOGS: usize = 4;

/// A set of commits, with one byte for each log. Only properties use it. Unlike a count, a bit is
/// never issued twice.
type Commits = u64;
type Frontier = [Option<Position>; SLOTS];

#[derive(Debug, Clone, Copy, PartialEq, Hash)]
struct Position {
    slot: usize,
    log: usize,
    count: u8,
}

impl Position {
    fn frontier(self) -> Frontier {
        std::array::from_fn(|slot| (slot == self.slot).then_some(self))
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Hash)]
struct Database {
    /// The count of each log, or 0 if the database lacks the log.
    counts: [u8; MAX_LOGS],
    latest: Frontier,
    open_logs: [Option<usize>; SLOTS],
    valid_from: usize,
    is_quarantined: bool,
    commits: Commits,
}

impl Database {
    /// Mirrors `Logs::loss`.
    fn lacks(&self, evidence: &Frontier) -> bool {
        let is_lost = |it: &Position| it.log >= self.valid_from && self.counts[it.log] < it.count;
        evidence.iter().flatten().any(is_lost)
    }

    /// Returns whether one of `commits` is lost, and was not voided by a recorded restore.
    fn has_lost(&self, commits: Commits) -> bool {
        (commits & !self.commits) >> (8 * self.valid_from) != 0
    }
}

/// What a task does next. A `Position` is the writer's own commit. The first `Frontier` is the mark
/// that the task has checked, and the second has the latest commits that it has seen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Hash)]
enum Task {
    #[default]
    Stopped,
    Fence(Position),
    Commit(Position, Frontier),
    Settle(Position, Frontier),
    /// Mirrors `cover_commit`.
    CoverCommit(Position, Frontier),
    /// This step and the next mirror `cover_reads`.
    CheckRead,
    CoverRead(Frontier, Frontier),
    /// This step and the next mirror `Store::verify`, to which `cover_commit` falls back.
    Verify(Option<Position>),
    CoverVerified(Option<Position>, Frontier, Frontier),
    VerifyOwn(Position),
}

/// Tasks 0 and 1 are writers.
const READER: usize = 2;

/// How often each event can still happen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Hash)]
struct Budget {
    logs: u8,
    commits: u8,
    reads: u8,
    revocations: u8,
    failovers: u8,
    restores: u8,
    lost_marks: u8,
}

fn spend(budget: &mut u8) -> Option<()> {
    budget.checked_sub(1).map(|rest| *budget = rest)
}

#[derive(Debug, Clone, Default, PartialEq, Hash)]
struct State {
    database: Database,
    /// The earlier states of the database, to each of which a failover can return.
    history: Vec<Database>,
    old_primary: Option<Database>,
    reads_old_primary: bool,
    tasks: [Task; 3],
    marks: [Frontier; 2],
    next_log: usize,
    budget: Budget,
    /// All commits so far, including lost ones.
    made: Commits,
    /// What the unreleased result of each task depends on.
    results: [Commits; 3],
    /// What each instance has released with its current mark file.
    released: [Commits; 2],
    /// What instance 0 has released with a mark file that is lost.
    forgotten: Commits,
}

impl State {
    fn commit(&mut self, position: Position) {
        let first_bit = 8 * position.log as u32;
        let bit = 1 << (first_bit + (self.made >> first_bit).trailing_ones());
        self.made |= bit;
        self.database.commits |= bit;
        self.database.counts[position.log] = position.count;
        self.database.latest[position.slot] = Some(position);
    }

    fn open_log(&mut self) -> Option<Position> {
        let slot = self.database.open_logs.iter().position(Option::is_none)?;
        let count = self.database.latest[slot].map_or(0, |latest| latest.count) + 1;
        let position = Position { slot, log: self.next_log, count };
        self.next_log += 1;
        self.database.open_logs[slot] = Some(position.log);
        self.commit(position);
        Some(position)
    }

    /// Closes the log in `slot`. Returns `None` while a transaction has locked its row.
    fn close_log(&mut self, slot: usize) -> Option<()> {
        self.database.open_logs[slot] = None;
        let locks = |task: &Task| matches!(task, Task::Commit(own, _) if own.slot == slot);
        (!self.tasks.iter().any(locks)).then_some(())
    }

    fn is_unnoticed(&self) -> bool {
        !self.database.is_quarantined && !self.marks.iter().any(|mark| self.database.lacks(mark))
    }

    /// Stops a task, and quarantines the database if `evidence` shows a loss.
    fn diagnose(&mut self, evidence: &[Frontier]) -> Task {
        self.database.is_quarantined |= evidence.iter().any(|it| self.database.lacks(it));
        Task::Stopped
    }
}

#[derive(Debug, Clone, PartialEq)]
enum Action {
    /// Runs the next step of a task.
    Step(usize),
    /// The response to a writer's commit does not arrive.
    LoseResponse(usize),
    Read,
    ReadOldPrimary,
    /// Closes the log in this slot.
    Revoke(usize),
    /// Keeps this number of writes.
    Failover(usize),
    RecordRestore,
    /// Instance 0 restarts without its mark file.
    LoseMark,
}

#[derive(Clone, Copy, PartialEq)]
enum Variant {
    Faithful,
    // The other variants are broken.
    /// A read whose own connection lacks the mark is released if `Store::verify` succeeds.
    TrustAnotherConnection,
    CompareCountsAcrossLogs,
    NoSecondCheck,
    ContinueLogAfterDoubt,
    KeepNewestPosition,
}

#[derive(Clone, Copy)]
struct Rollback {
    /// With one instance, both writers share a mark.
    instances: usize,
    /// Whether the old primary still answers reads after a failover.
    old_primary_survives: bool,
    budget: Budget,
    variant: Variant,
}

impl Rollback {
    /// Mirrors `Frontier::raised`. Returns `false` if the caller must check the mark again.
    fn raise(&self, mark: &mut Frontier, checked: Frontier, seen: Frontier) -> bool {
        let compares_counts = self.variant == Variant::CompareCountsAcrossLogs;
        let checks_again = self.variant != Variant::NoSecondCheck;
        let mut raised = *mark;
        for position in seen.into_iter().flatten() {
            match mark[position.slot] {
                Some(current) if current.log == position.log || compares_counts => {
                    if current.count < position.count {
                        raised[position.slot] = Some(position);
                    }
                }
                Some(it) if checked[it.slot] != Some(it) && checks_again => return false,
                _ => raised[position.slot] = Some(position),
            }
        }
        if self.variant == Variant::KeepNewestPosition {
            let newest = raised.into_iter().flatten().max_by_key(|it| (it.log, it.count));
            raised = newest.map_or(raised, Position::frontier);
        }
        *mark = raised;
        true
    }

    /// Runs one atomic step of task `i`, and returns what the task does next.
    fn step(&self, state: &mut State, i: usize) -> Option<Task> {
        let instance = i % self.instances;
        let database = state.database;
        let mark = state.marks[instance];
        let mut raise = |checked, seen| self.raise(&mut state.marks[instance], checked, seen);
        let mut release = |own: Option<Position>| {
            state.released[instance] |= state.results[i];
            own.map_or(Task::Stopped, Task::Fence)
        };
        let passes = |evidence| !database.lacks(&evidence) && !database.is_quarantined;
        Some(match state.tasks[i] {
            Task::Stopped => {
                spend(&mut state.budget.logs)?;
                Task::Fence(state.open_log()?)
            }
            Task::Fence(own) => {
                let is_open = database.open_logs[own.slot] == Some(own.log);
                if !is_open || database.counts[own.log] != own.count || !passes(mark) {
                    return Some(state.diagnose(&[own.frontier(), mark]));
                }
                spend(&mut state.budget.commits)?;
                Task::Commit(Position { count: own.count + 1, ..own }, mark)
            }
            Task::Commit(own, checked) => {
                state.commit(own);
                state.results[i] = state.database.commits;
                Task::CoverCommit(own, checked)
            }
            Task::Settle(own, checked) => {
                let previous = Position { count: own.count - 1, ..own };
                if database.counts[own.log] == own.count {
                    Task::CoverCommit(own, checked)
                } else if database.counts[own.log] != previous.count {
                    state.diagnose(&[previous.frontier(), mark])
                } else if self.variant == Variant::ContinueLogAfterDoubt {
                    Task::Fence(previous)
                } else {
                    state.database.open_logs[own.slot].take_if(|log| *log == own.log);
                    Task::Stopped
                }
            }
            Task::CoverCommit(own, checked) if raise(checked, own.frontier()) => release(Some(own)),
            Task::CoverCommit(own, _) => Task::Verify(Some(own)),
            Task::CheckRead => {
                match if state.reads_old_primary { state.old_primary } else { Some(database) } {
                    Some(server) if !server.lacks(&mark) => Task::CoverRead(mark, server.latest),
                    Some(_) if self.variant == Variant::TrustAnotherConnection => {
                        Task::Verify(None)
                    }
                    Some(_) => state.diagnose(&[mark]),
                    None => Task::Stopped,
                }
            }
            Task::CoverRead(checked, seen) if raise(checked, seen) => release(None),
            Task::CoverRead(..) => Task::CheckRead,
            Task::Verify(own) if passes(mark) => Task::CoverVerified(own, mark, database.latest),
            Task::Verify(_) => state.diagnose(&[mark]),
            Task::CoverVerified(own, checked, seen) if !raise(checked, seen) => Task::Verify(own),
            Task::CoverVerified(own, ..) => own.map_or_else(|| release(None), Task::VerifyOwn),
            Task::VerifyOwn(own) if passes(own.frontier()) => release(Some(own)),
            Task::VerifyOwn(own) => state.diagnose(&[own.frontier()]),
        })
    }
}

impl Model for Rollback {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        // Writer 0 has opened a log, which no failover loses.
        let mut state = State { budget: self.budget, ..State::default() };
        state.tasks[0] = Task::Fence(state.open_log().expect("a slot is free"));
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for i in 0..READER {
            actions.extend([Action::Step(i), Action::LoseResponse(i)]);
        }
        match state.tasks[READER] {
            Task::Stopped => actions.extend([Action::Read, Action::ReadOldPrimary]),
            _ => actions.push(Action::Step(READER)),
        }
        actions.extend((0..SLOTS).map(Action::Revoke));
        actions.extend((0..=state.history.len()).map(Action::Failover));
        actions.extend([Action::RecordRestore, Action::LoseMark]);
    }

    /// Returns `None` if the action is not possible in this state.
    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Step(i) => {
                next.tasks[i] = self.step(&mut next, i)?;
                if matches!(next.tasks[i], Task::Stopped | Task::Fence(_)) {
                    next.results[i] = 0;
                }
            }
            Action::LoseResponse(i) => {
                let Task::CoverCommit(own, checked) = state.tasks[i] else { return None };
                next.tasks[i] = Task::Settle(own, checked);
            }
            Action::Read | Action::ReadOldPrimary => {
                spend(&mut next.budget.reads)?;
                next.reads_old_primary = action == Action::ReadOldPrimary;
                let server =
                    if next.reads_old_primary { state.old_primary? } else { state.database };
                next.results[READER] = server.commits;
                next.tasks[READER] = Task::CheckRead;
                next.tasks[READER] = self.step(&mut next, READER)?;
            }
            Action::Revoke(slot) => {
                spend(&mut next.budget.revocations)?;
                state.database.open_logs[slot]?;
                next.close_log(slot)?;
            }
            Action::Failover(kept) => {
                spend(&mut next.budget.failovers)?;
                next.database = *state.history.get(kept).unwrap_or(&state.database);
                next.history.truncate(if next.budget.failovers > 0 { kept } else { 0 });
                next.old_primary = self.old_primary_survives.then_some(state.database);
                next.reads_old_primary = true;
                for task in &mut next.tasks {
                    if let Task::Commit(own, checked) = *task {
                        *task = Task::Settle(own, checked);
                    }
                }
                return Some(next);
            }
            Action::RecordRestore => {
                // The recovery command excludes all writers, and commits in a log of its own.
                spend(&mut next.budget.restores)?;
                (0..SLOTS).try_for_each(|slot| next.close_log(slot))?;
                let own = next.open_log()?;
                next.close_log(own.slot)?;
                next.database.valid_from = next.next_log;
                next.database.is_quarantined = false;
            }
            Action::LoseMark => {
                spend(&mut next.budget.lost_marks)?;
                next.marks[0] = Frontier::default();
                next.forgotten |= std::mem::take(&mut next.released[0]);
                for i in (0..=READER).filter(|i| i % self.instances == 0) {
                    next.tasks[i] = Task::Stopped;
                    next.results[i] = 0;
                }
            }
        }
        if next.database != state.database && next.budget.failovers > 0 {
            next.history.push(state.database);
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(DETECTED, |_, State { database, released, marks, .. }| {
                (0..2).all(|i| !database.has_lost(released[i]) || database.lacks(&marks[i]))
            }),
            Property::always("a quarantine follows a real loss", |_, state: &State| {
                !state.database.is_quarantined || state.database.has_lost(state.made)
            }),
            Property::sometimes("a lost result causes a quarantine", |_, state: &State| {
                state.database.is_quarantined && state.database.has_lost(state.released[0])
            }),
        ];
        let mut expect = |applies: bool, name, condition| {
            properties.extend(applies.then(|| Property::sometimes(name, condition)));
        };
        // The exceptions, as in "Losses that cannot be detected" in `rollback-detection.md`.
        expect(self.instances > 1, "only the other instance has evidence", |_, state: &State| {
            state.database.has_lost(state.released[1]) && !state.database.lacks(&state.marks[0])
        });
        expect(self.budget.lost_marks > 0, "a lost mark hides a loss", |_, state| {
            state.is_unnoticed() && state.database.has_lost(state.forgotten)
        });
        expect(self.budget.restores > 0, "a restore voids the evidence", |_, state| {
            state.is_unnoticed() && state.released[0] & !state.database.commits != 0
        });
        properties
    }
}

const BUDGET: Budget = Budget {
    logs: 1,
    commits: 1,
    reads: 1,
    revocations: 1,
    failovers: 1,
    restores: 0,
    lost_marks: 0,
};
const MODEL: Rollback = Rollback {
    instances: 2,
    old_primary_survives: false,
    budget: BUDGET,
    variant: Variant::Faithful,
};

#[test]
fn marks_show_every_released_loss() {
    // Together, these budgets would yield too many states.
    for budget in [
        Budget { commits: 2, ..BUDGET },
        Budget { logs: 2, ..BUDGET },
        Budget { reads: 2, ..BUDGET },
        Budget { failovers: 2, ..BUDGET },
        Budget { failovers: 2, restores: 1, revocations: 0, ..BUDGET },
        Budget { lost_marks: 1, ..BUDGET },
    ] {
        check(Rollback { budget, ..MODEL }, None);
    }
    // With two new logs, a failover can lose the start of a term that has two writers.
    for budget in [Budget { commits: 2, ..BUDGET }, Budget { logs: 2, ..BUDGET }] {
        check(Rollback { instances: 1, budget, ..MODEL }, None);
    }
}

#[test]
fn read_of_an_old_primary_is_never_released_unnoticed() {
    let model = Rollback { old_primary_survives: true, ..MODEL };
    check(model, None);
    check(Rollback { variant: Variant::TrustAnotherConnection, ..model }, Some(DETECTED));
}

#[test]
fn each_defect_has_a_counterexample() {
    let budget = Budget { commits: 2, ..BUDGET };
    for variant in [
        Variant::CompareCountsAcrossLogs,
        Variant::NoSecondCheck,
        Variant::ContinueLogAfterDoubt,
        Variant::KeepNewestPosition,
    ] {
        check(Rollback { variant, budget, ..MODEL }, Some(DETECTED));
    }
}
