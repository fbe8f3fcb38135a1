//! Follows `docs/install.md` with the commands of the page itself, on its two paths: one virtual server, and three
//! servers on a network. Between the commands it does only what the prose asks for, such as watching a console.

mod page;
mod reader;

use std::fs::{self, File};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::cluster::{folder, workspace};
use qemu::drivers::PidFile;
use qemu::hardware::{Boot, DEFAULT_BOARD};
use qemu::{Hardware, up};

use self::Step::{Console, Flash, PowerOn, Section, Shell};
use self::reader::Reader;
use crate::context::Context;
use crate::scenarios::operations::documents::IMAGE;

const PAGE: &str = "docs/install.md";
const CLUSTER: &str = "e2eguide";
/// The page's board takes minutes longer to build and to boot.
const BOARD: (&str, &str) = ("metal-x86_64", DEFAULT_BOARD);
const WORKING_DIRECTORY: &str = "../first-cluster";
/// Console message of a machine in maintenance mode, once per boot.
const WAITS: &str = "waiting for: cortenctl apply-config";

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Runs the commands below this heading.
    Section(&'static str),
    /// Runs the commands below this heading with the disk of this machine as their target.
    Flash(&'static str, usize),
    PowerOn(usize),
    /// Waits until this machine has entered maintenance mode so many times.
    Console(usize, usize),
    /// Runs a command that is not on the page.
    Shell(&'static str),
}

const VIRTUAL_SERVER: &[Step] = &[
    Section("1. Build the image"),
    Section("Make a working directory"),
    Section("A virtual server"),
    Console(0, 1),
    Section("From the ISO"),
    Console(0, 2),
    Section("4. Generate the configuration"),
    Section("5. Apply it"),
    Section("6. Use the cluster"),
    // The stand-in for the page's image, which no registry serves here.
    Shell("cortenctl image import $IMAGES/test-web.tar"),
    Section("Run a Deployment"),
    Section("Remove the virtual server"),
];

const THREE_SERVERS: &[Step] = &[
    Section("Make a working directory"),
    Section("Servers on a network"),
    PowerOn(0),
    Console(0, 1),
    Section("From the network"),
    Flash("From the raw image", 1),
    PowerOn(1),
    Console(0, 2),
    Console(1, 1),
    Section("4. Generate the configuration"),
    Section("5. Apply it"),
    // Stands in for a token that has expired.
    Shell(r"sed -i -E '/token:/s/\.[a-z0-9]{16}/.0000000000000000/' my-cluster/worker.yaml"),
    Section("Workers"),
    Section("6. Use the cluster"),
    Shell("until cortenctl -n $WORKER version --insecure | grep joining; do sleep 5; done"),
    Section("If a worker does not join"),
    Flash("From the raw image", 2),
    PowerOn(2),
    Console(2, 1),
    Section("Add a worker later"),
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
    let (firmware, directory) = (
        qemu::artifacts::firmware(context.artifacts.image.board.arch)?.display().to_string(),
        work.display().to_string(),
    );
    let reader = Reader::new(&work, &[BOARD, IMAGE, (WORKING_DIRECTORY, &directory), ("/usr/share/OVMF", &firmware)])?;
    let console = work.join("console.log");
    let outcome = reader::isolated(|| follow(context, &reader, VIRTUAL_SERVER, &[&console]));
    stop()?;
    outcome.with_context(|| format!("the files are left in {directory}"))?;
    Ok(fs::remove_dir_all(&work)?)
}

/// The control plane boots from the network, and two workers from the raw image.
pub fn on_three_servers(context: &Context) -> Result<()> {
    check_coverage()?;
    let hardware = Hardware { boot: Boot::Network, maintenance: true, ..Hardware::default() };
    context.on_machines(CLUSTER, 3, &hardware, |servers| {
        let mut servers = Context { cluster: servers.cluster.clone(), artifacts: servers.artifacts.clone() };
        servers.cluster.nodes[1..].iter_mut().for_each(|worker| worker.hardware.boot = Boot::Disk);
        let Context { cluster, artifacts } = &servers;
        let directory = cluster.folder.join("reader").display().to_string();
        let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address.to_string()).collect();
        let serial = qemu::hardware::serial(0);
        let mut substitutions = vec![BOARD, (WORKING_DIRECTORY, &directory), ("S4EWNX0R123456", &serial)];
        let examples = ["192.0.2.10", "192.0.2.11", "192.0.2.12"];
        substitutions.extend(examples.into_iter().zip(addresses.iter().map(String::as_str)));
        let reader = Reader::new(&cluster.folder, &substitutions)?;
        let consoles: Vec<_> = cluster.nodes.iter().map(|node| cluster.console_log(node)).collect();
        reader::isolated(|| {
            servers.driver().prepare(cluster, artifacts)?;
            cluster.nodes.iter().try_for_each(reader::route_to)?;
            follow(&servers, &reader, THREE_SERVERS, &consoles)
        })
    })
}

fn follow(context: &Context, reader: &Reader, steps: &[Step], consoles: &[impl AsRef<Path>]) -> Result<()> {
    let (Context { cluster, artifacts }, start) = (context, Instant::now());
    let take = |step| match step {
        Section(heading) => reader.shell(&reader.commands(heading)?),
        Flash(heading, machine) => {
            let node = &cluster.nodes[machine];
            let disk = cluster.disk_image(node, 0);
            reader.shell(&reader.commands(heading)?.replace("/dev/DISK", &disk.display().to_string()))?;
            // Unlike a disk, a file ends with the last write.
            Ok(File::options().write(true).open(disk)?.set_len(node.hardware.disks[0].bytes)?)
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
    fs::read_to_string(workspace().join(PAGE)).context(PAGE)
}

/// Fails unless the sections with commands are exactly those that the two paths run.
fn check_coverage() -> Result<()> {
    let steps = VIRTUAL_SERVER.iter().chain(THREE_SERVERS);
    let mut run: Vec<&str> = steps
        .filter_map(|step| match step {
            Section(heading) | Flash(heading, _) => Some(*heading),
            PowerOn(_) | Console(..) | Shell(_) => None,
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
