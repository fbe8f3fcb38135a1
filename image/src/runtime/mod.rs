//! The container runtime, from Debian testing: the image's own suite has none that Kubernetes supports.
//!
//! The programs use the image's libraries, for which Debian publishes security updates. Only a library that the image's
//! suite lacks is taken from testing too.

mod published;

pub use published::{Containerd, ContainerdArchive};

use crate::packages::{self, Archive, NEXT_SUITE, Packages, SUITE};
use anyhow::{Context, Result, ensure};
use std::path::Path;
use std::process::Command;

/// containerd's configuration has keys of this version.
const OLDEST_CONTAINERD: &str = "2.1";
/// Each package with its oldest usable version. Before 1.24, crun can change the owner of the machine's /dev/null.
/// Before 1.6, the CNI plugin `portmap` needs the program iptables, which the image lacks.
const PACKAGES: [(&str, &str); 5] = [
    ("containerd", OLDEST_CONTAINERD),
    ("containernetworking-plugins", "1.6"),
    ("crun", "1.24"),
    ("libblake3-0", "1"),
    ("runc", "1.3"),
];

/// Adds the runtime to the packages of an image.
pub fn add(mut image: Packages, cache: &Path, refresh: bool) -> Result<Packages> {
    let names = PACKAGES.map(|(name, _)| name.to_owned());
    let next = packages::fetch(cache, Archive::NEXT, image.arch, &names, refresh)
        .with_context(|| format!("an image needs its container runtime from Debian testing ({NEXT_SUITE})"))?;
    image.all.extend(next.all.into_iter().filter(|package| names.contains(&package.name)));
    let versions: Vec<_> = image.all.iter().map(|package| (package.name.as_str(), package.version.as_str())).collect();
    for (name, oldest) in PACKAGES {
        check("Corten", &format!("{name} (>= {oldest})"), &versions)?;
    }
    for package in image.all.iter().filter(|package| names.contains(&package.name)) {
        let depends = package.show("${Depends}")?;
        for library in depends.split(", ").filter(|relation| relation.starts_with("lib")) {
            check(&format!("{} {}", package.name, package.version), library, &versions)?;
        }
    }
    Ok(image)
}

/// Checks a relation such as `libc6 (>= 2.38)` against the names and versions of packages.
fn check(who: &str, relation: &str, versions: &[(&str, &str)]) -> Result<()> {
    let mut words = relation.split([' ', '(', ')']).filter(|word| !word.is_empty());
    let name = words.next().unwrap_or_default();
    let found = versions.iter().find(|(own, _)| *own == name).map(|(_, version)| *version);
    let is_met = match (found, words.next().zip(words.next())) {
        (Some(version), Some((operator, wanted))) => compare(version, operator, wanted)?,
        _ => found.is_some(),
    };
    ensure!(
        is_met,
        "{who} needs {relation}, but the image would have {}. It takes the container runtime from Debian \
         {NEXT_SUITE} and their libraries from {SUITE}; --refresh fetches the current packages",
        found.unwrap_or("none")
    );
    Ok(())
}

fn compare(version: &str, operator: &str, other: &str) -> Result<bool> {
    Ok(Command::new("dpkg").args(["--compare-versions", version, operator, other]).status()?.success())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_package_that_is_too_old_or_missing_is_named() {
        let versions = [("libc6", "2.41-12"), ("containerd", "1.7.24~ds1-6"), ("runc", "1.10.0+ds1-1")];
        for (relation, found) in [
            ("libc6 (>= 2.38)", None),
            ("libc6", None),
            ("runc (>= 1.3)", None),
            ("libc6 (>= 2.42)", Some("2.41-12")),
            ("containerd (>= 2.1)", Some("1.7.24~ds1-6")),
            ("libpathrs0 (>= 0.2)", Some("none")),
        ] {
            let error = super::check("it", relation, &versions).err().map(|error| error.to_string());
            let start = error.as_deref().and_then(|text| text.split(". It takes").next());
            let expected = found.map(|found| format!("it needs {relation}, but the image would have {found}"));
            assert_eq!(start, expected.as_deref());
        }
    }
}
