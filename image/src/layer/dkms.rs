//! Compiles modules with DKMS, in a root made of unpacked packages of the image's suite.
//!
//! The kernel's own compiler is thus used on any host. A user namespace stands in for root, and has no network.

use super::recipe::{Dkms, Edit};
use crate::elf::Elf;
use crate::packages::{self, Packages};
use crate::{Tool, ensure_tools, kernel, run, say};
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// DKMS, and the programs that every Debian system has and no package therefore depends on.
const PACKAGES: &[&str] = &[
    "base-files",
    "bash",
    "coreutils",
    "dash",
    "diffutils",
    "dkms",
    "findutils",
    "gcc",
    "grep",
    "gzip",
    "mawk",
    "sed",
];
/// Links that the packages' installation would make.
const ALTERNATIVES: [(&str, &str); 2] = [("usr/bin/awk", "mawk"), ("usr/bin/cc", "gcc")];

/// Enters the root `$1` and runs the script `$2` there.
const ENTER: &str = r#"mount --rbind /dev "$1/dev" && mount --rbind /proc "$1/proc" && exec chroot "$1" bash -ec "$2""#;
/// Builds all sources for the kernel `$RELEASE`. After a failure it prints the end of the compiler's output.
const BUILD: &str = r#"
shopt -s nullglob
for conf in /usr/src/*/dkms.conf /sources/*/dkms.conf; do dkms add "${conf%/*}"; done
cd /var/lib/dkms
for source in */*/source; do
    dkms build "${source%/*}" -k "$RELEASE" || { tail -n 40 "${source%/*}/build/make.log" >&2; exit 1; }
done"#;

/// Lists the packages that make up the root.
pub fn packages(dkms: &Dkms, release: &str) -> Vec<String> {
    let tools = PACKAGES.iter().map(|name| (*name).to_owned());
    tools.chain([format!("linux-headers-{release}")]).chain(dkms.packages.iter().cloned()).collect()
}

/// Returns the unsigned modules by the names that the kernel knows them by, which Debian's file names need not be.
pub fn build(dkms: &Dkms, tools: &Packages, release: &str, root: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    ensure_tools(&[Tool::new("unshare", "util-linux")])?;
    std::fs::create_dir_all(root.join("sources"))?;
    tools.link_into(root)?;
    for (path, program) in ALTERNATIVES {
        std::os::unix::fs::symlink(program, root.join(path)).with_context(|| format!("link {path}"))?;
    }
    for (number, source) in dkms.sources.iter().enumerate() {
        ensure!(source.join("dkms.conf").is_file(), "{} has no dkms.conf", source.display());
        run(Command::new("cp").arg("-RL").arg(source).arg(root.join(format!("sources/{number}"))))?;
    }
    dkms.edits.iter().try_for_each(|edit| apply(edit, &root.join("usr/src")))?;
    say(&format!("compiling modules for {release}"));
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "--net", "sh", "-c", ENTER, "sh"]).arg(root).arg(BUILD);
    run(command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("RELEASE", release))?;

    let results = root.join("var/lib/dkms");
    let mut files = BTreeMap::new();
    packages::collect(&results, &results, &mut files)?;
    files.retain(|path, _| path.contains(&format!("/{release}/")) && path.contains("/module/") && path.contains(".ko"));
    ensure!(!files.is_empty(), "DKMS has built no module");
    let named = |file: &Path| {
        let module = kernel::decompress(file)?;
        let name = Elf::parse(&module)?.modinfo("name").next().map(str::to_owned);
        Ok((name.with_context(|| format!("{} has no name", file.display()))?, module))
    };
    files.values().map(|file| named(file)).collect()
}

/// Passes over an edit whose text is gone, so that a recipe keeps working once the package is mended.
fn apply(edit: &Edit, sources: &Path) -> Result<()> {
    let mut files = BTreeMap::new();
    packages::collect(sources, sources, &mut files)?;
    let found: Vec<_> = files.values().filter(|file| file.ends_with(&edit.file)).collect();
    let [file] = found[..] else { bail!("dkms.edits: {} files end with {}, not one", found.len(), edit.file) };
    let text = std::fs::read_to_string(file).with_context(|| file.display().to_string())?;
    if !text.contains(&edit.old) {
        say(&format!("dkms.edits: {} does not contain {:?}, and stays as it is", edit.file, edit.old));
        return Ok(());
    }
    // The file is a hard link into the cache of packages.
    std::fs::remove_file(file)?;
    std::fs::write(file, text.replace(&edit.old, &edit.new)).with_context(|| file.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_changes_one_file_and_not_the_cache() {
        let folder = tempfile::tempdir().unwrap();
        let cached = folder.path().join("cached");
        let sources = folder.path().join("src");
        let file = sources.join("driver-1.0/pci.c");
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&cached, "f(a);").unwrap();
        std::fs::hard_link(&cached, &file).unwrap();
        let edit = |file: &str| apply(&Edit { file: file.into(), old: "(a)".into(), new: "(a, 0)".into() }, &sources);
        edit("pci.c").and_then(|()| edit("pci.c")).unwrap();
        assert_eq!([&file, &cached].map(|file| std::fs::read_to_string(file).unwrap()), ["f(a, 0);", "f(a);"]);
        assert!(edit("ci.c").unwrap_err().to_string().contains("0 files end with ci.c"));
    }
}
