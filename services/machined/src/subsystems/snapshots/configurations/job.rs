//! One pass over the backup of the configurations: reads the bucket, brings it up to date if this machine leads the
//! store, and reports the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::Client;
use client::resource::NAMESPACES;
use config_backup::{Backup, PublicKey};
use daemon::Failure;
use daemon::task::blocking;
use jiff::Timestamp;
use machine_api::v1::ClusterMachine;
use machine_config::Bucket;
use tokio::time::{Instant, timeout};

use super::super::{GRACE_PERIOD, STORE_TIMEOUT, bucket, founded};
use super::{collect, is_leader, plan};
use crate::config::Running;
use crate::machine::Machine;
use crate::machine::events::Kind;
use crate::machine::reports::ConfigBackup;
use crate::subsystems::membership::{self, peers, roster};

/// The number of objects that are tried in search of this cluster's newest backup.
const MAX_CANDIDATES: usize = 3;

/// What the store and the API server say about the cluster.
struct Cluster {
    uid: String,
    founded: Timestamp,
    /// The names of the store's members.
    members: Vec<String>,
    /// The machines that have an address.
    machines: Vec<ClusterMachine>,
    /// Their names, and those of Nodes that have no address while they wait for a new machine.
    names: BTreeSet<String>,
}

pub(super) struct Job<'a> {
    machine: &'a Machine,
    bucket: &'a Bucket,
    key: &'a PublicKey,
    /// The newest backup of this cluster. An object never changes, so it is downloaded only once.
    newest: Option<(Timestamp, Arc<Backup>)>,
    /// Why machines could not be read in the last pass.
    failures: BTreeMap<String, String>,
    /// The time since which each machine is missing from the backup.
    missing_since: BTreeMap<String, Instant>,
    /// The last time at which the cluster answered, or was not expected to.
    grace_start: Instant,
}

impl<'a> Job<'a> {
    pub(super) fn new(machine: &'a Machine, bucket: &'a Bucket, key: &'a PublicKey) -> Self {
        let (failures, missing_since) = (BTreeMap::new(), BTreeMap::new());
        Job { machine, bucket, key, newest: None, failures, missing_since, grace_start: Instant::now() }
    }

    /// Makes a pass, and returns the number of machines.
    pub(super) async fn pass(&mut self, running: &Running) -> usize {
        let Some(cluster) = timeout(STORE_TIMEOUT, observe(self.machine, running)).await.ok().flatten() else {
            if !membership::has_store(self.machine).await {
                self.grace_start = Instant::now();
            } else if self.grace_start.elapsed() >= GRACE_PERIOD {
                let failure = "the backup may be outdated, because the machines cannot be listed".to_owned();
                self.publish(ConfigBackup { failure: Some(failure), ..ConfigBackup::default() });
            }
            return 0;
        };
        self.grace_start = Instant::now();
        let failure = self.reconcile(running, &cluster).await.err().map(|error| daemon::chain(&*error));
        let report = self.coverage(&cluster);
        self.publish(ConfigBackup { failure, ..report });
        cluster.machines.len()
    }

    async fn reconcile(&mut self, running: &Running, cluster: &Cluster) -> Result<(), Failure> {
        let (paths, name) = (&self.machine.paths, &running.config.cluster.name);
        self.failures.clear();
        let mut collected = None;
        if is_leader(self.machine, running).await == Some(true) {
            collected = Some(collect::all(paths, &running.config, cluster.machines.clone(), &cluster.members).await?);
        }
        // The bucket is listed after the slow part, so that the choice of a name rests on a recent listing.
        let s3 = bucket::client(paths, self.bucket)?;
        let objects = bucket::list(paths, self.bucket, name).await?;
        let mut times = config_backup::times(name, &objects);
        self.newest = self.find_newest(&s3, name, &times, &cluster.uid).await?;
        let Some(collect::Collected { read, failures }) = collected else { return Ok(()) };
        self.failures = failures;

        let previous = self.newest.as_ref().map(|(_, backup)| backup.clone()).unwrap_or_default();
        let (names, old, key) = (cluster.names.clone(), previous.clone(), self.key.clone());
        let machines = blocking(move || plan::entries(&names, &read, &old.machines, &key)).await?;
        // A restore tries the last object first, so a damaged or foreign one is superseded even without a change.
        let is_current = machines == previous.machines && self.newest_time() == times.last().copied();
        if !is_current && !machines.is_empty() {
            // Another machine may have become the leader while the configurations were read.
            if is_leader(self.machine, running).await != Some(true) {
                return Ok(());
            }
            let time = plan::next_time(times.last().copied(), Timestamp::now());
            let backup = Arc::new(Backup { cluster_uid: cluster.uid.clone(), machines });
            self.upload(&s3, &config_backup::name(name, time), backup.clone()).await?;
            self.newest = Some((time, backup));
            times.push(time);
        }
        for time in plan::expired(&times, &config_backup::snapshot_times(name, &objects), cluster.founded) {
            s3.delete(&config_backup::name(name, time)).await?;
        }
        Ok(())
    }

