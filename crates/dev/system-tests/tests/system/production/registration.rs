//! The commands of `docs/how-to/join-a-network.md`.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use quorate_devtools::local_network::{Engine, LocalNetwork, NetworkSpec, NodeSpec};
use quorate_devtools::local_notary_cluster::LocalNotaryCluster;
use quorate_devtools::process::Process;
use quorate_identity::node_keys::{KeyPurpose, NODE_KEY_STORE, SSL_KEY_STORE};
use quorate_identity::{
    CertRole, CertificateAuthority, CertificatePath, Csr, KeyStore, PublicKey, SignatureScheme,
};
use quorate_node_config::{LoadOptions, NodeConfiguration};
use quorate_node_keys::{deposit_key, load_or_create};
use quorate_testkit::poll::within;
use quorate_testkit::test_dir::TestDir;
use quorate_testkit::{directory, machine, softhsm};

use super::support::{Operator, PASSWORD, Production, Traffic, wait_for_members};
use crate::command::{CommandOutput, quorate_command};
use crate::faults::support::TIMEOUT;
use crate::faults::support::network::with_peers;
use crate::faults::support::payments::Payer;

/// In the order in which a registration reaches them. The operator approves after the fourth.
pub(crate) const FAILPOINTS: [&str; 6] = [
    "registration::before_pending_store",
    "registration::after_pending_store",
    "registration::before_request_id",
    "registration::after_request_id",
    "registration::before_key_stores",
    "registration::after_key_stores",
];

const NAME: &str = "O=Alpha, L=London, C=GB";
const RENEW: &str = "keys renew --node-ca";
const REPLACE_KEYS: &str = "keys replace";
const REPLACE_IDENTITY: &str = "keys replace --identity";
const NOTARY: &str =
    r#"notary { validating = false, serviceLegalName = "O=Notary, L=Oslo, C=NO" }"#;
const EXPORT_NOTARY_KEY: &str =
    "keys export certificates/nodekeystore.json --password-file password
    --alias distributed-notary-private-key --pkcs12-password-file password --to ../notary.p12";
const WITH_NOTARY_KEY: &str = "--notary-key ../notary.p12 --notary-key-password-file password";

/// Returns the command line for `options`: a whole `keys` command, or the options of `node register`.
fn registration(options: &str) -> String {
    let command = if options.starts_with("keys ") { "" } else { "node register" };
    format!("{command} {options} -t root.pem")
}

/// The base directory of a node.
struct Member(PathBuf);

impl Member {
    fn new(directory: PathBuf, settings: &str) -> Result<Self> {
        fs::create_dir(&directory)?;
        fs::write(directory.join("password"), PASSWORD)?;
        let text = format!(
            "myLegalName = {NAME:?}\np2pAddress = \"localhost:1\"\n{settings}\ndevMode = false\n\
             keyStorePassword = {PASSWORD}\ntrustStorePassword = {PASSWORD}"
        );
        fs::write(directory.join("node.conf"), text)?;
        Ok(Self(directory))
    }

    fn of(self, operator: &Operator) -> Result<Self> {
        fs::copy(operator.root_file(), self.0.join("root.pem"))?;
        let url = operator.url();
        self.configure(&format!(
            "networkServices {{ doormanURL = {url:?}, networkMapURL = {url:?} }}"
        ))?;
        Ok(self)
    }

    fn configure(&self, settings: &str) -> Result<()> {
        let file = self.0.join("node.conf");
        let text = fs::read_to_string(&file)?;
        Ok(fs::write(file, format!("{text}\n{settings}"))?)
    }

    fn command(&self, line: &str) -> Command {
        quorate_command(&self.0, &Vec::from_iter(line.split_whitespace()))
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.command(line).output().unwrap().into()
    }

    fn register(&self, options: &str) -> CommandOutput {
        self.run(&registration(options))
    }

    /// Returns the IDs of the pending requests.
    #[track_caller]
    fn submit(&self, options: &str) -> Vec<String> {
        let output = self.register(&format!("{options} --no-wait"));
        assert_eq!(output.code, 3, "{}", output.text());
        let id = |line: &str| Some(line.strip_prefix("Request ")?.split(' ').next()?.to_owned());
        output.out.lines().filter_map(id).collect()
    }

