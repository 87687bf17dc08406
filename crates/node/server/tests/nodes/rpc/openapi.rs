//! Tests that real requests and responses conform to the generated OpenAPI document, and that the
//! client packages match it.

use std::process::Command;

use quorate_ledger::schema::ColumnValue;
use quorate_ledger::vault::{Cmp, Criteria, SoftLockFilter, Sort, SortKey, VaultQuery};
use quorate_ledger::{Timestamp, UniqueId};
use quorate_rpc::api::attachment_id;
use serde_json::{Value, json};

use super::fake::{self, FakeDatabase, Instance, party};
use super::web::{JSON, OPS, request_json};

/// Checks `value` against the structural keywords of a JSON schema. It is stricter than the
/// standard in one respect: if a schema lists fields, it must list all fields of the value.
fn conforms(document: &Value, schema: &Value, value: &Value) -> bool {
    if let Some(target) = schema["$ref"].as_str() {
        return conforms(document, document.pointer(&target[1..]).unwrap(), value);
    }
    let any_of = |keyword: &str, check: &dyn Fn(&Value) -> bool| match schema.get(keyword) {
        None => true,
        Some(Value::Array(options)) => options.iter().any(check),
        Some(single) => check(single),
    };
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    let mut required = schema["required"].as_array().into_iter().flatten();
    let mut items = value.as_array().into_iter().flatten();
    let mut fields = value.as_object().into_iter().flatten();
    any_of("type", &|name| name == kind)
        && any_of("enum", &|option| option == value)
        && any_of("const", &|option| option == value)
        && any_of("oneOf", &|option| conforms(document, option, value))
        && any_of("anyOf", &|option| conforms(document, option, value))
        && required.all(|name| value.get(name.as_str().unwrap()).is_some())
        && schema
            .get("items")
            .is_none_or(|schema| items.all(|item| conforms(document, schema, item)))
        && schema.get("properties").is_none_or(|known| {
            fields.all(|(name, field)| {
                known.get(name).is_some_and(|schema| conforms(document, schema, field))
            })
        })
}

fn json_schema(body: &Value) -> Option<&Value> {
    body["content"]["application/json"].get("schema")
}

/// Returns a query that uses every kind of criterion and sort key.
fn full_vault_query() -> VaultQuery {
    let column = |value| Criteria::column("cash", "amount", Cmp::Equal, value);
    let holder = UniqueId::from_bytes([1; 16]);
    let mut query = VaultQuery::new(Criteria::Or(vec![
        Criteria::All,
        Criteria::unconsumed().and(Criteria::of_type("test.Thing.State")),
        Criteria::Not(Box::new(Criteria::SoftLocked(SoftLockFilter::Locked))),
        Criteria::SoftLocked(SoftLockFilter::UnlockedOr(holder)),
        Criteria::Refs(vec![fake::state(1, vec![]).reference]),
        Criteria::LinearIds(vec![holder]),
        Criteria::ExternalIds(vec!["INV-1".into()]),
        Criteria::Notaries(vec![party("Notary").name]),
        Criteria::Participants(vec![party("PartyA").owning_key]),
        Criteria::RecordedBetween { from: Some(Timestamp::from_micros(1)), until: None },
        column(ColumnValue::Text("GBP".into())),
        column(ColumnValue::BigInt(1)),
        column(ColumnValue::Bytes(vec![1, 2])),
        column(ColumnValue::Null),
        Criteria::has_row("cash", [column(ColumnValue::Null)]),
    ]));
    let schema = "cash".into();
    let column = "amount".into();
    for by in [SortKey::Recorded, SortKey::Column { schema, column }] {
        query.sort.push(Sort { by, descending: true });
    }
    query.page.size = 1;
    query
}

