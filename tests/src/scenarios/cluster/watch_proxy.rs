//! The services of a node share their watches, also one that starts later, and outlast a restart of the proxy.

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::{Node, Size, up};
use serde_json::json;

use crate::context::Context;
use crate::scenarios::network::pod_network::pods::{self, DIRECT, Pods};

const CLUSTER: &str = "e2ewatches";
const NODES: usize = 2;
/// The watches of the control plane. The controller manager watches both resources. The scheduler watches pods, and so
/// does the elected local-storage, which looks at the unscheduled ones.
const CONTROL_PLANE: [(&str, usize); 2] = [("endpointslices", 1), ("pods", 3)];
/// A gateway watches the definition of each kind of Gateway API by itself, which shows that it has started.
const DEFINITIONS: usize = 6;

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster(CLUSTER, Size { control_planes: 1, workers: 1 }, |cluster| {
        cluster.patch_configs(&json!({"cluster": {"gateway": {"enabled": true}}}))?;
        up::boot(&cluster.cluster, &cluster.artifacts, Instant::now())?;
        let pods = Pods::start(cluster, &[DIRECT])?;
        let worker = &cluster.cluster.nodes[1];
        has_one_watch_per_node(cluster)?;
        reads_immutable_objects_once(&pods, worker)?;
        for service in ["kube-proxy", "telemetry", "kubelet"] {
            cluster.cortenctl_on(worker, &["services", "restart", service])?;
        }
        pods.reach_through_services(1)?;
        has_one_watch_per_node(cluster)?;
        cluster.cortenctl_on(worker, &["services", "restart", "machined"])?;
        pods.reach_through_services(2)
    })
}

/// A pod gets the ConfigMap that exists when it comes, although an older pod has had another of that name.
fn reads_immutable_objects_once(pods: &Pods<'_>, node: &Node) -> Result<()> {
    let cluster = pods.context;
    let before = watches(cluster, "configmaps", "resource")?;
    ensure!(before > 0, "no watch of a single ConfigMap is counted");
    for name in ["first", "second"] {
        cluster.kubectl("delete configmap fixed --ignore-not-found")?;
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "fixed"}, "immutable": true,
            "data": {"name": name}});
        cluster.apply(&map.to_string())?;
        let mut pod = pods::manifest(name, node, &["sleep".to_owned()]);
        pod["spec"]["volumes"] = json!([{"name": "fixed", "configMap": {"name": "fixed"}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "fixed", "mountPath": "/fixed"}]);
        pods::start(cluster, &[pod])?;
        let found = pods.run(name, "cat /fixed/name")?;
        ensure!(found.trim() == name, "pod {name} has {found:?}");
        cluster.eventually("the end of its watch", || {
            let now = watches(cluster, "configmaps", "resource")?;
            ensure!(now <= before, "{now} watches of ConfigMaps instead of {before}");
            Ok(())
        })?;
    }
    Ok(())
}

fn has_one_watch_per_node(cluster: &Context) -> Result<()> {
    cluster.eventually("one watch for each node", || {
        let found = watches(cluster, "customresourcedefinitions", "resource")?;
        ensure!(found >= NODES * DEFINITIONS, "the gateways have only {found} watches of definitions");
        for (resource, others) in CONTROL_PLANE {
            let found = watches(cluster, resource, "cluster")?;
            ensure!(found == others + NODES, "{found} watches of {resource}");
        }
        Ok(())
    })?;
    Ok(())
}

fn watches(cluster: &Context, resource: &str, scope: &str) -> Result<usize> {
    let metrics = cluster.kubectl("get --raw /metrics")?;
    let parts =
        ["apiserver_longrunning_requests{".to_owned(), format!("resource={resource:?}"), format!("scope={scope:?}")];
    let lines = metrics.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
    Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok()).sum())
}