    #[track_caller]
    fn join(&self, operator: &Operator, options: &str) {
        for id in self.submit(options) {
            operator.run(&["requests", "approve", &id]).assert_success(&[]);
        }
        self.register(options).assert_success(&["Registered"]);
    }

    fn store(&self, name: &str) -> PathBuf {
        self.0.join("certificates").join(name)
    }

    /// Returns the node CA, legal identity, notary and TLS keys, after the node has validated them.
    fn keys(&self) -> [Option<PublicKey>; 4] {
        self.run("node generate-node-info").assert_success(&[]);
        let stores = [NODE_KEY_STORE, SSL_KEY_STORE]
            .map(|it| KeyStore::read(&self.store(it), PASSWORD).unwrap());
        KeyPurpose::ALL.map(|purpose| {
            let ders = stores.iter().find_map(|it| it.certificates(purpose.alias()))?;
            Some(CertificatePath::from_ders(ders).unwrap().public_key().clone())
        })
    }

    fn changed_since(&self, before: &[Option<PublicKey>; 4]) -> [bool; 4] {
        let after = self.keys();
        std::array::from_fn(|index| before[index] != after[index])
    }

    /// Registers with a `kill -9` at every failpoint, and with one approval of each request.
    fn join_with_crashes(&self, operator: &Operator, options: &str) -> Result<()> {
        let mut options = options.to_owned();
        for (index, failpoint) in FAILPOINTS.into_iter().enumerate() {
            if !options.contains("--resume") {
                self.remove_unconfirmed_key(&options)?;
            }
            let mut command = self.command(&registration(&format!("{options} --no-wait")));
            let output = command.env("TEST_FAILPOINT", failpoint).output()?;
            assert_eq!(output.status.signal(), Some(9), "{failpoint}: {output:?}");
            let printed = String::from_utf8(output.stdout)?;
            let resume = printed.lines().find_map(|line| line.split_once("add:"));
            if let Some((_, resume)) = resume.filter(|_| !options.contains("--resume")) {
                options += resume;
            }
            if index == 3 {
                for id in self.submit(&options) {
                    operator.run(&["requests", "approve", &id]).assert_success(&[]);
                }
            }
        }
        if options.is_empty() {
            // The state after a crash between the two key stores.
            fs::remove_file(self.store(NODE_KEY_STORE))?;
        }
        self.register(&format!("{options} --no-wait")).assert_success(&["Registered"]);
        assert_eq!(operator.run(&["requests", "list", "--json"]).out.trim(), "[]");
        Ok(())
    }

    /// Checks that a replacement refuses a pending key store as if a thief had planted it, and deletes it.
    fn remove_unconfirmed_key(&self, options: &str) -> Result<()> {
        let stores = ["pending-key-replacement.json", "pending-identity-replacement.json"];
        for store in stores.map(|it| self.store(it)).into_iter().filter(|it| it.exists()) {
            for resume in ["", "--resume other"] {
                let refused = self.register(&format!("{options} --no-wait {resume}"));
                refused.assert_failure(&["a thief may have planted"]);
            }
            fs::remove_file(store)?;
        }
        Ok(())
    }
}

async fn started_operator(dir: &TestDir, settings: &str) -> Result<Operator> {
    let mut operator = Operator::new(&dir.path().join("operator"), settings)?;
    operator.start().await?;
    Ok(operator)
}

