//! `cargo link` and `cargo power`: the cables and the buttons of a cluster's machines.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::duration;

use crate::artifacts::Artifacts;
use crate::cluster::{self, Cluster, DriverName, Node};
use crate::drivers::{Qemu, driver};
use crate::switch::Faults;

/// A node of an existing cluster.
#[derive(Debug, clap::Args)]
pub struct Target {
    /// Name of the cluster [default: the part of the node's name before the dash].
    #[arg(long)]
    name: Option<String>,
    /// Name of the node, such as dev-2.
    node: String,
}

/// A new state of a cable, which replaces the previous one.
#[derive(Clone, Copy, Debug, clap::Subcommand)]
pub enum Change {
    /// Pull the cable, so that the card loses its carrier.
    Cut,
    /// Lose and delay frames in each direction, while the card keeps its carrier.
    Degrade {
        /// Fraction of the frames to lose, from 0 to 1.
        #[arg(long, default_value_t = 0.0, required_unless_present = "delay")]
        loss: f64,
        /// Delay of each frame, such as 50ms.
        #[arg(long, value_parser = duration::parse)]
        delay: Option<Duration>,
        /// Seed of the choice of frames to lose.
        #[arg(long, default_value_t = 0)]
        seed: u64,
    },
    /// Remove all faults from the cable.
    Heal,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Power {
    /// Boot the machine, from a new build unless its cluster runs a release.
    On,
    /// Cut the power; the disks lose what was not flushed.
    Off,
    /// Restart at once, without a shutdown.
    Reset,
    /// Press the power button, which shuts the machine down gracefully.
    Button,
}

impl Target {
    fn cluster_name(&self) -> &str {
        self.name.as_deref().unwrap_or_else(|| self.node.split_once('-').map_or(&self.node, |(cluster, _)| cluster))
    }

    fn find(&self) -> Result<(Cluster, Node)> {
        let (name, node) = (self.cluster_name(), &self.node);
        let cluster = Cluster::load(name)?.with_context(|| format!("there is no cluster {name}"))?;
        let Some(found) = cluster.nodes.iter().find(|found| found.name == *node).cloned() else {
            let names: Vec<&str> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
            bail!("cluster {name} has no node {node}; it has {}", names.join(", "));
        };
        Ok((cluster, found))
    }
}

/// Changes the cable of a card if asked to, and prints its status.
pub fn link(target: &Target, card: usize, change: Option<Change>) -> Result<()> {
    let (cluster, node) = target.find()?;
    ensure!(cluster.driver == DriverName::Qemu, "only the machines of the qemu driver are on a switch");
    let faults = change.map(|change| match change {
        Change::Cut => Faults { cut: true, ..Faults::default() },
        Change::Degrade { loss, delay, seed } => Faults { cut: false, loss, delay: delay.unwrap_or_default(), seed },
        Change::Heal => Faults::default(),
    });
    println!("{} NIC {card}: {}", node.name, Qemu::link(&cluster, &node, card, faults)?);
    Ok(())
}

/// Operates the power supply or a button, without waiting for the operating system.
pub fn power(target: &Target, action: Power) -> Result<()> {
    let _lock = cluster::lock(target.cluster_name())?;
    let (cluster, node) = target.find()?;
    let driver = driver(cluster.driver);
    match (action, driver.is_on(&cluster, &node)) {
        (Power::On, true) => bail!("{} is already on", node.name),
        (Power::On, false) => {
            let image = Artifacts::from_release_or_build(&node.hardware, cluster.release.as_deref())?;
            driver.prepare(&cluster, &image)?;
            driver.power_on(&cluster, &node, &image)?;
            println!("{} is booting; `cortenctl health --wait 5m` waits until it is ready", node.name);
            Ok(())
        }
        (Power::Off, _) => driver.power_off(&cluster, &node),
        _ if cluster.driver != DriverName::Qemu => bail!("only the machines of the qemu driver have buttons"),
        (_, false) => bail!("{} is off", node.name),
        (Power::Reset, true) => Qemu::reset(&cluster, &node),
        (Power::Button, true) => Qemu::press_power_button(&cluster, &node),
    }
}
