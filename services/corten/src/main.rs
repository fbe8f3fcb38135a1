//! The multi-call binary for all of a node's Rust processes except PID 1.
//!
//! Owns the dispatch on the program name or the first argument. Must never contain behaviour of its own.

mod allocator;

use std::path::Path;
use std::process::ExitCode;

use daemon::{Running, Shutdown};

/// A service's number of worker threads and its entry point.
struct Service(usize, fn(Vec<String>, Shutdown) -> Running);

/// The applets of the table of node services, listed by `build.rs`.
const SERVICES: &[(&str, Service)] = &include!(concat!(env!("OUT_DIR"), "/applets.rs"));

/// Short-lived applets, which follow the CNI conventions for input, output and exit codes.
const CNI_PLUGINS: [&str; 2] = ["corten-cni", "loopback"];

const VERSION: &str = concat!("corten ", env!("CORTEN_VERSION"));

fn main() -> ExitCode {
    linux::backtrace::log_on_panic(VERSION);
    let mut args: Vec<String> = std::env::args().collect();
    if file_name(args.first()) == "corten" {
        args.remove(0);
    }
    let name = file_name(args.first());
    match SERVICES.iter().find(|(applet, _)| *applet == name) {
        Some((name, Service(threads, run))) => {
            daemon::main(name, *threads, |shutdown| allocator::trimming(run(args, shutdown)))
        }
        None if CNI_PLUGINS.contains(&name.as_str()) => pod_network::cni::main(&name),
        None if name == device_manager::CARD_HOOK => device_manager::card_hook(&args),
        None if name == "--version" => {
            println!("{VERSION}");
            ExitCode::SUCCESS
        }
        None => {
            let services = SERVICES.iter().map(|(name, _)| *name);
            let names: Vec<&str> = services.chain(CNI_PLUGINS).chain([device_manager::CARD_HOOK]).collect();
            eprintln!("corten: unknown applet {name:?}; available: {}", names.join(", "));
            ExitCode::from(2)
        }
    }
}

fn file_name(argument: Option<&String>) -> String {
    let name = argument.and_then(|path| Path::new(path).file_name());
    name.map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}
