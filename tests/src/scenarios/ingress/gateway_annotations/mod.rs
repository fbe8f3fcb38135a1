//! A step of the scenario `gateway`: annotations that route or restrict, beside Debian's nginx and with htpasswd's
//! hashes, and `cortenctl check-ingress` on kubectl's output.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::config::apply::contains;
use crate::support::nginx::Nginx;

/// The Ingresses that correspond to `nginx.conf`: host, path, its type, the backend's port, and annotations.
const INGRESSES: &str = r"plain / Prefix 7111
    plain /prefix Prefix 7112
    plain /prefix/exact Exact 7113
    plain /pre Other 7113
    plain /folder/ Other 7112
    plain /office Other 7112 whitelist-source-range=192.0.2.0/24
    plain /segment Other 7112 whitelist-source-range=10.5.0.1
    plain /slow Other 7112 limit-rpm=1
    plain /headers Other 7112 custom-headers=moved/headers proxy-buffer-size=8k
    plain /password Other 7112 auth-type=basic auth-secret=users auth-realm=Staff
    plain /external Other 7112 auth-url=http://bridge.moved.svc.cluster.local:7111/judge auth-response-headers=X-User
    regex / Prefix 7111 app-root=/app
    regex /prefix Prefix 7112
    regex /exact Exact 7112
    regex /app/short Other 7113
    regex /app(/|$)(.*) Other 7112 rewrite-target=/$2
    regex /query/(.+) Other 7112 rewrite-target=/find?q=$1
    regex /away/(.*) Other 7112 rewrite-target=https://new.example/$1
    regex /flat Prefix 7112 rewrite-target=/?
    regex /.*\.png$ Other 7113 use-regex=true
    regex /wp-(admin|login) Other 7112 denylist-source-range=10.5.0.0/16";

/// The targets that are asked of both hosts.
const TARGETS: &str = "/ /?a /other /prefix /prefix/ /prefixed /PREFIX/a /prefix/exact /prefix/exact/ /prefix%2Fa
    /pre.php /folder /folder?a=b /folder/a /folders /office /offices //office /%6Fffice /a/../office /segment /headers
    /password /external /exact /Exactly /app /app/ /apple /APP/a/B?c=d /app/short /app//a/./b /app/a%20b%3Fc%25d%23
    /app/a%2Fb /app/%C3%A9%FF /app/a+b&c;d=%40 /app/%22%7B%5B /query/a /query/a%26b+c%20d?e=f /away/a?b /flat/a?b
    /a/b.png /a.png?b /a.pngs /prefix/a.PNG /wp-admin/ /WP-LOGIN.php /wp-content";

/// The options of htpasswd for MD5, bcrypt, SHA-256, SHA-512 and SHA-1. Each user is named after its option.
const HASHES: [&str; 5] = ["m", "B", "2", "5r1000", "s"];
const PASSWORD: &str = "sésame: more than 16 bytes";

pub fn run(context: &Context) -> Result<()> {
    context.kubectl("create namespace moved")?;
    let users = create_users(context)?;
    context.kubectl("create configmap headers -n moved --from-literal=X-Frame-Options=DENY")?;
    let segment = qemu::drivers::namespace::segment(&context.cluster);
    let _nginx = Nginx::start(Some(&segment), &include_str!("nginx.conf").replace("USERS", &users))?;
    context.apply(&objects()?.to_string())?;
    let address = crate::scenarios::network::load_balancer::address(context, "gateway-ingress -n kube-system")?;
    let proxies = [SocketAddr::from(([10, 5, 0, 1], 7110)), SocketAddr::new(address.parse()?, 80)];
    context.eventually("the same answers as from nginx", || compare(context, proxies))?;
    for proxy in proxies {
        for status in ["200"; 6].into_iter().chain(["503"]) {
            contains(&ask(context, proxy, "plain", "/slow", "")?, status)?;
        }
    }
    only_named_objects_are_readable(context)?;
    differences_are_told(context)?;
    context.kubectl("delete ingresses --all -n moved --wait=false").map(drop)
}

/// Stores htpasswd's output in a Secret, and returns the path of a file with the same.
fn create_users(context: &Context) -> Result<String> {
    image::ensure_tools(&[image::Tool::new("htpasswd", "apache2-utils")])?;
    let file = context.cluster.folder.join("htpasswd").display().to_string();
    std::fs::write(&file, "")?;
    for hash in HASHES {
        let made = Command::new("htpasswd").args([&format!("-b{hash}"), &file, hash, PASSWORD]).output()?;
        ensure!(made.status.success(), "htpasswd: {}", String::from_utf8_lossy(&made.stderr));
    }
    context.kubectl(&format!("create secret generic users -n moved --from-file=auth={file}"))?;
    Ok(file)
}

