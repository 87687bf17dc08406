//! Tests a network in which every address is an IPv6 address.

use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use tokio::net::{TcpListener, TcpStream};

use crate::world::*;

/// The tests' PostgreSQL server listens only on IPv4.
async fn forward(listener: TcpListener, port: u16) {
    while let Ok((mut client, _)) = listener.accept().await {
        let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        for stream in [&client, &server] {
            stream.set_nodelay(true).unwrap();
        }
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs IPv6"]
async fn payment_over_ipv6() {
    let mut specs = Vec::new();
    for mut spec in two_parties_and_notary() {
        for key in ["p2pAddress", "rpcSettings.address", "webAddress"] {
            spec = spec.with(&format!("{key} = \"[::1]:{}\"", free_port()));
        }
        specs.push(spec.on_postgres());
    }
    let world = TestNetwork::new(specs).await;
    let (port, database) = world.postgres_database("PartyA").unwrap();
    let listener = TcpListener::bind("[::1]:0").await.unwrap();
    let url = format!("jdbc:postgresql://{}/{database}", listener.local_addr().unwrap());
    tokio::spawn(forward(listener, port));
    let file = world.directory("PartyA").join(quorate_node_config::FILE_NAME);
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, format!("{text}\ndataSourceProperties.dataSource.url = \"{url}\""))
        .unwrap();

    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let [payer, payee] = [a.client().await, b.client().await];
    issue(&payer, "10").await;
    pay(&payer, "4", "PartyB").await.unwrap();
    until("the payee has the coin", async || balance(&payee).await == 400).await;
    let web = a.addresses.web.unwrap();
    assert!(web.is_ipv6());
    assert_eq!(http(web, "GET", "/api/v1/node", Some("admin:secret"), "").await.0, 200);
    stop_all([a, b, notary]).await;
}
