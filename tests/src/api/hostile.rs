//! Malformed and hostile input must get a 4xx. Sends hand-written cases and seeded random mutations of bodies, patches
//! and selectors. The server must not return 5xx, crash or grow.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use fuzzing::Random;
use http::Method;
use serde_json::json;

use super::session::{Reply, Server, Session};
use crate::runner::options;
use crate::support::stack::Stack;

/// Number of mutated requests.
const MUTANTS: u64 = 500;
/// Allowed growth of the server's memory.
const GROWTH_MIB: u64 = 150;
const PATH: &str = "/api/v1/namespaces/default/configmaps";
const SEED_PATH: &str = "/api/v1/namespaces/default/configmaps/seed";
/// Errors for which upstream also returns 500: applying unknown fields, and strategic merge patches that do not fit the
/// schema.
const UPSTREAM_500_ERRORS: &[&str] = &[
    "failed to create typed patch object",
    "unknown patch type: ",
    "does not contain declared merge key",
    "merging lists cannot yet be specified in the patch",
    "cannot merge lists without merge key",
    "list element types are not identical",
    "doesn't match $setElementOrder list",
];
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

pub async fn run(stack: Stack) -> Result<()> {
    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    let mut session = server.open().await?;
    let object = json!({"metadata": {"name": "seed", "labels": {"a": "b"}, "annotations": {"x": "y"}}, "data": {"k": "v", "n": "1e3"}});
    session.create(PATH, &object).await?;
    let before = resident_mib(&stack);
    handwritten_cases(&server).await?;
    long_lists(&mut session).await?;
    ssrf(&mut session).await?;
    let (refused, slowest) = fuzz(&server).await?;
    let after = resident_mib(&stack);
    println!(
        "  {MUTANTS} mutants, {refused} of them refused, the slowest answer after {slowest:.1?}; resident {before} MiB, then {after} MiB"
    );
    ensure!(refused > MUTANTS / 4, "too few mutated requests were rejected");
    ensure!(after < before + GROWTH_MIB, "the server grew from {before} to {after} MiB");
    Ok(())
}

fn resident_mib(stack: &Stack) -> u64 {
    stack.memory().iter().find(|(name, _)| *name == "kube-apiserver").map_or(0, |(_, mib)| *mib)
}

