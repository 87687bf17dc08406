//! The routes of the HTTP API and their OpenAPI description.

use quorate_rpc::{API_VERSION, Method};
use serde_json::{Map, Value, json};

/// The path prefix of all API routes.
pub(super) const PREFIX: &str = "/api/v1";

/// An HTTP request method, as distinct from an RPC [`Method`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HttpMethod {
    Get,
    Post,
    Put,
    Delete,
}

/// The HTTP route of one RPC operation.
pub(super) struct Route {
    pub(super) method: Method,
    pub(super) http_method: HttpMethod,
    pub(super) path: &'static str,
    /// The name, type and description of each query parameter.
    query: &'static [(&'static str, &'static str, &'static str)],
    /// The schema name of the request body, or `None` if there is no body.
    input: Option<&'static str>,
    /// The schema name of the response. The suffix `[]` denotes an array.
    output: &'static str,
}

const WAIT: (&str, &str, &str) = (
    "waitMillis",
    "integer",
    "How long to wait for an event before responding, in milliseconds (at most 30000)",
);
const CURSOR: (&str, &str, &str) = (
    "cursor",
    "integer",
    "Return updates after this cursor. Every response includes the next cursor",
);
const LIMIT: (&str, &str, &str) = (
    "limit",
    "integer",
    "The maximum number of updates to return (at most 1000)",
);

const AFTER: (&str, &str, &str) = (
    "after",
    "string",
    "Return flows after this client id, sorted by client id. The response may be truncated: \
     repeat the request with the last client id until the response is empty",
);

const fn route(
    method: Method,
    http_method: HttpMethod,
    path: &'static str,
    query: &'static [(&'static str, &'static str, &'static str)],
    input: Option<&'static str>,
    output: &'static str,
) -> Route {
    Route {
        method,
        http_method,
        path,
        query,
        input,
        output,
    }
}

#[rustfmt::skip]
pub(super) static ROUTES: [Route; 38] = {
    use Method as M;
    use HttpMethod::{Delete, Get, Post, Put};
    [
        route(M::StartFlow, Post, "/flows", &[], Some("StartFlow"), "FlowHandle"),
        route(M::StateMachinesSnapshot, Get, "/flows", &[], None, "FlowStatus[]"),
        route(M::StateMachinesFeed, Get, "/flow-updates", &[CURSOR, WAIT], None, "FlowUpdates"),
        route(M::FlowStatus, Get, "/flows/{flowId}", &[WAIT], None, "FlowStatus"),
        route(M::KillFlow, Post, "/flows/{flowId}/kill", &[], None, "boolean"),
        route(M::PauseFlow, Post, "/flows/{flowId}/pause", &[], None, "boolean"),
        route(M::RetryFlow, Post, "/flows/{flowId}/retry", &[], None, "boolean"),
        route(M::PauseAllFlows, Post, "/flow-control/pauseAll", &[], None, "integer"),
        route(M::PauseAllHospitalizedFlows, Post, "/flow-control/pauseAllHospitalized", &[], None, "integer"),
        route(M::RetryAllPausedFlows, Post, "/flow-control/retryAllPaused", &[], None, "integer"),
        route(M::RetryAllPausedHospitalizedFlows, Post, "/flow-control/retryAllPausedHospitalized", &[], None, "integer"),
        route(M::FinishedFlowsWithClientIds, Get, "/client-ids", &[AFTER], None, "FinishedFlow[]"),
        route(M::ReattachFlowWithClientId, Get, "/client-ids/{clientId}", &[WAIT], None, "FlowStatus"),
        route(M::RemoveClientId, Delete, "/client-ids/{clientId}", &[], None, "boolean"),
        route(M::FinishedFlowsWithClientIdsAsAdmin, Get, "/admin/client-ids", &[AFTER], None, "FinishedFlow[]"),
        route(M::RemoveClientIdAsAdmin, Delete, "/admin/client-ids/{clientId}", &[], None, "boolean"),
        route(M::HospitalSnapshot, Get, "/hospital", &[], None, "HospitalRecord[]"),
        route(M::DumpCheckpoints, Get, "/checkpoints", &[], None, "Checkpoint[]"),
        route(M::RegisteredFlows, Get, "/registered-flows", &[], None, "RegisteredFlow[]"),
        route(M::VaultQuery, Post, "/vault/query", &[], Some("VaultQuery"), "VaultPage"),
        route(M::VaultTrack, Get, "/vault/updates", &[CURSOR, LIMIT, WAIT], None, "VaultUpdates"),
        route(M::Transaction, Get, "/transactions/{id}", &[], None, "Transaction"),
        route(M::UploadAttachment, Post, "/attachments", &[], Some("binary"), "AttachmentId"),
        route(M::QueryAttachments, Get, "/attachments",
            &[("uploader", "string", "The user or flow that uploaded the attachment, as 'user NAME' or 'flow ID'"),
                ("from", "string", "Return attachments stored at or after this time"),
                ("until", "string", "Return attachments stored before this time. A response contains at most \
                     the oldest 10000")],
            None, "AttachmentInfo[]"),
        route(M::OpenAttachment, Get, "/attachments/{id}", &[], None, "binary"),
        route(M::AttachmentExists, Get, "/attachments/{id}/exists", &[], None, "boolean"),
        route(M::NodeInfo, Get, "/node", &[], None, "NodeInfo"),
        route(M::NetworkMapSnapshot, Get, "/network-map", &[], None, "NodeInfo[]"),
        route(M::NetworkMapFeed, Get, "/network-map-updates",
            &[("hash", "string", "Wait for a network map whose hash differs from this one"), WAIT], None, "NetworkMap"),
        route(M::NotaryIdentities, Get, "/notaries", &[], None, "Party[]"),
        route(M::NetworkParameters, Get, "/network-parameters", &[], None, "NetworkParameters"),
        route(M::AcceptNewNetworkParameters, Post, "/network-parameters/{parametersHash}/accept", &[], None, "nothing"),
        route(M::WellKnownPartyFromX500Name, Get, "/parties",
            &[("name", "string", "A legal name, such as O=PartyA, L=Osaka, C=JP")], None, "Party"),
        route(M::CurrentNodeTime, Get, "/time", &[], None, "Time"),
        route(M::NodeDiagnosticInfo, Get, "/diagnostics", &[], None, "Diagnostics"),
        route(M::IsFlowsDrainingModeEnabled, Get, "/draining", &[], None, "boolean"),
        route(M::SetFlowsDrainingModeEnabled, Put, "/draining", &[], Some("Draining"), "nothing"),
        route(M::Terminate, Post, "/terminate", &[], Some("Shutdown"), "nothing"),
    ]
};

