//! Cluster DNS as the resolvers of glibc and musl in a pod see it, with upstream servers on the bridge: search paths,
//! large answers, the cache, TLS, and the ConfigMap with its mistakes.

mod coredns;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Result, ensure};
use daemon::tls::{ClientAuth, certified_key, server_config_with};
use image::Tool;
use pki::{Ca, IssueRequest, Usage};
use qemu::drivers::namespace::{self, BRIDGE_ADDRESS};
use qemu::kubectl::output;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio_rustls::rustls::sign::SingleCertAndKey;

use crate::context::Context;
use crate::scenarios::config::apply::contains;
use crate::support::name_server::{ADDRESS, NameServer};

const LIMIT: Duration = Duration::from_secs(90);
/// Each C library, with the compiler that links it and that compiler's package.
const LIBRARIES: [(&str, &str, &str); 2] = [("glibc", "gcc", "gcc"), ("musl", "musl-gcc", "musl-tools")];

/// Prints the addresses of its argument, or why there are none.
const PROGRAM: &str = r#"
#include <netdb.h>
#include <stdio.h>
int main(int count, char **arguments) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
    char text[64];
    int error = getaddrinfo(arguments[1], 0, &hints, &found);
    if (error) return puts(error == EAI_AGAIN ? "failure" : "none") < 0;
    for (; found; found = found->ai_next)
        if (!getnameinfo(found->ai_addr, found->ai_addrlen, text, sizeof text, 0, 0, NI_NUMERICHOST)) puts(text);
}
"#;

const OBJECTS: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: resolvers}
spec:
  terminationGracePeriodSeconds: 0
  dnsConfig: {searches: [first.test, second.test]}
  containers:
  - {name: c, image: corten.local/test-web:v1, args: [sleep], volumeMounts: [{name: programs, mountPath: /programs}]}
  volumes: [{name: programs, hostPath: {path: /var/resolvers}}]
---
apiVersion: v1
kind: Service
metadata: {name: many}
spec: {clusterIP: None}
---
apiVersion: v1
kind: Service
metadata: {name: outside}
spec: {type: ExternalName, externalName: alias.test}
";

/// A name, and what glibc and musl make of it. `found` stands for the address that upstream servers give.
const NAMES: &[(&str, [&str; 2])] = &[
    ("outside", ["found", "found"]),
    // The first outside search domain gives the answer that the name says, and the second has an address.
    ("nxdomain", ["found", "found"]),
    ("nodata", ["found", "none"]),
    ("servfail", ["found", "failure"]),
    // glibc would stop at REFUSED, but gets SERVFAIL.
    ("refused", ["found", "failure"]),
    // A namespace is a name without addresses too.
    ("kube-public", ["found", "none"]),
    ("git.own.test.", ["192.0.2.7", "192.0.2.7"]),
    ("six.lab.", ["2001:db8::6", "2001:db8::6"]),
    ("other.lab.", ["none", "none"]),
];

pub fn run(context: &Context) -> Result<()> {
    let programs = compile(context)?;
    let servers = Servers::start(context)?;
    context.apply(OBJECTS)?;
    let endpoints: Vec<Value> = (1..=60).map(|last| json!({"addresses": [format!("198.51.100.{last}")]})).collect();
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "many", "labels": {"kubernetes.io/service-name": "many"}}, "endpoints": endpoints});
    context.apply(&slice.to_string())?;
    configure(context, &servers.settings)?;
    context.kubectl("wait --for=condition=Ready pod/resolvers --timeout=120s")?;
    let outcome = resolvers(context)
        .and_then(|()| cache(context, &servers))
        .and_then(|()| tls(context, &servers))
        .and_then(|()| mistakes(context, &servers))
        .and_then(|()| coredns::run(context));
    if outcome.is_err() {
        println!("{}", context.cortenctl(&["logs", "cluster-dns"]).unwrap_or_default());
    }
    outcome?;
    context.kubectl("delete pod/resolvers service/many service/outside endpointslice/many --timeout=60s")?;
    Ok(fs::remove_dir_all(programs)?)
}

/// Puts a static program for each library on the node's disk, and returns their directory.
fn compile(context: &Context) -> Result<PathBuf> {
    image::ensure_tools(&LIBRARIES.map(|(_, compiler, package)| Tool::new(compiler, package)))?;
    let folder = context.cluster.folder.join(format!("{}.var/resolvers", context.node().name));
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("resolve.c"), PROGRAM)?;
    for (library, compiler, _) in LIBRARIES {
        output(Command::new(compiler).args(["-static", "resolve.c", "-o", library]).current_dir(&folder))?;
    }
    Ok(folder)
}