#[tokio::test]
async fn requests_and_responses_conform_to_their_schemas() {
    let shared = FakeDatabase::new();
    shared.record();
    let instance = Instance::start(&shared);
    let headers = format!("{OPS}{JSON}");
    let send = async |line: &str, body: &str| request_json(&instance, line, &headers, body).await;
    let (_, document) = send("GET /openapi.json", "").await;

    // Create data first, so that no list is empty and optional fields are present.
    let start = |id: &str| json!({ "clientId": id, "flow": "test.Hold", "arguments": { "a": 1 } });
    let (_, handle) = send("POST /api/v1/flows", &start("done").to_string()).await;
    let flow = handle["flowId"].as_str().unwrap();
    shared.finish(&flow.parse().unwrap(), Ok(json!(1)));
    send("POST /api/v1/flows", &start("running").to_string()).await;
    send("POST /api/v1/attachments", "content").await;
    let attachment = attachment_id(b"content").to_string();

    let mut checked = 0;
    for (path, verbs) in document["paths"].as_object().unwrap() {
        for verb in ["get", "post", "put", "delete"] {
            let Some(operation) = verbs.get(verb) else {
                continue;
            };
            let name = operation["operationId"].as_str().unwrap();
            let (query, body) = match name {
                "openAttachment" => continue,
                "startFlow" => ("", start("running")),
                "vaultQuery" => ("", json!(full_vault_query())),
                "vaultAggregate" => ("", json!({ "aggregates": ["count", { "sum": "a.b" }] })),
                "setFlowsDrainingModeEnabled" => ("", json!({ "enabled": false })),
                "terminate" => ("", json!({ "drain": true })),
                "vaultTrack" => ("?cursor=0", Value::Null),
                "wellKnownPartyFromX500Name" => ("?name=O=PartyA,L=Osaka,C=JP", Value::Null),
                "resolvePartyName" => ("?organisation=PartyA", Value::Null),
                _ => ("", Value::Null),
            };
            let path = path
                .replace("{flowId}", flow)
                .replace("{clientId}", if verb == "get" { "done" } else { "none" })
                .replace("transactions/{id}", &format!("transactions/{}", fake::transaction().id))
                .replace("{id}", &attachment)
                .replace("{parametersHash}", &attachment);
            if let Some(schema) = json_schema(&operation["requestBody"]).filter(|_| !body.is_null())
            {
                assert!(conforms(&document, schema, &body), "{name}: {body}");
            }
            let line = format!("{} {path}{query}", verb.to_uppercase());
            let (status, response) = send(&line, &body.to_string()).await;
            // A method that the fake node lacks returns an error, which must conform too.
            let success = operation["responses"].get(status.to_string());
            checked += usize::from(success.is_some());
            match json_schema(success.unwrap_or(&operation["responses"]["default"])) {
                Some(schema) => {
                    assert!(conforms(&document, schema, &response), "{name}: {response}")
                }
                None => assert_eq!(response, Value::Null, "{name}"),
            }
        }
    }
    assert!(checked >= 37, "only {checked} calls succeeded");

    let schema = |name: &str| &document["components"]["schemas"][name];
    let (_, error) = send("GET /api/v1/nothing", "").await;
    assert!(conforms(&document, schema("ErrorBody"), &error), "{error}");
    for (name, wrong) in [
        ("FlowHandle", json!({ "flowId": flow })),
        ("FlowHandle", json!({ "flowId": flow, "reattached": true, "other": 1 })),
        ("FlowHandle", json!({ "flowId": 1, "reattached": true })),
        ("VaultQuery", json!({ "criteria": { "not": { "status": "spent" } } })),
        ("VaultQuery", json!({ "sort": [{ "by": "size" }] })),
    ] {
        assert!(!conforms(&document, schema(name), &wrong), "{wrong}");
    }
}

#[tokio::test]
async fn undocumented_forms_and_nul_characters_are_rejected() {
    let instance = Instance::start(&FakeDatabase::new());
    let headers = format!("{OPS}{JSON}");
    let query = async |criteria: &str| {
        let body = format!(r#"{{"criteria": {{"and": [{criteria}]}}}}"#);
        request_json(&instance, "POST /api/v1/vault/query", &headers, &body).await
    };
    for (valid, invalid, reason) in [
        (
            r#"{"recordedBetween": {}}"#,
            r#"{"recordedBetween": [null, null]}"#,
            "recordedBetween: expected an object",
        ),
        (r#""all""#, r#"{"all": null}"#, "expected a string"),
        (r#"{"stateTypes": ["a"]}"#, r#"{"stateTypes": ["a\u0000"]}"#, "NUL"),
    ] {
        assert_eq!(query(valid).await.0, 200, "{valid}");
        let (status, error) = query(invalid).await;
        assert!(status == 400 && error.to_string().contains(reason), "{error}");
    }
    for (user, status) in [("a", 200), ("a%00", 400)] {
        let line = format!("GET /api/v1/attachments?uploader=user+{user}");
        assert_eq!(request_json(&instance, &line, OPS, "").await.0, status);
    }
}

/// With `TEST_UPDATE_CLIENTS=1`, this test regenerates the files instead.
#[tokio::test]
async fn generated_clients_are_up_to_date() {
    let instance = Instance::start(&FakeDatabase::new());
    let (_, document) = request_json(&instance, "GET /openapi.json", "", "").await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, document.to_string()).unwrap();
    let mut generate =
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../clients/generate"));
    if std::env::var_os("TEST_UPDATE_CLIENTS").is_none() {
        generate.arg("--check");
    }
    assert!(
        generate.arg(file.path()).status().unwrap().success(),
        "run: TEST_UPDATE_CLIENTS=1 scripts/test -p quorate-node generated_clients"
    );
}
