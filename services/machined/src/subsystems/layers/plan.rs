//! Decides where a layer comes from, under which name it is stored, and what its state is. A layer is a signed squashfs
//! image with optional drivers or programs. This module does no I/O.

use std::collections::BTreeSet;

use machine_api::v1::{self, LayerState};
use machine_config::Layer;
use release::{KERNEL_PLACEHOLDER, LayerManifest, kernel_tag};
use sha2::{Digest as _, Sha256};

/// Returns the address of the layer's image for this kernel release.
pub(super) fn address(layer: &Layer, kernel: &str) -> String {
    layer.source.replace(KERNEL_PLACEHOLDER, &kernel_tag(kernel))
}

/// Returns the *stem* of a stored image, which is its file name without the extension: the layer's name and a short
/// hash of the source and the kernel. `kernel` is `None` for an image that serves all kernels.
pub(super) fn stem(layer: &Layer, kernel: Option<&str>) -> String {
    let hash = hex::encode(Sha256::digest(format!("{}\n{}", layer.source, kernel.unwrap_or_default())));
    format!("{}-{}", layer.name, &hash[..16])
}

/// Returns true if an image serves all kernels: it has no kernel modules, and its address does not depend on the
/// kernel.
pub(super) fn serves_all_kernels(layer: &Layer, manifest: &LayerManifest) -> bool {
    manifest.layer.kernel.is_none() && !layer.source.contains(KERNEL_PLACEHOLDER)
}

/// Lists the stems of the images to keep: for each layer, one per kernel and the one that serves all kernels.
pub(super) fn stems_to_keep(layers: &[Layer], kernels: &[String]) -> BTreeSet<String> {
    let kernels = || kernels.iter().map(|kernel| Some(kernel.as_str())).chain([None]);
    layers.iter().flat_map(|layer| kernels().map(move |kernel| stem(layer, kernel))).collect()
}

/// Determines the state of a layer.
///
/// - `stored` is the image from the configured source, `Ok(None)` until it is fetched, or the error in providing it.
/// - `mounted` is the image that is in use now.
/// - `driver_error` says why the drivers of the mounted image do not work.
/// - `has_fallback` is true if an image from an earlier source is available for the next boot.
pub(super) fn report(
    layer: &Layer,
    stored: Result<Option<&LayerManifest>, &str>,
    mounted: Option<&LayerManifest>,
    driver_error: Option<&str>,
    has_fallback: bool,
) -> v1::Layer {
    let (state, message) = match (stored, mounted, driver_error) {
        (Err(error), None, _) => (LayerState::Failed, error.to_owned()),
        (Ok(_), None, _) => (LayerState::Fetching, String::new()),
        (Ok(Some(stored)), Some(mounted), _) if stored != mounted => {
            // A driver error comes from the old image. The message still names the new image, which may be the fix.
            let state = if driver_error.is_some() { LayerState::Failed } else { LayerState::Outdated };
            (state, "the new image is stored, and is mounted at the next boot".to_owned())
        }
        (_, Some(_), Some(error)) => (LayerState::Failed, format!("it is mounted, but {error}")),
        (Err(error), Some(_), None) if has_fallback => {
            (LayerState::Outdated, format!("an earlier image is used instead: {error}"))
        }
        (Err(error), Some(_), None) => (LayerState::Outdated, format!("the next boot will lack it: {error}")),
        (Ok(None), Some(_), None) => (LayerState::Outdated, "the new image is being fetched".to_owned()),
        (Ok(Some(_)), Some(_), None) => (LayerState::Mounted, String::new()),
    };
    let name = layer.name.clone();
    let source = layer.source.clone();
    v1::Layer { name, source, state: state.into(), message, ..mounted.map(describe).unwrap_or_default() }
}

/// Describes a mounted layer that is no longer configured.
pub(super) fn removed(mounted: &LayerManifest) -> v1::Layer {
    let message = "it is no longer configured, and stays mounted until the next boot".to_owned();
    v1::Layer { state: LayerState::Outdated.into(), message, ..describe(mounted) }
}

fn describe(LayerManifest { layer, size, sha256 }: &LayerManifest) -> v1::Layer {
    let name = layer.name.clone();
    let kernel = layer.kernel.clone().unwrap_or_default();
    v1::Layer { name, kernel, size_bytes: *size, sha256: sha256.clone(), ..v1::Layer::default() }
}

/// Puts the name and the state of a layer into words.
pub(crate) fn sentence(layer: &v1::Layer) -> String {
    match layer.state() {
        LayerState::Mounted => format!("{}: mounted", layer.name),
        LayerState::Fetching => format!("{}: not fetched yet", layer.name),
        _ => format!("{}: {}", layer.name, layer.message),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::subsystems::layers) fn layer(source: &str) -> Layer {
        Layer { name: "gpu".to_owned(), source: source.to_owned() }
    }

    pub(in crate::subsystems::layers) fn manifest(kernel: Option<&str>, bytes: &[u8]) -> LayerManifest {
        let name = "gpu".to_owned();
        let architecture = "arm64".to_owned();
        let kernel = kernel.map(str::to_owned);
        let size = bytes.len() as u64;
        let sha256 = hex::encode(Sha256::digest(bytes));
        LayerManifest { layer: release::Layer { name, architecture, kernel }, size, sha256 }
    }

    #[test]
    fn the_kernel_release_becomes_a_valid_oci_tag() {
        assert_eq!(address(&layer("oci://r/gpu:{kernel}"), "6.12.9+deb13-amd64"), "oci://r/gpu:6.12.9_deb13-amd64");
    }

    #[test]
    fn only_an_image_without_modules_from_a_fixed_address_serves_all_kernels() {
        // `kernel` is the release for which the image has modules, or `None` if it has no modules.
        for (source, kernel, expected) in [("a", None, true), ("a", Some("6"), false), ("{kernel}", None, false)] {
            assert_eq!(serves_all_kernels(&layer(source), &manifest(kernel, b"")), expected, "{source} {kernel:?}");
        }
    }

    #[test]
    fn a_layer_fails_only_if_it_does_not_work_now() {
        use LayerState::{Failed, Fetching, Mounted, Outdated};
        let old = manifest(None, b"old");
        let new = manifest(None, b"new");
        let has_fallback = false;
        // The first three columns are arguments of `report`. The others are the expected state and the end of its text.
        for (stored, mounted, driver_error, state, text) in [
            (Ok(None), None, None, Fetching, "gpu: not fetched yet"),
            (Err("404"), None, None, Failed, "gpu: 404"),
            (Ok(Some(&old)), Some(&old), None, Mounted, "gpu: mounted"),
            (Ok(Some(&old)), Some(&old), Some("no key"), Failed, "it is mounted, but no key"),
            (Ok(Some(&new)), Some(&old), None, Outdated, "is mounted at the next boot"),
            (Ok(Some(&new)), Some(&old), Some("no key"), Failed, "is mounted at the next boot"),
            (Ok(None), Some(&old), None, Outdated, "is being fetched"),
            (Err("404"), Some(&old), None, Outdated, "the next boot will lack it: 404"),
        ] {
            let report = report(&layer("a"), stored, mounted, driver_error, has_fallback);
            assert!(report.state() == state && sentence(&report).ends_with(text), "{report:?}");
            assert_eq!(report.sha256.is_empty(), mounted.is_none());
        }
        let has_fallback = true;
        let report = report(&layer("a"), Err("404"), Some(&old), None, has_fallback);
        assert_eq!((report.state(), report.message.as_str()), (Outdated, "an earlier image is used instead: 404"));
    }
}
