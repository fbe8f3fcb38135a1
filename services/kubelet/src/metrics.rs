//! What the kubelet measures about its own work. Names, labels and buckets are upstream's, since rules select by them.

use std::collections::BTreeMap;
use std::time::Instant;

use daemon::metrics::{Family, Histogram, Page};
use parking_lot::Mutex;

use crate::pod::{Container, Pod};

/// The default bounds of Prometheus's clients.
const DEFAULT: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const START: &[f64] = &[
    0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 20.0, 30.0, 45.0, 60.0, 120.0, 180.0, 240.0, 300.0, 360.0, 480.0,
    600.0, 900.0, 1200.0, 1800.0, 2700.0, 3600.0,
];
const STORAGE: &[f64] = &[0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0];

pub static RELIST_DURATION: Durations<0> = Durations::new(
    Family::histogram("kubelet_pleg_relist_duration_seconds", "Time to list all containers."),
    [],
    DEFAULT,
);
pub static RELIST_INTERVAL: Durations<0> = Durations::new(
    Family::histogram("kubelet_pleg_relist_interval_seconds", "Time between two listings of all containers."),
    [],
    DEFAULT,
);
pub static POD_WORKER: Durations<1> = Durations::new(
    Family::histogram("kubelet_pod_worker_duration_seconds", "Time to sync or stop a pod, by operation type."),
    ["operation_type"],
    DEFAULT,
);
pub static POD_START: Durations<0> = Durations::new(
    Family::histogram("kubelet_pod_start_duration_seconds", "Time from first seeing a pod until it runs."),
    [],
    START,
);
pub static CGROUP_MANAGER: Durations<1> = Durations::new(
    Family::histogram("kubelet_cgroup_manager_duration_seconds", "Time to change cgroups, by operation type."),
    ["operation_type"],
    DEFAULT,
);
pub static STORAGE_OPERATION: Durations<4> = Durations::new(
    Family::histogram("storage_operation_duration_seconds", "Time to set up a volume, by volume plugin and status."),
    ["migrated", "operation_name", "status", "volume_plugin"],
    STORAGE,
);
pub static EVICTIONS: Numbers<1> =
    Numbers::new(Family::counter("kubelet_evictions", "Evicted pods, by eviction signal."), ["eviction_signal"]);
pub static VOLUMES: Numbers<2> = Numbers::new(
    Family::gauge(
        "volume_manager_total_volumes",
        "Volumes that pods need (desired) and have (actual), by plugin and state.",
    ),
    ["plugin_name", "state"],
);
pub static STARTS: Starts = Starts::new();
pub static CLIENT_CERTIFICATE: Rotation = Rotation::new(
    Family::gauge(
        "kubelet_certificate_manager_client_ttl_seconds",
        "Time until the kubelet's client certificate expires, or +Inf without one.",
    ),
    Family::counter(
        "kubelet_certificate_manager_client_expiration_renew_errors",
        "Failed attempts to obtain the kubelet's client certificate.",
    ),
);
pub static SERVER_CERTIFICATE: Rotation = Rotation::new(
    Family::gauge(
        "kubelet_certificate_manager_server_ttl_seconds",
        "Time until the kubelet's serving certificate expires, or +Inf without one.",
    ),
    Family::counter(
        "kubelet_server_expiration_renew_errors",
        "Failed attempts to obtain the kubelet's serving certificate.",
    ),
);

/// Writes all families of this module. `now` is in Unix seconds.
pub fn write(page: &mut Page, now: i64) {
    [&RELIST_DURATION, &RELIST_INTERVAL, &POD_START].iter().for_each(|family| family.write(page));
    [&POD_WORKER, &CGROUP_MANAGER].iter().for_each(|family| family.write(page));
    STORAGE_OPERATION.write(page);
    EVICTIONS.write(page);
    VOLUMES.write(page);
    STARTS.write(page);
    [&CLIENT_CERTIFICATE, &SERVER_CERTIFICATE].iter().for_each(|rotation| rotation.write(page, now));
}

fn pairs<'a>(labels: &[&'a str], values: &'a [String]) -> Vec<(&'a str, &'a str)> {
    labels.iter().copied().zip(values.iter().map(String::as_str)).collect()
}

