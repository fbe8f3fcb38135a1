//! Tests the details of HTTP in which proxies tend to differ, at the level of bytes.
//!
//! The Services `a` and `h2` echo each request. For the Service `raw`, the test plays the backend through
//! `Rig::accept`. In `assert_has`, a leading `!` means that the text must be absent. `Rig::ask` reports the headers
//! that the backend has received as `>name=value`, and those of the response as `<name=value`. Its argument names the
//! Gateway, the method, the URL and any headers, separated by spaces.
//!
//! The helpers write each `\n` as CRLF, and `rig.send("")` only opens a connection. `soon` awaits with a timeout.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::net::{TcpListener, TcpStream};

use super::rig::{Rig, assert_has, exchange, read_head, read_rest, read_until, soon, write};

const GET: &str = "GET / HTTP/1.1\nHost: a.test\n\n";
const OK: &str = "HTTP/1.1 200 OK\nContent-Length: 0\n\n";
/// The values for the `end_of_stream` parameters of `h2`.
const END_OF_STREAM: bool = true;
const MORE_FOLLOWS: bool = false;

/// Starts a gateway that sends all requests to `service`.
async fn rig(service: &str) -> Rig {
    let mut rig = Rig::new().await;
    rig.route_to(service).await;
    rig
}

#[tokio::test]
async fn http2_requests_get_a_host_and_one_cookie_line() {
    let words = rig("a").await.ask("edge/web GET h2c://a.test/ cookie:a=1 cookie:b=2").await.join("\n");
    assert_has(&words, &[">host=a.test\n", ">cookie=a=1; b=2"]);
}

#[tokio::test]
async fn heads_are_checked_and_may_be_large() {
    let rig = rig("a").await;
    let lines = |count: usize| (0..count).map(|n| format!("h{n}: v\n")).collect::<Vec<_>>().concat();
    let cookie = |size: usize| format!("Cookie: {}\n", "c".repeat(size));
    // Each row has the method and target, the header lines, and the expected status.
    for (start, rest, status) in [
        // There must be exactly one Host header, and it must be well-formed.
        ("GET /", String::new(), "400"),
        ("GET /", "Host: a.test\nHost: a.test\n".to_owned(), "400"),
        ("GET /", "Host: a.test:80@b.test\n".to_owned(), "400"),
        ("GET /", "Host: [2001:db8::1]:80\n".to_owned(), "200"),
        // The limit is 256 header lines.
        ("GET /", format!("Host: a.test\n{}", lines(200)), "200"),
        ("GET /", format!("Host: a.test\n{}", lines(300)), "431"),
        // A large header and a query that is not ASCII are both accepted.
        ("GET /", format!("Host: a.test\n{}", cookie(20_000)), "200"),
        ("GET /?q=é", "Host: a.test\n".to_owned(), "200"),
        // A known difference from other proxies: hyper rejects characters that are not allowed in a URI.
        ("GET /?q=\"<", "Host: a.test\n".to_owned(), "400"),
        // The gateway supports neither CONNECT nor the transfer coding gzip.
        ("CONNECT a.test:22", "Host: a.test\n".to_owned(), "405"),
        ("POST /", "Host: a.test\nTransfer-Encoding: gzip, chunked\n".to_owned(), "501"),
    ] {
        let head = read_head(&mut rig.send(&format!("{start} HTTP/1.1\n{rest}\n")).await).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{start} {rest:.60}: {head}");
    }
}

