//! The multi-call binary for all of a node's Rust processes except PID 1.
//!
//! Owns the applet table and dispatches on the program name or the first argument. Must never contain behaviour of its
//! own.
//!
//! jemalloc is selected here rather than in the libraries, because it deadlocks with libfaketime, which tests use to
//! shift the clocks of store members.

use std::path::Path;
use std::process::ExitCode;

use daemon::{Running, Shutdown};
use tikv_jemallocator::Jemalloc;

/// Also used by the linked C++ code. With glibc's malloc, a multi-threaded server with short-lived buffers spends a
/// third of its CPU time allocating. `.cargo/config.toml` tunes it for ten processes per node (jemalloc(3), "TUNING"):
/// few arenas, and freed pages are returned to the kernel after a second.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// How an applet is run.
enum Applet {
    /// A long-running process on a runtime with this many worker threads.
    Process(usize, fn(Vec<String>, Shutdown) -> Running),
    /// A short-lived program with its own conventions for input, output and exit codes.
    Program(fn(&str) -> ExitCode),
}

/// Every applet by the name that starts it.
const APPLETS: [(&str, Applet); 12] = [
    ("machined", Applet::Process(2, machined::run)),
    ("store", Applet::Process(4, store::run)),
    ("kube-apiserver", Applet::Process(4, kube_apiserver::run)),
    ("kube-controller-manager", Applet::Process(2, kube_controller_manager::run)),
    ("kube-scheduler", Applet::Process(1, kube_scheduler::run)),
    ("metal-controller-manager", Applet::Process(1, metal_controller_manager::run)),
    ("kubelet", Applet::Process(2, kubelet::run)),
    ("pod-network", Applet::Process(1, pod_network::run)),
    ("kube-proxy", Applet::Process(1, kube_proxy::run)),
    ("cluster-dns", Applet::Process(1, cluster_dns::run)),
    ("corten-cni", Applet::Program(pod_network::cni::main)),
    ("loopback", Applet::Program(pod_network::cni::main)),
];

fn main() -> ExitCode {
    let mut args: Vec<String> = std::env::args().collect();
    if file_name(args.first()) == "corten" {
        args.remove(0);
    }
    let name = file_name(args.first());
    match APPLETS.iter().find(|(applet, _)| *applet == name) {
        Some((name, Applet::Process(threads, run))) => daemon::main(name, *threads, |shutdown| run(args, shutdown)),
        Some((name, Applet::Program(run))) => run(name),
        None => {
            let names: Vec<&str> = APPLETS.iter().map(|(name, _)| *name).collect();
            eprintln!("corten: no applet {name:?}; there are: {}", names.join(", "));
            ExitCode::from(2)
        }
    }
}

fn file_name(argument: Option<&String>) -> String {
    let name = argument.and_then(|path| Path::new(path).file_name());
    name.map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}
