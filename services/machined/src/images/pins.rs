//! Keeps an imported image pinned after a pull of its name.
//!
//! A pull replaces containerd's record of the name, and with it the label that pins the image. The tag may then belong
//! to another image, which must not be pinned. So the pin moves to the record `NAME@DIGEST` of the imported image, and
//! stays there until the name is imported again or removed.

use std::collections::{BTreeSet, HashMap};

use cri_api::containerd::services::images::v1::images_client::ImagesClient;
use cri_api::containerd::services::images::v1::{Image, ListImagesRequest, UpdateImageRequest};
use cri_api::in_namespace;
use machine_api::v1::CatalogEntry;
use prost_types::FieldMask;
use tonic::Status;

use super::events;
use super::store::PINNED;
use crate::machine::Machine;

/// Corrects the pins at the start, and whenever containerd's images change.
pub(super) async fn follow(machine: &Machine) {
    events::on_each_change(machine, "correcting the pins of images", || correct(machine)).await;
}

async fn correct(machine: &Machine) -> Result<(), Status> {
    let _guard = machine.images.changes.lock().await;
    let catalog = machine.images.catalog.borrow().images.clone();
    if catalog.is_empty() {
        return Ok(());
    }
    let channel = cri_api::connect_unix(machine.paths.containerd());
    let mut images = ImagesClient::new(channel).max_decoding_message_size(cri_api::MAX_MESSAGE);
    let records = images.list(in_namespace(ListImagesRequest::default())).await?.into_inner().images;
    for record in corrected(records, &catalog) {
        let update_mask = Some(FieldMask { paths: vec!["labels".to_owned()] });
        images.update(in_namespace(UpdateImageRequest { image: Some(record), update_mask })).await?;
    }
    Ok(())
}

/// Returns the records of the form `NAME@DIGEST` whose pin is wrong, with the right labels.
fn corrected(mut records: Vec<Image>, catalog: &HashMap<String, CatalogEntry>) -> Vec<Image> {
    let is_pinned = |record: &Image| record.labels.contains_key(PINNED.0);
    let imported = |record: &Image| catalog.get(&record.name).map(|entry| &*entry.digest).filter(|d| !d.is_empty());
    let lost: BTreeSet<&str> = records.iter().filter(|record| !is_pinned(record)).filter_map(imported).collect();
    records.retain_mut(|record| {
        let Some((_, digest)) = record.name.split_once('@') else { return false };
        let needs_pin = imported(record).is_some() || lost.contains(digest);
        if needs_pin {
            record.labels.insert(PINNED.0.to_owned(), PINNED.1.to_owned()).is_none()
        } else {
            record.labels.remove(PINNED.0).is_some()
        }
    });
    records
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_holds_the_pin_while_the_tag_lacks_it() {
        let record = |name: &str, is_pinned: bool| Image {
            name: name.to_owned(),
            labels: is_pinned.then(|| (PINNED.0.to_owned(), PINNED.1.to_owned())).into_iter().collect(),
            ..Image::default()
        };
        // The digest in the catalog, the pins of the tag and of `web@1`, and the new pin of the latter if it changes.
        for (digest, has_tag_pin, has_digest_pin, expected) in [
            ("1", true, false, None),
            ("1", false, false, Some(true)),
            ("1", false, true, None),
            ("2", true, true, Some(false)),
            ("", false, true, Some(false)),
        ] {
            let entry = CatalogEntry { digest: digest.to_owned(), ..CatalogEntry::default() };
            let records = vec![record("web:v1", has_tag_pin), record("web@1", has_digest_pin), record("web@3", false)];
            let changed = corrected(records, &[("web:v1".to_owned(), entry)].into());
            assert_eq!(changed, Vec::from_iter(expected.map(|is_pinned| record("web@1", is_pinned))), "{digest}");
        }
    }
}
