//! `/metrics/cadvisor`. Unlike upstream's, its samples have no timestamps: with them, Prometheus would go on showing a
//! container for minutes after it is gone.

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use daemon::http::{HttpResponse, metrics_response};

use super::{Family, Page, instant, seconds};
use crate::cgroups::usage::{CgroupStats, PRESSURES};
use crate::server::ErrorResponse;
use crate::server::stats::{self, ContainerStats, NodeMemory, NodeStats, PodStats, Usage};
use crate::shared::Shared;

pub async fn serve(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> Result<HttpResponse, ErrorResponse> {
    let mut pods = stats::with_layers(&shared).await?;
    pods.insert(0, root(stats::node().await, jiff::Timestamp::now()));
    let mut page = Page::default();
    page.single(Family::gauge("machine_cpu_cores", "Logical CPUs of the machine."), shared.machine.cpus);
    page.single(Family::gauge("machine_memory_bytes", "Memory installed in the machine."), shared.machine.memory);
    containers(&mut page, &pods);
    networks(&mut page, &pods);
    Ok(metrics_response(&headers, page.into_text()))
}

/// Describes the root cgroup, which is the whole machine, as a pod without a name.
fn root(host: NodeStats, now: jiff::Timestamp) -> PodStats {
    let NodeMemory { total: all, free, available, anonymous } = host.memory;
    let usage = Usage {
        time: i64::try_from(now.as_nanosecond()).unwrap_or(0),
        cpu: Some(host.cpu),
        working_set: Some(all.saturating_sub(available)),
        memory: Some(all.saturating_sub(free)),
        rss: Some(anonymous),
        faults: Some(host.faults),
        swap: Some(host.swap.0.saturating_sub(host.swap.1)),
        ..Usage::default()
    };
    let group = CgroupStats {
        path: "/".to_owned(),
        cache: Some(host.cache),
        pressure: host.pressure,
        ..CgroupStats::default()
    };
    PodStats { usage, group, interfaces: host.interfaces, ..PodStats::default() }
}

/// A per-cgroup metric and its accessor.
type CgroupFamily = (Family, fn(&ContainerStats) -> Option<f64>);

fn number(value: Option<u64>) -> Option<f64> {
    value.map(|v| v as f64)
}

/// Converts a limit, reporting zero for unlimited.
fn limit(value: Option<i128>) -> f64 {
    value.unwrap_or(0) as f64
}

/// Returns elapsed periods, throttled periods and throttled nanoseconds if the cgroup has a quota.
fn throttled(container: &ContainerStats) -> Option<[u64; 3]> {
    container.group.throttled.filter(|_| container.group.quota.is_some())
}

const FAMILIES: &[CgroupFamily] = &[
    (Family::counter("container_cpu_usage_seconds_total", "CPU time that the container has used."), |c| {
        c.usage.cpu.map(seconds)
    }),
    (
        Family::counter("container_cpu_cfs_periods_total", "Elapsed enforcement periods of the container's CPU limit."),
        |c| number(throttled(c).map(|t| t[0])),
    ),
    (
        Family::counter(
            "container_cpu_cfs_throttled_periods_total",
            "Periods in which the container was throttled by its CPU limit.",
        ),
        |c| number(throttled(c).map(|t| t[1])),
    ),
    (
        Family::counter(
            "container_cpu_cfs_throttled_seconds_total",
            "Time for which the container was throttled by its CPU limit.",
        ),
        |c| throttled(c).map(|t| seconds(t[2])),
    ),
    (Family::gauge("container_spec_cpu_period", "CPU period of the container, in microseconds."), |c| {
        c.group.period.map(|n| limit(Some(n)))
    }),
    (Family::gauge("container_spec_cpu_quota", "CPU quota of the container, in microseconds per period."), |c| {
        c.group.quota.map(|n| limit(Some(n)))
    }),
    (Family::gauge("container_spec_cpu_shares", "CPU shares of the container."), |c| {
        c.group.shares.map(|n| limit(Some(n)))
    }),
    (Family::gauge("container_spec_memory_limit_bytes", "Memory limit of the container, or 0 without one."), |c| {
        c.group.shares.map(|_| limit(c.group.memory))
    }),
    (Family::gauge("container_memory_usage_bytes", "Memory that the container uses, including the page cache."), |c| {
        number(c.usage.memory)
    }),
    (Family::gauge("container_memory_working_set_bytes", "Working set memory of the container."), |c| {
        number(c.usage.working_set)
    }),
    (Family::gauge("container_memory_rss", "Resident set size (RSS) of the container, in bytes."), |c| {
        number(c.usage.rss)
    }),
    (Family::gauge("container_memory_cache", "Page cache of the container, in bytes."), |c| number(c.group.cache)),
    (Family::gauge("container_memory_swap", "Swap that the container uses, in bytes."), |c| number(c.usage.swap)),
    (Family::counter("container_oom_events_total", "Out-of-memory (OOM) kills in the container."), |c| {
        number(c.group.oom_kills)
    }),
    (Family::gauge("container_fs_usage_bytes", "Disk space that the container's writable layer uses."), |c| {
        number(c.layer.map(|(bytes, _)| bytes))
    }),
    (Family::gauge("container_start_time_seconds", "Unix time at which the container started."), |c| {
        instant(&c.started_at)
    }),
    (Family::gauge("container_last_seen", "Unix time at which the container's usage was last measured."), |c| {
        u64::try_from(c.usage.time).ok().filter(|t| *t > 0).map(seconds)
    }),
];

/// Per-device counters, in the order of the cgroup statistics' `disks` arrays.
const DISKS: [Family; 4] = [
    Family::counter("container_fs_reads_bytes_total", "Bytes that the container has read, by device."),
    Family::counter("container_fs_writes_bytes_total", "Bytes that the container has written, by device."),
    Family::counter("container_fs_reads_total", "Reads that the container has completed, by device."),
    Family::counter("container_fs_writes_total", "Writes that the container has completed, by device."),
];

/// For each of [`PRESSURES`], the time in which some tasks waited, and the time in which all did.
const PRESSURE_FAMILIES: [[Family; 2]; PRESSURES.len()] = [
    [
        Family::counter(
            "container_pressure_cpu_waiting_seconds_total",
            "Time in which some of the container's tasks waited for a CPU.",
        ),
        Family::counter(
            "container_pressure_cpu_stalled_seconds_total",
            "Time in which all of the container's tasks waited for a CPU.",
        ),
    ],
    [
        Family::counter(
            "container_pressure_memory_waiting_seconds_total",
            "Time in which some of the container's tasks waited for memory.",
        ),
        Family::counter(
            "container_pressure_memory_stalled_seconds_total",
            "Time in which all of the container's tasks waited for memory.",
        ),
    ],
    [
        Family::counter(
            "container_pressure_io_waiting_seconds_total",
            "Time in which some of the container's tasks waited for I/O.",
        ),
        Family::counter(
            "container_pressure_io_stalled_seconds_total",
            "Time in which all of the container's tasks waited for I/O.",
        ),
    ],
];

/// Resolves `8:0` to `/dev/sda`.
fn device(numbers: &str) -> String {
    let link = std::fs::read_link(format!("/sys/dev/block/{numbers}")).unwrap_or_default();
    link.file_name().map(|name| format!("/dev/{}", name.to_string_lossy())).unwrap_or_default()
}

/// Callback for a container's labels and statistics.
type Visit<'a> = &'a mut dyn FnMut(&[(&str, &str)], &ContainerStats);

fn containers(page: &mut Page, pods: &[PodStats]) {
    // The pod cgroup is reported as a container with an empty name.
    let whole = |pod: &PodStats| ContainerStats {
        id: pod.sandbox.clone(),
        usage: pod.usage,
        group: pod.group.clone(),
        ..ContainerStats::default()
    };
    let wholes: Vec<ContainerStats> = pods.iter().map(whole).collect();
    let each = |visit: Visit| {
        for (pod, whole) in pods.iter().zip(&wholes) {
            for container in std::iter::once(whole).chain(&pod.containers) {
                let labels = [
                    ("container", container.name.as_str()),
                    ("id", &container.group.path),
                    ("image", &container.image),
                    ("name", &container.id),
                    ("namespace", &pod.namespace),
                    ("pod", &pod.name),
                ];
                visit(&labels, container);
            }
        }
    };
    for &(family, read) in FAMILIES {
        let name = page.family(family);
        each(&mut |labels, container| {
            if let Some(value) = read(container) {
                page.sample(name, labels, value);
            }
        });
    }
    let name =
        page.family(Family::counter("container_memory_failures_total", "Page faults of the container, by type."));
    each(&mut |labels, container| {
        let Some((all, major)) = container.usage.faults else { return };
        for (kind, count) in [("pgfault", all), ("pgmajfault", major)] {
            let scoped = [labels, &[("failure_type", kind), ("scope", "container")]].concat();
            page.sample(name, &scoped, count);
        }
    });
    for (at, [waiting, stalled]) in PRESSURE_FAMILIES.into_iter().enumerate() {
        for (family, is_full) in [(waiting, false), (stalled, true)] {
            let name = page.family(family);
            each(&mut |labels, container| {
                let Some(psi) = container.group.pressure[at] else { return };
                page.sample(
                    name,
                    labels,
                    seconds(if is_full { psi.full } else { psi.some }.total.saturating_mul(1000)),
                );
            });
        }
    }
    for (at, family) in DISKS.into_iter().enumerate() {
        let name = page.family(family);
        each(&mut |labels, container| {
            for (numbers, counts) in &container.group.disks {
                page.sample(name, &[labels, &[("device", device(numbers).as_str())]].concat(), counts[at]);
            }
        });
    }
}

/// A per-interface counter and its accessor.
type NetworkFamily = (Family, fn(&stats::Interface) -> Option<u64>);

const NETWORK_FAMILIES: [NetworkFamily; 8] = [
    (Family::counter("container_network_receive_bytes_total", "Bytes received, by pod and interface."), |i| {
        Some(i.received.0)
    }),
    (Family::counter("container_network_receive_errors_total", "Receive errors, by pod and interface."), |i| {
        Some(i.received.1)
    }),
    (Family::counter("container_network_receive_packets_total", "Packets received, by pod and interface."), |i| {
        Some(i.packets?[0])
    }),
    (
        Family::counter(
            "container_network_receive_packets_dropped_total",
            "Incoming packets dropped, by pod and interface.",
        ),
        |i| Some(i.packets?[1]),
    ),
    (Family::counter("container_network_transmit_bytes_total", "Bytes sent, by pod and interface."), |i| {
        Some(i.sent.0)
    }),
    (Family::counter("container_network_transmit_errors_total", "Transmit errors, by pod and interface."), |i| {
        Some(i.sent.1)
    }),
    (Family::counter("container_network_transmit_packets_total", "Packets sent, by pod and interface."), |i| {
        Some(i.packets?[2])
    }),
    (
        Family::counter(
            "container_network_transmit_packets_dropped_total",
            "Outgoing packets dropped, by pod and interface.",
        ),
        |i| Some(i.packets?[3]),
    ),
];

fn networks(page: &mut Page, pods: &[PodStats]) {
    for (family, read) in NETWORK_FAMILIES {
        let name = page.family(family);
        for (pod, interface) in pods.iter().flat_map(|pod| pod.interfaces.iter().map(move |one| (pod, one))) {
            let labels = [
                ("id", pod.group.path.as_str()),
                ("interface", &interface.name),
                ("name", &pod.sandbox),
                ("namespace", &pod.namespace),
                ("pod", &pod.name),
            ];
            if let Some(value) = read(interface) {
                page.sample(name, &labels, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_available_stats_are_exported() {
        let usage = Usage { cpu: Some(1_500_000_000), ..Usage::default() };
        let group = CgroupStats {
            path: "/kubepods/podu/i".into(),
            cache: Some(6),
            quota: Some(50_000),
            throttled: Some([9, 3, 500_000_000]),
            oom_kills: Some(1),
            disks: [("no:device".to_owned(), [1, 2, 3, 4])].into(),
            ..CgroupStats::default()
        };
        let container = ContainerStats { name: "c".into(), id: "i".into(), usage, group, ..ContainerStats::default() };
        let interface =
            stats::Interface { name: "eth0".into(), received: (7, 0), sent: (8, 0), packets: Some([1, 2, 3, 4]) };
        let pod = PodStats {
            name: "p".into(),
            namespace: "n".into(),
            containers: vec![container],
            interfaces: vec![interface],
            ..PodStats::default()
        };
        let mut page = Page::default();
        containers(&mut page, std::slice::from_ref(&pod));
        networks(&mut page, &[pod]);
        let text = page.into_text();
        let cpu: Vec<&str> = text.lines().filter(|l| l.starts_with("container_cpu_usage")).collect();
        let want = "container_cpu_usage_seconds_total{container=\"c\",id=\"/kubepods/podu/i\",image=\"\",name=\"i\",namespace=\"n\",pod=\"p\"} 1.5";
        assert_eq!(cpu, [want]);
        assert!(text.contains(
            "container_network_receive_bytes_total{id=\"\",interface=\"eth0\",name=\"\",namespace=\"n\",pod=\"p\"} 7\n"
        ));
        assert!(!text.contains("container_memory_rss{"));
        for (family, value) in [
            ("container_cpu_cfs_throttled_seconds_total", "0.5"),
            ("container_spec_cpu_quota", "50000"),
            ("container_oom_events_total", "1"),
            ("container_memory_cache", "6"),
            ("container_network_receive_packets_dropped_total", "2"),
            ("container_network_transmit_packets_total", "3"),
            ("container_fs_writes_total", "4"),
        ] {
            let of = |line: &&str| line.starts_with(&format!("{family}{{"));
            let found = text.lines().find(of).and_then(|line| line.rsplit(' ').next());
            assert_eq!(found, Some(value), "{family}");
        }
    }
}
