//! What operators do with a node's directory and database, by the commands of the guides.

use std::fs;
use std::net::TcpListener;
use std::sync::Arc;
use std::thread;

use quorate_testkit::postgres::{self, Postgres};

use crate::processes::{BaseDirectory, Process, until};

/// Runs a command for a node to its end: exit code, and all that it said.
fn run(base: &BaseDirectory, command: &[&str], environment: &[(&str, String)]) -> (i32, String) {
    let directory = base.path().display().to_string();
    let arguments = [command, &["-b", directory.as_str()]].concat();
    let mut process = Process::start(&arguments, environment);
    let code = process.exit_code();
    (code, process.output())
}

#[test]
fn a_hidden_password_opens_the_keys_that_sign_a_new_address() {
    let base = BaseDirectory::new(
        "additionalP2PAddresses = [\"moved.example:10002\"]\n\
         keyStorePassword = \"<encrypt{cordacadevpass}>\"",
    );
    let secrets = [
        ("CONFIG_OBFUSCATION_SEED", "a seed".to_owned()),
        ("CONFIG_OBFUSCATION_PASSPHRASE", "a passphrase".to_owned()),
    ];
    let (code, said) = run(&base, &["node", "obfuscate-config", "-w"], &secrets);
    assert_eq!(code, 0, "{said}");
    let written = fs::read_to_string(base.path().join("node.conf")).unwrap();
    assert!(written.contains("keyStorePassword = \"<{"), "{written}");
    assert!(!written.contains("cordacadevpass"), "{written}");

    let generate = ["node", "generate-node-info"];
    let (code, said) = run(&base, &generate, &[]);
    assert_eq!(code, 1, "{said}");
    assert!(said.contains("CONFIG_OBFUSCATION_PASSPHRASE"), "{said}");
    let (code, said) = run(&base, &generate, &secrets);
    assert_eq!(code, 0, "{said}");
    // It says which file the others are to be given.
    let info = fs::read(said.trim_end()).unwrap();
    let info = String::from_utf8_lossy(&info);
    assert!(info.contains("moved.example"), "{info}");
}

#[test]
fn what_users_asked_for_is_read_out_while_the_node_runs() {
    let base = BaseDirectory::new(
        "rpcUsers = [{ user = ops, password = secret, permissions = [ALL] }]\n\
         enterpriseConfiguration.auditService.eventsToRecord = RPC",
    );
    let directory = base.path().display().to_string();
    let mut node = Process::start(&["node", "-b", directory.as_str()], &[]);
    node.wait_until_started();
    let address = base.rpc_address();
    let mut shell = Process::start(
        &["shell", "-a", &address, "-u", "ops", "run currentNodeTime"],
        &[("QUORATE_RPC_PASSWORD", "secret".to_owned())],
    );
    assert_eq!(shell.exit_code(), 0, "{}", shell.output());

    let check = |command: &[&str], code: i32, words: &str| {
        let (ended, said) = run(&base, command, &[]);
        assert_eq!(ended, code, "{command:?}: {said}");
        assert!(said.contains(words), "{command:?}: {said}");
    };
    let audit = ["database", "rpc-audit", "--user", "ops", "--json"];
    check(&audit, 0, r#""action":"currentNodeTime""#);
    let before = [&audit[..], &["--until", "2001-01-01T00:00:00Z"]].concat();
    check(&before, 0, "has no record of such calls");
    let question = "SELECT username, action FROM rpc_audit WHERE username = 'ops'";
    let answer = r#"{"username":"ops","action":"currentNodeTime"}"#;
    check(&["database", "query", question], 0, answer);
    let order = ["database", "query", "DELETE FROM rpc_audit"];
    check(&order, 1, "give one SELECT statement");
}

#[test]
fn a_file_that_is_no_database_is_not_taken_for_a_server() {
    let base = BaseDirectory::new("");
    let text = "What somebody has copied here by mistake.\n".repeat(1_000);
    fs::write(base.path().join("persistence.db"), text).unwrap();
    let (code, said) = run(&base, &["node"], &[]);
    assert_eq!(code, 1, "{said}");
    for words in ["persistence.db", "from a backup", "[errorCode=database,"] {
        assert!(said.contains(words), "no {words} in {said}");
    }
    assert!(!said.contains("accepts this user"), "{said}");
}

#[test]
fn a_port_that_is_taken_has_its_code_whoever_wants_it() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let base = BaseDirectory::new(&format!("operations.address = \"{address}\""));
    let (code, said) = run(&base, &["node"], &[]);
    assert_eq!(code, 1, "{said}");
    assert!(said.contains("[errorCode=port,"), "{said}");
}

