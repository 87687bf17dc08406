//! Generates the OpenAPI document from the method table and the Rust types of its requests and
//! responses. The HTTP server uses the same rules to find a request's arguments.

use quorate_ledger::AttachmentId;
use quorate_rpc::methods::{self, Call, HttpVerb, Visitor};
use quorate_rpc::{API_VERSION, Method, RpcError};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};

/// The path prefix of all API routes.
pub(super) const PREFIX: &str = "/api/v1";

const SCHEMAS_PATH: &str = "#/components/schemas/";

/// The body of an error response.
#[derive(Serialize, JsonSchema)]
pub(super) struct ErrorBody {
    pub(super) error: RpcError,
}

/// The response to the upload of an attachment.
#[derive(Serialize, JsonSchema)]
pub(super) struct UploadedAttachment {
    pub(super) id: AttachmentId,
}

fn path_parameters(method: Method) -> impl Iterator<Item = &'static str> {
    let parts = method.spec().http_path.split('/');
    parts.filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
}

/// Returns whether the HTTP route of an RPC method takes its arguments in the body, not the URL.
pub(super) fn has_request_body<C: Call>() -> bool {
    matches!(C::METHOD.spec().http_verb, HttpVerb::Post | HttpVerb::Put)
        && C::FIELD_COUNT > path_parameters(C::METHOD).count()
}

pub(super) fn has_response_body(method: Method) -> bool {
    !matches!(method.spec().http_status, 202 | 204)
}

/// Returns the OpenAPI document of the HTTP API. `release` is the software version to state in it.
pub(super) fn description(release: &str) -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = SCHEMAS_PATH.into());
    let mut builder = PathsBuilder {
        paths: json!({}),
        generator: settings.into_generator(),
    };
    methods::visit_all(&mut builder);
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
                 may include a remedy."
            ),
        },
        "security": [{ "basic": [] }, { "bearer": [] }],
        "paths": builder.paths,
        "components": {
            "securitySchemes": {
                "basic": { "type": "http", "scheme": "basic" },
                "bearer": { "type": "http", "scheme": "bearer", "bearerFormat": "JWT" },
            },
            "schemas": builder.generator.definitions(),
        },
    })
}

/// Collects the OpenAPI document's operations, and the schemas that they refer to.
struct PathsBuilder {
    paths: Value,
    generator: SchemaGenerator,
}

impl Visitor for PathsBuilder {
    fn visit<C: Call>(&mut self) {
        let spec = C::METHOD.spec();
        let permission = match C::METHOD {
            Method::StartFlow => "StartFlow.<flow class>".to_owned(),
            method => method.permission(),
        };
        let mut operation = json!({
            "operationId": spec.name,
            "summary": spec.help,
            "description": format!("Permission: {permission}"),
            "parameters": [],
            "responses": {
                spec.http_status.to_string(): self.success::<C>(),
                "default": {
                    "description": "The request was rejected or failed",
                    "content": self.json_content::<ErrorBody>(),
                },
            },
        });
        let request = C::json_schema(&mut self.generator).to_value();
        if has_request_body::<C>() {
            let content = match C::METHOD {
                Method::UploadAttachment => binary_content(),
                _ => json!({ "application/json": { "schema": request } }),
            };
            operation["requestBody"] = json!({ "required": true, "content": content });
        } else {
            operation["parameters"] = self.parameters(C::METHOD, &request);
        }
        let verb = format!("{:?}", spec.http_verb).to_lowercase();
        self.paths[format!("{PREFIX}{}", spec.http_path)][verb] = operation;
    }
}

impl PathsBuilder {
    fn json_content<T: JsonSchema>(&mut self) -> Value {
        json!({ "application/json": { "schema": self.generator.subschema_for::<T>() } })
    }

    fn success<C: Call>(&mut self) -> Value {
        let content = match C::METHOD {
            method if !has_response_body(method) => return json!({ "description": "Accepted" }),
            Method::UploadAttachment => self.json_content::<UploadedAttachment>(),
            Method::OpenAttachment => binary_content(),
            // These methods also return server-sent events to clients that accept them.
            Method::VaultTrack | Method::StateMachinesFeed | Method::NetworkMapFeed => {
                let mut content = self.json_content::<C::Response>();
                content["text/event-stream"] = json!({});
                content
            }
            _ => self.json_content::<C::Response>(),
        };
        json!({ "description": "The result of the operation", "content": content })
    }

    /// Describes each field of an RPC request as an OpenAPI path or query parameter.
    fn parameters(&self, method: Method, request: &Value) -> Value {
        // A request that only wraps an API type has the fields of that type.
        let wrapped = request["$ref"].as_str().and_then(|target| {
            let name = target.strip_prefix(SCHEMAS_PATH)?;
            self.generator.definitions().get(name)
        });
        let request = wrapped.unwrap_or(request);
        let fields = request["properties"].as_object().into_iter().flatten();
        let parameters = fields.map(|(name, schema)| {
            let is_in_path = path_parameters(method).any(|part| part == name);
            let mut required = request["required"].as_array().into_iter().flatten();
            json!({
                "name": name,
                "in": if is_in_path { "path" } else { "query" },
                "required": required.any(|field| field == name),
                "schema": schema,
            })
        });
        parameters.collect()
    }
}

fn binary_content() -> Value {
    json!({ "application/octet-stream": {} })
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

    /// This test also fails for an RPC method that has both path parameters and a body, which is
    /// not supported.
    #[test]
    fn every_path_parameter_is_an_argument() {
        let description = description("1.2.3");
        for method in Method::all() {
            let spec = method.spec();
            let verb = format!("{:?}", spec.http_verb).to_lowercase();
            let operation = &description["paths"][format!("{PREFIX}{}", spec.http_path)][verb];
            assert_eq!(operation["operationId"], spec.name);
            let parameters = operation["parameters"].as_array().unwrap().iter();
            let in_path = parameters.filter(|parameter| parameter["in"] == "path");
            assert_eq!(in_path.count(), path_parameters(method).count(), "{method}");
        }
    }

    #[test]
    fn schema_references_resolve() {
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
