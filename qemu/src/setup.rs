//! Generates the machine configurations of a test cluster with cortenctl and customizes them per node.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Error, Result, bail};
use apimachinery::config_file;
use serde_json::{Value, json};

use crate::cluster::{Cluster, DriverName, Node, Role, write_secret};
use crate::drivers::namespace::gateway;
use crate::hardware::{self, Boot};

/// Writes cortenctl.yaml and one configuration per node.
pub fn write_configs(cluster: &Cluster, cortenctl: &Path) -> Result<()> {
    let first = cluster.control_plane();
    let endpoint = match (cluster.driver, cluster.nodes.len()) {
        // Without workers the endpoint can be the forwarded port, so that `cortenctl kubeconfig` works on this host.
        (DriverName::Qemu, 1) => format!("https://127.0.0.1:{}", first.kubernetes_port),
        _ => format!("https://{}:6443", first.address),
    };
    let mut command = Command::new(cortenctl);
    command.args(["gen", "config", &cluster.name, &endpoint, "-o"]).arg(&cluster.folder);
    let output = command.output().with_context(|| cortenctl.display().to_string())?;
    if !output.status.success() {
        bail!("cortenctl gen config: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    for node in &cluster.nodes {
        let source = match node.role {
            Role::ControlPlane => "controlplane.yaml",
            Role::Worker => "worker.yaml",
        };
        let source = cluster.folder.join(source);
        let text = fs::read_to_string(&source).with_context(|| source.display().to_string())?;
        let config: Result<Value, String> = config_file::parse_lenient(&text);
        let mut config = config.map_err(Error::msg).with_context(|| source.display().to_string())?;
        complete(&mut config, cluster.driver, node);
        if cluster.driver == DriverName::Qemu && node.role == Role::ControlPlane && cluster.control_planes().count() > 1
        {
            allow_for_emulation(&mut config["cluster"]);
        }
        // JSON is YAML.
        let target = cluster.machine_config(node);
        write_secret(&target, &serde_json::to_vec_pretty(&config)?)?;
    }
    point_to_loopback(cluster)
}

/// Adds the node-specific settings.
fn complete(config: &mut Value, driver: DriverName, node: &Node) {
    let network = &mut config["machine"]["network"];
    network["hostname"] = node.name.as_str().into();
    if driver == DriverName::Namespace {
        network["interfaces"] = json!([{
            "interface": "eth0",
            "addresses": [format!("{}/24", node.address)],
            "routes": [{"network": "0.0.0.0/0", "gateway": gateway(node)}],
        }]);
        // The disk is shared with the host, so its usage says nothing about the cluster.
        config["machine"]["kubelet"]["extraArgs"]["eviction-hard"] =
            "memory.available<100Mi,nodefs.available<1Gi".into();
    }
    if driver == DriverName::Qemu && node.hardware.boot != Boot::Disk {
        config["machine"]["install"] = json!({"diskSelector": {"serial": hardware::serial(0)}});
    }
    // A test cluster sends nothing to the internet.
    config["machine"]["time"] = json!({"disabled": true});
    // Unused addresses of the segment, for Services of type LoadBalancer. This host has no route to them.
    let [a, b, c, _] = node.address.octets();
    let pool = format!("{a}.{b}.{c}.200-{a}.{b}.{c}.219");
    config["cluster"]["loadBalancerPools"] = json!([{"name": "lan", "addresses": [pool]}]);
    if config["machine"]["certSANs"].is_array() {
        config["machine"]["certSANs"] = json!(["127.0.0.1"]);
    }
}

/// Lengthens the timeouts of elections. Emulated machines that share a few processors stand still for seconds, and
/// every needless election adds to the load.
pub fn allow_for_emulation(cluster: &mut Value) {
    cluster["etcd"]["extraArgs"] = json!({"heartbeat-interval": "500", "election-timeout": "3000"});
    cluster["controllerManager"]["extraArgs"] = json!({
        "leader-elect-lease-duration": "40s",
        "leader-elect-renew-deadline": "30s",
        "leader-elect-retry-period": "5s",
    });
}

/// The administrator reaches machines through loopback ports.
fn point_to_loopback(cluster: &Cluster) -> Result<()> {
    edit_context(cluster, |context| {
        context["endpoints"] = cluster.control_planes().map(Node::machine_endpoint).collect();
        context["nodes"] = cluster.nodes.iter().map(Node::machine_endpoint).collect();
        context["serverNames"] =
            cluster.nodes.iter().map(|node| (node.machine_endpoint(), node.name.clone())).collect();
    })
}

/// Makes the links of `cortenctl dashboard` lead there too. Earlier versions of cortenctl reject this field.
pub(crate) fn point_to_dashboard(cluster: &Cluster) -> Result<()> {
    edit_context(cluster, |context| context["dashboard"] = cluster.control_plane().dashboard_url().into())
}

fn edit_context(cluster: &Cluster, edit: impl FnOnce(&mut Value)) -> Result<()> {
    let file = cluster.machine_credentials();
    let text = fs::read_to_string(&file).with_context(|| file.display().to_string())?;
    let credentials: Result<Value, String> = config_file::parse_lenient(&text);
    let mut credentials = credentials.map_err(Error::msg).with_context(|| file.display().to_string())?;
    edit(&mut credentials["contexts"][&cluster.name]);
    write_secret(&file, &serde_json::to_vec_pretty(&credentials)?)
}
