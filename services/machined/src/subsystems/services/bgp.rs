//! The arguments and settings of `bgp-speaker`. The arguments do not name the file, so its changes restart nothing.

use std::net::{IpAddr, Ipv4Addr};

use machine_config::Config;
use sha2::{Digest as _, Sha256};

use crate::host::files::Entry;
use crate::identity::credentials::Node;

pub(super) fn file(config: &Config) -> Option<Entry> {
    let settings = config.machine.network.bgp.as_ref()?;
    Some(Entry::secret(bgp_api::SETTINGS_FILE, serde_json::json!(settings).to_string()))
}

pub(super) fn args(config: &Config, node: &Node) -> Vec<String> {
    let mut args = vec![
        // It reads what the announcer at layer 2 does.
        "--kubeconfig=/etc/kubernetes/announcer.conf".to_owned(),
        format!("--node-name={}", node.hostname),
        format!("--router-id={}", router_id(node)),
    ];
    args.extend(config.cluster.pod_subnets.iter().map(|subnet| format!("--cluster-cidr={subnet}")));
    args.extend(config.cluster.proxy.is_some().then(|| "--wait-for-proxy".to_owned()));
    args
}

/// Without IPv4 it is made from the name, in the form of a unicast address, on which older routers insist.
fn router_id(node: &Node) -> IpAddr {
    node.ips().find(IpAddr::is_ipv4).unwrap_or_else(|| {
        let hash = Sha256::digest(&node.hostname);
        Ipv4Addr::new(1 + hash[0] % 126, hash[1], hash[2], hash[3]).into()
    })
}
