//! Identifies the leases, shims and sockets that containerd has leaked. This module does no I/O.

use std::collections::BTreeSet;

/// The label of a lease that expires. containerd's own calls and image imports create such leases.
const EXPIRES: &str = "containerd.io/gc.expire";
/// A shim's process name, truncated as in /proc/PID/comm.
const SHIM: &str = "containerd-shim";

/// A lease as the runtime lists it.
#[derive(Debug, Clone, Default)]
pub(super) struct Lease {
    pub(super) id: String,
    /// Unix time in seconds.
    pub(super) created: i64,
    pub(super) labels: Vec<String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Process {
    pub(super) pid: i32,
    pub(super) name: String,
    pub(super) arguments: Vec<String>,
    pub(super) has_children: bool,
}

/// Selects the expiring leases that were created before containerd last started. A lease without expiry has an owner
/// that will release it.
pub(super) fn orphaned_leases(leases: &[Lease], runtime_started: i64) -> Vec<&str> {
    let dead = |lease: &&Lease| lease.created < runtime_started && lease.labels.iter().any(|label| label == EXPIRES);
    leases.iter().filter(dead).map(|lease| lease.id.as_str()).collect()
}

/// Selects the shims of `namespace` that have neither a bundle directory nor children. A bundle is created before its
/// shim starts, and removed after the shim is told to exit. Callers must therefore list processes before bundles, or a
/// new shim could look orphaned.
pub(super) fn orphaned_shims<'a>(
    processes: &'a [Process],
    namespace: &str,
    bundles: &BTreeSet<String>,
) -> Vec<&'a Process> {
    let lost = |process: &&Process| {
        process.name == SHIM
            && !process.has_children
            && argument(&process.arguments, "-namespace") == Some(namespace)
            && argument(&process.arguments, "-id").is_some_and(|id| !bundles.contains(id))
    };
    processes.iter().filter(lost).collect()
}

/// Selects the socket files to which no socket is bound. `bound` is the text of /proc/net/unix, in which the eighth
/// field of a line is a socket's path. Callers must list the files before reading `bound`, or a new socket could look
/// orphaned.
///
/// The text is parsed by hand, because the `procfs` crate rejects the whole table if a socket's name has a line break.
pub(super) fn orphaned_sockets<'a>(files: &'a [String], bound: &str) -> Vec<&'a str> {
    let paths = bound.lines().filter_map(|line| line.split_whitespace().nth(7));
    let names: BTreeSet<&str> = paths.filter_map(|path| path.rsplit('/').next()).collect();
    files.iter().map(String::as_str).filter(|name| !names.contains(name)).collect()
}

fn argument<'a>(arguments: &'a [String], flag: &str) -> Option<&'a str> {
    let index = arguments.iter().position(|argument| argument == flag)?;
    arguments.get(index + 1).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expiring_leases_of_previous_runtimes_are_orphaned() {
        let runtime_started = 10;
        let lease = |id: &str, created, labels: &[&str]| Lease {
            id: id.to_owned(),
            created,
            labels: labels.iter().map(ToString::to_string).collect(),
        };
        let leases = [
            lease("killed", 9, &[EXPIRES]),
            lease("of-now", 10, &[EXPIRES]),
            lease("kept-by-somebody", 1, &["containerd.io/gc.flat"]),
            lease("sandbox", 1, &[]),
        ];
        assert_eq!(orphaned_leases(&leases, runtime_started), ["killed"]);
    }

    #[test]
    fn unowned_socket_is_stale() {
        let bound = "Num       RefCount Protocol Flags    Type St Inode Path\n\
            ffff888004a3b000: 00000002 00000000 00010000 0001 01 25261 /run/containerd/s/4f2a\n\
            ffff888004a3b400: 00000003 00000000 00000000 0001 03 25262\n";
        let files = ["4f2a", "77b0"].map(str::to_owned);
        assert_eq!(orphaned_sockets(&files, bound), ["77b0"]);
    }

    #[test]
    fn shim_without_bundle_or_children_is_orphaned() {
        let process = |pid, name: &str, line: &str, has_children| Process {
            pid,
            name: name.to_owned(),
            arguments: line.split(' ').map(str::to_owned).collect(),
            has_children,
        };
        let shim =
            |id: &str| format!("/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -id {id} -address /run/c.sock");
        // Only process 1 is orphaned. The others, in order, have a bundle, have children, are in another namespace,
        // have no ID, and are no shim.
        let processes = [
            process(1, SHIM, &shim("lost"), false),
            process(2, SHIM, &shim("known"), false),
            process(3, SHIM, &shim("holds-a-process"), true),
            process(4, SHIM, "/usr/bin/containerd-shim-runc-v2 -namespace other -id lost", false),
            process(5, SHIM, "/usr/bin/containerd-shim-runc-v2 -namespace k8s.io -id", false),
            process(6, "sleep", &shim("lost"), false),
        ];
        let bundles = ["known".to_owned()].into();
        assert_eq!(orphaned_shims(&processes, "k8s.io", &bundles).iter().map(|p| p.pid).collect::<Vec<_>>(), [1]);
    }
}
