//! Simulated servers for the tests of the real controller: their power, their BMCs, and the Nodes that reflect both.
//!
//! Every power-off command that reaches a BMC is first asserted to do no harm, even if the BMC then drops it.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use bmc::{Action, Error, Identity, Power, Settings};
use client::resource::NODES;
use controller_testing::Cluster;
use metal_api::Machine;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{CONTROL_PLANES, REPAIR_AFTER, SERVERS, mac, name};
use crate::fleet::servers::{PowerControl, Servers};

const BOOT_TIME: Duration = Duration::from_secs(20);
/// The time without a heartbeat after which a Node's condition Ready becomes Unknown.
const NODE_GRACE_PERIOD: Duration = Duration::from_secs(20);

pub struct Server {
    pub is_on: bool,
    /// The operating system has crashed. A power cycle fixes that.
    pub is_hung: bool,
    /// The server runs its pods, but cannot reach the control plane.
    pub is_partitioned: bool,
    /// The BMC acknowledges commands, but does not carry them out.
    pub ignores_commands: bool,
    /// The number of power-off commands that the BMC has received.
    pub power_offs: usize,
    booted_at: Instant,
    last_heartbeat: Instant,
    is_node_ready: bool,
    /// The command that the BMC is carrying out, and the time at which it takes effect.
    pending: Option<(Action, Instant)>,
}

impl Server {
    fn is_reachable(&self) -> bool {
        self.is_on && !self.is_hung && !self.is_partitioned && Instant::now() >= self.booted_at
    }

    /// Updates the server to the current time. Returns true if the readiness of the server's Node changes.
    fn advance(&mut self) -> bool {
        let now = Instant::now();
        match self.pending.take_if(|(_, due)| *due <= now) {
            Some((Action::On, _)) if !self.is_on => {
                self.is_on = true;
                self.booted_at = now + BOOT_TIME;
            }
            // A hung operating system ignores the request to shut down.
            Some((Action::SoftOff, _)) if self.is_hung => {}
            Some((Action::SoftOff | Action::ForceOff, _)) => {
                self.is_on = false;
                self.is_hung = false;
            }
            Some((Action::On, _)) | None => {}
        }
        if self.is_reachable() {
            self.last_heartbeat = now;
        }
        let was_ready = self.is_node_ready;
        self.is_node_ready = now - self.last_heartbeat < NODE_GRACE_PERIOD;
        self.is_node_ready != was_ready
    }
}

/// A handle to all servers. The first [`CONTROL_PLANES`] are the control plane.
#[derive(Clone)]
pub struct Rack {
    cluster: Cluster,
    servers: Arc<Mutex<Vec<Server>>>,
}

impl Rack {
    /// Creates healthy servers, and spawns the task that simulates their firmware and updates their Nodes.
    pub fn start(cluster: &Cluster) -> Self {
        let healthy = |_| Server {
            is_on: true,
            is_hung: false,
            is_partitioned: false,
            ignores_commands: false,
            power_offs: 0,
            booted_at: Instant::now(),
            last_heartbeat: Instant::now(),
            is_node_ready: true,
            pending: None,
        };
        let rack =
            Rack { cluster: cluster.clone(), servers: Arc::new(Mutex::new((0..SERVERS).map(healthy).collect())) };
        tokio::spawn(daemon::task::isolated(rack.clone().run()));
        rack
    }

    pub fn server(&self, index: usize) -> MappedMutexGuard<'_, Server> {
        MutexGuard::map(self.servers.lock(), |servers| &mut servers[index])
    }

    /// Returns a function that tells whether a server is on. Unlike the `Rack`, the function holds no reference to the
    /// cluster, so storing it in the cluster creates no reference cycle.
    pub fn power_probe(&self) -> impl Fn(usize) -> bool + Send + 'static {
        let servers = Arc::clone(&self.servers);
        move |index| servers.lock()[index].is_on
    }

    async fn run(self) {
        loop {
            sleep(Duration::from_secs(1)).await;
            for index in 0..SERVERS {
                let has_changed = self.server(index).advance();
                if has_changed {
                    let status = if self.server(index).is_node_ready { "True" } else { "Unknown" };
                    let patch = json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
                    self.cluster.patch(NODES, "", &name(index), &patch);
                }
            }
        }
    }

    /// Asserts that the Machine records an operation, that a repair of a running server has waited for
    /// [`REPAIR_AFTER`], and that a majority of the control plane stays up.
    fn assert_power_off_is_safe(&self, index: usize) {
        let machine: Machine = self.cluster.get("", &name(index)).unwrap();
        assert!(machine.active_operation().is_some(), "server {index} is powered off without a recorded operation");
        let servers = self.servers.lock();
        if machine.is_being_repaired() && servers[index].is_on {
            let silence = servers[index].last_heartbeat.elapsed();
            assert!(silence >= REPAIR_AFTER, "server {index} is powered off {silence:?} after its last heartbeat");
        }
        if index < CONTROL_PLANES {
            let keeps_voting = |other: &usize| servers[*other].is_reachable() && servers[*other].pending.is_none();
            let remaining = (0..CONTROL_PLANES).filter(|other| *other != index).filter(keeps_voting).count();
            assert!(2 * remaining > CONTROL_PLANES, "powering off server {index} costs the quorum");
        }
    }
}

pub fn address(index: usize) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, u8::try_from(index).unwrap()).into()
}

impl Servers for Rack {
    type Bmc = SimulatedBmc;

    fn bmc(&self, settings: &Settings) -> Result<SimulatedBmc, Error> {
        assert_eq!((settings.username.as_str(), settings.password.as_str()), ("user", "secret"));
        // The tests use the server's index as the host name of its BMC.
        let index = settings.url.strip_prefix("redfish://").unwrap().parse().unwrap();
        Ok(SimulatedBmc { rack: self.clone(), index })
    }

    async fn is_api_server_ready(&self, peer: IpAddr) -> bool {
        let index = (0..CONTROL_PLANES).find(|index| address(*index) == peer).unwrap();
        self.server(index).is_reachable()
    }
}

pub struct SimulatedBmc {
    rack: Rack,
    index: usize,
}

impl SimulatedBmc {
    /// Delays an answer by up to two seconds, and loses one answer in 20.
    async fn answer<T>(&self, value: T) -> Result<T, Error> {
        self.rack.cluster.sleep_up_to(Duration::from_secs(2)).await;
        if self.rack.cluster.random(20) == 0 { Err(Error::Timeout) } else { Ok(value) }
    }
}

impl PowerControl for SimulatedBmc {
    async fn identity(&self) -> Result<Identity, Error> {
        self.answer(Identity { uuids: Vec::new(), macs: vec![mac(self.index)] }).await
    }

    async fn power(&self) -> Result<Power, Error> {
        let is_on = self.rack.server(self.index).is_on;
        self.answer(if is_on { Power::On } else { Power::Off }).await
    }

    async fn set_power(&self, action: Action) -> Result<(), Error> {
        if action != Action::On {
            self.rack.assert_power_off_is_safe(self.index);
            self.rack.server(self.index).power_offs += 1;
        }
        // A real BMC takes up to about ten seconds to carry out a command.
        let due = Instant::now() + Duration::from_secs(self.rack.cluster.random(11) as u64);
        {
            let mut server = self.rack.server(self.index);
            // Like a real BMC, it drops a command that arrives while it is carrying out another one.
            if !server.ignores_commands && server.pending.is_none() {
                server.pending = Some((action, due));
            }
        }
        self.answer(()).await
    }

    async fn boot_from_network(&self) -> Result<(), Error> {
        panic!("server {} has a Node, and must not boot from the network", self.index);
    }
}
