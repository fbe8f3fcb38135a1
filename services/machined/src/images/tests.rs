//! Tests of the decisions about unusual archives and catalogs. The end-to-end scenario `images` covers archives from
//! real tools. A machine's *catalog* records the version and digest of each imported image, by name.

use machine_api::v1::CatalogEntry;
use serde_json::{Value, json};

use super::catalog::{Step, step};
use super::content::{blob_path, digest};
use super::name::Reference;
use super::*;

/// This machine's architecture. The tests use `s390x` as an architecture that cannot run here.
const OWN: &str = arch::NATIVE.oci;

/// The files of an OCI layout, each as its path and its content.
#[derive(Default)]
struct Layout(Vec<(String, String)>);

impl Layout {
    /// Adds a blob, and returns its descriptor.
    fn blob(&mut self, content: &Value) -> Value {
        let text = content.to_string();
        let digest = digest(text.as_bytes());
        self.0.push((blob_path(&digest), text.clone()));
        json!({"digest": digest, "size": text.len()})
    }

    /// Adds a manifest with two layers, whose diff IDs are `a` and `b`, and returns its descriptor. Unless `has_layers`
    /// is set, the layers' blob is missing from the layout.
    fn manifest(&mut self, architecture: &str, has_layers: bool) -> Value {
        // A blob that is added to a throwaway layout has a descriptor, but is missing from this layout.
        let layer = if has_layers { self.blob(&json!(1)) } else { Self::default().blob(&json!(2)) };
        let config = self.blob(&json!({"architecture": architecture, "rootfs": {"diff_ids": ["a", "b"]}}));
        let mut manifest = self.blob(&json!({"config": config, "layers": [layer, layer]}));
        manifest["platform"] = json!({"os": "linux", "architecture": architecture});
        manifest
    }

    /// Packs the layout into an archive, and plans its import. `entries` has the name and descriptor of each entry of
    /// index.json. `fallback` is the name for entries that have only a tag, or no name at all.
    fn plan(&self, entries: &[(&str, &Value)], fallback: &str) -> Result<Plan, ImportError> {
        let named = |(name, descriptor): &(&str, &Value)| {
            let annotations = json!({"org.opencontainers.image.ref.name": name});
            json!({"digest": descriptor["digest"], "size": descriptor["size"], "annotations": annotations})
        };
        let index = json!({"manifests": Vec::from_iter(entries.iter().map(named))});
        let mut tar = tar::Builder::new(tempfile::tempfile()?);
        for (name, text) in self.0.iter().chain([&("index.json".to_owned(), index.to_string())]) {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            tar.append_data(&mut header, name, text.as_bytes())?;
        }
        plan::plan(&mut Archive::index(tar.into_inner()?.into())?, fallback)
    }
}

#[test]
fn names_are_normalized_like_containerd() {
    // A name with both a tag and a digest yields two full names, which are joined with a space.
    for (name, full) in [
        ("nginx", "docker.io/library/nginx:latest"),
        ("me/app:1", "docker.io/me/app:1"),
        ("docker.io/nginx:1", "docker.io/library/nginx:1"),
        ("index.docker.io/library/nginx:1", "docker.io/library/nginx:1"),
        ("localhost/a", "localhost/a:latest"),
        ("[fd00::1]:5000/a/b", "[fd00::1]:5000/a/b:latest"),
        ("Host/a:V1", "Host/a:V1"),
        ("a.io/b@sha256:00", "a.io/b@sha256:00"),
        ("a.io/b:1@sha256:00", "a.io/b:1 a.io/b@sha256:00"),
    ] {
        assert_eq!(Reference::parse(name).unwrap().names().join(" "), full);
    }
    for name in ["", "App:1", "a.io//b", "a:", "a b"] {
        assert!(Reference::parse(name).is_err(), "{name}");
    }
}

