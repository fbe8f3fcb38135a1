//! Reads the bucket, and chooses a snapshot of the store, the configurations that fit it, and the backups of volumes.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use config_backup::{Backup, PrivateKey};
use futures_util::TryStreamExt as _;
use jiff::Timestamp;
use machine_config::{Bucket, Document, Label, RecoveryFile};
use pki::Roots;
use serde::{Deserialize, Serialize};
use storage_api::BackupId;
use storage_api::catalog::{self, Object};

use super::claims::claim_of;
use super::machines::Recorded;
use crate::commands::cluster::target::Role;
use crate::commands::replace_secret;
use crate::commands::store::{restore, snapshots};
use crate::output::one_line;
use crate::{documents, progress};

const RETRIES: u32 = 3;

/// What the first run has chosen. It stays in the cluster's directory until the restore is complete.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Choice {
    /// The time in the name of the backup of the configurations.
    pub(super) time: Timestamp,
    /// That backup, still encrypted. The restored cluster may prune it from the bucket.
    configurations: Backup,
    /// The time of the snapshot, which is used only until a machine has the store.
    snapshot_time: Timestamp,
    /// The time of the newest backup of any volume. A resumed drill ignores those that production has made since.
    volumes_until: Option<Timestamp>,
}

impl Choice {
    pub(super) fn file(directory: &Path) -> PathBuf {
        directory.join("restore.json")
    }

    pub(super) fn load(directory: &Path) -> anyhow::Result<Option<Self>> {
        let file = Self::file(directory);
        if !file.exists() {
            return Ok(None);
        }
        serde_json::from_str(&documents::read(&file)?).with_context(|| file.display().to_string())
    }

    pub(super) fn save(&self, directory: &Path) -> anyhow::Result<()> {
        let file = Self::file(directory);
        replace_secret(&file, &serde_json::to_string(self)?).with_context(|| file.display().to_string())
    }

    pub(super) fn forget(directory: &Path) -> anyhow::Result<()> {
        let file = Self::file(directory);
        std::fs::remove_file(&file).with_context(|| file.display().to_string())
    }
}

pub(super) struct Backups {
    pub(super) choice: Choice,
    /// True if an earlier run has made the choice.
    pub(super) is_resumed: bool,
    /// True if the bucket has got a newer snapshot since that run.
    pub(super) is_superseded: bool,
    /// The machines of the lost cluster, control planes first.
    pub(super) machines: Vec<Recorded>,
    /// The ID by which the backups of volumes name the lost cluster.
    pub(super) cluster_id: String,
    /// The backups of volumes, from any cluster, oldest first.
    pub(super) volumes: Vec<catalog::Backup>,
    /// The backups that the user has chosen with `--backup`.
    pub(super) requested: Vec<BackupId>,
    source: Source,
}

impl Backups {
    /// `snapshot` and `requested` are the values of `--snapshot` and `--backup`.
    pub(super) async fn find(
        recovery: &RecoveryFile,
        saved: Option<Choice>,
        snapshot: Option<&str>,
        requested: &[BackupId],
        is_drill: bool,
    ) -> anyhow::Result<Self> {
        let source = Source::list(recovery).await?;
        let is_resumed = saved.is_some();
        let mut choice = match saved {
            Some(saved) => saved,
            None => source.choose(snapshot, &recovery.key).await?,
        };
        let chosen = config_backup::snapshot_name(&source.cluster, choice.snapshot_time);
        ensure!(
            snapshot.is_none_or(|name| name == chosen),
            "--snapshot: an unfinished restore uses {chosen}; to start over, reset the machines and delete restore.json"
        );
        let machines = open(&choice.configurations, &recovery.key)?;
        let mut volumes = list_volumes(&machines[0].config).await.context("the bucket of cluster.storage.backups")?;
        for id in requested {
            ensure!(volumes.iter().any(|backup| backup.id == *id), "--backup: the bucket has no backup {id}");
        }
        if !is_resumed {
            choice.volumes_until = volumes.last().map(|newest| newest.id.time);
        }
        if is_drill {
            // A claim keeps its newer backups only if production has pruned all of the older ones.
            let is_older = |backup: &catalog::Backup| Some(backup.id.time) <= choice.volumes_until;
            let with_older: HashSet<String> =
                volumes.iter().filter(|it| is_older(it)).map(|it| claim_of(&it.id)).collect();
            volumes.retain(|backup| is_older(backup) || !with_older.contains(&claim_of(&backup.id)));
        }
        Ok(Self {
            is_resumed,
            is_superseded: is_resumed && snapshot.is_none() && source.snapshots.last() > Some(&choice.snapshot_time),
            machines,
            cluster_id: storage_api::cluster_id(&source.cluster, &choice.configurations.cluster_uid),
            volumes,
            requested: requested.to_vec(),
            choice,
            source,
        })
    }

