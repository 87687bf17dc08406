//! A sample of every query and every reply, for the mutation tests and the fuzz targets.

#![allow(clippy::unwrap_used, reason = "the samples are constant")]
#![cfg_attr(not(feature = "fuzzing"), allow(unreachable_pub))]

use std::collections::BTreeSet;
use std::sync::LazyLock;

use borsh::BorshSerialize;
use quorate_flow::{ClientTag, Direction, StatesToRecord};
use quorate_identity::{KeyPair, Party, SecureHash, X500Name};
use quorate_ledger::{
    Command, ComponentGroup, FilteredTransaction, HashedTxId, NotaryStatus, NotaryStatusRequest,
    SignedNotaryStatus, SignedTransaction, StateRef, Timestamp, TransactionBuilder, TxId,
    sign_transaction,
};
use quorate_notary::Conflict;

use crate::deposit_queries::{ListParcels, StoreParcels};
use crate::key_succession_query::KeySuccessionsAfter;
use crate::ledger_queries::{
    CountExchanges, FetchAttachment, FetchSignatures, FetchTransactions, FindArchived,
    ListExchanges, ProveAttachment,
};
use crate::module_query::ModuleChunk;
use crate::notary_evidence::EvidenceQuery;
use crate::notary_queries::{FindCopies, GetReport, IsOpen, IsServing, Report, StatusQuery};
use crate::peer_queries::{self, PeerQuery, Ping, QueryError, Reply, decode_reply};
use crate::witness::{KeepRetirement, WitnessQuery};

type Decoder = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// One type of message.
pub struct Case {
    /// A valid encoding.
    pub sample: Vec<u8>,
    /// Decodes and uses bytes of that type. Returns whether they are valid.
    pub decode: Decoder,
}

/// `sample` has the encoding of a `Q`, whose fields may be private.
fn query<Q: PeerQuery>(sample: impl BorshSerialize) -> Case {
    let decode = |bytes: &[u8]| borsh::from_slice::<(String, Q)>(bytes).is_ok();
    Case { sample: borsh::to_vec(&(Q::NAME, sample)).unwrap(), decode: Box::new(decode) }
}

/// `response` has the encoding of a response to `Q`. `verify` makes the caller's checks.
fn verified_reply<Q: PeerQuery>(
    response: impl BorshSerialize,
    verify: impl Fn(Q::Response) -> bool + Send + Sync + 'static,
) -> Case {
    let decode = move |bytes: &[u8]| decode_reply::<Q>(bytes).is_ok_and(&verify);
    Case { sample: Reply::Response(response).encode(), decode: Box::new(decode) }
}

fn reply<Q: PeerQuery>(response: impl BorshSerialize) -> Case {
    verified_reply::<Q>(response, |_| true)
}

fn refusal() -> Case {
    let decode = |bytes: &[u8]| match decode_reply::<Ping>(bytes) {
        Err(QueryError::Refused(reason)) => {
            assert!(!reason.contains(char::is_control));
            true
        }
        _ => false,
    };
    Case { sample: peer_queries::refusal("reason"), decode: Box::new(decode) }
}

