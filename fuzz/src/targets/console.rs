//! The node's web console: cookies, queries and forms, through the real routes and the dispatcher.
//!
//! `a`, `n` and `s` take an HTTP request (see `http_request`). With `a` it is anonymous. For `n` the
//! target adds a session cookie, and for `s` also the CSRF token. `t` takes the content of a session
//! token or a pending login, without its Base64 encoding. No seed has a token with the node's key.

use std::sync::{Arc, LazyLock};

use axum::body::Bytes;
use axum::http::header::{CONTENT_TYPE, COOKIE, LOCATION, SET_COOKIE};
use axum::http::{Request, Response, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_identity::HmacKey;
use quorate_node_api::{
    AuditedCall, Caller, KnownLogins, NodeOperations, RpcOptions, RpcUser, Users, fuzzing,
};
use quorate_rpc::methods::Operations;
use quorate_rpc::wire::{self, proto};
use quorate_rpc::{Method, RpcResult, api, async_trait};
use quorate_runtime::{Entropy, Traces};
use quorate_storage::Store;
use serde_json::json;

use super::oidc::{ISSUER, OIDC};
use crate::support::{MEMBER, NOW, block_on, clock, http_request, input, name, new_store, respond};

const NODE_KEY: &[u8] = b"node";
const FOREIGN_KEY: &[u8] = b"another node";
const FORM: &str = "content-type:application/x-www-form-urlencoded";
const CSRF_FIELD: &str = r#"name="csrf" value=""#;
/// An element that is in seeds, and must never reach a page without escaping.
const MARKUP: &str = "<fuzz>";

static STORE: LazyLock<Store> = LazyLock::new(|| block_on(new_store("console")));
static PAGES: LazyLock<axum::Router> = LazyLock::new(quorate_console::node::router);
static SESSION: LazyLock<String> = LazyLock::new(|| session_cookie(NODE_KEY));
static FOREIGN_COOKIES: LazyLock<[String; 2]> = LazyLock::new(|| {
    [session_cookie(FOREIGN_KEY), cookie_from("GET /console/oidc-login", FOREIGN_KEY)]
});
static CSRF_TOKEN: LazyLock<String> = LazyLock::new(|| {
    let request = format!("GET /console/start\ncookie:{}", *SESSION);
    let response = send(http_request(request.as_bytes()).unwrap(), Access::Read, NODE_KEY);
    let (_, rest) = str::from_utf8(response.body()).unwrap().split_once(CSRF_FIELD).unwrap();
    rest.split('"').next().unwrap().to_owned()
});

/// The calls that a request may cause.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Access {
    Anonymous,
    Read,
    Write,
}

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    let (access, rest) = match bytes {
        [b'a', rest @ ..] => (Access::Anonymous, rest),
        [b'n', rest @ ..] => (Access::Read, rest),
        [b's', rest @ ..] => (Access::Write, rest),
        [b't', token @ ..] => return forged_token(token),
        _ => return None,
    };
    let mut request = http_request(rest)?;
    if access != Access::Anonymous {
        request.headers_mut().append(COOKIE, SESSION.parse().unwrap());
    }
    if access == Access::Write {
        request.body_mut().extend(format!("&csrf={}", *CSRF_TOKEN).bytes());
    }
    (!send(request, access, NODE_KEY).status().is_client_error()).then_some(())
}

fn forged_token(token: &[u8]) -> Option<()> {
    let token = URL_SAFE_NO_PAD.encode(token);
    let pages = [("", StatusCode::SEE_OTHER), ("oidc-callback?code=1", StatusCode::UNAUTHORIZED)];
    for (cookie, (page, status)) in FOREIGN_COOKIES.iter().zip(pages) {
        let (name, _) = cookie.split_once('=').unwrap();
        let request = format!("GET /console/{page}\ncookie:{name}={token}");
        let response = send(http_request(request.as_bytes())?, Access::Anonymous, NODE_KEY);
        assert_eq!(response.status(), status);
    }
    Some(())
}

/// Sends a request to a new console, so that earlier inputs have used none of its rate limits.
fn send(request: Request<Vec<u8>>, access: Access, key: &[u8]) -> Response<Bytes> {
    let user = RpcUser {
        username: "user".to_owned(),
        password: "password".into(),
        refuses_weak_password: false,
        permissions: vec!["ALL".to_owned()],
        accounts: None,
    };
    let options = RpcOptions {
        users: Users::new([user]).unwrap(),
        known_logins: KnownLogins::default(),
        oidc: Some(OIDC.clone()),
        legal_name: name("Node"),
        release: "1".to_owned(),
        traces: Traces::disabled(),
        entropy: Entropy::seeded(1),
        clock: clock(),
    };
    let node = Arc::new(Node(access));
    let router = fuzzing::console(PAGES.clone(), node, options, STORE.clone(), HmacKey::new(key));
    let response = respond(router, request);

    let header = |name| response.headers().get(name).map_or("", |value| value.to_str().unwrap());
    assert_ne!(response.status(), StatusCode::INTERNAL_SERVER_ERROR, "{response:?}");
    if header(CONTENT_TYPE).starts_with("text/html") {
        let page = str::from_utf8(response.body()).unwrap();
        assert!(!page.contains(MARKUP), "input is not escaped: {page}");
        assert!(access != Access::Anonymous || !page.contains(CSRF_FIELD));
    }
    let path = header(LOCATION).split('?').next().unwrap();
    let is_relative = !path.starts_with(['/', '\\']) && !path.contains(':');
    assert!(is_relative || path.starts_with(&format!("{ISSUER}/")), "a redirect to {path}");
    response
}

