//! Tests the transfer of backchains: with the offer, in pages, across crashes, and from a hostile
//! sender.

use std::sync::Arc;
use std::time::Duration;

use quorate_app_test::{MockNetwork, key, party};
use quorate_cash::{CashContract, IssuanceReference, IssueAndPay, Payment, Token, cash};
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry, StatesToRecord};
use quorate_identity::SecureHash;
use quorate_ledger::{
    Contract, SignedTransaction, StateRef, TransactionBuilder, TransactionState, TxId,
};
use quorate_testkit::{assert_contains, tier};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{balance, crashing_net, failure, issue, name, net, parse, pay, payment};

/// The value of each coin in a history, in pence.
const COIN: i64 = 100;

/// Returns a final transaction that turns `inputs` into coins of these values, all of them Alice's.
fn transaction(inputs: &[StateRef], outputs: &[i64]) -> SignedTransaction {
    let alice = party("Alice");
    let notary = party("Notary");
    let token = Token {
        unit: "GBP".parse().unwrap(),
        issuer: alice.clone(),
        reference: IssuanceReference::default(),
    };
    let mut builder = TransactionBuilder::new(notary.clone()).add_command(match inputs {
        [] => token.issue_command(),
        _ => cash::move_command([alice.owning_key.clone()]),
    });
    for input in inputs {
        builder = builder.add_input(*input);
    }
    for quantity in outputs {
        let coin = token.held_by(&alice, *quantity);
        let state = TransactionState::new(&coin, CashContract.code(), notary.clone());
        builder = builder.add_output(state);
    }
    let unsigned = SignedTransaction::unsigned(builder.build([7; 32]).unwrap());
    let signed = unsigned.sign(&key("Alice")).unwrap();
    signed.sign(&key("Notary")).unwrap()
}

/// Returns an issuance of `width` coins, `length` transactions that each move one or two random
/// coins, and one that merges all coins. The paths to an ancestor differ widely in length.
fn history(width: u32, length: usize) -> Vec<SignedTransaction> {
    let mut all = vec![transaction(&[], &vec![COIN; width as usize])];
    let mut coins: Vec<_> = (0..width).map(|n| StateRef::new(all[0].id(), n)).collect();
    for number in 0..length {
        let random = SecureHash::sha256(&number.to_le_bytes());
        let mut inputs = Vec::new();
        for byte in &random.as_bytes()[..coins.len().min(2)] {
            // The minimum makes the first coins move often, and the last ones rarely.
            let index = usize::from(byte % 16).min(usize::from(byte / 16)) % coins.len();
            inputs.push(coins.remove(index));
        }
        let moved = transaction(&inputs, &vec![COIN; inputs.len()]);
        let outputs = (0..inputs.len() as u32).map(|index| StateRef::new(moved.id(), index));
        coins.splice(..0, outputs);
        all.push(moved);
    }
    all.push(transaction(&coins, &[COIN * i64::from(width)]));
    all
}

fn store(net: &mut MockNetwork, node: &str, transactions: &[SignedTransaction]) {
    for transaction in transactions {
        net.import(node, transaction.clone(), StatesToRecord::None);
    }
}

/// Gives Alice a history, and the outputs of its last transaction.
fn give(net: &mut MockNetwork, history: &[SignedTransaction]) {
    store(net, "Alice", history);
    let last = history.last().unwrap().clone();
    net.import("Alice", last, StatesToRecord::OnlyRelevant);
}

/// Returns the number and the total size of the messages since the previous call.
fn traffic(net: &mut MockNetwork) -> (usize, usize) {
    let sent = net.take_messages();
    (sent.len(), sent.iter().map(|it| it.encode().len()).sum())
}

fn size(transactions: &[SignedTransaction]) -> usize {
    let sizes = transactions.iter().map(SignedTransaction::encoded_len);
    sizes.sum()
}