/// The upstream servers, which stop on drop.
struct Servers {
    plain: Arc<NameServer>,
    encrypted: Arc<NameServer>,
    handshakes: Arc<AtomicUsize>,
    /// The data of a ConfigMap that uses them.
    settings: Value,
    _running: (Runtime, daemon::ShutdownTrigger),
}

impl Servers {
    fn start(context: &Context) -> Result<Servers> {
        let bind = || (UdpSocket::bind((BRIDGE_ADDRESS, 53)), TcpListener::bind((BRIDGE_ADDRESS, 853)));
        let (udp, tcp) = linux::netns::run_in(&namespace::segment(&context.cluster), bind)?;
        let ca = Ca::generate("dns")?;
        let dns_names = vec!["dns.test".to_owned()];
        let issued =
            ca.issue(IssueRequest { dns_names, usage: Usage::Server, valid_for_days: 1, ..IssueRequest::default() })?;
        let certificate = SingleCertAndKey::from(certified_key(&(issued.cert_pem + &issued.key_pem))?);
        let config = server_config_with(Arc::new(certificate), None, ClientAuth::None, &[])?;
        let runtime = Runtime::new()?;
        let (trigger, shutdown) = daemon::Shutdown::pair();
        let (plain, encrypted, handshakes): (Arc<NameServer>, Arc<NameServer>, Arc<AtomicUsize>) = Default::default();
        runtime.spawn(Arc::clone(&plain).serve_udp(udp?));
        let tcp = tcp?;
        let server = Arc::clone(&encrypted);
        let counted = Arc::clone(&handshakes);
        tcp.set_nonblocking(true)?;
        let listener = runtime.block_on(async { tokio::net::TcpListener::from_std(tcp) })?;
        runtime.spawn(daemon::accept::tls(listener, config, shutdown, move |stream, _| {
            counted.fetch_add(1, SeqCst);
            let serving = Arc::clone(&server).serve_stream(stream);
            async { drop(serving.await) }
        }));
        // Nothing listens on the first server's port.
        let forward = format!(
            "test {BRIDGE_ADDRESS}:54 {BRIDGE_ADDRESS}\n\
             private.test tls://{BRIDGE_ADDRESS} tls_servername=dns.test ca=own.crt\n\
             impostor.test tls://{BRIDGE_ADDRESS} tls_servername=other.test ca=own.crt\n"
        );
        let settings = json!({"forward": forward, "own.crt": ca.cert_pem(), "records": "git.own.test A 192.0.2.7",
            "lab.zone": "six AAAA 2001:db8::6"});
        Ok(Servers { plain, encrypted, handshakes, settings, _running: (runtime, trigger) })
    }
}

fn configure(context: &Context, data: &Value) -> Result<()> {
    let metadata = json!({"namespace": "kube-system", "name": "cluster-dns"});
    context.apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}).to_string())?;
    Ok(())
}

fn resolve(context: &Context, library: &str, name: &str) -> Result<String> {
    let printed = context.kubectl(&format!("exec resolvers -- /programs/{library} {name}"))?;
    Ok(if printed.trim() == ADDRESS.to_string() { "found" } else { printed.trim() }.to_owned())
}

fn expect(context: &Context, library: &str, name: &str, expected: &str) -> Result<()> {
    let found = resolve(context, library, name)?;
    ensure!(found == expected, "{library} resolves {name} to {found:?}, not to {expected:?}");
    Ok(())
}

fn eventually(context: &Context, name: &str, expected: &str) -> Result<()> {
    context.within(LIMIT, name, || expect(context, "glibc", name, expected)).map(drop)
}

