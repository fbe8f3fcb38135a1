//! Sets up what containers depend on: directories, the cgroup, referenced objects, tokens and volumes.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use client::resource::Resource;
use daemon::task::BlockingQueue;

use super::PodSync;
use super::certificates::PodCertificates;
use super::error::{SandboxError, SyncError};
use super::users::UserNamespace;
use super::{dns, sandbox};
use crate::blocking::on_own_thread;
use crate::drill;
use crate::objects::{self, Kind};
use crate::path_error::PathError;
use crate::pod::{Pod, Volume};
use crate::resources::CpuQuotaPolicy;
use crate::status::compute::PodFailure;
use crate::volumes::csi::Expanded;
use crate::volumes::error::{ClaimError, MountError};
use crate::volumes::metrics::{CountedVolumes, observe_mount};
use crate::volumes::{self, claim, exclusive, payload};

const CLAIMS: Resource = Resource::new("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim", true);
const VOLUMES: Resource = Resource::new("", "v1", "persistentvolumes", "PersistentVolume", false);

impl PodSync {
    pub(super) async fn prepare(&mut self, pod: &Arc<Pod>) -> Result<(), SyncError> {
        let dir = volumes::pod_dir(&self.shared.root, &pod.metadata.uid);
        for path in [dir.join("volumes"), dir.join("containers"), PathBuf::from(pod.log_directory())] {
            std::fs::create_dir_all(&path).map_err(|e| PathError::new(&path, e))?;
        }
        let created = self.ensure_cgroup(pod).await;
        created.map_err(|e| self.failed(pod, "FailedCreatePodContainer", SyncError::CreateCgroup(e)))?;
        let referenced = objects::references(pod);
        let watched = self.shared.objects.watch(&pod.metadata.uid, &referenced);
        let result = match self.cancel.or_cancelled(watched).await? {
            Ok(()) => self.setup_volumes(pod).await,
            Err(error) => Err(error.into()),
        };
        match (result, &self.mounted) {
            (Ok(mounted), _) => {
                self.counted_volumes = CountedVolumes::new(pod, &self.claims, Some(&mounted));
                self.mounted = Some(mounted);
                Ok(())
            }
            (Err(cancelled @ SyncError::Cancelled(_)), _) => Err(cancelled),
            // Running containers keep the previous volume contents.
            (Err(error), Some(_)) => {
                tracing::warn!(pod = %pod.full_name(), %error, "failed to update volumes");
                Ok(())
            }
            (Err(error), None) => {
                self.reject_if_node_full(pod).await;
                // A volume may be replaced by one of the same name, as when it is moved to another node.
                self.claims.clear();
                Err(self.failed(pod, "FailedMount", error))
            }
        }
    }

