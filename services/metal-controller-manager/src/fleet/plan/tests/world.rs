//! A simulated cluster around the plan, which checks every order and taint against the truth.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bmc::{Action, Identity};
use serde_json::{Value, json};

use super::server::{BmcBehavior, Server};
use crate::fleet::kinds::{
    Cause, Health, Machine, Node, OperationStep, Pool, PowerPolicy, ProvisioningStep, TaintOwner, reason,
};
use crate::fleet::plan::{Job, JobReport, ObservedState, Snapshot, UNAUTHORIZED, WAKE_ON_LAN, Write, plan};

/// Seconds from one pass to the next.
pub const PASS: u64 = 15;

/// The name and UID of everything is its index.
pub struct World {
    pub api: Snapshot,
    pub servers: Vec<Server>,
    pub time: u64,
    /// The caches of a leader that is cut off.
    pub stale: Option<Snapshot>,
    /// Steps, orders and taints by server.
    pub history: Vec<Vec<String>>,
    control_planes: usize,
    pub observed: HashMap<String, ObservedState>,
    reports: Vec<(String, JobReport)>,
}

pub fn mac(index: usize) -> String {
    format!("02:00:00:00:{:02x}:{:02x}", index / 256, index % 256)
}

pub fn uuid(index: usize) -> String {
    format!("00000000-0000-4000-8000-{index:012x}")
}

pub fn pool(name: &str, max_unhealthy: Value) -> Arc<Pool> {
    let repair = json!({"after": "5m", "maxUnhealthy": max_unhealthy, "retries": 1});
    Arc::new(Pool::from(&json!({"metadata": {"name": name}, "spec": {"selector": {}, "repair": repair}})))
}

impl World {
    pub fn new(size: usize, control_planes: usize) -> Self {
        let machine = |index: usize| {
            let spec =
                json!({"accepted": true, "macs": [mac(index)], "uuid": uuid(index), "bmc": {"url": "redfish://a"}});
            Machine::from(&json!({"metadata": {"name": index.to_string(), "uid": index.to_string()}, "spec": spec}))
        };
        let node = |index: usize| Node {
            name: index.to_string(),
            health: Health::Ready,
            is_control_plane: index < control_planes,
            address: Some(std::net::Ipv6Addr::from(index as u128).into()),
            macs: vec![mac(index)],
            uuid: Some(uuid(index)),
            ..Node::from(&json!({}))
        };
        let api = Snapshot {
            machines: (0..size).map(machine).map(Arc::new).collect(),
            pools: vec![pool("all", json!("25%"))],
            nodes: (0..size).map(node).map(Arc::new).collect(),
            leader: "0".into(),
            now: Instant::now(),
            time: jiff::Timestamp::UNIX_EPOCH,
        };
        let (servers, history) = (vec![Server::default(); size], vec![Vec::new(); size]);
        let (observed, reports) = Default::default();
        Self { api, servers, time: 0, stale: None, history, control_planes, observed, reports }
    }

    pub fn machine(&mut self, index: usize) -> &mut Machine {
        Arc::make_mut(&mut self.api.machines[index])
    }

    pub fn node(&mut self, index: usize) -> &mut Node {
        Arc::make_mut(&mut self.api.nodes[index])
    }

    pub fn share_uuid(&mut self, index: usize, with: usize) {
        self.machine(index).spec.uuid = Some(uuid(with));
        self.node(index).uuid = Some(uuid(with));
    }

    /// [`Self::api`] without the deleted Nodes.
    pub fn view(&self) -> Snapshot {
        let (mut view, mut servers) = (self.api.clone(), self.servers.iter());
        view.nodes.retain(|_| !servers.next().unwrap().has_no_node);
        view
    }

    /// Plays the autoscaler, and the pods that come at once to a Node without its taint.
    pub fn set_sleep(&mut self, index: usize, sleep: bool) {
        (self.machine(index).should_sleep, self.node(index).is_to_be_deleted) = (sleep, sleep);
        self.servers[index].has_workload = !sleep && !self.servers[index].has_no_node;
    }

    pub fn set_provisioning_step(&mut self, index: usize, stage: ProvisioningStep) {
        self.machine(index).provisioning.get_or_insert_default().step = stage;
    }

    pub fn use_wake_on_lan(&mut self, index: usize) {
        self.machine(index).spec.bmc.as_mut().unwrap().url = "wol://192.0.2.255".into();
        self.observed.remove(&index.to_string());
        self.reports.retain(|(uid, _)| *uid != index.to_string());
    }

    pub fn elect(&mut self, leader: usize) {
        self.api.leader = leader.to_string();
        (self.observed, self.reports, self.stale) = Default::default();
    }

    pub fn voters(&self) -> impl Iterator<Item = usize> {
        (0..self.control_planes).filter(|index| self.servers[*index].runs(self.time))
    }

    pub fn run(&mut self, minutes: u64) {
        (0..minutes * 60 / PASS).for_each(|_| self.pass());
    }

