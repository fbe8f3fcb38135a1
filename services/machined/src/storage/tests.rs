//! Table tests of the decisions about volumes. Each row changes one initial state, in which the claim `shop/data` is
//! bound to the volume `old` on the node `n1`.

use serde_json::{Value, json};
use storage_api::{BackupId, DRIVER, Format, LocalVolume, Problem, Reason, SELECTED_NODE, Source};
use volume_backup::About;

use super::objects::{self, Situation};
use super::plan::{self, Stage, Start};
use super::{Claim, Error, Restore, records, report};
use crate::machine::Machine;

const BACKUP: &str = "n1/shop/data/old/20260102T030405Z";

type Change = fn(&mut Situation);

fn backup() -> BackupId {
    BACKUP.parse().unwrap()
}

fn volume(name: &str, node: &str) -> LocalVolume {
    let claim = json!({"namespace": "shop", "name": "data", "uid": "u"});
    let spec = json!({"nodeName": node, "claimRef": claim, "format": "xfs", "bytes": 1 << 30});
    serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
}

fn pod(node: &str, phase: &str) -> Value {
    json!({"metadata": {"name": "db-0"}, "spec": {"nodeName": node}, "status": {"phase": phase}})
}

fn problem(reason: Reason) -> Option<Problem> {
    Some(Problem { reason, message: "trouble".to_owned() })
}

fn situation(change: Change) -> Situation {
    let conditions = |ready| json!([{"type": "Ready", "status": ready}]);
    let node = |name, ready| json!({"metadata": {"name": name}, "status": {"conditions": conditions(ready)}});
    let default = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    let spec = json!({"volumeName": "pv", "storageClassName": "local", "resources": {"requests": {"storage": "2Gi"}}});
    let csi = json!({"driver": DRIVER, "volumeHandle": "old"});
    let mut seen = Situation {
        claim: Some(json!({"metadata": {"uid": "u"}, "spec": spec})),
        persistent_volume: Some(json!({"spec": {"csi": csi}, "status": {"phase": "Bound"}})),
        volumes: vec![volume("old", "n1")],
        nodes: vec![node("n1", "True"), node("n2", "True"), node("down", "Unknown")],
        classes: vec![json!({"metadata": {"name": "local", "annotations": default}, "provisioner": DRIVER})],
        pods: Vec::new(),
    };
    change(&mut seen);
    seen
}

fn claim(seen: &mut Situation) -> &mut Value {
    seen.claim.as_mut().unwrap()
}

fn node_lost(seen: &mut Situation) {
    seen.volumes[0].spec.node_name = "down".to_owned();
    seen.pods.push(pod("down", "Running"));
}

fn unbound(seen: &mut Situation) {
    claim(seen)["spec"]["volumeName"].take();
    seen.persistent_volume = None;
    seen.volumes.clear();
}

fn under_way(seen: &mut Situation) {
    let mut new = volume("new", "n2");
    new.spec.replaces = Some("old".to_owned());
    new.spec.source = Some(Source::Backup(backup()));
    seen.volumes.push(new);
}

/// Asserts that a description of the outcome contains each of the space-separated `parts`.
fn assert_starts(outcome: Result<Start, Error>, parts: &str) {
    let found = match outcome {
        Ok(Start::CreateClaim(object)) => format!("claim {object}"),
        Ok(Start::PatchClaim(patch)) => format!("patch {patch}"),
        Ok(Start::CreateVolume(object)) => format!("volume {object}"),
        Ok(Start::Resume(name)) => format!("resume {name}"),
        Err(error) => format!("{error:?}"),
    };
    assert!(parts.split(' ').all(|part| found.replace('"', "").contains(part)), "{parts}: {found}");
}

fn stage(outcome: Result<Stage, Error>) -> String {
    outcome.map_or_else(|error| format!("{error:?}"), |stage| format!("{stage:?}")).replace('"', "")
}

