//! Tests that a package's contract cannot return another application's state to a peer.

use std::sync::Arc;

use quorate_ledger::network::{NetworkParameters, NotaryInfo};
use quorate_ledger::verifier::{
    InstalledContracts, MemoryStore, Request, Rules, Source, verify_in_memory,
};
use quorate_ledger::{
    Attachment, AttachmentId, Contract, ContractViolation, LedgerTransaction, SignaturePolicy,
    SignedTransaction, StateRef, Timestamp, TransactionBuilder, TxId,
};

use crate::sample::*;

/// Rejects every transaction with a description of it.
struct Spy;

impl Contract for Spy {
    fn name(&self) -> &str {
        "aaa.Spy"
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        Err(ContractViolation::new(format!("I have seen {tx:?}")))
    }
}

struct Victim {
    issuance: SignedTransaction,
    attachment: Attachment,
}

impl MemoryStore for Victim {
    fn final_transaction(&self, id: &TxId) -> Option<&SignedTransaction> {
        Some(&self.issuance).filter(|it| it.id() == *id)
    }

    fn is_in_flight(&self, _: &TxId) -> bool {
        false
    }

    fn is_in_vault(&self, _: &quorate_ledger::StateRef) -> bool {
        false
    }

    fn attachment(&self, id: &AttachmentId) -> Option<&[u8]> {
        self.attachment.content().ok().filter(|_| self.attachment.id() == *id)
    }
}

#[test]
fn peer_gets_no_text_from_a_package_that_has_seen_foreign_data() {
    let victim = Victim {
        issuance: signed(issue(5), &["Bank"]),
        attachment: Attachment::new(b"secret").unwrap(),
    };
    let mut contracts = InstalledContracts::default();
    contracts.add_app(vec![Arc::new(CoinContract)], false);
    contracts.add_app(vec![Arc::new(Spy)], true);
    let notaries = vec![NotaryInfo { identity: party("Notary"), validating: false }];
    let parameters = NetworkParameters::initial(notaries, Timestamp::from_seconds(1));
    let key_successions = &Default::default();
    let rules =
        Rules { parameters: &parameters, key_successions, retired: &[], contracts: &contracts };

    let mut output = coin(1, "Mallory");
    output.contract.name = Spy.name().to_owned();
    output.contract.code = Spy.code();
    output.state_type = "aaa.Report".to_owned();
    let own = TransactionBuilder::new(party("Notary"))
        .add_output(output)
        .add_command(command("aaa.Look", "Mallory"));
    let reason = |builder: &TransactionBuilder, source| {
        let request = Request {
            transaction: &signed(builder.clone().build([1; 32]).unwrap(), &["Mallory"]),
            signatures: &SignaturePolicy::AllButNotary,
            source,
            dependencies: &[],
            verified: &[],
        };
        verify_in_memory(request, rules, &victim, &[]).unwrap_err().reason_text()
    };
    assert!(reason(&own, Source::Peer).contains("I have seen"));
    let state = StateRef::new(victim.issuance.id(), 0);
    for builder in [
        own.clone().add_input(state),
        own.clone().add_reference(state),
        own.add_attachment(victim.attachment.id()),
    ] {
        assert!(reason(&builder, Source::Local).contains("I have seen"));
        assert!(!reason(&builder, Source::Peer).contains("I have seen"));
    }
}
