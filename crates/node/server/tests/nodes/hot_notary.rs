//! A notary that runs on several active instances.

use futures::future::join_all;
use quorate_node_config::Mode;
use quorate_testkit::poll::until;

use crate::instances::*;
use crate::world::*;

/// The number of concurrent payments. Each falls into a random partition of the notary.
const PAYMENTS: usize = 12;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for partitions to move"]
async fn notary_answers_while_its_partitions_move() {
    let notary = node_spec("Notary").notary().in_mode(Mode::HotHot);
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB"), notary]).await;
    let [one, two] = world.start_instances("Notary").await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    join_all((0..PAYMENTS).map(|_| issue(&client_a, "100"))).await;
    let pay_all = async || {
        let payments = (0..PAYMENTS).map(|_| pay(&client_a, "1", "PartyB"));
        for paid in join_all(payments).await {
            paid.unwrap();
        }
    };
    pay_all().await;

    one.set_drained(true).await;
    let mut rounds = 1;
    // The limit keeps the payments within the issued amount.
    while rounds == 1 || (rounds < 90 && one.partitions().await > 0) {
        pay_all().await;
        rounds += 1;
    }
    wait_until_balanced(&[&two]).await;
    pay_all().await;

    let expected = 100 * (PAYMENTS * (rounds + 1)) as i64;
    until("every payment has arrived once", async || balance(&client_b).await == expected).await;
    stop_all([a, b]).await;
    stop_instances([one, two]).await;
}
