//! Writers draw blocks of positions and commit in any order. A feed reads up to the watermark.
//!
//! A block has one position. Readers change nothing, so one reader stands for all: if it receives
//! positions only in ascending order and without gaps, all readers receive the same order.
//! A replica has no replication lag here, so the model says nothing about pages that end at a time.

use std::collections::BTreeSet;

use stateright::{Model, Property};

use crate::check;

const NO_GAPS: &str = "the reader misses no commit";
const CATCHES_UP: &str = "the watermark reaches every commit once the writers are idle";
const WAITS: &str = "`wait_for_commits` outlasts each transaction that has locked its log";

#[derive(Clone, Copy, PartialEq)]
enum Defect {
    DrawBeforeLock,
    WatermarkIsHighestBlock,
    NewLogHasNoBlock,
    NewLogStartsAtZero,
    NowDoesNotWait,
    WaitEndsAtHighestBlock,
    ReplicaUsesPrimaryRule,
}

struct Feed {
    writers: usize,
    /// The limit on transactions, including those that abort.
    transactions: u8,
    /// Whether the reader uses a replica, whose snapshots do not list the running transactions.
    is_replica: bool,
    defect: Option<Defect>,
}

/// The latest log of a slot, and the open transaction of its writer.
#[derive(Debug, Clone, Default, PartialEq, Hash)]
struct Slot {
    /// The committed block in the log's row.
    stored: Option<u8>,
    /// The last transaction that has locked this version of the row. An abort does not clear it.
    xmax: Option<u8>,
    is_locked: bool,
    drawn: Option<u8>,
}

#[derive(Debug, Clone, Default, PartialEq, Hash)]
enum Reader {
    #[default]
    New,
    /// Returns this cursor for "now" once the watermark has reached it.
    Waiting(u8),
    /// Is in `wait_for_commits`, and then reads up to `highest`. Both values are from the call's start.
    WaitingForCommits {
        highest: u8,
        next_transaction: u8,
    },
    Idle,
    /// Has taken this watermark, and reads up to it in a later snapshot.
    Reading(u8),
}

#[derive(Debug, Clone, Default, PartialEq, Hash)]
struct State {
    slots: Vec<Slot>,
    sequence: u8,
    next_transaction: u8,
    committed: BTreeSet<u8>,
    reader: Reader,
    cursor: u8,
    /// The commits that had ended when the reader got its cursor for "now".
    past: BTreeSet<u8>,
    received: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq)]
enum Action {
    Lock(usize),
    Draw(usize),
    Commit(usize),
    Abort(usize),
    /// The new log takes over the slot's row and its block. The transaction draws no block.
    OpenLog(usize),
    RequestNow,
    WaitForCommits,
    TakeWatermark,
    Read,
}

impl State {
    fn highest_block(&self) -> u8 {
        self.slots.iter().filter_map(|slot| slot.stored).max().unwrap_or(0)
    }

    fn lowest_locked_block(&self) -> Option<u8> {
        self.slots.iter().filter(|slot| slot.is_locked).filter_map(|slot| slot.stored).min()
    }

    fn is_running(&self, transaction: u8) -> bool {
        self.slots.iter().any(|slot| slot.is_locked && slot.xmax == Some(transaction))
    }
}

impl Feed {
    /// Returns whether a row with this `xmax` holds the feed back. Mirrors `POSTGRES_END`.
    fn counts_as_running(&self, state: &State, xmax: u8) -> bool {
        if self.is_replica && self.defect != Some(Defect::ReplicaUsesPrimaryRule) {
            return (0..=xmax).any(|transaction| state.is_running(transaction));
        }
        // `txid_visible_in_snapshot` is false for a transaction that the snapshot lists, and for one
        // that is newer than all that have ended.
        let is_listed = !self.is_replica && state.is_running(xmax);
        is_listed || (xmax..state.next_transaction).all(|transaction| state.is_running(transaction))
    }

    /// Returns the lowest block of a row that a transaction may be changing.
    fn held_at(&self, state: &State) -> Option<u8> {
        if self.defect == Some(Defect::WatermarkIsHighestBlock) {
            return None;
        }
        let counts = |xmax| self.counts_as_running(state, xmax);
        let changing = state.slots.iter().filter(|slot| slot.xmax.is_some_and(counts));
        changing.filter_map(|slot| slot.stored).min()
    }

    fn watermark(&self, state: &State) -> u8 {
        self.held_at(state).unwrap_or(state.highest_block())
    }

    /// Returns whether `wait_for_commits` may return, if it found `highest` at its start.
    fn ends_wait(&self, state: &State, highest: u8) -> bool {
        let target = match self.defect {
            Some(Defect::WaitEndsAtHighestBlock) => highest,
            _ => highest + 1,
        };
        self.held_at(state).is_none_or(|block| block >= target)
    }
}

