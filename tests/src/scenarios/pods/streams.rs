//! Connections proxied by the API server: exec and port-forward over WebSocket and SPDY, proxy subresources and kubelet
//! endpoints.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use qemu::kubectl::{kubectl, output};

use super::workload;
use crate::context::Context;

/// Environment variables that control kubectl's use of WebSockets.
const WEBSOCKETS: [&str; 2] = ["KUBECTL_REMOTE_COMMAND_WEBSOCKETS", "KUBECTL_PORT_FORWARD_WEBSOCKETS"];

pub fn run(context: &Context) -> Result<()> {
    workload::bring_up(context)?;
    let declared = &context.get(&format!("node {}", context.node().name))?["status"]["declaredFeatures"];
    ensure!(declared[0] == "ExtendWebSocketsToKubelet", "the API server would translate: {declared}");
    sessions(context)?;
    proxying(context)?;
    node(context)?;
    workload::take_down(context)
}

/// A step of `upstream_kubelet`. That kubelet declares no features, so the API server translates WebSockets for it.
pub fn translated(context: &Context) -> Result<()> {
    workload::bring_up(context)?;
    sessions(context)?;
    workload::take_down(context)
}

fn sessions(context: &Context) -> Result<()> {
    ["true", "false"].into_iter().try_for_each(|websockets| {
        let done = commands(context, websockets).and_then(|()| forwarding(context, "deployment/web", websockets));
        done.with_context(|| format!("with WebSocket {websockets}"))
    })
}

/// A command's output and exit code arrive.
fn commands(context: &Context, websockets: &str) -> Result<()> {
    let exec = |args: &[&str]| {
        let mut command = context.kubectl_command();
        command.envs(WEBSOCKETS.map(|name| (name, websockets)));
        output(command.args(["exec", "client", "--"]).args(args))
    };
    let text = exec(&["/test-web", "cat", "/etc/greeting/text"])?;
    ensure!(text.contains("hello from a file"), "exec: {text:?}");
    let mut echo = context.kubectl_command();
    echo.envs(WEBSOCKETS.map(|name| (name, websockets))).args([
        "-v=6",
        "exec",
        "-i",
        "client",
        "--",
        "/test-web",
        "echo",
    ]);
    let mut child = echo.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("no stdin")?.write_all(b"to the end")?;
    let ended = child.wait_with_output()?;
    let log = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.stdout == b"to the end" && !log.contains("fallback"), "the end of the input: {ended:?}");
    let Err(failure) = exec(&["/test-web", "exit", "7"]) else { anyhow::bail!("exit 7 counts as success") };
    ensure!(format!("{failure:#}").contains("exit code 7"), "exec's exit code: {failure:#}");
    let mut missing = context.kubectl_command();
    missing.envs(WEBSOCKETS.map(|name| (name, websockets))).args(["exec", "client", "--", "/no-such-program"]);
    let ended = missing.output()?;
    // Docker writes this error to the command's standard output.
    let text = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).to_lowercase();
    ensure!(!ended.status.success() && text.contains("no such file"), "a missing program ({}): {text}", ended.status);
    Ok(())
}

/// Several connections to several ports over one session.
pub fn forwarding(context: &Context, target: &str, websockets: &str) -> Result<()> {
    let mut command = kubectl(&context.cluster);
    command.envs(WEBSOCKETS.map(|name| (name, websockets))).args(["port-forward", target, ":8080", ":8080"]);
    let mut session = Session(command.stdout(Stdio::piped()).spawn().context("kubectl port-forward")?);
    let mut lines = BufReader::new(session.0.stdout.take().context("no stdout")?).lines();
    let mut ports = Vec::new();
    while ports.len() < 2 {
        let line = lines.next().context("kubectl port-forward ended")??;
        // Forwarding from 127.0.0.1:41234 -> 8080
        let port = line.split("127.0.0.1:").nth(1).and_then(|rest| rest.split(' ').next()?.parse::<u16>().ok());
        ports.extend(port);
    }
    for port in ports.iter().chain(&ports) {
        let mut stream = TcpStream::connect(("127.0.0.1", *port))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        ensure!(response.contains(" 200 ") && response.contains("web-"), "port {port} answers {response:?}");
    }
    Ok(())
}

/// A background kubectl, killed on drop.
struct Session(Child);

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn proxying(context: &Context) -> Result<()> {
    let pods = context.get("pods -l app=web")?;
    let pod = pods["items"][0]["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let namespace = "/api/v1/namespaces/default";
    for path in [
        format!("{namespace}/pods/{pod}/proxy/"),
        format!("{namespace}/pods/{pod}:8080/proxy/"),
        format!("{namespace}/pods/http:{pod}:http/proxy/"),
        format!("{namespace}/services/web:http/proxy/"),
        format!("{namespace}/services/web:80/proxy/"),
    ] {
        let response = context.kubectl(&format!("get --raw {path}"))?;
        ensure!(response.starts_with("web-"), "{path} answers {response:?}");
    }
    let missing = context.kubectl_fails(&format!("get --raw {namespace}/services/web:nothing/proxy/"))?;
    ensure!(missing.contains("no endpoints available for service \"web:nothing\""), "{missing}");
    let closed = context.kubectl_fails(&format!("get --raw {namespace}/pods/{pod}:1/proxy/"))?;
    ensure!(closed.contains("error trying to reach service"), "{closed}");
    Ok(())
}

fn node(context: &Context) -> Result<()> {
    let node = format!("/api/v1/nodes/{}/proxy", context.node().name);
    let raw = |path: &str| context.kubectl(&format!("get --raw {node}{path}"));
    for (path, expected) in [
        ("/healthz", "ok"),
        ("/configz", "\"kubeletconfig\""),
        ("/configz", "\"apiVersion\":\"kubelet.config.k8s.io/v1beta1\""),
        ("/configz", "\"kind\":\"KubeletConfiguration\""),
        ("/pods", "\"client\""),
        ("/runningpods/", "\"client\""),
        ("/stats/summary", "\"podRef\""),
        ("/metrics", "kubelet_running_pods"),
        ("/metrics/cadvisor", "container_cpu_usage_seconds_total"),
        ("/metrics/resource", "resource_scrape_error 0"),
        ("/metrics/probes", "probe_type=\"Readiness\""),
    ] {
        let response = raw(path)?;
        ensure!(response.contains(expected), "{path} answers {response:?}");
    }
    let log = raw("/logs/?query=kubelet&tailLines=2&timeout=20s")?;
    ensure!(log.lines().count() == 2, "the kubelet's last two lines are {log:?}");
    let refusal = context.create_raw(&format!("{node}/pods"), "{}").err().context("/pods takes a POST")?;
    ensure!(format!("{refusal:#}").contains("MethodNotAllowed"), "POST /pods: {refusal:#}");
    let command = "/test-web+cat+/etc/greeting/text";
    let output = context.create_raw(&format!("{node}/run/default/client/client?cmd={command}"), "{}")?;
    ensure!(output.contains("hello from a file"), "run: {output:?}");
    Ok(())
}
