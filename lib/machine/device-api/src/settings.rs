//! The configuration file of `device-manager`, which machined renders as JSON from `machine.devices`.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::Selector;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Settings {
    pub classes: Vec<Class>,
    /// Offers the devices that none of `classes` selects under the built-in classes.
    pub default_classes: bool,
    /// Writes the labels of node-feature-discovery on the Node.
    pub node_labels: bool,
    pub mig: Vec<Mig>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings { classes: Vec::new(), default_classes: true, node_labels: true, mig: Vec::new() }
    }
}

/// Devices that pods ask for under one name, as an extended resource or by a claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Class {
    /// A DNS label of at most 40 characters.
    pub name: String,
    pub selector: Selector,
    /// The extended resource, such as `nvidia.com/gpu`.
    pub resource_name: String,
    /// The number of containers that can have each device at once, from 1 to 64. A GPU gives them time slices.
    pub replicas: u8,
    /// The settings of the interface that a network card becomes in its pod.
    #[serde(default)]
    pub network: Network,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Network {
    /// The interface gets one address from each.
    pub pools: Vec<AddressPool>,
    pub mtu: Option<u32>,
    /// Further networks that the pod reaches through the gateway of the pool with the same family.
    pub routes: Vec<IpNet>,
}

/// The addresses of a network that pods of several nodes share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AddressPool {
    pub subnet: IpNet,
    /// The first and last address for pods. The gateway is left out.
    pub range: (IpAddr, IpAddr),
    pub share: Share,
    pub gateway: Option<IpAddr>,
}

/// The part of a pool's range that one node hands out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Share {
    /// All of it: every machine has a range of its own.
    Whole,
    /// A block of this many addresses. The node whose pod CIDR is the cluster's n-th has the n-th block.
    PerNode(u16),
}

/// The instances into which NVIDIA GPUs are divided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Mig {
    /// Chooses the GPUs to divide.
    pub selector: Selector,
    /// One profile for each instance, such as `3g.40gb`.
    pub profiles: Vec<String>,
}
