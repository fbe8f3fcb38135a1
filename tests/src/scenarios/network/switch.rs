//! Two virtual machines on two networks of the switch: pods reach each other, and notice each fault of a cable. A bond
//! on the second network fails over, and the worker comes back from a cut, a reset and a power cycle.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::Qemu;
use qemu::hardware::{Card, VIRTIO_CARD};
use qemu::kubectl::output;
use qemu::{Hardware, Node, up};
use serde_json::{Value, json};

use crate::context::{Context, condition};

const CLUSTER: &str = "e2eswitch";
/// The addresses of the machines' bonds.
const BONDS: [&str; 2] = ["192.0.2.1", "192.0.2.2"];

pub fn run(context: &Context) -> Result<()> {
    let card = Card::new(VIRTIO_CARD);
    let storage = Card::new(VIRTIO_CARD).on("storage");
    let hardware = Hardware { cards: vec![card, storage.clone(), storage], ..Hardware::default() };
    context.on_machines(CLUSTER, 2, &hardware, |pair| {
        pair.cluster.nodes.iter().zip(BONDS).try_for_each(|(node, address)| add_bond(pair, node, address))?;
        let start = Instant::now();
        up::boot(&pair.cluster, &pair.artifacts, start)?;
        start_pods(pair)?;
        for (name, step) in [
            ("delay and loss", degraded as fn(&Context) -> Result<()>),
            ("bond failover", failover),
            ("cut and heal", cut),
            ("reset", reset),
            ("power cycle", power_cycle),
        ] {
            up::progress(start, name);
            step(pair).context(name)?;
        }
        Ok(())
    })
}

fn add_bond(pair: &Context, node: &Node, address: &str) -> Result<()> {
    let file = pair.cluster.machine_config(node);
    let mut config: Value = serde_json::from_slice(&fs::read(&file)?)?;
    let bond = json!({"mode": "active-backup", "interfaces": ["eth1", "eth2"], "primary": "eth1"});
    config["machine"]["network"]["interfaces"] = json!([
        {"interface": "eth0", "dhcp": true},
        {"interface": "bond0", "bond": bond, "addresses": [format!("{address}/24")]},
    ]);
    // The bond's static address would take precedence.
    config["machine"]["kubelet"]["nodeIP"] = json!(node.address);
    Ok(fs::write(&file, config.to_string())?)
}

/// Starts `near` on the control plane, and `far` and `host` on the worker.
fn start_pods(pair: &Context) -> Result<()> {
    pair.prepare()?;
    for (name, node) in [("near", pair.node()), ("far", worker(pair)), ("host", worker(pair))] {
        let containers = json!([{"name": "web", "image": "corten.local/test-web:v1"}]);
        let spec = json!({"nodeName": node.name, "hostNetwork": name == "host", "containers": containers});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        // Pods are refused until their namespace has its service account.
        pair.eventually(name, || pair.apply(&pod.to_string()).map(drop))?;
    }
    pair.kubectl("wait --for=condition=Ready pod --all --timeout=300s")?;
    far_answers(pair)
}

fn degraded(pair: &Context) -> Result<()> {
    let far = far(pair)?;
    // The client waits two seconds for a datagram, and ten for HTTP.
    operate(pair, "link", "degrade --delay 1100ms")?;
    is_silent(pair, &far)?;
    let get = || pair.kubectl(&format!("exec near -- /test-web get http://{far}:8080/")).map(drop);
    pair.eventually("a late answer", get)?;
    operate(pair, "link", "degrade --loss 1")?;
    is_silent(pair, &far)?;
    ensure!(carrier(pair, 0).is_err(), "the worker's machine API answers through a cable that loses everything");
    operate(pair, "link", "degrade --loss 0.1 --seed 7")?;
    pair.eventually("an answer in spite of lost frames", || {
        get()?;
        let status = Qemu::link(&pair.cluster, worker(pair), 0, None)?;
        ensure!(status.lost >= 5 && status.passed > status.lost, "{status}");
        Ok(())
    })?;
    operate(pair, "link", "heal")?;
    far_answers(pair)
}

