//! Tunnels through HTTP proxies, and grpc-go's rules for `HTTPS_PROXY` and `NO_PROXY`.
//!
//! `hyper-util` has both, but it matches `NO_PROXY` differently from Go, and it discards bytes that
//! arrive together with the proxy's response.

use std::io;
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::net;

/// Maximum size in bytes of the status line and headers of a proxy's response.
const MAX_HEAD_BYTES: usize = 16 * 1024;
/// The port that grpc-go uses for a proxy URL without one.
const DEFAULT_PORT: &str = "443";

/// The reason why a proxy did not open a tunnel. It never contains credentials.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    /// The connection to the proxy failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The response exceeds the size limit.
    #[error("the response header is too long")]
    HeadTooLong,
    /// The proxy uses another protocol.
    #[error("the response is not valid HTTP")]
    NotHttp,
    /// The proxy requires other credentials.
    #[error(
        "the user name or password is missing or was rejected (407 Proxy Authentication Required)"
    )]
    HttpAuthentication,
    /// The proxy refused the target, with this status line.
    #[error("cannot connect to {0}: {1}")]
    HttpStatus(String, String),
}

/// Connects to `target` (`host:port`), through the proxy in `HTTPS_PROXY` unless the target is a
/// loopback address or is listed in `NO_PROXY`. Dropping the future cancels the attempt.
///
/// # Errors
/// Returns an error if the target or the proxy is unreachable, or if the proxy refuses.
pub async fn connect(target: &str) -> io::Result<TcpStream> {
    let no_proxy = variable(["NO_PROXY", "no_proxy"]).unwrap_or_default();
    match variable(["HTTPS_PROXY", "https_proxy"]) {
        Some(url) if !is_exempt(target, &no_proxy) => connect_through(&url, target).await,
        _ => net::connect(target).await,
    }
}

fn variable(names: [&str; 2]) -> Option<String> {
    names.into_iter().flat_map(std::env::var).find(|value| !value.is_empty())
}

async fn connect_through(url: &str, target: &str) -> io::Result<TcpStream> {
    // grpc-go ignores the scheme, and always sends plain HTTP.
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let decoded: Vec<u8> = percent_decode_str(&format!("{user}:{password}")).collect();
    let login = (!login.is_empty()).then_some(decoded);
    let (host, port) = split_port(rest.split('/').next().unwrap_or(rest));
    let proxy = format!("{}:{}", net::bracketed(host), port.unwrap_or(DEFAULT_PORT));
    let failed =
        |error: TunnelError| io::Error::other(format!("proxy {proxy} (HTTPS_PROXY): {error}"));
    let mut tcp = net::connect(&proxy).await.map_err(|error| failed(error.into()))?;
    tunnel(&mut tcp, target, login.as_deref()).await.map_err(failed)?;
    Ok(tcp)
}

/// Splits `host` or `host:port`, and removes the brackets of an IPv6 address.
fn split_port(address: &str) -> (&str, Option<&str>) {
    match address.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
            (net::unbracketed(host), Some(port))
        }
        _ => (net::unbracketed(address), None),
    }
}

/// Returns whether `target` bypasses the proxy, by the rules of Go's `httpproxy` package.
fn is_exempt(target: &str, no_proxy: &str) -> bool {
    let parse_ip = |host: &str| host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
    let target = target.to_ascii_lowercase();
    let (host, port) = split_port(&target);
    let ip = parse_ip(host);
    if host == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) {
        return true;
    }
    no_proxy.to_ascii_lowercase().split(',').map(str::trim).any(|entry| {
        if let Ok(network) = entry.parse::<IpNet>() {
            return ip.is_some_and(|ip| network.contains(&ip));
        }
        let (pattern, only_port) = split_port(entry);
        let domain = pattern.strip_prefix("*.").or(pattern.strip_prefix('.')).unwrap_or(pattern);
        let is_match = match ip {
            Some(_) => ip == parse_ip(pattern),
            None => {
                !pattern.is_empty() && (host == pattern || host.ends_with(&format!(".{domain}")))
            }
        };
        entry == "*" || (is_match && (only_port.is_none() || only_port == port))
    })
}

/// Turns a connection to a proxy into a tunnel to `target` (`host:port`), with the CONNECT method
/// of RFC 9110. `login` is `user:password`. After a cancellation the connection is unusable.
///
/// # Errors
/// Returns an error if the connection fails or the proxy refuses.
pub async fn tunnel(
    tcp: &mut TcpStream,
    target: &str,
    login: Option<&[u8]>,
) -> Result<(), TunnelError> {
    // The target may come from another organisation, which must not be able to add headers.
    if !target.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(io::Error::other(format!("{target:?} is not a valid address")).into());
    }
    let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
    if let Some(login) = login {
        request.push_str(&format!("Proxy-Authorization: Basic {}\r\n", BASE64.encode(login)));
    }
    request.push_str("\r\n");
    tcp.write_all(request.as_bytes()).await?;
    // Read byte by byte, so that none of the peer's data is consumed. The header is short.
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() >= MAX_HEAD_BYTES {
            return Err(TunnelError::HeadTooLong);
        }
        head.push(tcp.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head);
    let line = head.lines().next().unwrap_or_default();
    let mut fields = line.split(' ');
    let version = fields.next().unwrap_or_default();
    if !version.starts_with("HTTP/1.") {
        return Err(TunnelError::NotHttp);
    }
    match fields.next().unwrap_or_default() {
        code if code.len() == 3 && code.starts_with('2') => Ok(()),
        "407" => Err(TunnelError::HttpAuthentication),
        _ => {
            let line = line.escape_debug().take(200).collect();
            Err(TunnelError::HttpStatus(target.to_owned(), line))
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn no_proxy_follows_go() {
        for (no_proxy, direct, proxied) in [
            ("", "localhost:1", "a.test.:1"),
            ("", "[::1]:1", "[fd00::1]:1"),
            ("x, A.test", "a.TEST:1", "ba.test:1"),
            ("a.test", "b.a.test:1", "test:1"),
            (".a.test", "b.a.test:1", "a.test:1"),
            ("*.a.test", "b.a.test:1", "a.test:1"),
            ("a.test:1", "a.test:1", "a.test:2"),
            ("10.0.0.0/8", "10.1.2.3:1", "11.1.2.3:1"),
            ("fd00::1", "[fd00:0::1]:2", "[fd00::2]:1"),
            ("[fd00::1]:1", "[fd00::1]:1", "[fd00::1]:2"),
        ] {
            assert!(is_exempt(direct, no_proxy), "{direct} with {no_proxy}");
            assert!(!is_exempt(proxied, no_proxy), "{proxied} with {no_proxy}");
            assert!(is_exempt(proxied, "*"));
        }
    }

    #[tokio::test]
    async fn tunnel_sends_credentials_and_keeps_early_data() {
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://u:%40@{}/", proxy.local_addr().unwrap());
        let client = async {
            let mut tcp = connect_through(&url, "a.test:1").await.unwrap();
            assert_eq!(tcp.read_u8().await.unwrap(), b'!');
        };
        let mut request = String::new();
        let server = async {
            let (mut tcp, _) = proxy.accept().await.unwrap();
            tcp.write_all(b"HTTP/1.1 200 OK\r\n\r\n!").await.unwrap();
            tcp.read_to_string(&mut request).await.unwrap();
        };
        tokio::join!(client, server);
        assert!(request.starts_with("CONNECT a.test:1 HTTP/1.1\r\n"), "{request}");
        assert!(request.contains("Proxy-Authorization: Basic dTpA\r\n"), "{request}");
    }
}
