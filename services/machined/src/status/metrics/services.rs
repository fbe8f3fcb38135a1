//! Metrics about the services that PID 1 runs: their states, restarts, CPU time and memory.

use std::time::Duration;

use daemon::metrics::{Family, Page};
use init_api::{Reply, Request, Service, State};
use node_services::SERVICES;

use super::labelled;
use crate::machine::{Machine, Paths};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Asks PID 1 for the services and writes their states. Writes nothing if PID 1 does not answer in time.
pub(super) async fn states(page: &mut Page, machine: &Machine) {
    if let Ok(Ok(Reply::Services(all))) = tokio::time::timeout(TIMEOUT, machine.init.call(Request::ServiceList)).await {
        write_states(page, &all);
    }
}

/// Writes the states and restart counts. Services in the state `Waiting` are left out: either they do not run on this
/// machine, or they wait for another service, which is reported as down.
fn write_states(page: &mut Page, all: &[Service]) {
    let reported = || all.iter().filter(|service| service.state != State::Waiting);
    let running =
        reported().map(|service| (service.name.as_str(), u8::from(matches!(service.state, State::Running { .. }))));
    let family = Family::gauge("corten_service_running", "1 if the system service is running, otherwise 0.");
    labelled(page, family, "service", running);
    let restarts = reported().map(|service| (service.name.as_str(), service.restarts));
    let family =
        Family::counter("corten_service_restarts_total", "Restarts of the system service after an unexpected exit.");
    labelled(page, family, "service", restarts);
}

/// Writes the CPU and memory usage from the services' cgroups, whose counters outlast a restart of the service.
pub(super) fn usage(page: &mut Page, paths: &Paths) {
    // Reads a number for each service, from the line of the cgroup's `file` that starts with `key`.
    let read = |file: &'static str, key: &'static str| {
        SERVICES.iter().filter_map(move |spec| {
            let text = std::fs::read_to_string(paths.at(format!("/sys/fs/cgroup/system/{}/{file}", spec.name))).ok()?;
            let number = text.lines().find_map(|line| line.strip_prefix(key))?;
            let number: f64 = number.parse().ok()?;
            Some((spec.name, number))
        })
    };
    let seconds = read("cpu.stat", "usage_usec ").map(|(name, micros)| (name, micros / 1e6));
    let family =
        Family::counter("corten_service_cpu_seconds_total", "CPU time that the system service has used since boot.");
    labelled(page, family, "service", seconds);
    let family = Family::gauge(
        "corten_service_memory_anonymous_bytes",
        "Anonymous memory of the system service, which the kernel cannot reclaim without swap.",
    );
    labelled(page, family, "service", read("memory.stat", "anon "));
    let family = Family::gauge(
        "corten_service_memory_bytes",
        "All memory charged to the system service, including the page cache.",
    );
    labelled(page, family, "service", read("memory.current", ""));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::metrics::samples;

    #[test]
    fn a_service_that_waits_is_not_down() {
        let service =
            |(name, state): (&str, _)| Service { name: name.into(), state, restarts: 2, last_exit: "".into() };
        let states = [("a", State::Waiting), ("b", State::Running { pid: 9, since_ms: 0 }), ("c", State::Stopped)];
        let expected = [
            r#"corten_service_running{service="b"} 1"#,
            r#"corten_service_running{service="c"} 0"#,
            r#"corten_service_restarts_total{service="b"} 2"#,
            r#"corten_service_restarts_total{service="c"} 2"#,
        ];
        assert_eq!(samples(|page| write_states(page, &states.map(service))), expected);
    }

    #[test]
    fn usage_is_that_of_the_cgroup() {
        let root = tempfile::tempdir().unwrap();
        let paths = Machine::new(root.path().to_owned()).paths;
        let group = paths.at("/sys/fs/cgroup/system/kubelet");
        std::fs::create_dir_all(&group).unwrap();
        std::fs::write(group.join("cpu.stat"), "usage_usec 1500000\nuser_usec 7\n").unwrap();
        std::fs::write(group.join("memory.stat"), "anon_thp 1\nanon 4096\n").unwrap();
        let expected = [
            r#"corten_service_cpu_seconds_total{service="kubelet"} 1.5"#,
            r#"corten_service_memory_anonymous_bytes{service="kubelet"} 4096"#,
        ];
        assert_eq!(samples(|page| usage(page, &paths)), expected);
    }
}
