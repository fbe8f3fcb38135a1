//! Plans the import of a container image archive: finds the images that can run on this machine, and names them.

use std::collections::{BTreeMap, BTreeSet};

use super::ImportError;
use super::archive::Archive;
use super::content::{Content, Descriptor, Document, RootFs, blob_path};
use super::docker::Saved;
use super::name::{Reference, is_word};

/// containerd's annotation, which holds the full name.
const NAME: &str = "io.containerd.image.name";
/// OCI's annotation, which holds a full name or just a tag.
const REF_NAME: &str = "org.opencontainers.image.ref.name";

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) images: Vec<Image>,
    /// A sentence for each image that cannot run here.
    pub(super) refused: Vec<String>,
}

/// An image to import. `target` is its top-level index or manifest, and `root` describes the manifest and the layers
/// for this machine's platform.
#[derive(Debug)]
pub(super) struct Image {
    pub(super) target: Descriptor,
    pub(super) content: Content,
    pub(super) root: RootFs,
    pub(super) references: Vec<Reference>,
}

impl Image {
    pub(super) fn names(&self) -> BTreeSet<String> {
        self.references.iter().flat_map(Reference::names).collect()
    }

    /// Lists the image records to create in containerd, each with its target. Besides the image's own names, these are
    /// the names by digest that a pull would create, for the index and for this platform's manifest.
    pub(super) fn records(&self) -> BTreeMap<String, &Descriptor> {
        let mut records = BTreeMap::new();
        for reference in &self.references {
            for target in [&self.target, &self.root.manifest] {
                records.insert(reference.at(&target.digest), target);
            }
        }
        for name in self.names() {
            records.insert(name, &self.target);
        }
        records
    }
}

/// Plans the import of all images. An image without a name is called `fallback`, or gets a generated name if `fallback`
/// is empty.
pub(super) fn plan(archive: &mut Archive, fallback: &str) -> Result<Plan, ImportError> {
    let mut images = Vec::new();
    // The names of the images that cannot run here, each with the platforms that the archive has for it.
    let mut foreign: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (target, names) in top_level_entries(archive)? {
        let mut content = Content::default();
        let nesting_depth = 0;
        // `root` is `None` if the entry has no manifest for this machine's platform.
        let root = content.add(archive, &target, nesting_depth)?;
        let mut references = names.iter().map(|name| Reference::parse(name)).collect::<Result<Vec<_>, _>>()?;
        // An unnamed entry without a platform is an attestation or a signature, and needs no name.
        if references.is_empty() && !content.platforms.is_empty() {
            references.push(generate_name(&target, fallback)?);
        }
        match root {
            Some(root) => images.push(Image { target, content, root, references }),
            None => {
                for name in references.iter().flat_map(Reference::names) {
                    foreign.entry(name).or_default().extend(content.platforms.iter().cloned());
                }
            }
        }
    }
    // If several images have the same name, the image with the best platform (the lowest rank) gets the name. Among
    // images of equal rank, the last one in the archive wins, because the list is reversed before the stable sort.
    images.reverse();
    images.sort_by_key(|image| image.root.rank);
    let mut taken = BTreeSet::new();
    images.retain_mut(|image| {
        image.references.retain(|reference| taken.insert(reference.names()));
        !image.references.is_empty()
    });
    // Do not report a name as refused if a runnable image has that name too.
    foreign.retain(|name, _| !taken.iter().any(|names| names.contains(name)));
    let refused: Vec<String> =
        foreign.into_iter().map(|(name, platforms)| cannot_run_message(&name, platforms)).collect();
    if !images.is_empty() {
        return Ok(Plan { images, refused });
    }
    if refused.is_empty() {
        return Err(ImportError::Format("it contains no image".to_owned()));
    }
    Err(ImportError::CannotRun(refused.join("; ")))
}

/// Lists the archive's top-level indexes and manifests, each with its names.
fn top_level_entries(archive: &mut Archive) -> Result<Vec<(Descriptor, Vec<String>)>, ImportError> {
    let saved: Vec<Saved> = if archive.has("manifest.json") { archive.json("manifest.json")? } else { Vec::new() };
    let tags = |image: &Saved| image.repo_tags.clone().unwrap_or_default();
    if archive.has("index.json") {
        let index: Document = archive.json("index.json")?;
        // Some tools write both index.json and manifest.json, but not all names to both. The entries of the two files
        // are matched by the path of the image's config blob.
        let mut entries = Vec::new();
        for target in index.manifests.into_iter().flatten() {
            let manifest: serde_json::Value = archive.json(&blob_path(&target.digest))?;
            let config = manifest["config"]["digest"].as_str().map(blob_path);
            // OCI's annotation counts as a name only if it is more than a bare tag.
            let annotated = annotation(&target, NAME).or(annotation(&target, REF_NAME).filter(|name| !is_word(name)));
            let same_config = saved.iter().filter(|image| Some(&image.config) == config.as_ref());
            let names: Vec<String> = same_config.flat_map(tags).chain(annotated.cloned()).collect();
            entries.push((target, names));
        }
        return Ok(entries);
    }
    if saved.is_empty() {
        let reason = "found neither index.json (OCI layout) nor manifest.json (docker save, unlike docker export)";
        return Err(ImportError::Format(reason.to_owned()));
    }
    saved.iter().map(|image| Ok((image.convert(archive)?, tags(image)))).collect()
}

fn annotation<'a>(target: &'a Descriptor, key: &str) -> Option<&'a String> {
    target.annotations.as_ref()?.get(key).filter(|value| !value.is_empty())
}

/// Builds the name of an image for which the archive gives at most a tag.
fn generate_name(target: &Descriptor, fallback: &str) -> Result<Reference, ImportError> {
    // `{:.12}` keeps the first 12 hex digits of the digest, like a short image ID.
    let generated = format!("localhost/import-{:.12}", target.digest.rsplit(':').next().unwrap_or_default());
    let mut reference = Reference::parse(if fallback.is_empty() { &generated } else { fallback })?;
    // Complete a bare name with the archive's tag, or else with the image's digest.
    if reference.tag.is_none() && reference.digest.is_none() {
        match annotation(target, REF_NAME) {
            Some(tag) => reference.tag = Some(tag.clone()),
            None => reference.digest = Some(target.digest.clone()),
        }
    }
    Ok(reference)
}

/// Explains why the image of this name cannot run, given the platforms that the archive has for it.
fn cannot_run_message(name: &str, platforms: BTreeSet<String>) -> String {
    let own = arch::NATIVE.oci;
    match Vec::from_iter(platforms).join(", ").as_str() {
        "" => format!("{name} cannot run: the archive has no container image under that name"),
        list => format!("{name} cannot run on this linux/{own} machine: the archive has it only for {list}"),
    }
}
