//! Deletes a cluster and all its resources.

use std::fs;

use anyhow::{Context, Result};

use crate::cluster::{self, Cluster};
use crate::drivers::driver;

/// Powers off the nodes and deletes the cluster. Returns `false` if it does not exist.
pub fn down(name: &str) -> Result<bool> {
    let _lock = cluster::lock(name)?;
    let Some(cluster) = Cluster::load(name)? else { return Ok(false) };
    let driver = driver(cluster.driver);
    for node in &cluster.nodes {
        driver.power_off(&cluster, node)?;
    }
    driver.clean_up(&cluster)?;
    fs::remove_dir_all(&cluster.folder).with_context(|| cluster.folder.display().to_string())?;
    Ok(true)
}
