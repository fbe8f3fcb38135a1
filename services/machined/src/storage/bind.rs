//! Gives a claim a volume that is already on a disk, on behalf of `cortenctl volumes bind` and `undelete`.
//!
//! machined writes a LocalVolume that names the claim, and that has a higher generation than the volume's record on the
//! disk. `local-storage` then takes the volume out of the trash if it is there, and creates or replaces the claim's
//! PersistentVolume. The functions outside [`Operation`] do no I/O.

use apimachinery::quantity::Quantity;
use apimachinery::tree::str_at;
use client::Patch;
use client::resource::{PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES};
use machine_api::v1::{Volume, VolumeBindRequest};
use serde_json::{Value, json};
use storage_api::{BACKUP_LABEL, ClaimRef, DRIVER, FINALIZER, LocalVolume, Orphan, Reason, Record};

use super::objects::{self, Claim, ClaimState, LOCAL_VOLUMES};
use super::operations::with_timeout;
use super::plan::{self, Stage};
use super::{Error, Operation};

/// The volume that is to be bound, as the record on its node's disk describes it.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) node: String,
    pub(super) record: Record,
}

impl Operation {
    pub(crate) async fn bind(&self, request: &VolumeBindRequest) -> Result<String, Error> {
        let Self { api, claim, .. } = self;
        let found = choose(request, claim)?;
        let name = found.record.id.as_str();
        let mut state = self.observe().await?;
        let existing = state.volumes.iter().find(|volume| volume.metadata.name == name).cloned();
        // The record comes from a machine, which could falsely report another claim's volume as belonging to this
        // claim. A volume whose LocalVolume names another claim is therefore accepted only if the user has named it.
        let owner = existing.as_ref().map(|volume| volume.spec.claim_ref.to_string());
        if request.volume.is_empty() && owner.is_some_and(|owner| owner != claim.to_string()) {
            return Err(Error::NoSuchVolume);
        }
        if let Some(holder) = existing.as_ref().and_then(|volume| volume.spec.persistent_volume_name.as_deref()) {
            let holder = with_timeout(objects::find(api, PERSISTENTVOLUMES, None, holder)).await?;
            check_is_free(holder.as_ref(), name, claim)?;
        }
        if state.claim.is_none() {
            let new = new_claim(&state, claim, &found, &request.storage_class)?;
            state.claim = Some(with_timeout(api.create(PERSISTENTVOLUMECLAIMS, Some(&claim.namespace), &new)).await?);
            (self.report_progress)("created the PVC".to_owned());
        }
        // A restore of the store may have brought the claim back as it was before it got the label.
        let lacks_label = state.claim.as_ref().is_some_and(|it| it["metadata"]["labels"][BACKUP_LABEL] != "true");
        if found.record.scheduled_backups && lacks_label {
            (self.report_progress)(format!("the volume's scheduled backups need the PVC's label {BACKUP_LABEL}=true"));
        }
        let replaced = state.bound().map(|volume| volume.metadata.name.clone()).filter(|current| current != name);
        if let Some(body) = request_body(&state, &found, existing.as_ref())? {
            if existing.is_some() {
                with_timeout(api.patch(LOCAL_VOLUMES, None, name, None, &Patch::Merge(body))).await?;
            } else {
                with_timeout(api.create(LOCAL_VOLUMES, None, &body)).await?;
            }
        }
        let outcome = self.wait(|| async { stage(&ClaimState::observe(api, claim).await?, name) }).await?;
        self.delete_stranded_pods(&found.node).await?;
        Ok(match replaced {
            Some(old) => format!("{outcome}; unless it is lost, {old} stays until you delete its LocalVolume"),
            None => outcome,
        })
    }
}

