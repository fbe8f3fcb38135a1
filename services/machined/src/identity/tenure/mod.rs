//! Reads, writes and watches the [`Tenure`] of node names.
//!
//! A tenure records which machine holds a node name, and which certificates of earlier machines with that name are
//! revoked. It is stored in the annotations of a Lease in `kube-system`. A machine is identified by a fingerprint,
//! which its certificates carry as their organizational unit (OU).
//!
//! A restore of the store takes the Leases back in time, so control-plane machines also keep a [`memory`] of them.

mod memory;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use apimachinery::meta;
use client::resource::LEASES;
use client::{Client, ListParams, Patch, WatchKind, WatchParams};
use daemon::backoff::Backoff;
use memory::Outdated;
use node_services::tenure::{NAMESPACE, PREFIX, Tenure};
use pki::CertInfo;
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;
use tonic::Status;

use crate::host::blocking::STATE_READS;
use crate::identity::credentials::OWN_API;
use crate::identity::join;
use crate::identity::lifecycle::Lifecycle;
use crate::machine::{Machine, Paths};

/// The label of all Leases that hold a tenure.
const LABEL: &str = "corten.dev/node-certificates";
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));
/// The time after which a failed attempt to reapply revocations is repeated.
const REAPPLY_INTERVAL: Duration = Duration::from_secs(2);

/// The tenure of one node name, with the Lease from which it was read.
pub(crate) struct Record {
    pub(crate) tenure: Tenure,
    name: String,
    lease: Option<Value>,
}

impl Record {
    pub(crate) async fn get(api: &Client, node: &str) -> Result<Self, client::Error> {
        let name = format!("{PREFIX}{node}");
        let lease = lease(api, &name).await?;
        Ok(Self { tenure: lease.as_ref().map(read).unwrap_or_default(), name, lease })
    }

    /// Applies `change`, and stores the result if it differs. Fails with a conflict if the Lease has changed since it
    /// was read.
    pub(crate) async fn change(self, api: &Client, change: impl FnOnce(&mut Tenure)) -> Result<(), client::Error> {
        let mut tenure = self.tenure.clone();
        change(&mut tenure);
        if tenure == self.tenure {
            return Ok(());
        }
        let annotations = Value::from_iter(tenure.annotations());
        let metadata = json!({"name": self.name, "labels": {LABEL: ""}, "annotations": annotations});
        let mut new = json!({"apiVersion": LEASES.api_version(), "kind": LEASES.kind, "metadata": metadata});
        match self.lease {
            None => api.create(LEASES, Some(NAMESPACE), &new).await.map(drop),
            Some(old) => {
                new["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
                api.patch(LEASES, Some(NAMESPACE), &self.name, None, &Patch::Merge(new)).await.map(drop)
            }
        }
    }
}

/// Reads a Lease of `kube-system`.
pub(crate) async fn lease(api: &Client, name: &str) -> Result<Option<Value>, client::Error> {
    match api.get(LEASES, Some(NAMESPACE), name).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => found.map(Some),
    }
}

fn read(lease: &Value) -> Tenure {
    Tenure::read(|name| lease["metadata"]["annotations"][name].as_str())
}

/// Returns the fingerprint of the machine that a machine certificate belongs to. A certificate from an earlier version
/// has no OU, so the fingerprint is computed from its public key.
pub(crate) fn machine_of(certificate: &CertInfo) -> String {
    if certificate.unit.is_empty() { pki::fingerprint(&certificate.public_key_info) } else { certificate.unit.clone() }
}

pub(crate) fn is_revoked(tenures: &HashMap<String, Tenure>, certificate: &CertInfo) -> bool {
    let revokes = |tenure: &Tenure| tenure.revokes(&machine_of(certificate), certificate.issued_at());
    tenures.get(&certificate.common_name).is_some_and(revokes)
}

/// Returns the fingerprint of this control-plane machine. Such a machine has new keys at each boot, so the fingerprint
/// derives from the machine ID, which lasts until a reset.
pub(crate) fn own_fingerprint(paths: &Paths) -> String {
    pki::fingerprint(&std::fs::read(paths.at("/run/machine-id")).unwrap_or_default())
}

/// Returns the Unix time just before this machine got its ID. A certificate that was issued for the machine's name
/// after that time may belong to this machine, and must not be revoked.
fn machine_id_time(paths: &Paths) -> Option<i64> {
    let modified = |path| std::fs::metadata(paths.at(path)).ok()?.modified().ok();
    let time = modified("/var/lib/corten/machine-id").or_else(|| modified("/run/machine-id"))?;
    let seconds = time.duration_since(UNIX_EPOCH).ok()?.as_secs().cast_signed();
    // The file's time lies in the future if the clock has been set back.
    Some(seconds.min(pki::now()) - 1)
}

