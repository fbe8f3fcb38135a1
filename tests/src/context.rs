//! The environment of a scenario: a running cluster and its clients.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use qemu::driver::Driver;
use qemu::drivers::driver;
use qemu::kubectl::{output, with_deadline};
use qemu::wait::Deadline;
use qemu::{Artifacts, Cluster, DriverName, Families, Hardware, Node, Size, down, up};
use serde_json::Value;

/// Default timeout, generous enough for an emulated machine.
pub const TIMEOUT: Duration = Duration::from_secs(300);

/// A running cluster with its clients.
#[derive(Debug)]
pub struct Context {
    pub cluster: Cluster,
    pub artifacts: Artifacts,
}

/// Entry point of a scenario.
pub type Run = fn(&Context) -> Result<()>;

impl Context {
    /// Powers the node on again and waits until it is Ready.
    pub fn boot_again(&self) -> Result<()> {
        self.driver().power_on(&self.cluster, self.node(), &self.artifacts)?;
        up::wait_until_ready(&self.cluster, &self.artifacts, Instant::now())?;
        // The Node can still be Ready from before, and turn NotReady when the kubelet first reports. The machine's own
        // check compares the boot IDs.
        let is_ready = || {
            let verdict = self.health_check(self.node(), "node");
            ensure!(verdict.ends_with(" Ready") || verdict.ends_with(" Ready, cordoned"), "{verdict}");
            Ok(())
        };
        self.eventually("a Node that is Ready in this boot", is_ready).map(drop)
    }

    /// Returns the line of one check in `cortenctl health`, even while another fails. Without such a line, returns the
    /// whole output.
    pub fn health_check(&self, node: &Node, check: &str) -> String {
        let mut command = qemu::kubectl::cortenctl(&self.cluster, &self.artifacts.cortenctl());
        let output = command.args(["-n", &node.machine_endpoint(), "health"]).output();
        let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        text.lines().find(|line| line.split_whitespace().take(2).any(|word| word == check)).unwrap_or(&text).to_owned()
    }

    /// Runs `trial` on a new virtual machine, which is configured but still off, and removes the machine afterwards.
    pub fn on_machine(
        &self,
        name: &str,
        hardware: &Hardware,
        trial: impl FnOnce(&Context) -> Result<()>,
    ) -> Result<()> {
        self.on_machines(name, 1, hardware, trial)
    }

    /// As [`Context::on_machine`], with several machines on a switch.
    pub fn on_machines(
        &self,
        name: &str,
        size: impl Into<Size>,
        hardware: &Hardware,
        trial: impl FnOnce(&Context) -> Result<()>,
    ) -> Result<()> {
        let artifacts = self.artifacts.for_hardware(hardware)?;
        down::down(name)?;
        let cluster = up::configure_with(name, DriverName::Qemu, size, hardware, &artifacts)?;
        Context { cluster, artifacts }.run_and_remove(trial)
    }

    /// Runs `trial` on a new cluster of this one's driver, which is configured but still off, and removes it
    /// afterwards. [`up::boot`] starts it.
    pub fn on_cluster(&self, name: &str, size: Size, trial: impl FnOnce(&Context) -> Result<()>) -> Result<()> {
        down::down(name)?;
        let cluster = up::configure(name, self.cluster.driver, size, &self.artifacts)?;
        Context { cluster, artifacts: self.artifacts.clone() }.run_and_remove(trial)
    }

    /// Applies a JSON merge patch to the configurations of all nodes of a cluster that has not booted yet.
    pub fn patch_configs(&self, patch: &Value) -> Result<()> {
        self.cluster.nodes.iter().try_for_each(|node| self.patch_config(node, patch))
    }

    /// As [`Context::patch_configs`], for one node.
    pub fn patch_config(&self, node: &Node, patch: &Value) -> Result<()> {
        let file = self.cluster.machine_config(node);
        let config = serde_json::from_slice(&std::fs::read(&file).with_context(|| file.display().to_string())?)?;
        let patched = apimachinery::patch::merge(config, patch)?;
        qemu::cluster::write_secret(&file, &serde_json::to_vec_pretty(&patched)?)
    }

    /// Runs `trial` on this cluster, prints the consoles if it fails, and removes the cluster.
    pub fn run_and_remove(self, trial: impl FnOnce(&Context) -> Result<()>) -> Result<()> {
        let outcome =
            catch_unwind(AssertUnwindSafe(|| trial(&self))).unwrap_or_else(|_| bail!("the scenario panicked"));
        if outcome.is_err() {
            for node in &self.cluster.nodes {
                println!("--- console of {}\n{}", node.name, tail(&self.console_of(node)));
            }
        }
        down::down(&self.cluster.name)?;
        outcome
    }

    /// Gives machines, pods, Services and the load balancer pool these families, in a cluster that is configured but
    /// off. [`Families::addresses`] tells a node's addresses.
    pub fn use_families(&self, families: Families) -> Result<()> {
        families.configure(&self.cluster)
    }

    /// Sends all further calls of kubectl to this control plane instead of the first.
    pub fn use_api_server_of(&self, node: &Node) -> Result<()> {
        let name = &self.cluster.name;
        let port = node.kubernetes_port;
        self.kubectl(&format!("config set-cluster {name} --server=https://127.0.0.1:{port}")).map(drop)
    }

    /// Returns everything that the node has printed on its console, over all boots.
    pub fn console(&self) -> String {
        self.console_of(self.node())
    }

