//! The network operator's commands and the server process, without nodes.

use std::fs;

use anyhow::Result;
use quorate_devtools::http;
use quorate_identity::{CertRole, CertificatePath, Csr, KeyPair, SignatureScheme};
use quorate_testkit::test_dir::TestDir;

use super::support::Operator;
use crate::faults::support::{TIMEOUT, ensure_contains};

#[tokio::test]
#[ignore = "full tier: runs many commands that derive keys from passwords"]
async fn commands_work_without_the_server_which_then_stops_cleanly() -> Result<()> {
    const NOTARY: &str = "O=Notary, L=London, C=GB";
    let directory = TestDir::new()?;
    let mut operator = Operator::new(directory.path(), "")?;
    let submit = |name: &str| -> Result<()> {
        let key = KeyPair::generate(SignatureScheme::Ed25519).into();
        let csr = Csr::create(&name.parse()?, None, CertRole::ServiceIdentity, &key)?;
        fs::write(directory.path().join("a.csr"), csr.to_pem())?;
        operator.run(&["requests", "submit", "a.csr"]).assert_success(&[]);
        Ok(())
    };
    let run = |arguments: &[&str], expected: &str| {
        operator.run(arguments).assert_success(&[expected]);
    };
    submit(NOTARY)?;
    run(&["requests", "approve", NOTARY], "Approved O=Notary,");
    run(&["requests", "export", NOTARY, "--out=a.pem"], "Wrote");
    CertificatePath::from_pem(&fs::read(directory.path().join("a.pem"))?)?;
    submit("O=N0tary, L=London, C=GB")?;
    run(&["requests", "list"], "is similar to");
    run(&["requests", "reject", "--all"], "Rejected O=N0tary");
    run(&["parameters", "set", "--notary", "Notary"], "epoch 1");
    let deadline = "--deadline=2999-01-01T00:00:00Z";
    run(
        &["parameters", "propose", "--event-horizon=9", "--description=Shorter", deadline],
        "epoch 2",
    );
    run(&["parameters", "show"], "Shorter");
    run(&["parameters", "cancel"], "Withdrew");
    run(&["parameters", "propose", "--event-horizon=8", "--description=<b>", deadline], "epoch");
    submit("O=N0tary, L=Leeds, C=GB")?;
    operator.run(&["revoke", "Notray"]).assert_failure(&["there is no party", NOTARY]);
    run(&["revoke", "notary", "--force"], &format!("Revoked {NOTARY}"));
    run(&["members"], "revoked");
    operator.run_root(&["revoke"]);
    run(&["publish", "root-1/root.crl"], "Published");

    operator.start().await?;
    assert_eq!(http::get(operator.operations_port, "/healthz").await?.0, 200);
    let (_, page) = http::get(operator.operations_port, "/console/").await?;
    ensure_contains(
        &page,
        &["1 pending request", "L=Leeds", ">revoked<", "<strong>8 days", "&#60;b&#62;"],
    )?;
    operator.process.signal(rustix::process::Signal::TERM)?;
    let status = operator.process.wait_or_kill(TIMEOUT).await?;
    assert_eq!(status.and_then(|status| status.code()), Some(0));

    fs::remove_dir_all(directory.path().join("certificates"))?;
    operator.run(&["migrate"]).assert_success(&["is current"]);
    assert_eq!(operator.run(&["serve"]).code, 78);
    Ok(())
}