#[test]
fn tables_of_a_notarys_workers_are_made_by_the_command_that_the_refusal_names() {
    let base = BaseDirectory::new(
        "notary.serviceLegalName = \"O=Notary, L=Osaka, C=JP\"\n\
         notary.jpa.dataSourceProperties.dataSource.url = \"jdbc:sqlite:shared.db\"\n\
         notary.jpa.database.runMigration = false",
    );
    let (code, said) = run(&base, &["node"], &[]);
    assert_eq!(code, 78, "{said}");
    let command = format!(
        "`quorate database execute-migration -b {} --mode JPA_NOTARY`",
        base.path().display()
    );
    assert!(said.contains(&command), "no {command} in {said}");
    let migrate = ["database", "execute-migration", "--mode", "JPA_NOTARY"];
    let (code, said) = run(&base, &migrate, &[]);
    assert_eq!(code, 0, "{said}");
    assert!(!said.contains("Nothing was missing"), "{said}");
}

#[test]
fn a_migration_that_hangs_is_ended_and_another_one_runs() {
    let server = Postgres::shared().unwrap();
    server.create_database("solo").unwrap();
    let base = BaseDirectory::new(&format!(
        "dataSourceProperties.dataSource {{ url = \"jdbc:postgresql://127.0.0.1:{}/solo\", user = {} }}",
        server.port(),
        postgres::USER
    ));
    let hanging = thread::spawn({
        let server = Arc::clone(&server);
        // The lock of a migration in a schema without a name of its own.
        let sql =
            "BEGIN; SELECT pg_advisory_xact_lock(1364545362, hashtext('')); SELECT pg_sleep(600)";
        move || server.psql("solo", sql)
    });
    until("it is ended", || {
        let (code, said) = run(&base, &["database", "release-lock"], &[]);
        assert_eq!(code, 0, "{said}");
        said.contains("Ended 1 migration(s)").then_some(())
    });
    assert!(hanging.join().unwrap().is_err(), "its session was ended");
    let (code, said) = run(&base, &["database", "execute-migration"], &[]);
    assert_eq!(code, 0, "{said}");
}

/// One database user owns the tables, and the node has another one: by the SQL and the commands of the guide.
#[test]
fn an_administrator_migrates_and_the_node_works_with_fewer_rights() {
    let guide = include_str!("../../../../docs/how-to/database.md");
    let (_, script) = guide.split_once("```sql\n").unwrap();
    let (script, _) = script.split_once("```").unwrap();
    let (roles, schema) = script.split_once("\\connect party_b\n").unwrap();
    let server = Postgres::shared().unwrap();
    // A database is not made together with anything else.
    for statement in roles.split_terminator(";\n") {
        server.psql("postgres", statement).unwrap();
    }
    server.psql("party_b", schema).unwrap();
    // These two need their passwords, unlike everybody else.
    let rules = server.psql("postgres", "SHOW hba_file").unwrap();
    let ask = format!(
        "COPY (VALUES ('host all party_b,party_b_admin 127.0.0.1/32 scram-sha-256'), ('host all all 127.0.0.1/32 trust'))
         TO '{rules}'; SELECT pg_reload_conf()"
    );
    server.psql("postgres", &ask).unwrap();

    let base = BaseDirectory::new(&format!(
        "dataSourceProperties.dataSource {{\n\
           url = \"jdbc:postgresql://127.0.0.1:{}/party_b\", user = party_b, password = node-secret\n\
         }}\n\
         database {{ schema = party_b, runMigration = false }}",
        server.port()
    ));
    let file = base.path().join("admin-password");
    let as_administrator = |command: &str, password: &str| {
        fs::write(&file, format!("{password}\nnot this line\n")).unwrap();
        let user = "--db-admin-user=party_b_admin";
        let password = format!("--db-admin-password-file={}", file.display());
        run(&base, &["database", command, user, &password], &[])
    };
    until("passwords count", || {
        let (_, said) = as_administrator("status", "wrong");
        said.contains("password authentication failed")
            .then_some(())
    });
    let (code, said) = run(&base, &["database", "execute-migration"], &[]);
    assert!(code != 0 && said.contains("permission denied"), "{said}");
    let (code, said) = as_administrator("execute-migration", "admin-secret");
    assert_eq!(code, 0, "{said}");
    let (code, said) = run(&base, &["database", "status"], &[]);
    assert_eq!(code, 0, "{said}");

    let directory = base.path().display().to_string();
    let mut node = Process::start(&["node", "-b", directory.as_str()], &[]);
    node.wait_until_started();
    let (code, line) = base.health();
    assert_eq!(code, 0, "{line}");
}