#[tokio::test]
async fn hop_by_hop_headers_and_forged_forwarding_headers_are_removed() {
    let rig = rig("raw").await;
    // The host in an absolute target overrides the Host header. `Secret` is hop-by-hop because `Connection` names it.
    // `x-forwarded-port` reports the port of the listener, 80, whatever port the client names.
    let request = "GET http://a.test:81/ HTTP/1.1\nHost: b.test\nConnection: secret, upgrade, x-real-ip\nSecret: 1\n\
        Keep-Alive: 5\nTE: gzip\nUpgrade: h2c\nX-Forwarded-For: 203.0.113.1\nX-Forwarded-Port: 1\nForwarded: for=x\n\
        X-Real-IP: 203.0.113.1\nX_Forwarded_For: 203.0.113.1\n\n";
    let mut client = rig.send(request).await;
    let (mut backend, head) = rig.accept().await;
    assert_has(
        &head,
        &["GET / HTTP/1.1", "\nhost: a.test:81\n", "x-forwarded-for: 127.0.0.1\n", "x-forwarded-port: 80\n"],
    );
    assert_has(&head, &["x-real-ip: 127.0.0.1\n", "x-original-forwarded-for: 203.0.113.1\n"]);
    // The forged address survives only in `x-original-forwarded-for`.
    assert_eq!(head.matches("203.0.113.1").count(), 1, "{head}");
    assert_has(&head, &["!secret", "!connection", "!keep-alive", "!te:", "!upgrade", "!for=x", "!b.test"]);
    write(&mut backend, "HTTP/1.1 200 OK\nConnection: inner\nInner: 1\nKeep-Alive: 5\nContent-Length: 0\n\n").await;
    assert_has(&read_head(&mut client).await, &["200 OK", "!inner", "!keep-alive"]);
}

#[tokio::test]
async fn early_hints_and_trailers_reach_the_client() {
    let rig = rig("raw").await;
    let hints = "HTTP/1.1 103 Early Hints\nLink: </a.css>\n\n";
    let mut client = rig.send("GET / HTTP/1.1\nHost: a.test\nTE: trailers\nConnection: te\n\n").await;
    let (mut backend, head) = rig.accept().await;
    assert_has(&head, &["te: trailers"]);
    write(&mut backend, hints).await;
    assert_has(&read_head(&mut client).await, &["HTTP/1.1 103 Early Hints\n", "link: </a.css>"]);
    write(&mut backend, "HTTP/1.1 200 OK\nTransfer-Encoding: chunked\nTrailer: sum\n\n2\nhi\n0\nSum: 7\n\n").await;
    assert_has(&read_until(&mut client, "sum: 7\n\n").await, &["200 OK", "2\nhi\n0\nsum: 7"]);

    // An HTTP/2 client gets the hints too.
    let (mut sender, connection) = h2::client::handshake(rig.send("").await).await.unwrap();
    tokio::spawn(connection);
    let (mut answer, _) = sender.send_request(Request::get("http://a.test/").body(()).unwrap(), END_OF_STREAM).unwrap();
    read_head(&mut backend).await;
    write(&mut backend, &format!("{hints}{OK}")).await;
    let interim = soon(std::future::poll_fn(|cx| answer.poll_informational(cx))).await.unwrap().unwrap();
    assert_eq!((interim.status().as_u16(), soon(answer).await.unwrap().status().as_u16()), (103, 200));
}

#[tokio::test]
async fn a_client_gets_100_continue_from_the_backend_or_after_a_timeout() {
    let rig = rig("raw").await;
    let request = "POST / HTTP/1.1\nHost: a.test\nExpect: 100-continue\nContent-Length: 4\n\n";
    let mut client = rig.send(request).await;
    let (mut backend, _) = rig.accept().await;
    write(&mut backend, "HTTP/1.1 401 Unauthorized\nContent-Length: 0\n\n").await;
    // The backend has refused the request, so the client is never asked for the body.
    assert_has(&read_rest(&mut client).await, &["401", "!100 Continue"]);
    // In the first round the backend sends `100 Continue`. In the second it stays silent, so the gateway sends that
    // response itself after a timeout.
    for interim_response in ["HTTP/1.1 100 Continue\n\n", ""] {
        let mut client = rig.send(request).await;
        let (mut backend, _) = rig.accept().await;
        write(&mut backend, interim_response).await;
        assert_eq!(read_head(&mut client).await, "HTTP/1.1 100 Continue\n\n");
        write(&mut client, "body").await;
        assert_eq!(read_until(&mut backend, "body").await, "body");
        write(&mut backend, "HTTP/1.1 200 OK\nConnection: close\nContent-Length: 0\n\n").await;
        assert_has(&read_head(&mut client).await, &["200 OK"]);
    }
}

