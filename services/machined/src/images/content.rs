//! Collects the blobs of one image in an archive, and finds the manifest that containerd will choose on this machine.
//!
//! The documents are those of the OCI Image Format Specification.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::ImportError;
use super::archive::Archive;
use super::platform::{self, Platform};

/// The prefix of the labels by which a blob refers to others, and so protects them from containerd's garbage collector.
pub(super) const REFERS_TO: &str = "containerd.io/gc.ref.content";
/// Limits the nesting of indexes. Real tools nest only one level deep.
const MAX_DEPTH: usize = 4;

/// An OCI content descriptor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    #[serde(default)]
    pub(super) media_type: String,
    pub(super) digest: String,
    pub(super) size: u64,
    #[serde(skip_serializing)]
    pub(super) annotations: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing)]
    pub(super) platform: Option<Platform>,
}

/// An index or a manifest, with the fields of both. A field may be absent, or `null` as Go writes an empty list.
#[derive(Debug, Deserialize)]
pub(super) struct Document {
    pub(super) manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

#[derive(Debug, Clone)]
pub(super) struct Blob {
    pub(super) digest: String,
    pub(super) size: u64,
    pub(super) labels: BTreeMap<String, String>,
}

/// A manifest that this machine can run, with the layers of its root file system.
#[derive(Debug)]
pub(super) struct RootFs {
    pub(super) manifest: Descriptor,
    /// The digest of the config, which is the image's ID.
    pub(super) config: String,
    /// The layers from the lowest one up.
    pub(super) layers: Vec<Layer>,
    /// How well the platform fits this machine, with 0 for the best; see [`platform::rank`].
    pub(super) rank: usize,
}

#[derive(Debug)]
pub(super) struct Layer {
    pub(super) blob: Descriptor,
    /// The digest after decompression.
    pub(super) diff_id: String,
    /// Identifies the layer together with all layers below it, as the OCI image specification defines.
    pub(super) chain_id: String,
}

/// The blobs of an image. Blobs for other platforms are kept too, since other machines may fetch the image from this
/// machine.
#[derive(Debug, Default)]
pub(super) struct Content {
    /// Children come before their parents: layers before their manifest, and manifests before their index.
    pub(super) blobs: Vec<Blob>,
    /// The platforms for which the archive has all blobs.
    pub(super) platforms: BTreeSet<String>,
}

impl Content {
    /// Adds an index or a manifest with all blobs that it refers to. Returns the manifest that runs on this machine, if
    /// any. `depth` is the number of indexes above `target`.
    pub(super) fn add(
        &mut self,
        archive: &Archive,
        target: &Descriptor,
        depth: usize,
    ) -> Result<Option<RootFs>, ImportError> {
        if depth > MAX_DEPTH {
            return Err(ImportError::Format(format!("{} is nested too deeply", target.digest)));
        }
        let document: Document = archive.json(&blob_path(&target.digest))?;
        // As in containerd, the labels end with `m.N` for a manifest, `l.N` for a layer, or `config`.
        let mut labels = BTreeMap::new();
        let mut root = None;
        // An index has `manifests`, and a manifest has `config` and `layers`, so only one of the next two blocks
        // applies.
        let children = document.manifests.unwrap_or_default();
        let chosen = choose(&children);
        for (i, child) in children.iter().enumerate().filter(|(_, child)| archive.has(&blob_path(&child.digest))) {
            labels.insert(format!("{REFERS_TO}.m.{i}"), child.digest.clone());
            // Archives often leave out the layers of other platforms, so only an error of the chosen manifest counts.
            let added = self.add(archive, child, depth + 1);
            if chosen == Some(i) {
                root = added?;
            }
        }
        if let Some(config) = &document.config {
            let layers = document.layers.unwrap_or_default();
            let numbered = layers.iter().enumerate().map(|(i, layer)| (format!("l.{i}"), layer));
            for (key, child) in numbered.chain([("config".to_owned(), config)]) {
                labels.insert(format!("{REFERS_TO}.{key}"), child.digest.clone());
                self.push(archive, child, BTreeMap::new())?;
            }
            if let Some((platform, layers)) = read_config(archive, config, layers) {
                let rank = platform::rank_alone(&platform);
                root =
                    rank.map(|rank| RootFs { manifest: target.clone(), config: config.digest.clone(), layers, rank });
                self.platforms.insert(platform);
            }
        }
        self.push(archive, target, labels)?;
        Ok(root)
    }

    /// Adds one blob, after checking that its size in the archive matches its descriptor.
    fn push(
        &mut self,
        archive: &Archive,
        blob: &Descriptor,
        labels: BTreeMap<String, String>,
    ) -> Result<(), ImportError> {
        let size = archive.size(&blob_path(&blob.digest))?;
        if size != blob.size {
            return Err(ImportError::Format(format!("{} has {size} bytes, not {}", blob.digest, blob.size)));
        }
        self.blobs.push(Blob { digest: blob.digest.clone(), size, labels });
        Ok(())
    }
}

/// Returns the position of the index entry that containerd's `images.Manifest` would choose: the entry with the best
/// platform, or else the first entry that names no platform.
fn choose(children: &[Descriptor]) -> Option<usize> {
    let mut runnable = Vec::new();
    for (position, child) in children.iter().enumerate() {
        // The lowest rank is the best. A platform that this machine cannot run has no rank.
        let rank = match &child.platform {
            Some(child_platform) => platform::rank(&child_platform.name()),
            None => Some(usize::MAX),
        };
        if let Some(rank) = rank {
            runnable.push((position, rank));
        }
    }
    let (position, _) = runnable.into_iter().min_by_key(|&(_, rank)| rank)?;
    Some(position)
}

/// Returns the platform and the layers of an image. Returns `None` for another kind of artifact, such as an attestation
/// or a Helm chart.
fn read_config(archive: &Archive, config: &Descriptor, blobs: Vec<Descriptor>) -> Option<(String, Vec<Layer>)> {
    let config: serde_json::Value = archive.json(&blob_path(&config.digest)).ok()?;
    let diff_ids = config["rootfs"]["diff_ids"].as_array().filter(|ids| ids.len() == blobs.len())?;
    let mut layers: Vec<Layer> = Vec::new();
    for (blob, diff_id) in blobs.into_iter().zip(diff_ids) {
        // A layer of JSON marks an artifact, such as an attestation.
        if blob.media_type.ends_with("json") {
            return None;
        }
        let diff_id = diff_id.as_str()?.to_owned();
        let chain_id = match layers.last() {
            Some(below) => digest(format!("{} {diff_id}", below.chain_id).as_bytes()),
            None => diff_id.clone(),
        };
        layers.push(Layer { blob, diff_id, chain_id });
    }
    Some((Platform::deserialize(&config).ok()?.name(), layers))
}

/// Returns a blob's place in an OCI layout.
pub(super) fn blob_path(digest: &str) -> String {
    format!("blobs/{}", digest.replace(':', "/"))
}

/// Reads a blob to its end, and fails unless it has this digest. This does blocking I/O.
pub(super) fn verify(blob: &mut dyn std::io::Read, digest: &str) -> Result<(), ImportError> {
    let mut hash = digest_io::IoWrapper(Sha256::new());
    std::io::copy(blob, &mut hash)?;
    if format!("sha256:{}", hex::encode(hash.0.finalize())) != digest {
        return Err(ImportError::Corrupt(digest.to_owned()));
    }
    Ok(())
}

pub(super) fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}
