mod corda;
mod unprotected;

use super::*;
use proptest::prelude::*;
use quorate_storage::{DatabaseUrl, Tls};
use quorate_testkit::assert_contains;

use quorate_node_api::Users;
use quorate_node_maintenance::ProcessedMessageCleanup;
use quorate_runtime::config::Problem;

const BASE: &str = "/opt/quorate/PartyB";
const PRODUCTION: &str =
    "devMode = false, keyStorePassword = first-secret, trustStorePassword = second-secret";

fn options(environment: &[(&str, &str)]) -> LoadOptions {
    LoadOptions {
        environment: environment.iter().copied().collect(),
        machine_name: Some("host-1".to_owned()),
        built_in_apps: vec!["cash".to_owned()],
        ..LoadOptions::default()
    }
}

fn parse_config(
    text: &str,
    environment: &[(&str, &str)],
) -> Result<NodeConfiguration, ConfigurationError> {
    parse_with(text, &options(environment))
}

fn parse_with(text: &str, options: &LoadOptions) -> Result<NodeConfiguration, ConfigurationError> {
    NodeConfiguration::parse(text, "node.conf", Path::new(BASE), options)
}

#[track_caller]
fn assert_any_contains(lines: &[String], expected: &str) {
    let found = lines.iter().any(|line| line.contains(expected));
    assert!(found, "{expected}: {lines:#?}");
}

#[track_caller]
fn parse_valid(text: &str) -> NodeConfiguration {
    parse_config(text, &[]).unwrap_or_else(|error| panic!("{text}\n=> {error}"))
}

