//! The exit codes and output of `quorate node health`, which monitoring systems parse.

use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::thread;

use crate::watchdog::processes::{BaseDirectory, health_in};

/// Serves the control socket with a fixed response, or never responds if `response` is `None`.
fn serve_fake_node(base: &BaseDirectory, response: Option<&'static str>) {
    let listener =
        UnixListener::bind(base.path().join("control.sock")).expect("the socket can be opened");
    thread::spawn(move || {
        let mut silent = Vec::new();
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { break };
            let Some(response) = response else {
                silent.push(stream);
                continue;
            };
            let mut request = [0; 1024];
            let _ = stream.read(&mut request);
            let length = response.len();
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{response}");
        }
    });
}

#[test]
fn each_state_has_its_exit_code() {
    for (response, code, line) in [
        (
            r#"{"ok":true,"message":"flows work","role":"active","report":{}}"#,
            0,
            "QUORATE OK - Solo: active, flows work\n",
        ),
        (
            r#"{"ok":true,"message":"standing by","role":"standby","report":{}}"#,
            0,
            "QUORATE OK - Solo: standby, standing by\n",
        ),
        (
            r#"{"ok":true,"message":"nobody serves","role":"standby","report":{"handedOver":true}}"#,
            1,
            "QUORATE WARNING - Solo: nobody serves\n",
        ),
        (
            r#"{"ok":false,"message":"the database is away","role":"standby","report":{}}"#,
            2,
            "QUORATE CRITICAL - Solo: standby, the database is away\n",
        ),
        (
            r#"{"ok":false,"message":"this instance is starting","role":"starting","report":{}}"#,
            1,
            "QUORATE WARNING - Solo: this instance is starting\n",
        ),
        (
            r#"{"ok":false,"message":"this instance is stopping","role":"stopping","report":{}}"#,
            1,
            "QUORATE WARNING - Solo: this instance is stopping\n",
        ),
        (
            r#"{"ok":false,"message":"the self-check failed: why","role":"active","report":{}}"#,
            2,
            "QUORATE CRITICAL - Solo: the self-check failed: why\n",
        ),
    ] {
        let base = BaseDirectory::without_keys("");
        serve_fake_node(&base, Some(response));
        assert_eq!(base.health(), (code, line.to_owned()));
    }
}

#[test]
#[ignore = "full tier: waits for the timeout of the health check"]
fn unresponsive_node_is_critical() {
    let base = BaseDirectory::without_keys("");
    let (code, line) = base.health();
    assert_eq!(code, 2);
    let prefix = "QUORATE CRITICAL - Solo: no node responds at ";
    assert!(line.starts_with(prefix), "{line}");

    serve_fake_node(&base, None);
    let (code, line) = base.health();
    assert_eq!(code, 2);
    assert!(line.contains("did not respond within"), "{line}");

    let garbled = BaseDirectory::without_keys("");
    serve_fake_node(&garbled, Some("what?"));
    assert_eq!(garbled.health().0, 2);
}

#[test]
fn health_check_needs_no_secrets() {
    // Monitoring has none of the variables that the node was started with.
    let base = BaseDirectory::without_keys("keyStorePassword = ${KEY_STORE_PASSWORD}");
    let (code, line) = base.health();
    assert_eq!(code, 2, "{line}");
    assert!(line.contains("no node responds at "), "{line}");
    assert_eq!(line.lines().count(), 1, "{line}");

    let response = concat!(
        r#"{"ok":true,"message":"flows work","role":"active","#,
        r#""report":{"node":"O=Solo, L=Osaka, C=JP"}}"#,
    );
    serve_fake_node(&base, Some(response));
    let expected = (0, "QUORATE OK - Solo: active, flows work\n".to_owned());
    assert_eq!(base.health(), expected);
}

#[test]
fn missing_directory_is_unknown() {
    let (code, line) = health_in(Path::new("/nowhere/at/all"));
    assert_eq!(code, 3);
    assert!(line.starts_with("QUORATE UNKNOWN - "), "{line}");
    assert!(line.contains("/nowhere/at/all"), "{line}");
    assert_eq!(line.lines().count(), 1, "{line}");
}
