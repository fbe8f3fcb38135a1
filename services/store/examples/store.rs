//! The store as a process of its own, for tests that kill it and for comparing it with etcd.
//!
//! Binaries choose jemalloc, the library does not: it deadlocks with libfaketime, which tests use to shift members'
//! clocks.

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// As in the image.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() -> ExitCode {
    let args = std::env::args().collect();
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(4));
    daemon::main("store", threads, |shutdown| store::run(args, shutdown))
}