    pub fn console_of(&self, node: &Node) -> String {
        // Firmware does not stick to UTF-8.
        String::from_utf8_lossy(&std::fs::read(self.cluster.console_log(node)).unwrap_or_default()).into_owned()
    }

    pub fn console_tail(&self) -> String {
        tail(&self.console())
    }

    /// The first control-plane node.
    pub fn node(&self) -> &Node {
        self.cluster.control_plane()
    }

    pub fn driver(&self) -> &'static dyn Driver {
        driver(self.cluster.driver)
    }

    /// Imports the test image and lets the `default` namespace admit any pod.
    pub fn prepare(&self) -> Result<()> {
        let image = self.artifacts.image.test_web.display().to_string();
        self.cortenctl(&["image", "import", &image])?;
        let label = "pod-security.kubernetes.io";
        self.kubectl(&format!("label namespace default {label}/enforce=privileged {label}/warn=privileged")).map(drop)
    }

    /// Runs kubectl; the words are separated by single spaces.
    pub fn kubectl(&self, words: &str) -> Result<String> {
        self.kubectl_args(&words.split(' ').collect::<Vec<_>>())
    }

    pub fn kubectl_args(&self, args: &[&str]) -> Result<String> {
        output(self.kubectl_command().args(args))
    }

    /// Its deadline is longer than any `--timeout` that a scenario gives kubectl on that driver.
    pub fn kubectl_command(&self) -> Command {
        let deadline = match self.cluster.driver {
            DriverName::Namespace => TIMEOUT * 2,
            DriverName::Qemu => TIMEOUT * 6,
        };
        with_deadline(&qemu::kubectl::kubectl(&self.cluster), deadline)
    }

    /// Runs kubectl, expects it to fail and returns the error output.
    pub fn kubectl_fails(&self, words: &str) -> Result<String> {
        match self.kubectl(words) {
            Ok(output) => bail!("kubectl {words} should have failed but printed: {output}"),
            Err(error) => Ok(format!("{error:#}")),
        }
    }

    /// Applies a manifest, validated by kubectl and the server.
    pub fn apply(&self, manifest: &str) -> Result<String> {
        self.kubectl_with_stdin(&["apply", "--validate=strict", "-f", "-"], manifest).context("kubectl apply")
    }

    /// Posts a body to an API path. Has a timeout, because a powered-off machine does not refuse connections.
    pub fn create_raw(&self, path: &str, body: &str) -> Result<String> {
        self.kubectl_with_stdin(&["create", "--request-timeout=20s", "--raw", path, "-f", "-"], body)
            .with_context(|| format!("POST {path}"))
    }

    /// Runs kubectl with `input` on stdin.
    pub fn kubectl_with_stdin(&self, args: &[&str], input: &str) -> Result<String> {
        let mut command = self.kubectl_command();
        command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context("kubectl")?;
        child.stdin.take().context("kubectl's input")?.write_all(input.as_bytes())?;
        let output = child.wait_with_output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Reads an object or a list as JSON.
    pub fn get(&self, words: &str) -> Result<Value> {
        let text = self.kubectl(&format!("get {words} -o json"))?;
        serde_json::from_str(&text).with_context(|| format!("kubectl get {words}"))
    }

    /// Runs cortenctl, and agrees to whatever it would ask.
    pub fn cortenctl(&self, args: &[&str]) -> Result<String> {
        output(qemu::kubectl::cortenctl(&self.cluster, &self.artifacts.cortenctl()).arg("--yes").args(args))
    }

    /// Runs cortenctl against one machine.
    pub fn cortenctl_on(&self, node: &Node, args: &[&str]) -> Result<String> {
        self.cortenctl(&[&["-n", node.machine_endpoint().as_str()], args].concat())
    }

    /// Lists the processes of a machine, with the first 15 bytes of their names and their RSS in bytes.
    pub fn resident_memory(&self, node: &Node) -> Result<Vec<(String, u64)>> {
        let rows: Vec<Value> = serde_json::from_str(&self.cortenctl_on(node, &["processes", "-o", "json"])?)?;
        let read = |row: &Value| Some((row["name"].as_str()?.to_owned(), row["rssBytes"].as_u64()?));
        rows.iter().map(|row| read(row).with_context(|| format!("the process {row}"))).collect()
    }

    /// Retries `look` until it succeeds. The timeout error includes its last failure.
    pub fn eventually(&self, description: &str, check: impl FnMut() -> Result<()>) -> Result<Duration> {
        self.within(TIMEOUT, description, check)
    }

    /// As [`Context::eventually`], with another timeout.
    pub fn within(
        &self,
        limit: Duration,
        description: &str,
        mut check: impl FnMut() -> Result<()>,
    ) -> Result<Duration> {
        let start = Instant::now();
        let mut last_error = None;
        let waited = Deadline::after(limit).until(description, || match check() {
            Ok(()) => Ok(Some(())),
            Err(error) => {
                last_error = Some(error);
                Ok(None)
            }
        });
        match (waited, last_error) {
            (Ok(()), _) => Ok(start.elapsed()),
            (Err(timeout), Some(last_error)) => Err(last_error.context(timeout)),
            (Err(timeout), None) => Err(timeout),
        }
    }
}

fn tail(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(60)..].join("\n")
}

/// An object's condition of this type.
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    object["status"]["conditions"].as_array()?.iter().find(|c| c["type"] == kind)
}
