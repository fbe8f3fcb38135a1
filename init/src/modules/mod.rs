//! Kernel module loading.
//!
//! PID 1 itself only loads lists that the image has sorted: the modules for the root file system, and, in a
//! background thread, those that every node needs (netfilter, overlay), since verifying thirty signatures takes a
//! second on an emulated CPU. All other modules are loaded by this program under two other names, in processes of their
//! own: [`hotplug`] loads the drivers of the devices that the machine has, and [`modprobe`] whatever the kernel or
//! machined asks for. Both also know the modules of mounted layers, which [`layer`] puts to use.

mod hotplug;
mod index;
mod insert;
mod layer;
mod modprobe;
mod monitor;
mod pattern;
mod uevents;

pub use monitor::Monitor;

use crate::step::{Error, Outcome};
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::thread::JoinHandle;

/// A link to the running kernel's module directory.
const MODULES_DIR: &str = "/usr/lib/modules/corten";
/// Has a directory for each mounted layer, with the same paths as the image.
const LAYERS: &str = "/run/corten/layers";

/// Runs `modprobe` or `hotplug` if this process was started under that name; returns `None` otherwise.
pub fn applet() -> Option<ExitCode> {
    let arguments: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let (program, arguments) = arguments.split_first()?;
    let name = program.rsplit('/').next()?;
    let run = match name {
        "modprobe" => modprobe::run,
        "hotplug" => |arguments: &[String]| arguments.first().map_or_else(hotplug::run, |name| layer::run(name)),
        _ => return None,
    };
    let outcome = if crate::cmdline::Cmdline::read().in_namespace {
        Err(Error::Other("a node in namespaces cannot load modules into its host's kernel".to_owned()))
    } else {
        run(arguments)
    };
    Some(outcome.map_or_else(
        |error| {
            eprintln!("{name}: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    ))
}

/// Loads the modules of the named list, which has one path per line.
pub fn load(list: &str) -> Outcome {
    let text = read(&format!("{list}.load"))?;
    let inserter = insert::Inserter::new();
    // Continue after a failure, so that the report names everything that is missing.
    let failures: Vec<String> =
        text.lines().filter_map(|path| inserter.insert(path, &[]).err()).map(|e| e.to_string()).collect();
    let count = text.lines().count();
    if failures.is_empty() {
        Ok(format!("{count} loaded"))
    } else {
        Err(Error::Other(format!("{} of {count}: {}", failures.len(), failures.join("; "))))
    }
}

/// Reads a file of the module directory.
fn read(name: &str) -> Result<String, Error> {
    let path = format!("{MODULES_DIR}/{name}");
    std::fs::read_to_string(&path).map_err(|e| linux::Error::new("read", path, e).into())
}

/// Lists the module directories of the mounted layers that have one.
fn layer_directories() -> Vec<String> {
    let layers = uevents::sorted_entries(Path::new(LAYERS));
    let directories = layers.iter().map(|layer| format!("{}{MODULES_DIR}", layer.display()));
    directories.filter(|directory| Path::new(directory).exists()).collect()
}

/// Describes the failure to load a module, with the remedy if its signature is the reason.
fn explain(module: &str, error: &linux::Error) -> String {
    if error.is(nix::errno::Errno::EKEYREJECTED) {
        format!("the kernel does not trust the signer of module {module}: enroll db.crt in the firmware ({error})")
    } else {
        error.to_string()
    }
}

/// The background thread that loads the `node` list.
pub struct Loader {
    thread: JoinHandle<Outcome>,
    /// Reaches EOF when the thread has finished.
    done: UnixStream,
}

pub fn load_in_background() -> Result<Loader, Error> {
    let failed = |e: std::io::Error| Error::Other(format!("loader thread: {e}"));
    let (done, held) = UnixStream::pair().map_err(failed)?;
    let work = move || {
        let outcome = load("node");
        drop(held);
        outcome
    };
    let thread = std::thread::Builder::new().name("modules".to_owned()).spawn(work).map_err(failed)?;
    Ok(Loader { thread, done })
}

impl Loader {
    /// Joins the thread and returns its result.
    pub fn finish(mut self) -> Outcome {
        let _ = self.done.read(&mut [0]);
        self.thread.join().unwrap_or_else(|_| Err(Error::Other("the loader thread panicked".to_owned())))
    }
}

impl AsFd for Loader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.done.as_fd()
    }
}
