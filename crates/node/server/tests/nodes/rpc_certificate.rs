//! Replaces the RPC certificate of a running node.

use std::sync::Arc;

use quorate_identity::UnixTime;
use quorate_identity::rpc_tls::{RpcIdentity, rpc_client_config};
use quorate_rpc::{Client, Options, Password, Tls};
use quorate_runtime::Clock;
use quorate_testkit::poll::until;

use crate::world::*;

#[tokio::test(flavor = "multi_thread")]
async fn replaced_certificate_is_presented_to_new_connections() {
    let tls = "rpcSettings { useSsl = true, ssl { keyStorePath = rpc, keyStorePassword = hush } }";
    let world = TestNetwork::new(vec![node_spec("PartyA").with(tls)]).await;
    let file = world.directory("PartyA").join("rpc");
    let now = UnixTime(Clock::system().now_seconds());
    let [expiring, renewed] = [now.plus_days(-3_645), now]
        .map(|issued| RpcIdentity::self_signed(&["localhost".to_owned()], issued).unwrap());
    expiring.save(&file, "hush").unwrap();
    let node = world.start("PartyA").await;
    let connect = async |trusted: &RpcIdentity| {
        let address = node.addresses.rpc.unwrap().to_string();
        let mut options = Options::new([address], "admin", Password::new("secret"));
        let trust = trusted.certificates_pem();
        let config = rpc_client_config(trust.as_bytes(), &[b"h2"], Arc::new(move || now)).unwrap();
        options.tls = Some(Tls { config, server_name: None });
        options.keep_alive_timeout = TIMEOUT;
        Client::connect(options).await.unwrap()
    };
    let open = connect(&expiring).await;
    let is_warned = async || {
        let warnings = open.node_overview().await.unwrap().warnings;
        warnings.iter().any(|warning| warning.message.contains("RPC TLS"))
    };
    assert!(is_warned().await);

    let reload_fails_with = async |cause: &str| {
        let warnings = open.node_overview().await.unwrap().warnings;
        warnings.iter().any(|it| it.code == "rpc-certificate-reload" && it.message.contains(cause))
    };
    let expired = RpcIdentity::self_signed(&["localhost".to_owned()], now.plus_days(-4_000));
    expired.unwrap().save(&file, "hush").unwrap();
    until("the expiry is reported", async || reload_fails_with("has expired").await).await;
    connect(&expiring).await;

    let chain = renewed.certificates_pem() + &expiring.certificates_pem();
    std::fs::write(&file, &chain[..chain.len() - 200]).unwrap();
    until("the truncation is reported", async || reload_fails_with("is truncated").await).await;
    connect(&expiring).await;

    renewed.save(&file, "hush").unwrap();
    until("the warning has ended", async || !is_warned().await).await;
    until("the files are usable", async || !reload_fails_with("").await).await;
    connect(&renewed).await;
    node.stop().await;
}
