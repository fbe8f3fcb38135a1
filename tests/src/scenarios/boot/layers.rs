//! Driver layers: a machine refuses those that it must not trust, mounts the others at once, and keeps them.
//!
//! The recipes are in `tests/layers/`.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use image::assets::{Release, STORAGE_LAYER};
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use qemu::hardware::Boot;
use qemu::kubectl::output;
use qemu::{DriverName, Hardware, up};
use serde_json::json;

use super::upgrade::images::{Images, find};
use super::upgrade::server;
use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::disks::volumes::patch;
use crate::scenarios::operations::inspect::rows;
use crate::scenarios::pods::runtime_features;
use crate::support::inspector::{self, with_inspector};

/// Covers all that needs no kernel of its own.
pub fn in_namespaces(context: &Context) -> Result<()> {
    context.on_cluster("e2elayers", 1.into(), |machine| {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        let site = Site::open(machine)?;
        let stock = build(machine, "stock")?;
        refusals(&site, &stock)?;

        println!("  adding layers from a web server and from a registry");
        let mut layers = [("stock", site.publish("stock", &stock)?), ("firmware", site.push_firmware()?)];
        site.configure(&layers)?;
        site.all_are_mounted(&layers)?;
        has_files(machine)?;

        println!("  runtime handlers from the configuration and from a layer");
        runtime_features::handlers(machine, &site, &layers)?;

        println!("  changing a source, and booting without the server");
        layers[0].1 = site.publish("newer", &[&stock[..], &stock[stock.len() - TRAILER..]].concat())?;
        site.configure(&layers)?;
        site.expect("stock", "outdated", "is mounted at the next boot")?;
        site.withdraw()?;
        reboot(machine, || Ok(()))?;
        contains(&machine.cortenctl(&["boot-report"])?, "stock: mounted; firmware: mounted")?;
        damaged_on_disk(&site, &layers, &stock)
    })
}

/// Under Secure Boot, whose `db` makes the kernel trust the owner's modules.
pub fn in_qemu(context: &Context) -> Result<()> {
    let hardware = Hardware { boot: Boot::Disk, secure_boot: true, ..Hardware::default() };
    context.on_machine("e2elayers", &hardware, |machine| {
        // Before the boot, which must not compete with the compiler.
        let stock = build(machine, "stock")?;
        let driver = build(machine, "driver")?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        let site = Site::open(machine)?;
        refusals(&site, &stock)?;

        println!("  adding Debian's module and the owner's, and then its firmware");
        let mut layers = vec![("stock", site.publish("stock", &stock)?), ("driver", site.publish("driver", &driver)?)];
        site.configure(&layers)?;
        site.all_are_mounted(&layers)?;
        kernel_says(machine, "Direct firmware load for corten/test.bin failed")?;
        layers.push(("firmware", site.push_firmware()?));
        site.configure(&layers)?;
        site.all_are_mounted(&layers)?;
        kernel_says(machine, BOUND)?;
        contains(&has_files(machine)?, "crc32_pclmul")?;

        patch(machine, &json!({"kernel": {"modules": [{"name": "tcp_vegas"}]}}), &["--mode", "no-reboot"])?;
        upgrade(&site, &layers, &[("stock", &stock), ("driver", &driver)])?;
        // The kernel is in truth the old one, for which the new source of `driver` has no build.
        let report = machine.cortenctl(&["boot-report"])?;
        contains(&report, "stock: mounted; driver: the new image is being fetched; firmware: mounted")?;
        site.expect("driver", "outdated", "an earlier image is used instead")?;
        kernel_says(machine, BOUND)?;
        has_configured_module(machine)?;
        roll_back(&site)
    })
}