/// The JSON schemas that the routes refer to.
const SCHEMAS: &str = include_str!("openapi_schemas.json");

/// Returns the OpenAPI document of the HTTP API. `release` is the software version to state in it.
pub fn description(release: &str) -> Value {
    let mut paths = Map::new();
    for route in &ROUTES {
        let path = paths
            .entry(format!("{PREFIX}{}", route.path))
            .or_insert_with(|| json!({}));
        path[http_method_name(route.http_method)] = operation(route);
    }
    let schemas: Value = serde_json::from_str(SCHEMAS).unwrap_or_default();
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Quorate node",
            "version": release,
            "summary": "The API of a ledger node for applications and operators",
            "description": format!(
                "Version {API_VERSION} of the API, which the node also offers over gRPC. \
                 Legal names are X.500 strings, times are in RFC 3339 format, and hashes are \
                 upper-case hex. An error response is an object {{\"error\": …}} that \
                 includes a remedy."
            ),
        },
        "security": [{ "basic": [] }],
        "paths": paths,
        "components": {
            "securitySchemes": { "basic": { "type": "http", "scheme": "basic" } },
            "schemas": schemas,
        },
    })
}

fn http_method_name(http_method: HttpMethod) -> &'static str {
    match http_method {
        HttpMethod::Get => "get",
        HttpMethod::Post => "post",
        HttpMethod::Put => "put",
        HttpMethod::Delete => "delete",
    }
}

/// Returns the OpenAPI schema for a schema name used in a route.
fn schema(name: &str) -> Value {
    if let Some(item) = name.strip_suffix("[]") {
        return json!({ "type": "array", "items": schema(item) });
    }
    match name {
        "boolean" | "integer" => json!({ "type": name }),
        name => json!({ "$ref": format!("#/components/schemas/{name}") }),
    }
}

fn content(name: &str) -> Value {
    match name {
        "binary" => json!({ "application/octet-stream": {} }),
        name => json!({ "application/json": { "schema": schema(name) } }),
    }
}

fn path_parameters(path: &str) -> impl Iterator<Item = &str> {
    path.split('/')
        .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
}

fn operation(route: &Route) -> Value {
    let mut parameters: Vec<Value> = path_parameters(route.path)
        .map(|name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } }))
        .collect();
    for (name, kind, help) in route.query {
        parameters.push(json!({
            "name": name, "in": "query", "description": help, "required": *name == "name", "schema": { "type": kind },
        }));
    }
    let permission = match route.method {
        Method::StartFlow => "StartFlow.<flow class>".to_owned(),
        method => method.permission(),
    };
    let (status, mut success) = match (route.method, route.output) {
        (Method::Terminate, _) => ("202", json!({ "description": "The node will stop" })),
        (_, "nothing") => ("204", json!({ "description": "Done" })),
        (Method::UploadAttachment, output) => (
            "201",
            json!({ "description": "Stored", "content": content(output) }),
        ),
        (_, output) => (
            "200",
            json!({ "description": "The result of the operation", "content": content(output) }),
        ),
    };
    if matches!(
        route.method,
        Method::VaultTrack | Method::StateMachinesFeed | Method::NetworkMapFeed
    ) {
        // These operations also return server-sent events to clients that accept them.
        success["content"]["text/event-stream"] = json!({});
    }
    let error_response = json!({ "description": "The request was rejected or failed", "content": content("Refusal") });
    let mut operation = json!({
        "operationId": route.method.name(),
        "summary": route.method.about(),
        "description": format!("Permission: {permission}"),
        "parameters": parameters,
        "responses": { "default": error_response },
    });
    operation["responses"][status] = success;
    if let Some(input) = route.input {
        operation["requestBody"] = json!({ "required": true, "content": content(input) });
    }
    operation
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn collect_references(value: &Value, found: &mut BTreeSet<String>) {
        match value {
            Value::Object(fields) => {
                for (name, value) in fields {
                    match value {
                        Value::String(target) if name == "$ref" => {
                            found.insert(target.clone());
                        }
                        value => collect_references(value, found),
                    }
                }
            }
            Value::Array(items) => items
                .iter()
                .for_each(|item| collect_references(item, found)),
            _ => {}
        }
    }

    #[test]
    fn routes_and_schemas_are_complete() {
        let served: Vec<_> = ROUTES.iter().map(|route| route.method).collect();
        let all: BTreeSet<_> = Method::all().collect();
        assert_eq!(served.len(), all.len());
        assert_eq!(served.into_iter().collect::<BTreeSet<_>>(), all);

        let description = description("1.2.3");
        let mut referenced = BTreeSet::new();
        collect_references(&description, &mut referenced);
        assert!(referenced.len() > 15, "{referenced:?}");
        for reference in referenced {
            let pointer = reference.trim_start_matches('#');
            assert!(description.pointer(pointer).is_some(), "{reference}");
        }
    }
}
