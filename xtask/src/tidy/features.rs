//! Keeps the crate `workspace-hack` complete, so that testing one crate compiles no dependency a second time.
//!
//! Cargo compiles a dependency again for each different set of features. `workspace-hack` enables the union of the
//! features that the workspace's members use, so that all members get the same set.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use super::{metadata, root};

const MANIFEST: &str = "xtask/workspace-hack/Cargo.toml";
const GENERATED: &str = "# `cargo bless` generates the rest of this file.\n";

/// Asking cargo about every member takes half a minute, so the check covers only the smallest and largest members.
const SAMPLE: &[&str] = &["workspace-hack", "cortenctl", "kube-apiserver", "kubelet", "machined", "store"];

/// One compilation of a third-party crate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Build {
    /// Name and version, as in `serde v1.0.229`.
    package: String,
    features: BTreeSet<String>,
}

/// Lists what cargo compiles for these arguments of `cargo tree`.
fn builds(selection: &str) -> BTreeSet<Build> {
    // Each line has the form `PACKAGE|FEATURE,FEATURE`. Cargo appends ` (*)` to a package that it has listed before.
    let words = format!("tree --prefix=none --color=never --format={{p}}|{{f}} {selection}");
    let tree = String::from_utf8(image::run(&mut crate::step::cargo(&words)).unwrap()).unwrap();
    let parse = |line: &str| {
        let (package, features) = line.trim_end_matches(" (*)").split_once('|')?;
        let features = features.split_terminator(',').map(str::to_owned).collect();
        Some(Build { package: package.replace(" (proc-macro)", ""), features })
    };
    // Skip our own crates, which are printed with their directories.
    tree.lines().filter(|line| !line.contains(" (/")).filter_map(parse).collect()
}

/// Finds the packages whose features differ between the workspace and `members`, with the union of those features.
fn varying_packages(members: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let mut all = builds("--workspace");
    all.extend(builds("--workspace --edges=no-dev"));
    for member in members {
        all.extend(builds(&format!("--package {member}")));
    }
    // The set is sorted by package, so the builds of one package are adjacent.
    let all = Vec::from_iter(all);
    let mut varying = BTreeMap::new();
    for variants in all.chunk_by(|a, b| a.package == b.package).filter(|variants| variants.len() > 1) {
        let features = variants.iter().flat_map(|build| build.features.clone()).collect();
        varying.insert(variants[0].package.clone(), features);
    }
    varying
}

/// Formats a line of the manifest. Its key includes the version, since some packages are used in two versions.
fn dependency((package, features): (&String, &BTreeSet<String>)) -> String {
    let (name, version) = package.split_once(" v").unwrap();
    // Keep the part of the version that determines compatibility: `1` of 1.2.3, or `0.2` of 0.2.3.
    let significant = if version.starts_with("0.") { 2 } else { 1 };
    let version = Vec::from_iter(version.split('.').take(significant)).join(".");
    let key = format!("{name}-{}", version.replace('.', "-"));
    let features = Vec::from_iter(features);
    format!(
        "{key} = {{ package = {name:?}, version = {version:?}, default-features = false, features = {features:?} }}\n"
    )
}

#[test]
fn dependencies_have_the_same_features_in_all_development_builds() {
    let varying = Vec::from_iter(varying_packages(SAMPLE).into_keys());
    assert!(varying.is_empty(), "run cargo bless to unify the features of {varying:?}");
}

#[test]
#[ignore = "rewrites the manifest of workspace-hack"]
fn bless_workspace_hack() {
    if varying_packages(SAMPLE).is_empty() {
        return;
    }
    let path = root().join(MANIFEST);
    let old = fs::read_to_string(&path).unwrap();
    let (head, _) = old.split_once(GENERATED).unwrap();
    // Clear the generated part first, to drop the packages and features that the workspace no longer uses.
    fs::write(&path, format!("{head}{GENERATED}")).unwrap();
    // Packages that are linked into programs or tests go into `[dependencies]`. All packages go into
    // `[build-dependencies]`, because cargo resolves the features of build scripts and macros separately.
    let linked = builds("--workspace --edges=normal,dev,no-proc-macro");
    let is_linked = |package: &str| linked.iter().any(|build| build.package == package);
    let metadata = metadata();
    let mut members = Vec::new();
    for member in metadata["packages"].as_array().unwrap() {
        if member["dependencies"].as_array().unwrap().iter().any(|dependency| dependency["name"] == "workspace-hack") {
            members.push(member["name"].as_str().unwrap());
        }
    }
    let mut unified = BTreeMap::new();
    // An added package brings dependencies whose features may vary in turn, so repeat until nothing changes.
    loop {
        let before = unified.clone();
        unified.extend(varying_packages(&members));
        if unified == before {
            break;
        }
        let normal: String = unified.iter().filter(|(package, _)| is_linked(package)).map(dependency).collect();
        let build: String = unified.iter().map(dependency).collect();
        fs::write(&path, format!("{head}{GENERATED}[dependencies]\n{normal}\n[build-dependencies]\n{build}")).unwrap();
    }
}