/// Follows `docs/hardware/layers.md` with the shipped recipe, as far as that goes without a GPU.
pub fn nvidia(context: &Context) -> Result<()> {
    let board = "metal-x86_64";
    let hardware = Hardware { board: board.to_owned(), boot: Boot::Disk, secure_boot: true, ..Hardware::default() };
    context.on_machine("e2envidia", &hardware, |machine| {
        println!("  compiling NVIDIA's driver, which takes minutes");
        let mut command = Command::new(image::host_binaries(&["image"])?.join("image"));
        command.args([board, "--layer", "layers/nvidia.toml", "--secure-boot", ".corten/test-keys"]);
        let printed = output(command.current_dir(image::workspace_root()))?;
        let layer = fs::read(printed.trim()).with_context(|| format!("the layer {printed:?}"))?;
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;

        println!("  adding the layer of {} MB", layer.len() / 1_000_000);
        let site = Site::open(machine)?;
        let layers = [("nvidia", site.publish("nvidia", &layer)?)];
        site.configure(&layers)?;
        site.all_are_mounted(&layers)?;
        machine.prepare()?;
        with_inspector(machine, || {
            let library = |name: &str| format!("lib/{}/{name}", machine.artifacts.image.board.arch.triplet);
            for file in [library("libcuda.so.1"), library("libnvidia-ml.so.1"), "bin/nvidia-smi".to_owned()] {
                inspector::run(machine, &["stat", &format!("/proc/1/root/run/corten/layers/nvidia/usr/{file}")])?;
            }
            Ok(())
        })?;

        println!("  loading the module, for which no device asks");
        patch(machine, &json!({"kernel": {"modules": [{"name": "nvidia"}]}}), &["--mode", "no-reboot"])?;
        // The module's own code says this, so the kernel has accepted its signature and resolved its symbols.
        kernel_says(machine, "NVRM: No NVIDIA GPU found")
    })
}

/// The size of the description at the end of a layer.
const TRAILER: usize = 4096;
/// The test driver's message once it has its device and its firmware.
const BOUND: &str = "bound with 19 bytes of firmware";

fn refusals(site: &Site, stock: &[u8]) -> Result<()> {
    println!("  a missing file, a foreign signature, another kernel and a flipped byte");
    let refuse = |source: &str, reason: &str| {
        site.configure(&[("stock", source.to_owned())])?;
        site.expect("stock", "failed", reason)
    };
    let source = site.publish("refused", stock)?;
    let missing = json!({"layers": [{"name": "stock", "source": source.replace("refused", "missing")}]});
    contains(&patch(site.machine, &missing, &["--mode", "no-reboot"])?, "layer stock: ")?;
    site.expect("stock", "failed", "404")?;

    let file = site.file("refused", &site.kernel);
    let key = site.machine.cluster.folder.join("foreign.key");
    let key = key.display().to_string();
    site.machine.cortenctl(&["gen", "upgrade-key", "--key", &key])?;
    site.machine.cortenctl(&["gen", "manifest", &file.display().to_string(), "--key", &key])?;
    refuse(&source, "no valid signature")?;

    refuse(&site.publish("other", &for_next_kernel(stock)?)?, "was built for the kernel 9.")?;

    let source = site.publish("flipped", stock)?;
    flip(&site.file("flipped", &site.kernel))?;
    refuse(&source, "the fetched image does not have the size and SHA-256")?;
    refused(site.machine.cortenctl(&["health"]), "layers")?;
    contains(&site.machine.cortenctl(&["events"])?, "layer stock: the fetched image")
}

/// Checks the mounts and their contents from a pod, and returns the kernel's list of modules if it has one.
fn has_files(machine: &Context) -> Result<String> {
    machine.prepare()?;
    let mut modules = String::new();
    with_inspector(machine, || {
        let cat = |path: &str| inspector::run(machine, &["cat", path]);
        contains(&cat("/proc/1/mountinfo")?, "/run/corten/layers/stock ro,nosuid,nodev")?;
        let layers = "/proc/1/root/run/corten/layers";
        contains(&cat(&format!("{layers}/firmware/usr/lib/firmware/corten/test.bin"))?, "firmware of a test")?;
        let triplet = machine.artifacts.image.board.arch.triplet;
        inspector::run(machine, &["stat", &format!("{layers}/stock/usr/lib/{triplet}/libbz2.so.1.0")])?;
        inspector::run(machine, &["stat", &format!("{layers}/stock/usr/share/doc/bzip2/copyright")])?;
        modules = cat("/proc/modules").unwrap_or_default();
        Ok(())
    })?;
    Ok(modules)
}

/// The boot has found a module of `machine.kernel.modules` in its layer at the first attempt, with its soft dependency.
fn has_configured_module(machine: &Context) -> Result<()> {
    let report = machine.cortenctl(&["boot-report"])?;
    let stage = report.lines().find(|line| line.contains("kernel modules"));
    contains(stage.with_context(|| format!("no modules in the boot report:\n{report}"))?, "1 applied")?;
    with_inspector(machine, || {
        let modules = inspector::run(machine, &["cat", "/proc/modules"])?;
        ["tcp_vegas ", "tcp_westwood "].into_iter().try_for_each(|name| contains(&modules, name))
    })
}

