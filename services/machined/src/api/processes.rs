//! The RPC Processes, which lists user processes with their resident memory.

use machine_api::v1::{Process, ProcessesResponse};
use procfs::ProcessCGroups;

pub(super) fn call() -> ProcessesResponse {
    let Ok(all) = procfs::process::all_processes() else { return ProcessesResponse::default() };
    let mut processes: Vec<Process> = all.filter_map(Result::ok).filter_map(|process| describe(&process)).collect();
    processes.sort_by(|a, b| b.rss_bytes.cmp(&a.rss_bytes).then(a.pid.cmp(&b.pid)));
    ProcessesResponse { processes }
}

/// Reads a process from /proc; `None` for kernel threads and processes that have exited.
fn describe(process: &procfs::process::Process) -> Option<Process> {
    let pid = process.pid;
    let memory = linux::memory::resident(pid).ok().filter(|memory| memory.rss > 0)?;
    let name = process.stat().ok()?.comm;
    let service = process.cgroups().map(|cgroups| service_of(&cgroups)).unwrap_or_default();
    Some(Process {
        pid,
        name,
        rss_bytes: memory.rss,
        service,
        pss_bytes: memory.pss,
        private_bytes: memory.private,
        anonymous_bytes: memory.anonymous,
    })
}

/// Returns the service that a process belongs to, or an empty string. PID 1 puts each service into the cgroup
/// `/system/NAME`.
fn service_of(cgroups: &ProcessCGroups) -> String {
    // Hierarchy 0 is that of cgroup v2.
    let unified = cgroups.0.iter().find(|cgroup| cgroup.hierarchy == 0);
    let path = unified.map_or("", |cgroup| cgroup.pathname.as_str());
    path.strip_prefix("/system/").and_then(|p| p.split('/').next()).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use procfs::{FromRead as _, ProcessCGroups};

    #[test]
    fn the_cgroup_names_the_service() {
        let service_of = |text: &str| super::service_of(&ProcessCGroups::from_read(text.as_bytes()).unwrap());
        assert_eq!(service_of("0::/system/store\n"), "store");
        assert_eq!(service_of("0::/kubepods/burstable/x\n"), "");
        assert!(super::call().processes.iter().any(|p| p.pid == i32::try_from(std::process::id()).unwrap()));
    }
}