    /// Finds the newest backup of the cluster with this UID. Damaged objects are passed over.
    async fn find_newest(
        &self,
        s3: &s3::Client,
        cluster: &str,
        times: &[Timestamp],
        uid: &str,
    ) -> Result<Option<(Timestamp, Arc<Backup>)>, Failure> {
        for &time in times.iter().rev().take(MAX_CANDIDATES) {
            let backup = match &self.newest {
                Some((known, backup)) if *known == time => Some(backup.clone()),
                _ => {
                    let json = s3.get(&config_backup::name(cluster, time), config_backup::MAX_BYTES).await?;
                    blocking(move || serde_json::from_slice::<Backup>(&json).ok().map(Arc::new)).await
                }
            };
            if let Some(backup) = backup.filter(|backup| backup.cluster_uid == uid) {
                return Ok(Some((time, backup)));
            }
        }
        Ok(None)
    }

    async fn upload(&self, s3: &s3::Client, name: &str, backup: Arc<Backup>) -> Result<(), Failure> {
        let count = backup.machines.len();
        let payload = blocking(move || serde_json::to_vec(&*backup).map(s3::Payload::new)).await?;
        if payload.bytes().len() > config_backup::MAX_BYTES {
            return Err(format!("a backup would exceed the limit of {} MiB", config_backup::MAX_BYTES >> 20).into());
        }
        s3.put(name, &payload).await?;
        let message = format!("saved the configurations of {count} machines as {name}");
        tracing::info!("{message}");
        self.machine.events.record(Kind::Notice, &message);
        Ok(())
    }

    fn newest_time(&self) -> Option<Timestamp> {
        self.newest.as_ref().map(|(time, _)| *time)
    }

    /// Compares the newest backup with the cluster's machines.
    fn coverage(&mut self, cluster: &Cluster) -> ConfigBackup {
        let entries = self.newest.iter().flat_map(|(_, backup)| &backup.machines);
        let covered: BTreeSet<&String> = entries.filter(|entry| entry.is_for(self.key)).map(|it| &it.name).collect();
        let earlier = std::mem::take(&mut self.missing_since);
        let mut report = ConfigBackup::default();
        for ClusterMachine { name, .. } in &cluster.machines {
            let failure = self.failures.get(name);
            if covered.contains(name) {
                report.unread.extend(failure.map(|_| name.clone()));
                continue;
            }
            let since = earlier.get(name).copied().unwrap_or_else(Instant::now);
            self.missing_since.insert(name.clone(), since);
            if since.elapsed() < GRACE_PERIOD {
                report.awaited.push(name.clone());
            } else {
                let reason = failure.map_or("see the health of the store's leader", String::as_str);
                report.missing.push(format!("{name} ({reason})"));
            }
        }
        report
    }

    fn publish(&self, report: ConfigBackup) {
        let failure = report.failure.clone();
        let report = ConfigBackup { newest: self.newest_time(), ..report };
        let previous = self.machine.reports.configurations.send_replace(Some(report)).and_then(|old| old.failure);
        if let Some(failure) = failure.filter(|failure| previous.as_ref() != Some(failure)) {
            self.machine.console_warn(&format!("backup of the configurations: {failure}"));
        }
    }
}

/// Returns `None` if the API server does not answer.
async fn observe(machine: &Machine, running: &Running) -> Option<Cluster> {
    let api = Client::from_kubeconfig(&machine.paths.at("/etc/kubernetes/machined.conf")).ok()?;
    let namespace = api.get(NAMESPACES, None, "kube-system").await.ok()?;
    let nodes = roster::nodes(&api, &[]).await.ok()?;
    let members = peers::known(&machine.paths, running.node.ip).await;
    let machines = roster::machines(&nodes, &members, &running.node.hostname);
    let node_names = nodes.into_iter().map(|node| node.metadata.name);
    Some(Cluster {
        uid: namespace["metadata"]["uid"].as_str()?.to_owned(),
        founded: founded(&machine.paths).await?,
        members: members.into_iter().map(|member| member.name).collect(),
        names: node_names.chain(machines.iter().map(|machine| machine.name.clone())).collect(),
        machines,
    })
}
