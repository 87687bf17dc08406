#![allow(clippy::unwrap_used, clippy::panic)]

//! Replays HTTP exchanges recorded from Fabric against the admin router, using a scripted
//! registrar.

use std::collections::BTreeMap;
use std::sync::Mutex;

use axum::body::to_bytes;
use quorate_runtime::Entropy;
use serde_json::Value;
use tower::ServiceExt as _;

use super::*;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fixtures/fabric");
const BOUNDARY: &str = "fixture-boundary-0123456789";

/// A fake registrar that returns preset results and records the arguments of join and remove calls.
#[derive(Default)]
struct ScriptedRegistrar {
    list: ChannelList,
    info: Option<ChannelInfo>,
    join: Mutex<Option<Result<ChannelInfo, JoinError>>>,
    remove: Mutex<Option<Result<(), RemoveError>>>,
    joined: Mutex<Option<Bytes>>,
    removed: Mutex<Option<String>>,
}

impl Participation for ScriptedRegistrar {
    fn list(&self) -> ChannelList {
        self.list.clone()
    }

    fn info(&self, channel: &str) -> Option<ChannelInfo> {
        self.info.clone().filter(|info| info.name == channel)
    }

    fn join(&self, block: Bytes) -> BoxFuture<'_, Result<ChannelInfo, JoinError>> {
        *self.joined.lock().unwrap() = Some(block);
        let response = self.join.lock().unwrap().take();
        Box::pin(async move { response.expect("the script has a result for the join call") })
    }

    fn update(&self, _: Bytes) -> BoxFuture<'_, Result<ChannelInfo, UpdateError>> {
        Box::pin(async { Err(AccessError::ChannelNotExist.into()) })
    }

    fn fetch<'a>(&'a self, _: &'a str, _: BlockId) -> BoxFuture<'a, Result<Bytes, AccessError>> {
        Box::pin(async { Err(AccessError::ChannelNotExist) })
    }

    fn prune<'a>(
        &'a self,
        channel: &'a str,
        below: BlockNumber,
    ) -> BoxFuture<'a, Result<PruneSummary, PruneError>> {
        Box::pin(async move {
            match channel {
                "books" => {
                    Ok(PruneSummary { first: below.min(BlockNumber(40)).0, files: 2, bytes: 1000 })
                }
                "broken" => Err(PruneError::Failed("disk failure".to_owned())),
                _ => Err(PruneError::ChannelNotExist),
            }
        })
    }

    fn remove<'a>(&'a self, channel: &'a str) -> BoxFuture<'a, Result<(), RemoveError>> {
        *self.removed.lock().unwrap() = Some(channel.to_owned());
        let response = self.remove.lock().unwrap().take();
        Box::pin(async move { response.expect("the script has a result for the remove call") })
    }
}

/// Builds a fake registrar whose results lead to the recorded response. No result is scripted for a
/// request that is rejected before it reaches the registrar.
fn scripted_registrar(case: &Value) -> ScriptedRegistrar {
    let mut registrar = ScriptedRegistrar::default();
    let status = case["status"].as_u64().unwrap();
    let text = case["response_body"].as_str().unwrap();
    let body: Value = serde_json::from_str(text).unwrap_or_default();
    let info = || ChannelInfo {
        name: body["name"].as_str().unwrap().to_owned(),
        consensus_relation: match body["consensusRelation"].as_str().unwrap() {
            "consenter" => ConsensusRelation::Consenter,
            "follower" => ConsensusRelation::Follower,
            other => panic!("{other}"),
        },
        status: match body["status"].as_str().unwrap() {
            "active" => ChannelStatus::Active,
            "onboarding" => ChannelStatus::Onboarding,
            "inactive" => ChannelStatus::Inactive,
            "failed" => ChannelStatus::Failed,
            other => panic!("{other}"),
        },
        height: BlockNumber(body["height"].as_u64().unwrap()),
    };
    let error = body["error"].as_str().unwrap_or_default();
    let join_reason = error.strip_prefix("cannot join: ");
    let remove_reason = error.strip_prefix("cannot remove: ");
    match case["method"].as_str().unwrap() {
        "GET" if status == 200 && body.get("name").is_some() => registrar.info = Some(info()),
        "GET" if status == 200 => {
            let name = |channel: &Value| channel["name"].as_str().map(str::to_owned);
            registrar.list = ChannelList {
                system_channel: name(&body["systemChannel"]),
                channels: body["channels"]
                    .as_array()
                    .map(|channels| channels.iter().filter_map(name).collect())
                    .unwrap_or_default(),
            };
        }
        "POST" if status == 201 => *registrar.join.get_mut().unwrap() = Some(Ok(info())),
        "POST" => {
            let rejection = if let Some(reason) = join_reason {
                Some(match reason {
                    "channel already exists" => JoinError::ChannelExists,
                    "system channel exists" => JoinError::SystemChannelExists,
                    "application channels already exist" => JoinError::ApplicationChannelsExist,
                    "channel pending removal" => JoinError::PendingRemoval,
                    "channel removal failure" => JoinError::RemovalFailed,
                    other => JoinError::Failed(other.to_owned()),
                })
            } else if let Some(reason) = error.strip_prefix("invalid join block: ") {
                Some(JoinError::InvalidBlock(reason.to_owned()))
            } else {
                error
                    .strip_prefix("cannot unmarshal file part config-block into a block: ")
                    .map(|reason| JoinError::NotABlock(reason.to_owned()))
            };
            *registrar.join.get_mut().unwrap() = rejection.map(Err);
        }
        "DELETE" if status == 204 => *registrar.remove.get_mut().unwrap() = Some(Ok(())),
        "DELETE" => {
            let rejection = remove_reason.map(|reason| match reason {
                "channel does not exist" => RemoveError::ChannelNotExist,
                "system channel exists" => RemoveError::SystemChannelExists,
                "channel pending removal" => RemoveError::PendingRemoval,
                other => panic!("{other}"),
            });
            *registrar.remove.get_mut().unwrap() = rejection.map(Err);
        }
        _ => {}
    }
    registrar
}

