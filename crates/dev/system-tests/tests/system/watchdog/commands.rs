//! Operator commands for a node's directory and database.

use std::fs;
use std::net::TcpListener;
use std::process::Stdio;
use std::sync::Arc;
use std::thread;

use quorate_testkit::postgres::Postgres;

use crate::command::CommandOutput;
use crate::watchdog::processes::{BaseDirectory, Process, until};

/// Runs a command on a node's directory. Returns the exit code and the output.
fn run(base: &BaseDirectory, command: &[&str]) -> (i32, String) {
    let mut process = base.spawn(command, &[]);
    (process.exit_code(), process.output())
}

#[test]
fn obfuscated_password_opens_key_store() {
    let base = BaseDirectory::new(
        "additionalP2PAddresses = [\"moved.example:10002\"]\n\
         keyStorePassword = \"<encrypt{cordacadevpass}>\"",
    );
    let secrets = [
        ("CONFIG_OBFUSCATION_SEED", "a seed".to_owned()),
        ("CONFIG_OBFUSCATION_PASSPHRASE", "a passphrase".to_owned()),
    ];
    base.spawn(&["node", "obfuscate-config", "-w"], &secrets).expect_exit(0);
    let written = fs::read_to_string(base.path().join("node.conf")).unwrap();
    assert!(written.contains("keyStorePassword = \"<{"), "{written}");
    assert!(!written.contains("cordacadevpass"), "{written}");

    let generate = ["node", "generate-node-info"];
    base.check(&generate, 78, &["CONFIG_OBFUSCATION_PASSPHRASE"]);
    let output = base.spawn(&generate, &secrets).expect_exit(0);
    // The command prints the path of the nodeInfo file.
    let info = fs::read(output.trim_end()).unwrap();
    let info = String::from_utf8_lossy(&info);
    assert!(info.contains("moved.example"), "{info}");
}

