//! The settings of a machine take effect: registries, sysctls, time and log servers, and those of the control plane.

mod brought;
pub mod clock;
mod flags;
mod ntp;
pub mod registry;
pub mod renewal;

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::tls::{ClientAuth, server_config};
use pki::{Ca, IssueRequest, Usage};
use qemu::drivers::namespace::{self, BRIDGE_ADDRESS};
use qemu::{down, up};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use super::apply::{contains, refused};
use crate::context::Context;
use crate::scenarios::operations::inspect;
use registry::Registry;

const CLUSTER: &str = "e2esettings";
/// Ports of the test's servers, on the bridge of the cluster's own network.
const MIRROR: u16 = 5000;
const STRANGER: u16 = 5001;
const LOGS: u16 = 5170;
const NTP: u16 = 123;
const SYSCTL: &str = "net.ipv4.tcp_keepalive_time";
const GATES: &str = "RotateKubeletServerCertificate=true,GenericWorkload=false";
const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
/// Only the second scheduler profile takes this pod, and only the mirror has its image.
const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME}
spec:
  schedulerName: second
  containers: [{name: c, image: "NAME.invalid/web:1", args: [sleep]}]
"#;

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    down::down(CLUSTER)?;
    let cluster = up::configure(CLUSTER, context.cluster.driver, 1, &context.artifacts)?;
    let outcome = on_it(&Context { cluster, artifacts: context.artifacts.clone() });
    down::down(CLUSTER)?;
    outcome
}

/// Merges a patch into the node's configuration file, which it reads at its first boot.
fn configure(context: &Context, patch: &Value) -> Result<()> {
    let file = context.cluster.machine_config(context.node());
    let config = apimachinery::patch::merge(serde_json::from_slice(&fs::read(&file)?)?, patch)?;
    Ok(fs::write(&file, serde_json::to_vec_pretty(&config)?)?)
}

