use super::*;
use quorate_testkit::ports::free_port;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const TIMEOUT: Duration = Duration::from_secs(10);

struct TestEndpoint {
    tasks: Tasks,
    address: SocketAddr,
    operations: Operations,
}

async fn endpoint() -> TestEndpoint {
    let tasks = Tasks::new("");
    let operations = Operations {
        health: Health::new(),
        readiness: Readiness::new(),
        metrics: Metrics::new(),
        logs: LogControl::detached(),
        version: Version {
            version: "1.2.3".to_owned(),
            commit: "abc".to_owned(),
        },
        clock: Clock::manual(1_257_894_000_000_000).0,
    };
    let address = operations
        .clone()
        .start(&tasks, &format!("127.0.0.1:{}", free_port()))
        .await
        .unwrap();
    TestEndpoint {
        tasks,
        address,
        operations,
    }
}

/// Sends one request and returns the status and body. It uses no HTTP library, so the response is
/// checked independently.
async fn send_request(address: SocketAddr, method: &str, path: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (
        head.split(' ').nth(1).unwrap().parse().unwrap(),
        body.to_owned(),
    )
}

impl TestEndpoint {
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
    endpoint.operations.health.register("database", move || {
        let up = up_flag.load(Ordering::SeqCst);
        async move {
            if up {
                Ok(())
            } else {
                Err("connection refused".to_owned())
            }
        }
    });
    endpoint
        .operations
        .health
        .register("flows", || async { Ok(()) });
    assert_eq!(
        endpoint.get("/healthz").await,
        (
            503,
            json!({
                "status": "Service Unavailable",
                "time": "2009-11-10T23:00:00Z",
                "failed_checks": [{"component": "database", "reason": "connection refused"}],
            })
        )
    );
    for (excluded, status) in [
        ("exclude=database", 200),
        ("exclude=flows&exclude=database", 200),
        ("exclude=flows", 503),
    ] {
        let path = format!("/healthz?{excluded}");
        assert_eq!(endpoint.get(&path).await.0, status, "{path}");
    }
    let (status, detailed) = endpoint.get("/healthz/detailed").await;
    assert_eq!(
        (status, &detailed["checks"]),
        (
            503,
            &json!({"database": "connection refused", "flows": "OK"})
        )
    );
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
    health.register("hung", || async {
        std::future::pending::<()>().await;
        Ok(())
    });
    for component in ["before", "later"] {
        health.register(component, || async {
            tokio::task::yield_now().await;
            Ok(())
        });
    }
    let outcomes = health.run_with_timeout(Duration::from_millis(50)).await;
    assert_eq!(outcomes["hung"], Err("no response within 50ms".to_owned()));
    assert_eq!(
        (&outcomes["before"], &outcomes["later"]),
        (&Ok(()), &Ok(()))
    );
}

#[tokio::test]
async fn readyz_reflects_readiness_report() {
    let endpoint = endpoint().await;
    assert_eq!(
        endpoint.get("/readyz").await,
        (503, json!({"status": "starting", "ready": false}))
    );
    endpoint.operations.readiness.set_reporter(|| {
        ReadinessReport::new(false, "standby")
            .with_detail("holder", "host-1")
            .with_detail("takeover_in_seconds", 12)
    });
    assert_eq!(
        endpoint.get("/readyz").await,
        (
            503,
            json!({"status": "standby", "ready": false, "holder": "host-1", "takeover_in_seconds": 12})
        )
    );
    endpoint
        .operations
        .readiness
        .set(ReadinessReport::new(true, "active"));
    assert_eq!(endpoint.get("/readyz").await.0, 200);
}

#[tokio::test]
async fn log_levels_are_read_and_changed() {
    let endpoint = endpoint().await;
    assert_eq!(
        endpoint.get("/logspec").await,
        (200, json!({"spec": "info"}))
    );
    let put = |body: &'static str| send_request(endpoint.address, "PUT", "/logspec", body);
    assert_eq!(
        put(r#"{"spec": "messaging=debug:warn"}"#).await,
        (204, String::new())
    );
    assert_eq!(
        endpoint.get("/logspec").await.1["spec"],
        "messaging=debug:warn"
    );
    for bad in [
        r#"{"spec": "a=loud"}"#,
        r#"{"level": "debug"}"#,
        "spec=debug",
        "",
    ] {
        let (status, body) = put(bad).await;
        assert_eq!(status, 400, "{bad}");
        assert!(
            serde_json::from_str::<Value>(&body).unwrap()["error"].is_string(),
            "{body}"
        );
    }
    let (status, _) = send_request(
        endpoint.address,
        "PUT",
        "/logspec",
        &"x".repeat(MAX_BODY_BYTES + 1),
    )
    .await;
    assert_eq!(status, 413);
    assert_eq!(
        endpoint.get("/logspec").await.1["spec"],
        "messaging=debug:warn"
    );
}

#[tokio::test]
async fn metrics_version_and_unknown_paths() {
    let endpoint = endpoint().await;
    endpoint
        .operations
        .metrics
        .counter("quorate_things", "Things.")
        .inc_by(3);
    let (status, text) = send_request(endpoint.address, "GET", "/metrics", "").await;
    assert!(
        status == 200 && text.contains("\nquorate_things 3\n"),
        "{text}"
    );
    assert_eq!(
        endpoint.get("/version").await,
        (200, json!({"CommitSHA": "abc", "Version": "1.2.3"}))
    );
    assert_eq!(
        send_request(endpoint.address, "GET", "/other", "").await.0,
        404
    );
    assert_eq!(
        send_request(endpoint.address, "DELETE", "/healthz", "")
            .await
            .0,
        405
    );
}

#[tokio::test]
async fn endpoint_tolerates_bad_clients_and_closes_on_stop() {
    let endpoint = endpoint().await;
    // A load balancer probe, a client that sends nothing, a client that sends garbage, and an idle
    // keep-alive client.
    drop(TcpStream::connect(endpoint.address).await.unwrap());
    let silent_client = TcpStream::connect(endpoint.address).await.unwrap();
    let mut garbage_client = TcpStream::connect(endpoint.address).await.unwrap();
    garbage_client
        .write_all(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\r\n\r\n")
        .await
        .unwrap();
    let mut response = Vec::new();
    let _ = garbage_client.read_to_end(&mut response).await;
    let mut idle_client = TcpStream::connect(endpoint.address).await.unwrap();
    idle_client
        .write_all(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    idle_client.read_buf(&mut response).await.unwrap();
    assert_eq!(endpoint.get("/healthz").await.0, 200);

    let bind_error = endpoint
        .operations
        .clone()
        .start(&endpoint.tasks, &endpoint.address.to_string())
        .await
        .unwrap_err();
    assert_eq!(
        bind_error.to_string(),
        format!(
            "the operations endpoint cannot listen on {}",
            endpoint.address
        )
    );

    let report = endpoint.tasks.stop(TIMEOUT).await;
    assert!(report.is_clean(), "{report}");
    assert!(TcpStream::connect(endpoint.address).await.is_err());
    drop(silent_client);
}
