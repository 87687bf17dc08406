//! Passes hostile bytes to the decoders of every query and every reply.

use std::slice;
use std::sync::LazyLock;

use proptest::prelude::*;
use quorate_flow::{ClientTag, Direction, StatesToRecord};
use quorate_identity::{KeyPair, Party, SecureHash};
use quorate_ledger::{
    Command, ComponentGroup, FilteredTransaction, HashedTxId, NotaryStatus, NotaryStatusRequest,
    SignedNotaryStatus, SignedTransaction, StateRef, TransactionBuilder, TxId, sign_transaction,
};
use quorate_testkit::{hostile, own_process};

use super::*;
use crate::ledger_queries::{
    CountExchanges, Delivery, Exchange, FetchAttachment, FetchTransactions, ListExchanges,
};
use crate::notary_evidence::{EvidencePage, EvidenceQuery};

/// A valid encoding, and a function that decodes and uses bytes of the same type.
type Case = (Vec<u8>, Box<dyn Fn(&[u8]) + Send + Sync>);

/// `sample` has the encoding of a `T`, whose fields may be private.
fn case<T: BorshDeserialize>(
    sample: impl BorshSerialize,
    consume: impl Fn(T) + Send + Sync + 'static,
) -> Case {
    let sample = borsh::to_vec(&sample).unwrap();
    let is_valid = borsh::from_slice::<T>(&sample).is_ok();
    assert!(is_valid, "{}", std::any::type_name::<T>());
    let decode = move |bytes: &[u8]| {
        if let Ok(value) = borsh::from_slice(bytes) {
            consume(value);
        }
    };
    (sample, Box::new(decode))
}

fn decoding<T: BorshDeserialize + 'static>(sample: impl BorshSerialize) -> Case {
    case(sample, drop::<T>)
}

static CASES: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let [key, owner] = [1, 2].map(|seed| KeyPair::ed25519_from_seed(&[seed; 32]));
    let name = X500Name::new("Notary", "Oslo", "NO").unwrap();
    let notary = Party::new(name.clone(), key.public().clone());
    let hash = SecureHash::sha256(b"parent");
    let (parent, ticket) = (TxId::new(hash), (1_u8, hash));
    let state = StateRef::new(parent, 0);
    let wire = TransactionBuilder::new(notary.clone())
        .add_input(state)
        .add_command(Command::new("coin.Move", [owner.public().clone()]))
        .build([2; 32])
        .unwrap();
    let visible = [ComponentGroup::Inputs, ComponentGroup::Notary];
    let tear_off = FilteredTransaction::build(&wire, |part| visible.contains(&part.group()));
    let (id, signature) = (wire.id(), sign_transaction(&key, &wire.id()));
    let transaction = SignedTransaction::unsigned(wire).sign(&owner).unwrap();

    let states = StatesToRecord::OnlyRelevant;
    let exchange = (1_i64, id, Direction::Sent, true, states, states);
    let exchanges = vec![(exchange, None::<ClientTag>)];
    let delivery = (1_u32, vec![(transaction, vec![(parent, ticket)])]);
    let evidence = (vec![(tear_off.unwrap(), signature.clone())], Some(1_u128));
    let query = EvidenceQuery { notary, from: 0 };
    let request =
        NotaryStatusRequest { nonce: [3; 16], states: vec![state], transactions: vec![id] };
    let status = NotaryStatus {
        spent: [(state, HashedTxId::of(&id))].into(),
        signatures: [(id, signature)].into(),
    };
    let signer = key.public().clone();
    let status = SignedNotaryStatus::sign(&key.into(), &request, status).unwrap();
    vec![
        decoding::<String>(Ping::NAME),
        decoding::<CountExchanges>(Some((1_i64, id))),
        decoding::<ListExchanges>(Some((1_i64, id))),
        decoding::<FetchTransactions>((vec![(id, None), (parent, Some(ticket))], 1_u32)),
        decoding::<FetchAttachment>((id, Some(ticket), hash)),
        decoding::<EvidenceQuery>(&query),
        decoding::<NotaryStatusRequest>(&request),
        decoding::<Reply<u64>>(Reply::<()>::Refused("reason".to_owned())),
        decoding::<Reply<Vec<Exchange>>>(Reply::Response(exchanges)),
        decoding::<Reply<Option<Vec<u8>>>>(Reply::Response(Some(vec![4_u8; 8]))),
        decoding::<Reply<Vec<(X500Name, Vec<u8>)>>>(Reply::Response(vec![(name, vec![5_u8])])),
        case(delivery, |delivery: Delivery| {
            for (transaction, _) in delivery.transactions {
                let _ = transaction.verify_required_signatures();
            }
        }),
        case(evidence, move |page: EvidencePage| drop(page.verify(&query))),
        case(status, move |status: SignedNotaryStatus| {
            drop(status.verify(&signer, &request));
        }),
    ]
});

#[test]
fn false_lengths_allocate_nothing() {
    own_process::run(|| {
        for (sample, decode) in CASES.iter() {
            hostile::check_false_lengths(slice::from_ref(sample), decode);
        }
    });
}

proptest! {
    #[test]
    fn hostile_bytes_do_not_panic(seed: u64, noise: Vec<u8>) {
        for (sample, decode) in CASES.iter() {
            for input in hostile::inputs(slice::from_ref(sample), seed, &noise) {
                decode(&input);
            }
        }
    }
}
