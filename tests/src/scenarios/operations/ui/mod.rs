//! The dashboard in Debian's Chromium, on the segment of a cluster. `browser/` has the steps. They ask this side for
//! whatever happens outside the browser, with a line of JSON each way.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use image::Tool;
use pki::{Ca, IssueRequest, Usage};
use qemu::drivers::namespace::segment;
use qemu::{Size, down, up};
use serde::Deserialize;
use serde_json::json;

use crate::context::Context;
use crate::support::packages;
use crate::support::seaweedfs::SeaweedFs;

const CLUSTER: &str = "berlin";
const TOOLS: &[Tool] = &[Tool::new("chromium", "chromium"), Tool::new("npm", "npm")];
/// The address of this host on the segment.
const BRIDGE: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 1);
const VIRTUAL_IP: &str = "10.5.0.100";
/// Begins a line that is a [`Request`]. Any other is printed.
const MARK: &str = "@ ";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Request {
    /// Its arguments and its input.
    Kubectl(Vec<String>, String),
    Cortenctl(Vec<String>),
    /// With another file of credentials.
    CortenctlAs(String, Vec<String>),
    /// The index of a node, and whether it is to be on.
    Power(usize, bool),
    /// Sends kubectl to the node of this index.
    Use(usize),
}

/// Killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Three control planes with a virtual IP, an OpenID provider and a bucket for the backups of volumes.
pub fn run(context: &Context) -> Result<()> {
    let Some(weed) = SeaweedFs::program()? else { return Ok(()) };
    down::down(CLUSTER)?;
    let size = Size { control_planes: 3, workers: 0 };
    let mut cluster = up::configure(CLUSTER, context.cluster.driver, size, &context.artifacts)?;
    // Disks of their own, so that this host's cannot make them warn.
    cluster.xfs_data = Some(20);
    cluster.save()?;
    Context { cluster, artifacts: context.artifacts.clone() }.run_and_remove(|context| {
        context.driver().prepare(&context.cluster, &context.artifacts)?;
        let _provider = start_provider(context)?;
        let s3 = SeaweedFs::start(context, &weed)?;
        context.patch_configs(&json!({"cluster": {"storage": {"backups": s3.settings("@daily", 7)}}}))?;
        let on = json!({"enabled": true});
        let cluster = json!({"virtualIP": {"address": VIRTUAL_IP}, "gateway": on, "machines": on});
        context.patch_configs(&json!({"cluster": cluster}))?;
        boot_and_browse(context, "main.mjs")
    })
}

/// The targets, with 10,000 pods.
pub fn targets(context: &Context) -> Result<()> {
    context.on_cluster("e2euilong", Size { control_planes: 1, workers: 0 }, |it| boot_and_browse(it, "targets.mjs"))
}

fn folder() -> PathBuf {
    image::workspace_root().join("tests/src/scenarios/operations/ui")
}

/// Whatever the program starts ends with it.
fn on_segment(context: &Context, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", segment(&context.cluster).display()));
    command.args(["unshare", "--pid", "--kill-child", "--mount-proc", program]).current_dir(&context.cluster.folder);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command
}

fn start_provider(context: &Context) -> Result<Process> {
    let ca = Ca::generate("provider")?;
    let request =
        IssueRequest { ips: vec![BRIDGE.into()], usage: Usage::Server, valid_for_days: 1, ..Default::default() };
    let issued = ca.issue(IssueRequest { common_name: "provider".into(), ..request })?;
    fs::write(context.cluster.folder.join("provider.pem"), issued.cert_pem + &issued.key_pem)?;
    let mut command = on_segment(context, "python3");
    command.arg(folder().join("provider.py")).arg(BRIDGE.to_string());
    let mut provider = Process(command.env("PYTHONPATH", packages::python(packages::OPENID_PROVIDER)?).spawn()?);
    let url = BufReader::new(provider.0.stdout.take().context("no output")?).lines().next();
    let url = url.context("the OpenID provider has not started")??;
    let issuer = json!({"url": url, "audiences": ["corten"], "certificateAuthority": ca.cert_pem()});
    let jwt = json!({"issuer": issuer, "claimMappings": {"username": {"claim": "sub", "prefix": "oidc:"}}});
    let oidc = json!({"clientID": "corten", "clientSecret": "secret"});
    let cluster = json!({"apiServer": {"authenticationConfig": {"jwt": [jwt]}}, "dashboard": {"oidc": oidc}});
    context.patch_configs(&json!({"cluster": cluster}))?;
    Ok(provider)
}

fn boot_and_browse(context: &Context, script: &str) -> Result<()> {
    image::ensure_tools(TOOLS)?;
    let steps = folder().join("browser");
    let install = ["ci", "--engine-strict", "--ignore-scripts", "--prefer-offline"];
    image::run(Command::new("npm").args(install).current_dir(&steps))?;
    up::boot(&context.cluster, &context.artifacts, Instant::now())?;
    context.prepare()?;
    browse(context, &steps.join(script))
}

fn browse(context: &Context, script: &Path) -> Result<()> {
    let nodes: Vec<_> =
        context.cluster.nodes.iter().map(|it| json!({"name": it.name, "address": it.address})).collect();
    let site = json!({
        "nodes": nodes,
        "virtualIP": VIRTUAL_IP,
        "screenshots": image::workspace_root().join(".corten/screenshots"),
    });
    let mut browser =
        Process(on_segment(context, "node").arg(script).arg(site.to_string()).stderr(Stdio::piped()).spawn()?);
    // Node.js makes a pipe non-blocking for every process that shares it, and `println!` then panics when it is full.
    let mut errors = browser.0.stderr.take().context("no pipe for errors")?;
    std::thread::spawn(move || std::io::copy(&mut errors, &mut std::io::stderr()));
    let (mut answers, requests) = browser.0.stdin.take().zip(browser.0.stdout.take()).context("no pipes")?;
    for line in BufReader::new(requests).lines() {
        let line = line?;
        match line.strip_prefix(MARK).map(serde_json::from_str).transpose()?.map(|it| perform(context, it)) {
            Some(Ok(output)) => writeln!(answers, "{}", json!({"output": output}))?,
            Some(Err(error)) => writeln!(answers, "{}", json!({"error": format!("{error:#}")}))?,
            None if line.starts_with("FAILED") => bail!("{line}"),
            None => println!("  {line}"),
        }
    }
    ensure!(browser.0.wait()?.success(), "the browser's script has failed");
    Ok(())
}

fn perform(context: &Context, request: Request) -> Result<String> {
    fn words(args: &[String]) -> Vec<&str> {
        args.iter().map(String::as_str).collect()
    }
    let Context { cluster, artifacts } = context;
    let done = match request {
        Request::Kubectl(args, input) => return context.kubectl_with_stdin(&words(&args), &input),
        Request::Cortenctl(args) => return context.cortenctl(&words(&args)),
        Request::CortenctlAs(file, args) => {
            return qemu::kubectl::output(Command::new(artifacts.cortenctl()).args(["--config", &file]).args(args));
        }
        Request::Power(node, true) => context.driver().power_on(cluster, &cluster.nodes[node], artifacts),
        Request::Power(node, false) => context.driver().power_off(cluster, &cluster.nodes[node]),
        Request::Use(node) => context.use_api_server_of(&cluster.nodes[node]),
    };
    done.map(|()| String::new())
}
