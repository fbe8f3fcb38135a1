//! Renders the arguments and the settings file of the service `bgp-speaker`.
//!
//! A service is restarted when a file that its arguments name changes. These arguments deliberately do not name the
//! settings file: the speaker reloads the file by itself, and so keeps its sessions.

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
        // The speaker shares the identity of the layer 2 (ARP and NDP) announcer, since both read the same objects.
        "--kubeconfig=/etc/kubernetes/announcer.conf".to_owned(),
        format!("--node-name={}", node.hostname),
        format!("--router-id={}", router_id(node)),
    ];
    args.extend(config.cluster.pod_subnets.iter().map(|subnet| format!("--cluster-cidr={subnet}")));
    if config.cluster.proxy.is_some() {
        args.push("--wait-for-proxy".to_owned());
    }
    args
}

/// Returns the BGP router ID, which is the node's IPv4 address. Without one it is derived from the host name, in the
/// form of a unicast address, which older routers require.
fn router_id(node: &Node) -> IpAddr {
    node.ips().find(IpAddr::is_ipv4).unwrap_or_else(|| {
        let hash = Sha256::digest(&node.hostname);
        // A first byte from 1 to 126 avoids 0.0.0.0/8, the loopback range and multicast.
        Ipv4Addr::new(1 + hash[0] % 126, hash[1], hash[2], hash[3]).into()
    })
}
