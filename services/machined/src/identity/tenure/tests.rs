//! Runs control-plane machines against a simulated API server.

use controller_testing::{Cluster, Faults, simulate};
use tokio::time::sleep;

use super::*;

/// Long enough for every machine to list the Leases again and to write them.
const PAUSE: Duration = Duration::from_secs(120);

/// Starts a control-plane machine whose fingerprint is its name. The store's members are `cp-1` and `cp-2`.
fn start(cluster: &Cluster, name: &'static str, remembered: &[(&str, Tenure)]) {
    let machine = Machine::new("/nonexistent".into());
    machine
        .tenures
        .send_replace(remembered.iter().map(|(node, tenure)| ((*node).to_owned(), tenure.clone())).collect());
    let api = cluster.client();
    tokio::spawn(daemon::task::isolated(async move {
        let claim = Claim { name, fingerprint: name.to_owned(), since: 1 };
        loop {
            let _ = follow(&machine, &api, &claim, || async { Ok(vec!["cp-1".into(), "cp-2".into()]) }).await;
            sleep(Duration::from_secs(1)).await;
        }
    }));
}

fn held_by(machine: &str) -> Tenure {
    let mut tenure = Tenure::default();
    tenure.hand_to(machine, 10);
    tenure
}

fn removed(machine: &str) -> Tenure {
    let mut tenure = held_by(machine);
    tenure.vacate(20);
    tenure
}

fn stored(cluster: &Cluster, node: &str) -> Option<Arc<Value>> {
    cluster.read(|objects| objects.get_json(LEASES, NAMESPACE, &format!("{PREFIX}{node}")))
}

fn tenure(cluster: &Cluster, node: &str) -> Tenure {
    stored(cluster, node).as_deref().map(read).unwrap_or_default()
}

/// Overwrites a Lease. The tests restore Leases with this function, because [`Cluster::restore`] leaves them alone.
fn put(cluster: &Cluster, node: &str, tenure: &Tenure) {
    let name = format!("{PREFIX}{node}");
    let annotations = Value::from_iter(tenure.annotations());
    let metadata = json!({"name": name, "namespace": NAMESPACE, "labels": {LABEL: ""}, "annotations": annotations});
    let lease = json!({"apiVersion": LEASES.api_version(), "kind": LEASES.kind, "metadata": metadata});
    if !cluster.patch(LEASES, NAMESPACE, &name, &lease) {
        cluster.create(LEASES, lease);
    }
}

#[test]
fn revocations_outlast_a_restore_and_the_name_can_be_joined_again() {
    simulate(0..10, async |cluster| {
        let mut replaced = held_by("old");
        replaced.hand_to("new", 20);
        let latest = [("removed", removed("old")), ("replaced", replaced), ("brief", removed("old"))];
        for (node, tenure) in &latest {
            put(cluster, node, tenure);
        }
        start(cluster, "cp-1", &[]);
        cluster.wait_until("cp-1 has listed the Leases", || tenure(cluster, "cp-1").is_held_by("cp-1")).await;
        put(cluster, "removed", &held_by("old"));
        put(cluster, "replaced", &held_by("old"));
        cluster.delete(LEASES, NAMESPACE, &format!("{PREFIX}brief"));
        // This machine was down during the revocations.
        start(cluster, "cp-2", &latest.clone().map(|(node, _)| (node, held_by("old"))));
        let is_reapplied = || latest.iter().all(|(node, expected)| tenure(cluster, node) == *expected);
        cluster.wait_until("the revocations are back", is_reapplied).await;

        let mut joined = removed("old");
        joined.hand_to("new", 30);
        put(cluster, "removed", &joined);
        sleep(PAUSE).await;
        assert_eq!(tenure(cluster, "removed"), joined);
    });
}

#[test]
fn control_planes_that_remember_each_other_as_revoked_do_not_fight() {
    simulate(0..10, async |cluster| {
        let names = ["cp-1", "cp-2", "cp-3"];
        for name in names {
            put(cluster, name, &held_by(name));
        }
        cluster.add_invariant(|objects| {
            for name in ["cp-1", "cp-2"] {
                let lease = objects.get_json(LEASES, NAMESPACE, &format!("{PREFIX}{name}")).unwrap();
                assert!(read(&lease).is_held_by(name), "{name} has lost its name");
            }
        });
        for name in ["cp-1", "cp-2"] {
            start(cluster, name, &names.map(|name| (name, removed(name))));
        }
        cluster.wait_until("the former member is revoked", || tenure(cluster, "cp-3") == removed("cp-3")).await;
        cluster.set_faults(Faults::NONE);
        sleep(PAUSE).await;
        let settled = names.map(|name| stored(cluster, name));
        sleep(PAUSE).await;
        assert_eq!(names.map(|name| stored(cluster, name)), settled);
    });
}

#[tokio::test]
async fn the_memory_outlasts_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path().to_owned());
    let expected = HashMap::from([("worker".to_owned(), removed("old"))]);
    let saved = async {
        Outdated::default().observe_all(&machine, expected.clone());
        while !machine.paths.at(memory::FILE).exists() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        biased;
        () = memory::keep_saved(&machine) => {}
        outcome = tokio::time::timeout(PAUSE, saved) => outcome.unwrap(),
    }
    let restarted = Machine::new(dir.path().to_owned());
    memory::load(&restarted).await;
    assert_eq!(*restarted.tenures.borrow(), expected);
}