#[tokio::test]
async fn a_websocket_joins_the_two_streams() {
    let rig = rig("raw").await;
    let mut client =
        rig.send("GET / HTTP/1.1\nHost: a.test\nConnection: keep-alive, Upgrade\nUpgrade: WebSocket\n\n").await;
    let (mut backend, head) = rig.accept().await;
    assert_has(&head, &["connection: upgrade\n", "upgrade: WebSocket\n"]);
    let switch =
        "HTTP/1.1 101 Switching Protocols\nConnection: Upgrade\nUpgrade: websocket\nSec-WebSocket-Accept: k\n\n";
    write(&mut backend, &format!("{switch}early")).await;
    assert_has(
        &read_until(&mut client, "early").await,
        &["101", "upgrade: websocket", "sec-websocket-accept: k", "\n\nearly"],
    );
    write(&mut client, "ping").await;
    drop(client);
    assert_eq!(read_rest(&mut backend).await, "ping");

    let mut client = rig.send(GET).await;
    // A backend must not switch protocols unless the client has asked for it.
    write(&mut rig.accept().await.0, switch).await;
    assert_has(&read_head(&mut client).await, &["502"]);
}

#[tokio::test]
async fn only_an_idempotent_request_is_retried_when_a_pooled_connection_closes() {
    let rig = rig("raw").await;
    let mut client = rig.send(GET).await;
    // The first request leaves a connection in the pool.
    let (mut pooled, _) = rig.accept().await;
    write(&mut pooled, OK).await;
    read_head(&mut client).await;
    // The backend closes the pooled connection without answering. The GET is retried on a new connection.
    write(&mut client, GET).await;
    assert_has(&read_head(&mut pooled).await, &["GET /"]);
    drop(pooled);
    let (mut pooled, _) = rig.accept().await;
    write(&mut pooled, OK).await;
    assert_has(&read_head(&mut client).await, &["200 OK"]);
    // The backend closes the pooled connection again, this time on a POST, which must not be retried.
    write(&mut client, "POST / HTTP/1.1\nHost: a.test\nContent-Length: 0\n\n").await;
    assert_has(&read_head(&mut pooled).await, &["POST /"]);
    drop(pooled);
    assert_has(&read_head(&mut client).await, &["502"]);
}

#[tokio::test]
async fn an_endpoint_that_refuses_connections_fails_no_request() {
    let mut rig = Rig::new().await;
    let live_port = rig.world.find("EndpointSlice", "edge/a-0").unwrap()["ports"][0]["port"].as_u64().unwrap();
    // Nothing listens on port 1.
    let endpoints = [(rig.ip, 1).into(), (rig.ip, u16::try_from(live_port).unwrap()).into()];
    for protocol in [None, Some("kubernetes.io/h2c")] {
        rig.world.serve("edge/half", protocol, &endpoints);
        rig.route_to("half").await;
        // Send enough requests that some of them try the dead endpoint first.
        for _ in 0..20 {
            let mut client = rig.send("POST / HTTP/1.1\nHost: a.test\nContent-Length: 2\n\nhi").await;
            assert_has(&read_head(&mut client).await, &["200 OK"]);
        }
    }
    // Requests do fail if the dead endpoint is the only one.
    rig.world.serve("edge/dead", None, &endpoints[..1]);
    rig.route_to("dead").await;
    assert_has(&read_head(&mut rig.send(GET).await).await, &["502"]);
}

