//! A drill on one spare machine, which shares its segment and its bucket with the running production cluster.

use std::slice;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use qemu::drivers::namespace::gateway;
use serde_json::json;

use super::lab::{Lab, RECOVERY_FILE};
use super::{CLUSTER, production};
use crate::context::Context;
use crate::scenarios::config::apply::contains;
use crate::scenarios::pods::postgres::database::{self, POD};
use crate::support::postgres;
use crate::support::seaweedfs::Request;

/// How long no pod may start. It also exceeds the interval of production's snapshots, which a drill must not continue.
const QUIET_SECONDS: u32 = 15;

pub fn run(lab: &Lab<'_>, acknowledged: u64) -> Result<()> {
    let spare = slice::from_ref(lab.spare);
    lab.boot_blank(spare)?;
    let before = production::identity(lab.production)?;
    lab.s3.take_requests();

    // The segment has no DHCP server, so the machine needs a static address.
    let address = lab.spare.address;
    let routes = json!([{"network": "0.0.0.0/0", "gateway": gateway(lab.spare)}]);
    let interface = json!({"interface": "eth0", "addresses": [format!("{address}/24")], "routes": routes});
    let patch = format!("{address}={}", json!({"machine": {"network": {"interfaces": [interface]}}}));
    let machine = format!("{}={address}", lab.production.node().name);
    let flags = ["--machine", &machine, "--config-patch-for", &patch];

    contains(&lab.restore(CLUSTER, RECOVERY_FILE, &flags)?.fails()?, "--drill")?;
    lab.are_blank(spare)?;

    let name = format!("{CLUSTER}-drill");
    lab.restore(&name, RECOVERY_FILE, &[&flags[..], &["--drill"]].concat())?.succeeds()?;
    lab.with_restored(&name, |drill| {
        runs_no_pod(drill)?;
        drill.cortenctl(&["-n", &address.to_string(), "patch", "-p", "cluster: {drill: {namespaces: [default]}}"])?;
        database::verify(drill, POD, acknowledged).map(drop)
    })?;

    has_only_read(lab)?;
    let after = production::identity(lab.production)?;
    ensure!(after == before, "production has changed from\n{before}\nto\n{after}");
    lab.production.kubectl("wait --for=condition=Ready nodes --all --timeout=0s")?;
    database::goes_on(lab.production).map(drop)
}

/// Gives the database's pod its image and waits until it has a node, so that only the drill holds it back.
fn runs_no_pod(drill: &Context) -> Result<()> {
    let node = &drill.node().name;
    let nodes = drill.kubectl("get nodes -o jsonpath={.items[*].metadata.name}")?;
    ensure!(nodes == *node, "the drill has the Nodes {nodes}");
    postgres::import(drill)?;
    drill.eventually("the pod on the drill's node", || {
        contains(&drill.kubectl(&format!("get pod {POD} -o jsonpath={{.spec.nodeName}}"))?, node)
    })?;
    for _ in 0..QUIET_SECONDS {
        let processes = drill.cortenctl(&["processes"])?;
        contains(&processes, "kubelet")?;
        ensure!(!processes.contains("pause") && !processes.contains("postgres"), "a pod runs:\n{processes}");
        sleep(Duration::from_secs(1));
    }
    Ok(())
}

/// Production writes all the time, so the requests are told apart by their sender. Those of the command count too.
fn has_only_read(lab: &Lab<'_>) -> Result<()> {
    let is_from_production =
        |request: &Request| lab.production.cluster.nodes.iter().any(|node| request.client == node.address);
    let is_read = |request: &Request| request.line.starts_with("GET ") || request.line.starts_with("HEAD ");
    let (of_production, of_drill): (Vec<_>, Vec<_>) = lab.s3.take_requests().into_iter().partition(is_from_production);
    ensure!(!of_production.iter().all(is_read), "the relay has seen no snapshot of production during the drill");
    ensure!(of_drill.iter().any(|request| request.client == lab.spare.address), "the relay has not seen the drill");
    let writes: Vec<_> = of_drill.iter().filter(|request| !is_read(request)).collect();
    ensure!(writes.is_empty(), "the drill has written to the bucket: {writes:?}");
    Ok(())
}
