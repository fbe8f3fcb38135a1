//! The TOML file that says what a layer holds. `docs/hardware/layers.md` describes it for its authors.

use crate::packages::library_folder;
use anyhow::{Context, Result, ensure};
use arch::Arch;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Debug, Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Recipe {
    /// The file's name without its ending.
    #[serde(skip)]
    pub name: String,
    /// Debian packages from which files and the modules' firmware are taken.
    pub packages: Vec<String>,
    /// Modules of the board's kernel, in the patterns of [`boards::Board`].
    pub modules: Vec<String>,
    /// Soft dependencies as modprobe.d(5) has them, without the keyword.
    pub softdeps: Vec<String>,
    /// Modules that must give up their devices and probe them again to pick up the layer's firmware.
    pub rebind: Vec<String>,
    /// A directory whose contents are copied.
    pub tree: Option<PathBuf>,
    /// The path in the layer for each path in the packages. Directories end with a slash.
    pub files: BTreeMap<String, String>,
    /// The path in the layer for each file of a directory that the builder supplies, for software that Debian lacks.
    pub supplied: BTreeMap<String, String>,
    /// Programs of the packages, each with the paths of links to it.
    pub programs: BTreeMap<String, Vec<String>>,
    /// Shared libraries of the packages by name. They must be all that `programs` need besides the C library.
    pub libraries: Vec<String>,
    /// Has `programs` find `libraries` where the layer is mounted, for those to which the image has no links.
    pub own_libraries: bool,
    pub dkms: Dkms,
}

/// The sources of modules that are compiled for the layer.
#[derive(Debug, Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Dkms {
    pub packages: Vec<String>,
    /// Directories with a `dkms.conf`.
    pub sources: Vec<PathBuf>,
    pub edits: Vec<Edit>,
}

/// A correction of a packaged source, for a driver that lags behind the kernel.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Edit {
    /// The end of the file's path, so that the driver's version need not be named.
    pub file: String,
    pub old: String,
    pub new: String,
}

impl Dkms {
    pub fn is_empty(&self) -> bool {
        self.packages.is_empty() && self.sources.is_empty()
    }
}

impl Recipe {
    pub fn read(file: &Path, arch: &Arch) -> Result<Recipe> {
        Recipe::parse(file, &std::fs::read_to_string(file)?, arch)
    }

    /// Directories are relative to that of `file`.
    fn parse(file: &Path, text: &str, arch: &Arch) -> Result<Recipe> {
        let mut recipe: Recipe = toml::from_str(&text.replace("{triplet}", arch.triplet))?;
        recipe.name = file.file_stem().context("it has no name")?.to_string_lossy().into_owned();
        let is_name = recipe.name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        ensure!(is_name, "the file's name is the layer's, and may have only lower-case letters, digits and dashes");
        let is_inside = |path: &str| path.trim_end_matches('/').split('/').all(|part| !matches!(part, "" | ".."));
        for path in recipe.programs.iter().flat_map(|(path, links)| links.iter().chain([path])) {
            ensure!(is_inside(path), "programs: {path}: paths have neither a leading slash nor `..`");
        }
        for (from, to) in &recipe.files {
            ensure!(is_inside(from) && is_inside(to), "files: {from}: paths have neither a leading slash nor `..`");
            ensure!(from.ends_with('/') == to.ends_with('/'), "files: {from}: both or neither must end with a slash");
        }
        for (from, to) in &recipe.supplied {
            ensure!(is_inside(from) && is_inside(to), "supplied: {from}: paths have neither a leading slash nor `..`");
        }
        ensure!(recipe.softdeps.is_empty() || recipe.has_modules(), "softdeps needs modules or dkms");
        for folder in recipe.tree.iter_mut().chain(&mut recipe.dkms.sources) {
            *folder = file.parent().unwrap_or(file).join(&folder);
        }
        Ok(recipe)
    }

    pub fn library_paths(&self, arch: &Arch) -> Vec<String> {
        self.libraries.iter().map(|name| format!("{}/{name}", library_folder(arch))).collect()
    }

    pub fn has_modules(&self) -> bool {
        !self.modules.is_empty() || !self.dkms.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_recipes_are_valid() {
        let entries = std::fs::read_dir(crate::workspace_root().join("layers")).unwrap().flatten();
        for file in entries.map(|entry| entry.path()).filter(|path| path.is_file()) {
            let recipe = Recipe::read(&file, arch::NATIVE).unwrap();
            assert!(recipe.files.keys().all(|path| !path.contains('{')), "{recipe:?}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (file, text, words) in [
            ("My.toml", "", "lower-case letters"),
            ("a.toml", "module = []", "unknown field `module`"),
            ("a.toml", "dkms.edits = [{file = 'a.c', old = 'a'}]", "missing field `new`"),
            ("a.toml", "programs = {'usr/a' = ['/b']}", "leading slash"),
            ("a.toml", "supplied = {'../a' = 'usr/a'}", "leading slash"),
            ("a.toml", "softdeps = ['a post: b']", "needs modules"),
            ("a.toml", "files = {'usr/a/' = 'usr/b'}", "both or neither"),
            ("a.toml", "files = {'/usr/a' = 'usr/b'}", "leading slash"),
            ("a.toml", "files = {'usr/a' = '../b'}", "leading slash"),
        ] {
            let error = Recipe::parse(Path::new(file), text, arch::NATIVE).unwrap_err().to_string();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
