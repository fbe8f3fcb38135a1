//! Brings one pod from what is to what should be: observe, [`plan`], act, publish.
//!
//! [`plan`] decides and everything named "Pure" in this folder computes; [`start`] and [`stop`] talk to the runtime.

pub mod cancel;
pub mod container;
pub mod dns;
pub mod env;
mod env_file;
mod images;
pub mod plan;
mod prepare;
pub mod resize;
pub mod sandbox;
pub mod security;
mod start;
mod stop;
mod users;

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::admission::Node;
use crate::backoff::Backoffs;
use crate::log_links;
use crate::observed::{Observed, State};
use crate::pod::Pod;
use crate::preemption;
use crate::probe_results::FailedProbe;
use crate::probes::{Probes, Wake};
use crate::resources::Throttling;
use crate::shared::Shared;
use crate::status::compute::{self, Failure, Waiting};
use crate::status::resize::Resize;
use crate::status::{messages, overlay};
use crate::volumes::{Mounted, csi};
use cancel::{Cancel, Error};
use plan::KillReason;

/// Everything that is remembered about one pod between its rounds.
pub struct PodSync {
    shared: Arc<Shared>,
    probes: Probes,
    backoffs: Backoffs,
    waiting: HashMap<String, Waiting>,
    messages: HashMap<String, String>,
    mounted: Option<Mounted>,
    published: Option<Value>,
    pre_stopped: HashSet<String>,
    failure: Option<Failure>,
    admitted: bool,
    claims: HashMap<String, Arc<Value>>,
    resize: Resize,
    end: End,
    cancel: Cancel,
}

/// Ends another pod, by its uid, for the node's sake: why, and within how many seconds.
pub type End = Arc<dyn Fn(&str, Failure, i64) + Send + Sync>;

/// What a round came to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// Nothing of the pod will run again.
    pub over: bool,
    /// When to look again although nothing happens.
    pub again_in: Option<Duration>,
}

impl PodSync {
    /// Nothing known yet.
    pub fn new(shared: Arc<Shared>, wake: Wake, end: End) -> Self {
        let probes = Probes::new(Arc::clone(&shared), wake);
        let longest = shared.config.options.crash_loop_back_off.max_container_restart_period;
        let longest = longest.and_then(|p| i64::try_from(p.0.as_nanos()).ok()).unwrap_or(crate::backoff::LIMIT);
        PodSync {
            shared,
            probes,
            backoffs: Backoffs::up_to(longest),
            waiting: HashMap::new(),
            messages: HashMap::new(),
            mounted: None,
            published: None,
            pre_stopped: HashSet::new(),
            failure: None,
            admitted: false,
            claims: HashMap::new(),
            resize: Resize::default(),
            end,
            cancel: Cancel::default(),
        }
    }

    /// Begins a round that `cancel` can end early.
    pub fn begin(&mut self, cancel: Cancel) {
        self.cancel = cancel;
    }

    /// Has the pod fail for this reason once its containers have ended.
    pub fn fail(&mut self, failure: Failure) {
        self.failure.get_or_insert(failure);
    }

    /// One round.
    ///
    /// # Errors
    /// The pod could not be brought further for now; the text was recorded as an event where users need it.
    pub async fn sync(&mut self, pod: &Arc<Pod>) -> Result<Round, Error> {
        let observed = self.shared.cri.observe(&pod.metadata.uid).await?;
        self.admit(pod, &observed).await?;
        self.settle_resize(pod);
        let pod = &self.shared.admitted.effective(pod);
        self.adopt(pod, &observed);
        let deadline = self.check_deadline(pod);
        if self.publish_settled(pod, &observed).over || self.failure.is_some() {
            return Ok(Round { over: true, again_in: None });
        }
        let plan = plan::plan(pod, &observed, &self.probes.health(), Throttling::of(&self.shared.config));
        self.waiting.retain(|name, _| plan.start.iter().any(|s| s.name == *name));
        let prepared = self.prepare(pod).await;
        let mut again_in = soonest(deadline, self.token_renewal(pod));
        again_in = soonest(again_in, self.shared.csi.republishes(&pod.metadata.uid).then_some(csi::REPUBLISH));
        let acted = match prepared {
            Ok(()) => self.act(pod, &observed, &plan).await,
            Err(error) => Err(error),
        };
        self.cancel.check()?;
        // Whatever was reached is published, also when the round failed half-way.
        let fresh = self.shared.cri.observe(&pod.metadata.uid).await?;
        self.adopt(pod, &fresh);
        let told = self.publish_settled(pod, &fresh);
        if self.failure.is_some() {
            return Ok(Round { over: true, again_in: None });
        }
        again_in = soonest(again_in, acted?);
        Ok(Round { over: told.over, again_in: soonest(again_in, told.again_in) })
    }

    /// Publishes what the pod is unless it may be over in a moment.
    fn publish_settled(&mut self, pod: &Pod, observed: &Observed) -> Round {
        match plan::settles_in(pod, observed, crate::backoff::now()) {
            Some(wait) => Round { over: false, again_in: Some(wait) },
            None => Round { over: self.publish(pod, observed, false), again_in: None },
        }
    }

