//! `/stats/summary`, in the shape of upstream's stats.k8s.io/v1alpha1.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Json;
use serde_json::{Value, json};

use super::{ContainerStats, FsStats, Interface, NodeMemory, NodeStats, PodStats, Usage, VolumeStats};
use crate::cgroups::usage::{PRESSURES, Psi};
use crate::server::ErrorResponse;
use crate::shared::Shared;

pub async fn serve(State(shared): State<Arc<Shared>>) -> Result<Json<Value>, ErrorResponse> {
    let pods = super::pods(&shared).await?;
    let now = apimachinery::time::now_rfc3339();
    let disk = super::root_file_system(&shared).await;
    let node = node(&shared.node_name, &super::node().await, disk, &now);
    let pods: Vec<Value> = pods.iter().map(|p| pod(p, disk, &now)).collect();
    Ok(Json(json!({"node": node, "pods": pods})))
}

fn node(name: &str, host: &NodeStats, disk: FsStats, now: &str) -> Value {
    let NodeMemory { total: all, free, available, anonymous } = host.memory;
    let started =
        jiff::Timestamp::from_second(i64::try_from(host.booted_at).unwrap_or(0)).map(apimachinery::time::rfc3339);
    let mut node = json!({
        "nodeName": name,
        "startTime": started.unwrap_or_default(),
        "cpu": {"time": now, "usageCoreNanoSeconds": host.cpu},
        "memory": {
            "time": now, "availableBytes": available, "usageBytes": all - free.min(all), "rssBytes": anonymous,
            "workingSetBytes": all - available.min(all), "pageFaults": host.faults.0, "majorPageFaults": host.faults.1,
        },
        "swap": {"time": now, "swapAvailableBytes": host.swap.1, "swapUsageBytes": host.swap.0 - host.swap.1.min(host.swap.0)},
        "network": network(&host.interfaces, now),
        "fs": whole(disk, now),
        "runtime": {"imageFs": whole(disk, now), "containerFs": whole(disk, now)},
        "rlimit": {"time": now, "maxpid": host.tasks.1, "curproc": host.tasks.0},
    });
    set_pressure(&mut node, host.pressure, now);
    node
}

fn set_pressure(entry: &mut Value, pressure: [Option<Psi>; 3], now: &str) {
    for (resource, psi) in PRESSURES.into_iter().zip(pressure).filter(|(_, psi)| psi.is_some()) {
        entry[resource]["psi"] = json!(psi);
        if entry[resource]["time"].is_null() {
            entry[resource]["time"] = now.into();
        }
    }
}

/// Reports the usage of an entire file system.
fn whole(disk: FsStats, now: &str) -> Value {
    file_system(
        disk,
        (disk.capacity - disk.available.min(disk.capacity), disk.inodes - disk.inodes_free.min(disk.inodes)),
        now,
    )
}

fn file_system(disk: FsStats, used: (u64, u64), now: &str) -> Value {
    json!({
        "time": now, "availableBytes": disk.available, "capacityBytes": disk.capacity, "usedBytes": used.0,
        "inodesFree": disk.inodes_free, "inodes": disk.inodes, "inodesUsed": used.1,
    })
}

fn network(interfaces: &[Interface], now: &str) -> Value {
    let one = |i: &Interface| json!({"name": i.name, "rxBytes": i.received.0, "rxErrors": i.received.1, "txBytes": i.sent.0, "txErrors": i.sent.1});
    let Some(first) = interfaces.first() else { return Value::Null };
    let mut network = one(first);
    network["time"] = json!(now);
    network["interfaces"] = interfaces.iter().map(one).collect();
    network
}

fn time(nanoseconds: i64) -> String {
    jiff::Timestamp::from_nanosecond(i128::from(nanoseconds)).map(apimachinery::time::rfc3339).unwrap_or_default()
}

/// Sets the `cpu`, `memory` and `swap` fields, omitting unknown values.
fn set_usage(entry: &mut Value, usage: &Usage) {
    let time = time(usage.time);
    let mut part = |name: &str, fields: &[(&str, Option<u64>)]| {
        let known: serde_json::Map<String, Value> =
            fields.iter().filter_map(|(field, value)| Some(((*field).to_owned(), json!((*value)?)))).collect();
        if !known.is_empty() {
            entry[name] = Value::Object(known);
            entry[name]["time"] = json!(time);
        }
    };
    part("cpu", &[("usageNanoCores", usage.nano_cores), ("usageCoreNanoSeconds", usage.cpu)]);
    part(
        "memory",
        &[
            ("availableBytes", usage.available),
            ("usageBytes", usage.memory),
            ("workingSetBytes", usage.working_set),
            ("rssBytes", usage.rss),
            ("pageFaults", usage.faults.map(|f| f.0)),
            ("majorPageFaults", usage.faults.map(|f| f.1)),
        ],
    );
    part("swap", &[("swapUsageBytes", usage.swap)]);
}

