//! `machine.runtimes`, `machine.defaultRuntimeHandler` and `machine.nri`: the handlers and plugins of the container
//! runtime.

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

/// The handlers that every image has, with their programs. The first is the default.
const BUILT_IN: [(&str, &str); 2] = [("crun", "/usr/bin/crun"), ("runc", "/usr/sbin/runc")];

/// The runtime handlers of a machine, without those of its layers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeHandlers {
    /// The image's handlers and those of `machine.runtimes`, by name.
    pub all: BTreeMap<String, Runtime>,
    /// The name of the handler for pods without a RuntimeClass. It is a key of `all`.
    pub default: String,
}

impl Default for RuntimeHandlers {
    fn default() -> Self {
        let all = BUILT_IN.map(|(name, program)| (name.to_owned(), Runtime::Program(program.to_owned())));
        RuntimeHandlers { all: all.into(), default: BUILT_IN[0].0.to_owned() }
    }
}

/// Reads `machine.runtimes` and `machine.defaultRuntimeHandler`.
pub(super) fn read_handlers(machine: &Map<'_>) -> RuntimeHandlers {
    let mut handlers = RuntimeHandlers::default();
    handlers.all.extend(machine.optional("runtimes").map(|field| read(field.map())).unwrap_or_default());
    // The runtime does not start with a default that it lacks, so a layer's handler cannot be the default.
    let known = |name: &str| {
        if !handlers.all.contains_key(name) {
            return Err("is not crun, runc or a handler of machine.runtimes".into());
        }
        Ok(name.to_owned())
    };
    if let Some(default) = machine.optional("defaultRuntimeHandler").and_then(|field| field.parse(known)) {
        handlers.default = default;
    }
    handlers
}

fn read(map: Map<'_>) -> BTreeMap<String, Runtime> {
    let mut runtimes = BTreeMap::new();
    for (name, field) in map.all() {
        if values::host_name(name).is_err() {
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