/// This machine, as the holder of its name.
struct Claim<'a> {
    name: &'a str,
    fingerprint: String,
    /// See [`machine_id_time`].
    since: i64,
}

/// Runs on a control-plane machine. Keeps the machine registered as the holder of its name, keeps [`Machine::tenures`]
/// current and on disk, and reapplies the revocations that the store has lost.
///
/// `members` lists the names of the store's members. Unlike Nodes, the members do not go back in time with a restore.
pub(crate) async fn run<F: Future<Output = Result<Vec<String>, Status>>>(
    machine: Arc<Machine>,
    name: String,
    members: impl Fn() -> F,
) {
    memory::load(&machine).await;
    tokio::join!(memory::keep_saved(&machine), follow_forever(&machine, &name, members));
}

async fn follow_forever<F: Future<Output = Result<Vec<String>, Status>>>(
    machine: &Machine,
    name: &str,
    members: impl Fn() -> F,
) {
    let mut backoff = RETRY;
    loop {
        // Wait until this machine runs its control plane.
        let _ = machine
            .membership
            .state
            .subscribe()
            .wait_for(|member_state| member_state.inactive_reason().is_none())
            .await;
        let since = STATE_READS.run_with(&machine.paths, machine_id_time).await.unwrap_or_default();
        let claim = Claim { name, fingerprint: own_fingerprint(&machine.paths), since };
        let followed = async {
            // This uses the machine's own API server on purpose. A machine that was removed from the control plane
            // cannot write through that server, and so cannot take its name back.
            let api = Client::for_server(&machine.paths.at("/etc/kubernetes/machined.conf"), OWN_API)?;
            follow(machine, &api, &claim, &members).await
        };
        if let Err(error) = followed.await {
            tracing::debug!("watching which machine holds each node name: {error}");
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Lists all tenures, claims this machine's name, and then watches. Returns when the watch ends or the machine loses
/// its name.
///
/// This uses a plain watch, because an informer would fill the console with warnings while the API server starts, and
/// would wait longer before it reconnects, which would delay revocations.
async fn follow<F: Future<Output = Result<Vec<String>, Status>>>(
    machine: &Machine,
    api: &Client,
    claim: &Claim<'_>,
    members: impl Fn() -> F,
) -> Result<(), client::Error> {
    let Claim { name, fingerprint, since } = claim;
    let node_and_tenure = |lease: &Value| Some((meta::name(lease).strip_prefix(PREFIX)?.to_owned(), read(lease)));
    let labelled = ListParams { label_selector: LABEL.to_owned(), ..ListParams::default() };
    let all = api.list(LEASES, Some(NAMESPACE), &labelled).await?;
    let mut outdated = Outdated::default();
    outdated.observe_all(machine, all.items.iter().filter_map(node_and_tenure).collect());
    outdated.reapply(machine, api, &members).await;
    let record = Record::get(api, name).await?;
    let is_taken = !record.tenure.is_vacant() && !record.tenure.is_held_by(fingerprint);
    // This machine never claims a name that belongs to a worker, so that a mistyped host name cannot revoke the
    // worker's certificates. A running worker is recognized by the Lease that reserved its name when it joined, which
    // is separate from the tenure's Lease. A worker that the autoscaler has powered off has no such reservation, and is
    // recognized by the status of its Machine object.
    if lease(api, &join::lease_name(name)).await?.is_some()
        || (is_taken && matches!(Lifecycle::get(api, name).await, Ok(Lifecycle::Sleeping)))
    {
        return Ok(());
    }
    record.change(api, |tenure| tenure.hand_to(fingerprint, *since)).await?;
    let params = WatchParams {
        label_selector: LABEL.to_owned(),
        resource_version: all.resource_version,
        ..WatchParams::default()
    };
    let mut events = api.watch(LEASES, Some(NAMESPACE), &params).await?;
    loop {
        tokio::select! {
            event = events.next() => {
                let Some(event) = event.transpose()? else { return Ok(()) };
                let Some((node, tenure)) = node_and_tenure(&event.object) else { continue };
                // Start over, which lists the tenures and claims the name again.
                if event.kind == WatchKind::Deleted || (node == *name && !tenure.is_held_by(fingerprint)) {
                    return Ok(());
                }
                outdated.observe(machine, node, &tenure);
            }
            () = tokio::time::sleep(REAPPLY_INTERVAL), if !outdated.is_empty() => {}
        }
        outdated.reapply(machine, api, &members).await;
    }
}
