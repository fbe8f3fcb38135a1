//! Tests the managers together on a fake sysfs with two NUMA nodes.

use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::*;
use crate::config::{MemoryReservation, PolicyOptions};

const GIB: i128 = 1 << 30;

/// Four CPUs and 8 GiB on each node; CPU 0 and 1 GiB of node 0 are reserved.
fn machine(name: &str, policy: &str, scope: &str) -> (ResourceManagers, PathBuf) {
    let base = std::env::temp_dir().join(format!("kubelet-numa-{name}-{}", std::process::id()));
    let _ = fs::remove_dir_all(&base);
    let write = |name: String, text: String| {
        let path = base.join("sys").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    };
    write("cpu/online".into(), "0-7\n".into());
    for (node, cpus) in [(0, "0-3"), (1, "4-7")] {
        write(format!("node/node{node}/cpulist"), format!("{cpus}\n"));
        write(format!("node/node{node}/distance"), "10 21\n".into());
        write(format!("node/node{node}/meminfo"), format!("Node {node} MemTotal:       {} kB\n", 8 << 20));
    }
    for cpu in 0..8 {
        write(format!("cpu/cpu{cpu}/topology/physical_package_id"), (cpu / 4).to_string());
    }
    fs::create_dir_all(base.join("root")).unwrap();
    let reserved = MemoryReservation { numa_node: 0, limits: [("memory".to_owned(), "1Gi".to_owned())].into() };
    let config = KubeletConfiguration {
        cpu_manager_policy: "static".into(),
        memory_manager_policy: "Static".into(),
        topology_manager_policy: policy.into(),
        topology_manager_scope: scope.into(),
        reserved_system_cpus: "0".into(),
        options: PolicyOptions { reserved_memory: vec![reserved], ..PolicyOptions::default() },
        ..KubeletConfiguration::default()
    };
    (
        ResourceManagers::restore(&base.join("root"), &config, &base.join("sys"), GIB, mpsc::unbounded_channel().0)
            .unwrap(),
        base,
    )
}

/// Builds a pod from (CPUs, GiB) per container.
fn pod(uid: &str, containers: &[(u32, u32)]) -> Pod {
    let container = |(n, (cpu, gib)): (usize, &(u32, u32))| -> Value {
        json!({"name": format!("c{n}"), "resources": {"limits": {"cpu": cpu.to_string(), "memory": format!("{gib}Gi")}}})
    };
    let containers: Vec<Value> = containers.iter().enumerate().map(container).collect();
    Pod::from_value(&json!({"metadata": {"uid": uid}, "spec": {"containers": containers}})).unwrap()
}

/// Summarizes each container's CPUs and memory nodes, or the rejection reason.
async fn outcome(allocated: &ResourceManagers, pod: &Pod) -> String {
    if let Err(failure) = allocated.admit(pod, &|_| true).await {
        return failure.reason;
    }
    let uid = &pod.metadata.uid;
    let one = |c: &Container| {
        let nodes: Vec<String> = allocated.memory.nodes(uid, &c.name).ids().map(|n| n.to_string()).collect();
        format!("{} on {}", allocated.cpus.exclusive(uid, &c.name), nodes.join("+"))
    };
    pod.spec.containers.iter().map(one).collect::<Vec<_>>().join("; ")
}

type Row = (&'static str, &'static str, &'static [(&'static [(u32, u32)], &'static str)]);

#[tokio::test]
async fn cpus_and_memory_are_numa_aligned() {
    const REFUSED: &str = "TopologyAffinityError";
    let rows: &[Row] = &[
        ("best-effort", "container", &[(&[(4, 1)], "4-7 on 1"), (&[(3, 1)], "1-3 on 0")]),
        ("best-effort", "container", &[(&[(4, 9)], "4-7 on 0+1")]),
        ("restricted", "container", &[(&[(4, 9)], REFUSED), (&[(5, 9)], "1,4-7 on 0+1")]),
        ("single-numa-node", "container", &[(&[(4, 1)], "4-7 on 1"), (&[(4, 1)], REFUSED), (&[(3, 7)], "1-3 on 0")]),
        ("single-numa-node", "container", &[(&[(2, 1), (2, 1)], "1-2 on 0; 4-5 on 1")]),
        ("single-numa-node", "pod", &[(&[(2, 1), (2, 1)], "4-5 on 1; 6-7 on 1"), (&[(2, 1), (2, 1)], REFUSED)]),
    ];
    for (number, (policy, scope, pods)) in rows.iter().enumerate() {
        let (allocated, base) = machine(&number.to_string(), policy, scope);
        for (count, (containers, expected)) in pods.iter().enumerate() {
            let got = outcome(&allocated, &pod(&format!("p{count}"), containers)).await;
            assert_eq!(&got, expected, "{policy}, {scope}, pod {count}");
        }
        fs::remove_dir_all(base).unwrap();
    }
}

#[tokio::test]
async fn rejected_and_removed_pods_free_their_resources() {
    let (allocated, base) = machine("again", "single-numa-node", "pod");
    let first = pod("a", &[(4, 8)]);
    let second = pod("b", &[(4, 8)]);
    assert_eq!(outcome(&allocated, &first).await, "4-7 on 1");
    assert_eq!(outcome(&allocated, &second).await, "TopologyAffinityError");
    assert_eq!(allocated.cpus.exclusive("b", "c0").to_string(), "");
    allocated.forget("a").await;
    assert_eq!(outcome(&allocated, &second).await, "4-7 on 1");
    fs::remove_dir_all(base).unwrap();
}

#[test]
fn more_than_eight_numa_nodes_need_an_option() {
    let base = tempfile::tempdir().unwrap();
    (0..9).for_each(|node| fs::create_dir_all(base.path().join(format!("node/node{node}"))).unwrap());
    for (options, is_refused) in [(json!({}), true), (json!({"max-allowable-numa-nodes": "9"}), false)] {
        let config = json!({"topologyManagerPolicy": "restricted", "topologyManagerPolicyOptions": options});
        let config = serde_json::from_value(config).unwrap();
        let managers = ResourceManagers::restore(base.path(), &config, base.path(), 0, mpsc::unbounded_channel().0);
        assert_eq!(matches!(managers, Err(AllocationError::TooManyNumaNodes { .. })), is_refused, "{options}");
    }
}

#[tokio::test]
async fn the_policies_can_change_only_while_no_pod_has_exclusive_resources() {
    let (managers, base) = machine("change", "best-effort", "container");
    let restore = |config: &KubeletConfiguration| {
        ResourceManagers::restore(&base.join("root"), config, &base.join("sys"), GIB, mpsc::unbounded_channel().0)
    };
    // The first configuration changes both policies, and the second only that of the memory manager.
    let defaults = KubeletConfiguration::default();
    let static_cpus = KubeletConfiguration {
        cpu_manager_policy: "static".into(),
        reserved_system_cpus: "0".into(),
        ..defaults.clone()
    };
    assert_eq!(outcome(&managers, &pod("pinned", &[(4, 1)])).await, "4-7 on 1");
    assert!(matches!(restore(&defaults), Err(AllocationError::RestoreCpus { .. })));
    assert!(matches!(restore(&static_cpus), Err(AllocationError::RestoreMemory { .. })));

    managers.forget("pinned").await;
    restore(&defaults).unwrap();
    assert_eq!(restore(&static_cpus).unwrap().cpus.allocatable().to_string(), "1-7");
    fs::remove_dir_all(base).unwrap();
}
