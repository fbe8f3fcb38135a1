//! A user with `edit` creates large and odd [`objects`] on a cluster with the defaults of a new one, and the
//! [`bystander`] must not suffer. Its times are printed, and `cargo benchmark hostile-tenant` measures them.

mod bystander;
mod objects;
mod tenant;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use fuzzing::Random;
use node_services::budget::LABEL;
use qemu::{DriverName, ports, up};
use serde_json::json;

use crate::context::Context;
use crate::runner::options;
use crate::scenarios::config::apply::contains;
use crate::scenarios::operations::health;
use bystander::{NEW, SILENCE, SITE, TARGET, node_port};
use objects::{Fate, INGRESSES, OBJECTS, POLICIES};
use tenant::Tenant;

const SEED: u64 = 1;
const SHORT_ROUNDS: usize = 10;
const LONG: Duration = Duration::from_secs(180);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub fn short(context: &Context) -> Result<()> {
    on_cluster(context, |context, hostile, other| {
        budget_and_late_rules(context, hostile)?;
        beside(context, other, || {
            each_kind(context, hostile)?;
            at_random(hostile, 0..SHORT_ROUNDS)
        })?;
        rate(context, hostile)?;
        ensure!(!other.was_throttled.load(Ordering::Relaxed), "the other tenant was throttled");
        Ok(())
    })
}

pub fn long(context: &Context) -> Result<()> {
    on_cluster(context, |context, hostile, other| {
        beside(context, other, || {
            each_kind(context, hostile)?;
            let start = Instant::now();
            at_random(hostile, (0..usize::MAX).take_while(|_| start.elapsed() < LONG))
        })
    })
}

fn on_cluster(context: &Context, trial: fn(&Context, &Tenant, &Tenant) -> Result<()>) -> Result<()> {
    context.on_cluster("e2ehostile", 2.into(), |context| {
        let mut cluster = context.cluster.clone();
        if cluster.driver == DriverName::Qemu {
            let node_ports = [SITE, NEW, TARGET].map(|port| node_port(context, port));
            for address in node_ports.into_iter().chain([bystander::gateway(context)]) {
                cluster.forwards.push((ports::free()?, address));
            }
            cluster.save()?;
        }
        let context = &Context { cluster, artifacts: context.artifacts.clone() };
        context.patch_configs(&json!({"cluster": {"gateway": {"enabled": true}}}))?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.prepare()?;
        let hostile = Tenant::new(context, "hostile")?;
        let other = Tenant::new(context, "other")?;
        for node in &context.cluster.nodes {
            hostile.serve("target", &node.name)?;
            other.serve("site", &node.name)?;
        }
        hostile.expose("target", TARGET)?;
        other.expose("site", SITE)?;
        other.expose("new", NEW)?;
        other.create(INGRESSES, "site", objects::ingress("site.example", "site", 1))?;
        context.kubectl("wait --for=condition=Ready pods --all -A --timeout=300s")?;
        context.eventually("the site", || (0..20).try_for_each(|_| bystander::site_answers(context, 5 * SILENCE)))?;
        trial(context, &hostile, &other)
    })
}

