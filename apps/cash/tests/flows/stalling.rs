//! A payee that keeps sending valid requests must not extend its time to accept.

use std::sync::Arc;
use std::time::Duration;

use quorate_cash::Payment;
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry, Responder, Session};
use quorate_ledger::{Contract, SignedTransaction, canonical};
use quorate_testkit::assert_contains;

use crate::{failure, issue, net, pay, payment};

/// The tag of a request for a page of the backchain.
const REQUEST_PAGE: u8 = 1;

/// Requests one parent of the offered transaction every 25 minutes.
struct StallingPayee;

impl Responder for StallingPayee {
    const INITIATED_BY: &'static str = Payment::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let offer = session.receive_bytes().await?;
        let (_tag, offered, _ancestors): (u8, SignedTransaction, Vec<SignedTransaction>) =
            borsh::from_slice(&offer).unwrap();
        for input in offered.wire().inputs() {
            ctx.sleep(Duration::from_secs(25 * 60)).await?;
            let request = (REQUEST_PAGE, vec![input.tx], 1_u32, u64::MAX, u64::MAX);
            session.send_bytes(canonical::encode(&request)).await?;
            session.receive_bytes().await?;
        }
        Ok(())
    }
}

struct StallingApp;

impl App for StallingApp {
    fn name(&self) -> &str {
        "stalling"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.responder::<StallingPayee>();
    }
}

#[test]
fn payer_gives_up_after_an_hour_despite_backchain_requests() {
    let mut net = net();
    net.add_node("Mallory", vec![Arc::new(StallingApp)]);
    for _ in 0..3 {
        issue(&mut net, "Alice", "1");
    }
    let flow = net.start_by_name("Alice", Payment::NAME, payment("3", "Mallory"));
    net.advance(Duration::from_secs(45 * 60));
    net.take_messages();
    net.advance(Duration::from_secs(14 * 60));
    assert!(net.take_messages().len() >= 2, "the payer must serve the second request");
    assert!(net.view(&flow).is_some());

    net.advance(Duration::from_secs(2 * 60));
    assert_contains(&failure(net.result(&flow)), "did not respond");
    assert!(net.node("Alice").in_flight().is_empty());
    net.stop("Mallory");
    pay(&mut net, "Alice", "3", "Carol");
}
