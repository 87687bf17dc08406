//! The commands of the runbook that migrates a database notary to a generated cluster.

use std::fs;

use quorate_testkit::ports::free_port;

use crate::command::{CommandOutput, quorate_command};

#[test]
#[ignore = "full tier: the node tests cover the migration without the commands"]
fn commands_migrate_a_notary_to_a_generated_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let network = directory.path();
    let run = |line: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        CommandOutput::from(quorate_command(network, &arguments).output().unwrap())
    };
    let configuration = format!(
        r#"myLegalName = "O=Notary, L=Zurich, C=CH", notary.validating = false
           keyStorePassword = first, trustStorePassword = second, database.runMigration = true
           p2pAddress = "127.0.0.1:{}", rpcSettings.address = "127.0.0.1:{}""#,
        free_port(),
        free_port()
    );
    fs::write(network.join("old_node.conf"), configuration).unwrap();
    let bootstrap = || run("network bootstrap --dir .");
    bootstrap().assert_success(&["is initialised"]);
    run("notary cluster generate").assert_success(&[]);
    bootstrap().assert_failure(&["quorate notary migrate"]);

    let migrated = run("notary migrate -b old --worker notary-worker1 initial");
    migrated.assert_success(&["sealed"]);
    let mut lines = migrated.out.lines();
    let setting = lines.find(|line| line.contains("initialDigest")).unwrap();
    for number in 1..=3 {
        let file = network.join(format!("notary-worker{number}/node.conf"));
        fs::write(&file, fs::read_to_string(&file).unwrap() + setting).unwrap();
    }
    bootstrap().assert_success(&[]);
    run("notary snapshot restore -b notary-worker2 initial").assert_success(&["Restored"]);
    let refused = run("node -b old");
    assert_eq!(refused.code, 78, "{}", refused.text());
    refused.assert_contains(&["notary-sealed"]);
}