#[test]
fn only_the_requested_certificate_is_installed() -> Result<()> {
    use CertRole::{NodeCa, ServiceIdentity};
    let dir = TestDir::new()?;
    let member = Member::new(dir.path().join("node"), "emailAddress = \"a@example.com\"")?;
    let other_name = "O=Other, L=Oslo, C=NO".parse()?;
    let now = SystemTime::now().into();
    let generate = || CertificateAuthority::generate(&other_name, SignatureScheme::Ed25519, now);
    let ca = generate()?;
    let other_ca = generate()?;
    let set_root =
        |ca: &CertificateAuthority| fs::write(member.0.join("root.pem"), ca.root().to_pem());
    set_root(&CertificateAuthority::development())?;
    member.register("--csr-out .").assert_failure(&["development root"]);
    set_root(&ca)?;
    member.register("").assert_failure(&["no doorman is configured"]);
    member.register(&format!("{RENEW} --csr-out .")).assert_failure(&["no legal identity"]);
    member.register("--csr-out .").assert_success(&["node.csr"]);
    member.run("node generate-node-info --dev-mode").assert_failure(&["unfinished"]);

    let csr = Csr::parse(&fs::read(member.0.join("node.csr"))?)?;
    assert_eq!(csr.email(), Some("a@example.com"));
    let name = csr.name();
    let key = csr.public_key();
    let other_key = ca.network_map().key().public();
    for (ca, role, name, key, code, text) in [
        (&other_ca, NodeCa, name, key, 1, "same network"),
        (&ca, ServiceIdentity, name, key, 1, "has the role service identity"),
        (&ca, NodeCa, &other_name, key, 1, "is for O=Other"),
        (&ca, NodeCa, name, other_key, 1, "for another key"),
        (&ca, NodeCa, name, key, 0, "Registered O=Alpha"),
    ] {
        assert!(!member.store(NODE_KEY_STORE).exists());
        fs::write(member.0.join("reply"), ca.certify(role, name, key, now)?.to_pem())?;
        let output = member.register("--certificates reply");
        output.assert_contains(&[text]);
        assert_eq!(output.code, code);
    }

    let installed = fs::read(member.store(NODE_KEY_STORE))?;
    member.register("--csr-out .").assert_success(&["already registered"]);
    set_root(&other_ca)?;
    member.register("--csr-out .").assert_failure(&["already has keys"]);
    assert_eq!(fs::read(member.store(NODE_KEY_STORE))?, installed);
    fs::remove_file(member.store(NODE_KEY_STORE))?;
    member.register("--csr-out .").assert_failure(&["restore it from a backup"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs about forty commands"]
async fn every_mode_resumes_after_kill() -> Result<()> {
    let _machine = machine::shared();
    let dir = TestDir::new()?;
    let operator = started_operator(&dir, "").await?;
    let member = Member::new(dir.path().join("node"), NOTARY)?.of(&operator)?;
    member.join_with_crashes(&operator, "")?;
    let keys = member.keys();
    member.join_with_crashes(&operator, RENEW)?;
    assert_eq!(member.changed_since(&keys), [false, false, false, true]);
    let keys = member.keys();
    member.register(REPLACE_KEYS).assert_failure(&["409"]);
    member.register(RENEW).assert_failure(&["pending-key-replacement.json"]);
    operator.run(&["revoke", NAME]).assert_success(&[]);
    member.join_with_crashes(&operator, REPLACE_KEYS)?;
    assert_eq!(member.changed_since(&keys), [true, false, false, true]);
    member.register(REPLACE_IDENTITY).assert_failure(&["a notary's node"]);
    Ok(())
}

#[test]
#[ignore = "full tier: runs many commands that derive keys from passwords"]
fn replaced_identity_leaves_its_secret_in_the_key_store() {
    softhsm::with_token("member", |_| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        for uses_hsm in [false, true] {
            runtime.block_on(replace_identity(uses_hsm)).unwrap();
        }
    });
}

async fn replace_identity(uses_hsm: bool) -> Result<()> {
    let _machine = machine::shared();
    let dir = TestDir::new()?;
    let operator = started_operator(&dir, "").await?;
    let member = Member::new(dir.path().join("node"), "")?.of(&operator)?;
    if uses_hsm {
        let library = softhsm::library().unwrap();
        let token = format!("library = {library:?}, tokenLabel = member, pin = {:?}", softhsm::PIN);
        fs::write(dir.path().join("hsm.conf"), token)?;
        member.configure(r#"cryptoServiceName = PKCS11, cryptoServiceConf = "../hsm.conf""#)?;
    }
    member.join(&operator, "");
    let load = || {
        let configuration = NodeConfiguration::load(&member.0, None, &LoadOptions::default())?;
        let options = configuration.key_options();
        let keys = load_or_create(&options, SystemTime::now().into())?;
        anyhow::Ok((deposit_key(&options, &keys)?, keys))
    };
    let (old_secret, old) = load()?;
    operator.run(&["revoke", NAME]).assert_success(&[]);
    let aliases = [("clientCaKeyAlias", "ca-2"), ("identityKeyAlias", "identity-2")];
    for (option, alias) in aliases.into_iter().filter(|_| uses_hsm) {
        member.register(REPLACE_IDENTITY).assert_failure(&[option]);
        member.configure(&format!("enterpriseConfiguration.{option} = {alias}"))?;
    }
    member.join_with_crashes(&operator, REPLACE_IDENTITY)?;
    member.join(&operator, RENEW);
    let (new_secret, new) = load()?;
    assert_eq!(new.party(), old.party());
    assert_ne!(new.legal_identity().key().public(), new.owning_key());
    let sealed = old_secret.seal(b"deposit");
    let opens = Vec::from_iter(new.earlier_secrets().iter().map(|it| it.open(&sealed).is_some()));
    // The run that crashed after writing the key stores has left an identity, which a thief could
    // also have planted. It is replaced too.
    let expected = if uses_hsm { vec![true] } else { vec![true, false] };
    assert_eq!((opens, new_secret.open(&sealed)), (expected, None));
    assert!(member.store("key-succession.request").exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for retries, and runs many commands that derive keys from passwords"]
async fn https_registration_survives_rejection_and_outage() -> Result<()> {
    let _machine = machine::shared();
    let dir = TestDir::new()?;
    let generate = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out ca.pem -subj /CN=doorman
        -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE";
    let mut openssl = Command::new("openssl");
    openssl.args(generate.split_whitespace()).current_dir(dir.path());
    CommandOutput::from(openssl.output()?).assert_success(&[]);
    let settings =
        r#"csrToken = token-1, ssl { certificatePath = "../ca.pem", keyPath = "../key.pem" }"#;
    let mut operator = started_operator(&dir, settings).await?;
    let member = Member::new(dir.path().join("node"), "")?.of(&operator)?;
    let url = operator.url().replace("http", "https");
    member.configure(&format!("networkServices.doormanURL = {url:?}"))?;
    member.register("--no-wait").assert_failure(&["UnknownIssuer", "caCertificatesPath"]);
    member.configure("networkServices.caCertificatesPath = \"../ca.pem\"")?;
    member.register("").assert_failure(&["403"]);
    member.configure("networkServices.csrToken = token-1")?;

    let id = member.submit("").remove(0);
    let file = member.store("certificate-request-id.txt");
    fs::write(&file, fs::read_to_string(&file)?.replace(&id, &"0".repeat(id.len())))?;
    member.register("--no-wait").assert_contains(&["no longer has", &id]);
    let reject = ["requests", "reject", &id, "--reason=no contract"];
    operator.run(&reject).assert_success(&[]);
    member.register("").assert_failure(&["was rejected", "no contract"]);

    let mut waiting = Process::new(dir.path().join("log"));
    waiting.spawn(&mut member.command(&registration("")))?;
    let prints =
        async |text| within(TIMEOUT, text, async || waiting.output_tail().contains(text)).await;
    prints("waiting for approval").await?;
    member.register("").assert_failure(&["another registration"]);
    operator.process.kill()?;
    prints("Retrying").await?;
    operator.run(&["requests", "approve", NAME]).assert_success(&[]);
    operator.start().await?;
    let status = waiting.wait_or_kill(TIMEOUT).await?;
    assert!(status.is_some_and(|it| it.success()), "{}", waiting.output_tail());
    Ok(())
}

#[test]
#[ignore = "full tier: runs about thirty commands"]
fn root_is_removable_only_after_an_offline_renewal() -> Result<()> {
    let _machine = machine::shared();
    let dir = TestDir::new()?;
    let mut operator = Operator::new(dir.path(), "")?;
    let member = Member::new(dir.path().join("node"), "")?.of(&operator)?;
    let join = |operator: &Operator, options: &str| {
        member.register(&format!("{options} --csr-out ..")).assert_success(&[]);
        let submitted = operator.run(&["requests", "submit", "node.csr"]);
        let id = submitted.out.trim();
        operator.run(&["requests", "approve", id]).assert_success(&[]);
        operator.run(&["requests", "export", id, "--out", id]).assert_success(&[]);
        member
            .register(&format!("{options} --certificates ../{id}"))
            .assert_success(&["Registered"]);
    };
    join(&operator, "");
    let run_keys = |line: &str| member.run(&format!("keys {line}"));
    let export = "keys export certificates/truststore.json --password-file password --to root.p12
        --alias cordarootca --certificates-only --pkcs12-password-file password";
    member.run(export).assert_success(&[]);
    for file in ["root.p12", "certificates/truststore.json"] {
        run_keys(&format!("trust {file}")).assert_failure(&["password"]);
        run_keys(&format!("trust {file} -p {PASSWORD}")).assert_success(&["in use"]);
    }
    run_keys("trust ../doorman.pem").assert_failure(&["only root certificates"]);
    let listed = run_keys("list").out;
    assert_eq!(listed.lines().count(), 1);
    let old = &listed.split_once("SHA-256 ").context("no fingerprint")?.1[..8];

    operator.create_root();
    operator.replace_signers();
    fs::copy(operator.root_file(), member.0.join("root.pem"))?;
    member.register(RENEW).assert_failure(&["keys trust"]);
    run_keys("trust root.pem").assert_success(&["Root CA 1", "Root CA 2"]);
    run_keys(&format!("distrust {old}")).assert_failure(&["is in use"]);
    join(&operator, RENEW);
    let store = "--store certificates/truststore.json --password-file password";
    let keys = "--key-store certificates/sslkeystore.json --key-store-password-file password";
    run_keys(&format!("distrust {old} {store}")).assert_failure(&["--key-store"]);
    run_keys(&format!("distrust root.pem {store} {keys}")).assert_failure(&["is in use"]);
    run_keys(&format!("distrust {old} {store} {keys}")).assert_success(&[]);
    assert!(!run_keys("list").out.contains("Root CA 1"));
    member.run("node generate-node-info").assert_success(&[]);
    Ok(())
}

#[test]
#[ignore = "full tier: runs many commands that derive keys from passwords"]
fn keys_stay_in_the_hsm() {
    softhsm::with_token("member", |_| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(register_with_hsm()).unwrap();
    });
}

async fn register_with_hsm() -> Result<()> {
    let _machine = machine::shared();
    let dir = TestDir::new()?;
    let operator = started_operator(&dir, "").await?;
    let library = softhsm::library().unwrap();
    let pin = softhsm::PIN;
    let token = format!("library = {library:?}, tokenLabel = member, pin = {pin:?}");
    fs::write(dir.path().join("hsm.conf"), token)?;
    let hsm = r#"cryptoServiceName = PKCS11, cryptoServiceConf = "../hsm.conf""#;
    let settings =
        format!("{NOTARY}, {hsm}, enterpriseConfiguration.tlsCryptoServiceConfig {{ {hsm} }}");
    let member = Member::new(dir.path().join("first"), &settings)?.of(&operator)?;
    member.join_with_crashes(&operator, "")?;
    let keys = member.keys();
    member.join(&operator, RENEW);
    assert_eq!(member.changed_since(&keys), [false; 4]);

    operator.run(&["revoke", NAME]).assert_success(&[]);
    for (option, alias) in [("clientCaKeyAlias", "ca-2"), ("tlsKeyAlias", "tls-2")] {
        member.register(REPLACE_KEYS).assert_failure(&[option]);
        member.configure(&format!("enterpriseConfiguration.{option} = {alias}"))?;
    }
    member.join_with_crashes(&operator, REPLACE_KEYS)?;
    assert_eq!(member.changed_since(&keys), [true, false, false, true]);
    let listed: serde_json::Value = serde_json::from_str(&member.run("keys list --json").out)?;
    assert_eq!(listed["hsmKeys"].as_array().map(Vec::len), Some(6));
    assert_eq!(listed["roots"][0]["inUse"], true);
    for file in fs::read_dir(member.store(""))? {
        assert!(!fs::read_to_string(file?.path())?.contains("privateKey"));
    }

    member.run(&format!("{EXPORT_NOTARY_KEY} --certificates-only")).assert_success(&[]);
    let second = Member::new(dir.path().join("second"), NOTARY)?.of(&operator)?;
    second.configure("myLegalName = \"O=Beta, L=London, C=GB\"")?;
    second.register(WITH_NOTARY_KEY).assert_failure(&["cryptoServiceName"]);
    second.configure(hsm)?;
    second.configure("enterpriseConfiguration { clientCaKeyAlias = b1, identityKeyAlias = b2 }")?;
    second.join(&operator, WITH_NOTARY_KEY);
    assert_eq!(second.changed_since(&keys), [true, true, false, true]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a production network"]
async fn revoked_member_pays_again_with_replaced_keys() -> Result<()> {
    let _machine = machine::shared();
    let nodes = with_peers(NodeSpec::single("PartyB"));
    let mut production = Production::launch(Engine::Sqlite, &nodes).await?;
    let Production { network, operator, .. } = &mut production;
    let traffic = Traffic::start(network).await?;
    traffic.wait_for_progress().await?;
    let node = network.node("PartyB");
    node.kill()?;
    // A payment that starts while its recipient is revoked fails.
    traffic.of_party_a().pause_after(0);
    operator.run(&["revoke", node.name.as_str()]).assert_success(&[]);
    let is_cut_off = async || network.node("PartyA").log().contains("is revoked");
    within(TIMEOUT, "PartyA has the CRL", is_cut_off).await?;
    let node = network.node("PartyB");
    operator.recertify(node, &["replace"]).await?;
    node.start().await?;
    wait_for_members(network, 3).await?;
    traffic.of_party_a().resume();
    traffic.finish(production.network).await
}

/// Turns a bootstrapped network with a notary cluster into one whose nodes have registered with
/// `operator`. `extra` is appended to each `node.conf`.
pub(crate) fn register_all(network: &LocalNetwork, operator: &Operator, extra: &str) -> Result<()> {
    let issuers = Vec::from_iter(network.nodes.iter().map(|node| node.name.to_string()));
    let mut has_notary = false;
    for node in &network.nodes {
        // Discard everything that the bootstrapper wrote.
        let old = node.directory.with_extension("old");
        fs::rename(&node.directory, &old)?;
        let settings = format!(
            "{}\nbuiltInApps = [cash]\napps.quorate.acceptedIssuers.cash = {issuers:?}\n{extra}",
            fs::read_to_string(old.join("node.conf"))?
        );
        let member = Member::new(node.directory.clone(), &settings)?.of(operator)?;
        if !node.is_first {
            let first = network.instances(node.organisation).next().context("no instance")?;
            directory::copy(&first.directory.join("certificates"), &member.0.join("certificates"))?;
            continue;
        }
        let is_worker = fs::rename(old.join("ordering"), member.0.join("ordering")).is_ok();
        if is_worker && has_notary {
            member.register("").assert_failure(&["409", "--notary-key"]);
            member.join(operator, WITH_NOTARY_KEY);
            continue;
        }
        member.join(operator, "");
        if is_worker {
            assert!(member.0.join("certificates/new-notary-key").exists());
            member.run(EXPORT_NOTARY_KEY).assert_success(&[]);
            let info = member.run("node generate-node-info").out;
            operator.run(&["parameters", "set", "--notary", info.trim()]).assert_success(&[]);
            has_notary = true;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a notary cluster"]
async fn notary_cluster_joins_through_the_doorman() -> Result<()> {
    let _machine = machine::shared();
    let dir = TestDir::new()?;
    let operator = started_operator(&dir, "").await?;
    let mut cluster = LocalNotaryCluster::prepare(&NetworkSpec {
        program: crate::quorate,
        directory: Some(dir.path().join("network")),
        keep: false,
        engine: Engine::Sqlite,
        durable: false,
        nodes: ["PartyA", "PartyB"].map(NodeSpec::single).into(),
    })?;
    register_all(&cluster.network, &operator, "")?;
    cluster.start().await?;
    for label in ["PartyA", "PartyB"] {
        let party = Member(cluster.network.node(label).directory.clone());
        let all_sign = async || party.run("node ping --notary").out.contains("3 of 3 succeeded");
        within(TIMEOUT, "all workers sign", all_sign).await?;
        let all_respond = async || party.run("node ping").out.contains("4 of 4 succeeded");
        within(TIMEOUT, "all peers respond", all_respond).await?;
    }
    let client = cluster.network.node("PartyA").client().await?;
    let payer = Payer::with_client(client, &cluster.network, "PartyA", "PartyB", 1).await?;
    payer.pay(0, 1).await?;
    cluster.stop().await
}
