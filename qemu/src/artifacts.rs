//! Build outputs that a test cluster needs: the image and the host's programs.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use arch::Arch;
use image::Tool;
use image::assets::Release;

use crate::hardware::Hardware;
use crate::kubectl;

/// Host tools required to run clusters, in addition to those for building an image.
fn tools(arch: &Arch) -> [Tool; 3] {
    let qemu = &arch.qemu.program;
    // QEMU 7.2 corrupts its guests under emulation with two processors.
    [Tool::at_least(qemu.name, qemu.package, 9), Tool::new("nbdkit", "nbdkit"), Tool::new("zstd", "zstd")]
}

/// An image and the host's programs.
#[derive(Clone, Debug)]
pub struct Artifacts {
    pub image: image::Built,
    /// Files that the namespace driver substitutes: path in the image, and replacement on this host.
    pub replaced: Vec<(String, PathBuf)>,
    /// If set, the nodes get this layer and run their pods with CRI-O.
    pub crio_layer: Option<PathBuf>,
    /// The folder of the host's programs.
    programs: PathBuf,
    cortenctl: PathBuf,
    /// Built only for hardware that needs it.
    uefi: Option<Uefi>,
    /// The source of the image and of `cortenctl`, unless they were built from this checkout.
    release: Option<Release>,
}

/// Boot media and the firmware that starts them.
#[derive(Clone, Debug)]
pub struct Uefi {
    pub media: image::Media,
    pub(crate) firmware: PathBuf,
    /// Template of a machine's variable store.
    pub(crate) variables: PathBuf,
}

impl Uefi {
    fn new(image: &image::Built, media: image::Media) -> Result<Uefi> {
        let files = &image.board.arch.qemu.firmware;
        let folder = firmware(image.board.arch)?;
        let code = if image.secure_boot.is_some() { files.secure_code } else { files.code };
        let firmware = folder.join(code);
        let variables = folder.join(files.variables);
        Ok(Uefi { media, firmware, variables })
    }
}

/// Returns the directory of the UEFI firmware. It is from the image's suite, so that all hosts test the same firmware.
pub fn firmware(arch: &Arch) -> Result<PathBuf> {
    image::package_folder(arch.qemu.firmware.package, arch.qemu.firmware.folder)
}

/// Returns the Secure Boot keys of all test machines, making them at first use.
fn test_keys() -> Result<image::Keys> {
    let folder = image::workspace_root().join(".corten/test-keys");
    let _lock = image::lock(&folder.with_file_name(""))?;
    if !folder.exists() {
        image::Keys::generate(&folder, &[])?;
    }
    image::Keys::open(&folder)
}

impl Artifacts {
    /// Installs what the host lacks and builds everything that this hardware needs.
    ///
    /// # Errors
    /// A tool is missing and cannot be installed, or a build failed.
    pub fn build(hardware: &Hardware) -> Result<Artifacts> {
        Artifacts::build_with(hardware, image::build)
    }

    /// As [`Artifacts::build`], with the image in `.corten/image/<name>`. The given `corten` replaces this checkout's,
    /// and `release` selects the profile of the other programs, such as init.
    ///
    /// # Errors
    /// As for [`Artifacts::build`].
    pub fn build_named(hardware: &Hardware, name: &str, corten: PathBuf, release: bool) -> Result<Artifacts> {
        Artifacts::build_with(hardware, |request| {
            image::build_named(&image::Request { corten: Some(corten), release, ..request.clone() }, name)
        })
    }

    /// As [`Artifacts::build`], with the containerd whose release archive and checksum file are in `directory`.
    ///
    /// # Errors
    /// The archive is missing or unfit, or as for [`Artifacts::build`].
    pub fn build_with_containerd(hardware: &Hardware, directory: &Path) -> Result<Artifacts> {
        let containerd = Some(image::ContainerdArchive::in_directory(directory)?);
        Artifacts::build_with(hardware, |request| {
            image::build_named(&image::Request { containerd, ..request.clone() }, "published-containerd")
        })
    }

    fn build_with(
        hardware: &Hardware,
        build_image: impl FnOnce(&image::Request) -> Result<image::Built>,
    ) -> Result<Artifacts> {
        let tools = tools(boards::board(&hardware.board)?.arch);
        // Checked together, so that a user without root gets a single install command.
        image::ensure_tools(&[&tools, image::COMPILERS, image::TOOLS].concat())?;
        kubectl::ensure_installed()?;
        let secure_boot = hardware.secure_boot.then(test_keys).transpose()?;
        let request = image::Request { board: hardware.board.clone(), secure_boot, ..image::Request::default() };
        let image = build_image(&request)?;
        let programs = image::host_binaries(&["cortenctl", "qemu"])?;
        let cortenctl = programs.join("cortenctl");
        Artifacts { image, replaced: Vec::new(), programs, cortenctl, uefi: None, crio_layer: None, release: None }
            .for_hardware(hardware)
    }

