//! Backs up, restores or moves the volume of a claim. The module `plan` decides which API request starts an operation.
//! This module sends that request, and polls until `local-storage` has done the work.

use std::time::Duration;

use apimachinery::tree::str_at;
use client::resource::{PERSISTENTVOLUMECLAIMS, PODS};
use client::{Client, DeleteParams, Patch};
use daemon::backoff::Backoff;
use serde_json::json;
use storage_api::{BACKUP_LABEL, BackupId, LocalVolume, SELECTED_NODE};
use tokio::time::{Instant, timeout};
use volume_backup::Repository;

use super::Error;
use super::objects::{self, Claim, ClaimState, LOCAL_VOLUMES};
use super::plan::{self, Restore, Stage, Start};

/// The timeout for a few requests to the API server.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a whole operation. Transferring terabytes takes hours.
const WORK_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// An operation on one claim. Each method returns the final message for the user.
pub(crate) struct Operation {
    pub(crate) api: Client,
    pub(crate) claim: Claim,
    /// Receives the progress messages.
    pub(crate) report_progress: Box<dyn Fn(String) + Send + Sync>,
}

impl Operation {
    pub(crate) async fn back_up(&self) -> Result<String, Error> {
        let state = self.observe().await?;
        let name = &plan::volume_to_back_up(&state)?.metadata.name;
        let patch = Patch::Merge(json!({"spec": {"backupRequest": jiff::Timestamp::now().to_string()}}));
        let patched = with_timeout(self.api.patch(LOCAL_VOLUMES, None, name, None, &patch)).await?;
        let generation = serde_json::from_value::<LocalVolume>(patched)?.metadata.generation;
        self.wait(|| async { plan::backup_stage(&self.volume(name).await?, generation) }).await
    }

    pub(crate) async fn move_to(&self, node: &str) -> Result<String, Error> {
        let start = plan::move_to(&self.observe().await?, node)?;
        self.execute(start, None).await
    }

    pub(crate) async fn restore(&self, repository: &Repository, mut request: Restore) -> Result<String, Error> {
        let about = repository.about(&request.backup).await?;
        let state = self.observe().await?;
        if state.claim.is_none() {
            request.template = repository.claim_template(&request.backup).await?;
        }
        let start = plan::restore(&state, &self.claim, &request, &about)?;
        let is_replacement = matches!(start, Start::CreateVolume(_));
        let outcome = self.execute(start, Some(&request.backup)).await?;
        if outcome == plan::WAITS_FOR_POD {
            // Check that the backup still exists, since it may have been pruned before it was marked as in use.
            repository.about(&request.backup).await?;
        }
        let kept = "; unless the old volume is lost, it stays as released until you delete its LocalVolume";
        Ok(if is_replacement { outcome + kept } else { outcome })
    }

    /// Sends the request that starts a restore or a move, and waits for the result. `backup` is `None` for a move.
    async fn execute(&self, start: Start, backup: Option<&BackupId>) -> Result<String, Error> {
        let Self { api, claim: Claim { namespace, name }, .. } = self;
        let claim = match start {
            Start::Resume(volume) => return self.replace(&volume).await,
            Start::CreateVolume(volume) => {
                let created = with_timeout(api.create(LOCAL_VOLUMES, None, &volume)).await?;
                let volume = str_at(&created, &["metadata", "name"]);
                (self.report_progress)(format!(
                    "`kubectl delete localvolume {volume}` aborts this while it is under way"
                ));
                return self.replace(volume).await;
            }
            Start::CreateClaim(claim) => {
                let claim = with_timeout(api.create(PERSISTENTVOLUMECLAIMS, Some(namespace), &claim)).await?;
                (self.report_progress)(if claim["metadata"]["labels"][BACKUP_LABEL] == "true" {
                    "created the PVC".to_owned()
                } else {
                    format!("created the PVC; scheduled backups need its label {BACKUP_LABEL}=true")
                });
                claim
            }
            Start::PatchClaim(patch) => {
                with_timeout(api.patch(PERSISTENTVOLUMECLAIMS, Some(namespace), name, None, &Patch::Merge(patch)))
                    .await?
            }
        };
        // Only a restore gets here, because a move always replaces a volume.
        let Some(backup) = backup else { return Err(Error::NotLocal) };
        // If the claim has no selected node, no volume is provisioned until a pod is scheduled. In that case, the
        // command does not wait for the volume, but only until the backup is protected from pruning.
        let has_node = claim["metadata"]["annotations"][SELECTED_NODE].is_string();
        let stage = || async {
            let claim = objects::find(api, PERSISTENTVOLUMECLAIMS, Some(namespace), name).await?;
            let claim = claim.ok_or(Error::NoClaim)?;
            if has_node {
                return plan::claim_stage(&claim, &objects::list_volumes(api).await?, backup);
            }
            Ok(plan::retention_stage(&claim, objects::get_volume(api, &backup.volume).await?.as_ref(), backup))
        };
        self.wait(stage).await
    }

