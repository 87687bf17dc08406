use super::*;
use crate::hocon::{Environment, parse_str};
use std::time::Duration;

/// Decodes a small configuration. Returns the effective configuration and the warnings, or the
/// problems.
fn decode(text: &str, environment: &[(&str, &str)]) -> Result<(String, Vec<String>), Vec<String>> {
    let mut value =
        expand_dotted_keys(parse_str(text, "node.conf", &Environment::empty()).unwrap());
    let report = Report::new(OnUnknownKeys::Fail);
    let environment: Environment = environment.iter().copied().collect();
    apply_environment(&mut value, &environment, &["QUORATE_LOG"], &report);
    let root = Section::root(&value, &report);
    root.required::<u16>("port", "write a TCP port");
    root.boolean_or("devMode", false);
    root.secret("password");
    root.texts("addresses");
    let lease = root.section("lease");
    let range = Duration::from_millis(1)..=Duration::from_secs(3600);
    lease.duration_or("wait", "milliseconds", Duration::from_secs(40), range);
    lease.bytes_or("size", 10, 1..=100);
    lease.finish();
    for user in root.sections("users") {
        user.text("user");
        user.secret("password");
        user.finish();
    }
    root.warn_ignored("jarDirs", "there are no jars");
    root.reject_if_set("raft", "is not offered");
    root.finish();
    match report.finish() {
        Ok(summary) => {
            Ok((summary.describe(), summary.warnings.iter().map(ToString::to_string).collect()))
        }
        Err(problems) => Err(problems.0.iter().map(ToString::to_string).collect()),
    }
}

#[test]
fn effective_configuration_redacts_secrets() {
    let (description, warnings) = decode(
        "port = 1\npassword = s3cret\nusers = [{user = u, password = p4ss}]\n\
         jarDirs = [a]\n\"lease.wait\" = 2 s",
        &[("corda_devMode", "true")],
    )
    .unwrap();
    assert_eq!(
        description,
        "addresses = []  # default\n\
         devMode = true  # environment variable corda_devMode\n\
         lease.size = 10  # default\n\
         lease.wait = 2s  # node.conf:5:16\n\
         password = ********  # node.conf:2:12\n\
         port = 1  # node.conf:1:8\n\
         users[0].password = ********  # node.conf:3:32\n\
         users[0].user = u  # node.conf:3:18\n"
    );
    assert_eq!(warnings, ["node.conf:4:11: `jarDirs`: has no effect: there are no jars"]);
}

#[test]
fn all_problems_are_reported_together() {
    let problems = decode(
        "port = many\ndevMode = perhaps\nlease { wiat = 1, wait = 0, size = 1000 }\n\
         users = 5\nraft {}\n\
         addresses = [a, {}]\nzzz = 1\npassword = [s3cret]",
        &[],
    )
    .unwrap_err();
    assert_eq!(
        problems,
        [
            "node.conf:1:8: `port`: invalid digit found in string",
            "node.conf:2:11: `devMode`: must be true or false",
            "node.conf:3:16: `lease.wiat`: is not a known key; did you mean `wait`?",
            "node.conf:3:26: `lease.wait`: must be from 1ms to 3600s",
            "node.conf:3:36: `lease.size`: must be from 1 to 100 bytes",
            "node.conf:4:9: `users`: is a number but must be a list `[ { … }, … ]`",
            "node.conf:5:6: `raft`: is not offered",
            "node.conf:6:17: `addresses`: contains an object where a single value is expected",
            "node.conf:7:7: `zzz`: is not a known key; this section accepts addresses, \
             devMode, jarDirs, lease, password, port, raft, users; remove the key or move it \
             to the right section",
            "node.conf:8:12: `password`: is a list but must be a single value",
        ]
    );
    assert_eq!(
        decode("", &[]).unwrap_err(),
        ["node.conf:1:1: `port`: is missing; write a TCP port"]
    );
}

#[test]
fn environment_overrides_accept_every_spelling() {
    for name in [
        "corda_lease_wait",
        "CORDA_LEASE_WAIT",
        "corda.lease.wait",
        "QUORATE_lease_wait",
        "quorate.LEASE.wait",
    ] {
        for text in ["port = 1", "port = 1, lease.wait = 9", "port = 1, lease { size = 5 }"] {
            let (description, _) = decode(text, &[(name, "7 s")]).unwrap();
            assert!(
                description.contains(&format!("lease.wait = 7s  # environment variable {name}")),
                "{name}\n{description}"
            );
        }
    }
    let (description, _) = decode(
        "port = 1, users = [{user = u}]",
        &[
            ("corda_addresses", "[a, \"b:1\"]"),
            ("corda_users_0_password", "x"),
            ("QUORATE_LOG", "debug"),
        ],
    )
    .unwrap();
    assert!(
        description.contains("addresses = [a, b:1]")
            && description.contains("users[0].password = ********"),
        "{description}"
    );
}

#[test]
fn unknown_variables_warn_and_conflicts_fail() {
    // Kubernetes sets such variables for services whose names start with `corda`.
    let (_, warnings) = decode(
        "port = 1",
        &[
            ("CORDA_SERVICE_HOST", "10.0.0.1"),
            ("CORDA_WEB", "tcp://x"),
            ("CORDA_WEB_80_TCP", "tcp://x"),
        ],
    )
    .unwrap();
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    for (text, environment, expected_text) in [
        (
            "port = 1",
            vec![("corda_lease_wait", "1 s"), ("CORDA_LEASE_WAIT", "2 s")],
            "to a different value",
        ),
        (
            "port = 1, users = [{}]",
            vec![("corda_users_7_user", "x")],
            "has length 1, and indexes start at 0",
        ),
        ("port = 1", vec![("corda_port_x", "x")], "nested under a scalar value"),
        ("port = 1", vec![("corda_addresses", "[s3cret")], "not a valid HOCON list or object"),
    ] {
        let problems = decode(text, &environment).unwrap_err();
        assert!(
            problems[0].contains(expected_text) && !problems[0].contains("s3cret"),
            "{problems:?}"
        );
    }
}

#[test]
fn secret_debug_output_is_redacted() {
    let secret = Secret::new("s3cret");
    assert_eq!(format!("{secret:?}"), REDACTED);
    assert_eq!(secret.expose(), "s3cret");
}

#[test]
fn numbered_keys_form_a_list() {
    let text = "port = 1, addresses.10 = b, addresses.9 = a, users.0.user = u";
    let (description, _) = decode(text, &[]).unwrap();
    for line in ["addresses = [a, b]", "users[0].user = u"] {
        assert!(description.contains(line), "{description}");
    }
}
