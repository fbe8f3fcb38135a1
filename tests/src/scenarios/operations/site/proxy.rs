//! The machine reaches a server with a private CA through tinyproxy, which asks for a password. There is no other way:
//! the server listens on a loopback address beside the proxy, and only the proxy can resolve its name.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::tls::{ClientAuth, server_config};
use pki::{Ca, IssueRequest, Usage};
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use qemu::kubectl::output;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

use super::clients;
use super::servers::{Server, Site};
use crate::context::Context;
use crate::scenarios::config::apply::contains;
use crate::scenarios::config::settings::registry::{self, Registry};
use crate::scenarios::operations::inspect;

pub(super) const HOST: &str = "far.example";
/// Another name in the server's certificate.
pub(super) const SERVICE_HOST: &str = "receiver.default.svc";
/// The server, which is a registry. As a log destination it answers every request with 401.
const SERVER: &str = "far.example:5443";
const PORT: u16 = 5443;
const PASSWORD: &str = "password-of-the-proxy";
/// A destination is reported after it has failed for a minute.
const REPORT_LIMIT: Duration = Duration::from_secs(180);

/// An image that can be pulled only through the proxy.
pub const IMAGE: &str = "far.example:5443/cache/web:1";

/// The proxy and the server behind it, which run until this is dropped.
pub struct Proxy {
    /// The section `machine` with which a machine reaches the server.
    pub settings: Value,
    _tinyproxy: Server,
    pub(super) runtime: Runtime,
    /// Has the server's certificate.
    pub(super) acceptor: TlsAcceptor,
}

pub fn start(context: &Context, site: &Site) -> Result<Proxy> {
    output(&mut site.command("ip link set lo up"))?;
    let runtime = Runtime::new()?;
    let (ca, acceptor) = start_server(context, &runtime)?;
    fs::write(site.root.join("etc/hosts"), format!("127.0.0.1 localhost {HOST}\n"))?;
    fs::write(site.root.join("etc/nsswitch.conf"), "hosts: files\n")?;
    let settings = format!("Listen {BRIDGE_ADDRESS}\nPort 3128\nLogLevel Connect\nBasicAuth corten {PASSWORD}\n");
    let tinyproxy = site.start("tinyproxy", "-d -c /tinyproxy.conf", &settings)?;

    let url = format!("http://corten:{PASSWORD}@{BRIDGE_ADDRESS}:3128");
    let auth = json!({"username": registry::USERNAME, "password": registry::PASSWORD});
    let settings = json!({
        "proxy": {"httpProxy": url, "httpsProxy": url},
        "trustedRoots": [STANDARD.encode(ca.cert_pem())],
        "registries": {"config": {SERVER: {"auth": auth}}},
    });
    Ok(Proxy { settings, _tinyproxy: tinyproxy, runtime, acceptor })
}

pub fn run(context: &Context, site: &Site) -> Result<()> {
    let proxy = start(context, site)?;
    let loki = |host: &str| json!({"endpoint": format!("https://{host}"), "format": "loki"});
    let patch = |machine: Value| context.cortenctl(&["patch", "--patch", &json!({"machine": machine}).to_string()]);
    let mut settings = proxy.settings.clone();
    settings["logging"] = json!({"destinations": [loki(SERVER), loki("kubernetes.default.svc")]});
    patch(settings)?;

    context.eventually("a pull through the proxy", || context.cortenctl(&["images", "pull", IMAGE]).map(drop))?;
    context.kubectl(&format!("run proxied --image={IMAGE} --image-pull-policy=Always -- sleep"))?;
    context.kubectl("wait --for=condition=Ready pod/proxied --timeout=90s")?;
    only_the_runtime_has_the_password()?;
    inspect::support(context)?;

    let destinations = || context.health_check(context.node(), "destinations");
    context.within(REPORT_LIMIT, "warnings about both log destinations", || {
        let line = destinations();
        contains(&line, "Warning")?;
        // Only the server can give this answer, so telemetry has used the proxy and trusts the private CA.
        contains(&line, "it answers 401")?;
        // Only the API server can cause this error, so telemetry has resolved the Service and bypassed the proxy.
        contains(&line, "https://kubernetes.default.svc has been failing")?;
        contains(&line, "failed to verify certificate")
    })?;
    patch(json!({"logging": null}))?;
    context.eventually("the end of the warnings", || contains(&destinations(), "no external server keeps failing"))?;
    clients::run(context, &proxy)
}

/// Starts the registry, and returns its CA and its TLS configuration.
fn start_server(context: &Context, runtime: &Runtime) -> Result<(Ca, TlsAcceptor)> {
    let ca = Ca::generate("site")?;
    let request = IssueRequest { common_name: HOST.into(), valid_for_days: 1, ..IssueRequest::default() };
    let server =
        ca.issue(IssueRequest { dns_names: vec![HOST.into(), SERVICE_HOST.into()], usage: Usage::Server, ..request })?;
    let [cert, key] = ["far.crt", "far.key"].map(|name| context.cluster.folder.join(name));
    fs::write(&cert, &server.cert_pem)?;
    fs::write(&key, &server.key_pem)?;
    daemon::tls::install_provider();
    let acceptor: TlsAcceptor = server_config(&cert, &key, None, ClientAuth::None, &[b"http/1.1"])?.into();
    let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, PORT));
    let listener = linux::netns::run_in(&segment(&context.cluster), bind)?.context("binding the registry's port")?;
    let registry = Registry::new(format!("https://{SERVER}"), &context.artifacts.image.test_web)?;
    runtime.spawn(registry.serve(listener, acceptor.clone()));
    Ok((ca, acceptor))
}

/// Looks at all processes of this host, among which are those of the machine and of its pods.
fn only_the_runtime_has_the_password() -> Result<()> {
    let mut holders = Vec::new();
    for process in fs::read_dir("/proc")?.flatten() {
        let read =
            |name| String::from_utf8_lossy(&fs::read(process.path().join(name)).unwrap_or_default()).into_owned();
        ensure!(!read("cmdline").contains(PASSWORD), "the password is an argument of {}", read("comm"));
        if read("environ").contains(PASSWORD) {
            holders.push(read("comm"));
        }
    }
    let is_runtime = |name: &String| ["containerd", "crun", "runc"].iter().any(|own| name.starts_with(own));
    ensure!(!holders.is_empty() && holders.iter().all(is_runtime), "the password is known to {holders:?}");
    Ok(())
}
