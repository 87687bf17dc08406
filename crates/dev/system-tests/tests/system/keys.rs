//! The commands and procedures of `docs/how-to/manage-keys.md`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use quorate_devtools::local_network::{Engine, NodeSpec};
use quorate_identity::node_keys::{
    DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD,
};
use quorate_identity::{CertificateAuthority, KeyStore, NodeKeys, SignatureScheme};
use quorate_testkit::machine;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::command::{CommandOutput, quorate_command};
use crate::faults::support::consistency::audit;
use crate::faults::support::network::{Network, party_b_pair, with_peers};
use crate::faults::support::payments::{Load, Payer};

const OLD: &str = DEVELOPMENT_KEY_STORE_PASSWORD;
const NEW: &str = "new-password";
const SELF_SIGNED: &str = "openssl req -x509 -key key.pem -out cert.pem -subj /CN=localhost";
const TO_PKCS12: &str =
    "openssl pkcs12 -export -in cert.pem -inkey key.pem -out in.p12 -passout file:new";

fn keys(dir: &Path, line: &str) -> CommandOutput {
    let mut command = quorate_command(dir, &["keys"]);
    command.args(line.split_whitespace()).output().unwrap().into()
}

#[track_caller]
pub(crate) fn shell(dir: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output();
    let output = CommandOutput::from(output.unwrap());
    output.assert_success(&[]);
    output.out
}

fn write_passwords(dir: &Path) {
    for (file, password) in
        [("old", OLD), ("new", NEW), ("trust", DEVELOPMENT_TRUST_STORE_PASSWORD)]
    {
        fs::write(dir.join(file), format!("{password}\n")).unwrap();
    }
}

/// Creates a directory with a node's key stores and the password files.
fn key_stores() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let name = "O=PartyA, L=London, C=GB".parse().unwrap();
    let ca = CertificateAuthority::development();
    let now = std::time::SystemTime::now().into();
    let keys = NodeKeys::generate(&ca, &name, SignatureScheme::Ed25519, now).unwrap();
    keys.save(dir.path(), OLD, DEVELOPMENT_TRUST_STORE_PASSWORD).unwrap();
    write_passwords(dir.path());
    dir
}

fn read(dir: &Path, store: &str, password: &str) -> KeyStore {
    KeyStore::read(&dir.join(store), password).unwrap()
}