fn objects() -> Result<Value> {
    let ports = [7111, 7112, 7113].map(|port| json!({"name": format!("p{port}"), "port": port}));
    let metadata = json!({"name": "bridge", "namespace": "moved", "labels": {"kubernetes.io/service-name": "bridge"}});
    let mut items = vec![
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "nginx"},
            "spec": {"controller": "corten.dev/gateway"}}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": ports}}),
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
            "addressType": "IPv4", "ports": ports, "endpoints": [{"addresses": ["10.5.0.1"]}]}),
    ];
    for (index, line) in INGRESSES.lines().enumerate() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let ([host, path, kind, port], rest) = words.split_first_chunk().context(line)?;
        let pairs = rest.iter().filter_map(|word| word.split_once('='));
        let annotations: Value =
            pairs.map(|(key, value)| (format!("nginx.ingress.kubernetes.io/{key}"), value)).collect();
        let path = json!({"path": path, "pathType": kind.replace("Other", "ImplementationSpecific"),
            "backend": {"service": {"name": "bridge", "port": {"name": format!("p{port}")}}}});
        let rule = json!({"host": format!("{host}.example"), "http": {"paths": [path]}});
        items.push(json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": format!("i{index}"), "namespace": "moved", "annotations": annotations},
            "spec": {"ingressClassName": "nginx", "rules": [rule]}}));
    }
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}))
}

fn compare(context: &Context, [nginx, gateway]: [SocketAddr; 2]) -> Result<()> {
    let mut faults = Vec::new();
    let mut both = |host, target, headers: &str| -> Result<String> {
        let theirs = ask(context, nginx, host, target, headers)?;
        let ours = ask(context, gateway, host, target, headers)?;
        faults.extend((ours != theirs).then(|| format!("{host} {target} {headers:?}: {ours}, but nginx {theirs}")));
        Ok(theirs)
    };
    for target in TARGETS.split_whitespace() {
        both("plain", target, "")?;
        // A backend gets `..` from nginx, but never from the gateway.
        both("regex", if target.contains("..") { "/a/../wp-admin" } else { target }, "")?;
    }
    for (user, expected) in [("ann", "user=ann "), ("bob", "403")] {
        contains(&both("plain", "/external", &format!("Cookie: user={user}\r\nX-User: root\r\n"))?, expected)?;
    }
    for user in HASHES {
        for (password, status) in [(PASSWORD, "200"), ("wrong", "401")] {
            let header = format!("Authorization: Basic {}\r\n", STANDARD.encode(format!("{user}:{password}")));
            contains(&both("plain", "/password", &header)?, status)?;
        }
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

/// Returns the status, the headers that annotations decide, and the backend's text.
pub fn ask(context: &Context, proxy: SocketAddr, host: &str, target: &str, headers: &str) -> Result<String> {
    let mut stream = super::gateway::connect(context, proxy)?;
    let request = format!("GET {target} HTTP/1.1\r\nHost: {host}.example\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
    let status = head.split(' ').nth(1).unwrap_or_default();
    let counts = |name: &str| ["location", "www-authenticate", "x-frame-options"].contains(&&*name.to_lowercase());
    let values = head.lines().filter_map(|line| line.split_once(": ")).filter(|(name, _)| counts(name)).map(|h| h.1);
    Ok([status].into_iter().chain(values).chain((status == "200").then_some(body)).collect::<Vec<_>>().join(" "))
}

fn only_named_objects_are_readable(context: &Context) -> Result<()> {
    for (place, selector, expected) in [
        ("secrets -n moved", "users,type=Opaque", true),
        ("secrets -n moved", "users", false),
        ("secrets -n moved", "users,type=kubernetes.io/service-account-token", false),
        ("secrets -n moved", "headers,type=Opaque", false),
        ("secrets -n default", "users,type=Opaque", false),
        ("configmaps -n moved", "headers", true),
        ("configmaps -n moved", "users", false),
    ] {
        let worker = "--as=system:gateway-proxy:n1 --as-group=system:gateway-proxy";
        let outcome = context.kubectl(&format!("get {place} --field-selector=metadata.name={selector} {worker}"));
        ensure!(outcome.is_ok() == expected, "{place} {selector}: {outcome:?}");
    }
    Ok(())
}

fn differences_are_told(context: &Context) -> Result<()> {
    let folder = tempfile::tempdir()?;
    std::fs::create_dir(folder.path().join("inner"))?;
    let settings = "create configmap ingress-nginx-controller --from-literal=hsts=false --dry-run=client -o yaml";
    let settings = context.kubectl(settings)?;
    let check = || {
        let ingresses = context.kubectl("get ingresses -n moved -o yaml")?;
        std::fs::write(folder.path().join("inner/all.yaml"), format!("{settings}\n---\n{ingresses}"))?;
        context.cortenctl(&["check-ingress", &folder.path().display().to_string()])
    };
    let report = check()?;
    for part in ["inner/all.yaml", "Ingress/moved/i8", "proxy-buffer-size is not", "hsts is a", "differences: 2\n"] {
        contains(&format!("{report}\n"), part)?;
    }
    std::fs::write(folder.path().join("global.yaml"), settings.replace("hsts", "global-auth-url"))?;
    contains(&format!("{:#}", check().err().context("a global restriction has passed")?), "would be lost")?;
    context.kubectl("annotate ingress i1 -n moved konghq.com/plugins=key")?;
    contains(&format!("{:#}", check().err().context("a closed Ingress has passed")?), "would be closed")?;
    let told =
        context.eventually("an Event", || contains(&context.kubectl("get events -n moved")?, "konghq.com/plugins"));
    told.map(drop)
}
