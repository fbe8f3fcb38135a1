//! A simulated cluster for testing [`plan`], which decides when to power servers on and off. One call of `plan` is a
//! *pass*. It returns *writes* to the API server and *jobs*, each of which queries a server's BMC and may send it a
//! power command. The simulation applies both at once, and asserts that every power command and every out-of-service
//! taint is safe for the simulated server.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bmc::{Action, Identity};
use metal_api::{Cause, Machine, OperationStep, PowerPolicy, ProvisioningStep};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::server::{BmcBehavior, Server};
use crate::fleet::kinds::{Health, Node, Pool, TaintOwner};
use crate::fleet::plan::{
    CommandResult, Evacuation, Job, JobReport, ObservedState, Reading, Snapshot, UNAUTHORIZED, WAKE_ON_LAN, Write, plan,
};
use crate::fleet::reason::{Reason, reason};

/// Seconds from one pass to the next.
pub const PASS: u64 = 15;
/// The value of `repair.after` that [`pool`] sets, in seconds.
const REPAIR_AFTER: u64 = 300;

/// The simulated cluster. A server has the same index in all lists, and that index is also the name of its Machine and
/// Node, and the UID of its Machine.
pub struct World {
    /// The objects in the API server. A deleted Node stays in the list, and is marked by `Server::has_no_node`.
    pub api: Snapshot,
    pub servers: Vec<Server>,
    /// Seconds since the start of the test.
    pub time: u64,
    /// The frozen caches of a leader that has lost its connection to the API server.
    pub stale: Option<Snapshot>,
    /// For each server, a log of the operation steps, power commands and Node changes. Power commands end in `!`, and
    /// consecutive repetitions are listed once.
    pub history: Vec<Vec<String>>,
    /// The number of control-plane servers. They have the lowest indexes.
    control_planes: usize,
    /// The leader's in-memory state for each Machine, by UID.
    pub observed: HashMap<String, ObservedState>,
    /// The reports of the jobs of the last pass, with the UIDs of their Machines. The next pass receives them.
    reports: Vec<(String, JobReport)>,
}

pub fn parse<T: DeserializeOwned>(object: &Value) -> T {
    T::deserialize(object).unwrap()
}

fn index_of(node: &Node) -> usize {
    node.metadata.name.parse().unwrap()
}

pub fn mac(index: usize) -> String {
    format!("02:00:00:00:{:02x}:{:02x}", index / 256, index % 256)
}

pub fn uuid(index: usize) -> String {
    format!("00000000-0000-4000-8000-{index:012x}")
}

pub fn pool(name: &str, max_unhealthy: Value) -> Arc<Pool> {
    let repair = json!({"after": "5m", "maxUnhealthy": max_unhealthy, "retries": 1});
    Arc::new(parse(&json!({"metadata": {"name": name}, "spec": {"selector": {}, "repair": repair}})))
}

impl World {
    pub fn new(size: usize, control_planes: usize) -> Self {
        let machine = |index: usize| {
            let spec =
                json!({"accepted": true, "macs": [mac(index)], "uuid": uuid(index), "bmc": {"url": "redfish://a"}});
            parse::<Machine>(&json!({"metadata": {"name": index.to_string(), "uid": index.to_string()}, "spec": spec}))
        };
        let node = |index: usize| Node {
            metadata: api_types::ObjectMeta::named(index.to_string()),
            health: Health::Ready,
            is_control_plane: index < control_planes,
            address: Some(std::net::Ipv6Addr::from(index as u128).into()),
            macs: vec![mac(index)],
            uuid: Some(uuid(index)),
            ..parse(&json!({}))
        };
        let api = Snapshot {
            machines: (0..size).map(machine).map(Arc::new).collect(),
            pools: vec![pool("all", json!("25%"))],
            nodes: (0..size).map(node).map(Arc::new).collect(),
            own_node: "0".into(),
            now: Instant::now(),
            time: jiff::Timestamp::UNIX_EPOCH,
        };
        Self {
            api,
            servers: vec![Server::default(); size],
            time: 0,
            stale: None,
            history: vec![Vec::new(); size],
            control_planes,
            observed: HashMap::new(),
            reports: Vec::new(),
        }
    }

    pub fn machine(&mut self, index: usize) -> &mut Machine {
        Arc::make_mut(&mut self.api.machines[index])
    }

    pub fn node(&mut self, index: usize) -> &mut Node {
        Arc::make_mut(&mut self.api.nodes[index])
    }

    /// Gives the Machine and the Node at `index` the SMBIOS UUID of the server at `other_index`.
    pub fn share_uuid(&mut self, index: usize, other_index: usize) {
        self.machine(index).spec.uuid = Some(uuid(other_index));
        self.node(index).uuid = Some(uuid(other_index));
    }

