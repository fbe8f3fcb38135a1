//! Simulates the nodes' agents and disks. The real agent's planning functions choose each step, and this module applies
//! the step to in-memory disks.

use std::collections::BTreeMap;
use std::time::SystemTime;

use api_types::{Meta as _, Object};
use controller_testing::Cluster;
use parking_lot::Mutex;
use serde_json::json;
use storage_api::{
    BackupId, Disk, LocalData, LocalSnapshot, LocalVolume, Orphan, Problem, Reason, Record, Source, Status, StorageNode,
};

use super::world::BACKUP;
use crate::agent::plan::{self, Step};
use crate::controller::kinds::Node;
use crate::driver::Deleted;

/// A volume or snapshot on a disk.
#[derive(Clone, Debug)]
pub struct Data {
    pub node: String,
    pub record: Record,
    /// The number of the last write that the data contains, or 0 if it is empty.
    pub content: u64,
    pub is_in_trash: bool,
}

#[derive(Debug, Default)]
pub struct Disks {
    /// Keyed by the IDs of the volumes and snapshots.
    pub data: BTreeMap<String, Data>,
    /// The content of each backup, keyed by its ID.
    backups: BTreeMap<String, u64>,
    /// The number of volumes and snapshots that have been created. It serves as the nodes' clock.
    creations: i64,
    /// The name of a node that has no free space, or empty if all nodes have space.
    pub full_node: &'static str,
    /// The name of a node whose agent does not run, or empty if all run.
    pub stopped_node: &'static str,
    /// The ID of a volume that a pod has mounted.
    pub mounted: Option<String>,
    /// True once the store has been restored, after which a claim may name data that is gone.
    pub is_store_restored: bool,
}

/// Simulates one pass of each node's agent over its LocalVolumes and LocalSnapshots.
pub fn run_nodes(cluster: &Cluster, disks: &Mutex<Disks>) {
    for volume in list_readable::<LocalVolume>(cluster) {
        run_node(cluster, disks, &volume);
    }
    for snapshot in list_readable::<LocalSnapshot>(cluster) {
        run_node(cluster, disks, &snapshot);
    }
    for storage_node in cluster.list::<StorageNode>() {
        report_orphans(cluster, disks, storage_node.name());
    }
}

/// Lists the objects of a kind. Skips those that cannot be deserialized, as the informers of a real agent do.
fn list_readable<T: Object>(cluster: &Cluster) -> Vec<T> {
    let objects = cluster.read(|objects| objects.list_json(T::RESOURCE));
    objects.iter().filter_map(|object| client::nulls::from_value(object).ok()).collect()
}

fn is_running(cluster: &Cluster, disks: &Mutex<Disks>, node: &str) -> bool {
    cluster.get::<Node>("", node).is_some() && disks.lock().stopped_node != node
}

fn report_orphans(cluster: &Cluster, disks: &Mutex<Disks>, node: &str) {
    if !is_running(cluster, disks, node) {
        return;
    }
    let mut orphans = Vec::new();
    let all: Vec<Data> = disks.lock().data.values().cloned().collect();
    for Data { record, .. } in all.iter().filter(|data| data.node == node && !data.is_in_trash) {
        if cluster.read(|objects| objects.get_json(record.kind.resource(), "", &record.id)).is_none() {
            orphans.push(Orphan::of(record));
        }
    }
    cluster.patch(StorageNode::RESOURCE, "", node, &json!({"status": {"orphans": orphans, "supportsRecovery": true}}));
}

/// Acts once on a LocalVolume or LocalSnapshot as the agent of its node would, and writes the object's status.
pub fn run_node<T: LocalData>(cluster: &Cluster, disks: &Mutex<Disks>, local: &T) {
    if !is_running(cluster, disks, &local.spec().node_name) {
        return;
    }
    // The lock is released before the write below, which runs invariants that need it.
    let status = disks.lock().reconcile(local);
    cluster.patch(T::RESOURCE, "", local.name(), &json!({"status": status}));
}

