//! Three control planes and a worker under power cuts, partitions and restarts, while clients use all API servers.
//! Writes must go on, and what the clients saw must pass the check in [`history`].
//!
//! `--rounds` sets the number of rounds (by default one for each fault); `--seed` repeats a sequence of faults.

mod clients;
mod history;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use client::Client;
use futures_util::future::try_join_all;
use fuzzing::Random;
use qemu::cluster::write_secret;
use qemu::drivers::namespace::set_path;
use qemu::{Node, Size, up};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::context::Context;
use crate::runner::options;
use clients::{Clients, KEYS};

const MEMBERS: usize = 3;
const WRITERS_PER_SERVER: usize = 2;
const LIMIT: Duration = Duration::from_secs(60);
/// A fault lasts up to this many milliseconds beyond the first write that succeeds in spite of it.
const LINGER_MS: usize = 1000;

/// Something that happens to one control plane.
#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerCut,
    Isolated,
    /// It sends, but receives nothing.
    Deaf,
    /// It receives, but what it sends is lost.
    Mute,
    /// It loses contact with only one other member.
    BrokenLink,
    Stopped(&'static str),
}

const FAULTS: [Fault; 7] = [
    Fault::PowerCut,
    Fault::Isolated,
    Fault::Stopped("store"),
    Fault::Deaf,
    Fault::Stopped("kube-apiserver"),
    Fault::Mute,
    Fault::BrokenLink,
];

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    let rounds = options().rounds.unwrap_or(FAULTS.len());
    let seed = options().seed.unwrap_or(1);
    context.on_cluster("e2efaults", Size { control_planes: MEMBERS as u8, workers: 1 }, |context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        println!("  {rounds} rounds, seed {seed}");
        let trial = Trial::new(context)?;
        let outcome = trial.run(rounds, Random(seed)).with_context(|| format!("seed {seed}"));
        if outcome.is_err() {
            trial.print_logs();
        }
        outcome
    })
}

struct Trial<'a> {
    context: &'a Context,
    clients: Arc<Clients>,
    runtime: Runtime,
}

impl<'a> Trial<'a> {
    fn new(context: &'a Context) -> Result<Self> {
        let cluster = &context.cluster;
        let mut config: Value = serde_json::from_slice(&std::fs::read(cluster.kubeconfig())?)?;
        let mut servers = Vec::new();
        for node in cluster.control_planes() {
            config["clusters"][0]["cluster"]["server"] = format!("https://127.0.0.1:{}", node.kubernetes_port).into();
            let file = cluster.folder.join(format!("{}.kubeconfig", node.name));
            write_secret(&file, config.to_string().as_bytes())?;
            servers.push(Client::from_kubeconfig(&file)?);
        }
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(Trial { context, clients: Clients::new(servers), runtime })
    }

    fn run(&self, rounds: usize, mut random: Random) -> Result<()> {
        let clients = &self.clients;
        let runtime = &self.runtime;
        self.leader()?;
        for server in 0..MEMBERS {
            self.context.within(LIMIT, "every API server", || runtime.block_on(clients.revision(server)).map(drop))?;
        }
        self.lease_is_released()?;
        runtime.block_on(clients.create_objects())?;
        let (set_goal, goal) = tokio::sync::watch::channel(u64::MAX);
        let writer = |n| runtime.spawn(clients.clone().run_writer(n % MEMBERS, Random(random.next_u64())));
        let writers: Vec<_> = (0..MEMBERS * WRITERS_PER_SERVER).map(writer).collect();
        let watcher = |n| runtime.spawn(clients.clone().run_watcher(n, Random(random.next_u64()), goal.clone()));
        let watchers: Vec<_> = (0..MEMBERS).map(watcher).collect();
        self.cut_off_server_refuses()?;
        for round in 0..rounds {
            let drawn = FAULTS[random.below(FAULTS.len())];
            let fault = FAULTS.get(round).copied().unwrap_or(drawn);
            self.round(round, fault, &mut random).with_context(|| format!("round {round}, {fault:?}"))?;
        }
        clients.stop.store(true, Ordering::Relaxed);
        runtime.block_on(try_join_all(writers))?;
        for (server, key) in (0..MEMBERS).flat_map(|server| (0..KEYS).map(move |key| (server, key))) {
            self.context
                .within(LIMIT, "a last read", || runtime.block_on(clients.read(server, key, false)).map(drop))?;
        }
        set_goal.send(clients.history().acknowledged().map(|version| version.revision).max().unwrap_or(0))?;
        let watched = runtime.block_on(async { tokio::time::timeout(LIMIT, try_join_all(watchers)).await });
        self.check_history()?;
        watched.context("the watchers do not get the last write")??;
        self.context.within(LIMIT, "equal members", || runtime.block_on(self.members_are_equal()))?;
        self.context.kubectl("wait --for=condition=Ready nodes --all --timeout=60s").map(drop)
    }