    /// Decides once whether the pod may run here. What already runs stays, also after a restart of the kubelet.
    async fn admit(&mut self, pod: &Arc<Pod>, observed: &Observed) -> Result<(), Error> {
        if self.admitted || self.failure.is_some() {
            return Ok(());
        }
        if compute::is_over(&pod.status) {
            return Ok(());
        }
        if observed.sandboxes.is_empty() && observed.containers.is_empty() {
            let node = self.shared.node_view(pod)?;
            let mut let_in = self.shared.admitted.admit(pod, &self.shared.pods.list(), &node);
            if let_in.is_err() {
                let_in = self.cancel.or(self.displace(pod, &node, let_in)).await?;
            }
            if let_in.is_ok() {
                let_in = self.allocate(pod).await;
            }
            if let Err(failure) = let_in {
                let message = failure.message.replacen("Pod was rejected: ", "", 1);
                self.shared.event(pod, true, failure.reason.clone(), message);
                self.failure = Some(failure);
                return Ok(());
            }
        } else {
            self.shared.admitted.adopt(pod);
        }
        self.admitted = true;
        Ok(())
    }

    /// Ends pods that a critical one outranks, and lets it in when they have left.
    async fn displace(&self, pod: &Arc<Pod>, node: &Node, refused: Result<(), Failure>) -> Result<(), Failure> {
        let (admitted, listed) = (&self.shared.admitted, || self.shared.pods.list());
        let victims = admitted.displaced(pod, &listed(), node)?;
        let mut let_in = refused;
        for victim in &victims {
            self.shared.event(victim, true, "Preempting", preemption::MESSAGE);
            let failure =
                Failure { reason: "Preempting".into(), message: preemption::MESSAGE.into(), disruption: true };
            (self.end)(&victim.metadata.uid, failure, victim.grace_period());
        }
        while let_in.is_err() && !victims.is_empty() {
            let mut left = std::pin::pin!(admitted.left.notified());
            left.as_mut().enable();
            let_in = admitted.admit(pod, &listed(), node);
            let here = admitted.pods();
            if let_in.is_ok() || !victims.iter().any(|v| here.iter().any(|p| p.metadata.uid == v.metadata.uid)) {
                break;
            }
            left.await;
        }
        let_in
    }

    /// Gives the pod's containers what they have for themselves.
    async fn allocate(&self, pod: &Pod) -> Result<(), Failure> {
        let shared = &self.shared;
        // Until all sources were read, a pod that nobody knows may be one that runs.
        let known = shared.pods.is_synced() && shared.static_pods_read.load(std::sync::atomic::Ordering::Relaxed);
        let mut live: HashSet<String> = shared.admitted.pods().iter().map(|p| p.metadata.uid.clone()).collect();
        let listed = shared.pods.list();
        let unfinished = listed.iter().filter(|p| !compute::is_over(&p["status"]));
        live.extend(unfinished.filter_map(|p| p["metadata"]["uid"].as_str().map(str::to_owned)));
        let given = shared.allocation.admit(pod, &|uid| !known || live.contains(uid)).await;
        if given.is_err() {
            shared.admitted.forget(&pod.metadata.uid);
        }
        given
    }

    /// Acts on the plan; gives the time of the next back-off's end.
    async fn act(&mut self, pod: &Arc<Pod>, observed: &Observed, plan: &plan::Plan) -> Result<Option<Duration>, Error> {
        for kill in &plan.kill {
            self.kill(pod, &kill.id, &kill.name, kill.reason).await?;
        }
        let mut again_in = self.apply_resize(pod, observed, plan).await;
        for id in &plan.remove {
            if let Some(instance) = observed.containers.iter().find(|c| c.id == *id) {
                self.shared.cri.remove(id).await?;
                remove_log(instance);
            }
        }
        for id in &plan.remove_sandboxes {
            self.shared.cri.stop_sandbox(id).await?;
            self.shared.cri.remove_sandbox(id).await?;
        }
        if plan.start.is_empty() {
            return Ok(again_in);
        }
        self.cancel.check()?;
        let (id, config, ips) = match (plan.new_sandbox, observed.ready_sandbox()) {
            (Some(attempt), _) => self.make_sandbox(pod, observed, attempt).await?,
            (None, Some(sandbox)) => {
                (sandbox.id.clone(), self.sandbox_config(pod, sandbox.attempt)?, sandbox.ips.clone())
            }
            (None, None) => return Ok(again_in),
        };
        self.write_hosts(pod, &ips)?;
        for start in &plan.start {
            self.cancel.check()?;
            again_in = soonest(again_in, self.start(pod, start, &id, &config, &ips).await);
        }
        Ok(again_in)
    }

