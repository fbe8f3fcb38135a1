//! Driver layers: optional images with kernel modules or programs, which a machine mounts in addition to the system.
//!
//! A layer file is a squashfs image followed by a trailer of one block, which describes it as a [`Layer`]. The layer's
//! signed [`LayerManifest`] repeats that description.

use serde::{Deserialize, Serialize};

use crate::{Error, Release};

/// The placeholder in a layer's configured URL or path that is replaced by the [`kernel_tag`] of the system.
pub const KERNEL_PLACEHOLDER: &str = "{kernel}";

const MAGIC: &[u8] = b"corten layer v1\n";
const BLOCK: usize = 4096;

/// The facts that decide on which machines a layer may be mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    pub name: String,
    /// The CPU architecture, spelled as at the end of a board's name, such as `x86_64`.
    pub architecture: String,
    /// The kernel release of the layer's modules; `None` if the layer has no modules, and so fits any kernel.
    pub kernel: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerManifest {
    #[serde(flatten)]
    pub layer: Layer,
    /// Size of the whole file in bytes.
    pub size: u64,
    /// The file's SHA-256, in lower-case hexadecimal.
    pub sha256: String,
}

/// Converts a kernel release for use in file names and tags. An OCI tag cannot contain `+`, and S3 reads `+` as a
/// space.
pub fn kernel_tag(release: &str) -> String {
    release.replace('+', "_")
}

impl Layer {
    /// Returns the block that ends the layer's file.
    ///
    /// # Errors
    /// [`Error::Malformed`] if the description does not fit into the block of 4 KiB.
    pub fn to_trailer(&self) -> Result<Vec<u8>, Error> {
        let json = serde_json::to_vec(self).map_err(|error| Error::Malformed(error.to_string()))?;
        let mut block = [MAGIC, &json].concat();
        if block.len() > BLOCK {
            return Err(Error::Malformed("the description is too long".to_owned()));
        }
        block.resize(BLOCK, b' ');
        Ok(block)
    }

    /// Reads the description at the end of a file; `None` if the file is not a layer.
    pub fn from_file(file: &[u8]) -> Option<Self> {
        serde_json::from_slice(file.last_chunk::<BLOCK>()?.strip_prefix(MAGIC)?).ok()
    }

    /// Checks that this is the layer `name`, and that it was made for `system`.
    ///
    /// # Errors
    /// [`Error::Unfit`] for another name, architecture or kernel. A layer without modules fits any kernel.
    pub fn fits(&self, name: &str, system: &Release) -> Result<(), Error> {
        let unfit = |what, layer: &str, wanted: &str| {
            Err(Error::Unfit { what, layer: layer.to_owned(), wanted: wanted.to_owned() })
        };
        let architecture = system.board.rsplit('-').next().unwrap_or_default();
        if self.name != name {
            return unfit("name", &self.name, name);
        }
        if self.architecture != architecture {
            return unfit("architecture", &self.architecture, architecture);
        }
        if let Some(kernel) = &self.kernel
            && *kernel != system.kernel
        {
            return unfit("kernel", kernel, &system.kernel);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(name: &str, architecture: &str, kernel: Option<&str>) -> Layer {
        Layer { name: name.to_owned(), architecture: architecture.to_owned(), kernel: kernel.map(str::to_owned) }
    }

    #[test]
    fn a_layer_fits_by_name_architecture_and_kernel() {
        let system = Release { kernel: "6.1".to_owned(), ..Release::of_source("metal-x86_64") };
        // Each row has a layer and the expected error message, which is empty if the layer fits.
        for (layer, expected) in [
            (layer("gpu", "x86_64", Some("6.1")), ""),
            (layer("gpu", "x86_64", None), ""),
            (layer("nic", "x86_64", None), "the layer was built for the name nic, not gpu"),
            (layer("gpu", "arm64", None), "the layer was built for the architecture arm64, not x86_64"),
            (layer("gpu", "x86_64", Some("6.2")), "the layer was built for the kernel 6.2, not 6.1"),
        ] {
            assert_eq!(layer.fits("gpu", &system).err().map(|error| error.to_string()).unwrap_or_default(), expected);
        }
    }

    #[test]
    fn the_description_is_found_at_the_end_of_the_file() {
        let layer = layer("gpu", "arm64", Some("6.1"));
        let dummy_image = vec![7; BLOCK];
        let file = [dummy_image, layer.to_trailer().unwrap()].concat();
        assert_eq!(Layer::from_file(&file), Some(layer));
        // A truncated file and a file shorter than one block are not layers.
        assert_eq!([&file[..file.len() - 1], &file[..9]].map(Layer::from_file), [None, None]);
    }
}
