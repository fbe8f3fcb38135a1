//! Converts requests and limits to cgroup settings. Pure.

use std::collections::HashMap;

use cri_api::v1;

use crate::config::KubeletConfiguration;
use crate::memory_qos::MemoryQos;
use crate::observed::{Amounts, CgroupResources, RuntimeContainer};
use crate::pod::{Container, Pod, QosClass, Resources, amount, guaranteed_cpus};

const MIN_SHARES: i64 = 2;
const MAX_SHARES: i64 = 262_144;
const MIN_QUOTA: i64 = 1000;

/// Converts millicores to CPU shares.
pub fn shares(milli: i128) -> i64 {
    i64::try_from(milli * 1024 / 1000).unwrap_or(MAX_SHARES).clamp(MIN_SHARES, MAX_SHARES)
}

/// Converts millicores to a CFS quota; zero means unlimited.
fn quota(milli: i128, period: i64) -> i64 {
    if milli <= 0 { 0 } else { i64::try_from(milli * i128::from(period) / 1000).unwrap_or(0).max(MIN_QUOTA) }
}

/// Derives the OOM score adjustment from the QoS class and the memory request.
pub fn oom_score_adj(pod: &Pod, container: &Container, node_memory: i128) -> i64 {
    let requests = |c: &Container| amount(&c.resources.requests, "memory") / 1000;
    match pod.qos() {
        _ if pod.is_node_critical() => -997,
        QosClass::Guaranteed => -997,
        QosClass::BestEffort => 1000,
        QosClass::Burstable => {
            let mut request = requests(container);
            if container.is_sidecar() {
                // A sidecar must not be killed before the main containers (KEP-753).
                request = request.max(pod.spec.containers.iter().map(requests).min().unwrap_or(0));
            }
            request += unclaimed_memory(pod);
            let share = if node_memory > 0 { 1000 * request / node_memory } else { 0 };
            // Stays above guaranteed containers and below best-effort ones.
            i64::try_from(1000 - share).unwrap_or(999).clamp(3, 999)
        }
    }
}

/// Returns each container's share, in bytes, of the pod-level request that no container claims (KEP-2837).
fn unclaimed_memory(pod: &Pod) -> i128 {
    let pod_level = pod.spec.resources.as_ref().map_or(0, |r| amount(&r.requests, "memory"));
    let claimed = crate::pod::request_of_containers(pod, "memory");
    let containers = i128::try_from(pod.init_and_main_containers().count()).unwrap_or(1).max(1);
    (pod_level - claimed).max(0) / 1000 / containers
}

/// Returns the container's limit, falling back to the pod-level one (KEP-2837).
pub fn limit(pod: &Pod, container: &Container, resource: &str) -> i128 {
    match amount(&container.resources.limits, resource) {
        0 => pod.spec.resources.as_ref().map_or(0, |r| amount(&r.limits, resource)),
        own => own,
    }
}

/// Determines which CPU limits are enforced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuQuotaPolicy {
    /// The value of `cpuCFSQuota`.
    pub enabled: bool,
    /// Exempts containers with exclusive CPUs, where a quota only causes needless throttling.
    pub exempts_exclusive: bool,
    /// The value of `cpuCFSQuotaPeriod` in microseconds.
    pub period: i64,
}

impl Default for CpuQuotaPolicy {
    fn default() -> Self {
        CpuQuotaPolicy { enabled: false, exempts_exclusive: false, period: 100_000 }
    }
}

impl CpuQuotaPolicy {
    pub fn of(config: &KubeletConfiguration) -> Self {
        CpuQuotaPolicy {
            enabled: config.cpu_cfs_quota,
            exempts_exclusive: config.cpu_manager_policy == "static",
            period: i64::try_from(config.cpu_cfs_quota_period.0.as_micros()).unwrap_or(i64::MAX),
        }
    }

    fn exempts(self, pod: &Pod, container: &Container) -> bool {
        !self.enabled || (self.exempts_exclusive && guaranteed_cpus(pod, container) > 0)
    }
}