    fn check_history(&self) -> Result<()> {
        let history = self.clients.history();
        history.check()?;
        let events: usize = history.watches.iter().map(|watch| watch.events.len()).sum();
        let reads = history.reads.len();
        let writes = history.writes.len();
        let acknowledged = history.acknowledged().count();
        println!("  consistent: {reads} reads, {writes} writes ({acknowledged} acknowledged), {events} watch events");
        ensure!(events >= acknowledged, "the watchers saw too little to be judged");
        Ok(())
    }

    fn node(&self, member: usize) -> &Node {
        &self.context.cluster.nodes[member % MEMBERS]
    }

    /// Waits until all members vote and one leads, and returns that one.
    fn leader(&self) -> Result<usize> {
        let mut leader = 0;
        self.context.within(LIMIT, "one leader and two followers", || {
            let mut roles = Vec::new();
            for member in 0..MEMBERS {
                let status = self.context.cortenctl_on(self.node(member), &["store", "status", "-o", "json"])?;
                roles.push(serde_json::from_str::<Value>(&status)?[0]["role"].clone());
            }
            ensure!(roles.iter().filter(|role| *role == "follower").count() == MEMBERS - 1, "{roles:?}");
            leader = roles.iter().position(|role| role == "leader").with_context(|| format!("{roles:?}"))?;
            Ok(())
        })?;
        Ok(leader)
    }

    fn round(&self, round: usize, fault: Fault, random: &mut Random) -> Result<()> {
        // The victim is drawn relative to the leader, which differs between runs.
        let offset = if round >= FAULTS.len() && random.below(2) == 0 { 1 + random.below(MEMBERS - 1) } else { 0 };
        let victim = (self.leader()? + offset) % MEMBERS;
        let linger = Duration::from_millis(random.below(LINGER_MS) as u64);
        let began = self.inject(fault, victim)?;
        let resumed = self.first_write("a write through another server", began, |server| server != victim)?;
        self.context.within(LIMIT, "writes while the fault lasts", || {
            self.clients.first_write(began + resumed + linger, |server| server != victim).map(drop)
        })?;
        let repaired = self.repair(fault, victim)?;
        let back = self.first_write("a write through the victim", repaired, |server| server == victim)?;
        let name = &self.node(victim).name;
        let role = if offset == 0 { "leader" } else { "follower" };
        let after = if matches!(fault, Fault::PowerCut) { "its boot (target: 5 s)" } else { "the repair" };
        println!(
            "  round {round}: {fault:?}, {role} {name}: writes after {resumed:.2?}; back {back:.2?} after {after}"
        );
        Ok(())
    }

    fn first_write(&self, description: &str, since: Duration, through: impl Fn(usize) -> bool) -> Result<Duration> {
        self.context.within(LIMIT, description, || self.clients.first_write(since, &through).map(drop))?;
        self.clients.first_write(since, through)
    }

    /// Returns the time at which the fault began.
    fn inject(&self, fault: Fault, victim: usize) -> Result<Duration> {
        let context = self.context;
        let node = self.node(victim);
        self.set_paths(fault, victim, false)?;
        let began = self.clients.now();
        match fault {
            Fault::PowerCut => context.driver().power_off(&context.cluster, node)?,
            Fault::Stopped(service) => drop(context.cortenctl_on(node, &["services", "stop", service])?),
            Fault::Isolated | Fault::Deaf | Fault::Mute | Fault::BrokenLink => {}
        }
        Ok(began)
    }