#[test]
fn only_this_machines_platform_must_be_complete_in_an_index() {
    let mut layout = Layout::default();
    let has_layers = true;
    let own = layout.manifest(OWN, has_layers);
    let incomplete_own = layout.manifest(OWN, !has_layers);
    let other = layout.manifest("s390x", has_layers);
    let incomplete_other = layout.manifest("s390x", !has_layers);
    // The index lists this manifest, but the archive does not contain it.
    let absent_own = json!({"digest": digest(b""), "size": 0, "platform": own["platform"]});
    let mut plan = |children: [&Value; 2]| {
        let index = layout.blob(&json!({"manifests": children}));
        layout.plan(&[("a.io/b:1", &index)], "")
    };
    let image = plan([&incomplete_other, &own]).unwrap().images.remove(0);
    // The chain ID of the second layer is the digest of both diff IDs.
    assert_eq!(image.root.layers[1].chain_id, digest(b"a b"));
    // There is a record for the tag, for the index's digest and for the manifest's digest.
    assert_eq!(image.records().len(), 3);
    assert_eq!(Vec::from_iter(image.content.platforms), [format!("linux/{OWN}")]);
    assert!(plan([&other, &incomplete_own]).unwrap_err().to_string().ends_with("is missing"));
    assert!(plan([&other, &absent_own]).unwrap_err().to_string().ends_with("only for linux/s390x"));
}

#[test]
fn each_entry_is_named_or_refused() {
    let mut layout = Layout::default();
    let has_layers = true;
    let own = layout.manifest(OWN, has_layers);
    let other = layout.manifest("s390x", has_layers);
    let config = layout.blob(&json!({}));
    // A manifest without layers, which is not a runnable image.
    let artifact = layout.blob(&json!({"config": config, "layers": null}));
    let hash = own["digest"].as_str().unwrap();
    // Each row has the entries of index.json, the fallback name, the imported name, and the number of refused images.
    for (entries, fallback, name, refused) in [
        // Nothing counts as refused here: a runnable image has the same name as `other`, and the artifact has no name.
        (vec![("a.io/b:1", &own), ("a.io/b:1", &other), ("", &artifact)], "x", "a.io/b:1".to_owned(), 0),
        (vec![("a.io/b:1", &own), ("a.io/c:1", &other), ("a.io/d:1", &artifact)], "", "a.io/b:1".to_owned(), 2),
        (vec![("v1", &own)], "a.io/b", "a.io/b:v1".to_owned(), 0),
        (vec![("v1", &own)], "a.io/b:2", "a.io/b:2".to_owned(), 0),
        (vec![("", &own)], "a.io/b", format!("a.io/b@{hash}"), 0),
        // The generated name has the 12 hex digits that follow `sha256:`.
        (vec![("v1", &own)], "", format!("localhost/import-{}:v1", &hash[7..19]), 0),
    ] {
        let plan = layout.plan(&entries, fallback).unwrap();
        assert_eq!(Vec::from_iter(plan.images.iter().flat_map(Image::names)), [name]);
        assert_eq!(plan.refused.len(), refused, "{entries:?}");
    }
}

#[test]
fn the_later_change_wins() {
    let entry = |(version, digest): (i64, &str), architecture: &str| {
        let platforms = vec![format!("linux/{architecture}")];
        CatalogEntry { version, digest: digest.to_owned(), platforms, ..CatalogEntry::default() }
    };
    // `own` and `other` are the (version, digest) of one name in this machine's catalog and in another machine's.
    // Version 0 is an unknown name, and an empty digest is a removal. `architecture` is that of the other's image.
    for (own, other, architecture, expected) in [
        ((0, ""), (1, "a"), OWN, Step::Fetch),
        ((1, "b"), (2, "a"), OWN, Step::Fetch),
        ((1, "b"), (2, "a"), "s390x", Step::Ignore),
        ((1, "a"), (1, "a"), OWN, Step::Ignore),
        ((1, "a"), (2, "a"), OWN, Step::RecordVersion),
        ((1, "a"), (2, ""), OWN, Step::Remove),
        ((0, ""), (2, ""), OWN, Step::RecordVersion),
        ((2, ""), (1, "a"), OWN, Step::Ignore),
    ] {
        assert_eq!(step(&entry(own, OWN), &entry(other, architecture)), expected, "{own:?} {other:?}");
    }
}

#[tokio::test]
async fn the_catalog_outlasts_a_restart_and_versions_never_fall() {
    let root = tempfile::tempdir().unwrap();
    // Versions are normally the current time, so this entry is like one from a machine whose clock is far ahead.
    let ahead = CatalogEntry { version: i64::MAX - 1, digest: "d".to_owned(), ..CatalogEntry::default() };
    catalog::record(&Machine::new(root.path().into()), [("a".to_owned(), ahead)].into()).await.unwrap();
    let machine = Machine::new(root.path().into());
    load(&machine);
    assert_eq!(catalog::next_version(&machine, "a"), i64::MAX);
    // A digest that is not in the catalog, such as that of a pulled image, cannot be exported.
    assert_eq!(export(&machine, "digest-of-a-pulled-image").unwrap_err().code(), Code::NotFound);
}