/// Returns the cookie that the response to `request` sets, as `name=value`.
fn cookie_from(request: &str, key: &[u8]) -> String {
    let response = send(http_request(request.as_bytes()).unwrap(), Access::Anonymous, key);
    let header = response.headers()[SET_COOKIE].to_str().unwrap();
    header.split(';').next().unwrap().to_owned()
}

fn session_cookie(key: &[u8]) -> String {
    cookie_from(&format!("POST /console/login\n{FORM}\n\nuser=user&password=password"), key)
}

/// Checks each call, and implements the methods that pages need before they parse their input.
struct Node(Access);

#[async_trait]
impl NodeOperations for Node {
    fn records_calls(&self) -> bool {
        true
    }

    async fn record_call(&self, call: AuditedCall) -> RpcResult<()> {
        let is_read = call.action.parse::<Method>().unwrap().spec().read_only;
        let is_allowed = self.0 == Access::Write || self.0 == Access::Read && is_read;
        assert!(is_allowed, "{:?} access has allowed {call:?}", self.0);
        Ok(())
    }
}

#[async_trait]
impl Operations<Caller> for Node {
    async fn startable_flows(&self, _: &Caller) -> RpcResult<Vec<api::RegisteredFlow>> {
        let schema = json!({
            "required": ["to", "count"],
            "properties": {
                "to": { "type": "string" },
                "count": { "type": "integer" },
                "urgent": { "type": "boolean" },
                "tags": { "type": "array", "items": { "type": "string" } },
                "terms": { "type": "object" },
                "other": {},
            },
        });
        Ok(vec![api::RegisteredFlow {
            name: "app.Pay".to_owned(),
            app: "app".to_owned(),
            parties: vec!["to".to_owned()],
            schema: Some(schema),
        }])
    }

    async fn failover_history(&self, _: &Caller) -> RpcResult<api::FailoverHistory> {
        let now = NOW.0 * 1_000_000;
        let period = proto::OwnershipPeriod {
            instance: "a".to_owned(),
            partitions: u64::MAX,
            from: now - 60_000_000,
            ..Default::default()
        };
        let mode = "hot-cold".to_owned();
        let periods = vec![period];
        let reply = proto::FailoverHistoryReply { mode, now, periods, ..Default::default() };
        Ok(wire::decode(reply).unwrap())
    }

    async fn network_map_snapshot(&self, _: &Caller) -> RpcResult<Vec<api::NodeInfo>> {
        Ok(vec![api::NodeInfo {
            addresses: vec!["node.example.com:10002".to_owned()],
            legal_identities: vec![api::Identity {
                party: MEMBER.party(),
                certificates: Vec::new(),
            }],
            platform_version: 1,
            serial: 1,
        }])
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let markup = "%3Cfuzz%3E";
    let flow = "24bae582-b21e-dc52-1412-ed0a531c275d";
    let hash = "AB".repeat(32);
    let [session, pending] = &*FOREIGN_COOKIES;
    let notice = session.split_once('=').unwrap().0.replace("session", "notice");
    let same_origin = "host:node\norigin:https://node";
    let requests = [
        format!("aGET /console/flows?state=failed\ncookie:{session}; {pending}"),
        format!(
            "aGET /console/login?next={markup}\ncookie:{notice}={markup}\nx-forwarded-proto:https"
        ),
        format!(
            "aPOST /console/login?next=flows\n{FORM}\n{same_origin}\n\nuser=user&password=password"
        ),
        format!("aPOST /console/logout\n{FORM}\nsec-fetch-site:same-origin\nx-console-submit:1"),
        "aGET /console/oidc-login?next=ledger\nhost:node".to_owned(),
        "aGET /console/oidc-logout".to_owned(),
        "nGET /console/failover?range=15m&until=2026-11-20T18:40:00Z".to_owned(),
        format!("nGET /console/flows?state=unfinished&type={markup}&suspended=60&order=newest"),
        format!("nGET /console/flow-action?action=kill&id={flow}"),
        format!("nGET /console/network?name={markup}&skip=1"),
        format!("nGET /console/search?q={hash}"),
        format!("nGET /console/vault?status=all&type={markup}&from=2026-01-01"),
        format!("sPOST /console/accept-parameters?hash={hash}\n{FORM}"),
        format!("sPOST /console/flow-action?action=retry&id={flow}\n{FORM}"),
        format!(
            "sPOST /console/flows-action?action=pause&started_before=2026-11-20T18:40:00Z\n{FORM}"
        ),
        format!("sPOST /console/instance-action?action=drain&instance=a&generation=1\n{FORM}"),
        format!("sPOST /console/logout\n{FORM}"),
        format!(
            "sPOST /console/start?flow=app.Pay\n{FORM}\n\nclient_id=1&incarnation=0&\
             arguments.to=member&arguments.count=1&arguments.urgent=true&arguments.tags=a%0Ab&\
             arguments.terms={{}}&arguments.other={markup}"
        ),
    ];
    let token =
        |cookie: &String| URL_SAFE_NO_PAD.decode(cookie.split_once('=').unwrap().1).unwrap();
    let tokens = [session, pending].map(|cookie| input(b't', &[token(cookie)]));
    requests.into_iter().map(String::into_bytes).chain(tokens).collect()
}
