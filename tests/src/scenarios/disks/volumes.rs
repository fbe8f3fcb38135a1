//! User volumes and kernel arguments on a UEFI machine: both survive a reboot, and a foreign disk stays as it was.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use disk_layout::{MIB, esp, ext4, xfs};
use qemu::hardware::{Boot, Controller, Disk, serial};
use qemu::kubectl::output;
use qemu::{Hardware, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::boot::flash::{node_status, switch_off};
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::pods::local_storage;
use crate::support::digest;

const SYSTEM: Disk = Disk { bytes: 8 << 30, ..Disk::new(Controller::Virtio) };
/// Too small for XFS.
const OTHER: Disk = Disk { bytes: 128 * MIB, ..SYSTEM };
const LARGER: Disk = Disk { bytes: 320 * MIB, ..SYSTEM };
/// Indexes of the disks after the system disk. The last two start with foreign data.
const BLANK: usize = 1;
const WIPED: usize = 2;
const FOREIGN: usize = 3;
const ARGUMENTS: [&str; 2] = ["hugepages=2", "transparent_hugepage=madvise"];

pub fn run(context: &Context) -> Result<()> {
    let disks = vec![SYSTEM, OTHER, LARGER, OTHER];
    let hardware = Hardware { boot: Boot::Disk, disks, maintenance: true, ..Hardware::default() };
    context.on_machine("e2evolumes", &hardware, |machine| {
        let image = |index| machine.cluster.disk_image(machine.node(), index);
        for (index, disk) in [(WIPED, LARGER), (FOREIGN, OTHER)] {
            fs::write(image(index), b"XFSB")?;
            File::options().write(true).open(image(index))?.set_len(disk.bytes)?;
        }
        let before = digest::of_file(&image(FOREIGN))?;
        first_configuration(machine)?;
        more_volumes(machine)?;
        unsigned_addon_is_refused(machine)?;
        local_storage::fill_user_volume(machine, "data")?;
        reboot_with_more_arguments(machine)?;
        local_storage::read_user_volume(machine, "data")?;
        removal(machine)?;
        switch_off(machine)?;
        ensure!(digest::of_file(&image(FOREIGN))? == before, "the foreign disk has changed");
        // Both disks had volumes of claims in use.
        super::data::is_clean_xfs(machine)?;
        let mut head = vec![0; ext4::HEAD_BYTES];
        File::open(image(BLANK))?.read_exact_at(&mut head, MIB)?;
        ensure!(ext4::is_clean(&head), "the volume was not unmounted at shutdown");
        File::open(image(WIPED))?.read_exact_at(&mut head, MIB)?;
        ensure!(xfs::has_known_features(&head), "the larger volume is no XFS with the known features");
        let addons =
            output(Command::new("mdir").arg("-i").arg(format!("{}@@1M", image(0).display())).arg("::loader/addons"))?;
        ensure!(!addons.contains("corten"), "the ESP still has the addon:\n{addons}");
        Ok(())
    })
}

fn first_configuration(machine: &Context) -> Result<()> {
    let start = Instant::now();
    up::boot(&machine.cluster, &machine.artifacts, start)?;
    let settings = json!({"machine": {"kernel": {"args": [ARGUMENTS[0]]}, "volumes": [volume("data", BLANK, false)]}});
    let mut arguments = up::apply_config_arguments(&machine.cluster, machine.node());
    arguments.extend(["-p".to_owned(), settings.to_string()]);
    let answer = machine.cortenctl(&arguments.iter().map(String::as_str).collect::<Vec<_>>())?;
    contains(&answer, "volume data: formats /dev/")?;
    contains(&answer, "take effect at the next boot")?;
    up::wait_until_ready(&machine.cluster, &machine.artifacts, start)?;
    contains(&machine.console(), "the running kernel lacks arguments of machine.kernel.args")?;
    machine.prepare()
}

fn more_volumes(machine: &Context) -> Result<()> {
    let with = |other: Value| json!({"volumes": [volume("data", BLANK, false), other]});
    refused(patch(machine, &with(volume("more", FOREIGN, false)), &[]), "xfs) is not blank")?;
    refused(patch(machine, &with(volume("more", 0, true)), &[]), "is the system disk")?;
    refused(patch(machine, &all_volumes(), &["--mode", "try"]), "cannot revert")?;
    contains(&patch(machine, &all_volumes(), &["--dry-run"])?, &format!("serial {}, xfs)", serial(WIPED)))?;
    contains(&patch(machine, &all_volumes(), &[])?, "volume missing is not mounted")?;
    contains(&machine.cortenctl(&["disks"])?, "volume more, in use")?;
    for name in ["data", "more"] {
        in_pod(machine, name, &["write", "/volume/file", &format!("kept on {name}")])?;
    }
    machine.apply(&pod("missing", &["write", "/volume/file", "lost"]))?;
    let waits = || contains(&machine.kubectl("get events")?.to_lowercase(), "read-only filesystem");
    machine.eventually("the event of a pod whose volume is missing", waits)?;
    machine.kubectl("delete pod missing --now").map(drop)
}

/// The machine looks for a signature last, so it has found its own arguments in the output of `gen addon`.
fn unsigned_addon_is_refused(machine: &Context) -> Result<()> {
    let addon = STANDARD.encode(fs::read(gen_addon(machine, &ARGUMENTS)?)?);
    let kernel = json!({"kernel": {"args": ARGUMENTS, "signedAddon": addon}});
    let config = machine.cluster.machine_config(machine.node()).display().to_string();
    let validation = machine.cortenctl(&["validate", "-f", &config, "-p", &json!({"machine": kernel}).to_string()]);
    refused(validation, "signedAddon has no signature")?;
    refused(patch(machine, &kernel, &[]), "signedAddon has no signature")
}

/// Returns the path of a new, unsigned addon with these arguments.
pub fn gen_addon(machine: &Context, arguments: &[&str]) -> Result<PathBuf> {
    let stub = machine.artifacts.image.root_folder.join(esp::ADDON_STUB.trim_start_matches('/'));
    let config = machine.cluster.machine_config(machine.node());
    let addon = machine.cluster.folder.join("addon.efi");
    let files = [("--file", &config), ("--stub", &stub), ("--output", &addon)];
    let [config, stub, out] = files.map(|(flag, file)| format!("{flag}={}", file.display()));
    let settings = json!({"machine": {"kernel": {"args": arguments}}}).to_string();
    machine.cortenctl(&["gen", "addon", &config, &stub, &out, "-p", &settings])?;
    Ok(addon)
}

fn reboot_with_more_arguments(machine: &Context) -> Result<()> {
    let kernel = json!({"kernel": {"args": ARGUMENTS}});
    contains(&patch(machine, &kernel, &["--dry-run"])?, "a reboot is needed to change machine.kernel.args")?;
    let before = node_status(machine, "nodeInfo.bootID")?;
    let start = Instant::now();
    patch(machine, &kernel, &["--mode", "reboot"])?;
    machine.eventually("another boot", || {
        ensure!(node_status(machine, "nodeInfo.bootID")? != before, "still boot {before}");
        Ok(())
    })?;
    up::wait_until_ready(&machine.cluster, &machine.artifacts, start)?;
    let seen = in_pod(machine, "data", &["cat", "/proc/cmdline", "/volume/file"])?;
    contains(&seen, &ARGUMENTS.join(" "))?;
    contains(&seen, "kept on data")
}

/// A volume that is removed and added again has its data, although `wipe` is set.
fn removal(machine: &Context) -> Result<()> {
    contains(&patch(machine, &json!({"volumes": [volume("data", BLANK, false)]}), &[])?, "more: is unmounted")?;
    let disks = machine.cortenctl(&["disks"])?;
    ensure!(disks.contains("volume more") && !disks.contains("volume more, in use"), "still mounted:\n{disks}");
    contains(&patch(machine, &all_volumes(), &[])?, "volume more: keeps the data")?;
    contains(&in_pod(machine, "more", &["cat", "/volume/file"])?, "kept on more")?;
    patch(machine, &json!({"kernel": null}), &[]).map(drop)
}

fn volume(name: &str, disk: usize, wipe: bool) -> Value {
    json!({"name": name, "diskSelector": {"serial": serial(disk)}, "wipe": wipe})
}

fn all_volumes() -> Value {
    json!({"volumes": [volume("data", BLANK, false), volume("more", WIPED, true), volume("missing", 9, false)]})
}

pub fn patch(machine: &Context, section: &Value, flags: &[&str]) -> Result<String> {
    machine.cortenctl(&[&["patch", "--patch", &json!({"machine": section}).to_string()], flags].concat())
}

/// Renders a pod that has the name of the user volume that it mounts.
fn pod(volume: &str, args: &[&str]) -> String {
    let container = json!({
        "name": "c", "image": "corten.local/test-web:v1", "args": args, "securityContext": {"runAsUser": 0},
        "volumeMounts": [{"name": "v", "mountPath": "/volume"}],
    });
    let volumes =
        json!([{"name": "v", "hostPath": {"path": format!("/var/mnt/{volume}"), "type": "DirectoryOrCreate"}}]);
    let spec = json!({"restartPolicy": "Never", "containers": [container], "volumes": volumes});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": volume}, "spec": spec}).to_string()
}

/// Runs the test program with a user volume at /volume, and returns its output.
pub(super) fn in_pod(machine: &Context, volume: &str, args: &[&str]) -> Result<String> {
    machine.eventually("the default service account", || machine.apply(&pod(volume, args)).map(drop))?;
    machine.kubectl(&format!("wait --for=jsonpath={{.status.phase}}=Succeeded pod/{volume} --timeout=300s"))?;
    let log = machine.kubectl(&format!("logs {volume}"))?;
    machine.kubectl(&format!("delete pod {volume} --timeout=120s"))?;
    Ok(log)
}
