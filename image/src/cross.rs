//! The compilers and binutils for a board's architecture: the host's own, or Debian's cross tools.

use crate::host::{Tool, ensure_tools};
use crate::workspace::{cargo, root};
use crate::{run, say};
use anyhow::{Context, Result};
use arch::Arch;
use std::path::Path;
use std::process::Command;

/// Installs the compilers and Rust's standard library for `arch`, unless the host has them.
pub fn ensure_toolchain(arch: &Arch) -> Result<()> {
    if arch == arch::NATIVE {
        return ensure_tools(crate::COMPILERS);
    }
    ensure_tools(&[crate::COMPILERS, &[Tool::new(arch.cross_compiler.name, arch.cross_compiler.package)]].concat())?;
    ensure_standard_library(arch)
}

/// Installs Rust's standard library for `arch`, unless the host has it.
///
/// # Errors
/// rustup is missing, or cannot download it.
pub fn ensure_standard_library(arch: &Arch) -> Result<()> {
    let target = arch.rust_target;
    let root = root();
    // The directory selects the toolchain, through rust-toolchain.toml.
    let folder = run(Command::new("rustc").args(["--print", "target-libdir", "--target", target]).current_dir(root))?;
    if Path::new(String::from_utf8(folder)?.trim()).is_dir() {
        return Ok(());
    }
    say(&format!("rustup target add {target}"));
    let added = run(Command::new("rustup").args(["target", "add", target]).current_dir(root));
    added.map(drop).with_context(|| format!("Rust's standard library for {target} is missing and cannot be installed"))
}

/// Returns a command for one of GNU's tools, such as `strip`, that understands files of `arch`.
pub fn tool(arch: &Arch, name: &str) -> Command {
    Command::new(prefix(arch) + name)
}

/// Returns `cargo rustc` for `arch`. Naming the target, even the host's, keeps the result apart from other builds.
pub fn cargo_rustc(arch: &Arch) -> Result<Command> {
    let mut command = cargo();
    command.args(["rustc", "--target", arch.rust_target]).current_dir(root());
    if arch != arch::NATIVE {
        let target = arch.rust_target.to_uppercase().replace('-', "_");
        command.env(format!("CARGO_TARGET_{target}_LINKER"), prefix(arch) + "gcc");
        // jemalloc cannot measure the page size of another machine. Debian's kernels have 4 KiB.
        command.env(format!("{target}_JEMALLOC_SYS_WITH_LG_PAGE"), "12");
    }
    Ok(command)
}

fn prefix(arch: &Arch) -> String {
    if arch == arch::NATIVE { String::new() } else { format!("{}-", arch.triplet) }
}
