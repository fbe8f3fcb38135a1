//! Loads kernel modules. Callers resolve dependencies and load the files in order.

use crate::{Error, Result};
use nix::errno::Errno;
use nix::kmod::{ModuleInitFlags, finit_module};
use std::ffi::CString;
use std::fs::File;
use std::path::Path;

/// A flag of linux/module.h that libc does not define yet: the kernel decompresses the file.
const MODULE_INIT_COMPRESSED_FILE: libc::c_uint = 4;

/// Loads a module file, `.ko` or `.ko.xz`, with parameters such as `a=1 b=2`.
///
/// # Errors
/// The file cannot be opened, or finit_module(2) refuses it: ENOENT if it needs a module that is not loaded, ENOEXEC if
/// it is for another kernel. A module that is already loaded is not an error.
pub fn load(path: &Path, parameters: &str) -> Result<()> {
    let parameters = CString::new(parameters).map_err(|e| Error::at("finit_module", path, e))?;
    let file = File::open(path).map_err(|e| Error::at("open", path, e))?;
    let is_compressed = path.extension().is_some_and(|extension| extension == "xz");
    let flags = ModuleInitFlags::from_bits_retain(if is_compressed { MODULE_INIT_COMPRESSED_FILE } else { 0 });
    match finit_module(&file, &parameters, flags) {
        Ok(()) | Err(Errno::EEXIST) => Ok(()),
        Err(errno) => Err(Error::at("finit_module", path, errno)),
    }
}