impl Disks {
    fn reconcile<T: LocalData>(&mut self, local: &T) -> Status {
        let mut status =
            Status { observed_generation: local.metadata().generation, problem: None, ..local.status().clone() };
        while self.take_step(local, &mut status) {}
        let Some(data) = self.data.get_mut(local.name()).filter(|data| data.node == local.spec().node_name) else {
            return status;
        };
        status.ownership = Some(data.record.ownership());
        if data.is_in_trash {
            return status;
        }
        let record = &mut data.record;
        let is_in_use = self.mounted.as_ref() == Some(&record.id);
        status.still_mounted = record.sealed && is_in_use;
        // The simulation has no schedule for backups.
        let period_start = None;
        if let Some(request) = plan::pending_request(local.spec(), record)
            && plan::is_backup_due(local.spec(), record, is_in_use, period_start)
        {
            let time = jiff::Timestamp::from_second(self.backups.len() as i64).unwrap();
            let backup = BackupId { time, ..BACKUP.parse().unwrap() };
            self.backups.insert(backup.to_string(), data.content);
            record.backup.last = Some(backup);
            record.backup.request = Some(request.clone());
        }
        status.created = Some(record.created.clone());
        status.format = Some(record.layout.format);
        status.bytes = record.bytes;
        status.backup = record.backup.clone();
        status
    }

    /// Carries out the next step that the real agent would take for `local`. Returns true if another step may follow.
    fn take_step<T: LocalData>(&mut self, local: &T, status: &mut Status) -> bool {
        let (id, spec) = (local.name(), local.spec());
        let is_source_sealed = match &spec.source {
            Some(Source::Volume(source)) => self.data.get(source).is_some_and(|data| data.record.sealed),
            _ => false,
        };
        let data = self.data.get_mut(id).filter(|data| data.node == spec.node_name);
        let step = match &data {
            Some(Data { record, is_in_trash: true, .. }) => {
                let deleted = Deleted { record: record.clone(), time: SystemTime::UNIX_EPOCH, allocated_bytes: None };
                plan::step_for_deleted_volume(spec, status, &deleted)
            }
            data => plan::next_step(spec, status, data.as_ref().map(|data| &data.record), Some(&Disk::default())),
        };
        match (step, data) {
            (Step::Create, _) if spec.node_name == self.full_node => {
                status.problem = Some(Problem { reason: Reason::NoRoom, message: "full".to_owned() });
            }
            (Step::Create, _) if is_source_sealed => {
                status.problem = Some(Problem { reason: Reason::Failed, message: "sealed".to_owned() });
            }
            (Step::Create, _) => self.create(local),
            (Step::Update, Some(data)) => data.record = plan::updated_record(spec, status, &data.record),
            (Step::Expand, Some(data)) => data.record.bytes = spec.bytes,
            (Step::Undelete, Some(data)) => data.is_in_trash = false,
            (Step::Purge, _) => drop(self.data.remove(id)),
            (Step::Erase, data) => {
                if let Some(data) = data {
                    data.is_in_trash = true;
                }
                status.erased = true;
                return false;
            }
            (Step::Report(problem), _) => status.problem = Some(problem),
            _ => return false,
        }
        status.problem.is_none()
    }

    fn create<T: LocalData>(&mut self, local: &T) {
        let spec = local.spec();
        let content = match &spec.source {
            Some(Source::Backup(backup)) => self.backups.get(&backup.to_string()).copied().unwrap_or_default(),
            _ => 0,
        };
        self.creations += 1;
        let mut record = Record {
            id: local.name().to_owned(),
            kind: T::KIND,
            claim_ref: spec.claim_ref.clone(),
            layout: spec.layout.clone(),
            bytes: spec.bytes,
            created: jiff::Timestamp::from_second(self.creations).unwrap().to_string(),
            ..Record::default()
        };
        record.backup.last = BACKUP.parse().ok();
        self.data.insert(record.id.clone(), Data { node: spec.node_name.clone(), record, content, is_in_trash: false });
    }
}
