//! The settings of `flags.yaml` take effect, and those that cannot are reported or refused.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use image::Tool;
use qemu::drivers::namespace;
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};

pub(super) fn settings() -> Result<Value> {
    Ok(apimachinery::yaml::document(include_str!("flags.yaml"))?.tree)
}

/// Needs the running pod `first`.
pub(super) fn check(context: &Context) -> Result<()> {
    kubelet(context)?;
    admission(context)?;
    tokens(context)?;
    let lease = context.get("-n kube-system lease kube-scheduler")?;
    ensure!(lease["spec"]["leaseDurationSeconds"] == 22, "the scheduler ignores its flag: {lease}");
    image::ensure_tools(&[Tool::new("openssl", "openssl")])?;
    let node = namespace::node_namespace(&context.cluster, context.node());
    linux::netns::run_in(&node, || tls().and_then(|()| store_metrics()))??;
    serving_certificate(context)?;
    reports(context)
}

fn kubelet(context: &Context) -> Result<()> {
    let name = &context.node().name;
    let node = context.get(&format!("node {name}"))?;
    ensure!(node["status"]["capacity"]["pods"] == "250", "the flag must override the field: {node}");
    contains(&node["status"]["allocatable"]["cpu"].to_string(), "800m")?;
    contains(&node["spec"]["taints"].to_string(), r#""value":"c""#)?;
    // Nobody has approved this request, yet the kubelet answers.
    context.eventually("a request for a certificate", || contains(&context.kubectl("get csr")?, "kubelet-serving"))?;
    contains(&context.kubectl(&format!("get --raw /api/v1/nodes/{name}/proxy/configz"))?, r#"["169.254.20.10"]"#)
}

/// Once its request is approved, the kubelet presents the certificate that it got for it.
fn serving_certificate(context: &Context) -> Result<()> {
    let requests = "csr --field-selector spec.signerName=kubernetes.io/kubelet-serving";
    for name in context.kubectl(&format!("get {requests} -o name"))?.lines() {
        context.kubectl(&format!("certificate approve {name}"))?;
    }
    let node = namespace::node_namespace(&context.cluster, context.node());
    context.eventually("the new certificate", || {
        let template = "{{range.items}}{{.status.certificate|base64decode}}{{end}}";
        let issued = context.kubectl(&format!("get {requests} -o go-template={template}"))?;
        let said = linux::netns::run_in(&node, || handshake(10250, &[]))??;
        contains(&issued, said.split("CERTIFICATE-----").nth(1).context("no certificate was presented")?)
    })?;
    Ok(())
}

fn admission(context: &Context) -> Result<()> {
    let overrides = json!({"spec": {"runtimeClassName": "absent"}});
    let pod = context.kubectl(&format!("run tried --image=none --dry-run=server -o yaml --overrides={overrides}"))?;
    let added = ["tolerationSeconds: 30\n", "tolerationSeconds: 40\n", "kubernetes.io/os: linux"];
    added.iter().try_for_each(|part| contains(&pod, part))
}

fn tokens(context: &Context) -> Result<()> {
    contains(&context.kubectl("get --raw /.well-known/openid-configuration")?, "https://keys.example/jwks")?;
    for (asked, expected) in [("3607s", 3607), ("24h", 7200)] {
        let bound = "--bound-object-kind=Pod --bound-object-name=first";
        let token = context.kubectl(&format!("create token default --duration={asked} {bound}"))?;
        let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).context("a token without claims")?)?;
        let claims: Value = serde_json::from_slice(&claims)?;
        ensure!(claims["exp"] == claims["iat"].as_i64().unwrap_or_default() + expected, "for {asked}: {claims}");
    }
    Ok(())
}

fn handshake(port: u16, flags: &[&str]) -> Result<String> {
    let mut openssl = Command::new("openssl");
    let output = openssl.args(["s_client", "-connect", &format!("127.0.0.1:{port}")]).args(flags).output()?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn tls() -> Result<()> {
    for port in [6443, 10250] {
        contains(&handshake(port, &["-tls1_2"])?, "alert protocol version")?;
        contains(&handshake(port, &["-tls1_3"])?, "New, TLSv1.3")?;
    }
    for (name, fits) in [("any.k8s.example", true), ("e2esettings-1.lab.example", true), ("k8s.example", false)] {
        let said = handshake(6443, &["-verify_hostname", name])?;
        ensure!(said.contains("hostname mismatch") != fits, "{name}: {said}");
    }
    Ok(())
}

/// The port asks for no certificate, so it must serve no keys.
fn store_metrics() -> Result<()> {
    const UNIMPLEMENTED: &str = "grpc-status: 12";
    let cases = [("GET /metrics", "etcd_mvcc_put_total"), ("POST /etcdserverpb.KV/Range", UNIMPLEMENTED)];
    for (request, expected) in cases {
        let mut stream = TcpStream::connect("127.0.0.1:2381")?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        write!(stream, "{request} HTTP/1.1\r\nHost: store\r\nConnection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        contains(&answer, expected)?;
    }
    Ok(())
}

fn reports(context: &Context) -> Result<()> {
    let file = context.cluster.machine_config(context.node()).display().to_string();
    let commands: [&[&str]; 3] =
        [&["validate", "-f", &file], &["apply-config", "--dry-run", "-f", &file], &["patch", "--dry-run"]];
    for command in commands {
        let with = |patch| context.cortenctl(&[command, &["-p", patch]].concat());
        let answer = with("cluster: {apiServer: {extraArgs: {goaway-chance: 0.001}}}")?;
        contains(&answer, "warning: cluster.apiServer.extraArgs.goaway-chance: has no effect yet")?;
        contains(&answer, "warning: machine.kubelet.extraArgs.cloud-provider: has no effect yet")?;
        ensure!(answer.matches("warning").count() == 2, "{answer}");
        refused(with("machine: {kubelet: {extraArgs: {max-pod: 5}}}"), "unknown flag (did you mean max-pods?)")?;
        refused(with("cluster: {apiServer: {extraArgs: {authorization-config: /x}}}"), "is not supported: use RBAC")?;
    }
    // Only the machine can find these faults.
    for patch in [
        "machine: {kubelet: {extraArgs: {image-gc-high-threshold: 10}}}",
        "cluster: {apiServer: {extraArgs: {secure-port: 70000}}}",
        "cluster: {apiServer: {extraArgs: {kubelet-certificate-authority: /var/lib/rancher/ca.crt}}}",
        "cluster: {controllerManager: {extraArgs: {leader-elect-renew-deadline: 1m}}}",
        "cluster: {scheduler: {extraArgs: {leader-elect-renew-deadline: 1m}}}",
        "cluster: {etcd: {extraArgs: {heartbeat-interval: 5000}}}",
    ] {
        refused(context.cortenctl(&["patch", "-p", patch]), "would not start")?;
    }
    Ok(())
}