fn on_it(context: &Context) -> Result<()> {
    context.driver().prepare(&context.cluster, &context.artifacts)?;
    let bind = || -> std::io::Result<_> {
        let tcp = |port| TcpListener::bind((BRIDGE_ADDRESS, port));
        let udp = |port| UdpSocket::bind((BRIDGE_ADDRESS, port));
        Ok((tcp(MIRROR)?, tcp(STRANGER)?, tcp(LOGS)?, udp(NTP)?))
    };
    let (mirror, stranger, logs, time) = linux::netns::run_in(&namespace::segment(&context.cluster), bind)??;
    let runtime = Runtime::new()?;
    let (tls, acceptor) = certificates(context)?;
    let registry = Registry::new(format!("https://{BRIDGE_ADDRESS}:{MIRROR}"), &context.artifacts.image.test_web)?;
    let overheard = watch::Sender::new(Vec::new());
    runtime.spawn(registry.serve(mirror, acceptor));
    runtime.spawn(registry::serve_stranger(stranger, overheard.clone()));
    let seconds_ahead = std::sync::Arc::default();
    runtime.spawn(ntp::serve_ahead(time, std::sync::Arc::clone(&seconds_ahead)));
    configure(context, &settings(&tls))?;
    configure(context, &flags::settings()?)?;
    configure(context, &brought::settings(context)?)?;
    context.boot_again()?;

    pull_and_remove(context)?;
    pull(context, "first")?;
    mounts_of_pods(context)?;
    nri_listens(context)?;
    inspect::support(context)?;
    let overheard = overheard.borrow().clone();
    ensure!(!overheard.is_empty() && !overheard.contains(&true), "the stranger got credentials: {overheard:?}");
    let lease = context.get("-n kube-system lease kube-controller-manager")?;
    ensure!(lease["spec"]["leaseDurationSeconds"] == 21, "the controller manager ignores its flag: {lease}");
    let time = context.cortenctl(&["time"])?;
    ensure!(time.contains("observing") && time.contains("10.5.0.1:123"), "cortenctl time says:\n{time}");
    let report = context.cortenctl(&["boot-report"])?;
    for name in ["vm.no_such_sysctl", "no_such_module"] {
        ensure!(report.lines().any(|l| l.contains("FAILED") && l.contains(name)), "no {name} in:\n{report}");
    }
    ensure!(sysctl(context, SYSCTL)? == "611", "{SYSCTL} is not set");
    contains(&context.cortenctl(&["logs", "audit"])?, r#""level":"RequestResponse""#)?;
    expect_log_of(&logs, "kubelet")?;
    flags::check(context)?;
    brought::kubelet_port(context)?;
    feature_gates(context)?;
    kernel_arguments_need_an_esp(context, &report)?;
    sysctls_of_new_links(context)?;
    removed_settings_leave_no_trace(context)?;
    clock::refuses_years(context, &seconds_ahead)
}

/// All four components have started with their gates, or the pod would not have run.
fn feature_gates(context: &Context) -> Result<()> {
    let watch = "/api/v1/namespaces?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&timeoutSeconds=1";
    contains(&context.kubectl_fails(&format!("get --raw {watch}"))?, "unless the WatchList feature gate is enabled")?;
    let kubelet = context.kubectl(&format!("get --raw /api/v1/nodes/{}/proxy/configz", context.node().name))?;
    contains(&kubelet, r#""featureGates":{"NodeSwap":true,"ReduceDefaultCrashLoopBackOffDecay":true}"#)?;
    let patch = "cluster:\n  scheduler:\n    extraArgs: {feature-gates: GenericWorkload=true}";
    let reason = "patch 1:3: cluster.scheduler.extraArgs.feature-gates: cannot set feature gate GenericWorkload";
    refused(context.cortenctl(&["patch", "--patch", patch]), reason)?;
    wrong_files(context)?;
    encryption_keys(context)
}

fn wrong_files(context: &Context) -> Result<()> {
    let short_key = encryption(&[("one", "abcd")]);
    for (part, section, field, value, reason) in [
        ("machine", "kubelet", "extraConfig", json!({"podsPerCore": -1}), "podsPerCore"),
        ("cluster", "proxy", "config", json!({"mdoe": "nftables"}), "mdoe"),
        ("cluster", "scheduler", "config", json!({"profils": 1}), "profils"),
        ("cluster", "apiServer", "auditPolicy", json!({"rules": [{"level": "Metdata"}]}), "Metdata"),
        ("cluster", "apiServer", "authenticationConfig", json!({"jwt": [{"issuer": {"urll": "x"}}]}), "urll"),
        ("cluster", "apiServer", "encryptionConfiguration", short_key, "secret"),
    ] {
        let patch = json!({part: {section: {field: value}}}).to_string();
        let error = context.cortenctl(&["patch", "--patch", &patch]).err().context(patch)?.to_string();
        [&format!("{part}.{section}: "), &format!("would not start: {field}"), reason]
            .iter()
            .try_for_each(|part| contains(&error, part))?;
    }
    Ok(())
}

fn encryption(keys: &[(&str, &str)]) -> Value {
    let keys: Vec<Value> = keys.iter().map(|(name, secret)| json!({"name": name, "secret": secret})).collect();
    json!({"resources": [{"resources": ["secrets"], "providers": [{"secretbox": {"keys": keys}}, {"identity": {}}]}]})
}

/// A key must not vanish without a word, least of all at the end of a trial.
fn encryption_keys(context: &Context) -> Result<()> {
    let patch = json!({"cluster": {"apiServer": {"encryptionConfiguration": encryption(&[("new", KEY)])}}}).to_string();
    refused(
        context.cortenctl(&["patch", "--patch", &patch, "--mode=try"]),
        "a trial cannot change encryptionConfiguration",
    )?;
    refused(context.cortenctl(&["patch", "--patch", &patch]), "with the key old and would be lost")?;
    contains(&context.cortenctl(&["patch", "--patch", &patch, "--dry-run", "--force"])?, "would be lost")
}

/// The sysctl of a link can only be set after the link that comes with it.
fn sysctls_of_new_links(context: &Context) -> Result<()> {
    const OF_BRIDGE: &str = "net.ipv4.conf.br9.arp_ignore";
    let bridge = json!({"interface": "br9", "bridge": {"interfaces": ["absent0"]}});
    let link = json!([{"op": "add", "path": "/machine/network/interfaces/-", "value": bridge}]).to_string();
    let setting = json!({"machine": {"sysctls": {OF_BRIDGE: "2"}}}).to_string();
    contains(&context.cortenctl(&["patch", "--patch", &setting])?, &format!("sysctls: {OF_BRIDGE}: "))?;
    context.cortenctl(&["patch", "--patch", &link])?;
    context.eventually("the link's sysctl", || contains(&sysctl(context, OF_BRIDGE)?, "2")).map(drop)
}

fn kernel_arguments_need_an_esp(context: &Context, boot_report: &str) -> Result<()> {
    const NOTE: &str = "machine.kernel.args has no effect";
    contains(boot_report, NOTE)?;
    contains(&context.cortenctl(&["patch", "--dry-run", "--patch", "machine: {kernel: {args: [nosmt]}}"])?, NOTE)
}

fn removed_settings_leave_no_trace(context: &Context) -> Result<()> {
    // The bridge's namespace still has the kernel's default.
    let original = linux::netns::run_in(&namespace::segment(&context.cluster), || linux::sysctl::get(SYSCTL))??;
    let removal = json!({"machine": {"sysctls": {SYSCTL: null}, "registries": {"mirrors": {"second.invalid": null}}}});
    context.cortenctl(&["patch", "--patch", &removal.to_string()])?;
    context.eventually("the sysctl's original value", || {
        let value = sysctl(context, SYSCTL)?;
        ensure!(value == original, "it is {value} instead of {original}");
        Ok(())
    })?;
    pull(context, "second")
}

fn settings(tls: &Value) -> Value {
    let at = |port| format!("{BRIDGE_ADDRESS}:{port}");
    let endpoints = [format!("http://{}/v2", at(STRANGER)), format!("https://{}{}", at(MIRROR), registry::ROOT)];
    let auth = json!({"username": registry::USERNAME, "password": registry::PASSWORD});
    json!({
        "machine": {
            "registries": {
                "mirrors": {
                    "*": {"endpoints": endpoints, "overridePath": true, "skipFallback": true},
                    "second.invalid": {"endpoints": [format!("http://{}", at(STRANGER))], "skipFallback": true},
                },
                "config": {at(MIRROR): {"auth": auth, "tls": tls}},
            },
            "nri": {"enabled": true},
            "time": {"disabled": false, "servers": [BRIDGE_ADDRESS]},
            "sysctls": {SYSCTL: "611", "vm.no_such_sysctl": "1"},
            "kernel": {"modules": [{"name": "no_such_module"}], "args": ["no_such_argument=1"]},
            "kubelet": {
                "extraArgs": {"feature-gates": "NodeSwap=true"},
                "extraConfig": {"featureGates": {"ReduceDefaultCrashLoopBackOffDecay": true}},
            },
            "network": {"extraHostEntries": [{"ip": BRIDGE_ADDRESS, "aliases": ["logs.invalid"]}]},
            "logging": {"destinations": [{"endpoint": format!("tcp://logs.invalid:{LOGS}")}]},
        },
        "cluster": {
            "apiServer": {
                "authenticationConfig": {"anonymous": {"enabled": false}},
                "auditPolicy": {"rules": [{"level": "RequestResponse", "verbs": ["create"], "namespaces": ["default"]}]},
                "encryptionConfiguration": encryption(&[("old", KEY)]),
                "extraArgs": {"feature-gates": "WatchList=false"},
            },
            "controllerManager": {"extraArgs": {"leader-elect-lease-duration": "21s", "feature-gates": GATES}},
            "scheduler": {"config": {"profiles": [{"schedulerName": "second"}]}, "extraArgs": {"feature-gates": GATES}},
        },
    })
}

/// Creates a CA, and returns the TLS settings of the node and of the mirror, which demands a client certificate.
fn certificates(context: &Context) -> Result<(Value, TlsAcceptor)> {
    let ca = Ca::generate("mirror")?;
    let request = IssueRequest { common_name: "mirror".into(), valid_for_days: 1, ..IssueRequest::default() };
    let server =
        ca.issue(IssueRequest { ips: vec![BRIDGE_ADDRESS.into()], usage: Usage::Server, ..request.clone() })?;
    let client = ca.issue(request)?;
    let [cert, key, authority] = ["mirror.crt", "mirror.key", "ca.crt"].map(|name| context.cluster.folder.join(name));
    for (path, pem) in [(&cert, server.cert_pem.as_str()), (&key, &server.key_pem), (&authority, ca.cert_pem())] {
        fs::write(path, pem)?;
    }
    daemon::tls::install_provider();
    let acceptor = server_config(&cert, &key, Some(&authority), ClientAuth::Required, &[b"http/1.1"])?.into();
    let identity = json!({"crt": STANDARD.encode(client.cert_pem), "key": STANDARD.encode(client.key_pem)});
    Ok((json!({"ca": STANDARD.encode(ca.cert_pem()), "clientIdentity": identity}), acceptor))
}

/// Runs a pod whose image is from the registry `<name>.invalid`.
fn pull(context: &Context, name: &str) -> Result<()> {
    context.eventually("the default service account", || context.apply(&POD.replace("NAME", name)).map(drop))?;
    let waited = context.kubectl(&format!("wait --for=condition=Ready pod/{name} --timeout=60s"));
    waited.map(drop).with_context(|| context.kubectl("get events").unwrap_or_default())
}

/// `cortenctl images pull` uses the mirror and its credentials too.
fn pull_and_remove(context: &Context) -> Result<()> {
    const IMAGE: &str = "manual.invalid/web:1";
    for (action, is_present) in [("pull", true), ("remove", false)] {
        context.cortenctl(&["images", action, IMAGE])?;
        let images = inspect::rows(context, "images")?;
        ensure!(images.iter().any(|row| row["image"] == IMAGE) == is_present, "after {action}: {images:?}");
    }
    Ok(())
}

fn mounts_of_pods(context: &Context) -> Result<()> {
    for (words, is_shown) in [("mounts", false), ("mounts --all", true)] {
        let mounts = inspect::rows(context, words)?;
        let is_of_pod = |row: &Value| row["mountPoint"].as_str().is_some_and(|path| path.contains("/kubelet/pods/"));
        ensure!(mounts.iter().any(is_of_pod) == is_shown, "{words}: {mounts:?}");
    }
    Ok(())
}

fn nri_listens(context: &Context) -> Result<()> {
    let node = namespace::node_namespace(&context.cluster, context.node());
    let sockets = linux::netns::run_in(&node, || fs::read_to_string("/proc/thread-self/net/unix"))??;
    contains(&sockets, "/run/nri/nri.sock")
}

fn sysctl(context: &Context, name: &str) -> Result<String> {
    let node = namespace::node_namespace(&context.cluster, context.node());
    Ok(linux::netns::run_in(&node, || linux::sysctl::get(name))??)
}

fn expect_log_of(server: &TcpListener, service: &str) -> Result<()> {
    // The node has been logging since it booted, so its connection is waiting.
    server.set_nonblocking(true)?;
    let (stream, _) = server.accept().context("the log server has no client")?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    for line in BufReader::new(stream).lines() {
        let record: Value = serde_json::from_str(&line.with_context(|| format!("no log of {service}"))?)?;
        if record["service"] == service && record["host"] == format!("{CLUSTER}-1") {
            return Ok(());
        }
    }
    bail!("the node hung up without a log of {service}")
}
