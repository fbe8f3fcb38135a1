//! A frozen machine is fenced through its BMC, its StatefulSet's pod moves without running twice, and it returns.
//! It is one of three control-plane machines, so that the checks of the quorum take part.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use qemu::drivers::namespace::node_namespace;
use qemu::{Node, Size, up};
use serde_json::{Value, json};

use crate::context::{Context, condition};
use crate::support::bmc::{Bmc, PASSWORD, USERNAME};

const UUIDS: [&str; 2] = ["4c1d7a52-90be-4f36-8a17-5de2c0b9f341", "7e60b3c8-12af-4d95-b7e4-a98c31f5d026"];
const TIMEOUT: Duration = Duration::from_secs(180);
const POOL: &str = "
apiVersion: metal.corten.dev/v1
kind: MachinePool
metadata: {name: all}
spec: {selector: {}, repair: {after: 2s}}
";

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2erepair", Size { control_planes: 3, workers: 0 }, |context| {
        let manager = json!({"extraArgs": {"node-monitor-grace-period": "12s"}});
        context.patch_configs(&json!({
            "machine": {"kubelet": {"extraConfig": {"nodeLeaseDurationSeconds": 8}}},
            "cluster": {"machines": {"enabled": true}, "controllerManager": manager},
        }))?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        story(context).inspect_err(|_| {
            let log = context.cortenctl_on(context.node(), &["logs", "metal-controller-manager"]);
            let state = ["get machines,machinepools -o yaml", "get nodes,pods -o wide"].map(|it| context.kubectl(it));
            state.into_iter().chain([log]).flatten().for_each(|text| println!("{text}"));
        })
    })
}

fn story(context: &Context) -> Result<()> {
    let [first, second, victim] = &context.cluster.nodes[..] else { bail!("not three machines") };
    context.prepare()?;
    context.apply(&stateful_set(victim).to_string())?;
    let bmc = connect(context, victim)?;
    context.eventually("the pod", || runs_once(context, victim))?;
    // Only its successor may run elsewhere.
    let elsewhere = json!({"spec": {"template": {"spec": {"nodeSelector": {"kubernetes.io/hostname": first.name}}}}});
    context.kubectl(&format!("patch statefulset db --patch={elsewhere}"))?;

    println!("  frozen, with a BMC that does not obey");
    bmc.ignore_orders(true);
    context.apply(POOL)?;
    signal(context, victim, "", Signal::SIGSTOP)?;
    context.within(TIMEOUT, "an order", || bmc.orders().first().map(drop).context("none"))?;
    // With a member frozen, a request can fail.
    context.eventually("spec.power", || set(context, second, json!({"power": "Off"})))?;
    wait_for(context, second, "Blocked", "Quorum")?;
    context.eventually("spec.power", || set(context, second, json!({"power": "Auto"})))?;
    ensure!(!is_tainted(context, victim)?, "tainted without a confirmed Off");
    runs_once(context, victim)?;

    println!("  a new leader, and the BMC obeys");
    bmc.ignore_orders(false);
    [first, second].into_iter().try_for_each(|node| signal(context, node, "metal-", Signal::SIGKILL))?;
    moves(context, first)?;
    context.within(TIMEOUT, "the machine's return", || {
        let status = &context.get(&format!("machine {}", victim.name))?["status"];
        ensure!(status["lastOperation"]["step"] == "Succeeded" && !is_tainted(context, victim)?, "{status}");
        Ok(())
    })?;
    ensure!(bmc.orders().join(" ").starts_with("off on"), "{:?}", bmc.orders());
    runs_once(context, first)?;
    context.eventually("Events, columns and descriptions", || described(context)).map(drop)
}

/// Gives the Machine its BMC, which is not trusted while its UUID is also that of others.
fn connect(context: &Context, victim: &Node) -> Result<Bmc> {
    let mut spec = Value::Null;
    context.eventually("a Machine with a MAC address", || {
        spec = context.get(&format!("machine {}", victim.name))?["spec"].take();
        spec["macs"][0].as_str().map(drop).context("none")
    })?;
    // Nodes in namespaces have the host's UUID, if any.
    let uuid = spec["uuid"].as_str().unwrap_or(UUIDS[0]);
    let bmc = Bmc::start(context, victim, uuid)?;
    let nodes = &context.cluster.nodes;
    context
        .eventually("all Machines", || nodes.iter().try_for_each(|node| set(context, node, json!({"uuid": uuid}))))?;
    set(context, victim, json!({"bmc": {"url": bmc.url, "secretRef": {"name": "bmc"}}}))?;
    wait_for(context, victim, "PowerControl", "NoSecret")?;
    let keys = format!("--from-literal=username={USERNAME} --from-literal=password={PASSWORD}");
    context.kubectl(&format!("create secret generic bmc -n corten-machines {keys}"))?;
    wait_for(context, victim, "PowerControl", "Unverified")?;
    nodes[..2].iter().try_for_each(|node| set(context, node, json!({"uuid": UUIDS[1]})))?;
    wait_for(context, victim, "PowerControl", "Verified")?;
    Ok(bmc)
}