    /// Returns the time at which the fault ended. A boot ends when the machine API answers, which needs no cluster.
    fn repair(&self, fault: Fault, victim: usize) -> Result<Duration> {
        let context = self.context;
        let node = self.node(victim);
        match fault {
            Fault::PowerCut => {
                context.driver().power_on(&context.cluster, node, &context.artifacts)?;
                context.within(LIMIT, "the machine API", || context.cortenctl_on(node, &["version"]).map(drop))?;
            }
            Fault::Stopped(service) => drop(context.cortenctl_on(node, &["services", "start", service])?),
            Fault::Isolated | Fault::Deaf | Fault::Mute | Fault::BrokenLink => self.set_paths(fault, victim, true)?,
        }
        Ok(self.clients.now())
    }

    /// Opens or closes the paths between machines that a fault concerns. The clients always reach every machine.
    fn set_paths(&self, fault: Fault, victim: usize, open: bool) -> Result<()> {
        let cluster = &self.context.cluster;
        let node = self.node(victim);
        for other in cluster.nodes.iter().filter(|other| other.name != node.name) {
            let is_next = other.name == self.node(victim + 1).name;
            let (outbound, inbound) = match fault {
                Fault::Isolated => (true, true),
                // Without power a machine does not close its connections, as killed processes would.
                Fault::Mute | Fault::PowerCut => (true, false),
                Fault::Deaf => (false, true),
                Fault::BrokenLink => (is_next, is_next),
                Fault::Stopped(_) => (false, false),
            };
            if outbound {
                set_path(cluster, node, other, open)?;
            }
            if inbound {
                set_path(cluster, other, node, open)?;
            }
        }
        Ok(())
    }

    fn cut_off_server_refuses(&self) -> Result<()> {
        let victim = self.leader()?;
        let cut = || self.set_paths(Fault::Isolated, victim, false);
        let took = self.runtime.block_on(self.clients.expect_refusals(victim, cut))?;
        println!("  an API server that is cut off ended its watches after {took:.2?} and refuses requests");
        let repaired = self.repair(Fault::Isolated, victim)?;
        self.first_write("a write through the server that was cut off", repaired, |server| server == victim).map(drop)
    }

    /// A scheduler that is stopped gives up its Lease well before that would expire.
    fn lease_is_released(&self) -> Result<()> {
        let context = self.context;
        let holder = || context.kubectl("get lease kube-scheduler -n kube-system -o jsonpath={.spec.holderIdentity}");
        context.within(LIMIT, "a leading scheduler", || holder().map(drop))?;
        let first = holder()?;
        let node = context.cluster.control_planes().find(|node| first.starts_with(&format!("{}_", node.name)));
        let Some(node) = node else { bail!("the scheduler's Lease is held by {first:?}") };
        context.cortenctl_on(node, &["services", "stop", "kube-scheduler"])?;
        let took = context.within(Duration::from_secs(8), "the release of the Lease", || {
            ensure!(holder()? != first, "{first} still holds it");
            Ok(())
        })?;
        println!("  a stopped scheduler released its Lease within {took:.2?}");
        context.cortenctl_on(node, &["services", "start", "kube-scheduler"]).map(drop)
    }

    /// Every API server answers a list at an exact revision from its own member of the store.
    async fn members_are_equal(&self) -> Result<()> {
        let revision = self.clients.revision(0).await?;
        for collection in ["api/v1/configmaps", "api/v1/nodes", "api/v1/events", "apis/coordination.k8s.io/v1/leases"] {
            let path = format!("/{collection}?resourceVersion={revision}&resourceVersionMatch=Exact");
            let lists = try_join_all(self.clients.servers.iter().map(|server| server.get_raw(&path))).await?;
            let other = lists.iter().find(|list| list["items"] != lists[0]["items"]);
            ensure!(other.is_none(), "{path} differs: {} and {other:?}", lists[0]);
        }
        Ok(())
    }

    fn print_logs(&self) {
        for node in
            self.context.cluster.control_planes().filter(|n| self.context.driver().is_on(&self.context.cluster, n))
        {
            for service in ["store", "kube-apiserver"] {
                let log = self.context.cortenctl_on(node, &["logs", service, "--tail", "25"]);
                println!("--- {service} of {}\n{}", node.name, log.unwrap_or_else(|error| format!("{error:#}")));
            }
        }
    }
}
