//! Kernel modules that are not loaded at boot: pods get them by using them, and by name through `modprobe`.

use anyhow::{Result, ensure};

use crate::context::Context;

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: modules}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: modules
    image: corten.local/test-web:v1
    args: [sleep]
    securityContext: {privileged: true, runAsUser: 0}
    volumeMounts: [{name: modules, mountPath: /usr/lib/modules}, {name: programs, mountPath: /host}]
  volumes: [{name: modules, hostPath: {path: /lib/modules}}, {name: programs, hostPath: {path: /usr/sbin}}]
"#;

/// Names that the kernel requests for a mount, an interface, a socket or a rule, each with the module behind it.
const ALIASES: [(&str, &str); 12] = [
    ("fs-xfs", "xfs"),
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

pub fn run(context: &Context) -> Result<()> {
    context.apply(POD)?;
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
