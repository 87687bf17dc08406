//! Short runs of `quorate bench`, which check that the benchmarks work regardless of the figures.

use std::process::Stdio;

use quorate_testkit::test_dir::TestDir;
use quorate_testkit::tier;
use serde_json::Value;
use tokio::process::Command;

/// Runs a benchmark that starts other processes, and saves their logs.
async fn bench(arguments: &[&str]) -> Value {
    let directory = TestDir::new().unwrap();
    run(&[arguments, &["--dir", directory.path().to_str().unwrap()]].concat()).await
}

async fn run(arguments: &[&str]) -> Value {
    let output = Command::new(crate::binary())
        .arg("bench")
        .args(arguments)
        .arg("--json")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {stderr}");
    assert!(stderr.contains("... "), "{arguments:?} shows no progress");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test]
#[ignore = "full tier: runs a benchmark, which keeps the CPUs busy"]
async fn orderer_bench_reports_shares_of_hardware_limits() {
    let arguments = ["orderer", "--orderers=1", "--seconds=3", "--warmup=0"];
    let light_load: &[&str] = tier::scale(&["--rate=100", "--signers=3"], &[]);
    let report = bench(&[&arguments, light_load].concat()).await;
    let number = |name: &str| report[name].as_f64().unwrap();
    for share in ["Verification", "Sync", "Tls"] {
        assert!(number(&format!("shareOf{share}Limit")) > 0.0, "{report}");
    }
    // Each message crosses TLS twice, and is larger than its 1 KiB payload.
    assert_eq!(number("tlsCopies"), 2.0);
    let bytes = number("tlsBytesPerSecond") / number("perSecond") / 2.0;
    assert!((1024.0..4096.0).contains(&bytes), "{bytes}");
}

/// The benchmark only finishes if every channel has a leader again after a graceful shutdown and
/// after `kill -9`.
#[tokio::test]
#[ignore = "full tier: starts 50 channels three times"]
async fn fifty_channels_are_joined_and_come_back() {
    let report =
        bench(&["orderer", "--orderers=1", "--channels=50", "--seconds=1", "--warmup=0"]).await;
    assert_eq!(report["channels"], 50);
    assert_eq!(report["restarts"].as_array().unwrap().len(), 3);
    let metrics = &report["pages"][0];
    assert_eq!(metrics["path"], "/metrics");
    assert!(metrics["bytes"].as_u64().unwrap() > 50_000);
}

#[tokio::test]
#[ignore = "full tier: runs a benchmark, which keeps the CPUs busy"]
async fn new_orderer_catches_up() {
    let report =
        bench(&["orderer", "--orderers=1", "--stored=3000", "--block=100", "--signers=3"]).await;
    assert_eq!(report["messages"], 3000);
    assert!(report["blocks"].as_u64().unwrap() > 30);
    assert!(report["fetchedPerSecond"].as_f64().unwrap() > 0.0);
}

#[tokio::test]
#[ignore = "full tier: runs a benchmark, which keeps the CPUs busy"]
async fn leader_kill_loses_no_acknowledged_message() {
    let report = bench(&["orderer", "--kill-leader", "--committed", "--seconds=3"]).await;
    assert_eq!(report["lost"], 0);
    assert!(report["acknowledged"].as_u64().unwrap() > 150);
}

/// The benchmark fails if a request is rejected or gets no response.
#[tokio::test]
#[ignore = "full tier: runs a benchmark, which keeps the CPUs busy"]
async fn notary_bench_commits_all_requests() {
    let report =
        run(&["notary", "--requests=500", "--inputs=4", "--clients=64", "--spent-states=4000"])
            .await;
    assert_eq!(report["requests"], 500);
    let figure = |name: &str| report[name].as_f64().unwrap();
    let states = figure("statesPerSecond") * figure("seconds");
    assert_eq!(states.round(), 2000.0, "{report}");
    let commits = (figure("commitsPerSecond") * figure("seconds")).round();
    assert!((1.0..=500.0).contains(&commits), "{report}");
    assert!(figure("latencyMillisP50") > 0.0, "{report}");
    let cluster = &report["cluster"];
    for result in [&report["filled"], cluster, &cluster["filled"]] {
        assert!(result["requestsPerSecond"].as_f64() > Some(0.0), "{report}");
    }
    for time in ["restartMillis", "rebuildMillis"] {
        assert!(cluster[time].as_f64() > Some(0.0), "{report}");
    }
    assert!(cluster["workerPeakBytes"].as_u64() > Some(1 << 20), "{report}");
    // Each of the four inputs has a 32-byte hash.
    for size in ["workerBytesPerTransaction", "ordererBytesPerTransaction"] {
        assert!(cluster[size].as_u64() > Some(4 * 32), "{report}");
    }
}

/// Memory limit of a node under load, in bytes. The limit for an idle node is not checked, because
/// the code of an unoptimised build alone reaches it.
const MAX_LOADED_BYTES: u64 = 250_000_000;