/// A stored image that has changed is not mounted. The machine boots, and fetches it again once it can.
fn damaged_on_disk(site: &Site, layers: &[(&str, String)], stock: &[u8]) -> Result<()> {
    println!("  booting with a damaged image");
    let machine = site.machine;
    reboot(machine, || {
        let folder = machine.cluster.folder.join(format!("{}.var/lib/layers", machine.node().name));
        let mut files: Vec<PathBuf> = fs::read_dir(folder)?.flatten().map(|entry| entry.path()).collect();
        files.retain(|file| file.extension().is_some_and(|ending| ending == "layer"));
        files.sort();
        ensure!(files.len() == 2, "the image of the earlier source should be gone: {files:?}");
        flip(&files[1])
    })?;
    contains(&machine.cortenctl(&["boot-report"])?, "stock: the stored image does not have the size and SHA-256")?;
    site.publish("newer", stock)?;
    site.all_are_mounted(layers)?;
    site.configure(&layers[1..])?;
    site.expect("stock", "outdated", "no longer configured")
}

/// The new image only claims to have another kernel. So it needs other layers before the upgrade, and the stored ones
/// after it, which the server then no longer has. The source of `driver` becomes the fixed address of its new build.
fn upgrade(site: &Site, sources: &[(&str, String)], layers: &[(&str, &[u8])]) -> Result<()> {
    println!("  upgrading, first without layers for the new kernel");
    let machine = site.machine;
    let image = site.images.sign_for_secure_boot("next", &site.images.with_digit("CORTEN_KERNEL=", 9)?)?;
    let upgrade = |flags: &[&str]| machine.cortenctl(&[&["upgrade", "--no-drain", "--image", &image], flags].concat());
    refused(upgrade(&[]), "layers are missing for the kernel \"9.")?;
    upgrade(&["--skip-missing-layers", "--dry-run"])?;

    site.withdraw()?;
    let kernel = format!("9{}", &site.kernel[1..]);
    for (name, layer) in layers {
        site.sign(&site.file(name, &kernel), &for_next_kernel(layer)?)?;
    }
    let mut sources = sources.to_vec();
    for (_, source) in sources.iter_mut().filter(|(name, _)| *name == "driver") {
        *source = source.replace("{kernel}", &kernel);
    }
    site.configure(&sources)?;
    site.expect("driver", "outdated", "was built for the kernel 9.")?;
    contains(&upgrade(&[])?, "in slot b is marked good")?;
    // Two for the kernel of each slot, and the firmware for both.
    with_inspector(machine, || {
        let files = inspector::run(machine, &["node", "exposure", "/var/lib/layers"])?;
        ensure!(files.lines().filter(|line| line.ends_with(".layer")).count() == 5, "stored are:\n{files}");
        Ok(())
    })
}

/// The old kernel gets its layers from the disk, also the one whose source has changed since.
fn roll_back(site: &Site) -> Result<()> {
    println!("  rolling back without the server");
    site.withdraw()?;
    contains(&site.machine.cortenctl(&["rollback", "--no-drain"])?, "in slot a is marked good")?;
    site.expect("stock", "mounted", "")?;
    site.expect("firmware", "mounted", "")?;
    site.expect("driver", "outdated", "an earlier image is used instead")?;
    kernel_says(site.machine, BOUND)
}

fn kernel_says(machine: &Context, text: &str) -> Result<()> {
    machine.eventually(text, || contains(&machine.cortenctl(&["dmesg"])?, text)).map(drop)
}

fn reboot(machine: &Context, meanwhile: impl FnOnce() -> Result<()>) -> Result<()> {
    machine.driver().power_off(&machine.cluster, machine.node())?;
    meanwhile()?;
    machine.boot_again()
}

fn flip(file: &Path) -> Result<()> {
    let mut bytes = fs::read(file)?;
    bytes[TRAILER / 2] ^= 1;
    Ok(fs::write(file, bytes)?)
}

/// Changes the first digit of the kernel release that a layer names.
fn for_next_kernel(layer: &[u8]) -> Result<Vec<u8>> {
    let field = b"\"kernel\":\"";
    let mut layer = layer.to_vec();
    let at = find(&layer, field, layer.len() - TRAILER)? + field.len();
    layer[at] = b'9';
    Ok(layer)
}

pub fn build(machine: &Context, recipe: &str) -> Result<Vec<u8>> {
    let image = &machine.artifacts.image;
    let board = image.board.name.clone();
    let secure_boot = image.secure_boot.clone();
    let recipe = image::workspace_root().join(format!("tests/layers/{recipe}.toml"));
    Ok(fs::read(image::build_layer(&image::Request { board, secure_boot, ..Default::default() }, &recipe)?)?)
}

/// A web server with signed layers, and the machine that trusts their key.
pub struct Site<'a> {
    machine: &'a Context,
    images: Images<'a>,
    folder: PathBuf,
    url: String,
    /// The release of the machine's kernel, as file names have it.
    kernel: String,
}

