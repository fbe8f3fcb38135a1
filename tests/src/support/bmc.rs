//! pyghmi as the BMC of a node in namespaces: it speaks IPMI on the cluster's bridge, and the driver is its chassis.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result};
use qemu::Node;
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};

use super::packages;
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
}

impl Bmc {
    /// Starts one that reports `uuid` as that of its system.
    pub fn start(context: &Context, node: &Node, uuid: &str) -> Result<Bmc> {
        let mut python = Command::new("python3");
        python.args(["-c", include_str!("bmc.py"), &BRIDGE_ADDRESS.to_string(), USERNAME, PASSWORD, uuid]);
        python.env("PYTHONPATH", packages::python("pyghmi==1.6.20")?).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = linux::netns::run_in(&segment(&context.cluster), || python.spawn())??;
        let mut answers = process.stdin.take().context("no input")?;
        let mut requests = BufReader::new(process.stdout.take().context("no output")?).lines().map_while(Result::ok);
        let url = format!("ipmi://{BRIDGE_ADDRESS}:{}", requests.next().context("pyghmi did not start")?);
        let chassis = Arc::new(Chassis {
            context: Context { cluster: context.cluster.clone(), artifacts: context.artifacts.clone() },
            node: node.clone(),
            orders: Mutex::default(),
            ignores_orders: AtomicBool::new(false),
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

    /// Returns the orders so far, `on` or `off`. One that was repeated counts once, since IPMI retransmits.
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
        match request {
            _ if self.ignores_orders.load(Ordering::Relaxed) => Ok(()),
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