/// Method, path, media type, body.
type Case = (Method, String, &'static str, Vec<u8>);

async fn handwritten_cases(server: &Server) -> Result<()> {
    let deep = |open: &str, n: usize| open.repeat(n).into_bytes();
    let bomb = (1..9).fold("a0: &a0 [x,x,x,x,x,x,x,x,x]\n".to_owned(), |text, i| {
        let alias = vec![format!("*a{}", i - 1); 9].join(",");
        format!("{text}a{i}: &a{i} [{alias}]\n")
    });
    let many = json!(
        (0..20_000).map(|i| json!({"op": "add", "path": format!("/data/k{i}"), "value": "v"})).collect::<Vec<_>>()
    );
    let json_patch = "application/json-patch+json";
    let merge_patch = "application/merge-patch+json";
    let query = |q: &str| format!("{PATH}?{q}");
    let post = |media, body| (Method::POST, PATH.to_owned(), media, body);
    let patch = |media, body: &str| (Method::PATCH, SEED_PATH.to_owned(), media, body.as_bytes().to_vec());
    let get = |path: String| (Method::GET, path, "application/json", Vec::new());
    let cases: Vec<Case> = vec![
        post("application/json", deep("[", 1_000_000)),
        post("application/json", deep("{\"a\":", 200_000)),
        post("application/json", b"{\"metadata\":{\"name\":\"\xff\xfe\"}}".to_vec()),
        post("application/json", b"{\"metadata\":{\"name\":\"a\",\"generation\":1e999999}}".to_vec()),
        post("application/json", b"\0".to_vec()),
        // Request bodies are never decompressed, so this is invalid JSON.
        post("application/json", [b"\x1f\x8b\x08\0\0\0\0\0\0\x03".as_slice(), &[0; 2000]].concat()),
        post("application/json", Vec::new()),
        post("application/yaml", deep("[", 100_000)),
        post("application/yaml", deep("- ", 100_000)),
        post("application/yaml", bomb.into_bytes()),
        post("application/yaml", b"a: &a [*a]\n".to_vec()),
        post(PROTOBUF, b"k8s\0".to_vec()),
        post(PROTOBUF, [b"k8s\0".as_slice(), &[0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]].concat()),
        post(PROTOBUF, [b"k8s\0".as_slice(), &[0xff; 1000]].concat()),
        post("text/html", b"<html>".to_vec()),
        (Method::PATCH, SEED_PATH.to_owned(), json_patch, many.to_string().into_bytes()),
        patch(json_patch, r#"[{"op":"copy","from":"","path":"/data/x"}]"#),
        patch(json_patch, r#"[{"op":"move","from":"/data","path":"/data/x"}]"#),
        patch(json_patch, r#"[{"op":"add","path":"/data/18446744073709551616/x","value":1}]"#),
        patch(merge_patch, "[]"),
        patch(merge_patch, r#"{"metadata":{"name":"other"}}"#),
        patch("application/strategic-merge-patch+json", r#"{"$patch":"burn"}"#),
        patch("application/strategic-merge-patch+json", r#"{"data":{"$retainKeys":5}}"#),
        patch("application/apply-patch+yaml", "a: b"),
        get(query("labelSelector=a%20in%20(b")),
        get(query("labelSelector=,,,")),
        get(query(&format!("labelSelector={}", "a,".repeat(2000)))),
        get(query("fieldSelector=spec.nothing%3Dx")),
        get(query("limit=-1x")),
        get(query("continue=%00%ff")),
        get(query("continue=eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6LTksInN0YXJ0IjoiLi4vLi4vc2VjcmV0cyJ9")),
        get(query("resourceVersion=99999999999999999999")),
        get(query("watch=true&resourceVersion=x")),
        get("/api/v1/namespaces/%2e%2e%2fx/configmaps/a%2f..%2fb".to_owned()),
    ];
    for (method, path, media, body) in cases {
        let description = format!("{method} {} {media} {}", shortened(path.as_bytes()), shortened(&body));
        // The server closes the connection if it rejects a body without reading it.
        let mut session = server.open().await?;
        let response = session.request(method, &path, media, body.into()).await.with_context(|| description.clone())?;
        let refused = (400..500).contains(&response.status) || is_upstream_500(&response);
        ensure!(refused, "{description}: {} {}", response.status, shortened(&response.body));
        ensure!(response.json()["kind"] == "Status", "{description}: no Status but {}", shortened(&response.body));
    }
    Ok(())
}

/// Every way to write refuses lists that would be dear to default and to validate.
async fn long_lists(session: &mut Session) -> Result<()> {
    let metadata = json!({"name": "seed", "ownerReferences": vec![json!({}); 26_000]});
    let body = Bytes::from(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}).to_string());
    for (method, path, media) in [
        (Method::POST, PATH, "application/json"),
        (Method::PUT, SEED_PATH, "application/json"),
        (Method::PATCH, SEED_PATH, "application/merge-patch+json"),
        (Method::PATCH, SEED_PATH, "application/apply-patch+yaml"),
    ] {
        let response = session.request(method.clone(), &format!("{path}?fieldManager=m"), media, body.clone()).await?;
        ensure!(response.status == 413, "{method} {media}: {} {}", response.status, shortened(&response.body));
    }
    Ok(())
}

fn is_upstream_500(response: &Reply) -> bool {
    let body = String::from_utf8_lossy(&response.body);
    response.status == 500 && UPSTREAM_500_ERRORS.iter().any(|text| body.contains(text))
}

/// SSRF: objects with loopback or cloud metadata addresses must not make the server connect to them.
async fn ssrf(session: &mut Session) -> Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    let core = "/api/v1/namespaces/default";
    session.create(&format!("{core}/serviceaccounts"), &json!({"metadata": {"name": "default"}})).await?;
    let status = |status: serde_json::Value| Bytes::from(json!({"status": status}).to_string());
    let merge = "application/merge-patch+json";
    let mut requests = Vec::new();
    for (i, ip) in ["127.0.0.1", "169.254.169.254", "::1", "fe80::1", "::ffff:127.0.0.1"].iter().enumerate() {
        let node = format!("n{i}");
        let pod = format!("p{i}");
        session.create("/api/v1/nodes", &json!({"metadata": {"name": node}})).await?;
        let node_status = status(json!({"addresses": [{"type": "InternalIP", "address": ip}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}));
        let response =
            session.request(Method::PATCH, &format!("/api/v1/nodes/{node}/status"), merge, node_status).await?;
        ensure!(response.status == 200, "a node at {ip}: {}", response.json());
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        session.create(&format!("{core}/pods"), &json!({"metadata": {"name": pod}, "spec": spec})).await?;
        let node_status = status(json!({"podIP": ip, "podIPs": [{"ip": ip}], "phase": "Running"}));
        let response = session.request(Method::PATCH, &format!("{core}/pods/{pod}/status"), merge, node_status).await?;
        // Validation already rejects some addresses.
        ensure!(matches!(response.status, 200 | 422), "a pod at {ip}: {}", response.json());
        requests.push(format!("/api/v1/nodes/{node}:22/proxy/latest/meta-data"));
        // This request would carry the server's kubelet client certificate.
        requests.push(format!("/api/v1/nodes/{node}/proxy/latest/meta-data"));
        if response.status == 200 {
            requests.push(format!("{core}/pods/{pod}:{port}/proxy/latest/meta-data"));
        }
    }
    for path in &requests {
        let response = session.get(path).await?;
        let refused = response.status == 400 && response.json()["message"] == "address not allowed";
        ensure!(refused, "{path}: {} {}", response.status, shortened(&response.body));
    }
    let visitor = tokio::time::timeout(Duration::from_millis(200), listener.accept()).await;
    ensure!(visitor.is_err(), "the server connected to a forbidden address");
    println!("  {} SSRF attempts were blocked", requests.len());
    Ok(())
}

fn shortened(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(200)]).into_owned()
}

/// Returns the number of rejected requests and the highest latency.
async fn fuzz(server: &Server) -> Result<(u64, Duration)> {
    let mut session = server.open().await?;
    let seeds = seeds(&mut session).await?;
    let mut random = Random(options().seed.unwrap_or(0x5eed));
    let mut refused = 0;
    let mut slowest = Duration::ZERO;
    for _ in 0..MUTANTS {
        let (method, path, media, body) = &seeds[random.below(seeds.len())];
        let mut path = path.clone();
        let mut body = body.clone();
        if body.is_empty() {
            let (own, query) = path.split_once('?').context("a query")?;
            let mut query = query.as_bytes().to_vec();
            random.mutate(&mut query);
            let escaped: String = query
                .iter()
                .map(|b| {
                    if b.is_ascii_alphanumeric() || *b == b'=' {
                        char::from(*b).to_string()
                    } else {
                        format!("%{b:02X}")
                    }
                })
                .collect();
            path = format!("{own}?{escaped}");
        } else {
            random.mutate(&mut body);
        }
        let description = || format!("{method} {path} {media} {:?}", String::from_utf8_lossy(&body));
        if session.is_closed() {
            session = server.open().await?;
        }
        let started = Instant::now();
        let response =
            session.request(method.clone(), &path, media, body.clone().into()).await.with_context(description)?;
        slowest = slowest.max(started.elapsed());
        ensure!(
            response.status < 500 || is_upstream_500(&response),
            "{}: {} {}",
            description(),
            response.status,
            shortened(&response.body)
        );
        refused += u64::from(response.status >= 400);
    }
    Ok((refused, slowest))
}

async fn seeds(session: &mut Session) -> Result<Vec<Case>> {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "p-", "labels": {"a": "b"}},
        "spec": {"containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 80}], "resources": {"limits": {"cpu": "100m", "memory": "1Gi"}}}]}});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "m-"}, "data": {"k": "v"}});
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  generateName: y-\n  labels: {a: &x b, c: *x}\ndata:\n  k: |\n    text\n";
    let headers = [("accept", PROTOBUF)];
    let binary = session.request_with(Method::GET, SEED_PATH, &headers, Bytes::new()).await?.body.to_vec();
    ensure!(binary.starts_with(b"k8s\0"), "protobuf");
    let dry = |path: &str| format!("{path}?dryRun=All");
    let patch = |media, body: &str| (Method::PATCH, dry(SEED_PATH), media, body.as_bytes().to_vec());
    let strategic = r#"{"metadata":{"labels":{"$patch":"replace","c":"d"},"finalizers":["a.b/c"],"$setElementOrder/finalizers":["a.b/c"]}}"#;
    Ok(vec![
        (Method::POST, dry("/api/v1/namespaces/default/pods"), "application/json", pod.to_string().into_bytes()),
        (Method::POST, dry(PATH), "application/json", map.to_string().into_bytes()),
        (Method::POST, dry(PATH), "application/yaml", yaml.as_bytes().to_vec()),
        (Method::POST, dry(PATH), PROTOBUF, binary.clone()),
        (Method::PUT, dry(SEED_PATH), PROTOBUF, binary),
        patch(
            "application/json-patch+json",
            r#"[{"op":"test","path":"/data/k","value":"v"},{"op":"replace","path":"/data/k","value":"w"}]"#,
        ),
        patch("application/merge-patch+json", r#"{"data":{"k":null,"z":"1"},"metadata":{"labels":{"q":"r"}}}"#),
        patch("application/strategic-merge-patch+json", strategic),
        (
            Method::PATCH,
            format!("{SEED_PATH}?dryRun=All&fieldManager=f"),
            "application/apply-patch+yaml",
            yaml.replace("generateName: y-", "name: seed").into_bytes(),
        ),
        (Method::GET, format!("{PATH}?labelSelector=a in (b,c),d!=e,!f,g"), "application/json", Vec::new()),
        (
            Method::GET,
            format!("{PATH}?fieldSelector=metadata.name=seed,metadata.namespace!=x"),
            "application/json",
            Vec::new(),
        ),
        (Method::GET, format!("{PATH}?limit=5"), "application/json", Vec::new()),
    ])
}
