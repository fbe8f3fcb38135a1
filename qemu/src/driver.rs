//! The interface through which nodes are powered on and off.

use anyhow::Result;

use crate::artifacts::Artifacts;
use crate::cluster::{Cluster, Node};

/// A backend that runs nodes.
pub trait Driver {
    /// Sets up resources that all nodes share, such as the network. Idempotent.
    fn prepare(&self, cluster: &Cluster, image: &Artifacts) -> Result<()>;

    /// Powers on a node. Its disk is created on first use and kept afterwards.
    fn power_on(&self, cluster: &Cluster, node: &Node, image: &Artifacts) -> Result<()>;

    /// Cuts the power, without a graceful shutdown.
    fn power_off(&self, cluster: &Cluster, node: &Node) -> Result<()>;

    fn is_on(&self, cluster: &Cluster, node: &Node) -> bool;

    /// Removes all resources outside the cluster's directory. All nodes must be off.
    fn clean_up(&self, cluster: &Cluster) -> Result<()>;
}