/// Node properties that affect container resources.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeResources {
    /// Total memory in bytes.
    pub memory: i128,
    /// Allocatable memory in bytes.
    pub allocatable_memory: i128,
    pub memory_qos: MemoryQos,
    pub cgroup2: bool,
    /// The effective value of `singleProcessOOMKill`.
    pub single_process_oom: bool,
    pub quota_policy: CpuQuotaPolicy,
    /// Total swap in bytes, set only with `swapBehavior: LimitedSwap`.
    pub swap: Option<i128>,
    /// The resource name for each page size of the kernel, such as `hugepages-2Mi`.
    pub huge_pages: Vec<String>,
}

pub fn cgroup_resources(pod: &Pod, container: &Container, node: &NodeResources) -> CgroupResources {
    let r = &container.resources;
    let cpu_limit = limit(pod, container, "cpu");
    let cpu_request = match amount(&r.requests, "cpu") {
        0 if !r.requests.contains_key("cpu") => cpu_limit,
        request => request,
    };
    CgroupResources {
        shares: shares(cpu_request),
        quota: if node.quota_policy.exempts(pod, container) { 0 } else { quota(cpu_limit, node.quota_policy.period) },
        memory: i64::try_from(limit(pod, container, "memory") / 1000).unwrap_or(0),
    }
}

/// Lists the resources whose actual value differs from the spec. Ignores a removed CPU limit, which runtimes cannot
/// apply.
pub fn changed(
    pod: &Pod,
    container: &Container,
    instance: &RuntimeContainer,
    quota_policy: CpuQuotaPolicy,
) -> Vec<&'static str> {
    let desired = cgroup_resources(pod, container, &NodeResources { quota_policy, ..NodeResources::default() });
    let actual = instance.resources.unwrap_or(desired);
    let allocated = amounts(&container.resources);
    let actuated = instance.actuated.unwrap_or(allocated);
    let mut changed = Vec::new();
    let has_other_quota = desired.quota != 0 && actual.quota != desired.quota;
    if actuated.cpu != allocated.cpu || actual.shares != desired.shares || has_other_quota {
        changed.push("cpu");
    }
    if actuated.memory != allocated.memory || actual.memory != desired.memory {
        changed.push("memory");
    }
    changed
}

pub fn amounts(resources: &Resources) -> Amounts {
    let of = |name| [amount(&resources.requests, name), amount(&resources.limits, name)];
    Amounts { cpu: of("cpu"), memory: of("memory") }
}

pub fn resources(pod: &Pod, container: &Container, node: &NodeResources) -> v1::LinuxContainerResources {
    let amounts = cgroup_resources(pod, container, node);
    let mut unified = HashMap::new();
    if node.cgroup2 && !node.single_process_oom {
        // OOM-kill the whole container rather than leaving it partly alive.
        unified.insert("memory.oom.group".to_owned(), "1".to_owned());
    }
    if node.cgroup2 {
        unified.insert("memory.swap.max".to_owned(), swap_limit(pod, container, node).to_string());
        unified.extend(node.memory_qos.container(pod, container, node.allocatable_memory));
    }
    v1::LinuxContainerResources {
        cpu_period: node.quota_policy.period,
        cpu_quota: amounts.quota,
        cpu_shares: amounts.shares,
        memory_limit_in_bytes: amounts.memory,
        oom_score_adj: oom_score_adj(pod, container, node.memory),
        hugepage_limits: huge_pages(pod, container, node),
        unified,
        ..Default::default()
    }
}

/// Grants swap in proportion to the memory request to Burstable containers whose limit differs from it (KEP-2400).
fn swap_limit(pod: &Pod, container: &Container, node: &NodeResources) -> i128 {
    let Some(swap) = node.swap else { return 0 };
    let request = amount(&container.resources.requests, "memory") / 1000;
    let limit = amount(&container.resources.limits, "memory") / 1000;
    let eligible = pod.qos() == QosClass::Burstable && !pod.is_critical() && request > 0 && request != limit;
    if eligible && node.memory > 0 { request * swap / node.memory } else { 0 }
}

