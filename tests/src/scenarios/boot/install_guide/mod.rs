//! Follows `docs/install/bare-metal.md` with the commands of the page itself, on its three paths: the short way with
//! one command, step by step, and a virtual server. Between the commands it does only what the prose asks for, such as
//! watching a console.
//!
//! The short way follows `--from-release`, and then boots the release's ISO for servers.

mod page;
mod reader;

use std::fs::{self, File};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::cluster::folder;
use qemu::drivers::PidFile;
use qemu::hardware::{Boot, DEFAULT_BOARD};
use qemu::{Hardware, up};

use self::Step::{Console, Flash, Interrupt, PowerOn, Section, Shell};
use self::reader::Reader;
use crate::context::Context;
use crate::scenarios::operations::documents::IMAGE;

const PAGE: &str = "docs/install/bare-metal.md";
const CLUSTER: &str = "e2eguide";
/// The page's board takes minutes longer to build and to boot.
const BOARD: (&str, &str) = ("metal-x86_64", DEFAULT_BOARD);
const WORKING_DIRECTORY: &str = "../first-cluster";
/// The reader has no terminal to answer on.
const AGREED: (&str, &str) = ("cortenctl cluster ", "cortenctl --yes cluster ");
const EXAMPLE_ADDRESSES: [&str; 3] = ["192.0.2.10", "192.0.2.11", "192.0.2.12"];
/// Console message of a machine in maintenance mode, once per boot.
const WAITS: &str = "waiting for: cortenctl apply-config";

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Runs the commands below this heading.
    Section(&'static str),
    /// Runs the commands below this heading with the disk of this machine as their target.
    Flash(&'static str, usize),
    /// Runs the command below this heading, and kills it when it prints this text.
    Interrupt(&'static str, &'static str),
    PowerOn(usize),
    /// Waits until this machine has entered maintenance mode so many times.
    Console(usize, usize),
    /// Runs a command that is not on the page.
    Shell(&'static str),
}

/// Keeps the cluster out of the kubeconfig of whoever runs the test.
const OWN_KUBECONFIG: Step = Shell("export KUBECONFIG=$PWD/kubeconfig");

/// No console is watched, since the command waits for the machines.
const SHORT_WAY: &[Step] = &[
    OWN_KUBECONFIG,
    PowerOn(0),
    PowerOn(1),
    PowerOn(2),
    Interrupt("Create the cluster with one command", "writing and verifying"),
    Section("Create the cluster with one command"),
    Section("Connect to the cluster"),
    Shell("[ $(kubectl get nodes | grep -cw Ready) = 3 ]"),
    Shell("[ $(cortenctl disks | grep -c 'Corten with data, boot medium') = 3 ]"),
];

const VIRTUAL_SERVER: &[Step] = &[
    Section("Build the image from source"),
    Section("Use the files that you built"),
    OWN_KUBECONFIG,
    Section("Try the installation in a QEMU virtual machine"),
    Section("Connect to the cluster"),
    // The stand-in for the page's image, which no registry serves here.
    Shell("cortenctl image import $(dirname $IMAGE)/test-web.tar"),
    Section("Run a Deployment"),
    Section("Remove the virtual machine"),
];

const THREE_SERVERS: &[Step] = &[
    Section("1. Locate the image files"),
    // This build takes the place of a release's files.
    Section("Use the files that you built"),
    Section("2. Boot the servers"),
    PowerOn(0),
    Console(0, 1),
    Section("Install after a network boot"),
    Flash("Write the raw image to a disk", 1),
    PowerOn(1),
    Console(0, 2),
    Console(1, 1),
    Section("4. Generate the machine configuration"),
    Section("5. Apply the configuration"),
    // Stands in for a token that has expired.
    Shell(r"sed -i -E '/token:/s/\.[a-z0-9]{16}/.0000000000000000/' my-cluster/worker.yaml"),
    Section("Configure the worker nodes"),
    Section("6. Bootstrap the cluster and get a kubeconfig"),
    Shell("until cortenctl -n $WORKER version --insecure | grep joining; do sleep 5; done"),
    Section("A worker node does not join the cluster"),
    PowerOn(2),
    Console(2, 1),
    Shell("export SERVER=10.0.2.17"),
    Section("Install from the ISO"),
    Console(2, 2),
    Section("Join a worker node later with a new token"),
    Shell("until [ $(kubectl get nodes | grep -cw Ready) = 3 ]; do sleep 5; done; kubectl get nodes -o wide"),
];

/// The machine is the page's own, started by its QEMU command.
pub fn on_virtual_server(context: &Context) -> Result<()> {
    check_coverage()?;
    let work = folder("e2efirst");
    let stop = || PidFile::new(work.join("qemu.pid"), "qemu.pid").kill();
    stop()?;
    let _ = fs::remove_dir_all(&work);
    fs::create_dir_all(&work)?;
    let firmware = qemu::artifacts::firmware(context.artifacts.image.board.arch)?.display().to_string();
    let directory = work.display().to_string();
    let reader =
        Reader::new(&work, &[BOARD, IMAGE, AGREED, (WORKING_DIRECTORY, &directory), ("/usr/share/OVMF", &firmware)])?;
    let console = work.join("console.log");
    let outcome = reader::isolated(|| follow(context, &reader, VIRTUAL_SERVER, &[&console]));
    stop()?;
    outcome.with_context(|| format!("the files are left in {directory}"))?;
    Ok(fs::remove_dir_all(&work)?)
}

/// The control plane boots from the network, one worker from the raw image and one from the ISO.
pub fn on_three_servers(context: &Context) -> Result<()> {
    check_coverage()?;
    let hardware = Hardware { boot: Boot::Network, maintenance: true, ..Hardware::default() };
    context.on_machines(CLUSTER, 3, &hardware, |servers| {
        let mut servers = Context { cluster: servers.cluster.clone(), artifacts: servers.artifacts.clone() };
        servers.cluster.nodes[1].hardware.boot = Boot::Disk;
        servers.cluster.nodes[2].hardware.boot = Boot::Cd;
        let directory = servers.cluster.folder.join("reader").display().to_string();
        let serial = qemu::hardware::serial(0);
        let substitutions = [BOARD, (WORKING_DIRECTORY, &directory), ("S4EWNX0R123456", &serial)];
        on_network(&servers, &substitutions, "", THREE_SERVERS)
    })
}

/// Three blank servers boot the ISO, and one command makes them a cluster.
pub fn short_way(context: &Context) -> Result<()> {
    let steps: Vec<Step> = SHORT_WAY.iter().copied().filter(|step| !matches!(step, Interrupt(..))).collect();
    from_iso(context, &steps)
}

/// The command is killed during the installation, and run again.
pub fn short_way_resumed(context: &Context) -> Result<()> {
    from_iso(context, SHORT_WAY)
}

fn from_iso(context: &Context, steps: &[Step]) -> Result<()> {
    check_coverage()?;
    // Without a release, the QEMU board stands in for the guide's, which takes longer to build and to boot.
    let board = if crate::runner::options().from_release.is_some() { BOARD.0 } else { BOARD.1 };
    let hardware = Hardware { board: board.to_owned(), boot: Boot::Cd, maintenance: true, ..Hardware::default() };
    context.on_machines(CLUSTER, 3, &hardware, |servers| {
        let directory = servers.cluster.folder.join("reader");
        fs::create_dir_all(&directory)?;
        std::os::unix::fs::symlink(servers.artifacts.cortenctl(), directory.join("cortenctl"))?;
        let mut patch = serde_json::json!({});
        qemu::setup::allow_for_emulation(&mut patch["cluster"]);
        // The patch takes the place of the worker, since a fourth emulated machine is too much for a small host.
        let patch = format!("--config-patch-control-plane '{patch}'");
        let substitutions = [AGREED, ("--worker 192.0.2.13", &patch), ("/dev/nvme0n1", "/dev/vda")];
        on_network(servers, &substitutions, &format!("cd '{}'; export PATH=$PWD:$PATH", directory.display()), steps)
    })
}

/// Follows the steps on a host that reaches the servers at their own addresses, in a shell that has run `prologue`.
fn on_network(servers: &Context, substitutions: &[(&str, &str)], prologue: &str, steps: &[Step]) -> Result<()> {
    let Context { cluster, artifacts } = servers;
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address.to_string()).collect();
    let mut substitutions = substitutions.to_vec();
    substitutions.extend(EXAMPLE_ADDRESSES.into_iter().zip(addresses.iter().map(String::as_str)));
    let reader = Reader::new(&cluster.folder, &substitutions)?;
    let consoles: Vec<_> = cluster.nodes.iter().map(|node| cluster.console_log(node)).collect();
    reader::isolated(|| {
        servers.driver().prepare(cluster, artifacts)?;
        cluster.nodes.iter().try_for_each(reader::route_to)?;
        reader.shell(prologue)?;
        follow(servers, &reader, steps, &consoles)
    })
}

fn follow(context: &Context, reader: &Reader, steps: &[Step], consoles: &[impl AsRef<Path>]) -> Result<()> {
    let Context { cluster, artifacts } = context;
    let start = Instant::now();
    let take = |step| match step {
        Section(heading) => reader.shell(&reader.commands(heading)?),
        Flash(heading, machine) => {
            let node = &cluster.nodes[machine];
            let disk = cluster.disk_image(node, 0);
            reader.shell(&reader.commands(heading)?.replace("/dev/DISK", &disk.display().to_string()))?;
            // Unlike a disk, a file ends with the last write.
            Ok(File::options().write(true).open(disk)?.set_len(node.hardware.disks[0].bytes)?)
        }
        Interrupt(heading, text) => {
            let command = reader.commands(heading)?;
            reader.shell(&format!("exec 3< <(exec {command}); grep -m1 '{text}' <&3; kill -9 $!; exec 3<&-"))
        }
        PowerOn(machine) => context.driver().power_on(cluster, &cluster.nodes[machine], artifacts),
        Console(machine, times) => {
            let waited = context.eventually("maintenance mode", || {
                let found = String::from_utf8_lossy(&fs::read(&consoles[machine])?).matches(WAITS).count();
                ensure!(found >= times, "the console says {WAITS:?} {found} times");
                Ok(())
            });
            waited.map(drop)
        }
        Shell(script) => reader.shell(script),
    };
    steps.iter().try_for_each(|step| {
        up::progress(start, &format!("{step:?}"));
        take(*step).with_context(|| format!("{step:?}"))
    })
}

fn read_page() -> Result<String> {
    fs::read_to_string(image::workspace_root().join(PAGE)).context(PAGE)
}

/// Fails unless the sections with commands are exactly those that the paths run.
fn check_coverage() -> Result<()> {
    let steps = VIRTUAL_SERVER.iter().chain(THREE_SERVERS).chain(SHORT_WAY);
    let mut run: Vec<&str> = steps
        .filter_map(|step| match step {
            Section(heading) | Flash(heading, _) => Some(*heading),
            Interrupt(..) | PowerOn(_) | Console(..) | Shell(_) => None,
        })
        .collect();
    let page = read_page()?;
    for (heading, script) in page::sections(&page) {
        ensure!(run.contains(&heading), "{PAGE}: no scenario runs the commands below {heading:?}:\n{script}");
        run.retain(|other| *other != heading);
    }
    ensure!(run.is_empty(), "{PAGE} has no commands below {run:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_command_of_the_guide_is_run() {
        super::check_coverage().unwrap();
    }
}