/// The messages are the offer, its acceptance, the notarisation request and the signatures. The
/// count leaves out the notary's response.
#[test]
fn ordinary_payments_need_no_request_for_history() {
    let mut net = net();
    net.run("Alice", parse::<IssueAndPay>(payment("5", "Bob"))).unwrap();
    assert_eq!(traffic(&mut net).0, 4);
    issue(&mut net, "Alice", "100");
    for recipient in ["Carol", "Carol", "Carol", "Bob"] {
        pay(&mut net, "Alice", "1", recipient);
        assert_eq!(traffic(&mut net).0, 4);
    }
}

#[test]
fn long_backchain_is_staged_and_resumes_after_every_commit() {
    for width in [1, 20] {
        let history = history(width, tier::scale(600, 5_000));
        let mut net = crashing_net();
        give(&mut net, &history);
        pay(&mut net, "Alice", "1", "Bob");
        assert_eq!(balance(&net, "Bob"), "1.00 GBP");
        assert_eq!(net.node("Bob").transactions().len(), history.len() + 1);
        assert_eq!(net.node("Bob").statistics().staged_transfers, 1);
        let (messages, bytes) = traffic(&mut net);
        assert!(messages < history.len() / 10, "{messages}");
        assert!(bytes < 3 * size(&history), "{bytes}");
        for node in ["Alice", "Bob"] {
            let journal = net.node(node).statistics().largest_journal_bytes;
            assert!(journal < 250_000, "{node}: {journal}");
        }
    }
}

#[test]
fn history_that_the_receiver_has_is_not_sent_again() {
    let history = history(1, 300);
    let (known, new) = history.split_at(history.len() - 30);
    let mut net = net();
    give(&mut net, &history);
    store(&mut net, "Bob", known);
    pay(&mut net, "Alice", "1", "Bob");
    let (_, bytes) = traffic(&mut net);
    assert!(bytes < 3 * size(new), "{bytes}");
    // A short transfer needs no commits of its own: one per message suffices.
    let bob = net.node("Bob").statistics();
    assert_eq!((bob.staged_transfers, bob.commits), (0, 3));
}

#[test]
fn nothing_is_recorded_if_an_ancestor_is_invalid() {
    let mut history = history(1, 600);
    // The newest transactions are verified last. This one creates money.
    for _ in 0..2 {
        let input = StateRef::new(history.last().unwrap().id(), 0);
        history.push(transaction(&[input], &[2 * COIN]));
    }
    let mut net = net();
    give(&mut net, &history);
    let error = failure(net.run("Alice", parse::<Payment>(payment("1", "Bob"))));
    let invalid = history[history.len() - 2].id();
    assert_contains(&error, &format!("transaction {invalid} is not valid"));
    assert!(net.node("Bob").transactions().is_empty());
}

#[test]
fn peer_cannot_stage_more_than_its_limit() {
    let mut net = net();
    net.edit_network_view("Bob", |view| {
        view.backchain_limits.max_staged_bytes_per_peer = 100_000;
    });
    give(&mut net, &history(1, 300));
    let error = failure(net.run("Alice", parse::<Payment>(payment("1", "Bob"))));
    assert_contains(&error, "backchain.maxStagedBytesPerPeer");
    assert_eq!(net.node("Bob").statistics().staged_transfers, 0);
}

#[test]
fn payment_error_names_the_backchain_limit() {
    let mut net = net();
    net.edit_network_view("Bob", |view| {
        view.backchain_limits.max_transactions = 100;
    });
    give(&mut net, &history(1, 150));
    let error = failure(net.run("Alice", parse::<Payment>(payment("1", "Bob"))));
    assert_contains(&error, "backchain.maxTransactions");
    assert_contains(&error, "Without those outputs: not enough cash");
}

