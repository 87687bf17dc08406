//! Runs the Node.js scripts in `tests/sdk`.

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::npm::{packages, run_with_timeout, scripts};
use crate::orderer::support::Node;
use crate::orderer_harness::fixture;

const SCENARIO_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a string from a script's report. Panics for any other JSON type.
pub(crate) fn text(value: &Value) -> String {
    let text = value.as_str();
    text.unwrap_or_else(|| panic!("not a text: {value}")).to_owned()
}

/// Runs one scenario against `orderer` and returns its JSON report.
pub(crate) async fn run(scenario: &str, orderer: &Node) -> Value {
    let fixtures = fixture("").canonicalize().expect("the fixtures exist");
    let settings = json!({
        "orderer": format!("127.0.0.1:{}", orderer.ports.general),
        "admin": format!("127.0.0.1:{}", orderer.ports.admin),
        "fixtures": fixtures,
        "channel": "fixture1",
        "mutual": orderer.configuration["General"]["TLS"]["ClientAuthRequired"],
        "count": super::COUNT,
    });
    let mut command = Command::new("node");
    command
        .arg(scripts("sdk").join("run.js"))
        .args([scenario, &settings.to_string()])
        .env("NODE_PATH", packages("sdk").await);
    let stdout = run_with_timeout(SCENARIO_TIMEOUT, command).await;
    let last = stdout.lines().last().unwrap_or_default();
    serde_json::from_str(last).unwrap_or_else(|error| panic!("{scenario}: {error}: {stdout}"))
}
