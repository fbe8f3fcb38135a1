//! The libraries in the dashboard's page, which `services/dashboard/build.rs` bundles.

use crate::run;
use crate::workspace::root;
use anyhow::{Context, Result};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

const LOCK: &str = "services/dashboard/web/package-lock.json";

pub struct Library {
    /// Where npm installs it, as in `node_modules/@xterm/xterm`.
    pub path: String,
    pub name: String,
    pub version: String,
    pub license: String,
}

/// Lists what the lock file has besides the tools of the build.
pub fn libraries() -> Result<Vec<Library>> {
    let lock: Value = serde_json::from_slice(&std::fs::read(root().join(LOCK)).context(LOCK)?).context(LOCK)?;
    let shipped = lock["packages"]
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(path, package)| package["dev"] != true && !is_bundler(path));
    let library = |(path, package): (&String, &Value)| {
        let name = path.rsplit_once("node_modules/")?.1.to_owned();
        let field = |key| package[key].as_str().map(str::to_owned).with_context(|| format!("{name} has no {key}"));
        Some(field("version").and_then(|version| {
            Ok(Library { path: path.clone(), name: name.clone(), version, license: field("license")? })
        }))
    };
    shipped.filter_map(library).collect()
}

/// The build needs esbuild, so it is not a development dependency, but none of its code reaches the page.
fn is_bundler(path: &str) -> bool {
    path == "node_modules/esbuild" || path.starts_with("node_modules/@esbuild/")
}

/// Installs what the build needs of the lock file in a directory, which it returns. `cache` replaces the user's cache.
///
/// # Errors
/// npm is missing, or cannot fetch a package.
pub fn install(cache: Option<&Path>) -> Result<PathBuf> {
    let folder = root().join(".corten/npm");
    std::fs::create_dir_all(&folder)?;
    for name in ["package.json", "package-lock.json"] {
        std::fs::copy(root().join(LOCK).with_file_name(name), folder.join(name))?;
    }
    let mut command = Command::new("npm");
    command
        .args(["ci", "--omit=dev", "--ignore-scripts", "--prefer-offline", "--no-audit"])
        .envs(cache.map(|cache| ("npm_config_cache", cache)));
    run(command.current_dir(&folder)).map(|_| folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_library_has_a_licence_that_crates_may_have() {
        let rules = std::fs::read_to_string(root().join("deny.toml")).unwrap();
        let allowed = rules.lines().find(|line| line.starts_with("allow = ")).unwrap();
        let all = libraries().unwrap();
        assert!(all.iter().any(|library| library.name == "preact"));
        for Library { name, license, .. } in all {
            assert!(
                allowed.contains(&format!("{license:?}")) && !name.contains("esbuild"),
                "{name} is under {license}"
            );
            assert!(!["typescript", "biome", "prettier"].iter().any(|tool| name.contains(tool)), "{name} is a tool");
        }
    }
}
