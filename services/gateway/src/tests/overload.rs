//! Tests that a client that uses too many connections or too much memory loses its own connections, while other clients
//! are still served.

use std::time::Duration;

use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use super::rig::{Rig, assert_has, read_head, read_rest, soon, write};
use crate::frontend::PRESENCE_PORT;

const GET: &str = "GET / HTTP/1.1\nHost: a.test\n\n";

/// Starts a proxy with three threads that is limited to 512 KiB and eight connections. Its timeouts are too long to
/// close any connection during a test.
async fn rig() -> Rig {
    let mut rig = Rig::with(|settings| {
        settings.tick = Duration::from_secs(3600);
        settings.threads = 3;
        settings.memory = 512 << 10;
        settings.connections = 8;
    })
    .await;
    rig.route_to("raw").await;
    rig
}

/// Runs `flood`, and checks that two clients from another address are still served: one whose request is in flight
/// during the flood, and one that connects afterwards. The result of `flood` is kept, so that its connections stay
/// open.
async fn assert_others_are_served<T>(rig: &Rig, flood: impl Future<Output = T>) {
    let connect = async |request| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((rig.ip, 0).into()).unwrap();
        let mut stream = socket.connect(rig.address("edge/web", 80).unwrap()).await.unwrap();
        write(&mut stream, request).await;
        stream
    };
    let mut waiting = connect(GET).await;
    let (mut backend, _) = rig.accept().await;
    let _held = soon(flood).await;
    // The request has no Host, so the gateway answers it without a backend.
    assert_has(&read_head(&mut connect("GET / HTTP/1.1\n\n").await).await, &["400"]);
    write(&mut backend, "HTTP/1.1 204 No Content\n\n").await;
    assert_has(&read_head(&mut waiting).await, &["204"]);
}

#[tokio::test]
async fn too_many_connections_or_unfinished_heads_are_closed() {
    // The first flood exceeds the connection limit. The second exceeds the memory limit with unfinished headers.
    for (count, partial_head) in [(8, String::new()), (5, format!("GET / HTTP/1.1\r\nA: {}", "a".repeat(60_000)))] {
        let rig = rig().await;
        assert_others_are_served(&rig, async {
            let mut flood = JoinSet::new();
            for _ in 0..count {
                let mut stream = rig.send("").await;
                let _ = stream.write_all(partial_head.as_bytes()).await;
                flood.spawn(async move { stream.read_u8().await });
            }
            // Wait until the gateway has closed one of the connections.
            flood.join_next().await.unwrap().unwrap().unwrap_err();
            flood
        })
        .await;
    }
}

#[tokio::test]
async fn the_requests_of_an_http2_connection_count_together() {
    let rig = rig().await;
    assert_others_are_served(&rig, async {
        let (mut sender, connection) = h2::client::handshake(rig.send("").await).await.unwrap();
        let request = Request::get("http://a.test/").body(()).unwrap();
        // Together, 30 requests exceed the memory limit, so the gateway closes the connection.
        let end_of_stream = true;
        let _answers: Vec<_> =
            (0..30).map(|_| sender.clone().send_request(request.clone(), end_of_stream).unwrap()).collect();
        let _ = connection.await;
        assert!(sender.send_request(request, end_of_stream).is_err());
    })
    .await;
}

#[tokio::test]
async fn clients_that_do_not_read_are_closed() {
    let rig = rig().await;
    assert_others_are_served(&rig, async {
        let mut flood = JoinSet::new();
        let mut connections = Vec::new();
        for _ in 0..2 {
            let client = rig.send(GET).await;
            let (backend, _) = rig.accept().await;
            connections.push((client, backend));
        }
        for (client, mut backend) in connections {
            flood.spawn(async move {
                let _client = client;
                write(&mut backend, "HTTP/1.1 200 OK\n\n").await;
                // The client reads none of these 256 MiB, so the copy fails when the gateway closes the connection.
                tokio::io::copy(&mut tokio::io::repeat(0).take(1 << 28), &mut backend).await
            });
        }
        flood.join_next().await.unwrap().unwrap().unwrap_err();
        flood
    })
    .await;
}

#[tokio::test]
async fn a_connection_to_the_presence_port_times_out() {
    let mut rig = Rig::with(|settings| settings.tick = Duration::from_millis(2)).await;
    rig.settle().await;
    // The leader connects to this port to learn that the gateway is serving. The gateway sends one line break, and
    // `read_rest` returns only once the gateway has closed the connection.
    assert_eq!(read_rest(&mut TcpStream::connect((rig.ip, PRESENCE_PORT)).await.unwrap()).await, "\n");
}
