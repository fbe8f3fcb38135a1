//! Runs the kubelet on Debian's Docker Engine, through the cri-dockerd in the directory of `--cri-dockerd`.
//!
//! Both are laid over the image of a node in namespaces and started by its init, so they stay within the node's
//! namespaces, cgroups and data directory. Their output is in the log of the service `containerd`.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use apimachinery::tree::items;
use client::resource::PODS;
use nix::pty::openpty;
use qemu::Artifacts;
use serde_json::{Value, json};

use super::{limits, streams, workload};
use crate::context::Context;
use crate::runner::options;
use crate::scenarios::config::apply::contains;
use crate::support::device_lab::{Lab, with_lab};
use crate::support::{docker_save, plugin};

const PACKAGES: &[&str] = &[
    "containernetworking-plugins",
    "coreutils",
    "dash",
    "docker-cli",
    "docker.io",
    "iproute2",
    "sed",
    "socat",
    "util-linux",
];
const PROGRAMS: &[&str] = &[
    "usr/sbin/dockerd",
    // cri-dockerd runs these to read a pod's address and to forward ports.
    "usr/bin/ip",
    "usr/bin/nsenter",
    "usr/bin/socat",
    // The scripts need these.
    "usr/bin/dash",
    "usr/bin/docker",
    "usr/bin/sed",
    "usr/bin/sleep",
];
/// The files of this directory, with their paths on the node.
const SCRIPTS: [(&str, &str); 3] = [
    ("containerd.sh", "usr/bin/containerd"),
    ("kubelet.sh", "usr/bin/kubelet"),
    ("runc.sh", "usr/bin/restricted-runc"),
];
/// The directories that are empty on a node without pods.
const POD_STATE: [&str; 5] = [
    "/var/lib/cri-dockerd/sandbox",
    "/var/lib/docker/containers",
    "/var/lib/kubelet/pods",
    "/var/log/containers",
    "/var/log/pods",
];

pub fn run(context: &Context) -> Result<()> {
    let directory = options().cri_dockerd.as_ref().context("this scenario needs --cri-dockerd DIRECTORY")?;
    let archives = tempfile::tempdir()?;
    let artifacts = with_docker(&context.artifacts, directory, archives.path())?;
    with_lab(
        "e2edocker",
        artifacts,
        |_, _| Ok(()),
        |lab| {
            steps(lab).inspect_err(|_| {
                let log = lab.context.cortenctl(&["logs", "containerd", "--tail=40"]);
                println!("--- Docker and cri-dockerd\n{}", log.unwrap_or_else(|error| format!("{error:#}")));
            })
        },
    )
}

/// Adds Docker to the node's files. Writes the archives of Docker's images to the directory `archives`.
fn with_docker(ours: &Artifacts, directory: &Path, archives: &Path) -> Result<Artifacts> {
    let cri_dockerd = directory.join("cri-dockerd");
    ensure!(cri_dockerd.is_file(), "{} does not exist", cri_dockerd.display());
    let root = &ours.image.root_folder;
    let mut files = image::with_libraries(PACKAGES, PROGRAMS, "usr/lib/cni")?;
    // cri-dockerd calls this plugin with version 0.2.0 of CNI, which the image's plugin does not support.
    files.retain(|(path, _)| !path.starts_with("usr/lib/cni/") || path.ends_with("/loopback"));
    files.push(("usr/bin/cri-dockerd".to_owned(), cri_dockerd));
    files.push(("usr/libexec/containerd".to_owned(), root.join("usr/bin/containerd")));
    // dockerd raises the kernel's limits on keys. The driver shields them from a node whose kubelet is replaced.
    let scripts = image::workspace_root().join("tests/src/scenarios/pods/docker");
    files.extend(SCRIPTS.map(|(script, path)| (path.to_owned(), scripts.join(script))));
    let pause = root.join("usr/share/corten/images/pause.tar");
    for (name, source) in [("pause", &pause), ("test-web", &ours.image.test_web)] {
        let archive = archives.join(name);
        docker_save::convert(source, &format!("corten.local/{name}:v1"), &archive)?;
        files.push((format!("usr/share/docker-images/{name}.tar"), archive));
    }
    let mut artifacts = ours.clone();
    artifacts.replaced = files;
    Ok(artifacts)
}

fn steps(lab: &Lab<'_>) -> Result<()> {
    let context = lab.context;
    let runtime = lab.node()?["status"]["nodeInfo"]["containerRuntimeVersion"].to_string();
    contains(&runtime, "docker://")?;
    println!("  the runtime is {runtime}");
    workload::run(context)?;
    streams::run(context)?;
    context.apply(include_str!("pods.yaml"))?;
    context.apply(limits::OVER_STORAGE_LIMIT)?;
    context.kubectl("wait --for=condition=Ready pod/echo pod/sized --timeout=120s")?;
    terminal(context)?;
    attach_and_follow(context)?;
    previous_log(lab)?;
    lab.expect_event("unready", "Unhealthy", &["Readiness probe failed", "/missing"])?;
    lab.expect_event("image-volume", "Failed", &["docker://", "does not support image volumes"])?;
    lab.expect_event("user-namespace", "FailedCreatePodSandBox", &["does not support user namespaces"])?;
    resize(lab)?;
    statistics(lab)?;
    limits::storage_limit(context)?;
    lab.delete_pods()?;
    lab.until("a node without traces of pods", || is_clean(lab))
}

