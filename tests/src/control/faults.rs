//! Crash consistency: a controller manager or scheduler that is killed after every n-th write must converge to the same
//! state as an undisturbed one. So must both with an API server on etcd.

use std::process::Child;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::{Client, Resource, resource};
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

use super::proxy::Proxy;
use super::script::{self, NAMESPACES, PHASES};
use super::snapshot::{self, Detail, Snapshot};
use crate::support::hollow;
use crate::support::stack::{Component, Stack, Store};

/// Default numbers of writes between kills, one per round.
pub const KILL_INTERVALS: &[usize] = &[3];
/// There is only one candidate, and it would have to wait for its killed predecessor's Lease.
const NO_LEADER_ELECTION: &[&str] = &["--leader-elect=false"];
pub const NODES: usize = 3;
/// Simulated delay from binding to Running.
pub const POD_START_DELAY: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of identical consecutive polls after which a state counts as stable.
const STABLE_POLLS: usize = 15;
/// Like [`STABLE_POLLS`], for a state that matches the expectation.
const MATCHING_POLLS: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Resources that the script or the controllers create.
pub const RESOURCES: &[Resource<'static>] = &[
    resource::NAMESPACES,
    resource::PODS,
    resource::SERVICES,
    resource::ENDPOINTS,
    resource::ENDPOINTSLICES,
    resource::CONFIGMAPS,
    resource::SERVICEACCOUNTS,
    resource::DEPLOYMENTS,
    resource::REPLICASETS,
    Resource::new("", "v1", "resourcequotas", "ResourceQuota", true),
    Resource::new("apps", "v1", "statefulsets", "StatefulSet", true),
    Resource::new("apps", "v1", "daemonsets", "DaemonSet", true),
    Resource::new("apps", "v1", "controllerrevisions", "ControllerRevision", true),
    Resource::new("batch", "v1", "jobs", "Job", true),
    Resource::new("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget", true),
];

/// State after each phase of a run without faults.
struct Reference {
    snapshots: Vec<Snapshot>,
    writes: usize,
}

/// Runs the check for both components.
pub async fn run(every: &[usize]) -> Result<()> {
    for victim in [Component::ControllerManager, Component::Scheduler] {
        let reference = reference(victim).await.with_context(|| format!("{}, without faults", victim.name()))?;
        let name = victim.name();
        println!("  {name}: {} writes in {} phases", reference.writes, PHASES.len());
        let unharmed = replay(Store::Etcd, victim, None, &reference).await;
        unharmed.with_context(|| format!("{name}, with an API server on etcd"))?;
        for n in every {
            let started = Instant::now();
            let kills = replay(Store::Corten, victim, Some(*n), &reference).await;
            let kills = kills.with_context(|| format!("{name}, killed after every {n} writes"))?;
            let took = started.elapsed().as_secs_f64();
            println!("  {name}: killed {kills} times, after every {n} writes ... {took:.1} s");
            ensure!(kills > 0, "the process was never killed");
        }
    }
    Ok(())
}

async fn reference(victim: Component) -> Result<Reference> {
    let round = Round::start(Store::Corten, victim, None).await?;
    let mut snapshots = Vec::new();
    for phase in PHASES {
        script::run_phase(&round.client, phase).await?;
        let settled = wait_until_stable(phase.effects, async || take_snapshot(&round.client).await).await;
        snapshots.push(settled.with_context(|| format!("phase {}", phase.name))?);
    }
    Ok(Reference { snapshots, writes: round.proxy.writes() })
}

/// Replays the script, killing the victim after `every` writes. Returns the number of kills.
async fn replay(store: Store, victim: Component, every: Option<usize>, reference: &Reference) -> Result<usize> {
    let mut round = Round::start(store, victim, every).await?;
    for (phase, expected) in PHASES.iter().zip(&reference.snapshots) {
        script::run_phase(&round.client, phase).await?;
        round.wait_for_state(expected).await.with_context(|| format!("phase {}", phase.name))?;
    }
    Ok(round.kills)
}

/// A cluster and the process to be killed.
struct Round {
    child: Child,
    kills: usize,
    every: Option<usize>,
    victim: Component,
    client: Client,
    proxy: Proxy,
    hollow: JoinHandle<()>,
    stack: Stack,
}

