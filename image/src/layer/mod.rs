//! Builds a driver layer from a [`Recipe`]: a squashfs image with Debian's paths, and a block that describes it.

mod dkms;
mod recipe;
pub mod storage;

use crate::kernel::{self, Kernel};
use crate::packages::{self, Archive, Package, Packages};
use crate::tree::{self, Tree};
use crate::{Request, Tool, elf, ensure_tools, sbom, squashfs, workspace_root};
use anyhow::{Context, Result, ensure};
use boards::Board;
use recipe::Recipe;
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where a machine mounts each layer, under its name.
const MOUNTS: &str = "/run/corten/layers";

/// The file in which init looks for [`Recipe::rebind`].
const REBIND: &str = "usr/lib/modules/rebind";

/// Every image has these.
const C_LIBRARY: [&str; 3] = ["ld-linux", "libc.so", "libm.so"];

/// A layer with the packages that its files are from. Its modules are not accounted for.
#[derive(Debug)]
pub struct BuiltLayer {
    pub file: PathBuf,
    name: String,
    board: Board,
    pub(crate) fetched: Packages,
    pub(crate) shipped: Vec<Package>,
}

impl BuiltLayer {
    pub fn sbom(&self) -> Result<Vec<u8>> {
        sbom::of_layer(&self.board, &self.name, &self.shipped)
    }
}

/// Builds the layer of the recipe in this file for the request's board, into `.corten/layers`, and returns its path.
pub fn build(request: &Request, file: &Path) -> Result<PathBuf> {
    Ok(build_with_packages(request, file)?.file)
}

fn build_with_packages(request: &Request, file: &Path) -> Result<BuiltLayer> {
    let board = boards::board(&request.board)?;
    let recipe = Recipe::read(file, board.arch).with_context(|| file.display().to_string())?;
    ensure_tools(crate::TOOLS)?;
    let out = workspace_root().join(".corten/layers");
    let work = out.join(format!("{}.work", recipe.name));
    tree::remove(&work)?;
    std::fs::create_dir_all(&work)?;

    let packages = fetch(&board, &recipe.packages, request.refresh)?;
    let mut tree = files(&recipe, &packages)?;
    add_supplied(&mut tree, &recipe, request.supplied.as_deref())?;
    let mut release = None;
    if recipe.has_modules() {
        // From the image's cache, so that both have the same kernel.
        let kernel = kernel::find(&crate::fetch_packages(&board, request.refresh)?)?;
        let built = own_modules(request, &recipe, &board, &kernel, &work)?;
        let wanted = kernel::Extra { modules: &recipe.modules, built: &built, softdeps: &recipe.softdeps };
        tree.extend(&kernel.layer_files(&work.join("modules"), &wanted, &packages)?);
        release = Some(kernel.release);
    }
    ensure!(tree.entries().next().is_some(), "{}: the layer would be empty", file.display());
    if !recipe.rebind.is_empty() {
        tree.bytes(REBIND, 0o644, recipe.rebind.join("\n").replace('-', "_"));
    }

    let folder = work.join("root");
    let image = work.join("layer.img");
    tree.write_to(&folder)?;
    if recipe.own_libraries {
        bind_libraries(&recipe, &board, &folder)?;
    }
    squashfs::build(&tree, &folder, &image, squashfs::RELEASE_LEVEL)?;
    let suffix = release.as_deref().map_or_else(|| board.arch.name.to_owned(), release::kernel_tag);
    let path = out.join(format!("{}-{suffix}.layer", recipe.name));
    let about = release::Layer { name: recipe.name.clone(), architecture: board.arch.name.to_owned(), kernel: release };
    let written = std::fs::write(&path, [crate::read(&image)?, about.to_trailer()?].concat());
    written.with_context(|| format!("write {}", path.display()))?;
    tree::remove(&work)?;
    let shipped = sbom::contributors(&packages, &tree, []);
    Ok(BuiltLayer { file: path, name: recipe.name, board, fetched: packages, shipped })
}

fn fetch(board: &Board, names: &[String], refresh: bool) -> Result<Packages> {
    if names.is_empty() {
        return Ok(Packages { arch: board.arch, all: Vec::new() });
    }
    packages::fetch(&crate::package_cache()?, Archive::WITH_NON_FREE.for_board(board), board.arch, names, refresh)
}