#[tokio::test]
async fn the_framing_of_bodies_is_preserved() {
    let rig = rig("raw").await;
    let mut client =
        rig.send("POST / HTTP/1.1\nHost: a.test\nTransfer-Encoding: chunked\n\n2\nhi\n0\nSum: 7\nHost: b\n\n").await;
    let (mut backend, head) = rig.accept().await;
    assert_has(&head, &["transfer-encoding: chunked", "!content-length"]);
    // `read_head` reads up to a blank line, which here is the chunked body. The forbidden trailer `Host` is gone.
    assert_eq!(read_head(&mut backend).await, "2\nhi\n0\nsum: 7\n\n");
    write(&mut backend, OK).await;
    read_head(&mut client).await;
    // The response to HEAD has a length but no body, so the pipelined GET must follow at once.
    write(&mut client, &format!("HEAD / HTTP/1.1\nHost: a.test\n\n{GET}")).await;
    read_head(&mut backend).await;
    write(&mut backend, "HTTP/1.1 200 OK\nContent-Length: 9\n\n").await;
    assert_has(&read_head(&mut client).await, &["content-length: 9"]);
    read_head(&mut backend).await;
    write(&mut backend, "HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n2\nhi\n").await;
    read_until(&mut client, "hi\n").await;
    drop(backend);
    assert_eq!(read_rest(&mut client).await, "", "a body that is cut short must not look complete");
}

#[tokio::test]
async fn large_bodies_flow_in_both_directions_at_once() {
    let mut rig = Rig::new().await;
    // The pattern's period, 251, is a prime, so that misplaced blocks are noticed.
    let data: Bytes = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
    // Each row has the backend (`a` speaks HTTP/1.1, and `h2` speaks HTTP/2), and whether the client uses HTTP/2.
    for (service, is_http2) in [("a", false), ("a", true), ("h2", false), ("h2", true)] {
        rig.route_to(service).await;
        let request = Request::put("http://a.test/").header("host", "a.test").body(Full::new(data.clone())).unwrap();
        let response = soon(exchange(Box::new(rig.send("").await), request, is_http2)).await.unwrap();
        assert!(soon(response.collect()).await.unwrap().to_bytes() == data, "{service} {is_http2}");
    }
}

/// Answers one gRPC stream with each message that it gets, and then with the arbitrary `grpc-status` 5.
async fn grpc_echo(listener: TcpListener) {
    let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
    let (mut request, mut respond) = connection.accept().await.unwrap().unwrap();
    // The connection makes progress only while it is polled.
    tokio::spawn(async move { connection.accept().await.is_some() });
    assert_eq!(request.headers()["te"], "trailers");
    let mut stream = respond.send_response(Response::new(()), MORE_FOLLOWS).unwrap();
    while let Some(message) = request.body_mut().data().await {
        stream.send_data(message.unwrap(), MORE_FOLLOWS).unwrap();
    }
    stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().unwrap(), 5.into())])).unwrap();
}

/// Opens a stream to [`grpc_echo`]. Requests for other gRPC services go to `edge/raw`.
async fn grpc_stream(rig: &mut Rig) -> (h2::SendStream<Bytes>, h2::RecvStream) {
    let listener = TcpListener::bind((rig.ip, 0)).await.unwrap();
    rig.world.serve("edge/chat", None, &[listener.local_addr().unwrap()]);
    tokio::spawn(grpc_echo(listener));
    let chat = "{matches: [{method: {service: s}}], backendRefs: [{name: chat, port: 80}]}";
    let rest = "{backendRefs: [{name: raw, port: 80}]}";
    rig.world.put(&format!("GRPCRoute edge/r {{parentRefs: [{{name: web}}], rules: [{chat}, {rest}]}}"));
    rig.settle().await;
    let (mut sender, connection) = h2::client::handshake(rig.send("").await).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post("http://a.test/s/m").header("te", "trailers");
    let request = request.header("content-type", "application/grpc").body(()).unwrap();
    let (response, stream) = sender.send_request(request, MORE_FOLLOWS).unwrap();
    (stream, soon(response).await.unwrap().into_body())
}

