use super::*;
use quorate_testkit::ports::free_port;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(10);
const TOKEN: &str = "0123456789abcdef0123456789abcdef";

struct TestEndpoint {
    directory: tempfile::TempDir,
    tasks: Tasks,
    address: SocketAddr,
    operations: Operations,
}

async fn endpoint() -> TestEndpoint {
    let tasks = Tasks::new("");
    let directory = tempfile::tempdir().unwrap();
    let operations = Operations {
        health: Health::new(),
        readiness: Readiness::new(),
        metrics: Metrics::new(),
        logs: LogControl::detached().with_token_in(directory.path()),
        version: Version { version: "1.2.3".to_owned(), commit: "abc".to_owned() },
        clock: Clock::manual(1_257_894_000_000_000).0,
    };
    let address = format!("127.0.0.1:{}", free_port());
    let address = operations.clone().start(&tasks, &address).await.unwrap();
    TestEndpoint { directory, tasks, address, operations }
}

/// Sends one request and returns the status and body. It uses no HTTP library, so the response is
/// checked independently.
async fn send_request(address: SocketAddr, method: &str, path: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\
         authorization: Bearer {TOKEN}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, body.to_owned())
}

impl TestEndpoint {
    async fn status(&self, method: &str, path: &str, body: &str) -> u16 {
        send_request(self.address, method, path, body).await.0
    }

    async fn get(&self, path: &str) -> (u16, Value) {
        let (status, body) = send_request(self.address, "GET", path, "").await;
        (status, serde_json::from_str(&body).unwrap())
    }
}

#[tokio::test]
async fn healthz_uses_fabric_format() {
    let endpoint = endpoint().await;
    assert_eq!(
        endpoint.get("/healthz").await,
        (200, json!({"status": "OK", "time": "2009-11-10T23:00:00Z"}))
    );
    let up = Arc::new(AtomicBool::new(false));
    let up_flag = up.clone();
    let health = &endpoint.operations.health;
    health.register("database", move || {
        let up = up_flag.load(Ordering::SeqCst);
        std::future::ready(up.then_some(()).ok_or("connection refused".into()))
    });
    health.register("flows", || async { Ok(()) });
    let unavailable = json!({
        "status": "Service Unavailable",
        "time": "2009-11-10T23:00:00Z",
        "failed_checks": [{"component": "database", "reason": "connection refused"}],
    });
    assert_eq!(endpoint.get("/healthz").await, (503, unavailable));
    for (excluded, status) in
        [("exclude=database", 200), ("exclude=flows&exclude=database", 200), ("exclude=flows", 503)]
    {
        let path = format!("/healthz?{excluded}");
        assert_eq!(endpoint.get(&path).await.0, status, "{path}");
    }
    let (status, detailed) = endpoint.get("/healthz/detailed").await;
    let checks = json!({"database": "connection refused", "flows": "OK"});
    assert_eq!((status, &detailed["checks"]), (503, &checks));
    up.store(true, Ordering::SeqCst);
    assert_eq!(endpoint.get("/healthz").await.0, 200);
    up.store(false, Ordering::SeqCst);
    endpoint.operations.health.deregister("database");
    assert_eq!(endpoint.get("/healthz").await.0, 200);
    assert!(endpoint.tasks.stop(TIMEOUT).await.is_clean());
}

#[tokio::test(start_paused = true)]
async fn hung_check_fails_without_delaying_others() {
    let health = Health::new();
    health.register("hung", std::future::pending::<CheckResult>);
    for component in ["before", "later"] {
        health.register(component, || async {
            tokio::task::yield_now().await;
            Ok(())
        });
    }
    let outcomes = health.run_with_timeout(Duration::from_millis(50)).await;
    assert_eq!(describe_check(&outcomes["hung"]), "no response within 50ms");
    assert!(outcomes["before"].is_ok());
    assert!(outcomes["later"].is_ok());
}

