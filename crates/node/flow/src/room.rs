//! Room in memory for what has been said to flows and what they know.
//!
//! Messages are durable in the inbox and flows in the store, so neither has to stay in memory while it waits: what finds no
//! room is read again when somebody needs it. A party gets no more than is left free, so that one alone has half of the
//! room, and whoever comes later still finds some.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_identity::X500Name;

/// Something of which there is only so much.
pub(crate) struct Room {
    most: usize,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Default)]
struct Taken {
    all: usize,
    parties: BTreeMap<X500Name, usize>,
}

/// A part of the room, given back when dropped.
pub(crate) struct Place {
    taken: Arc<Mutex<Taken>>,
    party: X500Name,
    size: usize,
}

fn lock(taken: &Mutex<Taken>) -> MutexGuard<'_, Taken> {
    taken.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Room {
    pub(crate) fn new(most: usize) -> Self {
        Self {
            most,
            taken: Arc::default(),
        }
    }

    /// A place because of this party, if there is one for it.
    pub(crate) fn take(&self, party: &X500Name, size: usize) -> Option<Place> {
        let mut taken = lock(&self.taken);
        let free = self.most.saturating_sub(taken.all);
        let own = taken.parties.get(party).copied().unwrap_or_default();
        if own.saturating_add(size) > free {
            return None;
        }
        taken.all += size;
        *taken.parties.entry(party.clone()).or_default() += size;
        Some(Place {
            taken: Arc::clone(&self.taken),
            party: party.clone(),
            size,
        })
    }

    /// How much is taken.
    pub(crate) fn taken(&self) -> usize {
        lock(&self.taken).all
    }

    /// How much is taken because of this party.
    pub(crate) fn taken_by(&self, party: &X500Name) -> usize {
        let taken = lock(&self.taken);
        taken.parties.get(party).copied().unwrap_or_default()
    }
}

impl Place {
    pub(crate) fn size(&self) -> usize {
        self.size
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = lock(&self.taken);
        taken.all -= self.size;
        if let Some(own) = taken.parties.get_mut(&self.party) {
            *own -= self.size;
            if *own == 0 {
                taken.parties.remove(&self.party);
            }
        }
    }
}
