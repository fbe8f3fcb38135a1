//! Two machines and their site: a DHCP server that knows nothing of booting, a router, an NFS server and their BMCs.

use std::fs::File;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use image::Tool;
use qemu::drivers::Qemu;
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use qemu::hardware::{Boot, Controller, Disk};
use qemu::{Cluster, DriverName, Hardware, Node, down, setup, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::network::bgp::peering;
use crate::scenarios::network::bgp::router::Router;
use crate::scenarios::pods::nfs;
use crate::support::bmc::{Bmc, PASSWORD, USERNAME};

const NAME: &str = "e2erack";
/// The worker's. It reads differently in each order of bytes.
pub const UUID: &str = "00112233-4455-4677-8899-aabbccddeeff";
const CONTROL_PLANE_UUID: &str = "10112233-4455-4677-8899-aabbccddee00";
const TIMEOUT: Duration = Duration::from_secs(600);
/// So slow that BFD stays up between emulated machines.
const BFD_INTERVAL_MS: u32 = 5000;

pub struct Rack<'a> {
    pub context: &'a Context,
    /// Has the name that its Machine and its Node will get.
    pub worker: &'a Node,
    /// The worker's.
    pub bmc: Bmc,
    pub control_plane_bmc: Bmc,
    pub router: Router<'a>,
    pub start: Instant,
    dnsmasq: Child,
    _nfs: nfs::Server,
}

/// Describes a control plane that has the image on its disk, and a worker that has nothing.
pub fn configure(context: &Context, secure_boot: bool) -> Result<Context> {
    image::ensure_tools(&[Tool::new("dnsmasq", "dnsmasq-base"), nfs::SERVER])?;
    let flashed = Hardware { boot: Boot::Disk, secure_boot, ..Hardware::default() };
    let artifacts = context.artifacts.for_hardware(&flashed)?;
    down::down(NAME)?;
    let mut cluster = Cluster::create(NAME, DriverName::Qemu, 2)?;
    cluster.equip(&flashed)?;
    cluster.move_to_bridge()?;
    cluster.nodes[0].hardware.uuid = Some(CONTROL_PLANE_UUID.into());
    let worker = &mut cluster.nodes[1];
    worker.name = format!("m-{}", Qemu::mac(worker).replace(':', ""));
    let disks = vec![Disk::new(Controller::Virtio); 2];
    worker.hardware = Hardware { boot: Boot::Network, maintenance: true, uuid: Some(UUID.into()), disks, ..flashed };
    cluster.save()?;
    setup::write_configs(&cluster, &artifacts.cortenctl())?;
    let context = Context { cluster, artifacts };
    let mut patch = site_patch(context.node());
    patch["cluster"]["machines"] = json!({"enabled": true, "netboot": {"enabled": true, "discovery": true}});
    setup::allow_for_emulation(&mut patch["cluster"]);
    context.patch_configs(&patch)?;
    Ok(context)
}

/// What each machine of this site has in its configuration. No rule names a port of DHCP, network boot or BGP.
pub fn site_patch(node: &Node) -> Value {
    let mut patch = peering(node, 64500);
    let kubectl = json!({"ports": [6443], "from": [BRIDGE_ADDRESS]});
    patch["machine"]["network"]["firewall"] = json!({"default": "drop", "rules": [kubectl]});
    patch["machine"]["time"] = json!({"disabled": true});
    patch
}