#[tokio::test]
async fn readyz_reflects_readiness_report() {
    let endpoint = endpoint().await;
    assert_eq!(endpoint.get("/readyz").await, (503, json!({"status": "starting", "ready": false})));
    let readiness = &endpoint.operations.readiness;
    readiness.set_reporter(|| {
        ReadinessReport::new(false, "standby")
            .with_detail("holder", "host-1")
            .with_detail("takeover_in_seconds", 12)
    });
    let standby =
        json!({"status": "standby", "ready": false, "holder": "host-1", "takeover_in_seconds": 12});
    assert_eq!(endpoint.get("/readyz").await, (503, standby));
    readiness.set(ReadinessReport::new(true, "active"));
    assert_eq!(endpoint.get("/readyz").await.0, 200);
}

#[tokio::test]
async fn readyz_accepts_a_healthy_standby_on_request() {
    let endpoint = endpoint().await;
    let standby = ReadinessReport::new(false, "standby");
    for (report, status) in [
        (ReadinessReport::new(false, "starting"), 503),
        (ReadinessReport::new(true, "active"), 200),
        (standby.clone(), 200),
        (standby.with_detail(FAILURE_KEY, "no database"), 503),
    ] {
        endpoint.operations.readiness.set(report);
        assert_eq!(endpoint.get("/readyz?standby=ok").await.0, status);
    }
}