    /// Returns [`Self::api`] without the Nodes that have been deleted.
    pub fn view(&self) -> Snapshot {
        assert!(self.api.nodes.len() <= self.servers.len());
        let mut view = self.api.clone();
        view.nodes.clear();
        for (node, server) in self.api.nodes.iter().zip(&self.servers) {
            if !server.has_no_node {
                view.nodes.push(Arc::clone(node));
            }
        }
        view
    }

    /// Simulates the autoscaler's drain or wake-up. A Node gets pods as soon as the autoscaler's taint is removed.
    pub fn set_sleep(&mut self, index: usize, sleep: bool) {
        self.machine(index).status.autoscaler.get_or_insert_default().sleep = sleep;
        self.node(index).is_to_be_deleted = sleep;
        self.servers[index].has_workload = !sleep && !self.servers[index].has_no_node;
    }

    pub fn set_provisioning_step(&mut self, index: usize, step: ProvisioningStep) {
        self.machine(index).status.provisioning.get_or_insert_default().step = step;
    }

    pub fn use_wake_on_lan(&mut self, index: usize) {
        self.machine(index).spec.bmc.as_mut().unwrap().url = "wol://192.0.2.255".into();
        // Like the real controller, the test forgets the old readings when the address of a BMC changes.
        self.observed.remove(&index.to_string());
        self.reports.retain(|(uid, _)| *uid != index.to_string());
    }

    /// Starts a new leader on this server. It has none of the in-memory state of the old leader.
    pub fn elect(&mut self, leader: usize) {
        self.api.own_node = leader.to_string();
        self.observed = HashMap::new();
        self.reports = Vec::new();
        self.stale = None;
    }

    /// Returns the control-plane servers that are running, and so count towards the quorum.
    pub fn voters(&self) -> impl Iterator<Item = usize> {
        (0..self.control_planes).filter(|index| self.servers[*index].runs(self.time))
    }

    pub fn run(&mut self, minutes: u64) {
        for _ in 0..minutes * 60 / PASS {
            self.pass();
        }
    }

    /// Advances the time by [`PASS`], calls `plan`, and applies the result.
    pub fn pass(&mut self) {
        self.time += PASS;
        self.api.now += Duration::from_secs(PASS);
        self.api.time += Duration::from_secs(PASS);
        for (node, server) in self.api.nodes.iter_mut().zip(&mut self.servers) {
            server.advance(self.time, Arc::make_mut(node));
        }
        assert!(2 * self.voters().count() > self.control_planes, "the quorum is lost at {}", self.time);
        for (uid, report) in self.reports.drain(..) {
            self.observed.get_mut(&uid).unwrap().finish_job(report);
        }
        let stale = self.stale.clone().map(|stale| Snapshot { now: self.api.now, time: self.api.time, ..stale });
        let is_cut_off = stale.is_some();
        let plan = plan(&stale.unwrap_or_else(|| self.view()), &mut self.observed);
        for job in &plan.jobs {
            self.run_job(job);
        }
        // A leader without a connection to the API server cannot write.
        if !is_cut_off {
            for write in plan.writes {
                self.write(write);
            }
        }
    }

    fn write(&mut self, write: Write) {
        match write {
            Write::MachineStatus(machine, status, _) => {
                let index: usize = machine.metadata.name.parse().unwrap();
                if let Some(operation) = &status.last_operation
                    && Some(operation.step) != machine.operation_step()
                {
                    self.history[index].push(format!("{:?}", operation.step));
                }
                self.machine(index).status.fleet = *status;
            }
            Write::AddTaint(node) => {
                let index = index_of(&node);
                let server = &self.servers[index];
                // The taint lets pods start elsewhere, so the server must be fenced: known to be powered off.
                assert!(server.is_off, "{index} is tainted while on: {server:?} {:?}", self.history[index]);
                assert_eq!(self.machine(index).operation_step(), Some(OperationStep::Fenced));
                self.history[index].push("taint".into());
                self.node(index).out_of_service = Some(TaintOwner::Ours);
            }
            Write::RemoveTaint(node) => {
                let index = index_of(&node);
                assert_ne!(self.machine(index).operation_step(), Some(OperationStep::Fenced));
                self.history[index].push("untaint".into());
                self.node(index).out_of_service = None;
            }
            Write::RequestShutdown(node) => {
                let index = index_of(&node);
                assert!(self.node(index).is_to_be_deleted && index >= self.control_planes);
                self.history[index].push("annotate".into());
                self.node(index).is_shutdown_requested = true;
            }
            Write::CancelShutdown(node) => {
                let index = index_of(&node);
                self.history[index].push("unannotate".into());
                self.node(index).is_shutdown_requested = false;
            }
            Write::DeleteNode(node) => {
                let index = index_of(&node);
                let server = &mut self.servers[index];
                assert!(!server.runs(self.time) || !server.has_workload, "{index} has pods: {:?}", self.history[index]);
                server.has_no_node = true;
                self.history[index].push("delete".into());
            }
            Write::PoolStatus(..) => {}
            other => panic!("{other:?}"),
        }
    }