#[test]
fn exported_entries_are_imported_unchanged() {
    let dir = key_stores();
    let dir = dir.path();
    for (alias, export, import) in [
        ("cordaclientca", "--format pem", ""),
        (
            "identity-private-key",
            "--pkcs12-password-file new",
            "--pkcs12-password-file new --source-alias identity-private-key",
        ),
    ] {
        let entry = format!("--password-file old --alias {alias}");
        let export = format!("export nodekeystore.json {entry} --to {alias} {export}");
        keys(dir, &export).assert_success(&[]);
        keys(dir, &format!("import copy {entry} --from {alias} {import}")).assert_success(&[]);
        for file in [alias, "copy"] {
            let mode = fs::metadata(dir.join(file)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
        }
    }
    assert_eq!(read(dir, "copy", OLD), read(dir, "nodekeystore.json", OLD));
    keys(dir, "list copy --password-file old")
        .assert_success(&["cordaclientca: private key", "O=PartyA"]);
}

#[test]
fn keys_and_files_are_not_overwritten_silently() {
    let dir = key_stores();
    let dir = dir.path();
    let before = read(dir, "sslkeystore.json", OLD);
    let root = "export truststore.json --password-file trust --alias cordarootca --format pem";
    keys(dir, &format!("{root} --to root")).assert_failure(&["HSM", "--certificates-only"]);
    keys(dir, &format!("{root} --to root --certificates-only")).assert_success(&[]);
    let tls = |command: &str| {
        let entry = "sslkeystore.json --password-file old --alias cordaclienttls";
        keys(dir, &format!("{command} {entry}"))
    };
    tls("export --format pem --to root").assert_failure(&["exists"]);
    tls("export --format pem --to chain --certificates-only").assert_success(&[]);
    assert!(!fs::read_to_string(dir.join("chain")).unwrap().contains("PRIVATE KEY"));
    tls("import --from chain").assert_failure(&["--replace"]);
    tls("import --from root --replace").assert_failure(&["does not match"]);
    tls("import --from old --replace").assert_failure(&["neither PEM nor PKCS#12"]);
    tls("import --from /dev/zero --replace").assert_failure(&["exceeds"]);
    tls("import --from chain --replace").assert_success(&[]);
    assert_eq!(read(dir, "sslkeystore.json", OLD), before);
    let other = "export nodekeystore.json --password-file old --alias cordaclientca --format pem";
    keys(dir, &format!("{other} --to other")).assert_success(&[]);
    for backup in ["json.2.former", "json.3.former"] {
        tls("import --from other --replace").assert_success(&[backup]);
    }
    assert_eq!(read(dir, "sslkeystore.json.2.former", OLD), before);
}

#[test]
fn second_run_completes_a_partial_password_change() {
    let dir = key_stores();
    let dir = dir.path();
    let both = |password| {
        ["nodekeystore.json", "sslkeystore.json"].map(|store| read(dir, store, password))
    };
    let change = |stores: &str| {
        let passwords = "--password-file old --new-password-file new";
        keys(dir, &format!("change-password {stores} {passwords}"))
    };
    let before = both(OLD);
    change("nodekeystore.json truststore.json").assert_failure(&["wrong password"]);
    assert_eq!(both(OLD), before);
    // This is the state after a crash between two files.
    change("nodekeystore.json").assert_success(&[]);
    std::os::unix::fs::symlink("sslkeystore.json", dir.join("link")).unwrap();
    change("nodekeystore.json link").assert_success(&[]);
    assert_eq!(both(NEW), before);
}

#[test]
#[ignore = "full tier: runs about fifty commands that generate or derive keys"]
fn keys_are_exchanged_with_openssl() {
    let dir = key_stores();
    let dir = dir.path();
    let entry = "store --password-file old --alias a --pkcs12-password-file new";
    let import = |from: &str| keys(dir, &format!("import {entry} --replace --from {from}"));
    for (generate, encryption) in [
        ("genrsa -traditional", "-legacy"),
        ("ecparam -genkey -name prime256v1", ""),
        ("ecparam -genkey -name secp384r1", ""),
        ("genpkey -algorithm ed25519", ""),
    ] {
        shell(
            dir,
            &format!("openssl {generate} > key.pem; {SELF_SIGNED}; {TO_PKCS12} {encryption}"),
        );
        let expected = shell(dir, "openssl pkey -in key.pem -pubout; cat cert.pem");
        for from in ["in.p12", "key.pem --from cert.pem"] {
            import(from).assert_success(&[]);
            keys(dir, &format!("export {entry} --to out.p12")).assert_success(&[]);
            let decode = "openssl pkcs12 -in out.p12 -passin file:new -nodes -out out.pem
                openssl pkey -in out.pem -pubout; openssl x509 -in out.pem; rm out.p12 store";
            assert_eq!(shell(dir, decode), expected, "{generate}, {from}");
        }
    }
    import("in.p12 --from key.pem").assert_failure(&["exactly one entry"]);
    for (options, error) in [
        ("-passout pass:other", "password is wrong"),
        ("-iter 1000001 -noiter", "too many iterations"),
        ("-iter 1000001 -nomaciter", "too many iterations"),
    ] {
        shell(dir, &format!("{TO_PKCS12} {options}"));
        import("in.p12").assert_failure(&[error]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: generates an RSA key and starts a node three times"]
async fn rpc_accepts_rsa_certificates_and_hashed_passwords() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Sqlite, &[NodeSpec::single("PartyB")])?;
    let node = network.node("PartyB");
    let dir = &node.directory.clone();
    write_passwords(dir);
    shell(dir, &format!("openssl genrsa > key.pem; {SELF_SIGNED}; {TO_PKCS12}"));
    shell(dir, "cat key.pem cert.pem > both.pem");
    let hash = keys(dir, "hash-password --password-file new").out;
    for ssl in [
        format!("keyStorePath = in.p12, keyStorePassword = {NEW}").as_str(),
        "keyStorePath = both.pem",
        "certificatePath = cert.pem, keyPath = key.pem",
    ] {
        node.configure(&format!(
            "{}\nrpcSettings {{ useSsl = true, ssl {{ {ssl} }} }}\n\
             rpcUsers = [{{ user = ops, password = {:?}, permissions = [ALL] }}]\n",
            node.configuration,
            hash.trim()
        ))?;
        node.start().await?;
        let url = format!("https://localhost:{}/api/v1/node", node.ports.web);
        for (password, expected) in [(OLD, "UNAUTHENTICATED"), (NEW, "O=PartyB")] {
            let curl = format!("curl -sS -m 20 --cacert cert.pem -u ops:{password} {url}");
            let response = shell(dir, &curl);
            assert!(response.contains(expected), "{response}");
        }
        let mut rpc = quorate_command(dir, &["shell", "--tls-trust", "cert.pem"]);
        rpc.args(["--address", &node.rpc_address()]).args([
            "--user",
            "ops",
            "--password",
            NEW,
            "run nodeInfo",
        ]);
        CommandOutput::from(rpc.output()?).assert_success(&["O=PartyB"]);
        node.signal(Signal::TERM)?;
        node.wait_for_exit().await?;
    }
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restarts both instances under load"]
async fn passwords_change_while_payments_run() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::launch(Engine::Sqlite, &with_peers(party_b_pair())).await?;
    let payer = Payer::new(&network, "PartyB", "PartyA", 4).await?;
    let load = Load::at_rate(payer.clone(), 2, Duration::from_millis(100));
    for (label, other) in [("PartyB-2", "PartyB-1"), ("PartyB-1", "PartyB-2")] {
        let node = network.node(label);
        let dir = &node.directory.clone();
        write_passwords(dir);
        shell(dir, "cp -RLp certificates next");
        for stores in [
            "next/nodekeystore.json next/sslkeystore.json --password-file old",
            "next/truststore.json --password-file trust",
        ] {
            keys(dir, &format!("change-password {stores} --new-password-file new"))
                .assert_success(&[]);
        }
        node.configure(&format!(
            "{}\ncertificatesDirectory = next\n\
             keyStorePassword = {NEW}\ntrustStorePassword = {NEW}\n",
            node.configuration
        ))?;
        node.signal(Signal::TERM)?;
        node.wait_for_exit().await?;
        network.node(other).wait_until_active().await?;
        network.node(label).join().await?;
        fs::remove_dir_all(dir.join("certificates"))?;
        load.wait_for_payments(3).await?;
    }
    let settled = load.stop().await?;
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}
