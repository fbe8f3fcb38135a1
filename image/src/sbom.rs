//! The bill of materials, SPDX 2.3 as JSON: every Debian package a file was taken from, every Rust crate linked into
//! our programs, and every library of the dashboard's page.

use crate::kernel::Kernel;
use crate::npm::{self, Library};
use crate::packages::{Package, Packages};
use crate::runtime::Containerd;
use crate::tree::{Node, Source, Tree};
use crate::workspace::{cargo, metadata, root, source_date_epoch, version};
use anyhow::{Context, Result};
use boards::Board;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Our programs in an image.
pub const PROGRAMS: &[&str] = &["corten", "init", "pause"];

/// Renders the SBOM as JSON.
pub fn document(board: &Board, packages: &[Package], containerd: Option<&Containerd>) -> Result<Vec<u8>> {
    let mut others: Vec<_> = crates(PROGRAMS, board.arch.rust_target)?.iter().map(crate_package).collect();
    others.extend(npm::libraries()?.iter().map(npm_package));
    others.extend(containerd.map(published_containerd));
    render(board, &board.name, packages, others)
}

pub fn of_layer(board: &Board, layer: &str, packages: &[Package]) -> Result<Vec<u8>> {
    render(board, &format!("{}-{layer}", board.name), packages, Vec::new())
}

fn render(board: &Board, name: &str, packages: &[Package], others: Vec<Value>) -> Result<Vec<u8>> {
    let created = jiff::Timestamp::from_second(source_date_epoch()).context("SOURCE_DATE_EPOCH")?.to_string();
    let mut parts: Vec<Value> = packages.iter().map(|p| debian_package(board, p)).collect::<Result<_>>()?;
    parts.extend(others);
    let describes: Vec<Value> = parts.iter().map(|part| relationship("SPDXRef-DOCUMENT", part)).collect();
    let version = version();
    let document = json!({
        "spdxVersion": "SPDX-2.3",
        "dataLicense": "CC0-1.0",
        "SPDXID": "SPDXRef-DOCUMENT",
        "name": format!("corten-{name}-{version}"),
        "documentNamespace": format!("urn:corten:{name}:{version}"),
        "creationInfo": { "created": created, "creators": ["Tool: corten-image"] },
        "packages": parts,
        "relationships": describes,
    });
    Ok(serde_json::to_vec_pretty(&document)?)
}

fn relationship(from: &str, to: &Value) -> Value {
    json!({ "spdxElementId": from, "relationshipType": "DESCRIBES", "relatedSpdxElement": to["SPDXID"] })
}

/// Returns the packages that contribute at least one file.
pub fn debian(board: &Board, packages: &Packages, root: &Tree, kernel: &Kernel) -> Vec<Package> {
    // Some sources are not visible in the tree: kernel and microcode are outside it, the others are rewritten.
    let is_hidden = |p: &&Package| {
        ["ca-certificates", "pci.ids", crate::grub::PACKAGE].contains(&p.name.as_str())
            || board.firmware_packages.contains(&p.name)
    };
    let hidden = packages.owner(&kernel.image).into_iter().chain(packages.all.iter().filter(is_hidden));
    contributors(packages, root, hidden)
}

/// Returns the packages of a tree's files together with `hidden`, by name.
pub fn contributors<'a>(
    packages: &'a Packages,
    root: &Tree,
    hidden: impl IntoIterator<Item = &'a Package>,
) -> Vec<Package> {
    let from_tree = root.entries().filter_map(|(_, node)| match node {
        Node::File { source: Source::Path(path), .. } => packages.owner(path),
        _ => None,
    });
    let by_name: BTreeMap<&str, &Package> =
        from_tree.chain(hidden).map(|package| (package.name.as_str(), package)).collect();
    by_name.into_values().cloned().collect()
}

fn debian_package(board: &Board, package: &Package) -> Result<Value> {
    // Scanners look advisories up by release and source package: those of libc6 are filed under glibc.
    let [name, version, source] = [&package.name, &package.version, &package.source()?].map(|part| escape(part));
    let (arch, release) = (board.arch.debian, package.release);
    let locator = format!("pkg:deb/debian/{name}@{version}?arch={arch}&distro=debian-{release}&upstream={source}");
    Ok(json!({
        "SPDXID": format!("SPDXRef-deb-{}", spdx_id(&package.name)),
        "name": package.name,
        "versionInfo": package.version,
        "downloadLocation": "NOASSERTION",
        "licenseDeclared": "NOASSERTION",
        "licenseComments": format!("usr/share/doc/{}/copyright of the package", package.name),
        "filesAnalyzed": false,
        "checksums": [{ "algorithm": "SHA256", "checksumValue": package.sha256 }],
        "externalRefs": [purl(&locator)],
    }))
}

