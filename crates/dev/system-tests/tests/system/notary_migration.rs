//! The commands of the runbook that migrates a database notary to a generated cluster.

use std::fs;

use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use tokio::process::Command;

use crate::command::{CommandOutput, quorate_command};
use crate::faults::support::TIMEOUT;

#[tokio::test]
#[ignore = "full tier: the command line's variant of `cluster_continues_a_notary_that_signed_as_its_legal_identity`"]
async fn commands_migrate_a_notary_to_a_generated_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let network = directory.path();
    let run = |line: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        CommandOutput::from(quorate_command(network, &arguments).output().unwrap())
    };
    let configuration = format!(
        r#"myLegalName = "O=Notary, L=Zurich, C=CH", notary.validating = false
           keyStorePassword = first-secret, trustStorePassword = second-secret
           database.runMigration = true
           p2pAddress = "127.0.0.1:{}", rpcSettings.address = "127.0.0.1:{}""#,
        free_port(),
        free_port()
    );
    fs::write(network.join("old_node.conf"), configuration).unwrap();
    let bootstrap = || run("network bootstrap --dir .");
    bootstrap().assert_success(&["is initialised"]);
    run("notary cluster generate").assert_success(&[]);
    bootstrap().assert_failure(&["quorate notary seal"]);

    let migrate = |base| run(&format!("notary seal -b {base} --worker notary-worker1 initial"));
    quorate_testkit::directory::copy(&network.join("old"), &network.join(".machine")).unwrap();
    let mut command = Command::from(quorate_command(network, &["node", "-b", ".machine"]));
    let console = network.join("console.log");
    command.stdout(fs::File::create(&console).unwrap());
    let mut notary = command.kill_on_drop(true).spawn().unwrap();
    let is_active = async || fs::read_to_string(&console).unwrap().contains("started up");
    within(TIMEOUT, "the notary is active", is_active).await.unwrap();
    migrate("old").assert_failure(&["may be a copy"]);
    migrate(".machine").assert_success(&["sealed"]);
    let exit = tokio::time::timeout(TIMEOUT, notary.wait()).await.unwrap();
    assert_eq!(exit.unwrap().code(), Some(78));

    bootstrap().assert_failure(&["copy the file notary-sealed"]);
    let seal_file = |base: &str| network.join(base).join("notary-sealed");
    fs::copy(seal_file(".machine"), seal_file("old")).unwrap();
    bootstrap().assert_success(&["initialDigest added"]);
    run("notary cluster add-worker --host 127.0.0.1 --p2p-port 1 --rpc-port 2 --operations-port 3")
        .assert_success(&[]);
    bootstrap().assert_success(&["notary-worker4 (new identity, initialDigest added"]);
    run("notary snapshot restore -b notary-worker2 initial").assert_success(&["Restored"]);
    let refused = run("node -b old");
    assert_eq!(refused.code, 78, "{}", refused.text());
    refused.assert_contains(&["notary-sealed"]);
}