    pub(super) fn snapshot_time(&self) -> Timestamp {
        self.choice.snapshot_time
    }

    /// Downloads the snapshot, and verifies its checksum.
    pub(super) async fn download_snapshot(&self, file: &Path) -> anyhow::Result<()> {
        let name = config_backup::snapshot_name(&self.source.cluster, self.choice.snapshot_time);
        let download = async {
            let chunks = self.source.s3.get_stream(&name).await?;
            snapshots::download(chunks.map_ok(Vec::from).err_into(), file).await
        };
        if let Err(error) = download.await {
            // No machine has the store yet, so the next run is free to choose again.
            Choice::forget(file.parent().unwrap_or(file))?;
            return Err(error.context(format!("cannot download {name}; --snapshot chooses another one")));
        }
        Ok(())
    }
}

/// The cluster's objects in the bucket of `cluster.snapshots.s3`. The lists of times are sorted.
struct Source {
    s3: s3::Client,
    cluster: String,
    snapshots: Vec<Timestamp>,
    configurations: Vec<Timestamp>,
}

impl Source {
    async fn list(recovery: &RecoveryFile) -> anyhow::Result<Self> {
        let (s3, cluster) = (client(&recovery.s3, &recovery.trusted_roots)?, recovery.cluster.clone());
        let names = s3.list(&cluster, |name, _| Some(name.to_owned())).await;
        let names = names.with_context(|| format!("the bucket {} at {}", recovery.s3.name, recovery.s3.authority))?;
        let snapshots = config_backup::snapshot_times(&cluster, &names);
        let configurations = config_backup::times(&cluster, &names);
        Ok(Self { s3, cluster, snapshots, configurations })
    }

    /// Chooses the newest configurations that fit the snapshot. They have the keys for the newest backups of volumes.
    async fn choose(&self, snapshot: Option<&str>, key: &PrivateKey) -> anyhow::Result<Choice> {
        let snapshot_time = self.snapshot_time(snapshot)?;
        let name = config_backup::snapshot_name(&self.cluster, snapshot_time);
        let label = self.label(&name).await.with_context(|| format!("{name} (--snapshot chooses another one)"))?;
        // The user may be going back to a snapshot from before the cluster was bootstrapped anew with the same keys.
        let mut uid = None;
        if snapshot.is_some()
            && let Some(time) = self.configurations.iter().rfind(|time| **time <= snapshot_time)
        {
            uid = parse(&self.get(*time).await?).ok().map(|backup| backup.cluster_uid);
        }
        let (mut rejections, mut with_some_keys) = (Vec::new(), None);
        for &time in self.configurations.iter().rev() {
            let checked = parse(&self.get(time).await?).and_then(|configurations| {
                ensure!(
                    uid.as_ref().is_none_or(|uid| *uid == configurations.cluster_uid),
                    "it belongs to a cluster that was created later"
                );
                let identity = open(&configurations, key)?[0].config.cluster_identity().unwrap_or_default();
                if let Some(mismatch) = restore::mismatch(&label.cluster, &identity) {
                    bail!("{name} does not fit: {mismatch}");
                }
                let choice = Choice { time, configurations, snapshot_time, volumes_until: None };
                if label.cluster.keys.iter().all(|key| identity.keys.contains(key)) {
                    return Ok(choice);
                }
                with_some_keys.get_or_insert(choice);
                bail!("it lacks one of the snapshot's encryption keys")
            });
            match checked {
                Ok(choice) => {
                    rejections.iter().for_each(|reason| progress::warn(&format!("skipping {reason}")));
                    return Ok(choice);
                }
                Err(error) => {
                    rejections.push(format!("{}: {}", config_backup::name(&self.cluster, time), one_line(&error)));
                }
            }
        }
        match (with_some_keys, rejections.first()) {
            (Some(choice), _) => {
                progress::warn(&format!("one of the encryption keys of {name} is lost, so Secrets may be unreadable"));
                Ok(choice)
            }
            (None, Some(newest)) => bail!("no backup of the configurations can be used: {newest}"),
            (None, None) => bail!("the bucket has no configurations: the cluster had no cluster.snapshots.recoveryKey"),
        }
    }

