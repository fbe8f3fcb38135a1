//! Tests of the Ingress annotations for which a test must play a server or keep a cookie. The other annotations are
//! tested in `cases/annotations.txt`.
//!
//! The Services `a`, `b`, `c` and `h2` echo each request, with its headers as `>name=value`. For the Service `raw`, the
//! test plays the server through `Rig::accept`. In `assert_has`, a leading `!` means that the text must be absent.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use tokio::net::TcpStream;

use super::rig::{Rig, assert_has, read_head, read_rest, write};

const GET: &str = "GET / HTTP/1.1\nHost: a.test\nConnection: close\n\n";

/// Serves an Ingress that sends all requests for `a.test` to `service`.
async fn serve(rig: &mut Rig, service: &str, annotations: &str) {
    // The words are the Ingress's name, its class, the host, the path, the path type, the Service and the annotations.
    rig.world.put_ingress(&format!("i corten a.test / Prefix {service} {annotations}"));
    rig.settle().await;
}

async fn send(rig: &Rig, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(rig.address("ingress", 80).unwrap()).await.unwrap();
    write(&mut stream, text).await;
    stream
}

#[tokio::test]
async fn the_server_of_auth_url_decides_and_names_the_user() {
    let mut rig = Rig::new().await;
    rig.world.put("ConfigMap edge/more {metadata: {}, data: {X-Site: $host}}");
    let url = "auth-url: 'http://raw.edge.svc.cluster.local/check?m=$request_method', auth-proxy-set-headers: more";
    // The redirect to the sign-in page carries the original URL in the parameter `rd`, with path and query escaped.
    let signin = "location: https://a.test/in?rd=http://a.test%2Fx%3Fy%3D1\n";
    // Each row has further annotations, the authentication server's status, and parts of the client's response. The
    // client forges identity headers with the value `boss`, which `auth-response-headers` must remove.
    for (more, status, expected) in [
        ("auth-response-headers: 'X-User, X-Role'", 202, &["200 OK", ">x-user=ann", "!boss", "set-cookie: s=2"][..]),
        ("", 401, &["1.1 401", "www-authenticate: Bearer", "!set-cookie"]),
        ("auth-signin: 'https://$host/in'", 401, &["1.1 302", signin, "set-cookie: s=2"]),
        ("auth-signin: 'https://b.test/?to=$uri', auth-signin-redirect-param: to", 401, &["https://b.test/?to=/x\n"]),
        ("auth-always-set-cookie: 'true'", 403, &["1.1 403", "set-cookie: s=2"]),
        ("", 302, &["1.1 500"]),
    ] {
        serve(&mut rig, "a", &format!("{url}, {more}")).await;
        let request = "POST /x?y=1 HTTP/1.1\nHost: a.test\nConnection: close\nCookie: s=1\nX-Role: boss\nX_User: boss\n\
            Content-Length: 2\n\nhi";
        let mut client = send(&rig, request).await;
        let (mut server, head) = rig.accept().await;
        assert_has(&head, &["GET /check?m=POST ", "host: raw.edge.svc", "cookie: s=1", "!content-length: 2"]);
        assert_has(&head, &["x-original-url: http://a.test/x?y=1\n", "x-original-method: POST", "x-site: a.test"]);
        let rest = "X-User: ann\nSet-Cookie: s=2\nWWW-Authenticate: Bearer\nConnection: close\nContent-Length: 0";
        write(&mut server, &format!("HTTP/1.1 {status} Any\n{rest}\n\n")).await;
        assert_has(&read_rest(&mut client).await, expected);
    }
}

#[tokio::test]
async fn a_request_counts_as_a_connection_until_its_answer_ends() {
    let mut rig = Rig::new().await;
    serve(&mut rig, "raw", "limit-connections: '1'").await;
    // The second round shows that a finished request no longer counts.
    for _ in 0..2 {
        let mut client = send(&rig, GET).await;
        let (mut backend, _) = rig.accept().await;
        // The backend sends only half of the body, so the first request is still open when another arrives.
        write(&mut backend, "HTTP/1.1 200 OK\nConnection: close\nContent-Length: 2\n\nh").await;
        read_head(&mut client).await;
        assert_has(&read_head(&mut send(&rig, GET).await).await, &["1.1 503"]);
        write(&mut backend, "i").await;
        assert_eq!(read_rest(&mut client).await, "hi");
    }
}