    pub fn pass(&mut self) {
        self.time += PASS;
        self.api.now += Duration::from_secs(PASS);
        self.api.time += Duration::from_secs(PASS);
        for (node, server) in self.api.nodes.iter_mut().zip(&mut self.servers) {
            server.advance(self.time, Arc::make_mut(node));
        }
        assert!(2 * self.voters().count() > self.control_planes, "the quorum is lost at {}", self.time);
        for (uid, report) in self.reports.drain(..) {
            self.observed.get_mut(&uid).unwrap().finish(report);
        }
        let stale = self.stale.clone().map(|stale| Snapshot { now: self.api.now, time: self.api.time, ..stale });
        let is_cut_off = stale.is_some();
        let plan = plan(&stale.unwrap_or_else(|| self.view()), &mut self.observed);
        plan.jobs.iter().for_each(|job| self.visit(job));
        plan.writes.into_iter().filter(|_| !is_cut_off).for_each(|write| self.write(write));
    }

    fn write(&mut self, write: Write) {
        match write {
            Write::Status(machine, status, _) => {
                let index: usize = machine.metadata.name.parse().unwrap();
                let step = status.last_operation.as_ref().map(|it| it.step).filter(|it| Some(*it) != machine.step());
                self.history[index].extend(step.map(|step| format!("{step:?}")));
                self.machine(index).status = *status;
            }
            Write::Taint { node, is_wanted, .. } => {
                let index: usize = node.parse().unwrap();
                let server = &self.servers[index];
                assert!(
                    !is_wanted || server.is_off,
                    "{index} is tainted while on: {server:?} {:?}",
                    self.history[index]
                );
                assert_eq!(self.machine(index).step() == Some(OperationStep::Fenced), is_wanted);
                self.history[index].push(if is_wanted { "taint" } else { "untaint" }.into());
                self.node(index).taint = is_wanted.then_some(TaintOwner::Ours);
            }
            Write::Shutdown { node, boot_id, .. } => {
                let index: usize = node.parse().unwrap();
                assert!(boot_id.is_none() || (self.node(index).is_to_be_deleted && index >= self.control_planes));
                self.history[index].push(if boot_id.is_some() { "tell" } else { "untell" }.into());
                self.node(index).is_shutdown_requested = boot_id.is_some();
            }
            Write::DeleteNode { node, .. } => {
                let index: usize = node.parse().unwrap();
                let server = &mut self.servers[index];
                assert!(!server.runs(self.time) || !server.has_workload, "{index} has pods: {:?}", self.history[index]);
                server.has_no_node = true;
                self.history[index].push("delete".into());
            }
            Write::PoolStatus(..) => {}
            other => panic!("{other:?}"),
        }
    }

    fn visit(&mut self, job: &Job) {
        let index: usize = job.machine.metadata.name.parse().unwrap();
        let Server { bmc, has_ipmi, has_stuck_pod, has_workload, .. } = self.servers[index];
        self.servers[index].bmc_jobs += 1;
        let target = if let BmcBehavior::Miswired(other) = bmc { other } else { index };
        let uuids = Vec::from_iter(self.api.machines[target].spec.uuid.clone());
        let identity = match bmc {
            BmcBehavior::Unreachable => Err(reason("Unreachable", "")),
            BmcBehavior::WrongPassword => Err(reason(UNAUTHORIZED, "")),
            _ => Ok(Identity { uuids, macs: Vec::from_iter((!has_ipmi).then(|| mac(target))) }),
        };
        let has_pods = if job.machine.cause() == Some(Cause::Sleep) { has_workload } else { has_stuck_pod };
        let is_evacuated = job.checks_evacuation.then_some(!has_pods);
        let order = job.order.filter(|_| is_evacuated != Some(false)).map(|action| {
            (
                action,
                identity.clone().and_then(|_| {
                    let is_peer = |voter: &usize| job.quorum.peers.contains(&self.api.nodes[*voter].address.unwrap());
                    let lacks_quorum =
                        action != Action::On && self.voters().filter(is_peer).count() < job.quorum.needed;
                    if self.stale.is_some() || lacks_quorum {
                        return Err(reason("Dropped", ""));
                    }
                    assert_eq!(target, index, "an order reaches another server");
                    self.order(index, action, job.boots_from_network);
                    Ok(())
                }),
            )
        });
        let reading = identity.map(|identity| (identity, self.servers[target].power()));
        let reading = if job.machine.wakes_on_lan() { Err(reason(WAKE_ON_LAN, "")) } else { reading };
        self.reports.push((index.to_string(), JobReport { at: self.api.now, order, reading, is_evacuated }));
    }

    fn order(&mut self, index: usize, action: Action, from_network: bool) {
        let (machine, server) = (&self.api.machines[index], &mut self.servers[index]);
        assert!(!machine.spec.paused);
        assert!(!from_network || server.has_no_node, "{index} has a Node, and boots from the network");
        server.boots_from_network |= from_network && server.is_off;
        if action != Action::On && machine.cause() == Some(Cause::Install) {
            assert!(server.has_no_node && machine.spec.erase.is_some(), "{index} loses power without an order");
        } else if action != Action::On && machine.cause() == Some(Cause::Sleep) {
            assert!(!server.has_workload, "{index} loses power under its pods: {:?}", self.history[index]);
        } else if action != Action::On {
            assert!(machine.operation().is_some(), "{index} gets an order that is not recorded");
            let is_out = machine.spec.power == PowerPolicy::Off || self.api.nodes[index].taint.is_some();
            assert!(
                is_out || server.is_off || self.time - server.ready_at >= 300,
                "{index} loses power early: {:?}",
                self.history[index]
            );
        }
        server.order(action, self.time);
        self.history[index].push(if from_network { "Network!".into() } else { format!("{action:?}!") });
        self.history[index].dedup();
    }
}
