//! Tests files that Corda 4 accepts, and the deliberate exceptions.

use super::*;

#[test]
fn legal_names_are_accepted() {
    for (written, organisation) in [
        ("Observer", "Observer"),
        ("Miller's Bank", "Miller's Bank"),
        (r"Example\\, Inc.", "Example, Inc."),
        (r#"\"Example, Inc.\""#, "Example, Inc."),
    ] {
        let line = format!("myLegalName = \"O={written}, L=Oslo, C=NO\"");
        let config = parse_valid(&minimal_with(&line));
        assert_eq!(config.my_legal_name.organisation(), organisation);
    }
}

#[test]
fn java_settings_produce_notes() {
    let config = parse_valid(&minimal_with(
        "networkParametersPath = parameters, jvmArgs = [\"-Xmx1g\"], custom.jvmArgs = []\n\
         h2Port = 1, dataSourceProperties.leakDetectionThreshold = 6000\n\
         dataSourceProperties.dataSource.tcpKeepAlive = true",
    ));
    assert_eq!(config.parameters_directory, Path::new(BASE).join("parameters"));
    let notes = to_strings(&config.findings.notes);
    for key in ["jvmArgs", "custom", "h2Port", "leakDetectionThreshold", "tcpKeepAlive"] {
        assert_any_contains(&notes, &format!("{key}`: is not needed"));
    }
}

#[test]
fn typos_and_unenforced_protections_are_rejected() {
    for (key, expected) in [
        ("jvmArg", "did you mean"),
        ("dataSourceProperties.dataSource.ulr", "not a known key"),
        ("dataSourceProperties.dataSource.ssl", "URL"),
        ("dataSourceProperties.readOnly", "readOnlyMode"),
        ("useHTTPS", "useSsl"),
    ] {
        assert_rejected(&format!("{key} = true"), key, expected);
    }
}

#[test]
fn rpc_and_telemetry_addresses_are_optional() {
    let config = parse_valid(&minimal_with(
        "rpcSettings = null, notary.validating = false, telemetry.openTelemetryEnabled = true",
    ));
    assert!(config.rpc.address.is_none() && config.telemetry.is_none());
}

#[test]
fn sqlite_replaces_h2_only_for_a_development_node() {
    for settings in [
        "dataSource.url = \"jdbc:h2:file:./ledger\"",
        "dataSourceClassName = org.h2.jdbcx.JdbcDataSource",
        "dataSource { user = ledger, password = example }",
    ] {
        let section = format!("dataSourceProperties {{ {settings} }}");
        let config = parse_valid(&minimal_with(&section));
        let path = Path::new(BASE).join(DEFAULT_DATABASE_FILE);
        assert_eq!(config.database.url, DatabaseUrl::Sqlite { path });
        let warnings = to_strings(&config.findings.warnings);
        assert_any_contains(&warnings, "SQLite");
        assert_eq!(warnings.concat().contains("H2"), settings.contains("h2"));
        for prefix in [format!("{PRODUCTION}\n").as_str(), "notary.validating = false, notary.jpa."]
        {
            let found = problems(&minimal_with(&format!("{prefix}{section}")));
            assert_any_contains(&found, "jdbc:postgresql");
        }
    }
}

#[test]
fn passwords_have_defaults_only_in_development_mode() {
    let text = minimal_with("devMode = null");
    assert_any_contains(&problems(&text), "or set devMode = true");
    let development = LoadOptions { dev_mode: Some(true), ..options(&[]) };
    parse_with(&text, &development).unwrap();
}

#[test]
fn databases_may_have_several_hosts() {
    let url = "jdbc:postgresql://db1:5432,db2:5432/ledger?targetServerType=primary";
    let text = minimal_with(&format!(
        "notary {{ validating = false, serviceLegalName = \"O=Notary, L=Oslo, C=NO\"\n\
         jpa.dataSource.jdbcUrl = \"{url}\" }}"
    ));
    let config =
        parse_config(&text, &[("CORDA_DATASOURCEPROPERTIES_DATASOURCE_URL", url)]).unwrap();
    for database in [config.database, config.notary.unwrap().shared_database.unwrap()] {
        assert!(
            matches!(database.url, DatabaseUrl::Postgres { servers, .. } if servers.len() == 2)
        );
    }
}