/// The benchmark fails if the balances do not add up.
#[tokio::test]
#[ignore = "full tier: runs a benchmark, which keeps the CPUs busy"]
async fn nodes_issue_and_pay_and_the_money_is_counted() {
    let report = bench(&["node", "--seconds=1", "--warmup=0", "--clients=4"]).await;
    assert_eq!(report["scenarios"].as_array().unwrap().len(), 3);
    let nodes = report["loaded"].as_array().unwrap();
    assert_eq!(nodes.len(), 3);
    for node in nodes {
        assert!(node["residentBytes"].as_u64().unwrap() <= MAX_LOADED_BYTES, "{node}");
    }
}

/// The nodes of this benchmark run in the companion program.
#[tokio::test]
#[ignore = "full tier: runs a benchmark, which keeps the CPUs busy"]
async fn node_bench_runs_slow_contracts_on_two_instances() {
    let load = ["--scenarios=issue-and-pay", "--seconds=2", "--warmup=0", "--clients=2"];
    let report = bench(&[&["node", "--slow-contract", "--instances=2"][..], &load].concat()).await;
    assert_eq!(report["balances"]["correct"], true, "{report}");
}

/// Runs a node benchmark, and asserts a lower bound on the median latency of its first scenario.
async fn bench_with_latency_of_at_least(millis: f64, arguments: &[&str]) -> Value {
    // On a busy machine, no flow may finish within a short measurement window.
    for seconds in ["--seconds=2", "--seconds=8", "--seconds=32"] {
        let report = bench(&[arguments, &[seconds]].concat()).await;
        let scenario = &report["scenarios"][0];
        if scenario["completed"] != 0 {
            assert!(scenario["latencyMillis"]["p50"].as_f64().unwrap() >= millis, "{report}");
            return report;
        }
    }
    panic!("no flow has finished");
}

#[tokio::test]
async fn node_bench_simulates_a_slow_and_distant_database() {
    let simulation = ["node", "--database=postgres", "--row-delay-ms=200", "--round-trip-ms=10"];
    let load = ["--scenarios=issue", "--warmup=0", "--clients=1"];
    let report = bench_with_latency_of_at_least(210.0, &[&simulation[..], &load].concat()).await;
    assert!(report["simulations"][1]["measuredMillis"].as_f64().unwrap() >= 10.0, "{report}");
    assert!(report["scenarios"][0]["cpuBusyPercent"].is_number(), "{report}");
}

/// Eight concurrent verifications of 10 ms each take 800 ms on a tenth of a core.
#[tokio::test]
#[ignore = "full tier: needs root, to create cgroups"]
async fn node_bench_limits_instances_with_cgroups() {
    let simulation = ["node", "--cpu-limit=0.1", "--slow-contract"];
    let payer = ["--mode=hot-warm", "--instances=2"];
    let load = ["--scenarios=issue", "--warmup=1", "--clients=8"];
    bench_with_latency_of_at_least(400.0, &[&simulation[..], &payer, &load].concat()).await;
}

/// The benchmark fails if a payment fails or a balance is wrong.
#[tokio::test]
#[ignore = "full tier: runs a benchmark, which keeps the CPUs busy"]
async fn growth_bench_samples_each_window_and_conserves_money() {
    for database in ["--database=sqlite", "--database=postgres"] {
        let directory = tempfile::tempdir().unwrap();
        let chart = directory.path().join("growth.svg");
        let size = ["--payments=60", "--window=20", "--clients=8"];
        let output = ["--chart", chart.to_str().unwrap()];
        let report = bench(&[&["growth", database][..], &size, &output].concat()).await;
        assert_eq!(report["conserved"], true);
        let samples = report["samples"].as_array().unwrap();
        let payments = Vec::from_iter(samples.iter().map(|sample| sample["payments"].clone()));
        assert_eq!(payments, [20, 40, 60]);
        let rounds = report["rounds"].as_array().unwrap();
        assert_eq!([&rounds[2]["grown"]["payments"], &rounds[2]["new"]["payments"]], [120, 80]);
        let time = |network: &str| -> f64 {
            rounds.iter().map(|round| round[network]["perSecond"].as_f64().unwrap().recip()).sum()
        };
        let ratio = report["throughputRatio"].as_f64().unwrap();
        assert!((ratio - time("new") / time("grown")).abs() < 1e-6, "{report}");
        let wal_bytes = samples[2]["databaseWork"]["walBytes"].as_f64();
        assert_eq!(wal_bytes > Some(0.0), database == "--database=postgres", "{report}");
        for (list, size) in [("databases", "bytes"), ("memory", "residentBytes")] {
            let nodes = &samples[2][list].as_array().unwrap()[..5];
            assert!(nodes.iter().all(|node| node[size].as_u64().unwrap() > 0));
        }
        assert!(std::fs::read_to_string(chart).unwrap().contains("PartyD"));
    }
}
