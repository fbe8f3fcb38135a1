//! Keeps the list of the images and blobs that this node offers to its peers.
//!
//! A blob is offered only for the repositories of the images that contain it. Otherwise a tenant could obtain a private
//! layer by naming its digest in a manifest on a registry of their own. containerd's labels with the source of a blob
//! cannot serve here, since they omit the registry's port.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use cri_api::containerd::services::content::v1::content_client::ContentClient;
use cri_api::containerd::services::images::v1::ListImagesRequest;
use cri_api::containerd::services::images::v1::images_client::ImagesClient;
use cri_api::in_namespace;
use machine_api::v1::{PeerAnnouncement, PeerImage};
use sha2::{Digest as _, Sha256};
use tonic::{Code, Status};

use super::grants;
use crate::images::name::Reference;
use crate::images::{events, export};
use crate::machine::Machine;
use crate::machine::peers::{HeldImage, Inventory};

/// Refreshes the inventory whenever containerd's images change, for example through garbage collection.
pub(super) async fn follow(machine: &Machine) {
    events::on_each_change(machine, "listing the images for peers", || refresh(machine)).await;
}

pub(super) async fn refresh(machine: &Machine) -> Result<(), Status> {
    let mut scanned = machine.peers.scanned.lock().await;
    let channel = cri_api::connect_unix(machine.paths.containerd());
    let mut content = ContentClient::new(channel.clone());
    let mut records = ImagesClient::new(channel).max_decoding_message_size(cri_api::MAX_MESSAGE);
    let mut images = BTreeMap::new();
    for record in records.list(in_namespace(ListImagesRequest::default())).await?.into_inner().images {
        // The CRI plugin also keeps a record under each image's ID, which belongs to no repository.
        let Some(target) = record.target.filter(|_| !record.name.starts_with("sha256:")) else { continue };
        if !scanned.contains_key(&target.digest) {
            let blobs = match export::blobs(&mut content, &target.digest).await {
                // The image has been removed meanwhile.
                Err(status) if status.code() == Code::NotFound => continue,
                found => found?,
            };
            let grants = blobs.first().map(grants::recorded).unwrap_or_default();
            let blobs = blobs.into_iter().map(|blob| blob.digest).collect();
            let image = HeldImage { digest: target.digest.clone(), media_type: target.media_type, blobs, grants };
            scanned.insert(target.digest.clone(), Arc::new(image));
        }
        images.extend(scanned.get(&target.digest).map(|image| (record.name, image.clone())));
    }
    *scanned = images.values().map(|image| (image.digest.clone(), image.clone())).collect();
    machine.peers.inventory.send_if_modified(|inventory| {
        let is_changed = inventory.images != images;
        if is_changed {
            *inventory = Arc::new(Inventory { generation: inventory.generation + 1, blobs: blobs(&images), images });
        }
        is_changed
    });
    Ok(())
}

fn blobs(images: &BTreeMap<String, Arc<HeldImage>>) -> BTreeMap<String, BTreeSet<String>> {
    let mut blobs: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, image) in images {
        if let Ok(reference) = Reference::parse(name) {
            blobs.entry(reference.repository).or_default().extend(image.blobs.iter().cloned());
        }
    }
    blobs
}

/// Returns the short key under which trackers know a blob of a repository. A collision is harmless, because the holder
/// checks the full names.
pub(super) fn blob_key(repository: &str, digest: &str) -> u64 {
    let hash = Sha256::digest(format!("{repository}@{digest}"));
    u64::from_be_bytes(hash.first_chunk().copied().unwrap_or_default())
}

pub(super) fn announcement(inventory: &Inventory, address: IpAddr) -> PeerAnnouncement {
    let describe = |image: &HeldImage| PeerImage { digest: image.digest.clone(), grants: image.grants.clone() };
    let images: HashMap<_, _> = inventory.images.iter().map(|(name, image)| (name.clone(), describe(image))).collect();
    let mut blobs = Vec::new();
    for (repository, digests) in &inventory.blobs {
        blobs.extend(digests.iter().map(|digest| blob_key(repository, digest)));
    }
    PeerAnnouncement { address: address.to_string(), architecture: arch::NATIVE.oci.to_owned(), blobs, images }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blob_belongs_to_the_repositories_of_its_images() {
        let image =
            |blob: &str| Arc::new(HeldImage { blobs: vec![blob.into(), "base".into()], ..HeldImage::default() });
        let names = [("a.io/web:1", "one"), ("a.io/web@sha256:0", "two"), ("a.io:5000/web:1", "three")];
        let found = blobs(&names.map(|(name, blob)| (name.to_owned(), image(blob))).into());
        let found = Vec::from_iter(found.iter().map(|(repository, digests)| format!("{repository} {digests:?}")));
        assert_eq!(found, [r#"a.io/web {"base", "one", "two"}"#, r#"a.io:5000/web {"base", "three"}"#]);
    }
}
