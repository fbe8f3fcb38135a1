//! Builds the files of a release that need no signing key. RELEASING.md describes them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use arch::Arch;
use image::assets::{STORAGE_LAYER, archive, cortenctl, of_board};
use image::{Built, BuiltLayer, run};

use super::VERSION;

/// The directory of the result, in the checkout.
pub const FOLDER: &str = ".corten/assets";

/// Lists the architectures of the boards. The host's is always included, because its `cortenctl` signs the manifests.
pub fn architectures(boards: &[String]) -> Result<Vec<&'static Arch>> {
    let mut wanted = vec![arch::NATIVE];
    for name in boards {
        wanted.push(boards::board(name)?.arch);
    }
    Ok(arch::ALL.into_iter().filter(|arch| wanted.contains(arch)).collect())
}

/// Fills [`FOLDER`].
///
/// # Errors
/// A tool cannot be installed, Debian's archive is unreachable, or a build fails.
pub fn write(boards: &[String]) -> Result<()> {
    let folder = image::workspace_root().join(FOLDER);
    image::remove(&folder)?;
    fs::create_dir_all(&folder)?;
    let images: Vec<Built> = boards.iter().map(|board| write_board(board, &folder)).collect::<Result<_>>()?;
    let layers: Vec<_> = boards.iter().map(|board| write_storage_layer(board, &folder)).collect::<Result<_>>()?;
    for arch in architectures(boards)? {
        fs::copy(image::static_cortenctl(arch)?, folder.join(cortenctl(arch)))?;
    }

    let licenses = folder.with_file_name("licenses");
    image::remove(&licenses)?;
    image::write_licenses(&images, &layers, &licenses)?;
    archive(&licenses, &folder.join(format!("corten-{VERSION}-licenses.tar.zst")))?;
    let sources: String =
        image::source_packages(&images, &layers)?.iter().map(|source| format!("    {source}\n")).collect();
    fs::write(folder.join("SOURCE_OFFER.md"), format!("{}\n{sources}", include_str!("source_offer.md")))?;

    let compiler = run(Command::new("rustc").arg("--version"))?;
    let tools = run(Command::new("dpkg-query").arg("--show"))?;
    Ok(fs::write(folder.join("BUILDINFO.txt"), [compiler, tools].concat())?)
}

fn write_board(board: &str, folder: &Path) -> Result<Built> {
    let built = image::build(&image::Request { board: board.to_owned(), release: true, ..Default::default() })?;
    image::assets::write_board(&built, &image::build_media(&built)?, folder)?;
    Ok(built)
}

fn write_storage_layer(board: &str, folder: &Path) -> Result<BuiltLayer> {
    let layer = image::build_storage_layer(board)?;
    fs::copy(&layer.file, folder.join(of_board(board, STORAGE_LAYER)))?;
    fs::write(folder.join(of_board(board, "-storage.spdx.json")), layer.sbom()?)?;
    Ok(layer)
}
