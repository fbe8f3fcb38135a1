//! Makes system calls of running services hang, and checks that the services keep answering and renewing their Leases.
//!
//! strace attaches to a service and holds each thread that enters one of the chosen calls, as a contended kernel lock,
//! a stalled disk or a dead NFS server would. A service fails this scenario if it makes such a call on an async worker,
//! or if it lets such calls use up its pool of blocking threads.

use std::fs::{self, File};
use std::process::{Child, Command};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use qemu::drivers::namespace;
use qemu::kubectl::{kubectl, output, with_deadline};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::tasks::Service;
use crate::context::Context;
use crate::support::plugin;

/// The time for which strace holds a call. No check waits that long, so the calls in effect hang until it detaches.
const HOLD_TIME: Duration = Duration::from_secs(900);
/// The time allowed for a request, or for an event. It is generous because other scenarios share the host.
const TIMEOUT: Duration = Duration::from_secs(45);
/// More than the 16 threads in the kubelet's blocking pool.
const MORE_THAN_THE_POOL: usize = 18;
/// More than the kubelet's async workers on any but the largest hosts.
const MORE_THAN_THE_WORKERS: usize = 4;

/// The name of a pod that runs throughout, and the value of the label `scenario` on all pods.
const NAME: &str = "blocked-calls";
/// The value of the label `role` on the pods whose start hangs and is then abandoned.
const ABANDONED: &str = "abandoned";
/// The pod whose start hangs, and must finish afterwards.
const DELAYED_POD: &str = "blocked-calls-delayed";
const IMAGE: &str = "corten.local/test-web:v1";
const NODE_METRICS: &str = "get --raw /apis/metrics.k8s.io/v1beta1/nodes";

pub fn run(context: &Context) -> Result<()> {
    image::ensure_tools(&[image::Tool::new("strace", "strace"), image::Tool::new("ip", "iproute2")])?;
    create(context, &[pod(NAME, "running", IMAGE)])?;
    context.kubectl(&format!("wait --for=condition=Ready pod/{NAME} --timeout=300s"))?;
    context.eventually("requests to the node before any call hangs", || requests_reach_the_node(context, 1))?;

    let init = plugin::init_process(context)?;
    let service = |name| Service { context, init: &init, name };
    let holds = [
        hold_interface_addresses(&service("kube-apiserver"))?,
        hold_disks_and_mounts(&service("kubelet"))?,
        hold_netlink_requests(&service("pod-network"))?,
    ];
    services_stay_healthy(context)?;
    requests_reach_the_node(context, 1)?;

    context.kubectl(&format!("delete pods -l scenario={NAME},role={ABANDONED} --wait=false"))?;
    drop(holds);
    context.kubectl(&format!("wait --for=condition=Ready pod/{DELAYED_POD} --timeout=300s"))?;
    request(context, &format!("get --raw {}/stats/summary", kubelet_path(context)))?;
    context.kubectl(&format!("delete pods -l scenario={NAME} --timeout=300s"))?;
    Ok(())
}

/// Holds getifaddrs(3) in the API server, which calls it to check a node's address. Nothing else there uses recvmsg(2).
fn hold_interface_addresses(api_server: &Service<'_>) -> Result<Hold> {
    let context = api_server.context;
    let hold = Hold::start(api_server, "recvmsg", &[])?;
    requests_reach_the_node(context, 4).context("while getifaddrs hangs in the API server")?;
    hold.wait_for(context, "recvmsg", 1)?;
    Ok(hold)
}

/// Holds the kubelet's calls that set up volumes, record image pulls and measure file systems.
fn hold_disks_and_mounts(kubelet: &Service<'_>) -> Result<Hold> {
    let context = kubelet.context;
    let hold = Hold::start(kubelet, "mount,fsync,fdatasync,statfs", &[])?;
    let mut pods = vec![with_tmpfs(pod(DELAYED_POD, "delayed", IMAGE))];
    for number in 1..MORE_THAN_THE_POOL {
        pods.push(with_tmpfs(pod(&format!("{NAME}-mount-{number}"), ABANDONED, IMAGE)));
    }
    for number in 0..MORE_THAN_THE_WORKERS {
        // The kubelet writes a durable record before it pulls an image.
        pods.push(pod(&format!("{NAME}-pull-{number}"), ABANDONED, "127.0.0.1:1/missing:v1"));
    }
    create(context, &pods)?;
    hold.wait_for(context, "mount", MORE_THAN_THE_POOL)?;
    hold.wait_for(context, "fsync", 1)?;

    // These requests cannot be answered. Their clients give up, as a monitoring system does.
    let summary = format!("get --raw {}/stats/summary --request-timeout=3s", kubelet_path(context));
    let answers = concurrently(context, &vec![summary; MORE_THAN_THE_POOL]);
    ensure!(answers.iter().all(Result::is_err), "the kubelet has measured its disks without statfs");
    hold.wait_for(context, "statfs", 1)?;
    Ok(hold)
}

/// Holds the rtnetlink requests of pod-network, which has a single async worker.
fn hold_netlink_requests(pod_network: &Service<'_>) -> Result<Hold> {
    let context = pod_network.context;
    let hold = Hold::start(pod_network, "sendto", &rtnetlink_sockets(pod_network.process()?)?)?;
    // Any change of an interface makes it list the node's interfaces and routes.
    let node = namespace::node_namespace(&context.cluster, context.node());
    for mtu in ["65535", "65536"] {
        linux::netns::run_in(&node, || output(Command::new("ip").args(["link", "set", "lo", "mtu", mtu])))??;
    }
    hold.wait_for(context, "sendto", 1)?;
    // It has no health endpoint, but its list of tasks is also written by a task on that worker.
    pod_network.tasks().context("while a netlink request hangs in pod-network")?;
    Ok(hold)
}

