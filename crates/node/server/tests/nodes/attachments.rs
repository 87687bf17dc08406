//! Tests that an attachment which exceeds the message limit travels in pieces (decision 0070).

use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry};
use quorate_ledger::limits::{MAX_ATTACHMENT_BYTES, MIN_MESSAGE_BYTES};
use quorate_ledger::{AttachmentId, Command, Contract, StateRef, TransactionBuilder};
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_bootstrap::BootstrapOptions;
use quorate_rpc::Client;
use quorate_rpc::api::FlowKey;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use rstest::rstest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::app::{Share, sign};
use crate::deposits::{Give, start_giver};
use crate::ledger_recovery::{delete_database, lose_deposits, recover, rows, wait_until_idle};
use crate::world::*;

/// It has 19 pieces in a transfer, and 2 in a deposit.
fn content() -> Vec<u8> {
    Vec::from_iter((0..300_000_u32).flat_map(u32::to_le_bytes))
}

async fn network(specs: Vec<NodeSpec>) -> TestNetwork {
    let world = TestNetwork::new(specs).await;
    let options = BootstrapOptions {
        max_message_size: Some(MIN_MESSAGE_BYTES as u64),
        max_transaction_size: Some(524_288_000),
        ..BootstrapOptions::default()
    };
    world.bootstrap(options).await;
    world
}

/// Returns the arguments of a payment to PartyB that has `content` as its attachment.
async fn gift(payer: &Client, content: &[u8]) -> Value {
    let coin = StateRef::new(issue(payer, "10").await, 0);
    let attachment = Some(payer.upload_attachment(content).await.unwrap());
    json!(Give { coin, attachment, is_informed: false })
}

async fn assert_stored(client: &Client) {
    let content = content();
    assert!(client.open_attachment(AttachmentId::of(&content)).await.unwrap() == content);
}

async fn has_rows(world: &TestNetwork, organisation: &str, source: &str) -> bool {
    !rows(world, organisation, &format!("SELECT 1 FROM {source}")).await.is_empty()
}

