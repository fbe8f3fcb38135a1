//! Kernel modules that are not loaded at boot: pods get them by using them, and by name through `modprobe`.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::context::Context;

/// Names that the kernel requests for a mount, an interface, a socket or a rule, each with the module behind it.
const ALIASES: [(&str, &str); 11] = [
    ("fs-vfat", "vfat"),
    ("fs-iso9660", "isofs"),
    ("rtnl-link-bond", "bonding"),
    ("rtnl-link-bridge", "bridge"),
    ("rtnl-link-vxlan", "vxlan"),
    ("rtnl-link-wireguard", "wireguard"),
    ("net-pf-2-proto-132", "sctp"),
    ("nft-expr-match", "nft_compat"),
    ("ip_set_hash:ip", "ip_set_hash_ip"),
    ("iptable_nat", "iptable_nat"),
    ("iscsi_tcp", "iscsi_tcp"),
];

/// Returns the pod `modules`, which has the node's modprobe in /host and finds the volume `modules` at `path`.
pub fn pod(mut modules: Value, path: &str) -> String {
    modules["name"] = "modules".into();
    let host = |name: &str, path: &str| json!({"name": name, "hostPath": {"path": path}});
    let mounts = [("modules", path), ("programs", "/host"), ("security", "/security")];
    let container = json!({
        "name": "modules", "image": "corten.local/test-web:v1", "args": ["sleep"],
        "securityContext": {"privileged": true, "runAsUser": 0},
        "volumeMounts": mounts.map(|(name, path)| json!({"name": name, "mountPath": path})),
    });
    let volumes = [modules, host("programs", "/usr/sbin"), host("security", "/sys/kernel/security")];
    let spec = json!({"terminationGracePeriodSeconds": 0, "containers": [container], "volumes": volumes});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "modules"}, "spec": spec}).to_string()
}

pub fn run(context: &Context) -> Result<()> {
    context.apply(&pod(json!({"hostPath": {"path": "/lib/modules"}}), "/usr/lib/modules"))?;
    context.kubectl("wait --for=condition=Ready pod/modules --timeout=300s")?;
    let exec = |words: &str| context.kubectl(&format!("exec modules -- {words}"));
    let loaded = || -> Result<Vec<String>> {
        let list = exec("/test-web cat /proc/modules")?;
        Ok(list.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect())
    };
    let before = loaded()?;
    ensure!(!before.iter().any(|name| name == "sctp"), "loaded without need: {before:?}");

    // Opening a device makes the kernel run the node's modprobe.
    for device in ["/dev/net/tun", "/dev/mapper/control"] {
        context.kubectl_args(&["exec", "modules", "--", "/test-web", "write", device, ""])?;
    }
    for (alias, _) in ALIASES {
        exec(&format!("/host/modprobe -q -- {alias}"))?;
    }
    let after = loaded()?;
    for module in ALIASES.map(|(_, module)| module).into_iter().chain(["tun", "dm_mod"]) {
        ensure!(after.iter().any(|name| name == module), "{module} is not among {after:?}");
    }

    exec("/host/modprobe nbd nbds_max=1")?;
    let parameters = exec("/test-web cat /sys/module/nbd/parameters/nbds_max")?;
    ensure!(parameters.trim() == "1", "nbds_max is {parameters}");
    for (arguments, reason) in [("nbd nbds_max=2", "kernel argument nbd.nbds_max=2"), ("zfs", "not in this image")] {
        let error = context.kubectl_fails(&format!("exec modules -- /host/modprobe {arguments}"))?;
        ensure!(error.contains(reason), "modprobe {arguments}: {error}");
    }
    context.kubectl("delete pod/modules --timeout=120s").map(drop)
}
