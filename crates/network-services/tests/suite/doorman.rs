//! Certificate requests: decisions, races, hostile requests and floods.

use futures::future::join_all;
use quorate_identity::{CertRole, Csr, validate_path};
use quorate_network_services::doorman::{self, Selection, approve, reject};
use quorate_testkit::assert_contains;

use crate::support::{DAY, Database, Network, assert_refused, csr, key, name};

on_both_engines!(
    racing_instances_give_a_name_to_one_key,
    hostile_requests_are_refused,
    flood_is_bounded_and_blocks_no_member,
);

async fn racing_instances_give_a_name_to_one_key(database: Database) {
    let network = Network::start(database, "").await;
    let Network { a, b, .. } = &network;
    for organisation in ["Alpha", "Beta", "Gamma", "Delta"] {
        let own = key();
        let (first, again) =
            tokio::join!(a.submit(organisation, &own), b.submit(organisation, &own));
        let first = first.ok();
        let second = b.submit(organisation, &key()).await.ok();
        assert_eq!(first, again.ok());
        let pending = b.decision(&first).await;
        pending.expect(204, "");
        assert_contains(&pending.head, "max-age=10");
        let name = name(organisation);
        assert_refused(approve(&a.registry, name.as_str(), false).await, "2 requests are pending");

        let outcomes =
            tokio::join!(approve(&a.registry, &first, false), approve(&b.registry, &second, false));
        let (winner, loser) = match outcomes {
            (Ok(winner), Err(_)) => (winner, second),
            (Err(_), Ok(winner)) => (winner, first),
            outcomes => panic!("{outcomes:?}"),
        };
        a.decision(&loser).await.expect(401, "name is taken");
        let path = doorman::certificates(&b.registry, name.as_str()).await.unwrap();
        assert_eq!(*path.public_key(), winner.key);
        validate_path(&path, &network.ca.trust(), network.now(), CertRole::NodeCa).unwrap();
    }
}

async fn hostile_requests_are_refused(database: Database) {
    let network = Network::start(database, "").await;
    let b = &network.b;
    let (member, _) = network.join("Modern Oil").await;
    let request = |name, role| Csr::create(name, None, role, &key()).unwrap().der().to_vec();
    let mut forged = csr("Other", &key());
    let other = name("Other");
    *forged.last_mut().unwrap() ^= 1;
    for (body, status, reason) in [
        (forged, 400, "signature of the CSR"),
        (b"garbage".to_vec(), 400, "not a PKCS#10"),
        (vec![0; 70_000], 413, "exceeds 65536 bytes"),
        (request(&other, CertRole::DoormanCa), 400, "role doorman CA"),
        (request(&other, CertRole::NetworkMap), 400, "role network map"),
        (request(&other, CertRole::LegalIdentity), 400, "role legal identity"),
        (csr("Modern Oil", &key()), 409, "is taken"),
        (request(member.name(), CertRole::ServiceIdentity), 409, "is taken"),
        (request(network.ca.doorman().name(), CertRole::NodeCa), 409, "network's own"),
        (request(network.ca.root_identity().name(), CertRole::NodeCa), 409, "network's own"),
        (csr("Other", member.key()), 409, "already certified"),
    ] {
        b.post("/certificate", &body).await.expect(status, reason);
    }
    b.decision("%00").await.expect(404, "no certificate request");
    assert_eq!(doorman::list(&b.registry).await.unwrap().len(), 1);

    for organisation in ["Modern Oi|", "Modern O!l", "Modern Oil!", "Mođern Oil"] {
        let id = b.submit(organisation, &key()).await.ok();
        assert_refused(approve(&b.registry, &id, false).await, "looks like");
    }
    let id = b.submit("Módem-0IL", &key()).await.ok();
    let reviews = doorman::list(&b.registry).await.unwrap();
    let review = reviews.iter().find(|it| it.request.id == id).unwrap();
    assert_eq!(review.similar_names, [name("Modern Oil")]);
    assert_refused(approve(&b.registry, &id, false).await, "looks like");
    approve(&b.registry, &id, true).await.unwrap();
    assert_refused(reject(&b.registry, Selection::One(&id), "").await, "is approved");

    // A non-member's request is not taken for the member's own, and does not hide its certificates.
    b.submit("MODERN OIL", &key()).await.ok();
    assert_refused(approve(&b.registry, "Modern Oil", true).await, "is ambiguous");
    let path = doorman::certificates(&b.registry, "modern oil").await.unwrap();
    assert_eq!(path.name(), member.name());

    b.submit("Newcomer", &key()).await.ok();
    assert_refused(approve(&b.registry, "Newcomer", true).await, "is not a member");
}

async fn flood_is_bounded_and_blocks_no_member(database: Database) {
    let limits = "limits { maxPendingRequests = 6, maxPendingRequestsPerClient = 2, \
                  requestsPerMinutePerClient = 4 }";
    let network = Network::start(database, limits).await;
    let Network { a, b, .. } = &network;
    let (member_ca, member) = network.join("Member").await;
    let submit = async |client: u8| {
        let instance = [a, b][usize::from(client % 2)];
        instance.send(client, "POST /certificate", "", &csr("Flood", &key())).await
    };
    let first = submit(2).await.ok();
    submit(2).await.ok();
    for _ in 0..2 {
        submit(2).await.expect(429, "limit of 2 pending");
    }
    let limited = submit(2).await;
    limited.expect(429, "4 certificate requests per minute");
    assert_contains(&limited.head, "retry-after");

    let flood = join_all((10..110).map(&submit));
    let (replies, published, listed) = tokio::join!(flood, b.publish(&member, 2), network.listed());
    published.ok();
    assert_eq!(listed, ["Member"]);
    let (accepted, refused): (Vec<_>, Vec<_>) = replies.iter().partition(|it| it.status == 200);
    assert_eq!(accepted.len(), 4);
    for reply in refused {
        reply.expect(503, "certificate requests; try again later");
    }
    submit(3).await.expect(503, "limit of 6 pending");
    let renewal = a.submit("Member", member_ca.key()).await.ok();
    approve(&b.registry, &renewal, false).await.unwrap();

    let rejected = reject(&b.registry, Selection::Client("127.0.0.2"), "spam").await;
    assert_eq!(rejected.unwrap().len(), 2);
    a.decision(&first).await.expect(401, "spam");
    let waiting = submit(3).await.ok();

    network.time.advance(DAY * 31);
    a.registry.refresh().await.unwrap();
    for id in [first, waiting] {
        b.decision(&id).await.expect(404, "expired");
    }
    b.decision(&renewal).await.ok();
    submit(2).await.ok();
    assert_eq!(reject(&a.registry, Selection::All, "").await.unwrap().len(), 1);
}
