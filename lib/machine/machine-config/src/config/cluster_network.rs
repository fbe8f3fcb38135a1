//! The settings of the built-in pod network and service proxy.

use ipnet::IpNet;
use serde_json::Value;

use super::ExtraArgs;

/// Settings of the built-in pod network. `None` leaves the choice to pod-network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cni {
    /// A value of pod-network's `--encapsulation`, other than its default.
    pub encapsulation: Option<String>,
    pub mtu: Option<u32>,
    /// Destinations outside the cluster that see the pods' own addresses.
    pub non_masquerade_cidrs: Vec<IpNet>,
    pub network_policy: bool,
}

impl Default for Cni {
    fn default() -> Self {
        Self { encapsulation: None, mtu: None, non_masquerade_cidrs: Vec::new(), network_policy: true }
    }
}

/// Settings of kube-proxy, which it validates at startup.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Proxy {
    pub extra_args: ExtraArgs,
    /// Fields of a KubeProxyConfiguration (`kubeproxy.config.k8s.io/v1alpha1`).
    pub config: Option<Value>,
}