#[tokio::test]
async fn client_without_the_token_sees_only_the_status() {
    let endpoint = endpoint().await;
    endpoint.operations.health.register("database", || async { Err("db.example".into()) });
    std::fs::write(endpoint.directory.path().join("logspec.token"), TOKEN).unwrap();
    for token in [TOKEN, "another"] {
        let listener = Listener::bind("test", "127.0.0.1:0").await.unwrap();
        let address = listener.address();
        let router = endpoint.operations.clone().router();
        let router = require_token(router, Some(&crate::Secret::new(token)));
        crate::http::serve(listener, &endpoint.tasks, router);
        for path in ["/healthz", "/readyz?standby=ok"] {
            let (status, body) = send_request(address, "GET", path, "").await;
            assert_eq!((status, body.is_empty()), (503, token != TOKEN), "{path}");
        }
        for path in ["/metrics", "/healthz/detailed", "/logspec", "/version"] {
            let (status, _) = send_request(address, "GET", path, "").await;
            assert_eq!(status == 401, token != TOKEN, "{path}");
        }
        assert_eq!(send_request(address, "PUT", "/logspec", r#"{"spec":"info"}"#).await.0, 204);
    }
}

#[tokio::test]
async fn log_levels_are_read_and_changed() {
    let endpoint = endpoint().await;
    assert_eq!(endpoint.get("/logspec").await, (200, json!({"spec": "info"})));
    let put = |body: &'static str| send_request(endpoint.address, "PUT", "/logspec", body);
    let token_file = endpoint.directory.path().join("logspec.token");
    assert_eq!(put(r#"{"spec": "off"}"#).await.0, 401);
    for other in [TOKEN.to_uppercase(), String::new()] {
        std::fs::write(&token_file, other).unwrap();
        assert_eq!(put(r#"{"spec": "off"}"#).await.0, 401);
    }
    assert!(!endpoint.operations.logs.accepts_token(b"").await);
    std::fs::write(&token_file, format!("{TOKEN}\n")).unwrap();
    assert_eq!(put(r#"{"spec": "messaging=debug:warn"}"#).await, (204, String::new()));
    assert_eq!(endpoint.get("/logspec").await.1["spec"], "messaging=debug:warn");
    for bad in [r#"{"spec": "a=loud"}"#, r#"{"level": "debug"}"#, "spec=debug", ""] {
        let (status, body) = put(bad).await;
        assert_eq!(status, 400, "{bad}");
        assert!(serde_json::from_str::<Value>(&body).unwrap()["error"].is_string(), "{body}");
    }
    let too_long = "x".repeat(MAX_BODY_BYTES + 1);
    assert_eq!(endpoint.status("PUT", "/logspec", &too_long).await, 413);
    assert_eq!(endpoint.get("/logspec").await.1["spec"], "messaging=debug:warn");
}

#[tokio::test(start_paused = true)]
async fn changes_of_log_levels_cannot_flood_the_audit_log() {
    let endpoint = endpoint().await;
    std::fs::write(endpoint.directory.path().join("logspec.token"), TOKEN).unwrap();
    let put = async |token: &str, spec: &str| {
        let request = Request::builder().header(header::AUTHORIZATION, format!("Bearer {token}"));
        let request = request.body(json!({ "spec": spec }).to_string().into()).unwrap();
        write_logspec(State(Arc::new(endpoint.operations.clone())), request).await.status()
    };
    for _ in 0..MAX_CHANGES_PER_MINUTE {
        // Clients without the token do not use up the operator's changes.
        assert_eq!(put("guess", "off").await, StatusCode::UNAUTHORIZED);
        assert_eq!(put(TOKEN, "warn").await, StatusCode::NO_CONTENT);
    }
    assert_eq!(put(TOKEN, "debug").await, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(endpoint.operations.logs.spec().to_string(), "warn");
    tokio::time::advance(Duration::from_secs(60)).await;
    assert_eq!(put(TOKEN, "debug").await, StatusCode::NO_CONTENT);
}

#[tokio::test]
async fn metrics_distinguish_a_standby_from_a_failure() {
    let endpoint = endpoint().await;
    let standby = ReadinessReport::new(false, "standby");
    for (report, ready, failed) in [
        (standby.clone().with_detail(FAILURE_KEY, "disk full"), 0, 1),
        (ReadinessReport::new(true, "active"), 1, 0),
        (standby, 0, 0),
    ] {
        endpoint.operations.readiness.set(report);
        let (_, text) = send_request(endpoint.address, "GET", "/metrics", "").await;
        for (name, value) in [("quorate_ready", ready), ("quorate_failed", failed)] {
            assert!(text.contains(&format!("\n{name} {value}\n")), "{text}");
        }
    }
}

#[tokio::test]
async fn metrics_version_and_unknown_paths() {
    let endpoint = endpoint().await;
    let metrics = &endpoint.operations.metrics;
    metrics.counter("quorate_things", "Things.").inc_by(3);
    let (status, text) = send_request(endpoint.address, "GET", "/metrics", "").await;
    assert!(status == 200 && text.contains("\nquorate_things 3\n"), "{text}");
    assert_eq!(
        endpoint.get("/version").await,
        (200, json!({"CommitSHA": "abc", "Version": "1.2.3"}))
    );
    assert_eq!(endpoint.status("GET", "/other", "").await, 404);
    assert_eq!(endpoint.status("DELETE", "/healthz", "").await, 405);
}

#[tokio::test]
async fn endpoint_tolerates_bad_clients_and_closes_on_stop() {
    let endpoint = endpoint().await;
    // A load balancer probe, a client that sends nothing, a client that sends garbage, and an idle
    // keep-alive client.
    drop(TcpStream::connect(endpoint.address).await.unwrap());
    let silent_client = TcpStream::connect(endpoint.address).await.unwrap();
    let mut garbage_client = TcpStream::connect(endpoint.address).await.unwrap();
    garbage_client.write_all(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    let _ = garbage_client.read_to_end(&mut response).await;
    let mut idle_client = TcpStream::connect(endpoint.address).await.unwrap();
    idle_client.write_all(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    idle_client.read_buf(&mut response).await.unwrap();
    assert_eq!(endpoint.get("/healthz").await.0, 200);

    let address = endpoint.address.to_string();
    let second = endpoint.operations.clone().start(&endpoint.tasks, &address);
    let expected = format!("the operations endpoint cannot listen on {address}");
    assert_eq!(second.await.unwrap_err().to_string(), expected);

    let report = endpoint.tasks.stop(TIMEOUT).await;
    assert!(report.is_clean(), "{report}");
    assert!(TcpStream::connect(endpoint.address).await.is_err());
    drop(silent_client);
}

#[tokio::test(start_paused = true)]
async fn unfinished_logspec_body_times_out() {
    let operations = State(Arc::new(endpoint().await.operations));
    let endless = futures::stream::pending::<std::io::Result<Vec<u8>>>();
    let request = Request::new(axum::body::Body::from_stream(endless));
    let response = tokio::time::timeout(BODY_TIMEOUT * 2, write_logspec(operations, request));
    let status = response.await.unwrap().status();
    assert_eq!(status, StatusCode::REQUEST_TIMEOUT);
}
