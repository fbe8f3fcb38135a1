//! The commands of CNI 1.1 that the image's runtime does not send, on a second interface of a running pod.

use std::fs;
use std::io::Write;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::pods::{PORT, Pods, target};

/// Returns the ID of a process that has the node's mounts and network.
fn process(pods: &Pods, index: usize) -> Result<String> {
    let cluster = &pods.context.cluster;
    Ok(fs::read_to_string(cluster.folder.join(format!("{}.pid", cluster.nodes[index].name)))?.trim().to_owned())
}

/// Finds the network namespace of the pod on the node with this index, as this host sees it.
pub fn namespace_of(pods: &Pods, index: usize) -> Result<PathBuf> {
    let address = pods.all[index].addresses[0];
    let has_address =
        |path: &PathBuf| linux::netns::run_in(path, || UdpSocket::bind((address, 0)).is_ok()).unwrap_or(false);
    let namespaces = fs::read_dir(format!("/proc/{}/root/run/netns", process(pods, index)?))?;
    namespaces.flatten().map(|entry| entry.path()).find(has_address).with_context(|| format!("no pod has {address}"))
}

pub fn run(pods: &Pods) -> Result<()> {
    let node = process(pods, 1)?;
    let namespace = Path::new("/run/netns").join(namespace_of(pods, 1)?.file_name().context("a name")?);
    let list: Value =
        serde_json::from_slice(&fs::read(format!("/proc/{node}/root/run/cni/net.d/10-corten.conflist"))?)?;
    let call = |command: &str, more: &Value| -> Result<Value> {
        let config =
            apimachinery::patch::merge(list["plugins"][0].clone(), &json!({"cniVersion": "1.1.0", "name": "second"}))?;
        let mut plugin = Command::new("nsenter");
        plugin.args(["--target", &node, "--mount", "--net", "/opt/cni/bin/corten-cni"]).env("CNI_NETNS", &namespace);
        plugin.envs([("CNI_COMMAND", command), ("CNI_CONTAINERID", "extra"), ("CNI_IFNAME", "net1")]);
        plugin.env("CNI_ARGS", "K8S_POD_NAMESPACE=default;K8S_POD_NAME=pod-2");
        let mut plugin = plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("nsenter")?;
        let config = apimachinery::patch::merge(config, more)?.to_string();
        plugin.stdin.take().context("the plugin's input")?.write_all(config.as_bytes())?;
        let output = plugin.wait_with_output()?;
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        ensure!(output.status.success() == answer["code"].is_null(), "{command}: {}: {answer}", output.status);
        Ok(answer)
    };
    let nothing = json!({});
    let added = call("ADD", &nothing)?;
    ensure!(added["cniVersion"] == "1.1.0" && added["ips"].as_array().map(Vec::len) == Some(2), "ADD: {added}");
    keeps_first_interface(pods)?;
    let added = json!({"prevResult": added});
    let machine_api = json!({"hostPort": 50000, "containerPort": 80, "protocol": "tcp"});
    let valid = |attachments: Value| json!({"cni.dev/valid-attachments": attachments});
    for (command, more, code) in [
        ("STATUS", &nothing, None),
        ("STATUS", &json!({"subnets": ["10.244.255.0/31"]}), Some(50)),
        ("ADD", &nothing, Some(100)),
        ("CHECK", &nothing, Some(7)),
        ("CHECK", &added, None),
        ("GC", &valid(json!([{"containerID": "extra", "ifname": "net1"}])), None),
        ("CHECK", &added, None),
        ("GC", &valid(json!([])), None),
        ("CHECK", &added, Some(100)),
        ("ADD", &json!({"runtimeConfig": {"portMappings": [machine_api]}}), Some(7)),
        ("DEL", &nothing, None),
        ("DEL", &nothing, None),
    ] {
        let answer = call(command, more)?;
        ensure!(answer["code"].as_u64() == code, "{command} with {more}: {answer}");
    }
    with_cnitool(&node, &namespace, list.clone())?;
    let links = pods.run("pod-2", "cat /proc/net/dev")?;
    ensure!(!links.contains("net1"), "{links}");
    keeps_first_interface(pods)
}

/// The CNI project's own client parses the plugin's result, and hands it back to CHECK. It knows only CNI 1.0.
fn with_cnitool(node: &str, namespace: &Path, mut list: Value) -> Result<()> {
    let Some(programs) = crate::support::packages::programs(&["cni=1.0.1"])? else { return Ok(()) };
    let folder = PathBuf::from(format!("/proc/{node}/root/var/lib/cnitool"));
    fs::create_dir_all(&folder)?;
    fs::copy(programs.join("cnitool"), folder.join("cnitool"))?;
    list["name"] = "second".into();
    fs::write(folder.join("second.conflist"), list.to_string())?;
    for command in ["add", "check", "del"] {
        let mut tool = Command::new("nsenter");
        tool.args(["--target", node, "--mount", "--net", "/var/lib/cnitool/cnitool", command, "second"]).arg(namespace);
        tool.envs([("NETCONFPATH", "/var/lib/cnitool"), ("CNI_PATH", "/opt/cni/bin"), ("CNI_IFNAME", "net1")]);
        qemu::kubectl::output(tool.env("CNI_ARGS", "K8S_POD_NAMESPACE=default;K8S_POD_NAME=pod-2"))?;
    }
    Ok(())
}

fn keeps_first_interface(pods: &Pods) -> Result<()> {
    let pairs = pods.all[0].addresses.iter().zip(&pods.all[1].addresses);
    let targets: Vec<_> = pairs.map(|(to, own)| (target("tcp", *to, PORT), format!("pod-1 {own}\n"))).collect();
    pods.expect("pod-2", 1, &targets)
}
