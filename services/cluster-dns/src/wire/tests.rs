//! Compares the reading and writing of damaged messages with an independent library.

use hickory_proto::op::{Edns, Message, OpCode};
use hickory_proto::rr::RecordType::{A, AAAA, CNAME, MX, NS, SOA, SRV};

use super::*;
use crate::testing::{query, record};

/// Reads an upstream server's message about `example.org`, and passes it on to a client.
fn relay(message: &[u8]) -> Option<(Reply, Vec<u8>)> {
    let query = query("example.org.", A).to_vec().unwrap();
    let (request, _) = Request::parse(&query).unwrap();
    let reply = Reply::parse(message, &Question::new(request.name, &request))?;
    let mut response = Response::new(&request, Transport::Tcp, Vec::new(), 0);
    let rcode = response.reply(&reply, u32::MAX);
    Some((reply, response.finish(rcode)))
}

fn empty_reply() -> Message {
    let mut message = Message::response(1, OpCode::Query);
    message.add_queries(query("example.org.", A).queries);
    message
}

/// Queries must be read as the library reads them.
#[test]
fn fuzz_dns_query() {
    let mut whole = query("_http._tcp.Example.org.", SRV);
    let mut compared = 0;
    whole.metadata.id = 1;
    whole.set_edns(Edns::new());
    fuzzing::check(8000, &[whole.to_vec().unwrap()], |bytes| {
        let Some((request, rejection)) = Request::parse(bytes) else { return false };
        let response = Response::new(&request, Transport::Udp, Vec::new(), 0);
        let response = response.finish(rejection.unwrap_or(Rcode::NoError));
        assert!(response[..2] == bytes[..2] && response.len() <= bytes.len());
        if let (None, Ok(theirs)) = (rejection, Message::from_vec(bytes)) {
            assert_eq!(Message::from_vec(&response).unwrap().queries, theirs.queries);
            assert_eq!(request.rtype, u16::from(theirs.queries[0].query_type()));
            let edns = theirs.edns.map(|edns| edns.flags().dnssec_ok);
            // We look for OPT only right behind the question.
            assert!(request.udp_payload_size.is_none() || edns == Some(request.dnssec_ok));
            compared += 1;
        }
        true
    });
    assert!(compared > 1000, "{compared}");
}

/// Replies must be passed on well-formed, and without new records.
#[test]
fn fuzz_dns_reply() {
    let mut whole = empty_reply();
    let mut compared = 0;
    whole.add_answer(record("example.org.", 9, CNAME, "b.org."));
    let data = [(A, "192.0.2.1"), (AAAA, "2001:db8::1"), (MX, "1 c.b.org."), (SRV, "1 2 3 c.b.org.")];
    whole.add_answers(data.map(|(rtype, data)| record("b.org.", 9, rtype, data)));
    whole.add_authority(record("org.", 9, SOA, "ns.org. host.org. 1 2 3 4 5"));
    // The data of other types is opaque to us.
    let is_known = |record: &Record| [A, AAAA, CNAME, MX, SOA, SRV].contains(&record.rtype.into());
    fuzzing::check(8000, &[whole.to_vec().unwrap()], |bytes| {
        let Some((reply, response)) = relay(bytes) else { return false };
        if !reply.records().all(is_known) {
            return false;
        }
        let ours = Message::from_vec(&response).unwrap();
        let Ok(theirs) = Message::from_vec(bytes) else { return false };
        for (ours, theirs) in [(&ours.answers, &theirs.answers), (&ours.authorities, &theirs.authorities)] {
            for r in ours {
                assert!(theirs.iter().any(|t| t.name == r.name && t.data == r.data && t.ttl >= r.ttl));
            }
        }
        compared += 1;
        true
    });
    assert!(compared > 1000, "{compared}");
}

#[test]
fn a_referral_is_a_failure_and_not_a_denial() {
    let ns = record("org.", 9, NS, "ns.org.");
    let soa = record("org.", 9, SOA, "ns.org. host.org. 1 2 3 4 5");
    for (authorities, is_authoritative, rcode) in [
        (vec![ns.clone()], false, Rcode::ServFail),
        (vec![ns.clone()], true, Rcode::NoError),
        (vec![ns, soa], false, Rcode::NoError),
        (vec![], false, Rcode::NoError),
    ] {
        let mut message = empty_reply();
        (message.authorities, message.metadata.authoritative) = (authorities, is_authoritative);
        assert_eq!(relay(&message.to_vec().unwrap()).unwrap().0.rcode, rcode, "{message}");
    }
}

#[test]
fn a_dname_above_the_name_precedes_its_cname() {
    for (owner, position) in [(&b"\x03ORG\0"[..], 0), (b"\x03com\0", 1), (b"\x02rg\0", 1)] {
        let mut message = empty_reply().add_answer(record("example.org.", 9, CNAME, "example.b.")).to_vec().unwrap();
        message[7] = 2;
        message.extend([owner, &[0, 39, 0, 1, 0, 0, 0, 9, 0, 3], b"\x01b\0"].concat());
        assert_eq!(relay(&message).unwrap().0.answers[position].rtype, rtype::DNAME, "{owner:?}");
    }
}

#[test]
fn name_servers_and_their_addresses_never_truncate_an_answer() {
    let query = query("example.org.", A).to_vec().unwrap();
    let (request, _) = Request::parse(&query).unwrap();
    for (servers, expected) in [(2, [1, 2, 2]), (8, [1, 8, 0]), (20, [1, 0, 0])] {
        let mut message = empty_reply();
        message.add_answer(record("example.org.", 9, A, "192.0.2.1"));
        for server in (0..servers).map(|number| format!("ns{number}.example.org.")) {
            message.add_authority(record("example.org.", 9, NS, &server));
            message.add_additional(record(&server, 9, A, "192.0.2.53"));
        }
        let mut response = Response::new(&request, Transport::Udp, Vec::new(), 0);
        let rcode = response.reply(&relay(&message.to_vec().unwrap()).unwrap().0, u32::MAX);
        let sent = Message::from_vec(&response.finish(rcode)).unwrap();
        assert_eq!([sent.answers.len(), sent.authorities.len(), sent.additionals.len()], expected);
        assert!(!sent.metadata.truncation);
    }
}
