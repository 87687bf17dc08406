//! `quorate notary`, and the initialisation of a notary by the network bootstrapper.

use quorate_testkit::ports::free_port;

use crate::watchdog::processes::{Process, assert_contains};

#[test]
fn production_notary_is_initialised_once_and_resumes_on_request() {
    let network = tempfile::tempdir().unwrap();
    for (organisation, run_migration) in [("Ready", true), ("Later", false)] {
        let text = format!(
            "myLegalName = \"O={organisation}, L=Osaka, C=JP\"\n\
             p2pAddress = \"127.0.0.1:{}\"\n\
             rpcSettings.address = \"127.0.0.1:{}\"\n\
             keyStorePassword = first-secret, trustStorePassword = second-secret\n\
             notary.validating = false, database.runMigration = {run_migration}\n",
            free_port(),
            free_port()
        );
        let file = network.path().join(format!("{organisation}_node.conf"));
        std::fs::write(file, text).unwrap();
    }
    let check = |command: &str, code, expected: &[&str]| {
        let command = command.replace("DIR", network.path().to_str().unwrap());
        let arguments: Vec<&str> = command.split(' ').collect();
        assert_contains(&Process::start(&arguments, &[]).expect_exit(code), expected);
    };
    let expected = ["O=Ready, L=Osaka, C=JP is initialised", "notary init -b"];
    check("network bootstrap --dir DIR", 0, &expected);
    check("notary init -b DIR/Ready", 1, &["already initialised"]);
    check("database migrate -b DIR/Later", 0, &[]);
    let warning = ["is initialised", "WARNING", "quorate notary recover"];
    check("notary init -b DIR/Later", 0, &warning);

    check("notary recover -b DIR/Ready", 3, &["DID NOT RESPOND"]);
    check("notary resume -b DIR/Ready", 1, &["stays quarantined"]);
    let accept = "notary resume -b DIR/Ready --accept-missing-members";
    check(accept, 0, &["The quarantine is lifted"]);
}
