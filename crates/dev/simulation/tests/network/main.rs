//! Runs a network of production nodes on one thread, with simulated time, network, databases and
//! randomness (decision 0063). A seed determines the whole run.
//!
//! A failure prints the command that replays its seed with the nodes' logs. Start reading at
//! [`scenario::run`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `runner` | Runs each seed in a process of its own |
//! | `scenario` | The phases of a run |
//! | `oracle` | Checks the ledgers, and the books of each key, when the network is idle |
//! | `faults`, `workload`, `operator` | What happens to the network: faults, clients and recoveries |
//! | `key_succession` | Replaces a member's key, which the hostile member has stolen |
//! | `nodes`, `template` | The nodes and their instances; their keys and configuration |
//! | `app`, `hostile_app` | The application of the honest members, and that of a hostile one |
//! | `os` | The operating system below the nodes |
//! | `history` | Checks the rules at every commit |
//! | `random`, `trace` | The run's randomness, clock and record of events |

mod app;
mod archiving;
mod faults;
mod history;
mod hostile_app;
mod key_succession;
mod nodes;
mod operator;
mod oracle;
mod os;
mod random;
mod runner;
mod scenario;
mod template;
mod trace;
mod workload;

use quorate_testkit::tier;

use crate::runner::Runner;

/// The environment variable that replaces the number of seeds.
const COUNT_VARIABLE: &str = "TEST_SEEDS";

#[test]
fn network_keeps_its_guarantees() {
    let count = std::env::var(COUNT_VARIABLE).map(|it| it.parse().expect("a number of seeds"));
    let count = count.unwrap_or(tier::scale(6, 100));
    let totals = Runner::new().run_all(tier::seeds(count, count));
    // The runs prove nothing unless flows completed and faults occurred.
    assert!(totals.get("result completed") > 4 * count, "{totals}");
    if count >= 100 {
        for counter in faults::COUNTERS
            .into_iter()
            .chain(workload::COUNTERS)
            .chain(key_succession::COUNTERS)
            .chain(archiving::COUNTERS)
        {
            assert!(totals.get(counter) > 0, "no run had a {counter}");
        }
    }
}

#[test]
fn same_seed_gives_the_same_trace() {
    for seed in tier::seeds(1, 10) {
        // Each runner generates its own certificates and directories.
        let [first, second] = [(); 2].map(|()| Runner::new().trace_of(seed));
        for (first, second) in first.iter().zip(&second) {
            assert_eq!(first, second, "the traces of seed {seed} diverge");
        }
        assert_eq!(first.len(), second.len());
    }
}

#[test]
#[ignore = "replays the seed in TEST_SEED"]
fn replay_seed() {
    runner::run_here(tier::replay_seed());
}