#[test]
fn rpc_audit_is_readable_while_node_runs() {
    let base = BaseDirectory::new(
        "rpcUsers = [{ user = ops, password = secret, permissions = [ALL] }]\n\
         enterpriseConfiguration.auditService.eventsToRecord = RPC",
    );
    let _node = base.start_node();
    let address = base.rpc_address();
    let mut shell = Process::start(
        &["shell", "-a", &address, "-u", "ops", "run currentNodeTime"],
        &[("QUORATE_RPC_PASSWORD", "secret".to_owned())],
    );
    shell.expect_exit(0);

    let audit = ["database", "rpc-audit", "--user", "ops", "--json"];
    base.check(&audit, 0, &[r#""action":"currentNodeTime""#]);
    let before = [&audit[..], &["--until", "2001-01-01T00:00:00Z"]].concat();
    base.check(&before, 0, &["has no matching audit records"]);
    let query = "SELECT username, action FROM rpc_audit WHERE username = 'ops'";
    let row = r#"{"username":"ops","action":"currentNodeTime"}"#;
    base.check(&["database", "query", query], 0, &[row]);
    let order = ["database", "query", "DELETE FROM rpc_audit"];
    base.check(&order, 1, &["expected one SELECT statement"]);
}

#[test]
fn shell_options_override_environment() {
    let base =
        BaseDirectory::new("rpcUsers = [{ user = ops, password = pw, permissions = [ALL] }]");
    let _node = base.start_node();
    let address = base.rpc_address();
    let (host, port) = address.split_once(':').unwrap();
    for (options, variable) in [
        (vec!["--host", host, "--port", port], "127.0.0.1:1"),
        (vec!["--port", port], "127.0.0.1:1"),
        (vec!["--address", address.as_str()], "127.0.0.1:1"),
        (vec![], address.as_str()),
    ] {
        let mut arguments = vec!["shell", "--user=ops", "--password=pw"];
        arguments.extend(options);
        arguments.push("run currentNodeTime");
        Process::start(&arguments, &[("QUORATE_RPC_ADDRESS", variable.to_owned())]).expect_exit(0);
    }
}

#[test]
fn shell_does_not_report_success_if_its_output_is_lost() {
    let base =
        BaseDirectory::new("rpcUsers = [{ user = ops, password = pw, permissions = [ALL] }]");
    let _node = base.start_node();
    let script = base.path().join("script");
    fs::write(&script, "run currentNodeTime\n".repeat(2)).unwrap();
    let full_disk = Stdio::from(fs::File::create("/dev/full").unwrap());
    let closed_pipe = Stdio::from(std::io::pipe().unwrap().1);
    for (output, expected) in [(full_disk, "may have succeeded"), (closed_pipe, "after line 1")] {
        let mut shell = crate::quorate("shell");
        shell.args(["-a", &base.rpc_address(), "--user=ops", "--password=pw"]);
        shell.stdin(fs::File::open(&script).unwrap()).stdout(output);
        let result = CommandOutput::from(shell.output().unwrap());
        result.assert_contains(&[expected]);
        assert_eq!(result.code, 3);
    }
}

#[test]
fn verify_exits_with_3_if_it_cannot_read_a_file() {
    let base = BaseDirectory::new("");
    base.check(&["node", "verify", "--archive", "/nonexistent"], 3, &["/nonexistent"]);
    fs::write(base.path().join("persistence.db"), "no database\n".repeat(1_000)).unwrap();
    base.check(&["node", "verify"], 3, &["persistence.db"]);
}

#[test]
fn shell_identifies_wrong_port() {
    let web = format!("127.0.0.1:{}", quorate_testkit::ports::free_port());
    let base = BaseDirectory::new(&format!("webAddress = \"{web}\""));
    let _node = base.start_node();
    let config = fs::read_to_string(base.path().join("node.conf")).unwrap();
    let p2p = config.split_once("p2pAddress").unwrap().1.split('"').nth(1).unwrap();
    for (address, expected) in [(web.as_str(), "webAddress"), (p2p, "p2pAddress")] {
        let arguments = ["shell", "-a", address, "--user=ops", "--password=pw", "help"];
        let output = Process::start(&arguments, &[]).expect_exit(3);
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
fn corrupt_database_file_is_not_a_connection_error() {
    let base = BaseDirectory::new("");
    let text = "What somebody has copied here by mistake.\n".repeat(1_000);
    fs::write(base.path().join("persistence.db"), text).unwrap();
    let expected = ["persistence.db", "from a backup", "[errorCode=database,"];
    let output = base.check(&["node"], 1, &expected);
    assert!(!output.contains("accepts this user"), "{output}");
}

#[test]
fn cash_is_removed_only_explicitly() {
    let base = BaseDirectory::new("");
    let production = "devMode = false, keyStorePassword = first-secret, \
        trustStorePassword = second-secret";
    let migrate = ["database", "migrate"];

    // A new production database has no cash tables. The node then stops at its development keys.
    base.configure(production);
    assert!(!base.check(&migrate, 0, &["Done"]).contains("app:cash"));
    base.check(&["node"], 78, &["[errorCode=keys,"]);

    base.configure(&format!("{production}, builtInApps = [cash]"));
    base.check(&["database", "migrate", "--dry-run"], 0, &["app:cash"]);
    base.check(&migrate, 0, &["app:cash"]);
    base.configure(production);
    base.check(&["node"], 78, &["set builtInApps = [cash]"]);

    base.configure("builtInApps = []");
    let node = base.start_node();
    let output = node.output();
    assert!(!output.contains("cash (version"), "{output}");
    drop(node);
    base.configure("");
    base.check(&["database", "status"], 0, &["The schema is current."]);
}

#[test]
#[ignore = "full tier: waits until the node stops retrying the port"]
fn operations_port_conflict_has_error_code() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let base = BaseDirectory::new(&format!("operations.address = \"{address}\""));
    base.check(&["node"], 1, &["[errorCode=port,"]);
}

#[test]
fn suggested_command_migrates_notary_database() {
    let base = BaseDirectory::new(
        "notary.serviceLegalName = \"O=Notary, L=Osaka, C=JP\"\n\
         notary.jpa.dataSourceProperties.dataSource.url = \"jdbc:sqlite:shared.db\"\n\
         notary.jpa.database.runMigration = false",
    );
    let command =
        format!("`quorate database migrate -b {} --mode JPA_NOTARY`", base.path().display());
    base.check(&["node"], 78, &[&command]);
    let migrate = ["database", "migrate", "--mode", "JPA_NOTARY"];
    let output = base.check(&migrate, 0, &[]);
    assert!(!output.contains("No migrations were pending"), "{output}");
}

#[test]
fn take_over_terminates_hung_migration() {
    let server = Postgres::shared().unwrap();
    let base = BaseDirectory::on_postgres(&server, "solo");
    let hanging = thread::spawn({
        let server = Arc::clone(&server);
        // Take the migration lock of the default schema.
        let sql =
            "BEGIN; SELECT pg_advisory_xact_lock(1364545362, hashtext('')); SELECT pg_sleep(600)";
        move || server.psql("solo", sql)
    });
    until("the migration holds the lock", || {
        let sql = "SELECT 'held' FROM pg_locks JOIN pg_database ON database = pg_database.oid
            WHERE datname = 'solo' AND classid = 1364545362 AND granted";
        server.psql("solo", sql).unwrap().contains("held")
    });
    base.check(&["database", "release-lock"], 2, &["quorate database migrate --take-over"]);
    base.check(&["database", "migrate", "--take-over"], 0, &["Terminated 1 migration(s)", "Done"]);
    assert!(hanging.join().unwrap().is_err(), "its session was ended");
}

/// Follows the database guide: one user owns the tables, and the node connects as another.
#[test]
fn node_runs_unprivileged_after_admin_migration() {
    let guide = include_str!("../../../../../../docs/how-to/database.md");
    let (_, script) = guide.split_once("```sql\n").unwrap();
    let (script, _) = script.split_once("```").unwrap();
    let (roles, schema) = script.split_once("\\connect party_b\n").unwrap();
    let server = Postgres::shared().unwrap();
    // `CREATE DATABASE` cannot run in a batch with other statements.
    for statement in roles.split_terminator(";\n") {
        server.psql("postgres", statement).unwrap();
    }
    server.psql("party_b", schema).unwrap();
    // Require passwords for these two users only.
    let rules = server.psql("postgres", "SHOW hba_file").unwrap();
    let sql = format!(
        "COPY (VALUES ('host all party_b,party_b_admin 127.0.0.1/32 scram-sha-256'),
                      ('host all all 127.0.0.1/32 trust'))
         TO '{rules}'; SELECT pg_reload_conf()"
    );
    server.psql("postgres", &sql).unwrap();

    let base = BaseDirectory::new(&format!(
        "dataSourceProperties.dataSource {{\n\
           url = \"jdbc:postgresql://127.0.0.1:{}/party_b\", \
           user = party_b, password = node-secret\n\
         }}\n\
         database {{ schema = party_b, runMigration = false }}",
        server.port()
    ));
    let file = base.path().join("admin-password");
    let as_administrator = |command: &str, password: &str| {
        fs::write(&file, format!("{password}\nnot this line\n")).unwrap();
        let user = "--db-admin-user=party_b_admin";
        let password = format!("--db-admin-password-file={}", file.display());
        run(&base, &["database", command, user, &password])
    };
    until("passwords are enforced", || {
        let (_, output) = as_administrator("status", "wrong");
        output.contains("password authentication failed")
    });
    let wrong = BaseDirectory::new(&format!(
        "dataSourceProperties.dataSource.url = \"postgres://party_b:wrong@127.0.0.1:{}/party_b\"",
        server.port()
    ));
    wrong.check(&["node"], 78, &["password authentication failed"]);
    let (code, output) = run(&base, &["database", "migrate"]);
    assert_ne!(code, 0, "{output}");
    assert!(output.contains("permission denied"), "{output}");
    let (code, output) = as_administrator("migrate", "admin-secret");
    assert_eq!(code, 0, "{output}");
    base.check(&["database", "status"], 0, &[]);

    let _node = base.start_node();
    let (code, line) = base.health();
    assert_eq!(code, 0, "{line}");
}
