//! `cargo up`, `down`, `link` and `power`, and the helper processes of the drivers.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use qemu::drivers::namespace::node;
use qemu::hardware::{Boot, Card, DEFAULT_BOARD, Hardware, VIRTIO_CARD};
use qemu::operate::{self, Change, Power, Target};
use qemu::{DriverName, Size};

/// Manage local test clusters.
#[derive(Parser)]
#[command(name = "cargo", bin_name = "cargo", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Build the image, boot a cluster and print the path of its kubeconfig.
    Up(Up),
    /// Stop a cluster and delete its data.
    Down {
        /// Name of the cluster.
        #[arg(long, default_value = "dev")]
        name: String,
    },
    /// Show, cut, degrade or heal the cable between a QEMU machine and the switch.
    Link {
        #[command(flatten)]
        target: Target,
        /// Index of the network card.
        #[arg(long, global = true, default_value_t = 0)]
        card: usize,
        #[command(subcommand)]
        change: Option<Change>,
    },
    /// Switch a machine on or off, or press one of its buttons.
    Power {
        #[command(flatten)]
        target: Target,
        action: Power,
    },
    /// Run the Ethernet switch of QEMU machines.
    #[command(hide = true)]
    Switch(qemu::switch::Arguments),
    /// Run the host-side process of a namespace node.
    #[command(hide = true)]
    NamespaceNode(node::Arguments),
    /// Mount the file systems of a namespace node and execute init.
    #[command(hide = true)]
    NamespaceInit(node::Arguments),
    /// Forward loopback ports into a network namespace.
    #[command(hide = true)]
    Forward {
        /// The network namespace of the targets.
        #[arg(long)]
        namespace: PathBuf,
        /// Mapping of the form `port=address:port`; may be repeated.
        #[arg(long, value_parser = parse_forward)]
        map: Vec<(u16, SocketAddr)>,
    },
}

#[derive(clap::Args)]
struct Up {
    /// Name of the cluster.
    #[arg(long, default_value = "dev")]
    name: String,
    /// Backend that runs the nodes.
    #[arg(long, value_enum, default_value = "qemu")]
    driver: DriverName,
    /// Number of nodes to start: one control plane, and workers.
    #[arg(long, conflicts_with_all = ["control_planes", "workers"])]
    nodes: Option<u8>,
    /// Number of control-plane nodes.
    #[arg(long, default_value_t = 1)]
    control_planes: u8,
    /// Number of nodes that only run pods.
    #[arg(long, default_value_t = 0)]
    workers: u8,
    /// Board whose image the nodes boot.
    #[arg(long, default_value = DEFAULT_BOARD)]
    board: String,
    /// Boot the raw disk image with UEFI firmware instead of loading the kernel directly.
    #[arg(long)]
    uefi: bool,
    /// As --uefi, with a signed image and firmware that enrolls its test keys.
    #[arg(long)]
    secure_boot: bool,
    /// Boot without a configuration and print the command that applies one.
    #[arg(long)]
    maintenance: bool,
    /// Give each machine a software TPM.
    #[arg(long)]
    tpm: bool,
    /// Give each machine a further card on this network, which has no DHCP; may be repeated.
    #[arg(long, value_name = "NAME")]
    network: Vec<String>,
    /// Give each node of the namespace driver an XFS of this size as /var, instead of a directory of this host.
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u64).range(1..=16384))]
    xfs_data: Option<u64>,
}

impl Up {
    fn size(&self) -> Size {
        self.nodes.map_or(Size { control_planes: self.control_planes, workers: self.workers }, Size::from)
    }

    fn hardware(&self) -> Hardware {
        let Up { secure_boot, maintenance, tpm, .. } = *self;
        let boot = if self.uefi || secure_boot { Boot::Disk } else { Boot::Kernel };
        let mut hardware =
            Hardware { board: self.board.clone(), boot, secure_boot, maintenance, tpm, ..Hardware::default() };
        hardware.cards.extend(self.network.iter().map(|name| Card::new(VIRTIO_CARD).on(name)));
        hardware
    }
}

fn parse_forward(text: &str) -> Result<(u16, SocketAddr), String> {
    let (port, target) = text.split_once('=').ok_or("must be port=address:port")?;
    let target: SocketAddr = target.parse().map_err(|_| "must be port=address:port")?;
    if target.ip().is_unspecified() {
        return Err("the target needs an address".to_owned());
    }
    Ok((port.parse().map_err(|_| "must be port=address:port")?, target))
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().command {
        Command::Up(up) => qemu::up::up(&up.name, up.driver, up.size(), &up.hardware(), up.xfs_data).map(drop),
        Command::Down { name } => qemu::down::down(&name).map(|removed| {
            println!(
                "{}",
                if removed { format!("cluster {name} is removed") } else { format!("there is no cluster {name}") }
            );
        }),
        Command::Link { target, card, change } => operate::link(&target, card, change),
        Command::Power { target, action } => operate::power(&target, action),
        Command::Switch(arguments) => qemu::switch::run(&arguments),
        Command::NamespaceNode(arguments) => node::host_side(&arguments),
        Command::NamespaceInit(arguments) => node::inside(&arguments),
        Command::Forward { namespace, map } => qemu::forward::run(&namespace, &map),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_choose_the_hardware() {
        let line = "cargo up --uefi --maintenance --board metal-x86_64 --network storage --network dmz";
        let Command::Up(up) = Arguments::parse_from(line.split(' ')).command else { panic!("another command") };
        let Hardware { board, boot, maintenance, cards, .. } = up.hardware();
        assert_eq!((board.as_str(), boot, maintenance), ("metal-x86_64", Boot::Disk, true));
        let networks: Vec<_> = cards.iter().map(|card| card.network.as_deref()).collect();
        assert_eq!(networks, [None, Some("storage"), Some("dmz")]);
    }
}