/// Leaves the worker's primary card cut.
fn failover(pair: &Context) -> Result<()> {
    let answers = || pair.eventually("an answer from the bond", || ask(pair, BONDS[1]));
    answers()?;
    operate(pair, "link", "--card 1 cut")?;
    answers()?;
    ensure!(!carrier(pair, 1)?, "the card with the cut cable has a carrier");
    operate(pair, "link", "--card 2 cut")?;
    is_silent(pair, BONDS[1])?;
    operate(pair, "link", "--card 2 heal")?;
    answers().map(drop)
}

fn cut(pair: &Context) -> Result<()> {
    operate(pair, "link", "cut")?;
    wait_for_worker(pair, "Unknown", "")?;
    operate(pair, "link", "heal")?;
    wait_for_worker(pair, "True", "")?;
    far_answers(pair)
}

fn reset(pair: &Context) -> Result<()> {
    let before = wait_for_worker(pair, "True", "")?;
    operate(pair, "power", "reset")?;
    wait_for_worker(pair, "True", &before)?;
    far_answers(pair)
}

fn power_cycle(pair: &Context) -> Result<()> {
    let before = wait_for_worker(pair, "True", "")?;
    operate(pair, "power", "button")?;
    pair.eventually("a worker that is off", || {
        ensure!(!pair.driver().is_on(&pair.cluster, worker(pair)), "it is on");
        Ok(())
    })?;
    pair.driver().power_on(&pair.cluster, worker(pair), &pair.artifacts)?;
    wait_for_worker(pair, "True", &before)?;
    ensure!(!carrier(pair, 1)? && carrier(pair, 2)?, "the cables are not as they were before");
    far_answers(pair)
}

fn worker(pair: &Context) -> &Node {
    &pair.cluster.nodes[1]
}

/// Runs `cargo link` or `cargo power` on the worker.
fn operate(pair: &Context, command: &str, words: &str) -> Result<()> {
    let mut program = Command::new(pair.artifacts.helper());
    output(program.args([command, "--name", CLUSTER, &worker(pair).name]).args(words.split(' '))).map(drop)
}

/// Waits for a status of the worker's Ready condition, in any boot but the given one. Returns the ID of the boot.
fn wait_for_worker(pair: &Context, status: &str, old_boot: &str) -> Result<String> {
    let mut boot = String::new();
    pair.eventually(&format!("a worker whose Ready condition is {status}"), || {
        let node = pair.get(&format!("node {}", worker(pair).name))?;
        node["status"]["nodeInfo"]["bootID"].as_str().context("no boot ID")?.clone_into(&mut boot);
        let ready = condition(&node, "Ready").context("no Ready condition")?;
        ensure!(ready["status"] == status && boot != old_boot, "in boot {boot}: {ready}");
        Ok(())
    })?;
    Ok(boot)
}

fn carrier(pair: &Context, card: usize) -> Result<bool> {
    let links = pair.cortenctl(&["-n", &worker(pair).machine_endpoint(), "links", "-o", "json"])?;
    let links: Vec<Value> = serde_json::from_str(&links)?;
    let link = links.iter().find(|link| link["name"] == format!("eth{card}")).context("no such card")?;
    Ok(link["state"] == "up")
}

fn far(pair: &Context) -> Result<String> {
    pair.kubectl("get pod far -o jsonpath={.status.podIP}")
}

fn far_answers(pair: &Context) -> Result<()> {
    pair.eventually("an answer from the pod on the worker", || ask(pair, &far(pair)?)).map(drop)
}

/// Exchanges one datagram between the pod on the control plane and an address.
fn ask(pair: &Context, address: &str) -> Result<()> {
    pair.kubectl(&format!("exec near -- /test-web datagram 0 {address}:8080")).map(drop)
}

fn is_silent(pair: &Context, address: &str) -> Result<()> {
    let error = ask(pair, address).err().with_context(|| format!("{address} answers"))?;
    ensure!(format!("{error:#}").contains(&format!("{address} port 8080")), "the datagram was not sent: {error:#}");
    Ok(())
}