#[tokio::test]
async fn a_quiet_grpc_stream_outlasts_other_requests() {
    // Timeouts are counted in ticks, which normally last a second. A short tick makes them expire quickly.
    let mut rig = Rig::with(|settings| settings.tick = Duration::from_millis(20)).await;
    let (mut stream, mut body) = grpc_stream(&mut rig).await;
    // Use a second request as a timer. It starts after the stream, and fails once the normal idle timeout has passed.
    assert_has(&read_head(&mut rig.send(GET).await).await, &["504"]);
    stream.send_data("late".into(), MORE_FOLLOWS).unwrap();
    assert_eq!(soon(body.data()).await.unwrap().unwrap(), "late");
}

#[tokio::test]
async fn grpc_streams_take_turns_and_end_with_trailers() {
    let mut rig = Rig::new().await;
    let (mut stream, mut body) = grpc_stream(&mut rig).await;
    for message in ["one", "two"] {
        stream.send_data(message.into(), MORE_FOLLOWS).unwrap();
        assert_eq!(soon(body.data()).await.unwrap().unwrap(), message);
    }
    stream.send_data(Bytes::new(), END_OF_STREAM).unwrap();
    while soon(body.data()).await.is_some() {}
    assert_eq!(soon(body.trailers()).await.unwrap().unwrap()["grpc-status"], "5");
}

/// Corresponds to the conformance tests HTTPRouteRequestMirror and HTTPRouteRequestPercentageMirror.
#[tokio::test]
async fn a_mirror_gets_a_copy_and_delays_nobody() {
    let mut rig = Rig::new().await;
    for (percent, body) in [(0, "no"), (100, "hi")] {
        let mirror = format!("{{percent: {percent}, backendRef: {{name: raw, port: 80}}}}");
        rig.route(&format!(
            "backendRefs: [{{name: a, port: 80}}], filters: [{{type: RequestMirror, requestMirror: {mirror}}}]"
        ))
        .await;
        let mut client: TcpStream =
            rig.send(&format!("PUT /{body} HTTP/1.1\nHost: a.test\nContent-Length: 2\n\n{body}")).await;
        assert_has(&read_until(&mut client, body).await, &["200 OK"]);
    }
    // The mirror gets only the second request, and has not answered although the client already has its response.
    let (mut mirror, head) = rig.accept().await;
    assert_has(&head, &["PUT /hi ", "content-length: 2"]);
    assert_eq!(read_until(&mut mirror, "hi").await, "hi");
}

#[tokio::test]
async fn a_backend_that_breaks_at_once_gives_502_with_a_date() {
    let rig = rig("raw").await;
    // Every response is truncated or has a malformed chunk.
    let chunked = ["", "x\n", "2\nhi\n", "2\nhi!!"].map(|body| format!("Transfer-Encoding: chunked\n\n{body}"));
    for rest in chunked.iter().map(String::as_str).chain(["", "Content-Length: 9\n\n", "Content-Length: 9\n\nhalf"]) {
        for request in ["edge/web GET http://a.test/", "edge/web GET h2c://a.test/"] {
            let (words, ()) = tokio::join!(rig.ask(request), async {
                let (mut backend, _) = rig.accept().await;
                // TCP_CORK holds the bytes back, so that they arrive together with the end of the connection.
                socket2::SockRef::from(&backend).set_tcp_cork(true).unwrap();
                write(&mut backend, &format!("HTTP/1.1 200 OK\n{rest}")).await;
            });
            assert_eq!(words[0], "502", "{request} {rest}");
            assert_has(&words.join("\n"), &["<date=", " GMT\n"]);
        }
    }
}

#[tokio::test]
async fn a_client_gets_all_data_that_precedes_a_malformed_chunk() {
    let rig = rig("raw").await;
    let mut client = rig.send(GET).await;
    let (mut backend, _) = rig.accept().await;
    write(&mut backend, "HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n").await;
    assert_has(&read_head(&mut client).await, &["200 OK"]);
    // `x` is not a valid chunk size.
    write(&mut backend, "2\nhi\nx\n").await;
    assert_eq!(read_rest(&mut client).await, "2\nhi\n");
}
