//! Tests the limits and timeouts of the `proxy-*` annotations, and TLS handshakes for names that have no route or no
//! certificate.
//!
//! The Service `a` echoes each request. For the Service `raw`, the test plays the backend through `Rig::accept`.
//! `soon` fails a test whose future would otherwise hang.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::rig::{Rig, assert_has, exchange, read_head, read_rest, read_until, soon, write};

/// Serves an Ingress whose default backend is `service`. `annotations` holds `NAME=VALUE` pairs, separated by spaces.
async fn rig(service: &str, annotations: &str) -> Rig {
    let mut rig = Rig::new().await;
    let pairs = annotations.split(' ').filter_map(|word| word.split_once('='));
    let pairs: Vec<_> = pairs.map(|(name, value)| format!("nginx.ingress.kubernetes.io/{name}: '{value}'")).collect();
    let backend = format!("{{service: {{name: {service}, port: {{number: 80}}}}}}");
    let spec = format!("{{ingressClassName: corten, defaultBackend: {backend}}}");
    rig.world.put(&format!("Ingress edge/i {{metadata: {{annotations: {{{}}}}}, spec: {spec}}}", pairs.join(", ")));
    rig.settle().await;
    rig
}

async fn send(rig: &Rig, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(rig.address("ingress", 80).unwrap()).await.unwrap();
    write(&mut stream, text).await;
    stream
}

async fn handshake(rig: &Rig, gateway: &str) -> std::io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(rig.address(gateway, 443).unwrap()).await.unwrap();
    soon(TlsConnector::from(Arc::new(pki::unverified_client())).connect("a.test".try_into().unwrap(), stream)).await
}

#[tokio::test]
async fn a_tls_listener_closes_without_an_alert() {
    let mut rig = Rig::new().await;
    // The client asks for a.test. In turn, no listener matches, no route matches, and the route's backend is missing.
    for (listener, route) in [("b.test", "b.test"), ("'*.test'", "b.test"), ("a.test", "a.test")] {
        let listener =
            format!("{{name: t, port: 443, protocol: TLS, hostname: {listener}, tls: {{mode: Passthrough}}}}");
        let rules = "[{backendRefs: [{name: missing, port: 80}]}]";
        rig.world.put(&format!("Gateway edge/web {{gatewayClassName: corten, listeners: [{listener}]}}"));
        rig.world
            .put(&format!("TLSRoute edge/r {{parentRefs: [{{name: web}}], hostnames: [{route}], rules: {rules}}}"));
        rig.settle().await;
        let error = handshake(&rig, "edge/web").await.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::UnexpectedEof, "{listener}: {error}");
    }
}

#[tokio::test]
async fn a_host_without_a_certificate_gets_a_self_signed_one() {
    let rig = rig("a", "").await;
    let stream = handshake(&rig, "ingress").await.unwrap();
    let request = Request::get("/").header("host", "a.test").body(Full::default()).unwrap();
    let is_http2 = false;
    assert_eq!(soon(exchange(Box::new(stream), request, is_http2)).await.unwrap().status(), 200);
}

#[tokio::test]
async fn the_read_timeout_spares_a_slow_client() {
    let rig = rig("raw", "proxy-read-timeout=4").await;
    let mut slow = send(&rig, "PUT / HTTP/1.1\nHost: a.test\nContent-Length: 4\n\nhi").await;
    let (mut backend, _) = rig.accept().await;
    // Use a second request as a timer. Once it has failed, the slow client has paused for longer than the read timeout.
    assert_has(&read_head(&mut send(&rig, "GET / HTTP/1.1\nHost: a.test\n\n").await).await, &["504"]);
    write(&mut slow, "ho").await;
    assert_eq!(read_until(&mut backend, "ho").await, "hiho");
    // The backend sends only 4 of 9 bytes, so now the read timeout does end the connection.
    write(&mut backend, "HTTP/1.1 200 OK\nContent-Length: 9\n\nhalf").await;
    assert_has(&read_rest(&mut slow).await, &["200 OK", "half"]);
}

#[tokio::test]
async fn the_read_timeout_ends_a_silent_upgrade() {
    let rig = rig("raw", "proxy-read-timeout=4").await;
    let mut client = send(&rig, "GET / HTTP/1.1\nHost: a.test\nConnection: upgrade\nUpgrade: h2c, DERP\n\n").await;
    let (mut backend, head) = rig.accept().await;
    // The gateway strips `h2c` from the offered protocols. DERP stands for any other protocol.
    assert_has(&head, &["upgrade: DERP\n"]);
    write(&mut backend, "HTTP/1.1 101 Switching Protocols\nUpgrade: DERP\n\n").await;
    assert_has(&read_rest(&mut client).await, &["101", "upgrade: DERP"]);
}

#[tokio::test]
async fn the_send_timeout_ends_a_request_that_the_backend_does_not_read() {
    let rig = rig("raw", "proxy-send-timeout=1 proxy-read-timeout=3600 proxy-body-size=0").await;
    let mut client = send(&rig, "PUT / HTTP/1.1\nHost: a.test\nContent-Length: 99000000\n\n").await;
    // The backend never reads, and 32 MiB is more than the socket buffers hold.
    soon(client.write_all(&vec![0; 32 << 20])).await.unwrap();
    assert_has(&read_head(&mut client).await, &["504"]);
}

#[tokio::test]
async fn the_connect_timeout_covers_the_handshake() {
    let rig = rig("raw", "proxy-connect-timeout=4 backend-protocol=HTTPS").await;
    // The backend never answers the TLS handshake.
    let started = std::time::Instant::now();
    assert_has(&read_head(&mut send(&rig, "GET / HTTP/1.1\nHost: a.test\n\n").await).await, &["504"]);
    assert!(started.elapsed() >= Duration::from_secs(4));
}

#[tokio::test]
async fn a_streamed_body_is_limited_too() {
    for protocol in ["HTTP", "GRPC"] {
        let rig =
            rig("raw", &format!("proxy-body-size=3 proxy-request-buffering=off backend-protocol={protocol}")).await;
        // The only chunk has 4 bytes, which is one more than the limit.
        let mut client = send(&rig, "PUT / HTTP/1.1\nHost: a.test\nTransfer-Encoding: chunked\n\n4\nhiho\n").await;
        assert_has(&read_head(&mut client).await, &["413"]);
    }
}

#[tokio::test]
async fn tls_to_backends_carries_large_bodies_and_is_reused() {
    // The pattern's period, 251, is a prime, so that misplaced blocks are noticed.
    let data: Bytes = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
    for protocol in ["HTTPS", "GRPCS"] {
        let rig = rig("a", &format!("proxy-body-size=0 backend-protocol={protocol}")).await;
        // The backend echoes the address of its client as `peer=`. Equal addresses show that the connection is reused.
        let peer = async || rig.ask("ingress GET http://a.test/").await.into_iter().find(|w| w.starts_with("peer="));
        assert_eq!(peer().await.unwrap(), peer().await.unwrap());
        let request = Request::put("http://a.test/").body(Full::new(data.clone())).unwrap();
        let is_http2 = true;
        // With an empty text, `send` only opens a connection.
        let response = soon(exchange(Box::new(send(&rig, "").await), request, is_http2)).await.unwrap();
        assert!(soon(response.collect()).await.unwrap().to_bytes() == data, "{protocol}");
    }
}