#[tokio::test(flavor = "multi_thread")]
async fn attachment_reaches_the_payee_a_validating_notary_and_a_later_owner() {
    let notary = node_spec("Notary").with("notary { validating = true }");
    let parties = [node_spec("PartyA"), node_spec("PartyB").on_postgres(), node_spec("PartyC")];
    let world = network(parties.into_iter().chain([notary]).collect()).await;
    let [b, c, notary] = world.start_all(["PartyB", "PartyC", "Notary"]).await;
    let a = start_giver(&world).await;
    let [payer, payee, next] = [a.client().await, b.client().await, c.client().await];
    run_ok(&payer, Give::NAME, gift(&payer, &content()).await).await;
    wait_until_idle([&payer, &payee]).await;
    // An offer carries 16 ancestors, so the attachment is named in a page.
    for _ in 0..17 {
        pay(&payee, "10", "PartyB").await.unwrap();
    }
    pay(&payee, "10", "PartyC").await.unwrap();
    wait_until_idle([&payee, &next]).await;
    assert_eq!(balance(&next).await, 1_000);
    for client in [payee, next, notary.client().await] {
        assert_stored(&client).await;
    }
    stop_all([a, b, c, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_resumes_after_both_nodes_restart() {
    let world = network(two_parties_and_notary()).await;
    let notary = world.start("Notary").await;
    let a = start_giver(&world).await;
    let payer = a.client().await;
    let flow = start_flow(&payer, Give::NAME, gift(&payer, &content()).await).await.id().clone();
    // The nodes take turns: the offer, its request, the first piece, and the next request.
    for turn in 0..2 {
        wait_until_queued(&payer, "PartyB", 1).await;
        assert!(payer.pause_flow(flow.clone()).await.unwrap());
        let b = world.start("PartyB").await;
        until("the payee has responded", async || {
            has_rows(&world, "PartyA", "inbox").await
                && !has_rows(&world, "PartyA", "outbox").await
                && (turn == 0 || has_rows(&world, "PartyB", "attachment_drafts").await)
                && !has_rows(&world, "PartyB", "outbox").await
        })
        .await;
        b.stop().await;
        if turn == 0 {
            assert!(payer.retry_flow(flow.clone()).await.unwrap());
        }
    }
    a.stop().await;
    let draft = rows(&world, "PartyB", "SELECT content_id FROM attachment_drafts").await;
    assert!(has_rows(&world, "PartyB", "attachment_drafts WHERE size = 65504").await);
    for party in ["PartyA", "PartyB"] {
        assert!(!has_rows(&world, party, "journal WHERE LENGTH(entries) > 10000").await);
    }

    let b = world.start("PartyB").await;
    let a = start_giver(&world).await;
    let [payer, payee] = [a.client().await, b.client().await];
    assert!(payer.retry_flow(flow).await.unwrap());
    wait_until_idle([&payer, &payee]).await;
    assert_eq!(balance(&payee).await, 1_000);
    assert_stored(&payee).await;
    assert_eq!(rows(&world, "PartyB", "SELECT content_id FROM attachments").await, draft);
    stop_all([a, b, notary]).await;
}

#[derive(PartialEq)]
enum Source {
    Deposit,
    RepairedDeposit,
    Payer,
}

#[rstest]
#[case::deposit(Source::Deposit)]
#[case::repaired_deposit(Source::RepairedDeposit)]
#[case::payer(Source::Payer)]
#[tokio::test(flavor = "multi_thread")]
async fn payee_recovers_the_attachment_and_can_spend(#[case] source: Source) {
    let world = network(two_parties_and_notary()).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_giver(&world).await;
    let payer = a.client().await;
    run_ok(&payer, Give::NAME, gift(&payer, &content()).await).await;
    wait_until_idle([&payer, &b.client().await]).await;
    b.stop().await;
    if source != Source::Deposit {
        lose_deposits(&world, "PartyB").await;
    }
    if source == Source::RepairedDeposit {
        let forget = "DELETE FROM settings WHERE name LIKE 'deposits%'";
        crate::ledger_recovery::edit_database(&world, "PartyB", forget).await;
        let b = world.start("PartyB").await;
        let marks = "settings WHERE name LIKE 'depositsRepaired%'";
        until("the repair ends", async || has_rows(&world, "PartyB", marks).await).await;
        b.stop().await;
    }
    let mut running = vec![a];
    if source != Source::Payer {
        stop_all(running.drain(..)).await;
    }
    delete_database(&world, "PartyB");

    let report = recover(&world, "PartyB", RecoveryOptions::default()).await;
    assert_eq!(report.deposits.recovered, if source == Source::Payer { 0 } else { 2 });
    assert!(!has_rows(&world, "PartyB", "attachment_drafts").await);
    let b = world.start("PartyB").await;
    let payee = b.client().await;
    assert_stored(&payee).await;
    pay(&payee, "10", "PartyB").await.unwrap();
    stop_all(running.into_iter().chain([b, notary])).await;
}

/// Each member has a quota of 2 MiB, of which a peer may use about half.
#[tokio::test(flavor = "multi_thread")]
async fn attachment_that_exceeds_a_deposit_quota_uses_none_of_it() {
    let notary = node_spec("Notary").with("notary { validating = false, maxDepositSize = 8MiB }");
    let world = network(vec![node_spec("PartyA"), node_spec("PartyB"), notary]).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_giver(&world).await;
    let payer = a.client().await;
    let waiting = start_flow(&payer, Give::NAME, gift(&payer, &vec![7; 1 << 21]).await).await;
    until("the payer waits for a higher quota", async || {
        let status =
            payer.flow_status(FlowKey::Flow(waiting.id().clone()), Duration::ZERO).await.unwrap();
        status.progress.is_some_and(|it| it.contains("an attachment needs"))
    })
    .await;
    assert!(!has_rows(&world, "Notary", "deposits WHERE ends_at > 50000").await);

    let error = run_err(&payer, Give::NAME, gift(&payer, &content()).await).await;
    assert_contains(&error, "more than the sender's share");
    let used = "deposits WHERE ends_at > 50000 AND member LIKE '%PartyB%'";
    assert!(!has_rows(&world, "Notary", used).await);
    pay(&payer, "1", "PartyB").await.unwrap();
    stop_all([a, b, notary]).await;
}

/// Each member has a quota of 4 MiB. A repair stops at 3 MiB, so a second copy does not fit.
#[tokio::test(flavor = "multi_thread")]
async fn attachment_that_does_not_fit_does_not_stop_the_repair_of_transactions() {
    let notary = node_spec("Notary").with("notary { validating = false, maxDepositSize = 16MiB }");
    let world = network(vec![node_spec("PartyA"), node_spec("PartyB"), notary]).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let a = start_giver(&world).await;
    let payer = a.client().await;
    run_ok(&payer, Give::NAME, gift(&payer, &vec![7; 1_550_000]).await).await;
    wait_until_idle([&payer, &b.client().await]).await;
    b.stop().await;
    let forget = "DELETE FROM settings WHERE name LIKE 'deposits%'";
    crate::ledger_recovery::edit_database(&world, "PartyB", forget).await;

    let b = world.start("PartyB").await;
    let has_setting = async |prefix| {
        has_rows(&world, "PartyB", &format!("settings WHERE name LIKE '{prefix}%'")).await
    };
    until("the transactions are repaired", async || has_setting("depositsConfirmed").await).await;
    assert!(has_setting("depositsDeferred").await);
    assert!(!has_setting("depositsRepaired").await);
    stop_all([a, b, notary]).await;
}

/// Offers PartyB a transaction with an attachment, and then sends pieces of zeros. Each is given as
/// the size of the attachment and the length of the piece.
#[derive(Serialize, Deserialize)]
struct SendPieces {
    pieces: Vec<(u64, usize)>,
}

impl Flow for SendPieces {
    const NAME: &'static str = "pieces.Send";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        const OFFER: u8 = 0;
        const DELIVER_PIECE: u8 = 4;
        let builder = TransactionBuilder::new(ctx.notaries().await?.remove(0).identity)
            .add_input(StateRef::new(quorate_identity::SecureHash::ZERO.into(), 0))
            .add_command(Command::new("test.Make", [ctx.me().owning_key]))
            .add_attachment(AttachmentId::of(b"terms"));
        let offer = borsh::to_vec(&(OFFER, sign(&ctx, builder).await?, 0_u32));
        let piece =
            |(size, length)| borsh::to_vec(&(DELIVER_PIECE, size, 0_u64, vec![0_u8; length]));
        let session = ctx.session_for(&name("PartyB"), Share::NAME).await?;
        for message in [offer].into_iter().chain(self.pieces.into_iter().map(piece)) {
            session.send_bytes(message.unwrap()).await?;
            session.receive_bytes().await?;
        }
        Ok(())
    }
}

struct PiecesApp;

impl App for PiecesApp {
    fn name(&self) -> &str {
        "pieces"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<SendPieces>();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_pieces_are_rejected_and_deleted() {
    const FULL: usize = 1 << 16;
    let victim = node_spec("PartyB").with("backchain { maxStagedBytesPerPeer = 8388608 }");
    let world =
        TestNetwork::new(vec![node_spec("PartyA"), victim, node_spec("Notary").notary()]).await;
    let b = world.start("PartyB").await;
    let mut apps = world.apps("PartyA");
    apps.push(Arc::new(PiecesApp));
    let a = world.launch("PartyA", &world.directory("PartyA"), apps).await;
    let a = a.unwrap().wait_until_active().await.unwrap();
    let attacker = a.client().await;
    let send = async |pieces| run(&attacker, SendPieces::NAME, json!(SendPieces { pieces })).await;
    let size = 2 * FULL as u64;
    for (pieces, reason) in [
        (vec![(size, FULL), (size, FULL)], "does not match the requested hash"),
        (vec![(size, FULL), (size, FULL + 1)], "wrong length"),
        (vec![(size, 1)], "wrong length"),
        (vec![(1 << 21, 1 << 21)], "wrong length"),
        (vec![(size, FULL), (size + 1, FULL)], "has changed"),
        (vec![(MAX_ATTACHMENT_BYTES as u64 + 1, FULL)], "exceeds the limit"),
        (vec![(65 << 20, FULL)], "exceed 67108864 bytes"),
        (vec![(9 << 20, FULL)], "backchain.maxStagedBytesPerPeer"),
    ] {
        assert_contains(&send(pieces).await.unwrap_err(), reason);
    }
    // The sender leaves after the first piece.
    send(vec![(7 << 20, FULL)]).await.unwrap();
    wait_until_idle([&attacker, &b.client().await]).await;
    assert!(!has_rows(&world, "PartyB", "attachments").await);
    // A node deletes outdated drafts at its start, and then only every ten seconds.
    b.stop().await;
    let b = world.start("PartyB").await;
    for table in ["attachment_drafts", "attachment_pieces"] {
        until("the drafts are deleted", async || !has_rows(&world, "PartyB", table).await).await;
    }
    stop_all([a, b]).await;
}
