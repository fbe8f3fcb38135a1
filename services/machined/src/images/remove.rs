//! Removes images from the runtime and from the catalog of imported images. The images that ship with the operating
//! system cannot be removed.

use std::sync::Arc;

use cri_api::v1::Image;
use machine_api::v1::CatalogEntry;

use super::store::Store;
use super::{ImportError, catalog, exclusively, shipped};
use crate::crio;
use crate::machine::Machine;

/// Removes an image with all its names. The removal is recorded in the catalog, so that other machines replicate it.
pub(crate) async fn remove(machine: &Arc<Machine>, reference: &str) -> Result<Image, ImportError> {
    exclusively(machine, remove_with_all_names(machine.clone(), reference.to_owned())).await
}

async fn remove_with_all_names(machine: Arc<Machine>, reference: String) -> Result<Image, ImportError> {
    let mut store = Store::connect(&machine.paths.containerd());
    let mut crio = crio::is_selected(&machine.paths).then(|| Store::connect(&crio::cri_socket(&machine.paths)));
    // CRI-O lacks an imported image whose copy has failed, and containerd lacks the images that CRI-O has pulled.
    let in_crio = match &mut crio {
        Some(crio) => crio.find(&reference).await?,
        None => None,
    };
    let in_containerd = match &in_crio {
        Some(copy) => store.find(&format!("sha256:{}", copy.id)).await?,
        None => store.find(&reference).await?,
    };
    let image = in_crio.clone().or(in_containerd.clone()).ok_or_else(|| ImportError::NotFound(reference.clone()))?;
    let shipped_names = shipped::names(&machine).await?;
    if names(&image).any(|name| shipped_names.contains(name)) {
        return Err(ImportError::Shipped(reference));
    }
    // CRI-O refuses while a container has the image, and nothing must have changed by then.
    if let Some((mut crio, copy)) = crio.zip(in_crio) {
        crio.remove(&copy.id).await?;
    }
    // A removal is recorded as a tombstone, which is an entry without a digest. The catalog lists only imported images,
    // so the names of pulled images need no tombstone.
    let tombstone = |name| CatalogEntry { version: catalog::next_version(&machine, name), ..CatalogEntry::default() };
    let imported = names(&image).filter(|name| catalog::is_kept(&machine, name));
    let entries = imported.map(|name| (name.clone(), tombstone(name))).collect();
    // The catalog is changed next, because the user can repeat a failed command only while the image still exists.
    catalog::record(&machine, entries).await?;
    if let Some(original) = in_containerd {
        store.remove(&original.id).await?;
    }
    Ok(image)
}

/// Removes one name of an image. The image itself is removed too, unless it was imported or shipped under another name.
/// The name of a shipped image is left alone. The caller must hold the lock `Images::changes`.
pub(super) async fn remove_name(machine: &Machine, name: &str) -> Result<(), ImportError> {
    let mut store = Store::connect(&machine.paths.containerd());
    let shipped_names = shipped::names(machine).await?;
    let is_needed =
        |other: &String| other != name && (shipped_names.contains(other) || catalog::is_kept(machine, other));
    if shipped_names.contains(name) {
        return Ok(());
    }
    // CRI-O removes only the name if the image has others. It refuses if a container has the image, which is then left
    // to the kubelet's garbage collection.
    if crio::is_selected(&machine.paths)
        && let Err(error) = Store::connect(&crio::cri_socket(&machine.paths)).remove(name).await
    {
        tracing::info!("{error}");
    }
    match store.find(name).await? {
        Some(image) if names(&image).any(is_needed) => store.remove_name(name).await,
        Some(image) => store.remove(&image.id).await,
        None => Ok(()),
    }
}

fn names(image: &Image) -> impl Iterator<Item = &String> {
    image.repo_tags.iter().chain(&image.repo_digests)
}
