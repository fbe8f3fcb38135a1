//! `cargo up`, `down`, `link` and `power`, and the helper processes of the drivers.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use qemu::drivers::namespace::node;
use qemu::operate::{self, Change, Power, Target};
use qemu::up_command::Up;

/// Manage local test clusters.
#[derive(Parser)]
#[command(name = "cargo", bin_name = "cargo", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Build the image, boot a cluster and print how to reach it.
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
        Command::Up(up) => up.run(),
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
    use qemu::hardware::{Boot, Hardware};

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
