//! Builds a board's image: a kernel, an initramfs containing the whole OS, OCI archives, an SBOM and boot media.
//!
//! Owns the content and the reproducible layout of an image. Must never need root, put a package manager or a shell on
//! a node, or produce output that depends on when it was built. Start reading at [`build`]; [`plan`] lists
//! the content of the root file system. [`build_layer`] makes a driver layer for an image.

#![allow(clippy::missing_errors_doc, reason = "callers of this tool only print its errors")]
#![allow(clippy::disallowed_methods, reason = "a tool may block, since it has no health check and no Lease")]

pub mod assets;
mod binaries;
mod cpio;
mod cross;
mod elf;
mod emulators;
mod grub;
mod host;
mod kernel;
mod layer;
mod licenses;
mod media;
pub mod npm;
pub mod oci;
mod packages;
mod pci_ids;
mod plan;
mod program;
mod runtime;
mod sbom;
mod secure_boot;
mod size;
mod squashfs;
mod staging;
mod tree;
mod verity;
mod workspace;

pub use binaries::{release_corten, static_cortenctl};
pub use cross::ensure_standard_library;
pub use emulators::bmc_emulators;
pub use host::{Tool, ensure_tools};
pub use layer::storage::build as build_storage_layer;
pub use layer::{BuiltLayer, build as build_layer};
pub use licenses::{source_packages, write as write_licenses};
pub use media::{Media, UKI_NAME, build as build_media};
pub use packages::SUITE;
pub use program::{
    files_of, files_of_next, install_program, package_folder, package_folder_of_next, unpack_packages, with_libraries,
};
pub use runtime::ContainerdArchive;
pub use secure_boot::Keys;
pub use staging::lock;
pub use tree::remove;
pub use workspace::{cargo, host_binaries, root as workspace_root, source_date_epoch, target_dir, version};

use anyhow::{Context, Result};
use std::path::{Path, PathBuf};

const SYMBOLS: &str = "symbols";

#[derive(Debug, Clone, Default)]
pub struct Request {
    pub board: String,
    /// Use the release profile. Test machines do without it on every board, since it takes over an hour to compile.
    pub release: bool,
    /// Use this multi-call binary instead of building one.
    pub corten: Option<PathBuf>,
    /// Take containerd from this archive instead of Debian's package.
    pub containerd: Option<ContainerdArchive>,
    /// The directory with the files that a layer's recipe lists as `supplied`.
    pub supplied: Option<PathBuf>,
    /// Fetch the packages again even if they are cached.
    pub refresh: bool,
    /// Sign the loader and the UKI, or the compiled modules of a layer, with these keys.
    pub secure_boot: Option<Keys>,
}

/// Outputs of [`build`].
#[derive(Debug, Clone)]
pub struct Built {
    pub board: boards::Board,
    pub kernel: PathBuf,
    /// The initramfs: init, the modules it needs, the root file system image.
    pub initramfs: PathBuf,
    /// The root file system image by itself.
    pub root_image: PathBuf,
    /// The root file system, unpacked.
    pub root_folder: PathBuf,
    /// The test web server's OCI archive; it is not part of the OS.
    pub test_web: PathBuf,
    pub sbom: PathBuf,
    /// `None` if the image was unpacked from a release.
    debian: Option<Debian>,
    verity: disk_layout::verity::Root,
    /// The keys of a signed image.
    pub secure_boot: Option<Keys>,
}

/// The Debian packages from which an image was built.
#[derive(Debug, Clone)]
struct Debian {
    fetched: packages::Packages,
    /// Those of which the image has files.
    shipped: Vec<packages::Package>,
}

impl Built {
    fn debian(&self) -> Result<&Debian> {
        self.debian.as_ref().context("this needs an image that was built here, and not one of a release")
    }

    /// Returns the client of the image's containerd, for tests. It is not part of the OS.
    pub fn ctr(&self) -> Result<PathBuf> {
        self.debian()?.fetched.file("usr/bin/ctr")
    }

    /// Returns the kernel's command line on the boot media. A direct boot has only the board's arguments.
    pub fn command_line(&self) -> String {
        // Debian's kernel locks itself down under Secure Boot; this keeps it so when Secure Boot is switched off.
        let lockdown = if self.secure_boot.is_some() { " lockdown=integrity" } else { "" };
        let arguments = self.board.kernel_arguments.join(" ");
        format!("{}={} {arguments}{lockdown}", disk_layout::verity::ARGUMENT, self.verity)
    }