impl Model for Feed {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let slots = vec![Slot { stored: Some(0), ..Slot::default() }; self.writers];
        vec![State { slots, ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let may_begin = state.next_transaction < self.transactions;
        let draws_early = may_begin && self.defect == Some(Defect::DrawBeforeLock);
        for (i, slot) in state.slots.iter().enumerate() {
            match (slot.is_locked, slot.drawn) {
                (false, None) if draws_early => actions.push(Action::Draw(i)),
                (false, _) if may_begin => actions.extend([Action::Lock(i), Action::OpenLog(i)]),
                (false, _) => actions.push(Action::OpenLog(i)),
                (true, None) => actions.push(Action::Draw(i)),
                (true, Some(_)) => actions.extend([Action::Commit(i), Action::Abort(i)]),
            }
        }
        match state.reader {
            Reader::New => {
                actions.extend([Action::RequestNow, Action::WaitForCommits, Action::TakeWatermark])
            }
            Reader::Waiting(_) | Reader::WaitingForCommits { .. } | Reader::Idle => {
                actions.push(Action::TakeWatermark)
            }
            Reader::Reading(_) => actions.push(Action::Read),
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Lock(i) => {
                next.slots[i].is_locked = true;
                next.slots[i].xmax = Some(state.next_transaction);
                next.next_transaction += 1;
            }
            Action::Draw(i) => {
                next.sequence += 1;
                next.slots[i].drawn = Some(next.sequence);
            }
            Action::Commit(i) => {
                next.committed.extend(state.slots[i].drawn);
                next.slots[i] = Slot { stored: state.slots[i].drawn, ..Slot::default() };
            }
            Action::Abort(i) => {
                next.slots[i].is_locked = false;
                next.slots[i].drawn = None;
            }
            Action::OpenLog(i) => {
                let stored = match self.defect {
                    Some(Defect::NewLogHasNoBlock) => None,
                    Some(Defect::NewLogStartsAtZero) => Some(0),
                    _ => state.slots[i].stored,
                };
                next.slots[i] = Slot { stored, ..Slot::default() };
            }
            Action::RequestNow => next.reader = Reader::Waiting(state.highest_block()),
            Action::WaitForCommits => {
                let highest = state.highest_block();
                let next_transaction = state.next_transaction;
                next.reader = Reader::WaitingForCommits { highest, next_transaction };
            }
            Action::TakeWatermark => match (&state.reader, self.watermark(state)) {
                (&Reader::Waiting(now), watermark) => {
                    if watermark < now && self.defect != Some(Defect::NowDoesNotWait) {
                        return None;
                    }
                    next.reader = Reader::Idle;
                    next.cursor = now;
                    next.past = state.committed.range(..=now).copied().collect();
                }
                (&Reader::WaitingForCommits { highest, .. }, _) => {
                    if !self.ends_wait(state, highest) {
                        return None;
                    }
                    next.reader = Reader::Reading(highest);
                }
                // The watermark can fall, but a cursor must not.
                (_, watermark) => next.reader = Reader::Reading(watermark.max(state.cursor)),
            },
            Action::Read => {
                let Reader::Reading(watermark) = state.reader else { return None };
                let visible = state.committed.range(..=watermark);
                next.received.extend(visible.filter(|block| **block > state.cursor));
                next.cursor = watermark;
                next.reader = Reader::Idle;
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(NO_GAPS, |_, state: &State| {
                let mut passed = state.committed.range(..=state.cursor);
                passed.all(|block| state.received.contains(block) || state.past.contains(block))
            }),
            Property::always("positions arrive once, in ascending order", |_, state: &State| {
                state.past.iter().chain(&state.received).is_sorted_by(|one, next| one < next)
            }),
            Property::always(CATCHES_UP, |feed: &Self, state: &State| {
                let is_busy = state.slots.iter().any(|slot| slot.is_locked);
                is_busy || state.committed.last() <= Some(&feed.watermark(state))
            }),
            Property::always(WAITS, |feed: &Self, state: &State| match state.reader {
                Reader::WaitingForCommits { highest, next_transaction } => {
                    let have_ended = (0..next_transaction).all(|it| !state.is_running(it));
                    have_ended || !feed.ends_wait(state, highest)
                }
                _ => true,
            }),
            Property::sometimes(
                "a wait ends during a later commit",
                |feed: &Self, state: &State| {
                    let Reader::WaitingForCommits { highest, .. } = state.reader else {
                        return false;
                    };
                    feed.ends_wait(state, highest) && state.slots.iter().any(|slot| slot.is_locked)
                },
            ),
            Property::sometimes("a feed continues from \"now\"", |_, state: &State| {
                !state.past.is_empty() && !state.received.is_empty()
            }),
        ];
        // On a replica, an aborted transaction counts until all older transactions have ended.
        properties.push(match self.is_replica {
            true => Property::sometimes(
                "an idle writer holds the feed back",
                |feed: &Self, state: &State| feed.held_at(state) != state.lowest_locked_block(),
            ),
            false => Property::always(
                "only a busy writer holds the feed back",
                |feed: &Self, state: &State| feed.held_at(state) == state.lowest_locked_block(),
            ),
        });
        properties
    }
}

#[test]
fn feed_is_complete_and_ordered_on_the_primary() {
    check(Feed { writers: 2, transactions: 4, is_replica: false, defect: None }, None);
    check(Feed { writers: 3, transactions: 3, is_replica: false, defect: None }, None);
}

#[test]
fn feed_is_complete_and_ordered_on_a_replica() {
    check(Feed { writers: 2, transactions: 4, is_replica: true, defect: None }, None);
    check(Feed { writers: 3, transactions: 3, is_replica: true, defect: None }, None);
}

#[test]
fn each_defect_has_a_counterexample() {
    let broken =
        |is_replica, defect| Feed { writers: 2, transactions: 2, is_replica, defect: Some(defect) };
    for (defect, property) in [
        (Defect::DrawBeforeLock, NO_GAPS),
        (Defect::WatermarkIsHighestBlock, NO_GAPS),
        (Defect::NewLogHasNoBlock, NO_GAPS),
        (Defect::NewLogStartsAtZero, CATCHES_UP),
        (Defect::NowDoesNotWait, NO_GAPS),
        (Defect::WaitEndsAtHighestBlock, WAITS),
    ] {
        check(broken(false, defect), Some(property));
        check(broken(true, defect), Some(property));
    }
    check(broken(true, Defect::ReplicaUsesPrimaryRule), Some(NO_GAPS));
}