/// Picks the volume from the candidates that the client has found on the machines. If the request names no volume,
/// exactly one candidate must have belonged to the claim.
pub(super) fn choose(request: &VolumeBindRequest, claim: &Claim) -> Result<Found, Error> {
    let is_wanted = |volume: &&Volume| {
        if request.volume.is_empty() {
            volume.claim.as_ref().is_some_and(|owner| owner.namespace == claim.namespace && owner.name == claim.name)
        } else {
            volume.name == request.volume
        }
    };
    let candidates: Vec<&Volume> = request.candidates.iter().filter(is_wanted).collect();
    match candidates[..] {
        [] => Err(Error::NoSuchVolume),
        [volume] => {
            let record = Record { id: volume.name.clone(), ..serde_json::from_str(&volume.record)? };
            Ok(Found { node: volume.node.clone(), record })
        }
        _ => {
            let describe = |volume: &&Volume| format!("{} on {} {}", volume.name, volume.node, volume.deletion_time);
            Err(Error::SeveralVolumes(candidates.iter().map(describe).collect::<Vec<_>>().join(", ")))
        }
    }
}

/// Fails if `holder`, the PersistentVolume that last had the volume, still binds it to another claim.
fn check_is_free(holder: Option<&Value>, volume: &str, claim: &Claim) -> Result<(), Error> {
    let Some(holder) = holder else { return Ok(()) };
    let owner = &holder["spec"]["claimRef"];
    let owner = format!("{}/{}", str_at(owner, &["namespace"]), str_at(owner, &["name"]));
    let is_bound = objects::handle(holder) == Some(volume) && holder["status"]["phase"] == "Bound";
    if is_bound && owner != claim.to_string() { Err(Error::BoundToAnother(owner)) } else { Ok(()) }
}

/// Builds the claim. It names a PersistentVolume from the start, so that no provisioner gives it an empty volume.
fn new_claim(state: &ClaimState, claim: &Claim, found: &Found, class: &str) -> Result<Value, Error> {
    let Record { id, claim_ref, layout, bytes, generation, .. } = &found.record;
    let mut template = found.record.claim_template.clone().unwrap_or_default();
    // A node has written the template, and must not be able to steer the provisioning through it.
    template.sanitize();
    if claim_ref.to_string() != claim.to_string() {
        // The new claim has another name than the original, so operators and deployment tools must not adopt it.
        template.labels.clear();
        template.annotations.clear();
    }
    if template.access_modes.is_empty() {
        template.access_modes.push("ReadWriteOnce".to_owned());
    }
    let size = if requested_bytes(&template.storage) == 0 { plan::quantity(*bytes) } else { template.storage };
    let class = if !class.is_empty() {
        class
    } else if !template.storage_class_name.is_empty() {
        template.storage_class_name.as_str()
    } else {
        plan::restorable_class(state, None)?
    };
    check_class(state, class)?;
    Ok(json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {
            "namespace": claim.namespace,
            "name": claim.name,
            "labels": template.labels,
            "annotations": template.annotations,
        },
        "spec": {
            "accessModes": template.access_modes,
            "storageClassName": class,
            "volumeMode": layout.format.volume_mode(),
            // The name has a random suffix, because a PersistentVolume of an earlier binding may still exist.
            "volumeName": format!("{id}-{generation}-{:04x}", rand::random::<u16>()),
            "resources": {"requests": {"storage": size}},
        },
    }))
}

fn check_class(state: &ClaimState, name: &str) -> Result<(), Error> {
    let is_own = |class: &Value| class["metadata"]["name"] == name && class["provisioner"] == DRIVER;
    if state.classes.iter().any(is_own) { Ok(()) } else { Err(Error::NotOwnClass(name.to_owned())) }
}

fn requested_bytes(quantity: &str) -> u64 {
    let Ok(quantity) = Quantity::parse(quantity) else { return 0 };
    u64::try_from(quantity.value()).unwrap_or_default()
}

