//! ResourceSlices whose drivers have gone. The kubelet gives them 30 s to return, in which other steps run.

use anyhow::{Result, ensure};
use serde_json::json;

use super::upstream::expect_registrations;
use crate::scenarios::config::apply::contains;
use crate::support::device_lab::{Lab, SLICES};
use crate::support::plugin::Plugin;

const NEVER_SEEN: &str = "absent.test.corten.local";
const DEREGISTERED: &str = "dra.test.corten.local";

/// Leaves the slice of a driver that a new kubelet never sees, and that of one that deregisters from it.
pub fn leave(lab: &Lab<'_>) -> Result<()> {
    for driver in [NEVER_SEEN, DEREGISTERED] {
        let pool = json!({"name": "pool", "generation": 1, "resourceSliceCount": 1});
        let spec = json!({"driver": driver, "nodeName": lab.context.node().name, "pool": pool});
        let slice = json!({"metadata": {"name": driver}, "spec": spec});
        lab.runtime.block_on(lab.client.create(SLICES, None, &slice))?;
    }
    expect_registrations(lab, 1)?;
    lab.kill("kubelet")?;
    expect_registrations(lab, 2)?;
    let _driver = Plugin::start(lab.context, "claims")?;
    let socket = format!("/var/lib/kubelet/plugins_registry/{DEREGISTERED}-reg.sock");
    lab.until("the driver's registration", || contains(&log_lines(lab, "plugin registered")?.concat(), &socket))?;
    Ok(std::fs::remove_file(lab.on_node(&socket)?)?)
}

/// The slices of device-manager are spared, although it has restarted several times since.
pub fn expect_wiped(lab: &Lab<'_>) -> Result<()> {
    lab.until("the deletion of two slices", || {
        let slices = lab.list(SLICES)?;
        ensure!(slices.iter().all(|slice| slice["spec"]["driver"] == device_api::DRIVER), "{slices:?}");
        Ok(())
    })?;
    let deletions = log_lines(lab, "deleting a ResourceSlice")?;
    ensure!(deletions.iter().all(|line| !line.contains(device_api::DRIVER)), "{deletions:?}");
    Ok(())
}

fn log_lines(lab: &Lab<'_>, text: &str) -> Result<Vec<String>> {
    let log = lab.context.cortenctl(&["logs", "kubelet"])?;
    Ok(log.lines().filter(|line| line.contains(text)).map(str::to_owned).collect())
}