/// Limits every page size, under the kernel's name such as `2MB`. Without a limit of zero, a container that asks for no
/// pages could take those of others.
fn huge_pages(pod: &Pod, container: &Container, node: &NodeResources) -> Vec<v1::HugepageLimit> {
    let one = |resource: &String| v1::HugepageLimit {
        page_size: resource.trim_start_matches("hugepages-").replace('i', "B"),
        limit: u64::try_from(limit(pod, container, resource) / 1000).unwrap_or(0),
    };
    node.huge_pages.iter().map(one).collect()
}

/// Returns the sum over the containers, and the overhead. Runtimes that put a pod into a virtual machine size it by
/// these.
pub fn of_sandbox(pod: &Pod, quota_policy: CpuQuotaPolicy) -> [v1::LinuxContainerResources; 2] {
    let convert = |cpu_request, cpu_limit, memory: i128| v1::LinuxContainerResources {
        cpu_period: quota_policy.period,
        cpu_quota: if quota_policy.enabled { quota(cpu_limit, quota_policy.period) } else { 0 },
        cpu_shares: shares(cpu_request),
        memory_limit_in_bytes: i64::try_from(memory / 1000).unwrap_or(0),
        ..Default::default()
    };
    let cpu = amount(&pod.spec.overhead, "cpu");
    let memory = amount(&pod.spec.overhead, "memory");
    let total = |resource| crate::pod::limit(pod, resource);
    let containers = convert(crate::pod::request(pod, "cpu") - cpu, total("cpu") - cpu, total("memory") - memory);
    [containers, if pod.spec.overhead.is_empty() { Default::default() } else { convert(cpu, cpu, memory) }]
}

/// Settings for the pod-level cgroup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodLimits {
    pub shares: i64,
    /// The CFS period in microseconds.
    pub period: i64,
    /// CPU time per period, if every container is limited.
    pub quota: Option<i64>,
    /// Bytes, if every container is limited.
    pub memory: Option<i64>,
}