    /// Returns the directory with the symbols of our programs, as `PROGRAM.debug`.
    pub fn symbols(&self) -> PathBuf {
        self.sbom.with_file_name(SYMBOLS)
    }

    pub fn files(&self) -> Vec<PathBuf> {
        [&self.kernel, &self.initramfs, &self.root_image, &self.test_web, &self.sbom].map(PathBuf::clone).into()
    }
}

/// Host tools required by [`build`].
pub const TOOLS: &[Tool] = &[
    Tool::new("mmdebstrap", "mmdebstrap"),
    Tool::new("dpkg-deb", "dpkg"),
    Tool::new("xz", "xz-utils"),
    Tool::new("depmod", "kmod"),
    Tool::new("strip", "binutils"),
    Tool::new("mksquashfs", "squashfs-tools"),
];

/// Host tools required to compile the workspace, besides Rust. RocksDB is C++, and libclang generates its bindings.
/// npm fetches and bundles the libraries of the dashboard.
pub const COMPILERS: &[Tool] =
    &[Tool::new("g++", "g++"), Tool::new("clang", "clang"), Tool::new("make", "make"), Tool::new("npm", "npm")];

/// Builds an image into `.corten/image/<board>`, reporting progress on standard error.
///
/// The directory's name ends in `-secureboot` if the image is signed, and in `-development` if the board is for servers
/// and the profile is not the release's.
pub fn build(request: &Request) -> Result<Built> {
    build_named(request, &folder_name(&boards::board(&request.board)?, request.release, request.secure_boot.is_some()))
}

fn folder_name(board: &boards::Board, is_release: bool, is_signed: bool) -> String {
    let signature = if is_signed { "-secureboot" } else { "" };
    // A development build must not replace the files that the installation guide has its reader write to a server.
    let profile = if board.release && !is_release { "-development" } else { "" };
    format!("{}{signature}{profile}", board.name)
}

/// As [`build`], into `.corten/image/<name>`.
///
/// # Errors
/// A tool is missing and cannot be installed, Debian is out of reach, or the build fails.
pub fn build_named(request: &Request, name: &str) -> Result<Built> {
    build_in(request, &workspace_root().join(".corten/image").join(name), &[])
}

/// Builds only the UKI of an image in whose root file system these programs are replaced, as `out/corten.efi`.
pub fn build_variant(request: &Request, out: &Path, programs: &[(&str, Vec<u8>)]) -> Result<PathBuf> {
    let uki = out.join(UKI_NAME);
    media::uki::write(&build_in(request, out, programs)?, &uki).map(|()| uki)
}

