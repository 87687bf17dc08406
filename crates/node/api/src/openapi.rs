//! Generates the OpenAPI document from the method table and the Rust types of its requests and
//! responses. The HTTP server uses the same rules to find a request's arguments.

use quorate_identity::X500Name;
use quorate_ledger::AttachmentId;
use quorate_rpc::methods::{self, Call, HttpVerb, Visitor};
use quorate_rpc::{API_VERSION, Method, RpcError};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};

/// The path prefix of all API routes.
pub(crate) const PREFIX: &str = methods::HTTP_PREFIX;

const SCHEMAS_PATH: &str = "#/components/schemas/";

/// The body of an error response.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ErrorBody {
    pub(crate) error: RpcError,
}

/// The response to the upload of an attachment.
#[derive(Serialize, JsonSchema)]
pub(crate) struct UploadedAttachment {
    pub(crate) id: AttachmentId,
}

/// Identifies the node to a client, as the gRPC method `Hello` does.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Hello {
    pub(crate) api_version: u32,
    pub(crate) release: String,
    pub(crate) legal_name: X500Name,
    /// Changes whenever the node's database is restored. Pass it in a retry of `startFlow`.
    pub(crate) incarnation: u64,
}

fn path_parameters(method: Method) -> impl Iterator<Item = &'static str> {
    let parts = method.spec().http_path.split('/');
    parts.filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
}

/// Returns whether the HTTP route of an RPC method takes its arguments in the body, not the URL.
pub(crate) fn has_request_body<C: Call>() -> bool {
    matches!(C::METHOD.spec().http_verb, HttpVerb::Post | HttpVerb::Put)
        && C::FIELD_COUNT > path_parameters(C::METHOD).count()
}

pub(crate) fn has_response_body(method: Method) -> bool {
    !matches!(method.spec().http_status, 202 | 204)
}

/// Returns the OpenAPI document of the HTTP API. `release` is the software version to state in it.
pub(crate) fn description(release: &str) -> Value {
    let settings = SchemaSettings::draft2020_12()
        // Some client generators reject all but the first `const` of a union.
        .with_transform(schemars::transform::ReplaceConstValue::default())
        .with(|settings| settings.definitions_path = SCHEMAS_PATH.into());
    let mut builder = PathsBuilder { paths: json!({}), generator: settings.into_generator() };
    methods::visit_all(&mut builder);
    let hello = json!({
        "operationId": "hello",
        "summary": "Check the credentials, and that this instance is serving",
        "x-idempotent": true,
        "responses": {
            "200": { "description": "The instance is serving", "content": builder.json_content::<Hello>() },
            "default": builder.failure(),
        },
    });
    builder.paths[format!("{PREFIX}/hello")]["get"] = hello;
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Quorate node",
            "version": release,
            "summary": "The API of a ledger node for applications and operators",
            "description": format!(
                "Version {API_VERSION} of the API, which the node also offers over gRPC. \
                 Legal names are X.500 strings, times are in RFC 3339 format, and hashes are \
                 upper-case hex. An error response is an object {{\"error\": …}} that \
                 may include a remedy. After a lost response, repeat only an operation that is \
                 marked `x-idempotent`, or a `startFlow` that has a client id."
            ),
        },
        "security": [{ "basic": [] }, { "bearer": [] }],
        "paths": builder.paths,
        "components": {
            "securitySchemes": {
                "basic": { "type": "http", "scheme": "basic" },
                "bearer": { "type": "http", "scheme": "bearer", "bearerFormat": "JWT" },
            },
            "schemas": schemas_for_generators(builder.generator),
        },
    });
    add_integer_limits(&mut document);
    document
}

/// Returns the named schemas without two constructs for which `openapi-python-client` omits whole
/// operations: unnamed object variants of a union, and an object as a default value.
fn schemas_for_generators(mut generator: SchemaGenerator) -> Value {
    let definitions = generator.take_definitions(true);
    let mut schemas = Value::Object(definitions.clone());
    for (union, schema) in &definitions {
        for (index, variant) in schema["oneOf"].as_array().into_iter().flatten().enumerate() {
            let tag = variant["required"][0].as_str();
            let Some((initial, rest)) = tag.and_then(|tag| tag.split_at_checked(1)) else {
                continue;
            };
            let name = format!("{union}{}{rest}", initial.to_uppercase());
            if schemas.get(&name).is_none() {
                schemas[union]["oneOf"][index] =
                    json!({ "$ref": format!("#/components/schemas/{name}") });
                schemas[name] = variant.clone();
            }
        }
    }
    if let Value::Object(arguments) = &mut schemas["StartFlow"]["properties"]["arguments"] {
        arguments.remove("default");
    }
    schemas
}

/// States the range of each integer, because JSON Schema gives an integer's `format` no meaning.
fn add_integer_limits(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(add_integer_limits),
        Value::Object(fields) => {
            fields.values_mut().for_each(add_integer_limits);
            let (minimum, maximum) = match fields.get("format").and_then(Value::as_str) {
                Some("uint32") => (0, json!(u32::MAX)),
                Some("uint" | "uint64") => (0, json!(u64::MAX)),
                Some("int64") => (i64::MIN, json!(i64::MAX)),
                _ => return,
            };
            fields.entry("minimum").or_insert(minimum.into());
            fields.entry("maximum").or_insert(maximum);
        }
        _ => {}
    }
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
            "x-idempotent": spec.idempotent,
            "parameters": [],
            "responses": {
                spec.http_status.to_string(): self.success::<C>(),
                "default": self.failure(),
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

    fn failure(&mut self) -> Value {
        let content = self.json_content::<ErrorBody>();
        json!({ "description": "The request was rejected or failed", "content": content })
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
                "schema": without_null(schema),
            })
        });
        parameters.collect()
    }
}

/// Removes `null` from the schema of an optional parameter, because a URL cannot express it.
fn without_null(schema: &Value) -> Value {
    let mut schema = schema.clone();
    for keyword in ["type", "anyOf"] {
        if let Some(Value::Array(options)) = schema.get_mut(keyword) {
            options.retain(|option| option != "null" && option["type"] != "null");
        }
    }
    schema
}

fn binary_content() -> Value {
    let schema = json!({ "type": "string", "format": "binary", "minLength": 1 });
    json!({ "application/octet-stream": { "schema": schema } })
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
            Value::Array(items) => items.iter().for_each(|item| collect_references(item, found)),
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