/// Aggregates over the containers that run concurrently.
pub fn pod_limits(pod: &Pod, quota_policy: CpuQuotaPolicy) -> PodLimits {
    let throttled = !pod.init_and_main_containers().any(|c| quota_policy.exempts(pod, c));
    let all = |resource: &str| {
        let pod_level = pod.spec.resources.as_ref().map_or(0, |r| amount(&r.limits, resource));
        let unlimited = pod.init_and_main_containers().any(|c| amount(&c.resources.limits, resource) == 0);
        (pod_level > 0 || !unlimited).then(|| crate::pod::limit(pod, resource))
    };
    PodLimits {
        shares: shares(crate::pod::request(pod, "cpu")),
        period: quota_policy.period,
        quota: all("cpu").filter(|_| throttled).map(|milli| quota(milli, quota_policy.period)),
        memory: all("memory").and_then(|m| i64::try_from(m / 1000).ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const ALL: CpuQuotaPolicy = CpuQuotaPolicy { enabled: true, exempts_exclusive: false, period: 100_000 };

    fn pod(containers: serde_json::Value) -> Pod {
        Pod::from_value(&json!({"spec": {"containers": containers}})).unwrap()
    }

    #[test]
    fn cpu_becomes_shares_and_quota() {
        assert_eq!((shares(0), shares(1000), shares(250)), (2, 1024, 256));
        assert_eq!([0, 500, 1].map(|milli| quota(milli, 100_000)), [0, 50_000, 1000]);
        let pod = pod(json!([{"resources": {"limits": {"cpu": "500m", "memory": "64Mi"}}}]));
        let node = NodeResources { memory: 1 << 30, cgroup2: true, quota_policy: ALL, ..NodeResources::default() };
        let r = resources(&pod, &pod.spec.containers[0], &node);
        assert_eq!((r.cpu_shares, r.cpu_quota, r.memory_limit_in_bytes), (512, 50_000, 64 << 20));
    }

    #[test]
    fn quotas_follow_the_configured_period() {
        let config = serde_json::from_value(json!({"cpuCFSQuotaPeriod": "20ms"})).unwrap();
        let node = NodeResources { quota_policy: CpuQuotaPolicy::of(&config), ..NodeResources::default() };
        let pod = pod(json!([{"resources": {"limits": {"cpu": "500m"}}}]));
        let (own, whole) = (resources_of(&pod, &node), pod_limits(&pod, node.quota_policy));
        assert_eq!((own.cpu_quota, own.cpu_period, whole.quota, whole.period), (10_000, 20_000, Some(10_000), 20_000));
    }

    #[test]
    fn swap_is_shared_in_proportion_to_requests() {
        let node = NodeResources { memory: 8 << 30, cgroup2: true, swap: Some(4 << 30), ..NodeResources::default() };
        let limit = |resources: serde_json::Value| {
            let pod = pod(json!([{"resources": resources}]));
            resources_of(&pod, &node).unified["memory.swap.max"].clone()
        };
        assert_eq!(limit(json!({"requests": {"memory": "2Gi"}})), (1i64 << 30).to_string());
        assert_eq!(limit(json!({})), "0");
        assert_eq!(
            limit(json!({"limits": {"cpu": "1", "memory": "2Gi"}, "requests": {"cpu": "1", "memory": "2Gi"}})),
            "0"
        );
    }

    fn resources_of(pod: &Pod, node: &NodeResources) -> v1::LinuxContainerResources {
        resources(pod, &pod.spec.containers[0], node)
    }

    #[test]
    fn huge_pages_are_limited_by_size() {
        let pod = pod(json!([{"resources": {"limits": {"hugepages-2Mi": "4Mi"}}}]));
        let huge_pages = vec!["hugepages-1Gi".into(), "hugepages-2Mi".into()];
        let limits = resources_of(&pod, &NodeResources { huge_pages, ..NodeResources::default() }).hugepage_limits;
        let found: Vec<(&str, u64)> = limits.iter().map(|l| (l.page_size.as_str(), l.limit)).collect();
        assert_eq!(found, [("1GB", 0), ("2MB", 4 << 20)]);
    }

    #[test]
    fn oom_scores_order_the_classes() {
        let score = |resources: serde_json::Value| {
            let pod = pod(json!([{"resources": resources}]));
            oom_score_adj(&pod, &pod.spec.containers[0], 4 << 30)
        };
        assert_eq!(score(json!({})), 1000);
        assert_eq!(score(json!({"requests": {"memory": "1Gi"}})), 750);
        assert_eq!(score(json!({"limits": {"cpu": "1", "memory": "1Gi"}})), -997);
    }

    #[test]
    fn oom_scores_protect_sidecars_and_critical_pods() {
        let score = |spec: serde_json::Value, name: &str| {
            let pod = Pod::from_value(&json!({"spec": spec})).unwrap();
            oom_score_adj(&pod, pod.container(name).unwrap(), 4 << 30)
        };
        let memory = |amount: &str| json!({"requests": {"memory": amount}});
        let spec = json!({
            "initContainers": [{"name": "side", "restartPolicy": "Always", "resources": memory("1Mi")}, {"name": "first"}],
            "containers": [{"name": "a", "resources": memory("1Gi")}, {"name": "b", "resources": memory("2Gi")}],
        });
        assert_eq!(["side", "first", "a", "b"].map(|name| score(spec.clone(), name)), [750, 999, 750, 500]);
        let pod_level = json!({"resources": memory("3Gi"), "containers": [{"name": "a", "resources": memory("1Gi")}, {"name": "b"}]});
        assert_eq!(["a", "b"].map(|name| score(pod_level.clone(), name)), [500, 750]);
        let critical = json!({"priority": 2_000_001_000, "priorityClassName": "system-node-critical", "containers": [{"name": "a"}]});
        assert_eq!(score(critical, "a"), -997);
    }

    #[test]
    fn pod_level_limits_apply_to_unlimited_containers() {
        let pod = Pod::from_value(&json!({"spec": {
            "resources": {"limits": {"cpu": "1", "memory": "64Mi"}},
            "containers": [{"name": "a"}, {"name": "b", "resources": {"limits": {"cpu": "500m"}}}],
        }}))
        .unwrap();
        let node = NodeResources { quota_policy: ALL, ..NodeResources::default() };
        let of = |name: &str| cgroup_resources(&pod, pod.container(name).unwrap(), &node);
        assert_eq!(of("a"), CgroupResources { shares: 1024, quota: 100_000, memory: 64 << 20 });
        assert_eq!(of("b"), CgroupResources { shares: 512, quota: 50_000, memory: 64 << 20 });
    }

    #[test]
    fn a_pod_is_limited_only_if_all_its_containers_are() {
        let some = json!([{"resources": {"limits": {"cpu": "1", "memory": "1Gi"}}}, {"resources": {"requests": {"cpu": "100m"}}}]);
        assert_eq!(pod_limits(&pod(some), ALL), PodLimits { shares: 102, period: 100_000, quota: None, memory: None });
        let all = json!([{"resources": {"limits": {"memory": "1Gi"}}}, {"resources": {"limits": {"memory": "1Gi"}}}]);
        assert_eq!(pod_limits(&pod(all), ALL).memory, Some(2 << 30));
    }

    #[test]
    fn a_pod_level_request_leaves_the_limit_to_the_containers() {
        let containers = json!([{"resources": {"limits": {"memory": "1Gi"}}}]);
        let spec = json!({"resources": {"requests": {"memory": "1Gi"}}, "containers": containers});
        assert_eq!(pod_limits(&Pod::from_value(&json!({"spec": spec})).unwrap(), ALL).memory, Some(1 << 30));
    }

    #[test]
    fn exclusive_cpus_disable_cfs_quota() {
        let of = |cpu: &str| json!({"name": cpu, "resources": {"limits": {"cpu": cpu, "memory": "1Gi"}}});
        let static_policy = CpuQuotaPolicy { exempts_exclusive: true, ..ALL };
        let quotas = |pod: &Pod, quota_policy| {
            let node = NodeResources { quota_policy, ..NodeResources::default() };
            let own: Vec<i64> = pod.spec.containers.iter().map(|c| cgroup_resources(pod, c, &node).quota).collect();
            (own, pod_limits(pod, quota_policy).quota)
        };
        let mixed = pod(json!([of("2"), of("500m")]));
        let shared = pod(json!([of("500m")]));
        assert_eq!(quotas(&mixed, ALL), (vec![200_000, 50_000], Some(250_000)));
        assert_eq!(quotas(&mixed, static_policy), (vec![0, 50_000], None));
        assert_eq!(quotas(&shared, static_policy), (vec![50_000], Some(50_000)));
        assert_eq!(quotas(&shared, CpuQuotaPolicy::default()), (vec![0], None));
    }

    #[test]
    fn an_added_cpu_limit_is_a_change_where_limits_are_enforced() {
        let limited =
            pod(json!([{"name": "c", "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "500m"}}}]));
        let free = pod(json!([{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]));
        let differs = |pod: &Pod, quota, quota_policy| {
            let actual = Some(CgroupResources { shares: 102, quota, memory: 0 });
            let instance = RuntimeContainer { resources: actual, ..RuntimeContainer::default() };
            !changed(pod, &pod.spec.containers[0], &instance, quota_policy).is_empty()
        };
        assert!(differs(&limited, 0, ALL) && differs(&limited, 20_000, ALL));
        assert!(!differs(&limited, 50_000, ALL) && !differs(&limited, 0, CpuQuotaPolicy::default()));
        assert!(!differs(&free, 50_000, ALL), "runtimes cannot remove a limit");
    }
}