    /// Simulates a job, and queues its report for the next pass.
    fn run_job(&mut self, job: &Job) {
        let index: usize = job.machine.metadata.name.parse().unwrap();
        let Server { bmc, has_ipmi, has_stuck_pod, has_workload, .. } = self.servers[index];
        self.servers[index].bmc_jobs += 1;
        // `target` is the server that the BMC really controls.
        let target = if let BmcBehavior::Miswired(other) = bmc { other } else { index };
        let uuids = Vec::from_iter(self.api.machines[target].spec.uuid.clone());
        let identity = match bmc {
            BmcBehavior::Unreachable => Err(reason("Unreachable", "")),
            BmcBehavior::WrongPassword => Err(reason(UNAUTHORIZED, "")),
            // IPMI reports no MAC addresses.
            _ if has_ipmi => Ok(Identity { uuids, macs: Vec::new() }),
            _ => Ok(Identity { uuids, macs: vec![mac(target)] }),
        };
        // A job can check that the Node is evacuated, meaning that its pods are gone. If the server is going to sleep,
        // any workload fails the check. In any other operation, only a pod that has survived the out-of-service taint
        // fails the check.
        let has_pods = if job.machine.operation_cause() == Some(Cause::Sleep) { has_workload } else { has_stuck_pod };
        let evacuation = match (job.checks_evacuation, has_pods) {
            (false, _) => Evacuation::NotChecked,
            (true, true) => Evacuation::Incomplete,
            (true, false) => Evacuation::Complete,
        };
        let mut command = None;
        if let Some(action) = job.command
            && evacuation != Evacuation::Incomplete
        {
            let result = identity.clone().and_then(|_| self.check_before_command(job, action));
            if result.is_ok() {
                assert_eq!(target, index, "a command reaches another server");
                self.send_command(index, action, job.boots_from_network);
            }
            command = Some(CommandResult { action, result });
        }
        let reading = identity.map(|identity| Reading { identity, power: self.servers[target].power() });
        let reading = if job.machine.uses_wake_on_lan() { Err(reason(WAKE_ON_LAN, "")) } else { reading };
        self.reports.push((index.to_string(), JobReport { at: self.api.now, command, reading, evacuation }));
    }

    /// Simulates the checks that a real job makes just before it sends a command. The leader must be connected to the
    /// API server, and a power-off must leave enough other control planes running for a quorum. The reason `Dropped`
    /// exists only in this simulation, and stands for a failure of either check.
    fn check_before_command(&self, job: &Job, action: Action) -> Result<(), Reason> {
        let is_peer = |voter: &usize| job.quorum.peers.contains(&self.api.nodes[*voter].address.unwrap());
        let lacks_quorum = action != Action::On && self.voters().filter(is_peer).count() < job.quorum.needed;
        if self.stale.is_some() || lacks_quorum { Err(reason("Dropped", "")) } else { Ok(()) }
    }

    /// Asserts that a power command is safe for the cause of the Machine's operation, and delivers it.
    fn send_command(&mut self, index: usize, action: Action, from_network: bool) {
        let (machine, server) = (&self.api.machines[index], &mut self.servers[index]);
        assert!(!machine.spec.paused);
        assert!(!from_network || server.has_no_node, "{index} has a Node, and boots from the network");
        server.boots_from_network |= from_network && server.is_off;
        if action != Action::On && machine.operation_cause() == Some(Cause::Install) {
            assert!(server.has_no_node && machine.spec.erase.is_some(), "{index} loses power without an erase request");
        } else if action != Action::On && machine.operation_cause() == Some(Cause::Sleep) {
            assert!(!server.has_workload, "{index} loses power under its pods: {:?}", self.history[index]);
        } else if action != Action::On {
            assert!(machine.active_operation().is_some(), "{index} gets a command that is not recorded");
            // A running server may lose power only if its spec asks for that, if its Node is tainted as out of service,
            // or if it has not been Ready for `REPAIR_AFTER`.
            let is_meant_to_be_off =
                machine.spec.power == PowerPolicy::Off || self.api.nodes[index].out_of_service.is_some();
            assert!(
                is_meant_to_be_off || server.is_off || self.time - server.ready_at >= REPAIR_AFTER,
                "{index} loses power early: {:?}",
                self.history[index]
            );
        }
        server.receive_command(action, self.time);
        self.history[index].push(if from_network { "Network!".into() } else { format!("{action:?}!") });
        self.history[index].dedup();
    }
}