impl<'a> Site<'a> {
    pub fn open(machine: &'a Context) -> Result<Self> {
        let images = Images::new(machine)?;
        let folder = machine.cluster.folder.join("site");
        images.trust()?;
        fs::create_dir(&folder)?;
        let (listener, url) = listen(machine)?;
        server::directory(listener, folder.clone());
        let kernel = fs::read_link(machine.artifacts.image.root_folder.join("usr/lib/modules/corten"))?;
        Ok(Self { machine, images, folder, url, kernel: kernel.display().to_string().replace('+', "_") })
    }

    fn file(&self, name: &str, kernel: &str) -> PathBuf {
        self.folder.join(format!("{name}-{kernel}.layer"))
    }

    fn sign(&self, file: &Path, layer: &[u8]) -> Result<()> {
        self.images.sign_as(file, layer).map(drop)
    }

    /// Offers a layer for the machine's kernel, and returns its source.
    pub fn publish(&self, name: &str, layer: &[u8]) -> Result<String> {
        self.sign(&self.file(name, &self.kernel), layer)?;
        Ok(format!("{}/{name}-{{kernel}}.layer", self.url))
    }

    /// Offers the layer `storage` of a release with its own manifest, and returns its source. From now on, the machine
    /// trusts only the key of the release.
    pub fn publish_storage_of(&self, release: &Release) -> Result<String> {
        let layer = release.signed_file(&self.machine.node().hardware.board, STORAGE_LAYER)?;
        fs::copy(&layer, self.folder.join("storage.layer"))?;
        fs::copy(layer.with_added_extension("manifest"), self.folder.join("storage.layer.manifest"))?;
        self.machine.cortenctl(&["patch", "-p", &release.trust()?])?;
        Ok(format!("{}/storage.layer", self.url))
    }

    /// Offers the layer `firmware` in a registry, and returns its source.
    fn push_firmware(&self) -> Result<String> {
        let file = self.images.sign_as(&self.file("firmware", "any"), &build(self.machine, "firmware")?)?;
        for (name, bytes) in server::registry_files(&self.images.oci(&file)?)? {
            fs::write(self.folder.join(name), bytes)?;
        }
        let mirror = json!({"endpoints": [self.url], "dialTimeout": "30s"});
        patch(self.machine, &json!({"registries": {"mirrors": {"images.invalid": mirror}}}), &[])?;
        Ok("oci://images.invalid/firmware:1".to_owned())
    }

    fn withdraw(&self) -> Result<()> {
        fs::read_dir(&self.folder)?.try_for_each(|entry| Ok(fs::remove_file(entry?.path())?))
    }

    pub fn configure(&self, layers: &[(&str, String)]) -> Result<()> {
        let layers: Vec<_> = layers.iter().map(|(name, source)| json!({"name": name, "source": source})).collect();
        let patch = json!({"machine": {"layers": layers}}).to_string();
        let apply = |node| self.machine.cortenctl_on(node, &["patch", "--mode", "no-reboot", "-p", &patch]).map(drop);
        self.machine.cluster.nodes.iter().try_for_each(apply)
    }

    fn expect(&self, name: &str, state: &str, message: &str) -> Result<()> {
        let found = self.machine.eventually(&format!("the layer {name} to be {state}"), || {
            let rows = rows(self.machine, "get layers")?;
            let rows: Vec<_> = rows.iter().filter(|row| row["name"] == name).collect();
            ensure!(rows.len() == self.machine.cluster.nodes.len(), "not every machine lists it: {rows:?}");
            for row in rows {
                let has_message = row["message"].as_str().unwrap_or_default().contains(message);
                ensure!(row["state"] == state && has_message, "{row}");
            }
            Ok(())
        });
        found.map(drop)
    }

    pub fn all_are_mounted(&self, layers: &[(&str, String)]) -> Result<()> {
        layers.iter().try_for_each(|(name, _)| self.expect(name, "mounted", ""))
    }
}

/// Opens a port that the machine can reach, and returns it with its URL there.
fn listen(machine: &Context) -> Result<(TcpListener, String)> {
    let (listener, host) = if machine.cluster.driver == DriverName::Namespace || machine.cluster.is_bridged {
        let bind = || TcpListener::bind((BRIDGE_ADDRESS, 0));
        (linux::netns::run_in(&segment(&machine.cluster), bind)??, BRIDGE_ADDRESS)
    } else {
        (TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?, server::HOST)
    };
    let url = format!("http://{host}:{}", listener.local_addr()?.port());
    Ok((listener, url))
}