#[tokio::test]
async fn limits_hold_for_all_threads_together() {
    for limit in ["limit-connections: '2'", "limit-rpm: '1', limit-burst-multiplier: '1'"] {
        let mut rig = Rig::with(|settings| settings.threads = 3).await;
        serve(&mut rig, "raw", limit).await;
        // Each of the two limits admits two requests. For the rate limit, that is one request and a burst of one more.
        // The three requests go to three different threads, and the third request is rejected.
        let _held = [(send(&rig, GET).await, rig.accept().await), (send(&rig, GET).await, rig.accept().await)];
        assert_has(&read_head(&mut send(&rig, GET).await).await, &["503"]);
    }
}

#[tokio::test]
async fn the_location_of_a_backend_is_replaced() {
    let mut rig = Rig::new().await;
    serve(&mut rig, "raw", "proxy-redirect-from: 'http://inner/', proxy-redirect-to: 'https://$host/app/'").await;
    let mut client = send(&rig, GET).await;
    write(&mut rig.accept().await.0, "HTTP/1.1 302 Found\nLocation: http://inner/x\nContent-Length: 0\n\n").await;
    assert_has(&read_head(&mut client).await, &["location: https://a.test/app/x\n"]);
}

/// Creates or updates the Service `many`, whose endpoints are those of `services`.
fn put_service_many(rig: &mut Rig, services: &[&str]) {
    let endpoint = |name: &&str| {
        let slice = rig.world.find("EndpointSlice", &format!("edge/{name}-0")).unwrap();
        SocketAddr::new(rig.ip, crate::cluster::port_number(&slice["ports"][0]["port"]).unwrap())
    };
    let endpoints: Vec<SocketAddr> = services.iter().map(endpoint).collect();
    rig.world.serve("edge/many", None, &endpoints);
}

/// Sends a request with `cookie`, which may be a whole `Set-Cookie` value: only its `NAME=VALUE` part is sent. Returns
/// the name of the echo Service that has answered, and the cookie that the response sets.
async fn visit(rig: &Rig, cookie: &str) -> (String, Option<String>) {
    let words = rig.ask(&format!("ingress GET http://a.test/ cookie:{}", cookie.split(';').next().unwrap())).await;
    // `words` has each response header as `<name=value`, and each line of the body. In the body, the echo Service names
    // itself as `edge/NAME`, where `edge` is its namespace.
    let after = |start| words.iter().find_map(|word| word.strip_prefix(start).map(str::to_owned));
    (after("edge/").unwrap(), after("<set-cookie="))
}

#[tokio::test]
async fn a_cookie_keeps_a_client_with_its_endpoint_and_with_the_canary() {
    let mut rig = Rig::new().await;
    put_service_many(&mut rig, &["a", "b"]);
    rig.world.put_ingress("canary corten a.test / Prefix c canary: 'true', canary-weight: '33'");
    let affinity = "affinity: cookie, session-cookie-name: s, session-cookie-max-age: '9', session-cookie-expires: '9'";
    serve(&mut rig, "many", affinity).await;
    let mut sessions = Vec::new();
    // Each visit with an unknown cookie starts a new session. 60 sessions are enough to reach every endpoint.
    for _ in 0..60 {
        let (endpoint, cookie) = visit(&rig, "s=stale").await;
        let cookie = cookie.unwrap();
        assert_has(&cookie, &["s=", " GMT; Max-Age=9; Path=/; HttpOnly"]);
        assert_eq!(visit(&rig, &cookie).await, (endpoint.clone(), None));
        sessions.push((endpoint, cookie));
    }
    // The sessions have reached all three endpoints: a, b and the canary c.
    assert_eq!(sessions.iter().map(|session| &session.0).collect::<BTreeSet<_>>().len(), 3);
    // Replace the endpoint b. Only its sessions may move, and only they get a new cookie.
    put_service_many(&mut rig, &["a", "h2"]);
    serve(&mut rig, "many", &format!("{affinity}, affinity-mode: persistent")).await;
    for (before, cookie) in sessions {
        let (after, new) = visit(&rig, &cookie).await;
        let must_move = before == "b";
        assert_eq!(after != before, must_move);
        assert_eq!(new.is_some(), must_move);
    }
}

#[tokio::test]
async fn equal_keys_lead_to_one_endpoint() {
    let mut rig = Rig::new().await;
    put_service_many(&mut rig, &["a", "b"]);
    serve(&mut rig, "many", "upstream-hash-by: $cookie_user").await;
    let mut seen = BTreeSet::new();
    for cookie in (0..40).map(|user| format!("user={user}")) {
        let first = visit(&rig, &cookie).await;
        assert_eq!(visit(&rig, &cookie).await, first);
        seen.insert(first);
    }
    assert_eq!(seen.len(), 2);
}
