//! `machine.kernel.args` and `machine.kernel.signedAddon`: additions to the kernel's command line.

use crate::reader::Map;
use crate::values::{self, Invalid};

/// The kernel cuts its command line at 2048 bytes, and the image needs some of them.
const MAX_BYTES: usize = 1024;

/// Names of arguments that are refused, with the reason. The kernel treats dashes and underscores alike.
const REFUSED: &[(&[&str], &str)] = &[
    (&["init", "rdinit"], "would replace or interfere with init (PID 1)"),
    (
        &["root", "rootflags", "rootfstype", "nfsroot", "initrd", "initrdmem", "noinitrd", "corten.verity"],
        "would replace the root filesystem",
    ),
    (&["nomodule"], "would leave the machine without drivers"),
    (&["cgroup_no_v1", "cgroup_disable"], "would change the cgroups that the kubelet needs"),
    (&["corten.config", "corten.config.sha256", "ds"], "would choose the machine's configuration after a reset"),
    (&["corten.maintenance"], "would keep the machine in maintenance mode"),
];

/// The kernel passes arguments that it does not know to the first process as environment variables.
const REFUSED_PREFIXES: [&str; 2] = ["CORTEN_", "LD_"];

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KernelArgs {
    /// Each is `key=value` or `key`.
    pub list: Vec<String>,
    /// A signed addon for systemd-stub. machined checks that it holds the [`KernelArgs::command_line`].
    pub signed_addon: Option<Vec<u8>>,
}

impl KernelArgs {
    #[must_use]
    pub fn command_line(&self) -> String {
        self.list.join(" ")
    }
}

pub(super) fn read(kernel: &Map<'_>) -> KernelArgs {
    let field = kernel.optional("args");
    let addon = kernel.optional("signedAddon");
    let items = field.as_ref().map(|f| f.list()).unwrap_or_default();
    let args = KernelArgs {
        list: items.iter().filter_map(|f| f.parse(argument)).collect(),
        signed_addon: addon.as_ref().and_then(|f| f.parse_secret(values::base64)),
    };
    if let Some(field) = field.filter(|_| args.command_line().len() > MAX_BYTES) {
        field.reject(format!("must not be longer than {MAX_BYTES} characters in all"));
    }
    if let Some(addon) = addon.filter(|_| items.is_empty()) {
        addon.reject("needs args, with the arguments that it holds");
    }
    args
}

fn argument(text: &str) -> Result<String, Invalid> {
    let name = text.split('=').next().unwrap_or_default().replace('-', "_");
    if name.is_empty() || !text.bytes().all(|b| b.is_ascii_graphic() && b != b'"') {
        return Err("is not of the form key or key=value, without spaces and quotes".into());
    }
    // Talos removes an argument this way.
    if name == "_console" {
        return Err("is not allowed: the image's arguments cannot be removed; use corten.serial=off".into());
    }
    if text.starts_with('-') {
        return Err("is not allowed: the image's arguments cannot be removed".into());
    }
    if REFUSED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return Err("is not allowed: it would change the environment of init (PID 1)".into());
    }
    if name == "corten.serial" && text != "corten.serial=off" {
        return Err("is not allowed: the only value is off; to choose a port, use console=".into());
    }
    if name.starts_with("corten.grub.") {
        return Err("is not allowed: the boot loader sets it".into());
    }
    match REFUSED.iter().find(|(names, _)| names.contains(&name.as_str())) {
        Some((_, reason)) => Err(format!("is not allowed: it {reason}").into()),
        None => Ok(text.to_owned()),
    }
}
