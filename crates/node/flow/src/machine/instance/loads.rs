//! Tracks the requests to load a flow from the store, whose results may arrive late.

#[derive(Default)]
pub(super) struct Loads {
    /// True if a load of the flow from the store was requested and not cancelled. If false, the
    /// result of an outstanding load is ignored.
    is_wanted: bool,
    outstanding: u32,
}

impl Loads {
    pub(super) fn request(&mut self) {
        self.is_wanted = true;
        self.outstanding += 1;
    }

    pub(super) fn cancel(&mut self) {
        self.is_wanted = false;
    }

    pub(super) fn complete(&mut self) {
        self.outstanding = self.outstanding.saturating_sub(1);
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    pub(super) fn outstanding(&self) -> u32 {
        self.outstanding
    }
}
