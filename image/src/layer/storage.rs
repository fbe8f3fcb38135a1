//! The layer `storage`, which releases ship, and the links through which an image shows its programs.
//!
//! Storage systems expect programs at their usual paths. Links leave the root file system as it was verified, which an
//! overlay would not, and lead nowhere as long as the layer is not mounted.

use super::recipe::Recipe;
use super::{BuiltLayer, MOUNTS, relative};
use crate::Request;
use crate::tree::Tree;
use anyhow::{Context, Result};
use arch::Arch;
use std::path::PathBuf;

fn recipe_file() -> PathBuf {
    crate::workspace_root().join("layers/storage.toml")
}

/// Builds the layer for a board. It has no modules, so it fits every kernel of that architecture.
pub fn build(board: &str) -> Result<BuiltLayer> {
    super::build_with_packages(&Request { board: board.to_owned(), ..Request::default() }, &recipe_file())
}

/// Links those of the layer's programs and libraries that the image lacks.
pub fn add_links(root: &mut Tree, arch: &Arch) -> Result<()> {
    let file = recipe_file();
    let recipe = Recipe::read(&file, arch).with_context(|| file.display().to_string())?;
    let programs = recipe.programs.iter().flat_map(|(path, links)| links.iter().chain([path])).cloned();
    for path in programs.chain(recipe.library_paths(arch)) {
        if root.entries().all(|(own, _)| own != path) {
            // Relative, for the sake of pods that mount the whole root.
            root.link(&path, &relative(&path, &format!("{MOUNTS}/storage/{path}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::Node;

    #[test]
    fn links_lead_into_the_layer_and_the_image_keeps_its_own_libraries() {
        let own = format!("usr/lib/{}/libblkid.so.1", arch::NATIVE.triplet);
        let mut root = Tree::default();
        root.bytes(&own, 0o755, "own");
        add_links(&mut root, arch::NATIVE).unwrap();
        assert_eq!(root.read(&own).unwrap(), b"own");
        let link = Node::Link { to: "../../run/corten/layers/storage/usr/bin/iscsid".to_owned() };
        assert!(root.entries().any(|entry| entry == ("usr/bin/iscsid", &link)));
    }
}