fn moves(context: &Context, to: &Node) -> Result<()> {
    let old = instances();
    context.within(TIMEOUT, "the power cut", || (instances() != old).then_some(()).context("the pod runs"))?;
    ensure!(instances().iter().all(|process| !old.contains(process)), "the pod runs twice");
    let took = context.within(TIMEOUT, "the pod's successor", || is_on(context, to))?;
    println!("  scheduled again {took:.2?} after the power was cut");
    context.within(TIMEOUT, "its start", || runs_once(context, to)).map(drop)
}

fn described(context: &Context) -> Result<()> {
    for (command, words) in [
        ("get events --field-selector involvedObject.kind=Machine", "SharedUUID Fenced PoweringOn Returned"),
        ("get machines", "PHASE Running Unique Verified NoBMC"),
        ("get machinepools", "UNHEALTHY Allowed"),
        ("explain machine.spec.bmc", "corten-machines"),
    ] {
        let text = context.kubectl(command)?;
        ensure!(words.split(' ').all(|word| text.contains(word)), "{command} lacks one of {words}: {text}");
    }
    let table = context.cortenctl(&["machines"])?;
    ensure!(table.lines().any(|row| row.contains("ipmi://") && row.contains("Repair: Succeeded")), "{table}");
    let refusal =
        context.kubectl_fails(r#"patch machinepool all --type=merge -p {"spec":{"repair":{"after":"0s"}}}"#)?;
    ensure!(refusal.contains("spec.repair.after"), "{refusal}");
    Ok(())
}

fn stateful_set(node: &Node) -> Value {
    let env = json!([{"name": "REPAIR", "value": format!("{}.", std::process::id())}]);
    let spec = json!({
        "nodeSelector": {"kubernetes.io/hostname": node.name},
        "tolerations": [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}],
        "containers": [{"name": "db", "image": "corten.local/test-web:v1", "env": env}],
    });
    json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": {
        "updateStrategy": {"type": "OnDelete"},
        "selector": {"matchLabels": {"app": "db"}},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": spec},
    }})
}

pub(super) fn set(context: &Context, node: &Node, spec: Value) -> Result<()> {
    context.kubectl(&format!("patch machine {} --type=merge --patch={}", node.name, json!({"spec": spec}))).map(drop)
}

pub(super) fn wait_for(context: &Context, node: &Node, kind: &str, reason: &str) -> Result<Duration> {
    context.within(TIMEOUT, &format!("{kind} to be {reason}"), || {
        let machine = context.get(&format!("machine {}", node.name))?;
        ensure!(condition(&machine, kind).is_some_and(|it| it["reason"] == reason), "{}", machine["status"]);
        Ok(())
    })
}

pub(super) fn is_tainted(context: &Context, node: &Node) -> Result<bool> {
    Ok(context.get(&format!("node {}", node.name))?["spec"]["taints"].to_string().contains("out-of-service"))
}

fn is_on(context: &Context, node: &Node) -> Result<()> {
    let found = &context.get("pod db-0")?["spec"]["nodeName"];
    ensure!(*found == node.name, "the pod is on {found}");
    Ok(())
}

fn runs_once(context: &Context, node: &Node) -> Result<()> {
    let found = instances();
    ensure!(found.len() == 1, "the pod's processes: {found:?}");
    is_on(context, node)
}

fn processes() -> impl Iterator<Item = (Pid, PathBuf)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((Pid::from_raw(entry.file_name().to_str()?.parse().ok()?), entry.path())))
}

/// The pod's processes on all nodes, whatever the API says.
fn instances() -> Vec<Pid> {
    let mark = format!("REPAIR={}.", std::process::id());
    let has = |file: PathBuf, text: &str| fs::read_to_string(file).is_ok_and(|content| content.contains(text));
    let ours = processes().filter(|(_, path)| has(path.join("comm"), "test-web") && has(path.join("environ"), &mark));
    ours.map(|(pid, _)| pid).collect()
}

/// Signals the node's own processes whose names begin with `prefix`. Its pods have other namespaces, and run on.
pub(crate) fn signal(context: &Context, node: &Node, prefix: &str, signal: Signal) -> Result<()> {
    let namespace = fs::metadata(node_namespace(&context.cluster, node))?.ino();
    for (pid, path) in processes() {
        let is_inside = fs::metadata(path.join("ns/net")).is_ok_and(|file| file.ino() == namespace);
        if is_inside && fs::read_to_string(path.join("comm")).is_ok_and(|name| name.starts_with(prefix)) {
            // It may have ended meanwhile.
            let _ = kill(pid, signal);
        }
    }
    Ok(())
}
