//! Kubelet plugins for tests. They run on the host in the mount namespace of a namespace-driver node, standing in for
//! privileged pods.
#![allow(clippy::disallowed_methods, reason = "a test program may block")]

use std::error::Error;
use std::path::Path;

use clap::{Parser, Subcommand};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;

mod claims;
mod devices;
mod registration;
mod storage;

/// Run a kubelet plugin for tests.
#[derive(Parser)]
struct Arguments {
    /// PID of a process whose mount namespace to enter
    #[arg(long)]
    enter: u32,
    #[command(subcommand)]
    plugin: Plugin,
}

#[derive(Subcommand)]
enum Plugin {
    /// Run a CSI driver
    Storage(registration::Arguments),
    /// Run a DRA driver
    Claims(registration::Arguments),
    /// Run a device plugin
    Devices(devices::Arguments),
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Arguments::parse();
    let disk = storage::Disk::new();
    // Only a single-threaded process can enter a mount namespace.
    let namespace = std::fs::File::open(format!("/proc/{}/ns/mnt", arguments.enter))?;
    nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNS)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        match arguments.plugin {
            Plugin::Storage(arguments) => storage::serve(arguments, disk?).await,
            Plugin::Claims(arguments) => claims::serve(arguments).await,
            Plugin::Devices(arguments) => devices::serve(arguments).await,
        }
    })
}

fn listen(path: &Path) -> std::io::Result<UnixListenerStream> {
    let _ = std::fs::remove_file(path);
    UnixListener::bind(path).map(UnixListenerStream::new)
}
