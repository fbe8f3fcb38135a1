//! A simulated cluster around the plan, which checks every order and taint against the truth.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bmc::{Action, Identity};
use serde_json::{Value, json};

use super::server::{Habit, Server};
use crate::fleet::kinds::{Health, Machine, Node, Pool, PowerPolicy, Step, Taint, reason};
use crate::fleet::plan::{Fleet, Job, Memory, Report, UNAUTHORIZED, Write, plan};

/// Seconds from one pass to the next.
pub const PASS: u64 = 15;

/// The name and UID of everything is its index.
pub struct World {
    pub api: Fleet,
    pub servers: Vec<Server>,
    pub time: u64,
    /// The caches of a leader that is cut off.
    pub stale: Option<Fleet>,
    /// Steps, orders and taints by server.
    pub history: Vec<Vec<String>>,
    control_planes: usize,
    memories: HashMap<String, Memory>,
    reports: Vec<(String, Report)>,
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
            let spec = json!({"macs": [mac(index)], "uuid": uuid(index), "bmc": {"url": "redfish://a"}});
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
        let api = Fleet {
            machines: (0..size).map(machine).map(Arc::new).collect(),
            pools: vec![pool("all", json!("25%"))],
            nodes: (0..size).map(node).map(Arc::new).collect(),
            leader: "0".into(),
            now: Instant::now(),
            time: jiff::Timestamp::UNIX_EPOCH,
        };
        let (servers, history) = (vec![Server::default(); size], vec![Vec::new(); size]);
        let (memories, reports) = Default::default();
        Self { api, servers, time: 0, stale: None, history, control_planes, memories, reports }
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

    pub fn elect(&mut self, leader: usize) {
        self.api.leader = leader.to_string();
        (self.memories, self.reports, self.stale) = Default::default();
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
            let health = server.advance(self.time, node.health);
            Arc::make_mut(node).health = health;
        }
        assert!(2 * self.voters().count() > self.control_planes, "the quorum is lost at {}", self.time);
        for (uid, report) in self.reports.drain(..) {
            self.memories.get_mut(&uid).unwrap().finish(report);
        }
        let stale = self.stale.clone().map(|stale| Fleet { now: self.api.now, time: self.api.time, ..stale });
        let plan = plan(stale.as_ref().unwrap_or(&self.api), &mut self.memories);
        plan.jobs.iter().for_each(|job| self.visit(job));
        plan.writes.into_iter().filter(|_| stale.is_none()).for_each(|write| self.write(write));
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
                assert_eq!(self.machine(index).step() == Some(Step::Fenced), is_wanted);
                self.history[index].push(if is_wanted { "taint" } else { "untaint" }.into());
                self.node(index).taint = is_wanted.then_some(Taint::Ours);
            }
            Write::PoolStatus(..) => {}
            other => panic!("{other:?}"),
        }
    }

    fn visit(&mut self, job: &Job) {
        let index: usize = job.machine.metadata.name.parse().unwrap();
        let Server { habit, has_ipmi, has_stuck_pod, .. } = self.servers[index];
        self.servers[index].visits += 1;
        let target = if let Habit::Miswired(other) = habit { other } else { index };
        let uuids = Vec::from_iter(self.api.machines[target].spec.uuid.clone());
        let identity = match habit {
            Habit::Gone => Err(reason("Unreachable", "")),
            Habit::WrongPassword => Err(reason(UNAUTHORIZED, "")),
            _ => Ok(Identity { uuids, macs: Vec::from_iter((!has_ipmi).then(|| mac(target))) }),
        };
        let order = job.order.map(|action| {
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
                    self.order(index, action);
                    Ok(())
                }),
            )
        });
        let reading = identity.map(|identity| (identity, self.servers[target].power()));
        let is_evacuated = job.checks_evacuation.then_some(!has_stuck_pod);
        self.reports.push((index.to_string(), Report { at: self.api.now, order, reading, is_evacuated }));
    }

    fn order(&mut self, index: usize, action: Action) {
        let (machine, server) = (&self.api.machines[index], &mut self.servers[index]);
        assert!(!machine.spec.paused);
        if action != Action::On {
            assert!(machine.operation().is_some(), "{index} gets an order that is not recorded");
            let is_out = machine.spec.power == PowerPolicy::Off || self.api.nodes[index].taint.is_some();
            assert!(
                is_out || server.is_off || self.time - server.ready_at >= 300,
                "{index} loses power early: {:?}",
                self.history[index]
            );
        }
        server.order(action, self.time);
        self.history[index].push(format!("{action:?}!"));
        self.history[index].dedup();
    }
}
