use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use hickory_proto::rr::RData;
use hickory_proto::rr::rdata::A;
use serde_json::json;

use super::*;

const FIRST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 1);
const SECOND: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Builds a resolver with an ExternalName Service and a headless Service.
fn resolver(resolv_conf: &Path, port: u16, endpoints: u8, synced: bool) -> Resolver {
    let server = IpAddr::from([10, 96, 0, 10]);
    let mut zone = Zone::new("cluster.local", &[server]);
    zone.apply_namespace(&json!({"metadata": {"name": "n"}}));
    let service = |name: &str, spec| json!({"metadata": {"namespace": "n", "name": name}, "spec": spec});
    zone.apply_service(&service("out", json!({"type": "ExternalName", "externalName": "example.org"})));
    zone.apply_service(&service("many", json!({"clusterIP": "None"})));
    let endpoints: Vec<_> = (1..=endpoints).map(|last| json!({"addresses": [format!("10.244.0.{last}")]})).collect();
    zone.apply_slice(&json!({
        "metadata": {"namespace": "n", "name": "many-1", "labels": {"kubernetes.io/service-name": "many"}},
        "endpoints": endpoints,
    }));
    let forwarder = Forwarder::new(resolv_conf.to_owned(), vec![server], port);
    Resolver::new(Arc::new(RwLock::new(zone)), forwarder, move || synced)
}

fn question(name: &str, payload: Option<u16>) -> Vec<u8> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    if let Some(payload) = payload {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        message.set_edns(edns);
    }
    message.to_vec().unwrap()
}

async fn ask(resolver: &Resolver, question: &[u8], transport: Transport) -> (Message, usize) {
    let bytes = resolver.respond(question, transport).await.expect("an answer");
    (Message::from_vec(&bytes).unwrap(), bytes.len())
}

#[tokio::test]
async fn responses_fit_client_size_limit() {
    let resolver = resolver(Path::new("/nonexistent"), 0, 200, true);
    for (transport, payload, room, answers) in [
        (Transport::Udp, None, 512, 29),
        (Transport::Udp, Some(100), 512, 28),
        (Transport::Udp, Some(4096), 1232, 73),
        (Transport::Tcp, None, 65_535, 200),
    ] {
        let (answer, length) = ask(&resolver, &question("many.n.svc.cluster.local.", payload), transport).await;
        let actual = (answer.answers.len(), answer.metadata.truncation);
        assert_eq!(actual, (answers, answers < 200), "{transport:?} {payload:?}");
        assert!(length <= room && answer.edns.is_some() == payload.is_some(), "{transport:?} {payload:?}: {length}");
    }
}

#[test]
fn addresses_rotate_after_cname() {
    let record = |data| Record::from_rdata(Name::root(), 5, data);
    let address = |last| record(RData::A(A::new(10, 0, 0, last)));
    let alias = record(RData::CNAME(hickory_proto::rr::rdata::CNAME(Name::root())));
    let all = vec![alias.clone(), address(1), address(2), address(3)];
    assert_eq!(rotate_addresses(all.clone(), 4), [alias.clone(), address(2), address(3), address(1)]);
    assert_eq!(rotate_addresses(vec![alias.clone()], 4), [alias]);
}

#[tokio::test]
async fn an_unsynced_zone_returns_servfail() {
    let resolver = resolver(Path::new("/nonexistent"), 0, 1, false);
    let (answer, _) = ask(&resolver, &question("web.n.svc.cluster.local.", None), Transport::Udp).await;
    assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
}

/// Starts a fake upstream server that always responds with `code`.
async fn upstream(ip: Ipv4Addr, port: u16, code: ResponseCode) -> u16 {
    let socket = UdpSocket::bind((ip, port)).await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, peer)) = socket.recv_from(&mut buffer).await {
            let query = Message::from_vec(&buffer[..length]).unwrap();
            let mut answer = Message::response(query.metadata.id, OpCode::Query);
            answer.metadata.response_code = code;
            answer.add_queries(query.queries.clone());
            if code == ResponseCode::NoError {
                let name = query.queries[0].name().clone();
                answer.add_answer(Record::from_rdata(name, 60, RData::A(A::new(192, 0, 2, 1))));
            }
            socket.send_to(&answer.to_vec().unwrap(), peer).await.unwrap();
        }
    });
    port
}

/// glibc ends its search at REFUSED, and musl waits for seconds after SERVFAIL: neither reaches a client while another
/// server knows the name.
#[tokio::test]
async fn a_failing_upstream_falls_through_to_the_next() {
    use ResponseCode::{NXDomain, NoError, Refused, ServFail};
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    std::fs::write(&file, format!("nameserver {FIRST}\nnameserver {SECOND}\n")).unwrap();
    for (first, second, code) in [
        (Refused, NoError, NoError),
        (ServFail, NXDomain, NXDomain),
        (NXDomain, NoError, NXDomain),
        (Refused, Refused, ServFail),
    ] {
        let port = upstream(FIRST, 0, first).await;
        upstream(SECOND, port, second).await;
        let resolver = resolver(&file, port, 1, true);
        for (name, aliases) in [("example.org.", 0), ("out.n.svc.cluster.local.", usize::from(code != ServFail))] {
            let (answer, _) = ask(&resolver, &question(name, None), Transport::Udp).await;
            let expected = (code, aliases + usize::from(code == NoError));
            let found = (answer.metadata.response_code, answer.answers.len());
            assert_eq!(found, expected, "{name}: {first:?}, then {second:?}");
        }
    }
}
