//! pyghmi or sushy-tools as the BMC of a node: it listens on the cluster's bridge, and the driver is its chassis.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result};
use qemu::drivers::Qemu;
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use qemu::{DriverName, Node};

use crate::context::Context;

pub const USERNAME: &str = "operator";
pub const PASSWORD: &str = "password-of-test";

/// A running BMC, which is killed when it is dropped.
pub struct Bmc {
    pub url: String,
    process: Child,
    chassis: Arc<Chassis>,
    thread: Option<JoinHandle<()>>,
}

struct Chassis {
    context: Context,
    node: Node,
    orders: Mutex<Vec<String>>,
    ignores_orders: AtomicBool,
    /// The boot override, which lasts for one start.
    boots_from_network: AtomicBool,
}

impl Bmc {
    /// Starts one that reports `uuid` as that of its system.
    pub fn start(context: &Context, node: &Node, uuid: &str) -> Result<Bmc> {
        Self::run(context, node, "ipmi", include_str!("bmc.py"), &[uuid])
    }

    pub fn start_redfish(context: &Context, node: &Node, uuid: &str, mac: &str) -> Result<Bmc> {
        let folder = context.cluster.folder.join(format!("bmc-{}", node.name));
        std::fs::create_dir_all(&folder)?;
        Self::run(context, node, "redfish", include_str!("redfish.py"), &[uuid, mac, &folder.to_string_lossy()])
    }

    fn run(context: &Context, node: &Node, scheme: &str, script: &str, arguments: &[&str]) -> Result<Bmc> {
        let mut python = Command::new("python3");
        python.args(["-c", script, &BRIDGE_ADDRESS.to_string(), USERNAME, PASSWORD]).args(arguments);
        python.env("PYTHONPATH", image::bmc_emulators()?).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = linux::netns::run_in(&segment(&context.cluster), || python.spawn())??;
        let mut answers = process.stdin.take().context("no input")?;
        let mut requests = BufReader::new(process.stdout.take().context("no output")?).lines().map_while(Result::ok);
        let url = format!("{scheme}://{BRIDGE_ADDRESS}:{}", requests.next().context("the BMC did not start")?);
        let chassis = Arc::new(Chassis {
            context: Context { cluster: context.cluster.clone(), artifacts: context.artifacts.clone() },
            node: node.clone(),
            orders: Mutex::default(),
            ignores_orders: AtomicBool::new(false),
            boots_from_network: AtomicBool::new(false),
        });
        let shared = Arc::clone(&chassis);
        let thread = std::thread::spawn(move || {
            for request in requests {
                if let Err(error) = shared.perform(&request) {
                    eprintln!("the BMC of {}: {request}: {error:#}", shared.node.name);
                }
                let _ = writeln!(answers, "{}", if shared.is_on() { "on" } else { "off" });
            }
        });
        Ok(Bmc { url, process, chassis, thread: Some(thread) })
    }

    /// Returns the orders so far: `on`, `off`, `shutdown` or `network`. A repeat counts once, since IPMI retransmits.
    pub fn orders(&self) -> Vec<String> {
        let mut orders = self.chassis.orders.lock().unwrap_or_else(PoisonError::into_inner).clone();
        orders.dedup();
        orders
    }

    /// Makes it acknowledge orders without following them.
    pub fn ignore_orders(&self, ignores: bool) {
        self.chassis.ignores_orders.store(ignores, Ordering::Relaxed);
    }
}

impl Chassis {
    fn is_on(&self) -> bool {
        self.context.driver().is_on(&self.context.cluster, &self.node)
    }

    fn perform(&self, request: &str) -> Result<()> {
        let Chassis { context, node, .. } = self;
        if request != "read" {
            self.orders.lock().unwrap_or_else(PoisonError::into_inner).push(request.to_owned());
        }
        let is_virtual = context.cluster.driver == DriverName::Qemu;
        match request {
            _ if self.ignores_orders.load(Ordering::Relaxed) => Ok(()),
            "network" => {
                self.boots_from_network.store(true, Ordering::Relaxed);
                Ok(())
            }
            "shutdown" if is_virtual => Qemu::press_power_button(&context.cluster, node),
            "on" if is_virtual && !self.is_on() && self.boots_from_network.swap(false, Ordering::Relaxed) => {
                Qemu::power_on_from_network(&context.cluster, node, &context.artifacts)
            }
            "off" => context.driver().power_off(&context.cluster, node),
            "on" if !self.is_on() => context.driver().power_on(&context.cluster, node, &context.artifacts),
            _ => Ok(()),
        }
    }
}

impl Drop for Bmc {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        // An order that is under way must not start a node after its cluster was removed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