/// A family of histograms with `N` labels.
pub struct Durations<const N: usize> {
    family: Family,
    labels: [&'static str; N],
    bounds: &'static [f64],
    series: Mutex<BTreeMap<[String; N], Histogram>>,
}

impl<const N: usize> Durations<N> {
    const fn new(family: Family, labels: [&'static str; N], bounds: &'static [f64]) -> Self {
        Durations { family, labels, bounds, series: Mutex::new(BTreeMap::new()) }
    }

    pub fn observe_since(&self, values: [&str; N], start: Instant) {
        let mut series = self.series.lock();
        let empty = || Histogram::new(self.bounds.iter().copied());
        series.entry(values.map(str::to_owned)).or_insert_with(empty).observe(start.elapsed().as_secs_f64());
    }

    pub fn time<T>(&self, values: [&str; N], work: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        let outcome = work();
        self.observe_since(values, start);
        outcome
    }

    fn write(&self, page: &mut Page) {
        let name = page.family(self.family);
        for (values, histogram) in self.series.lock().iter() {
            page.histogram(name, &pairs(&self.labels, values), histogram);
        }
    }
}

/// A family of counters or gauges with `N` labels.
pub struct Numbers<const N: usize> {
    family: Family,
    labels: [&'static str; N],
    series: Mutex<BTreeMap<[String; N], i64>>,
}

impl<const N: usize> Numbers<N> {
    const fn new(family: Family, labels: [&'static str; N]) -> Self {
        Numbers { family, labels, series: Mutex::new(BTreeMap::new()) }
    }

    pub fn add(&self, values: [&str; N], amount: i64) {
        *self.series.lock().entry(values.map(str::to_owned)).or_default() += amount;
    }

    fn write(&self, page: &mut Page) {
        let name = page.family(self.family);
        let series = self.series.lock();
        // A family without labels has its only series from the start, so that its first increase shows in a rate.
        if N == 0 && series.is_empty() {
            page.sample(name, &[], 0);
        }
        for (values, number) in series.iter() {
            page.sample(name, &pairs(&self.labels, values), number);
        }
    }
}

/// The `kubelet_started_*` counters. They count attempts, so each total includes the attempts that have failed.
pub struct Starts {
    pods: Numbers<0>,
    pod_errors: Numbers<0>,
    user_namespaced_pods: Numbers<0>,
    user_namespaced_pod_errors: Numbers<0>,
    containers: Numbers<1>,
    container_errors: Numbers<2>,
}

impl Starts {
    const fn new() -> Self {
        Starts {
            pods: Numbers::new(Family::counter("kubelet_started_pods_total", "Attempts to create a pod sandbox."), []),
            pod_errors: Numbers::new(
                Family::counter("kubelet_started_pods_errors_total", "Failed attempts to create a pod sandbox."),
                [],
            ),
            user_namespaced_pods: Numbers::new(
                Family::counter(
                    "kubelet_started_user_namespaced_pods_total",
                    "Attempts to start a pod in a user namespace.",
                ),
                [],
            ),
            user_namespaced_pod_errors: Numbers::new(
                Family::counter(
                    "kubelet_started_user_namespaced_pods_errors_total",
                    "Failed attempts to start a pod in a user namespace.",
                ),
                [],
            ),
            containers: Numbers::new(
                Family::counter("kubelet_started_containers_total", "Attempts to start a container."),
                ["container_type"],
            ),
            container_errors: Numbers::new(
                Family::counter("kubelet_started_containers_errors_total", "Failed attempts to start a container."),
                ["code", "container_type"],
            ),
        }
    }

    pub fn count_sandbox(&self, pod: &Pod) {
        self.pods.add([], 1);
        if pod.spec.host_users == Some(false) {
            self.user_namespaced_pods.add([], 1);
        }
    }

    pub fn count_sandbox_error(&self, pod: &Pod) {
        self.pod_errors.add([], 1);
        self.count_user_namespace_error(pod);
    }

    /// Counts a failure of a new sandbox or of its first containers, if the pod has a user namespace. Containers count
    /// because the runtime often finds a problem with the namespace only when it creates one of them.
    pub fn count_user_namespace_error(&self, pod: &Pod) {
        if pod.spec.host_users == Some(false) {
            self.user_namespaced_pod_errors.add([], 1);
        }
    }

    pub fn count_container(&self, pod: &Pod, name: &str) {
        self.containers.add([container_type(pod, name)], 1);
    }

