//! The CNI plugins `corten-cni` and `loopback`. The first argument names the plugin, and the default is `corten-cni`.
//!
//! The runtime runs a plugin several times for each pod. This is a program of its own because loading the multi-call
//! binary takes longer than a plugin's work. It is in this package so that both share one build of their dependencies.

use std::process::ExitCode;

fn main() -> ExitCode {
    linux::backtrace::log_on_panic(concat!("corten-cni ", env!("CORTEN_VERSION")));
    pod_network::cni::main(std::env::args().nth(1).as_deref().unwrap_or_default())
}
