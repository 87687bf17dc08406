//! Tests of vaults with coins of two versions of the cash contract.

use quorate_cash::CashContract;
use quorate_flow::FlowRegistry;
use quorate_identity::SecureHash;
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{Contract, ContractViolation, LedgerTransaction};

use super::*;

/// The cash application and its contract under another code, with these predecessors.
pub(crate) struct Version2(pub(crate) Vec<SecureHash>);

impl Contract for Version2 {
    fn name(&self) -> &str {
        CashContract.name()
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        CashContract.verify(tx)
    }

    fn predecessors(&self) -> Vec<SecureHash> {
        self.0.clone()
    }
}

impl App for Version2 {
    fn name(&self) -> &str {
        CashApp.name()
    }

    fn version(&self) -> u32 {
        2
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(Self(self.0.clone()))]
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        CashApp.schemas()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        CashApp.register_flows(registry);
    }
}

/// Returns a network in which Alice has 5 of the first version, and 4 twice of the second.
fn mixed_net(predecessors: &[SecureHash]) -> MockNetwork {
    let mut net = net();
    issue(&mut net, "Alice", "5");
    for node in ["Alice", "Bob"] {
        net.install(node, Arc::new(Version2(predecessors.to_vec())));
    }
    issue(&mut net, "Alice", "4");
    issue(&mut net, "Alice", "4");
    net
}

#[test]
fn payment_upgrades_coins_despite_crashes() {
    let mut net = mixed_net(&[CashContract.code()]);
    net.crash_at_every_commit();
    pay(&mut net, "Alice", "12", "Bob");
    assert_eq!(balance(&net, "Alice"), "1.00 GBP");
    assert_eq!(balance(&net, "Bob"), "12.00 GBP");
}

#[test]
fn coin_that_cannot_be_upgraded_does_not_block_the_others() {
    let mut net = mixed_net(&[]);
    let error = failure(net.run("Alice", parse::<Payment>(payment("12", "Bob"))));
    assert_contains(&error, "does not upgrade from cash.Cash");
    pay(&mut net, "Alice", "8", "Bob");
    pay(&mut net, "Alice", "5", "Bob");
    assert_eq!(balance(&net, "Bob"), "13.00 GBP");
}
