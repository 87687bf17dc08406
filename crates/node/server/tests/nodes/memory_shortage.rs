//! Tests a node that temporarily cannot run a contract. The sandbox's tests cause a real shortage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_cash::{CashApp, CashContract};
use quorate_flow::{App, FlowRegistry};
use quorate_identity::SecureHash;
use quorate_ledger::{Contract, ContractViolation, LedgerTransaction};

use crate::world::*;

/// The cash contract, whose first run fails as in a sandbox that is out of memory.
#[derive(Clone, Default)]
struct FailsOnce(Arc<AtomicBool>);

impl App for FailsOnce {
    fn name(&self) -> &str {
        CashApp.name()
    }

    fn version(&self) -> u32 {
        CashApp.version()
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(self.clone())]
    }

    fn register_flows(&self, _: &mut FlowRegistry) {}
}

impl Contract for FailsOnce {
    fn name(&self) -> &str {
        CashContract.name()
    }

    fn code(&self) -> SecureHash {
        CashContract.code()
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        match self.0.swap(true, Ordering::Relaxed) {
            false => Err(ContractViolation::transient("the node is out of memory")),
            true => CashContract.verify(tx),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn validating_notary_retries_a_contract_that_it_could_not_run() {
    let notary = node_spec("Notary").with("notary.validating = true");
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB"), notary]).await;
    let app = FailsOnce::default();
    let apps: Vec<Arc<dyn App>> = vec![Arc::new(app.clone())];
    let configuration = load_configuration(&world.directory("Notary"));
    let notary = TestNetwork::launch_configured("Notary", configuration, apps, "1.2.3").await;
    let notary = notary.unwrap().wait_until_active().await.unwrap();
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    issue(&client, "10").await;
    pay(&client, "1", "PartyB").await.unwrap();
    assert!(app.0.load(Ordering::Relaxed));
    stop_all([a, b, notary]).await;
}