fn to_strings(items: &[impl ToString]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

fn problems(text: &str) -> Vec<String> {
    match parse_config(text, &[]) {
        Err(ConfigurationError::Invalid(ConfigError(problems))) => to_strings(&problems),
        other => panic!("{text}\n=> {other:?}"),
    }
}

/// Returns a minimal valid configuration followed by `extra`.
fn minimal_with(extra: &str) -> String {
    format!(
        "myLegalName = \"O=PartyA, L=London, C=GB\", devMode = true, \
         p2pAddress = \"localhost:10002\"\n\
         rpcSettings.address = \"localhost:10003\"\n{extra}"
    )
}

/// Asserts that the `extra` configuration lines cause exactly one problem, which is at `key` and
/// contains `expected_text`.
#[track_caller]
fn assert_rejected(extra: &str, key: &str, expected_text: &str) {
    let problems = problems(&minimal_with(extra));
    assert_eq!(problems.len(), 1, "{extra}\n=> {problems:#?}");
    assert!(
        problems[0].contains(&format!("`{key}`: ")) && problems[0].contains(expected_text),
        "{extra}\n=> {problems:#?}"
    );
}

#[test]
fn built_in_apps_need_the_key_or_development_mode() {
    let selected = |extra: &str| parse_valid(&minimal_with(extra)).built_in_apps;
    let cash = Some(vec!["cash".to_owned()]);
    assert_eq!(selected(""), cash);
    assert_eq!(selected("builtInApps = []"), Some(Vec::new()));
    assert_eq!(selected(PRODUCTION), None);
    assert_eq!(selected(&format!("{PRODUCTION}, builtInApps = [cash]")), cash);
    assert_rejected(
        "builtInApps = [cash, bonds]",
        "builtInApps",
        "'bonds' is not a built-in application; the valid names are: cash",
    );
}

#[test]
fn applications_validate_their_settings() {
    let installed: [Arc<dyn quorate_flow::App>; 1] = [Arc::new(quorate_cash::CashApp)];
    let valid = parse_valid(&minimal_with("apps.cash.additionalCurrencies = [BTC]"));
    valid.check_app_settings(&installed).unwrap();
    let for_later = parse_valid(&minimal_with("apps.bonds.size = 1"));
    for_later.check_app_settings(&installed).unwrap();
    let listing = valid.describe();
    assert_contains(&listing, r#"apps.cash.additionalCurrencies = ["BTC"]  # "#);
    assert!(!listing.contains(r#"["BTC"]  # default"#), "{listing}");
    for (extra, expected) in [
        ("apps.cash.additionalCurrencies = [btc]", "three letters"),
        ("apps.cash.currencies = [BTC]", "unknown field `currencies`"),
        ("apps.quorate.size = 1", "unknown field `size`"),
        ("apps.quorate.acceptedNotaries = [Notary]", "apps.quorate is invalid"),
    ] {
        let checked = parse_valid(&minimal_with(extra)).check_app_settings(&installed);
        let error = quorate_runtime::tasks::error_chain(&checked.unwrap_err());
        assert_contains(&error, expected);
    }
}

#[test]
fn application_settings_come_from_one_file_or_section() {
    let base = tempfile::tempdir().unwrap();
    let file = base.path().join("cordapps/config/bonds.conf");
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(&file, "size = 1, unit = A").unwrap();
    std::fs::write(file.with_file_name(".#bonds.conf"), "{").unwrap();
    let options = options(&[("QUORATE_apps_bonds_unit", "B")]);
    let parse = |extra| NodeConfiguration::parse(&minimal_with(extra), "", base.path(), &options);
    let valid = parse("apps.cash.additionalCurrencies = []").unwrap();
    assert_eq!(valid.app_settings["bonds"], serde_json::json!({ "size": 1, "unit": "B" }));
    assert!(valid.findings.files.contains(&file));
    assert_contains(&parse("apps.bonds.size = 2").unwrap_err(), "is also set by");
    std::fs::write(&file, "{").unwrap();
    assert_contains(&parse("").unwrap_err(), "bonds.conf");
}

#[test]
fn grants_and_signers_name_applications() {
    let valid = parse_valid(&minimal_with("cordapps.grants.deeds { sign = [cash] }"));
    let expected = quorate_flow::Grants { sign: ["cash".to_owned()].into(), ..Default::default() };
    assert_eq!(valid.cordapps.grants["deeds"], expected);
    for (key, value, reason) in [
        ("cordapps.grants.deeds.read", "[cash.Cash]", "cannot be granted"),
        ("cordapps.grants.deeds.sign", "[quorate]", "cannot be granted"),
        ("cordapps.grants.deeds.sign", "true", "cannot be granted"),
        ("cordapps.signers.Deeds", "[]", "no package can have this name"),
    ] {
        assert_rejected(&format!("{key} = {value}"), key, reason);
    }
}

#[test]
fn http_endpoints_protect_credentials() {
    let endpoint = |extra| format!("httpEndpoints.a.b {{ url = \"https://host/v1\", {extra} }}");
    let valid = parse_valid(&minimal_with(&endpoint("secretHeaders.Cookie = hunter2")));
    assert_eq!(valid.http_endpoints[0].headers["cookie"], "hunter2");
    assert!(!format!("{valid:?}{}", valid.describe()).contains("hunter2"));
    for (extra, key, expected) in [
        ("headers.Cookie = x", "headers.Cookie", "secretHeaders"),
        ("headers.A = \"\\n\"", "headers.A", "not a valid"),
        ("url = \"http://host\"", "url", "must use https"),
        ("url = \"https://host?key=x\"", "url", "must not have a query"),
    ] {
        assert_rejected(&endpoint(extra), &format!("httpEndpoints.a.b.{key}"), expected);
    }
}

/// The example from Corda's hot-cold deployment documentation, changed to use PostgreSQL.
const HOT_COLD_EXAMPLE: &str = r#"
p2pAddress : "${LOAD_BALANCER_ADDRESS}:${P2P_PORT}"
rpcSettings {
    address : "${NODE_MACHINE_ADDRESS}:${RPC_PORT}"
    adminAddress : "${NODE_MACHINE_ADDRESS}:${RPC_ADMIN_PORT}"
}
myLegalName : "O=Corda HA, L=London, C=GB"
keyStorePassword : "password"
trustStorePassword : "password"
rpcUsers=[
    {
        user=corda
        password=corda_is_awesome
        permissions=[
            ALL
        ]
    }
]
database.runMigration = true
dataSourceProperties = {
    dataSourceClassName = "org.postgresql.ds.PGSimpleDataSource"
    dataSource.url = "${DB_JDBC_URL}"
    dataSource.user = ${DB_USER}
    dataSource.password = "${DB_PASSWORD}"
}
enterpriseConfiguration = {
    mutualExclusionConfiguration = {
        on = true
        machineName = ${UNIQUE_ID} // Optional
        updateInterval = 20000
        waitInterval = 40000
    }
}
"#;

const HOT_COLD_VARIABLES: &[(&str, &str)] = &[
    ("LOAD_BALANCER_ADDRESS", "lb.example.com"),
    ("P2P_PORT", "10002"),
    ("NODE_MACHINE_ADDRESS", "10.0.0.4"),
    ("RPC_PORT", "10003"),
    ("RPC_ADMIN_PORT", "10004"),
    ("DB_JDBC_URL", "jdbc:postgresql://db.example.com:5432/corda"),
    ("DB_USER", "corda_user"),
    ("DB_PASSWORD", "db_s3cret"),
    ("UNIQUE_ID", "vm-a"),
];

#[test]
fn corda_hot_cold_example_is_accepted() {
    let accepted = "[rpc-without-tls, clear-text-rpc-password, weak-store-password]";
    let text = format!("{HOT_COLD_EXAMPLE}acceptUnprotected = {accepted}");
    let config = parse_config(&text, HOT_COLD_VARIABLES).unwrap();
    assert_eq!(config.my_legal_name.to_string(), "O=Corda HA, L=London, C=GB");
    assert_eq!(config.advertised_addresses[0].to_string(), "lb.example.com:10002");
    assert_eq!(config.p2p_listen.to_string(), "0.0.0.0:10002");
    assert_eq!(config.rpc.address.as_ref().unwrap().to_string(), "10.0.0.4:10003");
    assert_eq!(config.rpc.admin_address.as_ref().unwrap().to_string(), "10.0.0.4:10004");
    assert_eq!(config.rpc_users[0].username, "corda");
    assert_eq!(config.rpc_users[0].permissions, ["ALL"]);
    assert_eq!(config.key_store_password.expose(), "password");
    assert_eq!(config.trust_store_password.expose(), "password");
    assert!(!config.dev_mode && config.database.run_migration);
    assert_eq!(config.database.url.to_string(), "postgres://db.example.com:5432/corda");
    assert_eq!(config.database.user.as_deref(), Some("corda_user"));
    assert_eq!(config.database.password.as_ref().unwrap().expose(), "db_s3cret");
    let exclusion = &config.mutual_exclusion;
    assert!(exclusion.enabled && exclusion.machine_name == "vm-a");
    assert_eq!(exclusion.update_interval, Duration::from_secs(20));
    assert_eq!(exclusion.wait_interval, Duration::from_secs(40));
    assert_eq!(exclusion.when_held, WhenHeld::Wait);
    let warnings = to_strings(&config.findings.warnings);
    assert!(warnings.iter().all(|warning| warning.contains("(accepted as ")), "{warnings:#?}");

    // Neither the description nor the debug output reveals secrets.
    for text in [config.describe(), format!("{config:?}")] {
        for secret in ["corda_is_awesome", "db_s3cret", "\"password\""] {
            assert!(!text.contains(secret), "{text}");
        }
    }
    let redacted = "rpcUsers[0].password = ********  # node.conf:13:18\n";
    assert_contains(&config.describe(), redacted);
}

#[test]
fn sql_server_is_rejected_by_name() {
    let text = HOT_COLD_EXAMPLE.replace(
        "org.postgresql.ds.PGSimpleDataSource",
        "com.microsoft.sqlserver.jdbc.SQLServerDataSource",
    );
    let mut variables = HOT_COLD_VARIABLES.to_vec();
    variables.push(("DB_JDBC_URL", "jdbc:sqlserver://db:1433;databaseName=x"));
    let error = parse_config(&text, &variables).unwrap_err().to_string();
    let unsupported = "Microsoft SQL Server is not supported; use PostgreSQL";
    assert_eq!(error.matches(unsupported).count(), 2, "{error}");
    assert!(error.contains("node.conf:21:27: "), "{error}");
}

#[test]
fn missing_variable_is_reported_with_position() {
    let error = parse_config(HOT_COLD_EXAMPLE, &HOT_COLD_VARIABLES[..7]).unwrap_err();
    assert_contains(&error, "node.conf:24:");
    assert_contains(&error, "`DB_PASSWORD` is not set");
}

/// The file from a Corda high-availability walk-through, exactly as its build tool generated it.
/// This includes a key on the same line as a closing brace.
const GENERATED_EXAMPLE: &str = r#"dataSourceProperties {

dataSource {
password=pg_s3cret
url="jdbc:postgresql://ce4-pgsql.example.ap-northeast-1.rds.amazonaws.com:5432/PartyB_HA2"
user=postgres
}
dataSourceClassName="org.postgresql.ds.PGSimpleDataSource"
}
database {
runMigration="true"
schema="my_schema"
transactionIsolationLevel="READ_COMMITTED"
}
devMode=true
jarDirs=[
"/home/ubuntu/jars/"
]
myLegalName="O=PartyB,L=Osaka,C=JP"
p2pAddress="internal-PartyB-HA-LB-1234567890.ap-northeast-1.elb.amazonaws.com:10008"
rpcSettings {
address="0.0.0.0:10009"
adminAddress="0.0.0.0:10049"
}security {
authService {
dataSource {
type=INMEMORY
users=[
{
password=test
permissions=[
ALL
]
user=user1
}
]
}
}
}
"#;

#[test]
fn generated_example_is_accepted() {
    let config = parse_valid(GENERATED_EXAMPLE);
    assert_eq!(config.my_legal_name.to_string(), "O=PartyB, L=Osaka, C=JP");
    assert_eq!(config.p2p_listen.to_string(), "0.0.0.0:10008");
    assert_eq!(config.rpc.address.as_ref().unwrap().to_string(), "0.0.0.0:10009");
    assert_eq!(config.rpc_users[0].username, "user1");
    assert_eq!(config.database.schema.as_deref(), Some("my_schema"));
    assert!(config.dev_mode && config.database.run_migration && !config.mutual_exclusion.enabled);
    let store = config.database.store_options();
    assert_eq!(store.password.unwrap().expose(), "pg_s3cret");
    assert_eq!(store.schema.as_deref(), Some("my_schema"));
    assert_eq!(to_strings(&config.findings.warnings), [""; 0]);
    let notes = to_strings(&config.findings.notes);
    assert_any_contains(&notes, "`jarDirs`: is not needed: database drivers are built in");

    // The same settings with quoted keys, as in the walk-through's build file.
    let quoted = minimal_with(
        "dataSourceProperties { dataSourceClassName = \"org.postgresql.ds.PGSimpleDataSource\" }\n\
         \"dataSourceProperties.dataSource.url\": \
         \"jdbc:postgresql://db:5432/x\"\n\"database.runMigration\": \"false\"",
    );
    let config = parse_valid(&quoted);
    assert_eq!(config.database.url.to_string(), "postgres://db:5432/x");
    assert!(!config.database.run_migration);
}

/// The users from Corda's own test of its newer permission syntax.
const NEW_STYLE_USERS: &str = r#"
security.authService.dataSource {
    type = INMEMORY
    users = [
        {
            username = legacyUser
            password = password
            permissions = [ "StartFlow.net.corda.finance.flows.CashIssueFlow", "InvokeRpc.nodeInfo" ]
        }
        {
            username = newStyleUser
            password = password
            permissions = [
                "StartFlow.net.corda.finance.flows.CashIssueFlow"
                "InvokeRpc:net.corda.core.messaging.CordaRPCOps#ALL"
                "InvokeRpc:net.corda.core.internal.messaging.InternalCordaRPCOps#getAttachmentTrustInfos"
                "InvokeRpc:net.corda.client.rpc.proxy.NodeHealthCheckRpcOps#READ_ONLY"
            ]
        }
    ]
}
"#;

#[test]
fn interface_permissions_are_accepted() {
    let config = parse_valid(&minimal_with(NEW_STYLE_USERS));
    let users = Users::new(config.rpc_users).unwrap();
    let without_effect = [
        "net.corda.client.rpc.proxy.NodeHealthCheckRpcOps#READ_ONLY",
        "net.corda.core.internal.messaging.InternalCordaRPCOps#getAttachmentTrustInfos",
    ];
    let without_effect = without_effect.map(str::to_owned);
    assert_eq!(users.unknown_operations(), BTreeSet::from(without_effect));
}

#[test]
fn minimal_file_uses_defaults() {
    let config = parse_valid(&minimal_with(""));
    let path = Path::new(BASE).join("persistence.db");
    assert_eq!(config.database.url, DatabaseUrl::Sqlite { path });
    assert_eq!(config.certificates_directory, Path::new(BASE).join("certificates"));
    assert_eq!(config.key_store_password.expose(), DEVELOPMENT_KEY_STORE_PASSWORD);
    assert_eq!(config.mutual_exclusion.machine_name, "host-1");
    assert_eq!(config.mutual_exclusion.wait_interval, Duration::from_secs(40));
    assert_eq!(config.flow_timeout.timeout, Duration::from_secs(30));
    assert!(config.database.run_migration, "development mode migrates the database by default");
    assert!(config.notary.is_none() && config.web_address.is_none() && config.rpc_users.is_empty());
}

#[test]
fn all_missing_keys_are_reported() {
    let missing = problems("zzz = 1");
    for key in ["myLegalName", "p2pAddress", "keyStorePassword", "trustStorePassword"] {
        assert_any_contains(&missing, &format!("`{key}`: is missing"));
    }
    assert!(
        missing
            .iter()
            .any(|problem| problem.starts_with("node.conf:1:7: `zzz`: is not a known key")),
        "{missing:#?}"
    );
}

#[test]
fn unknown_key_suggests_closest_match() {
    assert_rejected("mylegalname = x", "mylegalname", "did you mean `myLegalName`?");
    assert_rejected("rpcSettings.adress = x", "rpcSettings.adress", "did you mean `address`?");
    assert_rejected(
        "enterpriseConfiguration.mutualExclusionConfiguration.updateIntervall = 1",
        "enterpriseConfiguration.mutualExclusionConfiguration.updateIntervall",
        "did you mean `updateInterval`?",
    );
    let lenient = LoadOptions { on_unknown_keys: OnUnknownKeys::Warn, ..options(&[]) };
    let config = parse_with(&minimal_with("p2pAdress = x"), &lenient).unwrap();
    assert_contains(&config.findings.warnings[0], "did you mean `p2pAddress`?");
}

#[test]
fn invalid_values_are_rejected_with_remedy() {
    // The problem is reported at the key that the line sets.
    for (line, expected_text) in [
        ("myLegalName = \"O=PartyA\"", ""),
        ("p2pAddress = \"0.0.0.0:10002\"", "real address"),
        ("p2pAddress = \"localhost\"", "host:port"),
        ("additionalP2PAddresses = [\"b:1\", \"b:1\"]", "twice"),
        ("webAddress = \"localhost:10003\"", "`rpcSettings`"),
        ("rpcSettings.standAloneBroker = true", "not supported"),
        ("dataSourceProperties.dataSource.url = \"jdbc:h2:tcp://db/x\"", "H2"),
        ("dataSourceProperties.dataSource.url = \"jdbc:oracle:thin:@x\"", "Oracle"),
        ("dataSourceProperties.dataSourceClassName = oracle.jdbc.pool.OracleDataSource", "Oracle"),
        ("database.transactionIsolationLevel = CHAOS", "READ_COMMITTED"),
        (
            "enterpriseConfiguration.mutualExclusionConfiguration.whenHeld = FIGHT",
            "WAIT, EXIT, MANUAL",
        ),
        ("cryptoServiceName = UTIMACO", "use PKCS11"),
        ("enterpriseConfiguration.smmStartMode = Careful", "Normal or Safe"),
        ("flowTimeout.backoffBase = 0.5", "from 1 to 100"),
        ("logging.level = loud", "log level"),
        ("keyStorePassword = \"\"", "empty"),
    ] {
        let (key, _) = line.split_once(" = ").unwrap();
        assert_rejected(line, key, expected_text);
    }
    for (extra, key, expected_text) in [
        ("operations.address = \"0.0.0.0:10002\"", "operations", "`p2pAddress`"),
        ("messagingServerAddress = \"localhost:10003\"", "rpcSettings", "`messagingServerAddress`"),
        ("rpcSettings.useSsl = true", "rpcSettings.ssl", "keyStorePath"),
        ("rpcUsers = [{ user = u, permissions = [ALL] }]", "rpcUsers[0].password", "missing"),
        ("rpcUsers = [{ password = p }]", "rpcUsers[0].user", "missing"),
        ("rpcUsers = [{ user = u, password = p, permissions = [FLY] }]", "rpcUsers", "'FLY'"),
        (
            "rpcUsers = [{ user = u, password = p }, { username = u, password = q }]",
            "rpcUsers",
            "twice",
        ),
        (
            "security.authService.dataSource { type = DB }",
            "security.authService.dataSource.type",
            "INMEMORY",
        ),
        (
            "security.authService.dataSource { type = INMEMORY, \
             passwordEncryption = SHIRO_1_CRYPT }",
            "security.authService.dataSource.passwordEncryption",
            "NONE",
        ),
        (
            "dataSourceProperties.dataSourceClassName = org.postgresql.ds.PGSimpleDataSource",
            "dataSourceProperties.dataSource",
            "`url` is missing",
        ),
        (
            "dataSourceProperties { dataSourceClassName = org.sqlite.SQLiteDataSource\n\
             dataSource.url = \"jdbc:postgresql://h/d\" }",
            "dataSourceProperties.dataSourceClassName",
            "agree",
        ),
        ("notary {}", "notary.validating", "missing"),
        ("notary { validating = false, raft {} }", "notary.raft", "notary.ordering"),
        (
            "notary { validating = false, jpa.dataSourceProperties.jdbcUrl = \
             \"jdbc:postgresql://db/notary\" }",
            "notary.serviceLegalName",
            "share a database",
        ),
        ("notary { validating = false, mysql {} }", "notary.mysql", "MySQL"),
        (
            "notary { validating = false, className = \
             net.corda.notary.experimental.raft.RaftNotaryService }",
            "notary.className",
            "quorate notary cluster generate",
        ),
        (
            "notary { validating = false, serviceLegalName = \"L=London, C=GB, O=PartyA\" }",
            "notary.serviceLegalName",
            "own name",
        ),
        (
            "enterpriseConfiguration.mutualExclusionConfiguration { on = true, \
             waitInterval = 20000 }",
            "enterpriseConfiguration.mutualExclusionConfiguration.waitInterval",
            "greater than updateInterval",
        ),
        (
            "enterpriseConfiguration { externalBridge = true, \
             messagingServerSslConfiguration { sslKeystore = a, keyStorePassword = p, \
             trustStorePassword = p } }",
            "enterpriseConfiguration.messagingServerSslConfiguration.trustStoreFile",
            "specify the link's trust store",
        ),
        (
            "cryptoServiceName = PKCS11, cryptoServiceConf = \"hsm.conf\"",
            "cryptoServiceConf",
            "/PartyB/hsm.conf: the file cannot be read: No such file",
        ),
        (
            "smmStartMode = Normal, enterpriseConfiguration.smmStartMode = Safe",
            "smmStartMode",
            "keep one",
        ),
        (
            "smmStartMode = Safe, highAvailability.mode = hot-hot",
            "smmStartMode",
            "cannot be Safe in hot-hot",
        ),
        (
            "highAvailability { mode = hot-warm, waitInterval = 500 }",
            "highAvailability.waitInterval",
            "updateInterval = 1000 and waitInterval = 2500",
        ),
    ] {
        assert_rejected(extra, key, expected_text);
    }
}

#[test]
fn network_services_have_two_exclusive_forms() {
    let zone = r#"compatibilityZoneURL = "http://z""#;
    let section = r#"networkServices { doormanURL = "https://d", networkMapURL = "http://m" }"#;
    for (text, expected) in [(zone, "http://z/ http://z/"), (section, "https://d/ http://m/")] {
        let found = parse_valid(&minimal_with(text)).network_services.unwrap();
        let urls = format!("{} {}", found.doorman_url, found.network_map_url);
        assert_eq!(urls, expected);
    }
    for (key, value, reason) in [
        ("compatibilityZoneURL", "\"http://z\"", "cannot be combined"),
        ("networkServices.doormanURL", "host", "valid URL"),
        ("networkServices.networkMapURL", "null", "missing"),
        ("networkServices.csrToken", "\"a\\nb\"", "printable ASCII"),
    ] {
        assert_rejected(&format!("{section}\n{key} = {value}"), key, reason);
    }
}

#[test]
fn ineffective_keys_produce_warnings() {
    let config = parse_valid(&minimal_with(
        "extraNetworkMapKeys = [], sshd { port = 2222 }, \
         jarDirs = [], verifierType = InMemory\n\
         crlCheckSoftFail = true, tlsCertCrlDistPoint = \"http://x\", \
         cordappSignerKeyFingerprintBlacklist = []\n\
         enterpriseConfiguration { externalBridge = false, tuning { flowThreadPoolSize = 4 } }, \
         useTestClock = false\n\
         dataSourceProperties { dataSource.url = \
         \"jdbc:postgresql://h/d?reWriteBatchedInserts=true\", maximumPoolSize = 9 }\n\
         flowTimeout { timeout = 10 seconds, maxRestartCount = 3, backoffBase = 2 }, \
         h2Settings { address = \"x:1\" }",
    ));
    let warnings = to_strings(&config.findings.warnings);
    for key in ["extraNetworkMapKeys", "sshd", "dataSourceProperties.dataSource.url"] {
        assert_any_contains(&warnings, &format!("`{key}`: "));
    }
    assert_eq!(warnings.len(), 3, "{warnings:#?}");
    let notes = to_strings(&config.findings.notes);
    assert_eq!(notes.len(), 6, "{notes:#?}");
    assert_eq!(config.database.readers, Some(9));
    assert_eq!(
        config.flow_timeout,
        FlowTimeout { timeout: Duration::from_secs(10), max_restart_count: 3, backoff_base: 2.0 }
    );
}

/// Tests keys that are in Corda's configuration reference but in hardly any of its examples.
#[test]
fn rare_corda_keys_are_accepted() {
    let config = parse_valid(&minimal_with(
        "sslHandshakeTimeout = 60000, manAllowed = false\n\
         notary { validating = false, serviceLegalName = \"O=Notary Cluster, L=Zurich, C=CH\"\n\
         jpa { maxDBTransactionRetryCount = 10, database.validateSchema = true\n\
         dataSourceProperties.jdbcUrl = \"jdbc:postgresql://db/notary\" } }\n\
         enterpriseConfiguration { smmStartMode = safe, healthCheck = true, \
         enableURLConnectionCache = false\n\
         runSystemFlowsAtStartup = true, systemFlowsStuckSkipThreshold = 1m, \
         previousIdentityKeyAliases = [ former ]\n\
         maintenanceCustomFlow.flowName = cash.Tidy, \
         metricsConfiguration.reservoirType = TIME_WINDOW\n\
         artemisCryptoServiceConfig.cryptoServiceName = UTIMACO }",
    ));
    assert!(config.pause_all_flows);
    assert!(parse_valid(&minimal_with("smmStartMode = Safe")).pause_all_flows);
    let sorted_keys = |found: &[Problem]| {
        let names = found.iter().filter_map(|found| found.key.rsplit('.').next());
        let mut names: Vec<_> = names.map(str::to_owned).collect();
        names.sort_unstable();
        names
    };
    assert_eq!(
        sorted_keys(&config.findings.warnings),
        ["maintenanceCustomFlow", "previousIdentityKeyAliases", "runSystemFlowsAtStartup"]
    );
    assert_eq!(
        sorted_keys(&config.findings.notes),
        [
            "artemisCryptoServiceConfig",
            "enableURLConnectionCache",
            "healthCheck",
            "manAllowed",
            "maxDBTransactionRetryCount",
            "metricsConfiguration",
            "sslHandshakeTimeout",
            "systemFlowsStuckSkipThreshold",
            "validateSchema"
        ]
    );
    // The value `false` matches Quorate's behaviour, so it causes no warning.
    let off = "enterpriseConfiguration.runSystemFlowsAtStartup = false";
    assert_eq!(to_strings(&parse_valid(&minimal_with(off)).findings.warnings), [""; 0]);
}

#[test]
fn external_broker_is_decoded() {
    let text = "messagingServerExternal = true, messagingServerAddress = \"b1:5671\"\n\
                enterpriseConfiguration { externalBridge = true\n\
                messagingServerBackupAddresses = [ \"b2:5671\" ]\n\
                externalBroker { userName = u, password = hunter2, trustedCertificates = ca } }";
    let config = parse_valid(&minimal_with(text));
    assert!(!format!("{config:?}{}", config.findings.describe()).contains("hunter2"));
    let broker = config.external_bridge.unwrap().broker.unwrap();
    assert_eq!(to_strings(&broker.addresses), ["b1:5671", "b2:5671"]);
    assert_eq!(broker.trusted_certificates, Some(Path::new(BASE).join("ca")));
    let no_bridge = text.replace("externalBridge = true", "");
    assert_rejected(&no_bridge, "messagingServerExternal", "externalBridge");
    let key = "enterpriseConfiguration.externalBroker.password";
    assert_rejected(&text.replace("password = hunter2,", ""), key, "is missing");
}

#[test]
fn deposit_limits_have_defaults_and_minimums() {
    let section = |extra: &str| format!("notary.validating = false\nnotary {{ {extra} }}");
    let limits = |extra: &str| {
        let notary = parse_valid(&minimal_with(&section(extra))).notary.unwrap();
        (notary.deposit_retention.as_secs(), notary.max_deposit_bytes)
    };
    assert_eq!(limits(""), (35 * 86_400, 40 << 30));
    assert_eq!(limits("depositRetention = 1d, maxDepositSize = 1MiB"), (86_400, 1 << 20));
    for (key, value) in [("depositRetention", "23h"), ("maxDepositSize", "1MB")] {
        let extra = section(&format!("{key} = {value}"));
        assert_rejected(&extra, &format!("notary.{key}"), "must be from");
    }
}

#[test]
fn all_settings_are_decoded() {
    let config = parse_valid(&minimal_with(
        "additionalP2PAddresses = [\"b.example:10002\", \"[::1]:10002\"], \
         messagingServerAddress = \"127.0.0.1:20002\"\n\
         webAddress = \"localhost:10004\", operations.address = \"localhost:9443\", \
         certificatesDirectory = /etc/keys\n\
         rpcSettings { useSsl = true, ssl { keyStorePath = certificates/rpc.json, \
         keyStorePassword = p } }\n\
         notary { validating = true, serviceLegalName = \"O=Notary Cluster, L=Zurich, C=CH\", \
         jpa.maxBatchSize = 7, maxMemberStatesPerSecond = 8 }\n\
         enterpriseConfiguration.mutualExclusionConfiguration { on = true, whenHeld = exit, \
         whenLost = STANDBY\n\
         updateInterval = 500, waitInterval = 1500 ms, machineName = m }\n\
         logging { level = \"messaging=debug:info\", maxFileSize = 10 MiB, keptFiles = 2, \
         json = true }\n\
         dataSourceProperties.dataSource.url = \"jdbc:sqlite:data/node.db\"",
    ));
    assert_eq!(config.notary.as_ref().unwrap().service.member_states_per_second, 8);
    let addresses = to_strings(&config.advertised_addresses);
    assert_eq!(addresses, ["localhost:10002", "b.example:10002", "[::1]:10002"]);
    assert_eq!(config.p2p_listen.to_string(), "127.0.0.1:20002");
    assert_eq!(config.web_address.unwrap().port(), 10004);
    assert_eq!(config.operations_address.unwrap().port(), 9443);
    assert_eq!(config.certificates_directory, Path::new("/etc/keys"));
    let rpc_store = Path::new(BASE).join("certificates/rpc.json");
    assert!(matches!(config.rpc.tls, Some(RpcTls::KeyStore { path, .. }) if path == rpc_store));
    let notary = config.notary.unwrap();
    assert_eq!(notary.service.batch_size, 7);
    assert!(notary.service.validating && notary.service_legal_name.is_some());
    assert_eq!(
        config.mutual_exclusion,
        MutualExclusion {
            enabled: true,
            mode: Mode::HotCold,
            failback_delay: Duration::from_secs(30),
            forwarding_address: None,
            machine_name: "m".to_owned(),
            update_interval: Duration::from_millis(500),
            wait_interval: Duration::from_millis(1500),
            when_held: WhenHeld::Exit,
            when_lost: WhenLost::Standby,
        }
    );
    assert_eq!(config.logging.spec.to_string(), "messaging=debug:info");
    assert_eq!(config.logging.max_file_bytes, 10 << 20);
    assert_eq!((config.logging.kept_files, config.logging.json), (2, true));
    let path = Path::new(BASE).join("data/node.db");
    assert_eq!(config.database.url, DatabaseUrl::Sqlite { path });
}

#[test]
fn mode_selects_default_timings() {
    const CORDA: &str = "enterpriseConfiguration.mutualExclusionConfiguration";
    let corda_on = format!("{CORDA}.on = true");
    for (text, enabled, mode, millis) in [
        ("", false, Mode::HotCold, 40_000),
        (&corda_on, true, Mode::HotCold, 40_000),
        ("highAvailability.mode = hot-cold", true, Mode::HotCold, 40_000),
        ("highAvailability.mode = hot-warm", true, Mode::HotWarm, 2_500),
        ("highAvailability { mode = hot-hot, waitInterval = 9s }", true, Mode::HotHot, 9_000),
    ] {
        let found = parse_valid(&minimal_with(text)).mutual_exclusion;
        let found = (found.enabled, found.mode, found.wait_interval.as_millis());
        assert_eq!(found, (enabled, mode, millis), "{text}");
    }
    for (own, corda, expected) in [
        ("machineName = a", "", "highAvailability.mode"),
        ("mode = warm", "", "must be one of hot-cold, hot-warm, hot-hot"),
        ("mode = hot-hot, updateInterval = 2499", "", "by at least"),
        ("mode = hot-hot", "on = true", "applies to hot-cold"),
        ("mode = hot-warm", "whenHeld = MANUAL", "applies to hot-cold"),
        ("mode = hot-cold, machineName = a", "machineName = b", "is also set"),
    ] {
        let text = format!("highAvailability {{ {own} }}\n{CORDA} {{ {corda} }}");
        assert_any_contains(&problems(&minimal_with(&text)), expected);
    }
}

#[test]
fn instances_with_private_databases_produce_a_warning() {
    let warnings = |extra: &str| {
        let text = minimal_with(&format!("highAvailability.mode = hot-hot\n{extra}"));
        to_strings(&parse_valid(&text).findings.warnings)
    };
    assert_any_contains(&warnings(""), "a database that all instances share");
    let shared = "dataSourceProperties.dataSource.url = \"jdbc:sqlite:/opt/quorate/shared.db\"";
    assert_eq!(warnings(shared), [""; 0]);
}

#[test]
fn database_tls_files_are_relative_to_base_directory() {
    for (given, expected) in
        [("tls/ca.pem", "/opt/quorate/PartyB/tls/ca.pem"), ("/etc/ca.pem", "/etc/ca.pem")]
    {
        let url =
            format!("jdbc:postgresql://db/node?sslrootcert={given}&sslcert={given}&sslkey={given}");
        let setting = format!("dataSourceProperties.dataSource.url = \"{url}\"");
        let config = parse_valid(&minimal_with(&setting));
        let DatabaseUrl::Postgres { tls, client: Some(client), .. } = config.database.url else {
            panic!("{url} is not a PostgreSQL URL");
        };
        assert_eq!(client.certificate, Path::new(expected));
        assert_eq!(client.key, Path::new(expected));
        let root = Some(expected.into());
        assert_eq!(tls, Some(Tls::Verify { root }));
    }
}

#[test]
fn ineffective_settings_name_the_alternative() {
    for (setting, expected) in [
        (
            "rpcUsers = [{ user = a, password = b, permissions = [InvokeRpc.vaultQuerry] }]",
            "did you mean InvokeRpc.vaultQuery?",
        ),
        ("enterpriseConfiguration.ledgerRecoveryConfiguration.a = 1", "quorate node recover"),
    ] {
        let config = parse_valid(&minimal_with(setting));
        assert_any_contains(&to_strings(&config.findings.warnings), expected);
    }
}

#[test]
fn base_directory_variable_is_substituted() {
    for (extra, expected) in [
        (
            // The form used in Corda's configuration reference.
            "jarDirs = [ ${baseDirectory}\"/libs\" ], \
             certificatesDirectory = ${baseDirectory}\"/keys\"",
            "/opt/quorate/PartyB/keys",
        ),
        ("certificatesDirectory = \"${baseDirectory}/keys\"", "/opt/quorate/PartyB/keys"),
        ("baseDirectory = /srv, certificatesDirectory = ${baseDirectory}\"/keys\"", "/srv/keys"),
    ] {
        let config = parse_valid(&minimal_with(extra));
        assert_eq!(config.certificates_directory, Path::new(expected), "{extra}");
    }
}

#[test]
fn environment_and_flags_override_file() {
    let variables = [
        ("corda_rpcSettings_address", "0.0.0.0:20003"),
        ("CORDA_DATABASE_RUNMIGRATION", "false"),
        ("QUORATE_enterpriseConfiguration_mutualExclusionConfiguration_machineName", "pod-0"),
        ("corda.additionalP2PAddresses", "[\"c.example:1\"]"),
        ("QUORATE_BASE_DIRECTORY", "/elsewhere"),
        ("CORDA_SERVICE_HOST", "10.0.0.1"),
        ("QUORATE_ACCEPTUNPROTECTED", "[rpc-without-tls, weak-store-password]"),
    ];
    let options = LoadOptions {
        dev_mode: Some(false),
        reserved_variables: vec!["QUORATE_BASE_DIRECTORY"],
        ..options(&variables)
    };
    let text = minimal_with("keyStorePassword = a, trustStorePassword = trustpass");
    let config = parse_with(&text, &options).unwrap();
    assert_eq!(config.rpc.address.as_ref().unwrap().to_string(), "0.0.0.0:20003");
    assert!(!config.database.run_migration && !config.dev_mode);
    assert_eq!(config.mutual_exclusion.machine_name, "pod-0");
    assert_eq!(config.advertised_addresses.len(), 2);
    let warnings = to_strings(&config.findings.warnings);
    assert_eq!(warnings.len(), 4, "{warnings:#?}");
    assert_any_contains(&warnings, "`trustStorePassword`: is easy to guess");
    assert!(
        warnings
            .iter()
            .any(|warning| warning.starts_with("environment variable CORDA_SERVICE_HOST: "))
    );
}

#[test]
fn files_load_from_base_directory() {
    let directory = tempfile::tempdir().unwrap();
    let load = || NodeConfiguration::load(directory.path(), None, &options(&[]));
    let error = load().unwrap_err();
    assert!(error.to_string().ends_with("node.conf: the file cannot be read"), "{error}");
    assert!(std::error::Error::source(&error).is_some());
    std::fs::write(directory.path().join("common.conf"), "devMode = true").unwrap();
    let write = |extra: &str| {
        std::fs::write(directory.path().join(FILE_NAME), minimal_with(extra)).unwrap();
    };
    write("include \"common\"\nnotary {");
    assert_contains(&load().unwrap_err(), "opened with `{`");
    write("include \"common\"\nbad = 1");
    let error = load().unwrap_err();
    assert!(matches!(error, ConfigurationError::Invalid(problems) if problems.0.len() == 1));
    write("include \"common\"");
    let url = load().unwrap().database.url.to_string();
    assert!(url.ends_with("/persistence.db"), "{url}");
}

fn worker_with(ordering: &str, extra: &str) -> String {
    format!(
        "notary {{ validating = false, serviceLegalName = \"O=Notary, L=Zurich, C=CH\"\n\
         ordering {{ orderers = [\"one:7050\", \"two:7050\"]\n{ordering} }} }}\n{extra}"
    )
}

#[test]
fn ordering_files_must_be_small_regular_files() {
    let error = read_record_keys(Path::new("/dev/null")).unwrap_err();
    assert_eq!(error.to_string(), "it is not a regular file");
    let sparse = tempfile::NamedTempFile::new().unwrap();
    sparse.as_file().set_len(1 << 28).unwrap();
    let error = read_ordering_file(sparse.path()).err().unwrap();
    assert!(error.to_string().contains("larger than"), "{error}");
}

#[test]
fn ordering_has_defaults_and_absolute_paths() {
    let text = minimal_with(&worker_with("skipUnreadableBlocks = [7, 3]", ""));
    let config = NodeConfiguration::parse(&text, "node.conf", Path::new("worker"), &options(&[]));
    let config = config.unwrap();
    let ordering = config.notary_ordering().unwrap();
    assert_eq!(ordering.orderers, ["one:7050", "two:7050"]);
    assert_eq!(ordering.channel, "notary");
    assert_eq!(ordering.skip_unreadable_blocks, [3, 7].into());
    let expected = std::path::absolute("worker/ordering/tls/client.key").unwrap();
    assert_eq!(ordering.tls_private_key, expected);
    assert!(!config.holds_spent_states(&config.database.store_options()));
}

#[test]
fn invalid_ordering_is_rejected() {
    for (ordering, key, expected) in [
        ("orderers = []", "orderers", "names no orderer"),
        ("orderers = [\"one:1\", two]", "orderers", "port"),
        ("channel = \"\"", "channel", "is empty"),
        ("initialDigest = AB", "initialDigest", "hexadecimal"),
        ("skipUnreadableBlocks = [-1]", "skipUnreadableBlocks", "digit"),
        ("tls.privateKy = x", "tls.privateKy", "privateKey"),
    ] {
        let key = format!("notary.ordering.{key}");
        assert_rejected(&worker_with(ordering, ""), &key, expected);
    }
    let shared = "notary.jpa.dataSourceProperties.jdbcUrl = \"jdbc:postgresql://db/notary\"";
    assert_rejected(&worker_with("", shared), "notary.ordering", "own database");
    let hot = worker_with("", "highAvailability.mode = hot-hot");
    assert_rejected(&hot, "highAvailability", "add-worker");
    let unnamed = "notary { validating = false, ordering.orderers = [\"one:7050\"] }";
    assert_rejected(unnamed, "notary.serviceLegalName", "is missing");
}

#[test]
fn suggested_commands_use_same_file() {
    let directory = tempfile::tempdir().unwrap();
    let base = directory.path();
    let file = directory.path().join("other.conf");
    let notary = "notary { validating = false, serviceLegalName = \"O=Notary, L=Zurich, C=CH\"\n\
                  jpa.dataSourceProperties.dataSource.url = \"jdbc:sqlite:shared.db\" }";
    for name in [FILE_NAME, "other.conf"] {
        std::fs::write(base.join(name), minimal_with(notary)).unwrap();
    }
    let default = format!(" -b {}", base.display());
    let other = format!(" -f {}", file.display());
    for (given, file) in [(None, ""), (Some(file.as_path()), other.as_str())] {
        let config = NodeConfiguration::load(base, given, &options(&[])).unwrap();
        assert_eq!(config.database.command_args, format!("{default}{file}"));
        let shared = config.notary.unwrap().shared_database.unwrap();
        assert_eq!(shared.command_args, format!("{default} --mode JPA_NOTARY{file}"));
    }
}

proptest! {
    #[test]
    fn corrupted_config_does_not_leak_secrets(
        at in 0usize..1000,
        cut in 0usize..30,
        insert in "[\\PC\n\"{}$=]{0,5}",
        example in prop::sample::select(vec![HOT_COLD_EXAMPLE, GENERATED_EXAMPLE]),
    ) {
        let mut text: Vec<char> = example.chars().collect();
        let at = at.min(text.len());
        let end = (at + cut).min(text.len());
        text.splice(at..end, insert.chars());
        let damaged = String::from_iter(text);
        let shown = match parse_config(&damaged, HOT_COLD_VARIABLES) {
            Ok(config) => format!("{config:?}"),
            Err(error) => format!("{error} {error:?}"),
        };
        prop_assert!(!shown.contains("db_s3cret"), "{}", shown);
    }
}

#[test]
fn obfuscated_values_are_decrypted_and_redacted() {
    let key = ObfuscationKey::derive("seed", "passphrase");
    let lines = "keyStorePassword = \"<encrypt{a secret}>\"\n\
                 dataSourceProperties { dataSource { url = \
                 \"jdbc:postgresql://db/<encrypt{ledger}>\", user = \"<encrypt{owner}>\" } }\n\
                 apps.test.banks = [ { token = \"<encrypt{owner}>\" } ]\n";
    assert_rejected(
        "keyStorePassword = \"<encrypt{a secret}>\"",
        "keyStorePassword",
        "obfuscate-config",
    );
    let (text, count) = key.obfuscate(&minimal_with(lines)).unwrap();
    assert_eq!(count, 4);
    let read_with = |key: Option<ObfuscationKey>| {
        let options = LoadOptions { obfuscation: key.map(Arc::new), ..options(&[]) };
        parse_with(&text, &options)
    };
    let configuration = read_with(Some(key)).unwrap();
    assert_eq!(configuration.key_store_password.expose(), "a secret");
    assert!(matches!(
        configuration.database.store_options().url,
        DatabaseUrl::Postgres { ref database, .. } if database == "ledger"
    ));
    let description = configuration.describe();
    assert!(!description.contains("ledger") && !description.contains("owner"), "{description}");
    for (key, expected_text) in [
        (None, "CONFIG_OBFUSCATION_PASSPHRASE"),
        (Some(ObfuscationKey::derive("seed", "other")), "passphrase"),
    ] {
        let Err(ConfigurationError::Invalid(ConfigError(problems))) = read_with(key) else {
            panic!("the configuration was accepted without the correct key");
        };
        assert_eq!(problems.len(), 4, "{problems:?}");
        assert_contains(&problems[0], expected_text);
    }
}

#[test]
fn only_a_node_without_a_notary_recovers_automatically() {
    let delay = |extra: &str| parse_valid(&minimal_with(extra)).database.auto_recover_after;
    assert_eq!(delay(""), None);
    assert_eq!(delay("database.autoRecoverAfter = 2m"), Some(Duration::from_secs(120)));
    assert_rejected(
        "database.autoRecoverAfter = 2m, notary.validating = false",
        "database.autoRecoverAfter",
        "cannot be set on a notary",
    );
}

#[test]
fn finished_flow_retention_is_decoded() {
    let retention = |line: &str| parse_valid(&minimal_with(line)).finished_flow_retention;
    let key = "finishedFlowRetentionPeriod";
    assert_eq!(retention("").to_string(), "90d");
    assert_eq!(retention(&format!("{key} = 2w")).to_string(), "14d");
    assert_rejected(&format!("{key} = 0d"), key, "100d");
}

#[test]
fn audit_and_maintenance_settings_are_decoded() {
    let config = parse_valid(&minimal_with(""));
    assert_eq!(config.events_to_record, EventsToRecord::None);
    assert!(!config.events_to_record.includes_rpc());
    assert_eq!(config.maintenance, None);
    // The example from Corda's maintenance mode documentation.
    let config = parse_valid(&minimal_with(
        "enterpriseConfiguration {\n auditService = { eventsToRecord = RPC }\n\
         maintenanceMode { schedule = \"00 30 14,15 * * 5\", duration = \"10m\", \
         rpcAuditDataRetentionPeriod = \"100d\" }\n\
         processedMessageCleanup { generalRetentionPeriodInDays = 334, \
         senderRetentionPeriodInDays = 445 } }",
    ));
    assert!(config.events_to_record.includes_rpc());
    assert_eq!(to_strings(&config.findings.warnings), [""; 0]);
    let mode = config.maintenance.unwrap();
    assert_eq!(mode.schedule.to_string(), "00 30 14,15 * * 5");
    assert_eq!(mode.duration, Duration::from_secs(600));
    assert_eq!(mode.rpc_audit_retention.to_string(), "100d");
    let cleanup =
        ProcessedMessageCleanup { general_retention_days: Some(334), sender_retention_days: 445 };
    assert_eq!(mode.processed_messages, Some(cleanup));

    let cleanup = "enterpriseConfiguration.processedMessageCleanup.senderRetentionPeriodInDays = 7";
    let config = parse_valid(&minimal_with(cleanup));
    assert_eq!(config.maintenance, None);
    let warnings = to_strings(&config.findings.warnings);
    assert!(warnings[0].contains("maintenanceMode"), "{warnings:?}");

    const MODE: &str = "enterpriseConfiguration.maintenanceMode";
    let daily = "0 0 0 * * *";
    let retention = "rpcAuditDataRetentionPeriod";
    for (schedule, duration, period, key, expected_text) in [
        ("0 30 14 * *", "10m", "1w", "schedule", "6"),
        ("0 0 0 30 2 *", "10m", "1w", "schedule", "never matches"),
        (daily, "10 fortnights", "1w", "duration", "unit"),
        (daily, "10ms", "1w", "duration", "from 1s"),
        (daily, "1h", "1h", retention, "100d"),
    ] {
        let text = format!(
            "{MODE} {{ schedule = \"{schedule}\", duration = {duration}, {retention} = {period} }}"
        );
        assert_rejected(&text, &format!("{MODE}.{key}"), expected_text);
    }
    let missing = problems(&minimal_with(&format!("{MODE} {{}}")));
    assert_eq!(missing.len(), 3, "{missing:#?}");
    assert!(missing.iter().all(|problem| problem.contains("is missing")));
    let audit = "enterpriseConfiguration.auditService.eventsToRecord";
    assert_rejected(&format!("{audit} = SOME"), audit, "NONE, RPC, ALL");
    let cleanup = "enterpriseConfiguration.processedMessageCleanup.generalRetentionPeriodInDays";
    assert_rejected(&format!("{cleanup} = -1"), cleanup, "from 1");
}

#[test]
fn oidc_settings_are_validated_and_redacted() {
    let valid = minimal_with(
        r#"oidc {
            issuer = "https://id.example.com", audience = node
            roles = [ { name = a, permissions = [ ALL ] } ]
            console { clientId = web, clientSecret = hunter2 }
            console.redirectUrls = [ "https://node/console/oidc-callback" ]
        }"#,
    );
    let config = parse_valid(&valid);
    assert!(!format!("{config:?}").contains("hunter2"));
    assert!(config.findings.secrets.contains(&Secret::new("hunter2")));
    assert_eq!(config.oidc.unwrap().issuer, "https://id.example.com");
    let limited = parse_valid(&format!("{valid}\noidc.roles = [{{ name = a, accounts = [] }}]"));
    assert_eq!(limited.oidc.unwrap().roles["a"].accounts, Some(Vec::new()));
    for (change, expected) in [
        (r#"issuer = "http://id""#, "must use https"),
        (r#"issuer = "https://a:b@id""#, "without a user name"),
        ("audience = web", "must differ from console.clientId"),
        ("audience = null, console = null", "is missing"),
        ("roles = []", "is empty"),
        ("roles = [{ name = a, permissions = [x] }]", "'x' is not"),
        ("roles = [{ name = a, accounts = [ann, \"*\"] }]", "an account's name must have"),
        ("console.clientSecret = null", "confidential client"),
        ("console.redirectUrls = []", "must list URLs"),
    ] {
        let found = problems(&format!("{valid}\noidc {{ {change} }}"));
        assert_eq!(found.len(), 1, "{found:?}");
        assert_any_contains(&found, expected);
    }
}