    fn adopt(&mut self, pod: &Arc<Pod>, observed: &Observed) {
        // The status that was published last knows more than the one that came back from the server.
        let mut current = Pod::clone(pod);
        current.status = overlay(&pod.status, self.published.as_ref());
        self.probes.adopt(&Arc::new(current), observed);
        self.read_messages(observed);
    }

    /// Termination messages are read once, when a container has ended.
    fn read_messages(&mut self, observed: &Observed) {
        self.messages.retain(|id, _| observed.containers.iter().any(|c| c.id == *id));
        for instance in observed.containers.iter().filter(|c| c.state == State::Exited) {
            if !self.messages.contains_key(&instance.id) {
                let text = messages::read(instance);
                self.messages.insert(instance.id.clone(), text);
            }
        }
        self.messages.shrink_to_fit();
    }

    /// Computes and publishes the status; says whether nothing of the pod will run again.
    fn publish(&mut self, pod: &Pod, observed: &Observed, terminal: bool) -> bool {
        // A pod that had completed before this kubelet started has said all there is to say.
        if self.published.is_none() && compute::is_over(&pod.status) {
            return true;
        }
        let mut current = pod.clone();
        current.status = overlay(&pod.status, self.published.as_ref());
        let now = apimachinery::time::now_rfc3339();
        let told: HashMap<String, String> =
            self.messages.iter().filter(|(_, m)| !m.is_empty()).map(|(k, v)| (k.clone(), v.clone())).collect();
        let input = compute::Input {
            pod: &current,
            observed,
            health: &self.probes.health(),
            waiting: &self.waiting,
            messages: &told,
            terminal,
            // Not before its containers have ended: a replacement must not run beside them.
            failure: self.failure.as_ref().filter(|_| terminal),
            host_ips: &self.shared.host_ips,
            resize: &self.resize,
            throttling: Throttling::of(&self.shared.config),
            recursive_read_only: self.shared.recursive_read_only(),
            now: &now,
        };
        let mut status = compute::status(&input);
        let over = compute::is_over(&status);
        compute::hold_end(&mut status, &input);
        self.published = Some(status.clone());
        self.shared.publisher.publish(pod, status);
        over
    }

    /// A pod with a deadline fails when it has been active for that long.
    fn check_deadline(&mut self, pod: &Arc<Pod>) -> Option<Duration> {
        let limit = pod.spec.active_deadline_seconds?;
        let status = overlay(&pod.status, self.published.as_ref());
        let started: jiff::Timestamp = status["startTime"].as_str()?.parse().ok()?;
        let left = started.as_second() + limit - jiff::Timestamp::now().as_second();
        if left > 0 {
            return u64::try_from(left).ok().map(Duration::from_secs);
        }
        let message = "Pod was active on the node longer than the specified deadline";
        self.shared.event(pod, false, "DeadlineExceeded", message);
        self.fail(Failure { reason: "DeadlineExceeded".into(), message: message.into(), disruption: false });
        None
    }

    fn token_renewal(&self, pod: &Pod) -> Option<Duration> {
        let due = self.shared.tokens.next_renewal(&pod.metadata.uid)?;
        let left = due - jiff::Timestamp::now().as_second();
        Some(Duration::from_secs(u64::try_from(left).unwrap_or(0).max(1)))
    }

    async fn kill(&mut self, pod: &Arc<Pod>, id: &str, name: &str, reason: KillReason) -> Result<(), Error> {
        let message = match reason {
            KillReason::Probe(FailedProbe::Liveness) => {
                format!("Container {name} failed liveness probe, will be restarted")
            }
            KillReason::Probe(FailedProbe::Startup) => {
                format!("Container {name} failed startup probe, will be restarted")
            }
            KillReason::Changed => format!("Container {name} definition changed, will be restarted"),
            KillReason::Unknown => format!("Container {name} is in unknown state, try killing it before restart"),
            KillReason::Sandbox => format!("Stopping container {name}"),
            KillReason::Resize => format!("Container {name} resize requires restart"),
        };
        let probe = pod.container(name).and_then(|c| match reason {
            KillReason::Probe(FailedProbe::Liveness) => c.liveness_probe.as_ref(),
            KillReason::Probe(FailedProbe::Startup) => c.startup_probe.as_ref(),
            _ => None,
        });
        let grace = probe
            .and_then(|p| p.termination_grace_period_seconds)
            .or(pod.spec.termination_grace_period_seconds)
            .unwrap_or(30);
        self.stop_container(pod, id, name, grace, &message).await
    }
}

/// The earlier of two moments.
fn soonest(a: Option<Duration>, b: Option<Duration>) -> Option<Duration> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (one, other) => one.or(other),
    }
}

/// Logs go with the record of their container, rotated parts and links included.
fn remove_log(instance: &crate::observed::Instance) {
    let path = Path::new(&instance.log_path);
    let (Some(folder), Some(name)) = (path.parent(), path.file_name().and_then(|n| n.to_str())) else { return };
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(|n| n.starts_with(name)) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    log_links::drop_dead(Path::new(log_links::FOLDER), path);
}
