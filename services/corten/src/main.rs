//! The multi-call binary for all of a node's Rust processes except PID 1 and the CNI plugins.
//!
//! Owns the dispatch on the program name or the first argument. Must never contain behaviour of its own.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use daemon::{Failure, Running, Shutdown};
use node_services::Spec;
use node_services::sizing::{self, Capacity, Overrides};

/// With glibc's malloc, a multi-threaded server with short-lived buffers spends a third of its CPU time allocating.
/// `.cargo/config.toml` has jemalloc return freed pages to the kernel after a second, and init sets the number of
/// arenas through `MALLOC_CONF`. The linked C++ code uses this allocator too.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The entry point of a service.
type Run = fn(Vec<String>, Shutdown) -> Running;

/// The applets of the table of node services, listed by `build.rs`.
const SERVICES: &[(&Spec, Run)] = &include!(concat!(env!("OUT_DIR"), "/applets.rs"));

const VERSION: &str = concat!("corten ", env!("CORTEN_VERSION"));

fn main() -> ExitCode {
    linux::backtrace::log_on_panic(VERSION);
    let mut args: Vec<String> = std::env::args().collect();
    if file_name(args.first()) == "corten" {
        args.remove(0);
    }
    let name = file_name(args.first());
    match SERVICES.iter().find(|(spec, _)| spec.name == name) {
        Some((spec, run)) => run_service(spec, *run, args).unwrap_or_else(|error| {
            eprintln!("{name}: {error}");
            ExitCode::from(2)
        }),
        None if name == device_manager::CARD_HOOK => device_manager::card_hook(&args),
        None if name == "--version" => {
            println!("{VERSION}");
            ExitCode::SUCCESS
        }
        None => {
            let services = SERVICES.iter().map(|(spec, _)| spec.name);
            let names: Vec<&str> = services.chain([device_manager::CARD_HOOK]).collect();
            eprintln!("corten: unknown applet {name:?}; available: {}", names.join(", "));
            ExitCode::from(2)
        }
    }
}

/// Runs a service with the size that this machine and the flags give it.
fn run_service(spec: &Spec, run: Run, args: Vec<String>) -> Result<ExitCode, Failure> {
    let (overrides, args) = Overrides::parse(spec, args)?;
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let size = spec.size(Capacity { cores, memory: linux::memory::total()? }, overrides);
    sizing::set_current(size);
    let threads = if spec.starts_own_threads { 1 } else { size.threads };
    let wants_help = args.iter().any(|arg| arg == "--help" || arg == "-h");
    let code = daemon::main(spec.name, threads, |shutdown| run(args, shutdown));
    if wants_help && code == ExitCode::SUCCESS {
        // The reader may have closed the pipe.
        let _ = writeln!(std::io::stdout(), "\n{}", sizing::help(spec));
    }
    Ok(code)
}

fn file_name(argument: Option<&String>) -> String {
    let name = argument.and_then(|path| Path::new(path).file_name());
    name.map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}