impl<'a> Rack<'a> {
    /// Starts the site. The machines stay off.
    pub fn start(context: &'a Context) -> Result<Self> {
        let Context { cluster, artifacts } = context;
        context.driver().prepare(cluster, artifacts)?;
        let worker = &cluster.nodes[1];
        let router = Router::start(context, BFD_INTERVAL_MS)?;
        let mut dnsmasq = Command::new("/usr/sbin/dnsmasq");
        dnsmasq.args(["--no-daemon", "--conf-file=/dev/null", "--port=0", "--leasefile-ro"]);
        dnsmasq.arg(format!("--dhcp-range={BRIDGE_ADDRESS},static"));
        dnsmasq.args(cluster.nodes.iter().map(|node| format!("--dhcp-host={},{}", Qemu::mac(node), node.address)));
        dnsmasq.stderr(File::create(router.site.root.join("dnsmasq.log"))?);
        Ok(Rack {
            context,
            worker,
            router,
            bmc: Bmc::start(context, worker, UUID)?,
            control_plane_bmc: Bmc::start(context, context.node(), CONTROL_PLANE_UUID)?,
            start: Instant::now(),
            _nfs: linux::netns::run_in(&segment(cluster), || nfs::Server::start_at(context, BRIDGE_ADDRESS))??,
            dnsmasq: linux::netns::run_in(&segment(cluster), || dnsmasq.spawn())?.context("dnsmasq")?,
        })
    }

    pub fn say(&self, text: &str) {
        up::progress(self.start, text);
    }

    pub fn wait(&self, what: &str, check: impl FnMut() -> Result<()>) -> Result<()> {
        self.context.within(TIMEOUT, what, check).map(|_| self.say(&format!("  {what}")))
    }

    /// Waits until a field, given as JSONPath, has a value. A watch costs the emulated API server less than polling.
    pub fn wait_for(&self, object: &str, field: &str, value: &str) -> Result<()> {
        let words = format!("wait {object} --for=jsonpath={{{field}}}={value} --timeout=60s");
        self.wait(&format!("{object}: {field} is {value}"), || self.context.kubectl(&words).map(drop))
    }

    /// Names the worker's Machine for kubectl.
    pub fn machine(&self) -> String {
        format!("machine/{}", self.worker.name)
    }

    pub fn set(&self, object: &str, spec: Value) -> Result<()> {
        self.context.kubectl(&format!("patch {object} --type=merge --patch={}", json!({"spec": spec}))).map(drop)
    }

    /// Puts a Machine into the pool, and gives it its BMC.
    pub fn connect(&self, Node { name, .. }: &Node, bmc: &Bmc) -> Result<()> {
        let machine = format!("machine/{name}");
        let keys = format!("--from-literal=username={USERNAME} --from-literal=password={PASSWORD}");
        self.context.kubectl(&format!("create secret generic {name} -n corten-machines {keys}"))?;
        self.context.kubectl(&format!("label {machine} rack=1"))?;
        self.set(&machine, json!({"bmc": {"url": bmc.url, "secretRef": {"name": name}}}))?;
        self.wait_for(&machine, r#".status.conditions[?(@.type=="PowerControl")].reason"#, "Verified")
    }

    /// Checks what the worker's BMC was told after its first `earlier` orders.
    pub fn expect_orders(&self, earlier: usize, expected: &[&str]) -> Result<()> {
        let orders = self.bmc.orders().split_off(earlier);
        ensure!(orders == expected, "the BMC was told {orders:?} instead of {expected:?}");
        Ok(())
    }

    pub fn explain(&self) {
        let context = self.context;
        let print = |title: &str, said: Result<String>| {
            println!("--- {title}\n{}", said.unwrap_or_else(|error| format!("{error:#}")));
        };
        self.router.site.print_logs();
        for what in ["machines,machinepools -o yaml", "nodes,pods -o wide", "events -A"] {
            print(what, context.kubectl(&format!("get {what} --request-timeout=30s")));
        }
        for service in ["netboot", "machined", "metal-controller-manager"] {
            print(service, context.cortenctl_on(context.node(), &["logs", service, "--tail", "40"]));
        }
        println!("--- orders to the BMCs\n{:?}\n{:?}", self.control_plane_bmc.orders(), self.bmc.orders());
    }
}

impl Drop for Rack<'_> {
    fn drop(&mut self) {
        let _ = self.dnsmasq.kill().and_then(|()| self.dnsmasq.wait());
    }
}