    fn snapshot_time(&self, name: Option<&str>) -> anyhow::Result<Timestamp> {
        let name_of = |time: &Timestamp| config_backup::snapshot_name(&self.cluster, *time);
        let found = self.snapshots.iter().rfind(|time| name.is_none_or(|name| name == name_of(time)));
        match (found, name) {
            (Some(time), _) => Ok(*time),
            (None, Some(name)) if !self.snapshots.is_empty() => {
                let all: Vec<String> = self.snapshots.iter().map(name_of).collect();
                bail!("--snapshot: the bucket has no {name}, only {}", all.join(", "))
            }
            (None, _) => bail!("the bucket has no snapshot of cluster {}", self.cluster),
        }
    }

    /// Reads the beginning of a snapshot.
    async fn label(&self, name: &str) -> anyhow::Result<Label> {
        let mut chunks = std::pin::pin!(self.s3.get_stream(name).await?);
        let mut head = Vec::new();
        while (head.len() as u64) < restore::HEAD_BYTES
            && let Some(chunk) = chunks.try_next().await?
        {
            head.extend(chunk);
        }
        restore::label_of(&head).context("it is damaged, or does not name its cluster")
    }

    /// Downloads a backup of the configurations. A failure is no reason to fall back to an older one.
    async fn get(&self, time: Timestamp) -> anyhow::Result<Vec<u8>> {
        let name = config_backup::name(&self.cluster, time);
        self.s3.get(&name, config_backup::MAX_BYTES).await.context(name)
    }
}

fn parse(json: &[u8]) -> anyhow::Result<Backup> {
    serde_json::from_slice(json).context("it is damaged")
}

/// Decrypts the configurations. The first machine of the result is a control plane.
fn open(backup: &Backup, key: &PrivateKey) -> anyhow::Result<Vec<Recorded>> {
    let machines = backup.machines.iter().map(|entry| Recorded::new(entry.open(key)?));
    let mut machines = machines.collect::<anyhow::Result<Vec<_>>>()?;
    machines.sort_by_key(|machine| machine.role() == Role::Worker);
    ensure!(machines.first().is_some_and(|first| first.role() == Role::ControlPlane), "it has no control plane");
    Ok(machines)
}

async fn list_volumes(config: &Document) -> anyhow::Result<Vec<catalog::Backup>> {
    let config = config.check()?;
    let Some(settings) = &config.cluster.storage.backups else { return Ok(Vec::new()) };
    let s3 = client(&settings.s3, &config.machine.settings.trusted_roots)?;
    Ok(catalog::backups(&s3.list(catalog::PREFIX, |name, _| Object::parse(name)).await?))
}

fn client(bucket: &Bucket, trusted_roots: &[String]) -> anyhow::Result<s3::Client> {
    Ok(s3::Client::new(bucket, || roots(trusted_roots))?.with_retries(RETRIES))
}

/// Adds the cluster's private CAs to those that this computer trusts. `SSL_CERT_FILE` overrides the latter.
fn roots(trusted_roots: &[String]) -> Roots {
    let pem =
        |der: &[u8]| format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(der));
    let bundle: String = rustls_native_certs::load_native_certs().certs.iter().map(|der| pem(der)).collect();
    Roots::from_pem((bundle + &trusted_roots.join("\n")).as_bytes()).unwrap_or_default()
}