fn build_in(request: &Request, out: &Path, programs: &[(&str, Vec<u8>)]) -> Result<Built> {
    let board = boards::board(&request.board)?;
    let arch = board.arch;
    ensure_tools(TOOLS)?;
    // First, so that a wrong archive is refused before the long compilation.
    let unpacked = tempfile::tempdir()?;
    let containerd = request.containerd.as_ref().map(|archive| archive.unpack(arch, unpacked.path())).transpose()?;
    let (packages, ours) = fetch_and_compile(request, &board)?;
    let staging = staging::Staging::begin(out)?;
    let work = &staging.work;
    staging.publish(SYMBOLS, |folder| ours.keep_symbols(arch, folder))?;
    let ours = ours.stripped(arch, work)?;

    let kernel = kernel::find(&packages)?;
    let modules = kernel.files(&work.join("modules"), &board, &packages)?;
    let pause = oci::archive(arch, &oci::single_binary(plan::PAUSE_IMAGE, "/pause", &ours.pause, &[]))?;
    let mut root_tree = plan::root(&plan::Parts {
        board: &board.name,
        is_virtual: board.firmware_packages.is_empty(),
        kernel: &kernel.release,
        packages: &packages,
        containerd: containerd.as_ref(),
        ours: &ours,
        modules: &modules.root,
        pause: &pause,
    })?;
    plan::add_emulation_list(&mut root_tree, "warm_up", &board.emulation_warm_up);
    if arch.is_pc {
        root_tree.bytes(disk_layout::bios::BOOT_CODE, 0o644, grub::disk_boot_code(&packages, work)?);
    }
    programs.iter().for_each(|(path, bytes)| root_tree.bytes(path, 0o755, bytes.clone()));
    if let Some(keys) = &request.secure_boot {
        keys.equip(&mut root_tree, arch, work)?;
    }
    let root_folder = staging.publish("root", |folder| root_tree.write_to(folder))?;
    let root_image = out.join("root.img");
    let level = if request.release { squashfs::RELEASE_LEVEL } else { squashfs::DEVELOPMENT_LEVEL };
    squashfs::build(&root_tree, &root_folder, &root_image, level)?;

    let (protected, verity) = verity::protect(read(&root_image)?)?;
    let mut initramfs_tree = plan::initramfs(&ours.init, &modules.initramfs, protected);
    plan::add_emulation_list(&mut initramfs_tree, "debugfs", &board.emulation_debugfs);
    let initramfs = staging.publish("initramfs.cpio", |file| cpio::write(&initramfs_tree, file))?;
    let kernel_out = staging.publish_bytes("vmlinuz", &read(&kernel.image)?)?;

    let image = oci::single_binary(plan::TEST_WEB_IMAGE, "/test-web", &ours.test_web, &["serve"]);
    let test_web = staging.publish_bytes("test-web.tar", &oci::archive(arch, &image)?)?;
    let shipped = sbom::debian(&board, &packages, &root_tree, &kernel);
    let sbom = staging.publish_bytes("sbom.spdx.json", &sbom::document(&board, &shipped, containerd.as_ref())?)?;
    let finished: [(_, &Path); _] = [("kernel", &kernel_out), ("root image", &root_image), ("initramfs", &initramfs)];
    size::report(arch, &root_tree, &initramfs_tree, &finished)?;
    Ok(Built {
        board,
        kernel: kernel_out,
        initramfs,
        root_image,
        root_folder,
        test_web,
        sbom,
        debian: Some(Debian { fetched: packages, shipped }),
        verity,
        secure_boot: request.secure_boot.clone(),
    })
}

/// Does both at once, since one waits for the network and the other for the compiler.
fn fetch_and_compile(request: &Request, board: &boards::Board) -> Result<(packages::Packages, binaries::Binaries)> {
    std::thread::scope(|scope| {
        let fetch = scope.spawn(|| fetch_packages(board, request.refresh));
        let ours = binaries::build(board.arch, request.release, request.corten.as_deref());
        Ok((fetch.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?, ours?))
    })
}

fn fetch_packages(board: &boards::Board, refresh: bool) -> Result<packages::Packages> {
    let cache = package_cache()?;
    let archive = packages::Archive::IMAGE.for_board(board);
    let own = packages::fetch(&cache, archive, board.arch, &packages_of(board), refresh)?;
    runtime::add(own, &cache, refresh)
}

fn package_cache() -> Result<PathBuf> {
    Ok(workspace_root().join(".corten/cache/packages"))
}

/// Lists the source packages of an image, without their dependencies.
fn packages_of(board: &boards::Board) -> Vec<String> {
    let mut names: Vec<String> = plan::PACKAGES.iter().map(|name| (*name).to_owned()).collect();
    names.push(board.kernel_package.clone());
    names.extend_from_slice(&board.firmware_packages);
    if board.arch.is_pc {
        names.push(grub::PACKAGE.to_owned());
    }
    names.sort();
    names
}

/// Prints a progress line to standard error.
pub(crate) fn say(text: &str) {
    eprintln!("image: {text}");
}

/// Runs a tool and returns its standard output.
///
/// # Errors
/// The tool does not start, or fails; the error has its error output.
pub fn run(command: &mut std::process::Command) -> Result<Vec<u8>> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("run {name}"))?;
    anyhow::ensure!(
        output.status.success(),
        "{name}: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(output.stdout)
}

/// Reads a file; the error includes the path.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_development_image_never_takes_the_place_of_one_for_servers() {
        for (board, is_release, is_signed, expected) in [
            ("metal-x86_64", true, false, "metal-x86_64"),
            ("metal-x86_64", true, true, "metal-x86_64-secureboot"),
            ("metal-x86_64", false, false, "metal-x86_64-development"),
            ("metal-arm64", false, true, "metal-arm64-secureboot-development"),
            ("qemu-x86_64", false, false, "qemu-x86_64"),
            ("qemu-x86_64", true, false, "qemu-x86_64"),
        ] {
            assert_eq!(folder_name(&boards::board(board).unwrap(), is_release, is_signed), expected);
        }
    }
}