    /// Creates the pod's cgroup. That waits for the kernel's cgroup lock, which every starting container takes too.
    async fn ensure_cgroup(&self, pod: &Arc<Pod>) -> std::io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let pod = Arc::clone(pod);
        // When many pods start, they wait here instead of filling the pool of blocking threads.
        static CGROUPS: BlockingQueue = BlockingQueue::new();
        CGROUPS
            .run(move || {
                let Some(cgroups) = &shared.cgroups else { return Ok(()) };
                cgroups.ensure(&pod)?;
                cgroups.update_qos_shares(&shared.pod_allocations.pods())
            })
            .await
    }

    /// Rejects the pod if the node's volume attachment limit is reached, so that its replacement can be scheduled
    /// elsewhere.
    async fn reject_if_node_full(&mut self, pod: &Pod) {
        for volume in &pod.spec.volumes {
            let pv = self.claims.get(&volume.name).map(|pv| &**pv);
            if !self.shared.csi.is_node_full(pod, volume, pv).await {
                continue;
            }
            let reason = "VolumeAttachmentLimitExceeded";
            let name = &volume.name;
            let message = format!(
                "Node has reached its volume attachment limit, rejecting pod. unmounted volumes=[{name}], \
                 unattached volumes=[{name}], failed to process volumes=[]: timed out waiting for the condition"
            );
            self.shared.event(pod, true, reason, message.clone());
            let message = format!("Pod was rejected: {message}");
            return self.fail(PodFailure { reason: reason.into(), message, disruption: false });
        }
    }

    /// Records a warning event for a failure that no container status shows.
    pub(super) fn failed(&self, pod: &Pod, reason: &'static str, error: SyncError) -> SyncError {
        self.shared.event(pod, true, reason, error.to_string());
        error
    }

    /// Resolves claims to PersistentVolumes, and acquires those that only one pod may use. Results are kept from when
    /// the volumes are set up.
    async fn resolve_claims(&mut self, pod: &Arc<Pod>) -> Result<(), SyncError> {
        let mut resolved = HashMap::new();
        let mut exclusive_names = Vec::new();
        for volume in &pod.spec.volumes {
            let Some(name) = claim::name(pod, volume) else { continue };
            if self.claims.contains_key(&volume.name) {
                continue;
            }
            let api = &self.shared.client;
            let namespace = &pod.metadata.namespace;
            let found = api.get(CLAIMS, Some(namespace), &name).await;
            let found = found.map_err(|e| ClaimError::GetClaim {
                namespace: namespace.clone(),
                name: name.clone(),
                source: Box::new(e),
            })?;
            let bound = claim::bound(pod, volume, &found)?;
            let pv = api
                .get(VOLUMES, None, &bound)
                .await
                .map_err(|source| ClaimError::GetVolume { name: bound.clone(), source })?;
            claim::check(&found, &pv, &self.shared.admission_node(pod)?)?;
            claim::check_volume_mode(pod, volume, &pv)?;
            if exclusive::is_exclusive(&found, &pv) {
                exclusive_names.push(bound);
            }
            resolved.insert(volume.name.clone(), Arc::new(pv));
        }
        if !exclusive_names.is_empty() {
            let exclusive = Arc::clone(&self.shared.exclusive_volumes);
            let pod = Arc::clone(pod);
            // Pods take turns anyway, so they wait here instead of filling the pool of blocking threads.
            static ACQUISITIONS: BlockingQueue = BlockingQueue::new();
            ACQUISITIONS
                .run(move || exclusive.acquire(&pod.metadata.uid, &pod.metadata.name, &exclusive_names))
                .await?;
        }
        // Later calls skip the claims that are kept, so none is kept before its volume has been acquired.
        self.claims.extend(resolved);
        Ok(())
    }

    async fn setup_volumes(&mut self, pod: &Arc<Pod>) -> Result<volumes::Mounted, SyncError> {
        let cancel = self.cancel.clone();
        cancel.or_cancelled(self.resolve_claims(pod)).await??;
        if self.shared.drill.is_some() {
            drill::check_volumes(pod, &self.claims)?;
        }
        self.counted_volumes = CountedVolumes::new(pod, &self.claims, self.mounted.as_ref());
        let mut tokens = HashMap::new();
        for (audience, seconds) in payload::token_requests(pod) {
            let token = cancel.or_cancelled(self.shared.tokens.get(pod, &audience, seconds)).await??;
            tokens.insert((audience, seconds), token);
        }
        cancel.or_cancelled(self.shared.trust_bundles.ready(pod)).await??;
        let certificates =
            self.certificates.get_or_insert_with(|| PodCertificates::start(&self.shared, pod, &self.wake));
        let credentials = cancel.or_cancelled(certificates.current()).await?;
        let mut prepared = self.mount_csi_volumes(pod).await?;
        // Safe to abandon: a hung NFS mount fails once the pod directory is removed.
        prepared.extend(cancel.or_cancelled(volumes::mount_remote(&self.shared.root, pod, &self.claims)).await??);
        prepared.extend(cancel.or_cancelled(self.mount_iscsi_volumes(pod)).await??);
        let shared = Arc::clone(&self.shared);
        let claims = self.claims.clone();
        let pod = Arc::clone(pod);
        // This may write thousands of files, change the owner of a large volume, or hang on a hostPath that is on NFS.
        on_own_thread("volume-setup", move || {
            let sources = payload::Sources {
                allowance: shared.ledger.volume_allowance(&pod, &shared.pod_allocations.pods()),
                pod: &pod,
                context: &shared.downward_context(&pod, &[]),
                lookup: &|kind: Kind, name: &str| shared.objects.get(kind, &pod.metadata.namespace, name),
                volumes: &claims,
                prepared: &prepared,
                anchors: &|projection| shared.trust_bundles.anchors(projection),
                tokens: &tokens,
                credentials: &credentials,
            };
            let mounted = volumes::setup(&shared.root, &pod, &sources);
            // The volumes before a failed one stay written, so they are charged in either case.
            shared.ledger.charge_volumes(&pod, &sources.allowance);
            let mounted = mounted?;
            for ((volume, _), credential) in &credentials {
                if let Err(error) = credential {
                    let message = format!("volume {volume:?} keeps its old certificate: {error}");
                    shared.event(&pod, true, "FailedMount", message);
                }
            }
            Ok(mounted)
        })
        .await
    }

    async fn mount_iscsi_volumes(&self, pod: &Pod) -> Result<volumes::Mounted, MountError> {
        let shared = &self.shared;
        let node = (&shared.node, shared.node_name.as_str());
        let in_use = &shared.volumes_in_use;
        let initiator = volumes::iscsi::Initiator { root: &shared.root, client: &shared.client, node, in_use };
        let mut mounted = volumes::Mounted::new();
        for volume in &pod.spec.volumes {
            let start = Instant::now();
            let source = initiator.mount(pod, volume, self.claims.get(&volume.name).map(|pv| &**pv)).await;
            self.observe_first_mount(volume, start, &source);
            if let Some(source) = source.map_err(|e| MountError::set_up(volume, e))? {
                mounted.insert(volume.name.clone(), source);
            }
        }
        Ok(mounted)
    }

    async fn mount_csi_volumes(&self, pod: &Arc<Pod>) -> Result<volumes::Mounted, SyncError> {
        let csi = &self.shared.csi;
        let tokens = &self.shared.tokens;
        let mut mounted = volumes::Mounted::new();
        for volume in &pod.spec.volumes {
            self.cancel.check()?;
            let pv = self.claims.get(&volume.name).map(|pv| &**pv);
            let start = Instant::now();
            let source = csi.mount(pod, volume, pv, tokens, &self.shared.volumes_in_use).await;
            self.observe_first_mount(volume, start, &source);
            let source = source.map_err(|e| MountError::set_up(volume, e))?;
            if let Some(source) = source {
                mounted.insert(volume.name.clone(), source);
                self.expand_csi_volume(pod, volume).await;
            }
        }
        Ok(mounted)
    }

    /// Leaves out a volume of another type, and later syncs, which find the volume mounted.
    fn observe_first_mount<E>(&self, volume: &Volume, start: Instant, outcome: &Result<Option<volumes::Source>, E>) {
        if self.mounted.is_none() && !matches!(outcome, Ok(None)) {
            observe_mount(volume, self.claims.get(&volume.name).map(|pv| &**pv), start, outcome.is_ok());
        }
    }

    /// Finishes a pending resize and records the outcome. A pod also starts if that fails.
    async fn expand_csi_volume(&self, pod: &Pod, volume: &Volume) {
        let shared = &self.shared;
        match shared.csi.expand(pod, volume).await {
            Ok(None) => {}
            Ok(Some(Expanded { claim, message })) => {
                let reason = "FileSystemResizeSuccessful";
                shared.event(pod, false, reason, message.clone());
                shared.events.note(&shared.recorder, &claim, "Normal", reason, message);
            }
            Err(error) => shared.event(pod, true, "VolumeResizeFailed", error.to_string()),
        }
    }

    pub(super) async fn sandbox_config(
        &self,
        pod: &Pod,
        attempt: u32,
    ) -> Result<cri_api::v1::PodSandboxConfig, SandboxError> {
        let config = &self.shared.config;
        let text = tokio::fs::read_to_string(&config.resolv_conf).await.unwrap_or_default();
        let (name, full) = dns::host_name(pod, &self.shared.node_name, &config.cluster_domain);
        let host_name = dns::kernel_name(pod, name, full);
        if host_name.len() > dns::HOST_NAME_MAX {
            return Err(SandboxError::FqdnTooLong {
                fqdn: host_name.clone(),
                limit: dns::HOST_NAME_MAX,
                length: host_name.len(),
            });
        }
        let mut resolver = dns::resolver(pod, &dns::parse(&text), &config.cluster_dns, &config.cluster_domain);
        for warning in dns::enforce_limits(&mut resolver) {
            self.shared.event(pod, true, "DNSConfigForming", warning);
        }
        let context = sandbox::SandboxInput {
            host_name,
            resolver,
            cgroup_parent: self.shared.cgroups.as_ref().map(|c| c.parent(pod)).unwrap_or_default(),
            quota_policy: CpuQuotaPolicy::of(config),
            volume_groups: self.volume_groups(),
        };
        let mut config = sandbox::config(pod, attempt, &context);
        if let Some(users) = UserNamespace::of(&self.shared.root, pod).await? {
            users.apply_to_sandbox(&mut config);
        }
        Ok(config)
    }

    /// Lists the groups that the pod's PersistentVolumes grant by their annotation.
    pub(super) fn volume_groups(&self) -> Vec<i64> {
        let groups =
            self.claims.values().filter_map(|pv| apimachinery::meta::annotation(pv, "pv.beta.kubernetes.io/gid"));
        let groups: BTreeSet<i64> = groups.filter_map(|text| text.parse().ok()).collect();
        groups.into_iter().collect()
    }

    pub(super) fn hosts_path(&self, pod: &Pod) -> PathBuf {
        volumes::pod_dir(&self.shared.root, &pod.metadata.uid).join("etc-hosts")
    }

    /// Writes the hosts file in place: it is mounted into running containers.
    pub(super) fn write_hosts(&self, pod: &Pod, ips: &[String]) -> Result<(), SyncError> {
        let node_hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        let (name, full) = dns::host_name(pod, &self.shared.node_name, &self.shared.config.cluster_domain);
        let text = dns::hosts_file(pod, ips, &name, full.as_deref(), &node_hosts);
        let path = self.hosts_path(pod);
        if std::fs::read_to_string(&path).is_ok_and(|old| old == text) {
            return Ok(());
        }
        std::fs::write(&path, text).map_err(|e| PathError::new(&path, e).into())
    }
}