    /// Waits until the LocalVolume `name` has replaced the claim's old volume, and then deletes the claim's pods on
    /// other nodes. The new LocalVolume is deleted again if its node lacks the space.
    async fn replace(&self, name: &str) -> Result<String, Error> {
        let stage = || async {
            let new = self.volume(name).await?;
            let old = match &new.spec.replaces {
                Some(old) => objects::get_volume(&self.api, old).await?,
                None => None,
            };
            plan::replacement_stage(&new, old.as_ref())
        };
        let outcome = self.wait(stage).await;
        match outcome {
            Ok(_) => self.delete_stranded_pods(&with_timeout(self.volume(name)).await?.spec.node_name).await?,
            Err(Error::NoRoom(_)) => {
                with_timeout(async {
                    ignore_already_deleted(self.api.delete(LOCAL_VOLUMES, None, name, &DeleteParams::default()).await)
                })
                .await?;
            }
            Err(_) => {}
        }
        outcome
    }

    /// Deletes the pods that use the claim on other nodes, now that the volume is on `node`.
    pub(super) async fn delete_stranded_pods(&self, node: &str) -> Result<(), Error> {
        let state = self.observe().await?;
        for plan::StrandedPod { pod, is_node_gone } in plan::stranded(&state, node) {
            let name = str_at(pod, &["metadata", "name"]);
            let params = DeleteParams {
                uid: Some(str_at(pod, &["metadata", "uid"]).to_owned()),
                // If the node is down, no kubelet would confirm a graceful deletion.
                grace_period_seconds: is_node_gone.then_some(0),
                ..DeleteParams::default()
            };
            with_timeout(async {
                ignore_already_deleted(self.api.delete(PODS, Some(&self.claim.namespace), name, &params).await)
            })
            .await?;
            let from = str_at(pod, &["spec", "nodeName"]);
            (self.report_progress)(format!(
                "deleted pod {name} on {from}; its controller, if it has one, creates a new one"
            ));
        }
        Ok(())
    }

    pub(super) async fn observe(&self) -> Result<ClaimState, Error> {
        with_timeout(ClaimState::observe(&self.api, &self.claim)).await
    }

    async fn volume(&self, name: &str) -> Result<LocalVolume, Error> {
        objects::get_volume(&self.api, name).await?.ok_or_else(|| Error::Aborted(name.to_owned()))
    }

    /// Polls `stage` and reports each new message, until the operation is done. An API server that is temporarily
    /// unreachable does not end the wait.
    pub(super) async fn wait<F: Future<Output = Result<Stage, Error>>>(
        &self,
        stage: impl Fn() -> F,
    ) -> Result<String, Error> {
        let deadline = Instant::now() + WORK_TIMEOUT;
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
        let mut last_reported = String::new();
        while Instant::now() < deadline {
            let line = match with_timeout(stage()).await {
                Ok(Stage::Done(line)) => return Ok(line),
                Ok(Stage::Waiting(line)) => line,
                Err(error @ (Error::Api(_) | Error::Timeout(_))) => error.to_string(),
                Err(error) => return Err(error),
            };
            if line != last_reported {
                (self.report_progress)(line.clone());
                last_reported = line;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        Err(Error::Timeout("local-storage, which is still working: repeat the command to keep waiting"))
    }
}

pub(super) async fn with_timeout<T, E: Into<Error>>(requests: impl Future<Output = Result<T, E>>) -> Result<T, Error> {
    timeout(STEP_TIMEOUT, requests).await.map_err(|_| Error::Timeout("the API server"))?.map_err(Into::into)
}

/// Treats a deletion as successful if somebody else has deleted or replaced the object first.
fn ignore_already_deleted<T>(deletion: Result<T, client::Error>) -> Result<(), client::Error> {
    match deletion {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
        _ => Ok(()),
    }
}
