//! Applies the section `emulation` of the image's board, on the kernel argument `corten.emulated`. The images of
//! boards without one have neither list, so the argument does nothing there.

use crate::step::{Error, Outcome};
use linux::mount::{self, MsFlags};
use linux::process::Spawn;
use std::path::Path;

/// The folder with the board's lists, which have one entry per line.
pub const LISTS: &str = "/usr/lib/corten/emulation";
const DEBUGFS: &str = "/sys/kernel/debug";

/// Writes settings of the form `FILE=VALUE`.
pub fn write_debugfs(settings: &str) -> Outcome {
    let debugfs = Path::new(DEBUGFS);
    mount::mount(Some("debugfs"), debugfs, Some("debugfs"), MsFlags::empty(), None)?;
    let written = settings.lines().filter_map(|line| line.split_once('=')).try_for_each(|(file, value)| {
        std::fs::write(debugfs.join(file), value).map_err(|e| Error::Other(format!("{DEBUGFS}/{file}: {e}")))
    });
    mount::unmount(debugfs, false)?;
    written.map(|()| format!("set {}", settings.replace('\n', ", ")))
}

/// Starts commands in the background. Their processes are reaped like orphans.
pub fn warm_up(commands: &str) -> Outcome {
    for command in commands.lines() {
        Spawn { argv: command.split(' ').map(Into::into).collect(), ..Spawn::default() }.start()?;
    }
    Ok(format!("started {}", commands.replace('\n', ", ")))
}
