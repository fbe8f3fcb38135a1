//! Conformance tests that use kubectl.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use client::resource::DEPLOYMENTS;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::process::Command;

use super::fixture::Fixture;
use super::{Test, table};

pub const TESTS: &[Test] = table! {
    "[sig-cli] Kubectl client Kubectl api-versions should check if v1 is in available api versions" => expect_output(&["api-versions"], &["\nv1\n"]),
    "[sig-cli] Kubectl client Kubectl cluster-info should check if Kubernetes control plane services is included in cluster-info" => expect_output(&["cluster-info"], &["Kubernetes control plane", "is running at"]),
    "[sig-cli] Kubectl client Kubectl version should check is all data is printed" => expect_output(&["version", "--output=yaml"], &["clientVersion:", "serverVersion:", concat!("gitVersion: v", apimachinery::level!()), "gitCommit:", "major: \"1\"", "minor: \""]),
    "[sig-cli] Kubectl client Kubectl diff should check if kubectl diff finds a difference for Deployments" => kubectl_diff(),
    "[sig-cli] Kubectl client Proxy server should support proxy with --port 0" => kubectl_proxy("--port=0"),
    "[sig-cli] Kubectl client Proxy server should support --unix-socket=/path" => kubectl_proxy("--unix-socket=kubectl.sock"),
};

const TIMEOUT: Duration = Duration::from_secs(30);

fn kubectl(fixture: &Fixture) -> Command {
    let mut command = Command::new("kubectl");
    let folder = fixture.kubeconfig.parent().unwrap_or(&fixture.kubeconfig);
    // kubectl keeps its caches below HOME.
    command.env("HOME", folder).env("KUBECONFIG", &fixture.kubeconfig).current_dir(folder).kill_on_drop(true);
    command
}

async fn expect_output(fixture: Fixture, arguments: &[&str], parts: &[&str]) -> Result<()> {
    let output = kubectl(&fixture).args(arguments).output().await.context("kubectl")?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{}: {stdout}{}", output.status, String::from_utf8_lossy(&output.stderr));
    for part in parts {
        ensure!(stdout.contains(part), "{part:?} is not in {stdout}");
    }
    Ok(())
}

async fn kubectl_diff(fixture: Fixture) -> Result<()> {
    let deployment = |image: &str| -> Value {
        let template = json!({"metadata": {"labels": {"app": "httpd"}}, "spec": {"containers": [{"name": "httpd", "image": image}]}});
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "httpd", "namespace": fixture.namespace},
               "spec": {"replicas": 1, "selector": {"matchLabels": {"app": "httpd"}}, "template": template}})
    };
    fixture.create(DEPLOYMENTS, &deployment("example.com/httpd:1")).await?;
    let mut diff = kubectl(&fixture);
    let mut child = diff.args(["diff", "--filename=-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().context("no stdin")?;
    input.write_all(deployment("example.com/busybox:1").to_string().as_bytes()).await?;
    drop(input);
    let output = child.wait_with_output().await?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.code() == Some(1), "{}: {stdout}", output.status);
    for (sign, image) in [("-", "example.com/httpd:1"), ("+", "example.com/busybox:1")] {
        let line = |line: &str| line.starts_with(sign) && line.ends_with(&format!("image: {image}"));
        ensure!(stdout.lines().any(line), "no {image} in {stdout}");
    }
    Ok(())
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Sends a request to the address that `kubectl proxy` prints.
async fn kubectl_proxy(fixture: Fixture, listen: &str) -> Result<()> {
    let mut child = kubectl(&fixture).args(["proxy", listen]).stdout(Stdio::piped()).spawn().context("kubectl")?;
    let mut lines = BufReader::new(child.stdout.take().context("no stdout")?).lines();
    let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await.context("timed out waiting for output")??;
    let line = line.context("the process exited")?;
    let at = line.strip_prefix("Starting to serve on ").with_context(|| line.clone())?;
    let mut stream: Box<dyn Stream> = match at.parse::<std::net::SocketAddr>() {
        Ok(address) => Box::new(TcpStream::connect(address).await?),
        Err(_) => Box::new(UnixStream::connect(fixture.kubeconfig.with_file_name(at)).await?),
    };
    stream.write_all(b"GET /api/ HTTP/1.0\r\nHost: localhost\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (_, body) = response.split_once("\r\n\r\n").context("no answer")?;
    let versions: Value = serde_json::from_str(body).with_context(|| response.clone())?;
    ensure!(versions["versions"][0].is_string(), "{response}");
    Ok(())
}
