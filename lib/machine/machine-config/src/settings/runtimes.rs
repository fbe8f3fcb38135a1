//! `machine.runtimes` and `machine.nri`: further handlers and plugins of the container runtime.

use std::collections::BTreeMap;

use crate::reader::{Field, Map};
use crate::values::{self, Invalid};

/// The path of a handler's program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Runtime {
    /// An OCI runtime with the command line of runc.
    Program(String),
    /// A shim of containerd.
    Shim(String),
}

pub(super) fn read(map: Map<'_>) -> BTreeMap<String, Runtime> {
    let mut runtimes = BTreeMap::new();
    for (name, field) in map.all() {
        if name == "runc" {
            field.reject("is the default handler, which cannot be changed");
        } else if values::host_name(name).is_err() {
            field.reject("is not a name of up to 63 lower-case letters, digits and dashes");
        }
        runtimes.extend(runtime(&field).map(|runtime| (name.to_owned(), runtime)));
    }
    runtimes
}

/// Reads `machine.nri`, and returns whether NRI is enabled.
pub(super) fn read_nri(map: Map<'_>) -> bool {
    let enabled = map.optional("enabled").and_then(|f| f.boolean()).unwrap_or(false);
    map.finish();
    enabled
}

fn runtime(field: &Field<'_>) -> Option<Runtime> {
    let map = field.map();
    let given = ["program", "shim"].map(|name| map.optional(name));
    map.finish();
    match given.map(|field| field.map(|f| f.parse(path))) {
        [Some(program), None] => program.map(Runtime::Program),
        [None, Some(shim)] => shim.map(Runtime::Shim),
        _ => {
            field.reject("needs either program or shim");
            None
        }
    }
}

fn path(text: &str) -> Result<String, Invalid> {
    if !text.starts_with('/') || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("is not an absolute path without spaces".into());
    }
    Ok(text.to_owned())
}