fn terminal(context: &Context) -> Result<()> {
    let pty = openpty(None, None)?;
    let mut kubectl = context.kubectl_command();
    let output =
        kubectl.args(["exec", "-it", "sized", "--", "/test-web", "stat", "/dev/stdin"]).stdin(pty.slave).output()?;
    // This is the mode of a terminal. A pipe has 600.
    ensure!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains(" 620 "), "{output:?}");
    Ok(())
}

/// Each line that is sent to the container reaches a follower of its log, which ends when the container does.
fn attach_and_follow(context: &Context) -> Result<()> {
    let mut follow = context.kubectl_command().args(["logs", "--follow", "echo"]).stdout(Stdio::piped()).spawn()?;
    let mut log = BufReader::new(follow.stdout.take().context("no stdout")?).lines();
    let mut attach = context.kubectl_command();
    attach.args(["attach", "--quiet", "--stdin", "echo"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut attach = attach.spawn()?;
    let mut input = attach.stdin.take().context("no stdin")?;
    for line in ["first", "second"] {
        writeln!(input, "{line}")?;
        let logged = log.next().transpose()?;
        ensure!(logged.as_deref() == Some(line), "the log has {logged:?} instead of {line:?}");
    }
    drop(input);
    let output = attach.wait_with_output()?;
    ensure!(output.status.success() && output.stdout == b"first\nsecond\n", "kubectl attach: {output:?}");
    ensure!(log.next().is_none() && follow.wait()?.success(), "kubectl logs did not end with the container");
    Ok(())
}

/// The container of [`attach_and_follow`] is restarted, and its log can still be read.
fn previous_log(lab: &Lab<'_>) -> Result<()> {
    lab.until("the restart of the container", || {
        let status = lab.get(PODS, "echo")?["status"]["containerStatuses"][0].take();
        ensure!(status["restartCount"] == 1 && status["ready"] == true, "{status}");
        Ok(())
    })?;
    for (flag, expected) in [("--previous=false", ""), ("--previous", "first\nsecond\n")] {
        let log = lab.context.kubectl(&format!("logs echo {flag}"))?;
        ensure!(log == expected, "with {flag}, the log is {log:?}");
    }
    let last = lab.context.kubectl("logs echo --previous --tail=1 --timestamps")?;
    let time = last.strip_suffix(" second\n").with_context(|| format!("the last line is {last:?}"))?;
    time.parse::<jiff::Timestamp>().map(drop).with_context(|| format!("the last line is {last:?}"))
}

fn resize(lab: &Lab<'_>) -> Result<()> {
    let patch = json!({"spec": {"containers": [{"name": "main", "resources": {"limits": {"memory": "32Mi"}}}]}});
    lab.context.kubectl(&format!("patch pod sized --subresource=resize --patch={patch}"))?;
    lab.expect_event("sized", "ResizeCompleted", &[])?;
    let read = |file| lab.context.kubectl(&format!("exec sized -- /test-web cat /sys/fs/cgroup/{file}"));
    let limit = read("memory.max").or_else(|_| read("memory/memory.limit_in_bytes"))?;
    ensure!(limit.trim() == (32 << 20).to_string(), "the container's memory limit is {limit}");
    Ok(())
}

fn statistics(lab: &Lab<'_>) -> Result<()> {
    let context = lab.context;
    lab.until("kubectl top", || contains(&context.kubectl("top pod sized --containers")?, "main"))?;
    let command = format!("get --raw /api/v1/nodes/{}/proxy/stats/summary", context.node().name);
    lab.until("the usage of all running containers", || {
        let summary: Value = serde_json::from_str(&context.kubectl(&command)?)?;
        for name in ["echo", "sized", "unready"] {
            let pod = items(&summary, &["pods"]).iter().find(|pod| pod["podRef"]["name"] == name).context(name)?;
            for field in ["cpu/usageCoreNanoSeconds", "memory/workingSetBytes", "rootfs/usedBytes"] {
                ensure!(pod.pointer(&format!("/containers/0/{field}")).is_some_and(Value::is_u64), "no {field}: {pod}");
            }
        }
        Ok(())
    })
}

fn is_clean(lab: &Lab<'_>) -> Result<()> {
    for directory in POD_STATE {
        let entries: Vec<_> = fs::read_dir(lab.on_node(directory)?).context(directory)?.collect();
        ensure!(entries.is_empty(), "{directory} has {entries:?}");
    }
    let interfaces = fs::read_to_string(format!("/proc/{}/net/dev", plugin::init_process(lab.context)?))?;
    ensure!(!interfaces.contains("veth"), "{interfaces}");
    Ok(())
}
