//! Queues the vault reads of users who are limited to accounts. They are customers, and must take
//! neither the flows' database connections nor each other's turns.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use quorate_node_api::Caller;
use quorate_runtime::tasks::lock;

type Turn = tokio::sync::Mutex<()>;

/// Runs one read at a time, and lets each user queue only one of its own for that.
#[derive(Default)]
pub(crate) struct LimitedReads {
    all: Turn,
    by_user: Mutex<HashMap<Arc<str>, Weak<Turn>>>,
}

impl LimitedReads {
    /// Awaits `read`, after its turn if `caller` is limited. Cancellation-safe if `read` is.
    pub(super) async fn run<T>(&self, caller: &Caller, read: impl Future<Output = T>) -> T {
        if caller.accounts().is_none() {
            return read.await;
        }
        let own = self.turn_of(&caller.user);
        let _own = own.lock().await;
        let _all = self.all.lock().await;
        read.await
    }

    fn turn_of(&self, user: &Arc<str>) -> Arc<Turn> {
        let mut by_user = lock(&self.by_user);
        by_user.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            by_user.retain(|_, turn| turn.strong_count() > 0);
            let turn = Arc::default();
            by_user.insert(Arc::clone(user), Arc::downgrade(&turn));
            turn
        })
    }
}