/// Builds the request body that a recorded case describes. Returns the body and the config block in
/// it, if any.
fn body(case: &Value) -> (Vec<u8>, Option<Bytes>) {
    let description = case["request_body"].as_str().unwrap_or_default();
    let content_type = case["request_headers"]["Content-Type"].as_str();
    if !content_type.is_some_and(|value| value.ends_with(BOUNDARY)) {
        return (description.as_bytes().to_vec(), None);
    }
    let mut body = Vec::new();
    let mut block = None;
    for part in description.split("; ") {
        let (name, content) = part.split_once(": ").unwrap();
        let content = match content {
            "zero bytes" => Vec::new(),
            "ff ff ff" => vec![0xff; 3],
            "x" => b"x".to_vec(),
            "1048576 times x" => vec![b'x'; 1 << 20],
            file => std::fs::read(format!("{FIXTURES}/{file}")).unwrap(),
        };
        let (name, file) = match name.strip_suffix(" (no filename)") {
            Some(name) => (name, String::new()),
            None => (name, format!("; filename=\"{name}.block\"")),
        };
        body.extend_from_slice(
            format!(
                "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{name}\"{file}\r\nContent-Type: application/octet-stream\r\n\r\n"
            )
            .as_bytes(),
        );
        body.extend_from_slice(&content);
        body.extend_from_slice(b"\r\n");
        if name == "config-block" {
            block = Some(Bytes::from(content));
        }
    }
    body.extend_from_slice(format!("--{BOUNDARY}--\r\n").as_bytes());
    (body, block)
}