/// Checks the health endpoints until each Lease has been renewed.
fn services_stay_healthy(context: &Context) -> Result<()> {
    let node_lease = format!("kube-node-lease {}", context.node().name);
    let leases = [node_lease.as_str(), "kube-system kube-controller-manager", "kube-system kube-scheduler"];
    let renew_time = |lease: &str| request(context, &format!("get lease -n {lease} -o jsonpath={{.spec.renewTime}}"));
    let before: Vec<String> = leases.into_iter().map(renew_time).collect::<Result<_>>()?;
    for (lease, before) in leases.into_iter().zip(before) {
        for path in ["/livez", "/readyz", &format!("{}/healthz", kubelet_path(context))] {
            request(context, &format!("get --raw {path}"))?;
        }
        context.within(TIMEOUT, &format!("the renewal of the Lease {lease}"), || {
            ensure!(renew_time(lease)? != before, "it was last renewed at {before}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Sends log, exec and metrics requests through the API server, several `copies` of them at once and beside `/livez`.
fn requests_reach_the_node(context: &Context, copies: usize) -> Result<()> {
    let mut requests = vec![NODE_METRICS.to_owned()];
    for _ in 0..copies {
        requests.push(format!("logs {NAME}"));
        requests.push(format!("exec {NAME} -- /test-web exit 0"));
        requests.push(format!("get --raw {}/metrics/resource", kubelet_path(context)));
    }
    requests.push("get --raw /livez".to_owned());
    for answer in concurrently(context, &requests) {
        answer?;
    }
    Ok(())
}

fn kubelet_path(context: &Context) -> String {
    format!("/api/v1/nodes/{}/proxy", context.node().name)
}

/// Runs kubectl with a deadline of [`TIMEOUT`]. The words are separated by single spaces.
fn request(context: &Context, words: &str) -> Result<String> {
    output(with_deadline(&kubectl(&context.cluster), TIMEOUT).args(words.split(' ')))
}

fn concurrently(context: &Context, requests: &[String]) -> Vec<Result<String>> {
    thread::scope(|scope| {
        let running: Vec<_> = requests.iter().map(|words| scope.spawn(move || request(context, words))).collect();
        running.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(anyhow!("panicked")))).collect()
    })
}

/// Builds a pod without volumes. It is in the host's network, so that it starts without pod-network.
fn pod(name: &str, role: &str, image: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"scenario": NAME, "role": role}},
        "spec": {
            "hostNetwork": true,
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "image": image, "args": ["sleep"]}],
        },
    })
}

/// Adds a volume for which the kubelet calls mount(2).
fn with_tmpfs(mut pod: Value) -> Value {
    pod["spec"]["volumes"] = json!([{"name": "memory", "emptyDir": {"medium": "Memory"}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "memory", "mountPath": "/memory"}]);
    pod
}

fn create(context: &Context, pods: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods});
    context.kubectl_with_stdin(&["create", "-f", "-"], &list.to_string())?;
    Ok(())
}

/// Lists the rtnetlink sockets in the network namespace of a process, named as in /proc/PID/fd.
fn rtnetlink_sockets(process: Pid) -> Result<Vec<String>> {
    const NETLINK_ROUTE: &str = "0";
    let mut sockets = Vec::new();
    for line in fs::read_to_string(format!("/proc/{process}/net/netlink"))?.lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        if let [_, NETLINK_ROUTE, .., inode] = columns[..] {
            sockets.push(format!("socket:[{inode}]"));
        }
    }
    ensure!(!sockets.is_empty(), "process {process} has no rtnetlink socket");
    Ok(sockets)
}

/// A running strace that holds system calls of one service. Dropping it lets them proceed.
struct Hold {
    strace: Child,
    service: &'static str,
    /// Contains `calls`, strace's log of the held calls, and `messages`, its standard error.
    directory: TempDir,
}

impl Hold {
    /// Attaches to all threads of the service. `calls` is a list with commas. Unless `files` is empty, only the calls
    /// on one of these files are held.
    fn start(service: &Service<'_>, calls: &str, files: &[String]) -> Result<Hold> {
        let directory = tempfile::tempdir()?;
        let process = service.process()?;
        let mut command = Command::new("strace");
        command.args(["-f", "-p", &process.to_string(), "-e", "signal=none", "-e", &format!("trace={calls}")]);
        command.args(["-e", &format!("inject={calls}:delay_enter={}", HOLD_TIME.as_micros())]);
        for file in files {
            command.args(["-P", file]);
        }
        command.arg("-o").arg(directory.path().join("calls")).stderr(File::create(directory.path().join("messages"))?);
        let hold = Hold { strace: command.spawn().context("strace")?, service: service.name, directory };
        service.context.within(TIMEOUT, &format!("strace to attach to {}", service.name), || {
            let messages = fs::read_to_string(hold.directory.path().join("messages"))?;
            ensure!(messages.contains(&format!("Process {process} attached")), "{messages}");
            Ok(())
        })?;
        Ok(hold)
    }

    /// Waits until `count` threads hang in the system call. Without that, the other checks would prove nothing.
    fn wait_for(&self, context: &Context, call: &str, count: usize) -> Result<()> {
        context.within(TIMEOUT, &format!("{count} held calls of {call} in {}", self.service), || {
            let log = fs::read_to_string(self.directory.path().join("calls"))?;
            ensure!(log.matches(&format!(" {call}(")).count() >= count, "strace has logged:\n{log}");
            Ok(())
        })?;
        Ok(())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        // strace detaches on SIGTERM.
        let _ = kill(Pid::from_raw(self.strace.id().cast_signed()), Signal::SIGTERM);
        let _ = self.strace.wait();
    }
}
