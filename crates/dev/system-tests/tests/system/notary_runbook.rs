//! The commands that rotate a notary cluster's record key, prune its channel and restore a worker.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use quorate_devtools::local_network::{Engine, NetworkSpec, NodeSpec};
use quorate_devtools::local_notary_cluster::{LocalNotaryCluster, WORKERS};
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use quorate_testkit::test_dir::TestDir;

use crate::command::{CommandOutput, quorate_command};
use crate::faults::support::TIMEOUT;
use crate::faults::support::payments::Payer;

/// Enough payments to fill more than one block file of 16 KiB.
const PAYMENTS: u64 = 20;

/// Returns the word after `prefix` in the output of a command that has succeeded.
fn word_after(output: &CommandOutput, prefix: &str) -> Result<String> {
    ensure!(output.code == 0, "{}", output.text());
    let (_, rest) = output.out.split_once(prefix).with_context(|| output.text())?;
    let word = rest.chars().take_while(char::is_ascii_alphanumeric);
    Ok(word.collect())
}

async fn restart_workers(cluster: &mut LocalNotaryCluster) -> Result<()> {
    for machine in 0..WORKERS.len() {
        cluster.worker(machine).kill()?;
        cluster.start().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restarts the workers of a real cluster eight times"]
async fn wiped_worker_needs_only_the_snapshot_and_the_new_key() -> Result<()> {
    let _machine = machine::shared();
    let mut directory = TestDir::new()?;
    directory.set_keep(true);
    let mut cluster = LocalNotaryCluster::prepare(&NetworkSpec {
        program: crate::quorate,
        directory: Some(directory.path().to_owned()),
        keep: false,
        engine: Engine::Sqlite,
        durable: true,
        nodes: ["PartyA", "PartyB"].map(NodeSpec::single).into(),
    })?;
    for orderer in &mut cluster.orderers {
        let environment = &mut orderer.environment;
        environment.insert("TEST_SMALL_FILES".to_owned(), "1".to_owned());
    }
    cluster.start().await?;
    let client = cluster.network.node("PartyA").client().await?;
    let payer = Payer::with_client(client, &cluster.network, "PartyA", "PartyB", 1).await?;
    payer.pay(0, 1).await?;

    // The workers run in the network directory, so no file has to be copied.
    let wiped = cluster.worker(2).directory.clone();
    let network = wiped.parent().unwrap();
    let name = wiped.file_name().unwrap().to_str().unwrap();
    let prefix = name.strip_suffix("-worker3").unwrap();
    let run = |line: &str| {
        let arguments: Vec<_> = line.split_whitespace().collect();
        CommandOutput::from(quorate_command(network, &arguments).output().unwrap())
    };
    let rotate =
        |phase: &str| run(&format!("notary cluster rotate-key {phase} --admin-dir {prefix}-admin"));
    let snapshot = |verb: &str, number: u32| {
        run(&format!("notary snapshot {verb} -b {prefix}-worker{number} snapshot"))
    };

    let key = word_after(&rotate("--add"), "record key ")?;
    restart_workers(&mut cluster).await?;
    rotate(&format!("--activate {key}")).assert_success(&[]);
    restart_workers(&mut cluster).await?;
    let rotated_at = cluster.status(2)?.block.unwrap();
    for number in 1..=PAYMENTS {
        payer.pay(number, 1).await?;
    }

    cluster.settled_statuses().await?;
    let below = word_after(&snapshot("create", 1), "pruned below block ")?;
    ensure!(word_after(&snapshot("verify", 2), "pruned below block ")? == below);
    payer.pay(PAYMENTS + 1, 1).await?;
    cluster.settled_statuses().await?;
    for (number, orderer) in (1..).zip(&cluster.orderers) {
        let base = format!("{prefix}-orderer{number}");
        let port = orderer.ports.admin;
        let prune = format!(
            "orderer prune --config-path {base} -c notary --below {below} --archive {base}/archive
             -o 127.0.0.1:{port} --ca-file {base}/tls/ca.crt
             --client-cert {base}/tls/server.crt --client-key {base}/tls/server.key"
        );
        // An orderer may lag behind the workers.
        within(TIMEOUT, "the old key's blocks are pruned", async || {
            let first: u64 = word_after(&run(&prune), "the first block is ")?.parse()?;
            ensure!(first > rotated_at, "the first block is {first}");
            Ok(())
        })
        .await?;
    }

    cluster.worker(2).kill()?;
    cluster.wipe_database(2)?;
    let key_file = wiped.join("ordering/record-keys");
    let keys = fs::read_to_string(&key_file)?;
    let mut keys = keys.lines().filter(|it| !it.is_empty() && !it.starts_with('#'));
    fs::write(&key_file, keys.next().unwrap())?;
    ensure!(keys.count() == 1, "the old key was not kept");
    cluster.worker(2).spawn()?;
    within(TIMEOUT, "the wiped worker halts", async || {
        let status = cluster.status(2)?;
        let reason = status.reason.unwrap_or_default();
        ensure!(!status.serving && reason.contains("pruned"), "{reason}");
        Ok(())
    })
    .await?;
    snapshot("restore", 3).assert_failure(&["the worker is running"]);
    cluster.worker(2).kill()?;
    snapshot("restore", 3).assert_success(&["Restored"]);
    cluster.start().await?;

    payer.pay(PAYMENTS + 2, 1).await?;
    let statuses = cluster.settled_statuses().await?;
    let agree = statuses.iter().all(|it| it.digest == statuses[0].digest);
    ensure!(agree && statuses[2].pages > PAYMENTS, "{statuses:?}");
    cluster.stop().await?;
    directory.set_keep(false);
    Ok(())
}