#[test]
fn third_long_transfer_from_a_peer_waits_for_the_others() {
    let mut history = history(1, 500);
    let input = StateRef::new(history.last().unwrap().id(), 0);
    history.push(transaction(&[input], &[30, 30, 40]));
    let mut net = net();
    give(&mut net, &history);
    let flows = [(); 3].map(|()| net.start("Alice", parse::<Payment>(payment("0.30", "Bob"))));
    net.run_until_idle();
    assert_eq!(balance(&net, "Bob"), "0.60 GBP");
    net.take_messages();
    net.advance(Duration::from_secs(1));
    net.settle();
    for flow in flows {
        net.result(&flow).unwrap();
    }
    // The others have delivered the rest. The payer shows one page of it, and then only the
    // acceptance and what follows it are left.
    assert_eq!(traffic(&mut net).0, 2 + 3);
}

struct HostileApp;

impl App for HostileApp {
    fn name(&self) -> &str {
        "hostile"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<RawOffer>();
    }
}

/// Offers Bob a transaction as a payment, and answers his requests with prepared pages.
#[derive(Serialize, Deserialize)]
struct RawOffer {
    transaction: TxId,
    ancestors: Vec<TxId>,
    pages: Vec<Vec<TxId>>,
}

impl Flow for RawOffer {
    const NAME: &'static str = "hostile.RawOffer";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let session = ctx.session_for(&party("Bob").name, Payment::NAME).await?;
        let transaction = ctx.transactions(vec![self.transaction]).await?.remove(0);
        // The numbers of the variants of the transaction exchange message.
        const OFFER: u8 = 0;
        const DELIVER: u8 = 2;
        let ancestors = ctx.transactions(self.ancestors).await?;
        let offer = borsh::to_vec(&(OFFER, transaction, ancestors));
        session.send_bytes(offer.unwrap()).await?;
        for page in self.pages {
            session.receive_bytes().await?;
            // The node loads a repeated transaction only once.
            let distinct = ctx.transactions(page.clone()).await?;
            let find = |id: &TxId| distinct.iter().find(|it| it.id() == *id).unwrap();
            let page = borsh::to_vec(&(DELIVER, Vec::from_iter(page.iter().map(find))));
            session.send_bytes(page.unwrap()).await?;
        }
        session.receive_bytes().await.map(drop)
    }
}

#[test]
fn hostile_sender_gets_nothing_recorded() {
    let history = history(1, 505);
    let unrelated = transaction(&[], &[5]);
    let newest_first: Vec<TxId> = history.iter().rev().map(SignedTransaction::id).collect();
    let offered = newest_first[0];
    let all = &newest_first[1..];
    let parent = all[0];
    let unrelated_id = unrelated.id();
    let pages = |length: usize| Vec::from_iter(all.chunks(length).map(<[TxId]>::to_vec));
    for (ancestors, pages, max_transactions, reason) in [
        (vec![unrelated_id], vec![], 1_000, "was not requested"),
        (vec![], vec![vec![parent, unrelated_id]], 1_000, "not requested"),
        (vec![], vec![vec![parent, parent]], 1_000, "not requested"),
        (vec![], vec![vec![parent]; 2], 1_000, "was not requested"),
        (vec![], vec![vec![]], 1_000, "does not have transaction"),
        (vec![], pages(501), 1_000, "too many transactions"),
        (vec![], pages(200), 300, "limit of 300 transactions"),
        // The backchain is valid, but the application rejects a payment that does not pay Bob.
        (vec![], pages(500), 1_000, "O=Bob"),
    ] {
        let mut net = net();
        net.install("Alice", Arc::new(HostileApp));
        net.edit_network_view("Bob", |view| {
            view.backchain_limits.max_transactions = max_transactions;
        });
        store(&mut net, "Alice", &history);
        store(&mut net, "Alice", std::slice::from_ref(&unrelated));
        let offer = json!({ "transaction": offered, "ancestors": ancestors, "pages": pages });
        let error = failure(net.run("Alice", parse::<RawOffer>(offer)));
        assert_contains(&error, &format!("reported by {}", name("Bob")));
        assert_contains(&error, reason);
        assert!(net.node("Bob").transactions().is_empty(), "{reason}");
    }
}
