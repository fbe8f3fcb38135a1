//! Advice for the fields that are common in configurations of Talos, and that Corten lacks.
//! `docs/getting-started/migrating.md` has a longer list.

const ONE_IMAGE: &str = "Corten has one image for the system and Kubernetes; see `cortenctl upgrade`";
const NODE_IP: &str = "the store uses the node IP, which machine.kubelet.nodeIP sets";

/// Paths, without the indexes of list items, with their advice.
const ADVICE: &[(&str, &str)] = &[
    ("machine.disks", "use machine.volumes"),
    ("machine.features", "Corten needs none of these switches; see docs/getting-started/migrating.md"),
    ("machine.files", "for containerd, use machine.registries and machine.runtimes; other files cannot be written"),
    ("machine.install.extensions", "use machine.layers"),
    ("machine.install.extraKernelArgs", "use machine.kernel.args"),
    ("machine.install.image", ONE_IMAGE),
    ("machine.kubelet.defaultRuntimeSeccompProfileEnabled", "leave it out, since that is the default"),
    ("machine.kubelet.extraMounts", "leave it out, since pods mount host paths directly"),
    ("machine.kubelet.image", ONE_IMAGE),
    ("machine.network.interfaces.deviceSelector.physical", "use hardwareAddr: \"*\""),
    ("machine.network.interfaces.vip", "use cluster.virtualIP"),
    ("machine.network.interfaces.vlans.vip", "use cluster.virtualIP"),
    ("machine.network.kubespan", "to encrypt the pod network, use cluster.network.cni.encapsulation"),
    ("machine.nodeAnnotations", "use `kubectl annotate node`"),
    ("machine.nodeLabels", "use node-labels in machine.kubelet.extraArgs"),
    ("machine.nodeTaints", "use register-with-taints in machine.kubelet.extraArgs"),
    ("cluster.apiServer.certSANs", "use machine.certSANs"),
    ("cluster.apiServer.image", ONE_IMAGE),
    ("cluster.clusterName", "use cluster.name"),
    ("cluster.controlPlane", "use cluster.endpoint"),
    ("cluster.controllerManager.image", ONE_IMAGE),
    ("cluster.coreDNS", "use cluster.dns"),
    ("cluster.discovery", "leave it out, since machines find each other through the endpoint and the API"),
    ("cluster.etcd.advertisedSubnets", NODE_IP),
    ("cluster.etcd.listenSubnets", NODE_IP),
    ("cluster.proxy.image", ONE_IMAGE),
    ("cluster.scheduler.image", ONE_IMAGE),
];

/// Says what to write instead of the unknown field at `path`, such as `machine.network.interfaces[0].vip`.
pub(crate) fn advice(path: &str) -> Option<&'static str> {
    let names: Vec<&str> = path.split('.').map(|part| part.split_once('[').map_or(part, |(name, _)| name)).collect();
    let path = names.join(".");
    ADVICE.iter().find(|(field, _)| *field == path).map(|(_, advice)| *advice)
}

#[cfg(test)]
mod tests {
    use crate::Document;
    use crate::tests::documents;

    #[test]
    fn a_field_of_talos_is_refused_with_its_replacement() {
        let base = Document::read("c", &documents().controlplane).unwrap();
        for (patch, expected) in [
            ("machine: {nodeLabels: {a: b}}", "p:1: machine.nodeLabels: unknown field (use node-labels in"),
            (
                "machine: {network: {interfaces: [{interface: eth0, vip: {}}]}}",
                "vip: unknown field (use cluster.virtualIP)",
            ),
            ("machine: {kubelet: {nodeIP: {validSubnets: [10.0.0.0/8]}}}", "write \"${ipAddress}\""),
            ("machine: {nodeLabel: {a: b}}", "unknown field (known fields: "),
        ] {
            let found = base.clone().patch("p", patch).unwrap().check().unwrap_err().to_string();
            assert!(found.contains(expected), "{patch}: {found}");
        }
    }
}