/// Adds up the samples of the node's metrics that begin with `prefix`.
fn metric(context: &Context, prefix: &str) -> Result<f64> {
    let node = namespace::node_namespace(&context.cluster, context.node());
    let mut stream = linux::netns::run_in(&node, || TcpStream::connect("127.0.0.1:9153"))??;
    let mut page = String::new();
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    stream.read_to_string(&mut page)?;
    let samples = page.lines().filter(|line| line.starts_with(prefix));
    Ok(samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
}

fn resolvers(context: &Context) -> Result<()> {
    eventually(context, "git.own.test.", "192.0.2.7")?;
    // The answer does not fit in a datagram, and glibc asks again over TCP.
    context.within(LIMIT, "all addresses of a large Service", || {
        let found = resolve(context, "glibc", "many")?;
        ensure!(found.lines().count() == 60, "glibc has {found}");
        Ok(())
    })?;
    // musl does so since 1.2.4, and passes on 48 at most.
    let found = resolve(context, "musl", "many")?;
    ensure!((20..=48).contains(&found.lines().count()), "musl has {found}");
    // At once, because musl waits five seconds for each failure.
    std::thread::scope(|scope| {
        let row = |(name, expected): &(&str, [&str; 2])| {
            LIBRARIES.iter().zip(expected).try_for_each(|((library, ..), text)| expect(context, library, name, text))
        };
        let rows: Vec<_> = NAMES.iter().map(|names| scope.spawn(move || row(names))).collect();
        rows.into_iter().try_for_each(|row| row.join().map_err(|_| anyhow::anyhow!("panicked"))?)
    })
}

fn cache(context: &Context, servers: &Servers) -> Result<()> {
    expect(context, "glibc", "cached.test.", "found")?;
    let questions = servers.plain.questions("cached.test.");
    expect(context, "musl", "CACHED.test.", "found")?;
    ensure!(servers.plain.questions("cached.test.") == questions, "the second query was forwarded too");
    expect(context, "glibc", "brief.test.", "found")?;
    servers.plain.is_failing.store(true, SeqCst);
    context.within(LIMIT, "a stale answer", || {
        expect(context, "glibc", "brief.test.", "found")?;
        ensure!(metric(context, "coredns_cache_served_stale_total")? > 0.0, "none was counted");
        Ok(())
    })?;
    expect(context, "glibc", "new.test.", "failure")?;
    servers.plain.is_failing.store(false, SeqCst);
    let dead = format!(r#"coredns_proxy_healthcheck_failures_total{{proxy_name="forward",to="{BRIDGE_ADDRESS}:54"}}"#);
    for name in ["coredns_dns_requests_total", "coredns_cache_hits_total", "coredns_cache_entries", &dead] {
        ensure!(metric(context, name)? > 0.0, "{name} is zero");
    }
    Ok(())
}

fn tls(context: &Context, servers: &Servers) -> Result<()> {
    for name in ["a.private.test.", "b.private.test."] {
        expect(context, "glibc", name, "found")?;
        ensure!((servers.plain.questions(name), servers.encrypted.questions(name)) == (0, 1), "the way of {name}");
    }
    expect(context, "glibc", "a.impostor.test.", "failure")?;
    ensure!(servers.encrypted.questions("a.impostor.test.") == 0, "a server with another name was asked");
    ensure!(servers.handshakes.load(SeqCst) == 1, "there were {:?} connections", servers.handshakes);
    Ok(())
}

/// The last valid ConfigMap stays in force, through a restart too, until it is corrected or deleted.
fn mistakes(context: &Context, servers: &Servers) -> Result<()> {
    let with_records = |records: &str| {
        let mut settings = servers.settings.clone();
        settings["records"] = records.into();
        configure(context, &settings)
    };
    with_records("git.own.test A 192.0.2.8\nwiki.own.test A 192.0.2")?;
    context.within(LIMIT, "the Event", || {
        let events = context.kubectl("get events -n kube-system --field-selector involvedObject.name=cluster-dns")?;
        contains(&events, r#"key records, line 2: expected IPv4 address in "wiki.own.test A 192.0.2""#)
    })?;
    expect(context, "glibc", "git.own.test.", "192.0.2.7")?;
    context.cortenctl(&["services", "restart", "cluster-dns"])?;
    context.within(LIMIT, "a new process that has seen the mistake", || {
        let counts = [metric(context, "coredns_cache_entries")?, metric(context, "coredns_reload_failed_total")?];
        ensure!(counts == [0.0, 1.0], "cache entries and failed reloads: {counts:?}");
        Ok(())
    })?;
    eventually(context, "git.own.test.", "192.0.2.7")?;
    with_records("git.own.test A 192.0.2.8")?;
    eventually(context, "git.own.test.", "192.0.2.8")?;
    context.kubectl("delete configmap cluster-dns -n kube-system")?;
    // The node has no upstream servers of its own.
    eventually(context, "git.own.test.", "failure")
}
