//! The procedures of `docs/how-to/network-cas.md`, with SoftHSM and with an OpenSSL CA.

use std::fs;

use anyhow::Result;
use quorate_devtools::local_network::{Engine, NodeSpec};
use quorate_testkit::test_dir::TestDir;
use quorate_testkit::{machine, softhsm};

use super::support::{Operator, Traffic, form_network, unregistered};
use crate::command::{CommandOutput, quorate_command};
use crate::faults::support::network::with_peers;
use crate::keys::shell;

const GUIDE: &str = include_str!("../../../../../../docs/how-to/network-cas.md");
const REQUEST: &str = "signers request --name O=Operator,L=London,C=GB --out .";
const IMPORT: &str = "signers import doorman.pem network-map.pem";

/// Creates an RSA root, a P-384 intermediate under it, and the intermediate's CRL.
const COMPANY_PKI: &str = "
    openssl req -x509 -nodes -newkey rsa:2048 -keyout root.key -out company-root.pem \
        -days 3650 -subj /DC=com/DC=example/CN=Root
    openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-384 -keyout issuing-ca.key \
        -out issuing-ca.pem -days 3650 -subj /CN=Issuing -CA company-root.pem -CAkey root.key \
        -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest
    touch index
    echo database=index > ca.conf
    openssl ca -config ca.conf -name default -cert issuing-ca.pem -keyfile issuing-ca.key \
        -gencrl -md sha384 -crldays 7 -out issuing-ca.crl";

fn network(dir: &TestDir, line: &str) -> CommandOutput {
    let mut command = quorate_command(dir.path(), &["network"]);
    command.args(line.split(' ')).output().unwrap().into()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: forms a production network"]
async fn members_pay_under_an_external_ca() -> Result<()> {
    let _machine = machine::shared();
    let dir = TestDir::new()?;
    let mut operator = Operator::new(dir.path(), "")?;
    // Discard the signers that the fixture created under its own root.
    fs::remove_dir_all(dir.path().join("certificates"))?;
    shell(dir.path(), COMPANY_PKI);
    fs::copy(dir.path().join("company-root.pem"), operator.root_file())?;
    network(&dir, REQUEST).assert_success(&[]);
    let sign = GUIDE.split("```").find_map(|it| it.strip_prefix("sh\n")).unwrap();
    let import = format!("{IMPORT} company-root.pem issuing-ca.pem");
    let wrong_role = sign.replace("-copy_extensions copy", "-extfile extensions");
    fs::write(dir.path().join("extensions"), "basicConstraints=CA:TRUE")?;
    shell(dir.path(), &wrong_role);
    let refusal = network(&dir, &import).text();
    assert!(refusal.contains("the role doorman CA is required"), "{refusal}");
    shell(dir.path(), sign);
    network(&dir, &import).assert_success(&["DC=example"]);
    network(&dir, "publish issuing-ca.crl").assert_success(&[]);

    operator.start().await?;
    let nodes = with_peers(NodeSpec::single("PartyB").with_config("crlCheckSoftFail = false"));
    let mut members = unregistered(Engine::Sqlite, &nodes, &operator.url())?;
    form_network(&mut members, &operator).await?;
    Traffic::start(&members).await?.finish(members).await
}

#[test]
#[ignore = "full tier: runs many commands that derive keys from passwords"]
fn signers_in_an_hsm_are_replaced_revoked_and_retired() {
    softhsm::with_token("network", |_| {
        let dir = TestDir::new().unwrap();
        let write = |file, text: &str| fs::write(dir.path().join(file), text).unwrap();
        let library = softhsm::library().unwrap();
        let pin = softhsm::PIN;
        write(
            "hsm.conf",
            &format!("library = \"{}\"\ntokenLabel = network\npin = {pin:?}", library.display()),
        );
        write("password", "root-password");
        write(
            "network.conf",
            "address = \"127.0.0.1:0\"\nkeyStorePassword = store-password\n\
             cryptoServiceName = PKCS11\ncryptoServiceConf = hsm.conf",
        );
        let run = |line: &str| {
            let output = network(&dir, line);
            output.assert_success(&[]);
            output.out
        };
        let location = "--dir root --password-file password";
        let root = |line: &str| run(&format!("root {line} {location} --hsm-config hsm.conf"));
        let replace_signers = || {
            run(REQUEST);
            root("sign doorman.csr network-map.csr");
            run(IMPORT);
        };
        root("create --name O=Operator,L=London,C=GB");
        replace_signers();
        let refusal = network(&dir, &format!("root revoke {location}")).text();
        assert!(refusal.contains("--hsm-config"), "{refusal}");

        root("revoke doorman.pem network-map.pem");
        let refusal = network(&dir, "publish root/root.crl").text();
        assert!(refusal.contains("revokes the current signer"), "{refusal}");
        replace_signers();
        run("publish root/root.crl");

        let listed = run("signers list");
        let former = listed.lines().find_map(|it| it.strip_suffix(" doorman former"));
        let signers: Vec<serde_json::Value> =
            serde_json::from_str(&run("signers list --json")).unwrap();
        let is_former =
            |it: &&serde_json::Value| it["state"] == "former" && it["role"] == "doorman";
        assert_eq!(signers.iter().find(is_former).unwrap()["id"], former.unwrap());
        run(&format!("signers retire {}", former.unwrap()));
        assert!(!run("signers list").contains("former"));
        for file in ["root/root.json", "certificates/signers.json"] {
            let text = fs::read_to_string(dir.path().join(file)).unwrap();
            assert!(!text.contains("privateKey"), "{file}");
        }
    });
}