fn pod(pod: &PodStats, disk: FsStats, now: &str) -> Value {
    let mut entry = json!({
        "podRef": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
        "startTime": pod.started_at,
        "containers": pod.containers.iter().map(|c| container(c, disk, now)).collect::<Vec<_>>(),
        "ephemeral-storage": file_system(disk, ephemeral(pod), now),
    });
    set_usage(&mut entry, &pod.usage);
    set_pressure(&mut entry, pod.group.pressure, now);
    let network = network(&pod.interfaces, now);
    if !network.is_null() {
        entry["network"] = network;
    }
    if !pod.volumes.is_empty() {
        entry["volume"] = pod.volumes.iter().map(|v| volume(v, &pod.namespace, now)).collect();
    }
    if let Some(processes) = pod.processes {
        entry["process_stats"] = json!({"process_count": processes});
    }
    entry
}

/// Sums the bytes and inodes of writable layers, logs and ephemeral volumes.
fn ephemeral(pod: &PodStats) -> (u64, u64) {
    let layers = pod.containers.iter().filter_map(|c| c.layer);
    let logs = pod.containers.iter().map(|c| c.logs);
    let volumes = pod.volumes.iter().filter(|v| v.ephemeral).map(|v| v.used);
    layers.chain(logs).chain(volumes).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
}

fn container(container: &ContainerStats, disk: FsStats, now: &str) -> Value {
    let mut entry = json!({
        "name": container.name, "startTime": container.started_at, "logs": file_system(disk, container.logs, now),
    });
    if let Some(layer) = container.layer {
        entry["rootfs"] = file_system(disk, layer, now);
    }
    set_usage(&mut entry, &container.usage);
    set_pressure(&mut entry, container.group.pressure, now);
    entry
}

fn volume(volume: &VolumeStats, namespace: &str, now: &str) -> Value {
    let mut entry = file_system(volume.disk, volume.used, now);
    entry["name"] = json!(volume.name);
    if let Some(claim) = &volume.claim {
        entry["pvcRef"] = json!({"name": claim, "namespace": namespace});
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_values_are_omitted() {
        let usage = Usage { cpu: Some(5), ..Usage::default() };
        let container = ContainerStats {
            name: "c".into(),
            layer: Some((10, 1)),
            logs: (20, 2),
            usage,
            ..ContainerStats::default()
        };
        let volume = VolumeStats { name: "v".into(), ephemeral: true, used: (30, 3), ..VolumeStats::default() };
        let data =
            VolumeStats { name: "d".into(), claim: Some("data".into()), used: (99, 9), ..VolumeStats::default() };
        let entry = pod(
            &PodStats {
                name: "p".into(),
                namespace: "n".into(),
                containers: vec![container],
                volumes: vec![volume, data],
                ..PodStats::default()
            },
            FsStats { capacity: 100, available: 40, inodes: 9, inodes_free: 5 },
            "now",
        );
        assert_eq!(entry["containers"][0]["cpu"]["usageCoreNanoSeconds"], 5);
        assert!(entry["containers"][0].get("memory").is_none() && entry.get("network").is_none());
        assert_eq!(
            (&entry["ephemeral-storage"]["usedBytes"], &entry["ephemeral-storage"]["inodesUsed"]),
            (&json!(60), &json!(6))
        );
        assert_eq!(entry["volume"][1]["pvcRef"], json!({"name": "data", "namespace": "n"}));
    }

    #[test]
    fn pressure_stall_information_comes_from_the_cgroup() {
        let text = "some avg10=1.50 avg60=0.25 avg300=0.00 total=42\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=7\n";
        let file = |name: &str| (name == "io.pressure").then(|| text.to_owned());
        let (_, group) = crate::cgroups::usage::read(crate::cgroups::Version::V2, &file);
        let entry = container(&ContainerStats { group, ..ContainerStats::default() }, FsStats::default(), "now");
        assert_eq!(entry["io"]["psi"]["some"], json!({"total": 42, "avg10": 1.5, "avg60": 0.25, "avg300": 0.0}));
        assert_eq!((&entry["io"]["psi"]["full"]["total"], entry.get("cpu")), (&json!(7), None));
    }

    #[test]
    fn the_node_counts_what_is_in_use() {
        let memory = NodeMemory { total: 100, free: 20, available: 60, anonymous: 30 };
        let host = NodeStats { memory, swap: (10, 4), ..NodeStats::default() };
        let entry = node("n", &host, FsStats { capacity: 100, available: 40, inodes: 9, inodes_free: 5 }, "now");
        assert_eq!((&entry["memory"]["workingSetBytes"], &entry["memory"]["usageBytes"]), (&json!(40), &json!(80)));
        assert_eq!((&entry["fs"]["usedBytes"], &entry["swap"]["swapUsageBytes"]), (&json!(60), &json!(6)));
    }
}