    /// `reason` is that of the container's waiting state, such as `ErrImagePull`.
    pub fn count_container_error(&self, pod: &Pod, name: &str, reason: &str) {
        self.container_errors.add([reason, container_type(pod, name)], 1);
    }

    fn write(&self, page: &mut Page) {
        for family in [&self.pods, &self.pod_errors, &self.user_namespaced_pods, &self.user_namespaced_pod_errors] {
            family.write(page);
        }
        self.containers.write(page);
        self.container_errors.write(page);
    }
}

/// Returns the value of the label `container_type`. A sidecar counts as an init container.
fn container_type(pod: &Pod, name: &str) -> &'static str {
    let is_in = |list: &[Container]| list.iter().any(|container| container.name == name);
    if is_in(&pod.spec.init_containers) {
        "init_container"
    } else if is_in(&pod.spec.ephemeral_containers) {
        "ephemeral_container"
    } else {
        "container"
    }
}

/// The state of one certificate.
pub struct Rotation {
    ttl_family: Family,
    errors_family: Family,
    /// In Unix seconds; `None` without a certificate.
    not_after: Mutex<Option<i64>>,
    /// `None` unless the kubelet renews the certificate itself.
    errors: Mutex<Option<u64>>,
}

impl Rotation {
    const fn new(ttl_family: Family, errors_family: Family) -> Self {
        Rotation { ttl_family, errors_family, not_after: Mutex::new(None), errors: Mutex::new(None) }
    }

    pub fn set_expiry(&self, not_after: Option<i64>) {
        *self.not_after.lock() = not_after;
    }

    pub fn add_errors(&self, count: u64) {
        *self.errors.lock().get_or_insert_default() += count;
    }

    fn write(&self, page: &mut Page, now: i64) {
        let ttl = self.not_after.lock().map_or_else(|| "+Inf".to_owned(), |time| (time - now).to_string());
        page.single(self.ttl_family, ttl);
        if let Some(errors) = *self.errors.lock() {
            page.single(self.errors_family, errors);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn starts_are_counted_with_upstreams_labels() {
        let starts = Starts::new();
        let samples = || {
            let mut page = Page::default();
            starts.write(&mut page);
            let text = page.into_text();
            text.lines().filter_map(|line| line.strip_prefix("kubelet_started_")).map(str::to_owned).collect::<Vec<_>>()
        };
        let initial = [
            "pods_total 0",
            "pods_errors_total 0",
            "user_namespaced_pods_total 0",
            "user_namespaced_pods_errors_total 0",
        ];
        assert_eq!(samples(), initial);
        let [plain, isolated] = [true, false].map(|host_users| {
            let spec = json!({"hostUsers": host_users, "containers": [{"name": "main"}],
                "initContainers": [{"name": "init"}], "ephemeralContainers": [{"name": "debug"}]});
            Pod::from_value(&json!({"spec": spec})).unwrap()
        });
        for pod in [&plain, &isolated] {
            starts.count_sandbox(pod);
            starts.count_sandbox_error(pod);
            starts.count_sandbox(pod);
            starts.count_user_namespace_error(pod);
        }
        for name in ["init", "main", "main", "debug"] {
            starts.count_container(&plain, name);
        }
        starts.count_container_error(&plain, "main", "ErrImagePull");
        let expected = [
            "pods_total 4",
            "pods_errors_total 2",
            "user_namespaced_pods_total 2",
            "user_namespaced_pods_errors_total 2",
            r#"containers_total{container_type="container"} 2"#,
            r#"containers_total{container_type="ephemeral_container"} 1"#,
            r#"containers_total{container_type="init_container"} 1"#,
            r#"containers_errors_total{code="ErrImagePull",container_type="container"} 1"#,
        ];
        assert_eq!(samples(), expected);
    }

    #[test]
    fn a_rotation_shows_the_time_left_and_its_errors() {
        let rotation = Rotation::new(Family::gauge("ttl", "Time."), Family::counter("errors", "Errors."));
        let samples = || {
            let mut page = Page::default();
            rotation.write(&mut page, 100);
            page.into_text().lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>().join(", ")
        };
        assert_eq!(samples(), "ttl +Inf");
        rotation.add_errors(1);
        assert_eq!(samples(), "ttl +Inf, errors 1");
        rotation.set_expiry(Some(90));
        assert_eq!(samples(), "ttl -10, errors 1");
    }
}
