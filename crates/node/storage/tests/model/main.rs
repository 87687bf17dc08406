//! Exhaustive models of decisions 0064 and 0065, in which the commits of different writers overlap.
//!
//! Stateright visits every reachable state of a small system. An `always` property holds in each
//! state, and a `sometimes` property in at least one. Broken variants show that each rule is needed.
//! The models share no code with the crate, so repeat each change of a rule here.

mod feed;
mod rollback;

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

/// Asserts that the property `violated` has a counterexample or, for `None`, that all hold.
#[expect(clippy::print_stdout, reason = "`--nocapture` shows state counts and counterexamples")]
fn check<M>(model: M, violated: Option<&'static str>)
where
    M: Model + Send + Sync + 'static,
    M::State: Debug + Hash + Clone + PartialEq + Send + Sync,
    M::Action: Debug + Clone + PartialEq,
{
    let goal = HasDiscoveries::AnyOf(violated.into_iter().collect());
    let checker = model.checker().finish_when(goal).spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    match violated {
        Some(property) => println!("{:?}", checker.assert_any_discovery(property).into_actions()),
        None => checker.assert_properties(),
    }
}
