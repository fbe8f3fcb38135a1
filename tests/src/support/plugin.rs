//! Runs `bin/node-plugin` in the mount namespace of a namespace-driver node.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};

use crate::context::Context;

/// The plugin's process, killed on drop.
pub struct Plugin {
    process: Child,
    /// The node's root directory as this host sees it.
    pub root: PathBuf,
}

impl Plugin {
    /// Starts the plugin of that name.
    ///
    /// # Errors
    /// The node has no processes, or the program is not built.
    pub fn start(context: &Context, name: &str) -> Result<Plugin> {
        let init = init_process(context)?;
        let program = std::env::current_exe()?.with_file_name("node-plugin");
        let mut command = Command::new(&program);
        let process = command.args(["--enter", &init, name]).stdout(Stdio::null()).spawn();
        let process = process.with_context(|| program.display().to_string())?;
        Ok(Plugin { process, root: PathBuf::from(format!("/proc/{init}/root")) })
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the ID that the first node's init has on this host.
pub fn init_process(context: &Context) -> Result<String> {
    init_process_of(context, context.node())
}

pub fn init_process_of(context: &Context, node: &qemu::Node) -> Result<String> {
    let file = context.cluster.folder.join(format!("{}.pid", node.name));
    let outer = fs::read_to_string(&file).with_context(|| file.display().to_string())?;
    children(outer.trim())?.into_iter().next().context("the node has no init process")
}

/// Lists the IDs of the processes that the main thread of a process has started.
pub fn children(process: &str) -> Result<Vec<String>> {
    let list = fs::read_to_string(format!("/proc/{process}/task/{process}/children"))?;
    Ok(list.split_whitespace().map(str::to_owned).collect())
}
