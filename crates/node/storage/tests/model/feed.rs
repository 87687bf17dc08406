//! Writers draw blocks of positions and commit in any order. A feed reads up to the watermark.
//!
//! A block has one position. Readers change nothing, so one reader stands for all: if it receives
//! positions only in ascending order and without gaps, all readers receive the same order.

use std::collections::BTreeSet;

use stateright::{Model, Property};

use crate::check;

const NO_GAPS: &str = "the reader misses no commit";
const CATCHES_UP: &str = "the watermark reaches every commit once the writers are idle";

#[derive(Clone, Copy, PartialEq)]
enum Defect {
    DrawBeforeLock,
    WatermarkIsHighestBlock,
    NewLogHasNoBlock,
    NewLogStartsAtZero,
    NowDoesNotWait,
}

struct Feed {
    writers: usize,
    /// The limit on transactions, including those that abort.
    transactions: u8,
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
    /// The transaction that opens a log draws no block, because no snapshot shows its new row.
    OpenLog(usize),
    RequestNow,
    TakeWatermark,
    Read,
}

impl State {
    fn highest_block(&self) -> u8 {
        self.slots.iter().filter_map(|slot| slot.stored).max().unwrap_or(0)
    }
}

impl Feed {
    fn watermark(&self, state: &State) -> u8 {
        if self.defect == Some(Defect::WatermarkIsHighestBlock) {
            return state.highest_block();
        }
        let running = state.slots.iter().filter(|slot| slot.is_locked);
        let oldest = running.filter_map(|slot| slot.xmax).min().unwrap_or(state.next_transaction);
        let changing = state.slots.iter().filter(|slot| slot.xmax >= Some(oldest));
        changing.filter_map(|slot| slot.stored).fold(state.highest_block(), u8::min)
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
            Reader::New => actions.extend([Action::RequestNow, Action::TakeWatermark]),
            Reader::Waiting(_) | Reader::Idle => actions.push(Action::TakeWatermark),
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
            Action::TakeWatermark => match (&state.reader, self.watermark(state)) {
                (&Reader::Waiting(now), watermark) => {
                    if watermark < now && self.defect != Some(Defect::NowDoesNotWait) {
                        return None;
                    }
                    next.reader = Reader::Idle;
                    next.cursor = now;
                    next.past = state.committed.range(..=now).copied().collect();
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
        vec![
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
            Property::sometimes("a feed continues from \"now\"", |_, state: &State| {
                !state.past.is_empty() && !state.received.is_empty()
            }),
            // An aborted transaction counts until all older transactions have ended.
            Property::sometimes(
                "an idle writer holds the feed back",
                |feed: &Self, state: &State| {
                    let busy = state.slots.iter().filter(|slot| slot.is_locked);
                    let needed = busy.filter_map(|slot| slot.stored).min();
                    Some(feed.watermark(state)) < needed
                },
            ),
        ]
    }
}

#[test]
fn feed_is_complete_and_ordered() {
    check(Feed { writers: 2, transactions: 4, defect: None }, None);
    check(Feed { writers: 3, transactions: 3, defect: None }, None);
}

#[test]
fn each_defect_has_a_counterexample() {
    for (defect, property) in [
        (Defect::DrawBeforeLock, NO_GAPS),
        (Defect::WatermarkIsHighestBlock, NO_GAPS),
        (Defect::NewLogHasNoBlock, NO_GAPS),
        (Defect::NewLogStartsAtZero, CATCHES_UP),
        (Defect::NowDoesNotWait, NO_GAPS),
    ] {
        check(Feed { writers: 2, transactions: 2, defect: Some(defect) }, Some(property));
    }
}
