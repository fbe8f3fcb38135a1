//! The emulated BMCs, which the crate `bmc` and the scenarios share.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::host::{Tool, ensure_tools};
use crate::{program, run, workspace};

const PYTHON: [&str; 2] = ["sushy-tools==2.2.0", "pyghmi==1.6.20"];

/// Unpacks them on first use, and returns their `PYTHONPATH`. Installed, openipmi would load drivers on the host.
pub fn bmc_emulators() -> Result<PathBuf> {
    let folder = workspace::root().join(".corten/cache/bmcs");
    let (python, complete) = (folder.join("python"), folder.join(PYTHON.join(",")));
    fs::create_dir_all(&folder)?;
    let lock = fs::File::create(folder.with_extension("lock"))?;
    lock.lock()?;
    if !complete.exists() {
        ensure_tools(&[Tool::new("pip3", "python3-pip")])?;
        fs::remove_dir_all(&folder)?;
        fs::create_dir_all(&folder)?;
        program::unpack_packages(&["openipmi"], &folder)?;
        run(Command::new("python3").args(["-m", "pip", "install", "--target"]).arg(&python).args(PYTHON))?;
        fs::write(complete, "")?;
    }
    Ok(python)
}
