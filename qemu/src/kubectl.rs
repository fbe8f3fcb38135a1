//! Runs kubectl and cortenctl against a test cluster.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::cluster::Cluster;

/// Spares a short-lived Go program its garbage collections, which take a quarter of the CPU time of kubectl's start.
pub const LAZY_GC: [(&str, &str); 2] = [("GOGC", "off"), ("GOMEMLIMIT", "512MiB")];

/// The oldest kubectl that speaks the protocols of this Kubernetes level (WebSocket exec is on by default from 1.31
/// on).
const KUBECTL_MINOR: u32 = 31;

/// Installs kubectl unless a recent one is on the `PATH`. That of the host's Debian may be too old, so it comes from
/// the image's suite.
///
/// # Errors
/// The user may not install programs, or the `PATH` leads to an older kubectl first.
pub fn ensure_installed() -> Result<()> {
    // Another command must not run a program that is half installed.
    let _lock = image::lock(&image::workspace_root().join(".corten"))?;
    if kubectl_minor().is_some_and(|minor| minor >= KUBECTL_MINOR) {
        return Ok(());
    }
    image::install_program("kubectl", "kubectl")?;
    match kubectl_minor() {
        Some(minor) if minor >= KUBECTL_MINOR => Ok(()),
        Some(minor) => bail!("kubectl 1.{KUBECTL_MINOR} or later is needed; PATH finds 1.{minor} first"),
        None => bail!("kubectl was installed into /usr/local/bin, but PATH finds none"),
    }
}

fn kubectl_minor() -> Option<u32> {
    let output =
        Command::new("kubectl").args(["version", "--client", "--output=json"]).output().context("kubectl").ok()?;
    let version: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
    version["clientVersion"]["minor"].as_str()?.trim_end_matches('+').parse().ok()
}

/// Runs a command and returns its standard output. On failure, the error includes its standard error.
pub fn output(command: &mut Command) -> Result<String> {
    let Output { status, stdout, stderr } =
        command.stdin(Stdio::null()).output().with_context(|| format!("{command:?}"))?;
    if status.success() {
        return Ok(String::from_utf8_lossy(&stdout).into_owned());
    }
    let shown: Vec<_> = command.get_args().map(|a| a.to_string_lossy().into_owned()).collect();
    bail!("{} ({status}): {}", shown.join(" "), String::from_utf8_lossy(&stderr).trim())
}

/// Wraps a command and its variables in coreutils' `timeout`, which ends it at the deadline and says so on standard
/// error. kubectl's own `--request-timeout` does not cover the stream of an `exec`.
pub fn with_deadline(command: &Command, deadline: Duration) -> Command {
    let mut timeout = Command::new("timeout");
    timeout.args(["--foreground", "--verbose", "--signal=KILL"]).arg(deadline.as_secs_f64().to_string());
    timeout.arg(command.get_program()).args(command.get_args());
    timeout.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    timeout
}

/// `kubectl` with the cluster's administrator as user.
pub fn kubectl(cluster: &Cluster) -> Command {
    let mut command = Command::new("kubectl");
    command.envs(LAZY_GC);
    // Use a separate discovery cache, because successive clusters reuse addresses.
    command.arg("--kubeconfig").arg(cluster.kubeconfig()).arg("--cache-dir").arg(cluster.folder.join("kubectl-cache"));
    command
}

/// `cortenctl` with the cluster's administrator as user.
pub fn cortenctl(cluster: &Cluster, program: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("--config").arg(cluster.machine_credentials());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_ends_at_its_deadline() {
        let mut quick = with_deadline(Command::new("echo").arg("done"), Duration::from_secs(100));
        assert_eq!(output(&mut quick).unwrap(), "done\n");
        let mut slow = with_deadline(Command::new("sleep").arg("100"), Duration::from_millis(10));
        assert!(output(&mut slow).unwrap_err().to_string().contains("timeout: "));
    }
}
