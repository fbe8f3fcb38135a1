//! Mixed control planes: our controllers and scheduler with upstream's API server, and vice versa. On the same API
//! server, both sets of controllers must produce the same objects, except for [`KNOWN`] differences.

mod kinds;

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use client::{Client, Resource, resource};
use serde_json::json;

use super::faults::{NODES, POD_START_DELAY, wait_until_stable};
use super::script::{self, NAMESPACES, PHASES};
use super::snapshot::{self, Detail, Snapshot};
use super::{faults, rollouts};
use crate::support::hollow;
use crate::support::packages;
use crate::support::stack::{Component, Stack, Store};

/// Additional API server flags that kubeadm sets.
const KUBEADM: [&str; 3] = [
    "--allow-privileged=true",
    "--enable-admission-plugins=NodeRestriction",
    "--kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname",
];
const CSINODES: Resource<'static> = Resource::new("storage.k8s.io", "v1", "csinodes", "CSINode", false);

/// Accepted differences: a prefix of the object's name and a substring of the difference.
const KNOWN: &[(&str, &str)] = &[
    // New in 1.35.
    ("ReplicaSet", "terminatingReplicas"),
    ("Deployment", "terminatingReplicas"),
    // Newer than upstream's programs here.
    ("PersistentVolumeClaim", "Unused"),
    // Upstream's scheduler mentions devices even if the pod requests none.
    ("Pod", ".status.conditions"),
    // Either scheduler marks this pod unschedulable only if it sees it before its claim is bound.
    ("Pod kinds/user", ".metadata.managers.kube-scheduler"),
    // We write an empty list when there are no endpoints.
    ("EndpointSlice", "Update.f:endpoints"),
    ("EndpointSlice", "Update.f:ports"),
    // Readiness changes are batched, so the number of writes varies.
    ("EndpointSlice", ".metadata.generation"),
    // Admission and the controller race to update usage, and the winner owns the fields.
    ("ResourceQuota", ".metadata.managers"),
];

/// The workload to run on a mixed control plane.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    /// The phases of the fault injection script.
    Script,
    /// An object of each kind, and rollouts.
    Kinds,
}

/// Runs and compares both combinations. Skipped with a message if micromamba is missing.
pub async fn run() -> Result<()> {
    let Some(upstream) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let corten = Stack::corten()?;
    // Field managers are named after their executables.
    let ours = tempfile::tempdir()?;
    for component in [Component::ControllerManager, Component::Scheduler] {
        symlink(&corten, ours.path().join(component.name()))?;
    }
    let combinations = [
        ("the script: our controllers and scheduler, upstream's API server", &*upstream, ours.path(), Workload::Script),
        ("the script: upstream's controllers and scheduler, our API server", &*corten, &*upstream, Workload::Script),
        ("each kind: our controllers and scheduler, upstream's API server", &*upstream, ours.path(), Workload::Kinds),
        (
            "each kind: upstream's controllers and scheduler, upstream's API server",
            &*upstream,
            &*upstream,
            Workload::Kinds,
        ),
    ];
    let mut kinds = Vec::new();
    for (description, api, components, workload) in combinations {
        let started = Instant::now();
        kinds.extend(run_combination(api, components, workload).await.context(description)?);
        println!("  {description} ... {:.1} s", started.elapsed().as_secs_f64());
    }
    let [ours, upstreams] = kinds.as_slice() else { return Ok(()) };
    let new = |(object, description): &(String, String)| {
        !KNOWN.iter().any(|(of, part)| object.starts_with(of) && description.contains(part))
    };
    let differ = snapshot::differences(upstreams, ours).into_iter().filter(new);
    let differ: Vec<String> = differ.map(|(object, description)| format!("{object}{description}")).collect();
    ensure!(differ.is_empty(), "our controllers' results differ from upstream's:\n{}", differ.join("\n"));
    Ok(())
}

/// Runs one combination. Returns a snapshot if the workload is `Kinds`.
async fn run_combination(api: &Path, components: &Path, workload: Workload) -> Result<Option<Snapshot>> {
    let mut stack = Stack::start_api_on(Store::of(api), api, &KUBEADM.map(str::to_owned), &[]).await?;
    components.clone_into(&mut stack.components);
    let client = stack.client()?;
    // Upstream's API server returns an unset list as null.
    let bare = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "metadata": {"name": "bare"}, "spec": {"drivers": null}});
    client.create(CSINODES, None, &bare).await?;
    for component in [Component::ControllerManager, Component::Scheduler] {
        stack.start_component(component)?;
    }
    hollow::register(std::slice::from_ref(&client), NODES).await?;
    let hollow = tokio::spawn(hollow::live(stack.client()?, NODES, POD_START_DELAY));
    let result = match workload {
        Workload::Script => run_script(&client).await.map(|()| None),
        Workload::Kinds => run_kinds(&client, &stack.path("admin.conf")).await.map(Some),
    };
    hollow.abort();
    result.with_context(|| [Component::ControllerManager, Component::Scheduler].map(|s| stack.log_tail(s)).join("\n"))
}

async fn run_script(client: &Client) -> Result<()> {
    for phase in PHASES {
        script::run_phase(client, phase).await?;
        let take_snapshot = async || snapshot::take(client, faults::RESOURCES, NAMESPACES, Detail::State).await;
        wait_until_stable(phase.effects, take_snapshot).await.with_context(|| format!("phase {}", phase.name))?;
    }
    Ok(())
}

async fn run_kinds(client: &Client, kubeconfig: &Path) -> Result<Snapshot> {
    for name in [kinds::NAMESPACE, "rollouts"] {
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        client.create(resource::NAMESPACES, None, &namespace).await?;
        rollouts::wait_for_service_account(client, name).await?;
    }
    let (kinds, ()) = tokio::try_join!(
        kinds::create_and_snapshot(client, kubeconfig),
        rollouts::check_all(client, kubeconfig, "rollouts")
    )?;
    Ok(kinds)
}
