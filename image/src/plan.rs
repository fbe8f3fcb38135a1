//! Tables that define the root file system and the initramfs.

use crate::binaries::Binaries;
use crate::elf;
use crate::packages::{Packages, library_folder};
use crate::pci_ids;
use crate::runtime::Containerd;
use crate::tree::Tree;
use anyhow::{Context, Result};
use std::path::{Path, PathBuf};

/// The Debian packages files are taken from.
pub const PACKAGES: &[&str] = &[
    "ca-certificates",
    "dosfstools",
    "e2fsprogs",
    "libgcc-s1",
    "libstdc++6",
    "mdadm",
    "nftables",
    "pci.ids",
    "systemd-boot-efi",
    "xfsprogs",
    // For crun and runc, which `runtime/` adds.
    "libcap2",
    "libjson-c5",
    "libseccomp2",
    "libsystemd0",
];

/// The sandbox image. It has upstream's name, which kubelet and containerd expect by default.
pub const PAUSE_IMAGE: &str = "registry.k8s.io/pause:3.10.1";
/// The image end-to-end tests run.
pub const TEST_WEB_IMAGE: &str = "corten.local/test-web:v1";

/// Programs taken from packages: path on the node, path in the package.
const PROGRAMS: &[(&str, &str)] = &[
    ("usr/bin/containerd", "usr/bin/containerd"),
    ("usr/bin/containerd-shim-runc-v2", "usr/bin/containerd-shim-runc-v2"),
    ("usr/bin/crun", "usr/bin/crun"),
    ("usr/sbin/runc", "usr/sbin/runc"),
    // Flannel delegates to these CNI plugins and does not install them.
    ("usr/lib/cni/bridge", "usr/lib/cni/bridge"),
    ("usr/lib/cni/host-local", "usr/lib/cni/host-local"),
    ("usr/lib/cni/portmap", "usr/lib/cni/portmap"),
    ("usr/sbin/nft", "usr/sbin/nft"),
    ("usr/sbin/mke2fs", "usr/sbin/mke2fs"),
    ("usr/sbin/e2fsck", "usr/sbin/e2fsck"),
    ("usr/sbin/mkfs.xfs", "usr/sbin/mkfs.xfs"),
    ("usr/sbin/xfs_repair", "usr/sbin/xfs_repair"),
    ("usr/sbin/mkfs.fat", "usr/sbin/mkfs.fat"),
    ("usr/sbin/mdadm", "usr/sbin/mdadm"),
];

/// Empty directories: mount points, mostly.
const DIRECTORIES: &[(&str, u32)] = &[
    ("dev", 0o755),
    ("proc", 0o555),
    ("sys", 0o555),
    ("run", 0o755),
    ("tmp", 0o1777),
    ("var", 0o755),
    ("root", 0o700),
    // Agents that use eBPF mount it in search of kernel headers.
    ("usr/src", 0o755),
];

/// Links: merged /usr as in Debian, and files of /etc that change, which live in /run.
const LINKS: &[(&str, &str)] = &[
    ("bin", "usr/bin"),
    ("sbin", "usr/sbin"),
    ("lib", "usr/lib"),
    ("lib64", "usr/lib64"),
    ("usr/sbin/mkfs.ext4", "mke2fs"),
    ("usr/sbin/fsck.ext4", "e2fsck"),
    ("usr/bin/runc", "../sbin/runc"),
    // The kernel runs it when it lacks a module.
    ("usr/sbin/modprobe", "init"),
    ("usr/sbin/hotplug", "init"),
    ("etc/resolv.conf", "/run/resolv.conf"),
    ("etc/hosts", "/run/hosts"),
    ("etc/hostname", "/run/hostname"),
    ("etc/machine-id", "/run/machine-id"),
    ("etc/mtab", "/proc/self/mounts"),
    // DaemonSets write to it. The link is relative for the sake of pods that mount the whole root.
    ("etc/cni", "../run/cni"),
];

