//! The user-space part of NVIDIA's driver: its files in a layer, and their paths in a container.
//!
//! Nothing runs `ldconfig`, because it would read the container's image with the privileges of the host. Each library
//! is instead mounted under its soname, in the dynamic loader's default directories.

use std::collections::BTreeMap;
use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};

use crate::cdi::{Edits, Mount};

const LAYERS: &str = "run/corten/layers";
const CUDA: &str = "libcuda.so.1";
const NVML: &str = "libnvidia-ml.so.1";
const SMI: &str = "nvidia-smi";
const TOOLS: [&str; 4] = [SMI, "nvidia-debugdump", "nvidia-cuda-mps-control", "nvidia-cuda-mps-server"];
/// Files that lead the loaders of OpenCL, EGL and Vulkan to a library. A container gets them at the same paths.
const MANIFESTS: [&str; 4] = [
    "etc/OpenCL/vendors/nvidia.icd",
    "usr/share/glvnd/egl_vendor.d/10_nvidia.json",
    "usr/share/vulkan/icd.d/nvidia_icd.json",
    "usr/share/vulkan/implicit_layer.d/nvidia_layers.json",
];
/// CUDA's images have it in `LD_LIBRARY_PATH`.
const CUDA_LIBRARY_DIR: &str = "/usr/local/nvidia/lib64";
const OPTIONS: &[&str] = &["bind", "ro", "nosuid", "nodev"];

/// A layer with the libraries for the loaded kernel module.
pub struct Layer {
    folder: PathBuf,
    version: String,
    /// The files, by the names under which programs load them.
    libraries: BTreeMap<String, PathBuf>,
    tools: BTreeMap<&'static str, PathBuf>,
}

/// The reason why no layer fits the kernel module.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LayerError {
    #[error("no layer has {CUDA}")]
    Missing,
    #[error("layer {0} has no {NVML}")]
    Incomplete(String),
    #[error("layer {layer} has {file}, but the kernel module's version is {version}")]
    Mismatch { layer: String, file: String, version: String },
}

impl Layer {
    /// Finds the layer whose libraries have this version. They refuse to work with any other.
    pub fn find(root: &Path, version: &str) -> Result<Self, LayerError> {
        let mut error = LayerError::Missing;
        for folder in entries(&root.join(LAYERS)).iter().filter_map(|folder| folder.canonicalize().ok()) {
            let files = files_in(&folder, &folders(&folder, &format!("usr/lib/{ARCH}-linux-gnu")));
            let libraries = libraries(&files, version);
            if libraries.contains_key(CUDA) && libraries.contains_key(NVML) {
                return Ok(Layer { tools: tools(&folder), folder, version: version.to_owned(), libraries });
            }
            if libraries.contains_key(CUDA) {
                error = LayerError::Incomplete(name(&folder));
            } else if let Some(file) = files.get(CUDA) {
                error = LayerError::Mismatch { layer: name(&folder), file: name(file), version: version.to_owned() };
            }
        }
        Err(error)
    }

    /// Returns the path of `nvidia-smi`, and the directory of the library that it loads.
    pub fn smi(&self) -> Option<(&Path, &Path)> {
        Some((self.tools.get(SMI)?, self.libraries.get(NVML)?.parent()?))
    }

    pub fn edits(&self) -> Edits {
        let mount = |file: &Path, container_path| Mount {
            host_path: file.display().to_string(),
            container_path,
            options: OPTIONS,
        };
        let mut mounts = Vec::new();
        // The loader of Debian and Ubuntu searches the first, and that of Red Hat and SUSE the second.
        for folder in [&format!("/usr/lib/{ARCH}-linux-gnu"), "/usr/lib64", CUDA_LIBRARY_DIR] {
            mounts.extend(self.libraries.iter().map(|(name, file)| mount(file, format!("{folder}/{name}"))));
        }
        mounts.extend(self.tools.iter().map(|(name, file)| mount(file, format!("/usr/bin/{name}"))));
        let firmware = format!("lib/firmware/nvidia/{}", self.version);
        let in_layer = format!("usr/{firmware}");
        for (from, to) in MANIFESTS.map(|path| (path, path)).into_iter().chain([(&*in_layer, &*firmware)]) {
            mounts.extend(resolve(&self.folder, &self.folder.join(from)).map(|file| mount(&file, format!("/{to}"))));
        }
        // Triton, PyTorch's compiler, would look in the loader's cache. Paths such as LD_LIBRARY_PATH stay the pod's.
        Edits { env: vec![format!("TRITON_LIBCUDA_PATH={CUDA_LIBRARY_DIR}")], mounts, ..Edits::default() }
    }
}

/// Selects the driver's libraries, whose files end in its version. One that has links is loaded only by their names.
fn libraries(files: &BTreeMap<String, PathBuf>, version: &str) -> BTreeMap<String, PathBuf> {
    let suffix = format!(".so.{version}");
    let own: Vec<_> = files.iter().filter(|(n, file)| n.starts_with("lib") && name(file).ends_with(&suffix)).collect();
    let has_link = |file: &PathBuf| own.iter().any(|(link, target)| *target == file && !link.ends_with(&suffix));
    let named = own.iter().filter(|(name, file)| !name.ends_with(&suffix) || !has_link(file));
    named.map(|(name, file)| (String::clone(name), PathBuf::clone(file))).collect()
}

fn tools(layer: &Path) -> BTreeMap<&'static str, PathBuf> {
    let places = [entries(&layer.join("usr/lib/nvidia")), vec![layer.join("usr/bin"), layer.join("usr/sbin")]].concat();
    let find = |tool| places.iter().find_map(|place| resolve(layer, &place.join(tool)));
    TOOLS.into_iter().filter_map(|tool| Some((tool, find(tool)?))).collect()
}

/// Debian keeps most files in a directory such as `nvidia/current`, and links to them only when it is installed.
fn folders(layer: &Path, base: &str) -> Vec<PathBuf> {
    [vec![layer.join(base)], entries(&layer.join(base).join("nvidia"))].concat()
}

/// Returns the file that each name in these folders leads to.
fn files_in(layer: &Path, folders: &[PathBuf]) -> BTreeMap<String, PathBuf> {
    let paths = folders.iter().flat_map(|folder| entries(folder));
    paths.filter_map(|path| Some((name(&path), resolve(layer, &path)?))).collect()
}

/// Follows links, unless they leave the layer: a container must not get a file of the host.
fn resolve(layer: &Path, path: &Path) -> Option<PathBuf> {
    path.canonicalize().ok().filter(|file| file.starts_with(layer))
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