impl Round {
    async fn start(store: Store, victim: Component, every: Option<usize>) -> Result<Round> {
        let mut stack = Stack::start_api_on(store, &Stack::corten()?, &[], &[]).await?;
        let bystander =
            if victim == Component::Scheduler { Component::ControllerManager } else { Component::Scheduler };
        stack.start_component(bystander)?;
        let client = stack.client()?;
        hollow::register(std::slice::from_ref(&client), NODES).await?;
        let hollow = tokio::spawn(hollow::live(stack.client()?, NODES, POD_START_DELAY));
        let proxy = Proxy::start(&stack, victim.user()).await?;
        let child = stack.spawn_component(victim, proxy.port(), NO_LEADER_ELECTION)?;
        proxy.watch(child.id(), every)?;
        Ok(Round { child, kills: 0, every, victim, client, proxy, hollow, stack })
    }

    async fn restart(&mut self) -> Result<()> {
        self.child.wait()?;
        self.kills += 1;
        self.child = self.stack.spawn_component(self.victim, self.proxy.port(), NO_LEADER_ELECTION)?;
        self.proxy.watch(self.child.id(), self.every)
    }

    /// Waits for a state, restarting the process whenever it is killed.
    async fn wait_for_state(&mut self, expected: &Snapshot) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        let mut ticks = ticks();
        let mut same = 0;
        while same < MATCHING_POLLS {
            tokio::select! {
                () = self.proxy.wait_for_kill() => self.restart().await?,
                _ = ticks.tick() => {
                    if let Some(status) = self.child.try_wait()?.filter(|_| !self.proxy.has_killed()) {
                        anyhow::bail!("the process exited unexpectedly: {status}");
                    }
                    let now = take_snapshot(&self.client).await?;
                    same = if now == *expected { same + 1 } else { 0 };
                    if Instant::now() > deadline {
                        let log = self.stack.log_tail(self.victim);
                        anyhow::bail!("after {} kills:\n{}\n{log}", self.kills, snapshot::difference(expected, &now));
                    }
                }
            }
        }
        Ok(())
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        self.hollow.abort();
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn take_snapshot(client: &Client) -> Result<Snapshot> {
    snapshot::take(client, RESOURCES, NAMESPACES, Detail::State).await
}

/// Returns the state once it is stable and all effects hold.
pub async fn wait_until_stable(
    effects: &[Effect],
    take_snapshot: impl AsyncFn() -> Result<Snapshot>,
) -> Result<Snapshot> {
    let deadline = Instant::now() + TIMEOUT;
    let mut ticks = ticks();
    let mut last = Snapshot::new();
    let mut same = 0;
    loop {
        ticks.tick().await;
        let now = take_snapshot().await?;
        let unmet = effects.iter().find(|effect| !effect.is_in(&now));
        same = if unmet.is_none() && now == last { same + 1 } else { 0 };
        if same == STABLE_POLLS {
            return Ok(now);
        }
        ensure!(
            Instant::now() < deadline,
            "the state does not settle: {}",
            unmet.map_or(snapshot::difference(&last, &now), |effect| effect.missing_in(&now))
        );
        last = now;
    }
}

fn ticks() -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// An assertion about one object after a phase. Guards against a broken reference run.
pub struct Effect {
    /// Prefix of the object's name in a snapshot.
    pub of: &'static str,
    /// JSON pointer; empty for the whole object.
    pub at: &'static str,
    /// Expected value as JSON; `null` if absent.
    pub is: &'static str,
}

impl Effect {
    fn found<'s>(&self, snapshot: &'s Snapshot) -> Option<&'s Value> {
        let (_, object) = snapshot.iter().find(|(name, _)| name.starts_with(self.of))?;
        object.pointer(self.at)
    }

    fn is_in(&self, snapshot: &Snapshot) -> bool {
        self.found(snapshot).map_or("null".to_owned(), Value::to_string) == self.is
    }

    fn missing_in(&self, snapshot: &Snapshot) -> String {
        let found = self.found(snapshot).map_or("null".to_owned(), Value::to_string);
        format!("{}{} is {found}, not {}", self.of, self.at, self.is)
    }
}