/// Static files, as path and content.
const FILES: &[(&str, &str)] = &[
    ("etc/nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n"),
    ("etc/passwd", "root:x:0:0:root:/root:/sbin/nologin\nnobody:x:65534:65534:nobody:/:/sbin/nologin\n"),
    ("etc/group", "root:x:0:\ntty:x:5:\nnogroup:x:65534:\n"),
    ("etc/protocols", "ip 0 IP\nicmp 1 ICMP\ntcp 6 TCP\nudp 17 UDP\nipv6-icmp 58 IPv6-ICMP\nsctp 132 SCTP\n"),
    // With a bad block list, md would keep a disk in the mirror after a write error, and report the array as clean.
    ("etc/mdadm/mdadm.conf", "CREATE bbl=no\n"),
    ("etc/timezone", "Etc/UTC\n"),
    // Pods can add files to /etc. These two would put other code into the system's programs, so their names are taken.
    ("etc/ld.so.preload", ""),
    ("etc/ld.so.cache", ""),
];

/// Files copied unchanged from packages.
const COPIED: &[&str] = &["etc/mke2fs.conf"];

/// Former parts of the C library that are now empty. Programs in layers, such as `nvidia-smi`, still ask for them.
const EMPTY_LIBRARIES: &[&str] = &["libdl.so.2", "libpthread.so.0", "librt.so.1"];

const CERTIFICATES: &str = "usr/share/ca-certificates/mozilla";

/// Inputs of the root file system.
pub struct Parts<'a> {
    pub board: &'a str,
    /// True for a board without firmware for real devices.
    pub is_virtual: bool,
    /// The kernel's release, as `uname -r` prints it.
    pub kernel: &'a str,
    pub packages: &'a Packages,
    /// Replaces Debian's containerd.
    pub containerd: Option<&'a Containerd>,
    pub ours: &'a Binaries,
    /// Kernel modules and their firmware.
    pub modules: &'a Tree,
    pub pause: &'a [u8],
}

pub fn root(parts: &Parts) -> Result<Tree> {
    let mut tree = Tree::default();
    for (path, mode) in DIRECTORIES {
        tree.dir(path, *mode);
    }
    for (path, to) in LINKS {
        tree.link(path, to);
    }
    for (path, directory) in disk_layout::host_paths::LINKED {
        // Relative, for the sake of pods that mount the whole root.
        let up = "../".repeat(path.matches('/').count() - 1);
        tree.link(&path[1..], &format!("{up}{}", &directory[1..]));
    }
    tree.bytes("etc/localtime", 0o644, utc_zone());
    // Longhorn and Cilium look up the kernel's features there.
    let kernel_config = format!("boot/config-{}", parts.kernel);
    tree.file(&kernel_config, 0o644, &crate::kernel::config(parts.packages, parts.kernel)?);
    for (path, text) in FILES {
        tree.bytes(path, 0o644, *text);
    }
    // The boot loader is needed for installing to a disk.
    for path in COPIED.iter().chain([&parts.packages.arch.efi.loader_source]) {
        tree.file(path, 0o644, &parts.packages.file(path)?);
    }
    let addon_stub = parts.packages.file(parts.packages.arch.efi.addon_stub)?;
    tree.file(disk_layout::esp::ADDON_STUB.trim_start_matches('/'), 0o644, &addon_stub);
    tree.file("usr/sbin/init", 0o755, &parts.ours.init);
    tree.file("usr/bin/corten", 0o755, &parts.ours.corten);
    tree.file("usr/bin/corten-cni", 0o755, &parts.ours.cni);
    for applet in node_services::SERVICES.iter().filter(|spec| spec.is_applet) {
        tree.link(&format!("usr/bin/{}", applet.name), "corten");
    }
    let mut programs = vec![parts.ours.corten.clone(), parts.ours.cni.clone()];
    for (path, from) in PROGRAMS {
        let published = parts.containerd.and_then(|containerd| containerd.program(path));
        let file = published.map_or_else(|| parts.packages.file(from), Ok)?;
        tree.file(path, 0o755, &file);
        programs.push(file);
    }
    libraries(&mut tree, parts.packages, &programs)?;
    crate::layer::storage::add_links(&mut tree, parts.packages.arch)?;
    tree.link("usr/bin/victoria-metrics", "../../run/corten/layers/victoria-metrics/usr/bin/victoria-metrics");
    for program in ["usr/bin/crio", "usr/bin/nsenter"] {
        tree.link(program, &format!("../../run/corten/layers/cri-o/{program}"));
    }
    tree.extend(parts.modules);
    tree.bytes("etc/ssl/certs/ca-certificates.crt", 0o644, certificates(parts.packages)?);
    let names = crate::read(&parts.packages.file(pci_ids::PATH)?)?;
    tree.bytes(pci_ids::PATH, 0o644, pci_ids::trim(&String::from_utf8_lossy(&names), parts.is_virtual));
    tree.bytes("usr/share/corten/images/pause.tar", 0o644, parts.pause);
    let release = release::Release {
        version: crate::workspace::version(),
        kernel: parts.kernel.to_owned(),
        ..release::Release::of_source(parts.board)
    };
    tree.bytes("etc/os-release", 0o644, release.to_os_release());
    Ok(tree)
}

