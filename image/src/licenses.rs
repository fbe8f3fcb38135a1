//! What must go along with images and `cortenctl` when they are passed on: the licence texts of their parts, and the
//! names of the source packages behind Debian's programs.

use crate::tree::Tree;
use crate::workspace::root;
use crate::{Built, BuiltLayer, cross, npm, packages, run, sbom};
use anyhow::{Context, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The beginnings of the names under which crates, and the C libraries that they bundle, keep their terms.
const FILE_NAMES: [&str; 6] = ["license", "licence", "unlicense", "copying", "copyright", "notice"];

/// A package's own source, and those that Debian Policy 7.8 has it name. The source of a signed kernel is only its
/// signatures, and a Go program contains other packages' libraries.
const SOURCE_FIELDS: &str = "${source:Package} (= ${source:Version}), ${Built-Using}, ${Static-Built-Using}";

/// Archives of the compiler's host that end up in the static programs.
const STATIC_LIBRARIES: [&str; 2] = ["libc.a", "libgcc_eh.a"];

/// Writes our own licence, and those of Debian's packages, the crates, the page's libraries and Rust's standard
/// library, into `folder`.
///
/// # Errors
/// A package has no copyright file, or a crate declares no licence.
pub fn write(images: &[Built], layers: &[BuiltLayer], folder: &Path) -> Result<()> {
    let mut tree = Tree::default();
    for name in ["LICENSE", "NOTICE"] {
        tree.file(name, 0o644, &root().join(name));
    }
    let of_layers = layers.iter().map(|layer| (&layer.fetched, &layer.shipped));
    let of_images = images.iter().map(Built::debian).collect::<Result<Vec<_>>>()?;
    for (fetched, shipped) in of_layers.chain(of_images.iter().map(|image| (&image.fetched, &image.shipped))) {
        for package in shipped {
            tree.file(&format!("debian/{}/copyright", package.name), 0o644, &fetched.copyright(package)?);
        }
    }
    // Copyright files refer to these instead of repeating them.
    for (path, file) in files_below(Path::new("/usr/share/common-licenses"))? {
        tree.file(&format!("debian/common-licenses/{path}"), 0o644, &file);
    }
    let sysroot = text(Command::new("rustc").args(["--print", "sysroot"]).current_dir(root()))?;
    tree.file("rust/COPYRIGHT.html", 0o644, &Path::new(&sysroot).join("share/doc/rust/COPYRIGHT-library.html"));
    add_crates(&mut tree)?;
    let installed = npm::install(None)?;
    for npm::Library { path, name, version, .. } in npm::libraries()? {
        for (path, file) in files_below(&installed.join(path))?.iter().filter(|(path, _)| !path.contains('/')) {
            if is_license(path) {
                tree.file(&format!("npm/{name}-{version}/{path}"), 0o644, file);
            }
        }
    }
    tree.write_to(folder)
}

fn add_crates(tree: &mut Tree) -> Result<()> {
    // Of all platforms, since a release has cortenctl for macOS and Windows too.
    let crates = sbom::crates(&[sbom::PROGRAMS, &["cortenctl", "test-web"]].concat(), "all")?;
    // Some crates are published without a text, so the index has what each declares.
    let mut index = String::from("crate\tlicence\tauthors\n");
    for package in crates.iter().filter(|package| !package["source"].is_null()) {
        let field = |key: &str| package[key].as_str().with_context(|| format!("{} has no {key}", package["id"]));
        let name = format!("{}-{}", field("name")?, field("version")?);
        let authors = package["authors"].as_array().into_iter().flatten().filter_map(|author| author.as_str());
        index += &format!("{name}\t{}\t{}\n", field("license")?, Vec::from_iter(authors).join(", "));
        let files = files_below(&Path::new(field("manifest_path")?).with_file_name(""))?;
        for (path, file) in files.iter().filter(|(path, _)| is_license(path)) {
            tree.file(&format!("crates/{name}/{path}"), 0o644, file);
        }
    }
    tree.bytes("crates/index.tsv", 0o644, index);
    Ok(())
}

fn is_license(path: &str) -> bool {
    let path = path.to_lowercase();
    !path.ends_with(".rs") && path.split('/').any(|part| FILE_NAMES.iter().any(|name| part.starts_with(name)))
}

fn files_below(folder: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let mut files = BTreeMap::new();
    packages::collect(folder, folder, &mut files).map(|()| files)
}

/// Lists Debian's source packages of all that is in images and layers, each as `NAME=VERSION`, for `apt-get source`.
///
/// # Errors
/// The host's C library is not from a Debian package.
pub fn source_packages(images: &[Built], layers: &[BuiltLayer]) -> Result<BTreeSet<String>> {
    let of_layers = layers.iter().flat_map(|layer| &layer.shipped);
    let mut fields: Vec<String> = of_layers.map(|package| package.show(SOURCE_FIELDS)).collect::<Result<_>>()?;
    for image in images {
        for package in &image.debian()?.shipped {
            fields.push(package.show(SOURCE_FIELDS)?);
        }
        for library in STATIC_LIBRARIES {
            let path = text(cross::tool(image.board.arch, "gcc").arg(format!("-print-file-name={library}")))?;
            let found = text(Command::new("dpkg-query").arg("--search").arg(std::fs::canonicalize(path)?))?;
            let (package, _) = found.split_once(": ").with_context(|| format!("dpkg-query printed {found:?}"))?;
            fields.push(text(Command::new("dpkg-query").args(["-W", "--showformat", SOURCE_FIELDS, package]))?);
        }
    }
    let sources = fields.iter().flat_map(|field| field.split(',')).filter(|source| !source.trim().is_empty());
    Ok(sources.map(|source| source.replace([' ', '(', ')'], "")).collect())
}

fn text(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8(run(command)?)?.trim().to_owned())
}
