//! A command that generates keys has made them durable when it succeeds. The operator may have
//! distributed their certificates before the next power failure.

use std::fs;

use quorate_testkit::volatile_disk::VolatileDisk;

use crate::command::{CommandOutput, quorate_command};

const NODE: &str = r#"myLegalName = "O=PartyA, L=Osaka, C=JP"
devMode = true
p2pAddress = "127.0.0.1:10002"
rpcSettings.address = "127.0.0.1:10003"
"#;

const ORGANIZATIONS: &str = "OrdererOrgs: [{Name: Org, Domain: example.com, Template: {Count: 1}}]";

#[test]
#[ignore = "full tier: needs permission to mount"]
fn generated_keys_survive_a_power_failure() {
    let directory = tempfile::tempdir().unwrap();
    for name in ["network", "node"] {
        fs::create_dir(directory.path().join(name)).unwrap();
    }
    for (file, text) in [
        ("network/PartyA_node.conf", NODE),
        ("node/node.conf", NODE),
        ("crypto-config.yaml", ORGANIZATIONS),
        ("password", "a long password\n"),
    ] {
        fs::write(directory.path().join(file), text).unwrap();
    }
    let disk = VolatileDisk::mount_over(directory.path());
    for command in [
        "network bootstrap --dir network",
        "notary cluster generate --dir cluster --dev-mode",
        "keys generate rpc --base-directory node --key-store-password-file password",
        "keys generate fabric",
    ] {
        println!("{command}");
        let arguments = Vec::from_iter(command.split(' '));
        let output = quorate_command(disk.path(), &arguments).output().unwrap();
        CommandOutput::from(output).assert_success(&[]);
        disk.assert_durable();
    }
}