/// Builds and signs the recipe's DKMS modules, and returns them by name.
fn own_modules(
    request: &Request,
    recipe: &Recipe,
    board: &Board,
    kernel: &Kernel,
    work: &Path,
) -> Result<BTreeMap<String, Vec<u8>>> {
    if recipe.dkms.is_empty() {
        return Ok(BTreeMap::new());
    }
    let keys = request.secure_boot.as_ref();
    let keys = keys.context("the kernel loads only signed modules: pass --secure-boot with your keys")?;
    ensure!(board.arch == arch::NATIVE, "modules for {} must be built on such a machine", board.arch.name);
    let tools = fetch(board, &dkms::packages(&recipe.dkms, &kernel.release), request.refresh)?;
    let built = dkms::build(&recipe.dkms, &tools, &kernel.release, &work.join("dkms"))?;
    built.into_iter().map(|(name, module)| Ok((name, keys.sign_module(module, work)?))).collect()
}

/// Collects the files that the recipe names, from its packages and its own directory.
fn files(recipe: &Recipe, packages: &Packages) -> Result<Tree> {
    let mut tree = programs(recipe, packages)?;
    for (from, to) in &recipe.files {
        let mut found = if from.ends_with('/') { packages.below(from)? } else { BTreeMap::new() };
        found.extend(packages.find(from).map(|file| (from.clone(), file)));
        ensure!(!found.is_empty(), "no package of the recipe has {from}");
        for (path, file) in found {
            add(&mut tree, &format!("{to}{}", &path[from.len()..]), &file)?;
        }
    }
    if let Some(folder) = &recipe.tree {
        let mut found = BTreeMap::new();
        packages::collect(folder, folder, &mut found)?;
        ensure!(!found.is_empty(), "{} has no files", folder.display());
        found.iter().try_for_each(|(path, file)| add(&mut tree, path, file))?;
    }
    Ok(tree)
}

fn add_supplied(tree: &mut Tree, recipe: &Recipe, directory: Option<&Path>) -> Result<()> {
    for (from, to) in &recipe.supplied {
        let directory = directory.with_context(|| format!("name the directory that has {from} with --supplied"))?;
        let file = directory.join(from);
        add(tree, to, &file.canonicalize().with_context(|| file.display().to_string())?)?;
    }
    Ok(())
}

/// Collects the recipe's programs and libraries, and checks that no library is missing.
fn programs(recipe: &Recipe, packages: &Packages) -> Result<Tree> {
    let mut tree = Tree::default();
    let find = |path: &str| packages.find(path).with_context(|| format!("no package of the recipe has {path}"));
    for path in recipe.library_paths(packages.arch) {
        tree.file(&path, 0o755, &find(&path)?);
    }
    for (path, links) in &recipe.programs {
        let file = find(path)?;
        let mut lacking: Vec<String> = elf::closure(&[&file], |name| packages.library(name))?.into_keys().collect();
        lacking.retain(|name| !recipe.libraries.contains(name) && !C_LIBRARY.iter().any(|own| name.starts_with(own)));
        ensure!(lacking.is_empty(), "libraries: add {}, which {path} needs", lacking.join(", "));
        tree.file(path, 0o755, &file);
        links.iter().for_each(|link| tree.link(link, &relative(link, &format!("/{path}"))));
    }
    Ok(tree)
}

/// Sets `DT_RPATH` in the programs below `folder`. Unlike `DT_RUNPATH`, it also holds for what their libraries need.
fn bind_libraries(recipe: &Recipe, board: &Board, folder: &Path) -> Result<()> {
    ensure_tools(&[Tool::new("patchelf", "patchelf")])?;
    let libraries = format!("{MOUNTS}/{}/{}", recipe.name, packages::library_folder(board.arch));
    let mut command = Command::new("patchelf");
    command.args(["--force-rpath", "--set-rpath", &libraries]).args(recipe.programs.keys());
    crate::run(command.current_dir(folder)).map(drop)
}

fn add(tree: &mut Tree, path: &str, file: &Path) -> Result<()> {
    if let Ok(target) = std::fs::read_link(file) {
        tree.link(path, &relative(path, &target.to_string_lossy()));
    } else {
        let mode = std::fs::metadata(file).with_context(|| file.display().to_string())?.permissions().mode();
        tree.file(path, if mode & 0o100 == 0 { 0o644 } else { 0o755 }, file);
    }
    Ok(())
}

/// Keeps the target of the link at `path` within the layer, which is not mounted at the root.
fn relative(path: &str, target: &str) -> String {
    target.strip_prefix('/').map_or(target.to_owned(), |rest| "../".repeat(path.matches('/').count()) + rest)
}

#[cfg(test)]
mod tests {
    #[test]
    fn links_stay_within_the_layer() {
        assert_eq!(super::relative("usr/bin/tool", "/usr/lib/tool"), "../../usr/lib/tool");
        assert_eq!(super::relative("usr/lib/libgpu.so.1", "libgpu.so.1.2"), "libgpu.so.1.2");
    }
}
