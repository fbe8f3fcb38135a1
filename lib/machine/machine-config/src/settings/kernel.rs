//! `machine.sysctls` and `machine.kernel`: kernel parameters, modules and arguments.

use std::collections::BTreeMap;

use super::kernel_args::{self, KernelArgs};
use crate::reader::{Field, Map};
use crate::values::{Invalid, is_word};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Kernel {
    /// Values by name, as in `vm.swappiness`.
    pub sysctls: BTreeMap<String, String>,
    /// Listed in the order of loading.
    pub modules: Vec<Module>,
    pub args: KernelArgs,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Module {
    pub name: String,
    /// Each is `key=value`, or `key` for a flag.
    pub parameters: Vec<String>,
}

pub(super) fn read(machine: &Map<'_>) -> Kernel {
    let sysctls = machine.optional("sysctls").map(|f| sysctls(&f.map())).unwrap_or_default();
    let Some(map) = machine.optional("kernel").map(|f| f.map()) else { return Kernel { sysctls, ..Kernel::default() } };
    let kernel = Kernel { sysctls, modules: modules(&map), args: kernel_args::read(&map) };
    map.finish();
    kernel
}

fn sysctls(map: &Map<'_>) -> BTreeMap<String, String> {
    let mut sysctls = BTreeMap::new();
    for (name, field) in map.all() {
        if !is_sysctl(name) {
            field.reject("is not the name of a sysctl, such as vm.swappiness");
        } else if field.json().is_number() {
            sysctls.insert(name.to_owned(), field.json().to_string());
        } else if let Some(value) = field.text() {
            sysctls.insert(name.to_owned(), value.to_owned());
        }
    }
    sysctls
}

/// A slash stands for a dot within a part, so a part of slashes could lead out of /proc/sys.
fn is_sysctl(name: &str) -> bool {
    let is_part = |part: &str| part.bytes().any(|b| b != b'/') && part.bytes().all(|b| b.is_ascii_graphic());
    name.contains('.') && name.split('.').all(is_part)
}

fn modules(map: &Map<'_>) -> Vec<Module> {
    let mut modules: Vec<Module> = Vec::new();
    for field in map.items("modules") {
        let Some(module) = module(&field) else { continue };
        // The kernel treats dashes and underscores alike.
        if modules.iter().any(|other| other.name.replace('-', "_") == module.name.replace('-', "_")) {
            field.reject(format!("module {:?} is listed twice", module.name));
        }
        modules.push(module);
    }
    modules
}

fn module(field: &Field<'_>) -> Option<Module> {
    let map = field.map();
    let name = map.required("name").and_then(|f| f.parse(module_name));
    let parameters = map.items("parameters").iter().filter_map(|f| f.parse(parameter)).collect();
    map.finish();
    Some(Module { name: name?, parameters })
}

fn module_name(text: &str) -> Result<String, Invalid> {
    if is_word(text) { Ok(text.to_owned()) } else { Err("is not a module name".into()) }
}

fn parameter(text: &str) -> Result<String, Invalid> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.split('.').all(is_word) && value.bytes().all(|b| b.is_ascii_graphic()) {
        return Ok(text.to_owned());
    }
    Err("is not of the form key=value, without spaces".into())
}
