//! Queries pass the float and the bridge in both directions.

use std::time::Duration;

use super::dmz::Dmz;
use crate::queries::{ask, assert_bad_frames_are_rejected};
use crate::support::{Party, TIMEOUT, free_address};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_pass_float_and_bridge_both_ways() {
    let dmz = Dmz::new();
    let outside = Party::start("Outside");
    let inside = Party::start_behind("Inside", Some(dmz.node_link()));
    let float = dmz.float("").await;
    let inside_only = [&inside];
    let floats = [&float];
    let direct = [outside.address];
    // The first query waits for the bridge.
    let (first, _bridge) = tokio::join!(
        ask(&inside, &outside.name, &direct, 1),
        dmz.bridge(&inside_only, &floats, "")
    );
    first.unwrap();
    let public = float.listening().await;
    assert_bad_frames_are_rejected(&outside.keys, &inside, public).await;
    float.wait_for_audit("inbound", "disconnected", &outside.name.to_string()).await;
    for size in [1, inside.options.max_message_bytes + 544 * 1024, 2] {
        let inward = ask(&outside, &inside.name, &[public], size).await;
        let outward = ask(&inside, &outside.name, &direct, size).await;
        assert_eq!((inward.unwrap(), outward.unwrap()), (size, size));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_of_the_own_address_are_not_audited() {
    let dmz = Dmz::new();
    let outside = Party::start("Outside");
    let inside = Party::start_behind("Inside", Some(dmz.node_link()));
    let float = dmz.float("").await;
    let bridge = dmz.bridge(&[&inside], &[&float], "").await;
    let public = float.listening().await;
    let client = inside.handle.queries();
    client.probe_self(&public.into(), TIMEOUT).await.unwrap();
    client.probe_self(&free_address().into(), Duration::from_secs(5)).await.unwrap_err();
    ask(&outside, &inside.name, &[public], 1).await.unwrap();
    for process in [float, bridge] {
        let record = process.wait_for_audit("inbound", "connected", "Outside").await;
        assert_eq!(process.audit_records(), [record]);
    }
}