/// The cases. Add the request and the reply of each new [`PeerQuery`].
pub static QUERY_CASES: LazyLock<Vec<Case>> = LazyLock::new(|| {
    let [key, owner] = [1, 2].map(|seed| KeyPair::ed25519_from_seed(&[seed; 32]));
    let name = X500Name::new("Notary", "Oslo", "NO").unwrap();
    let notary = Party::new(name.clone(), key.public().clone());
    let hash = SecureHash::sha256(b"parent");
    let parent = TxId::new(hash);
    let ticket = hash;
    let state = StateRef::new(parent, 0);
    let wire = TransactionBuilder::new(notary.clone())
        .add_input(state)
        .add_command(Command::new("coin.Move", [owner.public().clone()]))
        .build([2; 32])
        .unwrap();
    let visible = [ComponentGroup::Inputs, ComponentGroup::Notary];
    let tear_off = FilteredTransaction::build(&wire, |part| visible.contains(&part.group()));
    let id = wire.id();
    let signature = sign_transaction(&key, &id);
    let transaction = SignedTransaction::unsigned(wire).sign(&owner).unwrap().sign(&key).unwrap();

    let states = StatesToRecord::OnlyRelevant;
    let exchange = (1_i64, id, Direction::Sent, true, states, states);
    let delivery = (1_u32, vec![(transaction, vec![(parent, ticket)])]);
    let evidence = (vec![(tear_off.unwrap(), signature.clone())], vec![parent], None::<u128>);
    let evidence_query = EvidenceQuery { notary, from: 0, require_recorded: true };
    let request =
        NotaryStatusRequest { nonce: [3; 16], states: vec![state], transactions: vec![id] };
    let status = NotaryStatus {
        spent: [(state, HashedTxId::of(&id))].into(),
        signatures: [(id, signature.clone())].into(),
    };
    let signer = key.public().clone();
    let succession =
        ((1_u32, hash, evidence_query.notary.clone(), signer.clone(), vec![hash]), key.sign(b""));
    let status = SignedNotaryStatus::sign(&key.into(), &request, status).unwrap();
    let at = Timestamp::from_seconds(1);
    let recent = vec![Conflict { at, requester: name.clone(), tx: id, state, state_count: 1 }];
    let report = Report { signed: 1, conflicts: 2, queued: 3, blocks: Some((4, 5)), recent };
    vec![
        refusal(),
        query::<Ping>(Ping),
        reply::<Ping>(()),
        query::<CountExchanges>(Some((1_i64, id))),
        reply::<CountExchanges>(1_u64),
        query::<ListExchanges>(Some((1_i64, id))),
        reply::<ListExchanges>(vec![(exchange, None::<ClientTag>)]),
        query::<FindArchived>(vec![id, parent]),
        reply::<FindArchived>(vec![id]),
        query::<FetchTransactions>((vec![(id, None), (parent, Some(ticket))], 1_u32)),
        verified_reply::<FetchTransactions>(delivery, |delivery| {
            delivery.transactions.iter().all(|(it, _)| it.verify_required_signatures().is_ok())
        }),
        query::<FetchAttachment>((id, Some(ticket), hash, 0_u64)),
        reply::<FetchAttachment>(Some((8_u64, vec![4_u8; 8]))),
        query::<ProveAttachment>((id, Some(ticket), hash)),
        reply::<ProveAttachment>(Some(hash)),
        query::<ModuleChunk>((hash, BTreeSet::from([hash, SecureHash::ZERO]), 1_u32)),
        reply::<ModuleChunk>(vec![5_u8; 8]),
        query::<StoreParcels>(vec![vec![7_u8; 8]]),
        reply::<StoreParcels>((([8_u8; 16], 1_i64), 2_u64, 3_u64, 4_u64, 5_u64)),
        query::<ListParcels>(1_u64),
        reply::<ListParcels>((9_u64, vec![(1_u64, at, vec![7_u8; 8])])),
        query::<IsServing>(IsServing),
        reply::<IsServing>(true),
        query::<GetReport>(GetReport),
        reply::<GetReport>(report),
        query::<WitnessQuery>(WitnessQuery),
        reply::<WitnessQuery>(vec![(name, vec![vec![6_u8]])]),
        query::<EvidenceQuery>(&evidence_query),
        verified_reply::<EvidenceQuery>(evidence, move |page| {
            page.verify(&evidence_query).is_some()
        }),
        query::<StatusQuery>((&request, Some(vec![6_u8]))),
        verified_reply::<StatusQuery>((status, None::<Vec<u8>>), move |(status, _)| {
            status.verify(&signer, &request).is_some()
        }),
        query::<FetchSignatures>((id, [2_u8; 32])),
        reply::<FetchSignatures>(vec![signature]),
        query::<IsOpen>(IsOpen),
        reply::<IsOpen>(true),
        query::<FindCopies>(vec![id, parent]),
        reply::<FindCopies>((([8_u8; 16], 1_i64), Some(hash), vec![0_u8, 2])),
        query::<KeepRetirement>(vec![6_u8]),
        reply::<KeepRetirement>(()),
        query::<KeySuccessionsAfter>(1_u32),
        reply::<KeySuccessionsAfter>(vec![succession]),
    ]
});

#[cfg(test)]
mod tests;