#[tokio::test]
async fn responses_match_fabric_recordings() {
    let text =
        std::fs::read_to_string(format!("{FIXTURES}/participation/participation.json")).unwrap();
    let cases: Vec<Value> = serde_json::from_str(&text).unwrap();
    let mut replayed = 0;
    for case in &cases {
        let name = case["name"].as_str().unwrap();
        // Skip the cases about TLS itself, and those in which Fabric panicked or was affected by an
        // earlier panic.
        let status = case["status"].as_u64().unwrap();
        if status == 0 || name == "plain-http" {
            continue;
        }
        // Fabric v3 also allows PUT. The system tests replay its responses to these requests.
        if case["response_headers"]["Allow"] == "GET, POST" {
            continue;
        }
        let registrar = Arc::new(scripted_registrar(case));
        let expects_join = registrar.join.lock().unwrap().is_some();
        let (body, block) = body(case);
        let mut request = Request::builder()
            .method(case["method"].as_str().unwrap())
            .uri(case["path"].as_str().unwrap());
        if let Some(headers) = case["request_headers"].as_object() {
            for (header, value) in headers {
                request = request.header(header, value.as_str().unwrap());
            }
        }
        let options = ChannelParticipation {
            enabled: !name.starts_with("disabled"),
            ..crate::config::Options::default().channel_participation
        };
        let router = router(&options, registrar.clone(), Entropy::seeded(1));
        let request = request.body(Body::from(body)).unwrap();
        let response = router.oneshot(request).await.unwrap();
        assert_eq!(u64::from(response.status().as_u16()), status, "{name}");
        let mut headers: BTreeMap<String, String> = response
            .headers()
            .iter()
            .map(|(header, value)| (header.to_string(), value.to_str().unwrap().to_owned()))
            .collect();
        let mut expected: BTreeMap<String, String> = case["response_headers"]
            .as_object()
            .unwrap()
            .iter()
            .map(|(header, value)| (header.to_lowercase(), value.as_str().unwrap().to_owned()))
            .collect();
        // The HTTP server adds `Content-Length` when it writes the body. Only a response to HEAD,
        // which has no body, needs the header from the router.
        let length = expected.remove("content-length");
        let declared_length = headers.remove("content-length");
        // The request ID is random.
        if let Some(id) = expected.get_mut("x-request-id") {
            *id = headers.get("x-request-id").cloned().unwrap_or_default();
            assert_eq!(id.len(), 36, "{name}: {headers:?}");
        }
        assert_eq!(headers, expected, "{name}");
        let bytes = to_bytes(response.into_body(), 1 << 20).await.unwrap();
        let advice =
            ": the limit is 1048576 bytes; increase ChannelParticipation.MaxRequestBodySize";
        let text = std::str::from_utf8(&bytes).unwrap();
        assert_eq!(text.contains(advice), name == "join-too-large", "{name}");
        let bytes = text.replace(advice, "").into_bytes();
        if case["method"] != "HEAD" {
            assert_eq!(
                std::str::from_utf8(&bytes).unwrap(),
                case["response_body"].as_str().unwrap(),
                "{name}"
            );
        }
        if let Some(length) = length {
            let actual_length = if case["method"] == "HEAD" {
                declared_length.unwrap_or_default()
            } else {
                bytes.len().to_string()
            };
            assert_eq!(actual_length, length, "{name}");
        }
        assert!(registrar.join.lock().unwrap().is_none(), "{name}");
        if expects_join {
            assert_eq!(*registrar.joined.lock().unwrap(), block, "{name}");
        }
        replayed += 1;
    }
    assert!(replayed > 77, "{replayed} of {}", cases.len());
}

fn enabled_router(max_request_body_size: u32) -> axum::Router {
    let options = ChannelParticipation { enabled: true, max_request_body_size };
    router(&options, Arc::new(ScriptedRegistrar::default()), Entropy::seeded(1))
}

#[tokio::test]
async fn truncated_form_is_rejected() {
    let content_type = format!("multipart/form-data; boundary={BOUNDARY}");
    let (full_body, _) = body(&serde_json::json!({
        "request_body": "config-block: ff ff ff",
        "request_headers": {"Content-Type": content_type},
    }));
    let defaults = crate::config::Options::default().channel_participation;
    for length in 0..full_body.len() - 4 {
        let router = enabled_router(defaults.max_request_body_size);
        let request = Request::builder()
            .method("POST")
            .uri(CHANNELS_PATH)
            .header("Content-Type", content_type.as_str())
            .body(Body::from(full_body[..length].to_vec()))
            .unwrap();
        let response = router.oneshot(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::BAD_REQUEST, "{length}");
    }
}

#[tokio::test]
async fn prune_endpoint_validates_requests() {
    let router = enabled_router(1 << 20);
    let summary = r#"{"first":17,"files":2,"bytes":1000}"#;
    let wrong_method = "invalid request method: GET";
    for (method, path, status, body) in [
        ("POST", "books/prune?below=17", 200, summary),
        ("POST", "other/prune?below=17", 404, "does not exist"),
        ("POST", "broken/prune?below=17", 500, "disk failure"),
        ("POST", "books/prune?below=-1", 400, "below=NUMBER"),
        ("POST", "books/prune", 400, "below=NUMBER"),
        ("POST", "BOOKS/prune?below=1", 400, "invalid channel ID"),
        ("GET", "books/prune?below=17", 405, wrong_method),
        ("POST", "books", 404, ""),
    ] {
        let request = Request::builder()
            .method(method)
            .uri(format!("/quorate/v1/channels/{path}"))
            .body(Body::empty())
            .unwrap();
        let response = router.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status().as_u16(), status, "{path}");
        let text = to_bytes(response.into_body(), 10_000).await.unwrap();
        let text = String::from_utf8(text.to_vec()).unwrap();
        assert!(text.contains(body), "{path}: {text}");
    }
}
