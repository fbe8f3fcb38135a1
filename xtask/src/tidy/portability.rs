//! Checks that cortenctl can build for macOS and Windows. The only real proof is the release workflow, which compiles
//! for those systems. These tests find the usual mistakes on any host.

use std::process::Command;

use super::{root, sources};

/// The crates of the lock file that need Linux.
const LINUX_CRATES: [&str; 5] = ["daemon", "linux", "linux-raw-sys", "netlink", "netlink-sys"];

struct System {
    target: &'static str,
    /// The crates that do not build for this system, in addition to [`LINUX_CRATES`].
    crates: &'static [&'static str],
    /// The attributes that keep an item out of this system's build.
    gates: &'static [&'static str],
    /// Source text that does not work on this system, and so needs one of the `gates`.
    unsupported: &'static [&'static str],
    /// Source text that matches `unsupported`, but does work on this system.
    exceptions: &'static [&'static str],
}

const MACOS: System = System {
    target: "aarch64-apple-darwin",
    crates: &[],
    gates: &["#[cfg(test)]"],
    unsupported: &["os::linux", "libc::", " nix::", "(nix::"],
    exceptions: &["nix::sys::resource", "nix::sys::termios"],
};

const WINDOWS: System = System {
    target: "x86_64-pc-windows-msvc",
    crates: &["nix", "tikv-jemallocator"],
    gates: &["#[cfg(test)]", "#[cfg(unix)]"],
    unsupported: &["os::linux", "os::fd", "::unix", "libc::", "nix::", "UnixStream", "UnixListener", "\"HOME\""],
    exceptions: &[],
};

#[test]
fn cortenctl_needs_nothing_that_only_linux_has() {
    let sources = sources();
    let mut violations = Vec::new();
    for system in [MACOS, WINDOWS] {
        // `cargo tree` marks a repeated crate with `(*)`, and prints our own crates with their folders.
        for line in tree(system.target).lines().filter(|line| !line.ends_with("(*)")) {
            let name = line.split(' ').next().unwrap_or_default();
            if LINUX_CRATES.contains(&name) || system.crates.contains(&name) {
                violations.push(format!("{}: crate {name}", system.target));
            }
            if let Some((_, folder)) = line.split_once(&format!("({}/", root().display())) {
                let folder = format!("{}/src/", folder.trim_end_matches(')'));
                violations.extend(system.faults(sources.iter().filter(|(file, _)| file.starts_with(&folder))));
            }
        }
    }
    assert!(violations.is_empty(), "cortenctl would not build for\n{}", violations.join("\n"));
}

#[test]
fn a_gate_covers_one_item() {
    let unix = "use std::os::unix;\n";
    let lib = format!("#[cfg(unix)]\nmod gated;\nmod open;\n#[cfg(unix)]\nfn f() {{\n\n    {unix}}}\n{unix}");
    let files = [("src/lib.rs", lib.as_str()), ("src/gated.rs", unix), ("src/open.rs", unix)];
    let files = files.map(|(name, text)| (name.to_owned(), text.to_owned()));
    // The gates cover the module `gated` and the function `f`, but not the module `open` or the last line of lib.rs.
    let expected = ["src/lib.rs:9", "src/open.rs:1"].map(|place| format!("{}: {place}", WINDOWS.target));
    assert_eq!(WINDOWS.faults(files.iter()), expected);
}

/// Lists the crates that cortenctl links. Cargo may have to download those that only this target uses.
fn tree(target: &str) -> String {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "-p", "cortenctl", "-e", "normal,no-proc-macro", "--prefix", "none"])
        .args(["--color", "never", "--target", target])
        .current_dir(root())
        .output()
        .expect("cargo tree runs");
    let tree = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(tree.contains(&format!("({}/", root().display())), "{tree}{}", String::from_utf8_lossy(&output.stderr));
    tree
}

impl System {
    /// Finds the lines of a crate that are not gated, but do not work on this system. This relies on rustfmt: an item
    /// ends at the first line that has the item's indentation and ends with `;` or `}`.
    fn faults<'a>(&self, files: impl Iterator<Item = &'a (String, String)>) -> Vec<String> {
        let indent = |line: &str| line.len() - line.trim_start().len();
        let mut gated_modules = Vec::new();
        let mut places = Vec::new();
        for (name, text) in files {
            // The folder that holds the files of this file's submodules.
            let folder = ["/lib.rs", "/main.rs", "/mod.rs", ".rs"].iter().find_map(|end| name.strip_suffix(end));
            let mut lines = text.lines().zip(1..).filter(|(line, _)| !line.trim_start().starts_with("//"));
            while let Some((line, number)) = lines.next() {
                let mentions = |paths: &[&str]| paths.iter().any(|path| line.contains(path));
                if self.gates.contains(&line.trim()) {
                    // Skip to the last line of the gated item. If the item is `mod NAME;`, its files are gated too.
                    let last = lines.find(|(last, _)| indent(last) <= indent(line) && last.ends_with([';', '}']));
                    if let Some((last, _)) = last
                        && let Some((_, declared)) = last.split_once("mod ")
                        && let Some(module) = declared.strip_suffix(';')
                    {
                        gated_modules
                            .extend([".rs", "/"].map(|end| format!("{}/{module}{end}", folder.unwrap_or(name))));
                    }
                } else if mentions(self.unsupported) && !mentions(self.exceptions) {
                    places.push(format!("{name}:{number}"));
                }
            }
        }
        places.retain(|place| !gated_modules.iter().any(|module| place.starts_with(module.as_str())));
        places.iter().map(|place| format!("{}: {place}", self.target)).collect()
    }
}