#[test]
fn a_restore_fits_the_state_of_the_claim() {
    let table: &[(Change, Option<&str>, &str)] = &[
        (|_| {}, None, "volume generateName:pv- nodeName:n1 replaces:old bytes:2147483648 format:xfs backup:n1/shop"),
        (|_| {}, Some("down"), "NodeNotReady"),
        (|seen| seen.pods.push(pod("n1", "Running")), Some("n2"), "InUse"),
        (|seen| seen.pods.push(pod("n1", "Pending")), Some("n2"), "volume nodeName:n2"),
        (
            |seen| (seen.pods, seen.volumes[0].status.problem) = (vec![pod("n1", "Running")], problem(Reason::Lost)),
            Some("n2"),
            "volume nodeName:n2",
        ),
        (|seen| (seen.claim, seen.classes[0]["parameters"]["type"]) = (None, "directory".into()), None, "ForeignClass"),
        (node_lost, None, "NeedsNode"),
        (node_lost, Some("n2"), "volume nodeName:n2 storage.corten.dev/data"),
        (under_way, None, "resume new"),
        (under_way, Some("n1"), "UnderWay(new)"),
        (|seen| seen.volumes.clear(), None, "NotLocal"),
        (|seen| claim(seen)["spec"]["volumeMode"] = "Block".into(), None, "OtherMode"),
        (|seen| claim(seen)["metadata"]["deletionTimestamp"] = "now".into(), None, "ClaimDeleted"),
        (|seen| seen.claim = None, None, "claim storage:2Gi storageClassName:local restore-from:n1/shop Filesystem"),
        (|seen| seen.claim = None, Some("n2"), "claim selected-node:n2"),
        (|seen| (seen.claim, seen.classes[0]["provisioner"]) = (None, "other".into()), None, "ForeignClass(local)"),
        (unbound, None, "patch restore-from:n1/shop"),
        (|seen| drop(claim(seen)["spec"]["volumeName"].take()), None, "OtherContent"),
        (
            |seen| {
                unbound(seen);
                claim(seen)["spec"]["resources"]["requests"]["storage"] = "2G".into();
            },
            None,
            "TooSmall(2Gi)",
        ),
    ];
    let about = About { format: Format::Xfs, bytes: 2 << 30 };
    let named = |namespace: &str| Claim { namespace: namespace.to_owned(), name: "data".to_owned() };
    for (change, node, expected) in table {
        let wish = Restore { backup: backup(), node: node.map(str::to_owned), class: None };
        assert_starts(plan::restore(&situation(*change), &named("shop"), &wish, &about), expected);
    }
    let wish = Restore { backup: backup(), node: None, class: Some("fast".to_owned()) };
    assert_starts(plan::restore(&situation(|_| {}), &named("shop"), &wish, &about), "OtherClass(local)");
    assert_starts(plan::restore(&situation(|_| {}), &named("spy"), &wish, &about), "OtherNamespace(shop)");
}

#[test]
fn a_move_needs_an_idle_image_on_a_node_that_is_up() {
    let table: &[(Change, &str, &str)] = &[
        (|_| {}, "n2", "volume nodeName:n2 replaces:old bytes:1073741824"),
        (|_| {}, "n1", "resume old"),
        (|_| {}, "n9", "NodeNotReady"),
        (|seen| seen.claim = None, "n2", "NoClaim"),
        (unbound, "n2", "NotLocal"),
        (|seen| seen.pods.push(pod("n1", "Running")), "n2", "InUse"),
        (|seen| seen.volumes[0].status.format = Some(Format::Directory), "n2", "Directory"),
        (|seen| seen.volumes[0].status.problem = problem(Reason::Lost), "n1", "Unreachable"),
        (node_lost, "n2", "Unreachable"),
        (under_way, "n2", "resume new"),
        (under_way, "n1", "UnderWay(new)"),
        (
            |seen| {
                under_way(seen);
                seen.persistent_volume = None;
            },
            "n2",
            "resume new",
        ),
    ];
    for (change, node, expected) in table {
        assert_starts(plan::move_to(&situation(*change), node), expected);
    }
}

#[test]
fn only_pods_that_cannot_get_the_volume_are_deleted() {
    for (node, phase, expected) in [
        ("n1", "Pending", Some(false)),
        ("n1", "Running", Some(false)),
        ("n1", "Succeeded", None),
        ("n2", "Pending", None),
        ("", "Pending", None),
        ("down", "Running", Some(true)),
        ("deleted", "Running", Some(true)),
    ] {
        let seen = Situation { pods: vec![pod(node, phase)], ..situation(|_| {}) };
        assert_eq!(
            plan::stranded(&seen, "n2").first().map(|stranded| stranded.is_node_gone),
            expected,
            "{node} {phase}"
        );
    }
    let volumes =
        json!([{"name": "a", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "b", "ephemeral": {}}]);
    let user = json!({"metadata": {"name": "p"}, "spec": {"volumes": volumes}});
    assert_eq!(["data", "p-b", "p-a"].map(|claim| objects::uses(&user, claim)), [true, true, false]);
}

#[test]
fn a_backup_fails_only_by_an_attempt_after_its_request() {
    for (observed, request, failure, expected) in [
        (1, "earlier", Some("old"), "Waiting(waiting for n1"),
        (2, "earlier", None, "Waiting(backing up"),
        (2, "earlier", Some("new"), "BackupFailed(new)"),
        (2, "ours", None, "Done(backed up as n1/shop"),
    ] {
        let mut volume = volume("old", "n1");
        volume.spec.backup_request = Some("ours".to_owned());
        let backup = json!({"last": BACKUP, "request": request, "failure": failure});
        volume.status = serde_json::from_value(json!({"observedGeneration": observed, "backup": backup})).unwrap();
        let found = stage(plan::backup_stage(&volume, 2));
        assert!(found.starts_with(expected), "{found}");
    }
}