/// The initramfs: init, what it loads, and the root file system with its hash tree as one file.
pub fn initramfs(init: &Path, early: &Tree, root_image: Vec<u8>) -> Tree {
    let mut tree = Tree::default();
    for folder in ["dev", "proc", "sys", "run", "newroot"] {
        tree.dir(folder, 0o755);
    }
    // The kernel opens it for PID 1 before anything is mounted: without it a first panic would be silent.
    tree.char("dev/console", 0o600, 5, 1);
    // If there is no console, Rust's runtime opens this in place of the standard streams, and aborts without it.
    tree.char("dev/null", 0o666, 1, 3);
    tree.file("init", 0o755, init);
    tree.extend(early);
    tree.bytes("root.img", 0o644, root_image);
    tree
}

/// Adds a list from a board's section `emulation`, unless it is empty. `init/src/emulation.rs` reads it.
pub fn add_emulation_list(tree: &mut Tree, name: &str, entries: &[String]) {
    if !entries.is_empty() {
        tree.bytes(&format!("usr/lib/corten/emulation/{name}"), 0o644, entries.join("\n"));
    }
}

/// Adds the libraries that the programs need transitively, and their dynamic linker.
fn libraries(tree: &mut Tree, packages: &Packages, programs: &[PathBuf]) -> Result<()> {
    let paths: Vec<&Path> = programs.iter().map(PathBuf::as_path).collect();
    let folder = library_folder(packages.arch);
    let mut linker = None;
    for program in &paths {
        let bytes = crate::read(program)?;
        let elf = elf::Elf::parse(&bytes).with_context(|| program.display().to_string())?;
        linker = linker.or(elf.interpreter()?.map(str::to_owned));
    }
    for (name, file) in elf::closure(&paths, |name| packages.library(name))? {
        tree.file(&format!("{folder}/{name}"), 0o755, &file);
    }
    for name in EMPTY_LIBRARIES {
        let file = packages.library(name).with_context(|| format!("no package of the image has {name}"))?;
        tree.file(&format!("{folder}/{name}"), 0o755, &file);
    }
    if let Some(linker) = linker {
        let name = linker.rsplit('/').next().unwrap_or_default();
        tree.file(&format!("{folder}/{name}"), 0o755, &packages.file(&format!("{folder}/{name}"))?);
        tree.link(&format!("usr{linker}"), &format!("../lib/{}/{name}", packages.arch.triplet));
    }
    Ok(())
}

/// Encodes UTC as a time zone file of version 2 (RFC 8536), which has its data twice.
fn utc_zone() -> Vec<u8> {
    // No indicators, leap seconds or transitions; one type of local time, with a name of four bytes.
    let counts = [0_u32, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
    let block = [&b"TZif2"[..], &[0; 15], &counts, &[0; 6], b"UTC\0"].concat();
    [&block[..], &block, b"\nUTC0\n"].concat()
}

/// Concatenates Mozilla's CA certificates into one bundle.
fn certificates(packages: &Packages) -> Result<Vec<u8>> {
    let mut bundle = Vec::new();
    for file in packages.below(CERTIFICATES)?.values() {
        bundle.extend(crate::read(file)?);
        if bundle.last() != Some(&b'\n') {
            bundle.push(b'\n');
        }
    }
    Ok(bundle)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_c_library_reads_the_time_zone() {
        let file = std::env::temp_dir().join(format!("localtime-{}", std::process::id()));
        std::fs::write(&file, super::utc_zone()).unwrap();
        let date = std::process::Command::new("date").env("TZ", &file).arg("+%Z %z").output().unwrap();
        std::fs::remove_file(file).unwrap();
        assert_eq!(String::from_utf8_lossy(&date.stdout), "UTC +0000\n");
    }
}