    /// Takes the image and `cortenctl` from a release, and compiles nothing. The program `qemu` must be built already.
    ///
    /// # Errors
    /// A tool is missing and cannot be installed, or the release lacks a file for this hardware or is damaged.
    fn from_release(hardware: &Hardware, release: Release) -> Result<Artifacts> {
        ensure!(!hardware.secure_boot, "the images of a release are not signed for Secure Boot");
        image::ensure_tools(&[&tools(boards::board(&hardware.board)?.arch), image::assets::TOOLS].concat())?;
        kubectl::ensure_installed()?;
        let image = release.image(&hardware.board)?;
        let cortenctl = release.cortenctl()?;
        let programs = image::target_dir()?.join("debug");
        Artifacts {
            image,
            replaced: Vec::new(),
            programs,
            cortenctl,
            uefi: None,
            crio_layer: None,
            release: Some(release),
        }
        .for_hardware(hardware)
    }

    /// Takes the artifacts from the release at this directory or URL, or builds them if there is none.
    pub fn from_release_or_build(hardware: &Hardware, release: Option<&str>) -> Result<Artifacts> {
        match release {
            Some(source) => Artifacts::from_release(hardware, Release::open(source)?),
            None => Artifacts::build(hardware),
        }
    }

    /// Adds the layer of CRI-O if `bundle` names the directory of its programs, which has `bin/crio`.
    pub fn with_crio(mut self, bundle: Option<&Path>) -> Result<Artifacts> {
        if let Some(bundle) = bundle {
            let board = self.image.board.name.clone();
            let request = image::Request { board, supplied: Some(bundle.to_owned()), ..Default::default() };
            self.crio_layer = Some(image::build_layer(&request, &image::workspace_root().join("layers/cri-o.toml"))?);
        }
        Ok(self)
    }

    /// Returns the release that these artifacts are from, unless they were built from this checkout.
    pub fn release(&self) -> Option<&Release> {
        self.release.as_ref()
    }

    /// Returns the local copy of the release that these artifacts are from.
    pub fn release_folder(&self) -> Option<String> {
        self.release.as_ref().map(|release| release.cache().display().to_string())
    }

    /// Returns the artifacts for other hardware, building only what is missing.
    pub fn for_hardware(&self, hardware: &Hardware) -> Result<Artifacts> {
        if hardware.board != self.image.board.name || hardware.secure_boot != self.image.secure_boot.is_some() {
            return match &self.release {
                Some(release) => Artifacts::from_release(hardware, release.clone()),
                None => Artifacts::build(hardware),
            };
        }
        if hardware.tpm {
            image::ensure_tools(&[Tool::new("swtpm", "swtpm")])?;
        }
        let mut artifacts = self.clone();
        if hardware.boot.is_uefi() && artifacts.uefi.is_none() {
            let media = match &self.release {
                Some(release) => release.media(&hardware.board)?,
                None => image::build_media(&self.image)?,
            };
            artifacts.uefi = Some(Uefi::new(&self.image, media)?);
        }
        Ok(artifacts)
    }

    /// Returns the boot media and firmware, or an error if these artifacts are for direct kernel boot.
    pub fn uefi(&self) -> Result<&Uefi> {
        self.uefi.as_ref().context("the artifacts were built for direct kernel boot and have no boot media")
    }

    /// Has new machines boot from this raw disk image, such as that of an earlier version.
    ///
    /// # Errors
    /// These artifacts are for direct kernel boot.
    pub fn with_raw_image(mut self, raw: PathBuf) -> Result<Artifacts> {
        self.uefi.as_mut().context("a raw disk image needs UEFI")?.media.raw = raw;
        Ok(self)
    }

    /// Has machines configured and managed by the `cortenctl` of another build.
    pub fn use_cortenctl(&mut self, cortenctl: PathBuf) {
        self.cortenctl = cortenctl;
    }

    pub fn cortenctl(&self) -> PathBuf {
        self.cortenctl.clone()
    }

    /// This crate's own program, for its helper processes.
    pub fn helper(&self) -> PathBuf {
        self.programs.join("qemu")
    }
}