/// Escapes a name or version for a package URL.
fn escape(part: &str) -> String {
    part.replace('+', "%2B").replace('@', "%40")
}

fn purl(locator: &str) -> Value {
    json!({ "referenceCategory": "PACKAGE-MANAGER", "referenceType": "purl", "referenceLocator": locator })
}

/// SPDX allows letters, digits, dots and dashes.
fn spdx_id(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '.' || c == '-' { c } else { '-' }).collect()
}

/// Build dependencies whose content (the API descriptions) is embedded in our binaries.
const EMBEDDED: [&str; 1] = ["k8s-openapi"];

/// Returns cargo's metadata of the programs, of the crates that a release links into them, and of [`EMBEDDED`].
/// `target` is a target triple, or `all`.
pub fn crates(programs: &[&str], target: &str) -> Result<Vec<Value>> {
    // The graph of `cargo metadata` has the features of the whole workspace, including those of tests and tools.
    let mut command = cargo();
    command.args(["tree", "--all-features", "--edges=normal", "--prefix=none", "--color=never", "--target", target]);
    command.args(programs.iter().flat_map(|name| ["--package", name])).current_dir(root());
    let tree = String::from_utf8(crate::run(&mut command)?)?;
    let linked: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(" (").next()).collect();

    let mut flags = vec!["--all-features"];
    if target != "all" {
        // Otherwise cargo downloads the crates of every platform.
        flags.extend(["--filter-platform", target]);
    }
    let mut packages: Vec<Value> = serde_json::from_value(metadata(&flags)?["packages"].take())?;
    packages.retain(|package| {
        let [name, version] = ["name", "version"].map(|field| package[field].as_str().unwrap_or_default());
        linked.contains(format!("{name} v{version}").as_str()) || EMBEDDED.contains(&name)
    });
    packages.sort_by_key(|package| [&package["name"], &package["version"]].map(Value::to_string));
    Ok(packages)
}

fn crate_package(package: &Value) -> Value {
    let name = package["name"].as_str().unwrap_or_default();
    let version = package["version"].as_str().unwrap_or_default();
    // Old manifests write a slash where SPDX has OR.
    let license = package["license"].as_str().map_or("NOASSERTION".to_owned(), |text| text.replace('/', " OR "));
    // Scanners would take our crates for the published ones of the same names.
    let origin = if package["source"].is_null() { "generic/corten" } else { "cargo" };
    library("crate", origin, name, version, &license)
}

fn npm_package(Library { name, version, license, .. }: &Library) -> Value {
    library("npm", "npm", name, version, license)
}

fn published_containerd(Containerd { version, sha256, .. }: &Containerd) -> Value {
    let mut package = library("archive", "generic", "containerd", version, "Apache-2.0");
    package["checksums"] = json!([{ "algorithm": "SHA256", "checksumValue": sha256 }]);
    // Scanners find containerd's advisories under the name of its Go module.
    package["externalRefs"] = json!([purl(&format!("pkg:golang/github.com/containerd/containerd/v2@v{version}"))]);
    package
}

fn library(kind: &str, origin: &str, name: &str, version: &str, license: &str) -> Value {
    json!({
        "SPDXID": format!("SPDXRef-{kind}-{}-{}", spdx_id(name), spdx_id(version)),
        "name": name,
        "versionInfo": version,
        "downloadLocation": "NOASSERTION",
        "licenseDeclared": license,
        "filesAnalyzed": false,
        "externalRefs": [purl(&format!("pkg:{origin}/{}@{}", escape(name), escape(version)))],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_linked_crates_are_listed() {
        let listed = crates(PROGRAMS, arch::NATIVE.rust_target).unwrap();
        let is_listed = |name: &str| listed.iter().any(|package| package["name"] == name);
        for name in ["corten", "tokio", "tikv-jemalloc-sys", "k8s-openapi"] {
            assert!(is_listed(name), "{name} is missing");
        }
        for name in ["tests", "proptest", "bindgen", "miette", "workspace-hack"] {
            assert!(!is_listed(name), "{name} is used only by tests or build scripts");
        }
    }

    #[test]
    fn crates_are_described_in_the_terms_of_spdx() {
        let listed = [("a", Some("registry")), ("corten", None)].map(
            |(name, source)| json!({"name": name, "version": "1.0.0", "source": source, "license": "MIT/Apache-2.0"}),
        );
        assert_eq!(crate_package(&listed[0])["licenseDeclared"], "MIT OR Apache-2.0");
        let locator = |index: usize| crate_package(&listed[index])["externalRefs"][0]["referenceLocator"].clone();
        assert_eq!([locator(0), locator(1)], ["pkg:cargo/a@1.0.0", "pkg:generic/corten/corten@1.0.0"]);
        assert_eq!(spdx_id("libstdc++6"), "libstdc--6");
    }
}