/// Builds the LocalVolume to create, or the merge patch for `existing`. Returns `None` if an earlier command has
/// already requested this binding.
pub(super) fn request_body(
    state: &ClaimState,
    found: &Found,
    existing: Option<&LocalVolume>,
) -> Result<Option<Value>, Error> {
    let Found { node, record } = found;
    let claim = plan::claim(state)?;
    if let Some(other) = plan::replacement(state, claim) {
        let name = other.metadata.name.clone();
        return if name == record.id { Ok(None) } else { Err(Error::UnderWay(name)) };
    }
    if existing.is_some_and(|volume| volume.spec.erase || volume.metadata.is_terminating()) {
        return Err(Error::VolumeBeingDeleted(record.id.clone()));
    }
    if !state.is_ready(node) {
        return Err(Error::Unreachable(node.clone()));
    }
    if claim["spec"]["volumeMode"].as_str().unwrap_or("Filesystem") != record.layout.format.volume_mode() {
        return Err(Error::VolumeOfOtherMode(record.layout.format.volume_mode()));
    }
    let current = state.bound();
    match (current, &state.persistent_volume) {
        (Some(current), _) if current.metadata.name != record.id => plan::check_is_unused(state, current)?,
        // The claim already has the requested volume, and pods can use it, so there is nothing to request.
        (Some(current), _) if current.spec.node_name == *node && current.is_available() && !current.spec.sealed => {
            return Ok(None);
        }
        (Some(_), _) => {}
        (None, Some(volume)) if objects::handle(volume) != Some(&record.id) => return Err(Error::NotLocal),
        (None, Some(_)) => {}
        (None, None) => check_class(state, str_at(claim, &["spec", "storageClassName"]))?,
    }
    let reference: ClaimRef = serde_json::from_value(claim["metadata"].clone())?;
    let mut spec = Orphan::of(record).binding(node, reference, existing, current);
    // A PersistentVolume that is smaller than the request would never be bound.
    spec.bytes = spec.bytes.max(requested_bytes(str_at(claim, &["spec", "resources", "requests", "storage"])));
    Ok(Some(match existing {
        Some(existing) => json!({
            "metadata": {"resourceVersion": existing.metadata.resource_version},
            "spec": spec.as_binding_patch(),
        }),
        None => json!({
            "apiVersion": LOCAL_VOLUMES.api_version(),
            "kind": LOCAL_VOLUMES.kind,
            "metadata": {"name": record.id, "finalizers": [FINALIZER]},
            "spec": spec,
        }),
    }))
}

/// Returns the progress of binding the volume `name`.
pub(super) fn stage(state: &ClaimState, name: &str) -> Result<Stage, Error> {
    let claim = plan::claim(state)?;
    let volume = state.volumes.iter().find(|volume| volume.metadata.name == name);
    let volume = volume.ok_or_else(|| Error::Aborted(name.to_owned()))?;
    let node = &volume.spec.node_name;
    let bound = state.bound().map(|bound| bound.metadata.name.as_str());
    let is_switching = volume.spec.replaces.is_some();
    if !volume.has_current_status() {
        return Ok(Stage::Waiting(format!("waiting for {node}")));
    }
    match &volume.status.problem {
        // The node retries after a problem with the reason `Failed`, so the wait continues.
        Some(problem) if problem.reason == Reason::Failed => Ok(Stage::Waiting(format!("{node}: {}", problem.message))),
        Some(problem) => Err(Error::CannotBind(format!("{node}: {}", problem.message))),
        None if !is_switching && bound.is_some_and(|bound| bound != name) => {
            Err(Error::CannotBind("the PVC's volume has changed meanwhile; run the command again".to_owned()))
        }
        None if !is_switching && !volume.spec.recovered && claim["status"]["phase"] == "Bound" => {
            Ok(Stage::Done(format!("the PVC has LocalVolume {name} on {node}")))
        }
        None if is_switching && state.bound().is_some_and(|old| old.status.still_mounted) => {
            Ok(Stage::Waiting(plan::STILL_MOUNTED.to_owned()))
        }
        None => Ok(Stage::Waiting("binding the volume; if this takes long, see the PVC's events".to_owned())),
    }
}