/// Watches over the cluster during `attack`, and prints the times for a new pod and for a new policy.
fn beside(context: &Context, other: &Tenant, attack: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    let processes = bystander::machines(context)?;
    let none_was_killed = || -> Result<()> {
        let now = bystander::machines(context)?;
        ensure!(now == processes, "the services were {processes:?}, and are {now:?}");
        Ok(())
    };
    let mut samples = Vec::new();
    std::thread::scope(|scope| {
        let attack = scope.spawn(attack);
        let visitor = scope.spawn(move || {
            while !attack.is_finished() {
                bystander::site_answers(context, REQUEST_TIMEOUT)?;
                std::thread::sleep(SILENCE / 20);
            }
            attack.join().map_err(|_| anyhow!("the attack panicked"))?
        });
        while !visitor.is_finished() {
            samples.push(bystander::pod_and_policy(context, other)?);
            none_was_killed()?;
        }
        visitor.join().map_err(|_| anyhow!("the visitor panicked"))?
    })?;
    ensure!(!samples.is_empty(), "the attack ended before the first measurement");
    for (column, name) in [(0, "pod"), (1, "deny-all")] {
        let mut times: Vec<Duration> = samples.iter().map(|sample| sample[column]).collect();
        times.sort();
        let [median, p90, longest] = [50, 90, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
        println!("  a new {name}, {} times: median {median:.2?}, p90 {p90:.2?}, at most {longest:.2?}", times.len());
    }
    Ok(())
}

/// Fills a budget at admission, while pod-network may not list the pods that it needs for these first policies.
fn budget_and_late_rules(context: &Context, hostile: &Tenant) -> Result<()> {
    let bind = |group: &str| {
        let patch = json!({"subjects": [{"kind": "Group", "name": group}]});
        context.kubectl(&format!("patch clusterrolebinding system:pod-network -p {patch}"))
    };
    bind("nobody")?;
    let may_list = "auth can-i list namespaces --as=any --as-group=system:pod-network";
    context.eventually("the loss of a permission", || context.kubectl_fails(may_list).map(drop))?;
    let add = |n: usize| hostile.create(POLICIES, &format!("filler-{n}"), objects::policy_ports(3700));
    let admitted = (0..5).map(add).collect::<Result<Vec<bool>>>()?;
    ensure!(admitted == [true, true, true, true, false], "{admitted:?}");
    let usage = r#"corten_namespace_budget_usage_ratio{budget="networkpolicies",namespace="hostile"}"#;
    ensure!(context.kubectl("get --raw /metrics")?.contains(usage), "the API server has no series {usage}");
    hostile.delete(POLICIES, "filler-0")?;
    ensure!(add(4)?, "a deletion makes no room");
    contains(&context.kubectl_fails(&format!("label namespace hostile {LABEL}=twice"))?, "must be a number")?;
    context.kubectl(&format!("label namespace hostile {LABEL}=2"))?;
    ensure!(add(5)?, "the label makes no room");
    context.kubectl(&format!("label namespace hostile {LABEL}-"))?;
    health::expect(context, "rules", "Failed", "pod-network has had network rules pending")?;
    (1..=5).try_for_each(|n| hostile.delete(POLICIES, &format!("filler-{n}")))?;
    bind("system:pod-network")?;
    health::expect(context, "rules", "OK", "no network rules are delayed")
}

/// Lowers the limits on weight and on processor time, which a busy host might never reach.
fn rate(context: &Context, hostile: &Tenant) -> Result<()> {
    context.kubectl(&format!("label namespace hostile {LABEL}=0.1"))?;
    context.eventually("a throttled write", || {
        hostile.create(POLICIES, "again", objects::policy_ports(1000))?;
        ensure!(hostile.was_throttled.load(Ordering::Relaxed), "none was");
        Ok(())
    })?;
    context.kubectl(&format!("label --overwrite namespace hostile {LABEL}=0.01"))?;
    context
        .eventually("a throttled invalid write", || {
            // It is invalid, so it never gets as far as being weighed.
            let policy = objects::with(objects::policy_ports(4000), "policyTypes", json!(["Sideways"]));
            contains(&hostile.refusal(POLICIES, policy)?, "the writes of this namespace exceed")
        })
        .map(drop)
}

fn each_kind(context: &Context, hostile: &Tenant) -> Result<()> {
    for &(name, resource, make, size, fate) in OBJECTS {
        ensure!(hostile.create(resource, name, make(size))? == (fate != Fate::Refused), "{name} is not {fate:?}");
    }
    for &(name, .., fate) in OBJECTS {
        let Fate::Told(text) = fate else { continue };
        let events = format!("get events -n hostile --field-selector involvedObject.name={name}");
        context.eventually(&format!("an Event about {name}"), || contains(&context.kubectl(&events)?, text))?;
    }
    // Only a policy that is set aside allows this port.
    bystander::until_silent(context, TARGET)?;
    context.kubectl(&format!("label namespace hostile {LABEL}=3"))?;
    context.eventually("a raised budget", || bystander::get(context, node_port(context, TARGET), SILENCE))?;
    context.kubectl(&format!("label namespace hostile {LABEL}-")).map(drop)
}

fn at_random(hostile: &Tenant, rounds: impl Iterator<Item = usize>) -> Result<()> {
    let mut random = Random(options().seed.unwrap_or(SEED));
    for _ in rounds {
        let (name, resource, make, size, _) = OBJECTS[random.below(OBJECTS.len())];
        let object = make(size - random.below(size / 2));
        // Only a ResourceQuota keeps a tenant from taking all places for pods.
        let makes_pods = ["containers", "template"].iter().any(|field| object["spec"].get(field).is_some());
        let name = format!("{name}-{}", random.below(if makes_pods { 2 } else { 40 }));
        hostile.delete(resource, &name)?;
        hostile.create(resource, &name, object)?;
    }
    Ok(())
}