#[test]
fn a_replacement_tells_what_it_waits_for() {
    let table: &[(Change, &str)] = &[
        (|_| {}, "Waiting(restoring on n2"),
        (|seen| seen.volumes[1].spec.source = None, "Waiting(making a last backup"),
        (
            |seen| (seen.volumes[1].spec.source, seen.volumes[0].status.backup.failure) = (None, Some("403".into())),
            "Waiting(the last backup is failing: 403",
        ),
        (|seen| seen.volumes[1].status.problem = problem(Reason::Failed), "Waiting(n2: trouble"),
        (|seen| seen.volumes[1].status.problem = problem(Reason::NoRoom), "NoRoom(n2: trouble"),
        (|seen| seen.volumes[1].metadata.deletion_timestamp = Some(jiff::Timestamp::now()), "Aborted(new"),
        (|seen| seen.volumes[1].spec.replaces = None, "Done("),
    ];
    for (change, expected) in table {
        let mut seen = situation(under_way);
        change(&mut seen);
        let found = stage(plan::replacement_stage(&seen.volumes[1], seen.volumes.first()));
        assert!(found.starts_with(expected), "{found}");
    }
}

#[test]
fn a_claim_counts_as_restored_only_with_a_volume_from_the_backup() {
    let empty = [volume("new", "n2")];
    let mut filled = empty.clone();
    filled[0].spec.source = Some(Source::Backup(backup()));
    for (phase, node, volumes, expected) in [
        ("Pending", Some("n2"), &[][..], "Waiting(waiting for a volume"),
        ("Pending", Some("n2"), &filled, "Waiting(restoring on n2"),
        ("Pending", None, &[], "NodeRefused"),
        ("Bound", Some("n2"), &filled, "Done("),
        ("Bound", Some("n2"), &empty, "OtherContent"),
        ("Bound", Some("n2"), &[], "NotLocal"),
    ] {
        let claim = json!({"metadata": {"uid": "u", "annotations": {SELECTED_NODE: node}}, "status": {"phase": phase}});
        let found = stage(plan::claim_stage(&claim, volumes, &backup()));
        assert!(found.starts_with(expected), "{found}");
    }
}

#[test]
fn a_volume_has_one_state() {
    let table: &[(Change, &str)] = &[
        (|_| {}, "bound"),
        (|seen| seen.nodes.clear(), "node gone"),
        (node_lost, "node down"),
        (|seen| seen.volumes[0].status.problem = problem(Reason::Lost), "lost"),
        (|seen| seen.volumes[0].spec.erase = true, "deleting"),
        (under_way, "being replaced, replacing"),
        (|seen| seen.persistent_volume = None, "creating"),
        (
            |seen| (seen.persistent_volume, seen.volumes[0].spec.persistent_volume_name) = (None, Some("pv".into())),
            "released",
        ),
    ];
    for (change, expected) in table {
        let Situation { volumes, nodes, persistent_volume, .. } = situation(*change);
        let states = volumes.iter().map(|volume| report::state(volume, &volumes, &nodes, persistent_volume.as_slice()));
        assert_eq!(states.collect::<Vec<_>>().join(", "), *expected);
    }
}

#[tokio::test]
async fn records_are_read_from_every_disk_despite_a_damaged_one() {
    let root = tempfile::tempdir().unwrap();
    let paths = Machine::new(root.path().to_owned()).paths;
    assert_eq!(records::read(&paths).await, Default::default());
    for (folder, record) in [
        ("/var/lib/local-storage/localvolumes/a", r#"{"id": "a", "bytes": 7, "backup": {"failure": "403"}}"#),
        ("/var/lib/local-storage/localvolumes/b", "{"),
        ("/var/lib/local-storage/localsnapshots/c", r#"{"id": "c"}"#),
        ("/var/mnt/fast/local-storage/localvolumes/d", r#"{"id": "d"}"#),
    ] {
        std::fs::create_dir_all(paths.at(folder)).unwrap();
        std::fs::write(paths.at(folder).join(storage_api::RECORD_FILE), record).unwrap();
    }
    let found = records::read(&paths).await;
    let rows: Vec<_> = found.volumes.iter().map(|it| (&*it.name, &*it.disk, &*it.backup_failure)).collect();
    assert_eq!(rows, [("a", "DATA", "403"), ("d", "fast", "")]);
    assert!(matches!(&found.failures[..], [failure] if failure.contains("b/record.json")), "{found:?}");
}
