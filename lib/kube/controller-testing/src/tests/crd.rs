//! The installer of CustomResourceDefinitions: upgrades, rollbacks, and definitions that someone else installed.
//!
//! `simulate(seeds, scenario)` runs a scenario once for each random seed, on a simulated cluster that injects faults.

use controller::CrdInstaller;
use controller::crd::MANAGED_BY;
use serde_json::Value;

use super::*;

const NAME: &str = "widgets.example.com";
const MANAGER: &str = "widget-manager";
/// A group other than the Widgets' `GROUP`. An installer that owns this group treats Widgets as another project's CRD.
const OTHER_GROUP: &str = "other.example.org";

/// Returns the definition of Widgets with one more field in the spec.
fn with_field(name: &str) -> Value {
    let mut definition = Widget::definition();
    let fields = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";
    definition.pointer_mut(fields).unwrap()[name] = json!({"type": "string"});
    definition
}

/// Returns true if the API server stores this field of a Widget's spec, instead of pruning it.
fn stores_field(cluster: &Cluster, name: &str) -> bool {
    let widget = json!({"metadata": {"namespace": "ns", "name": "probe"}, "spec": {"color": "Red", name: "value"}});
    let stored = cluster.create(Widget::RESOURCE, widget);
    cluster.delete(Widget::RESOURCE, "ns", "probe");
    stored["spec"][name] == "value"
}

/// Runs the installer of one release, first under faults and then until it has nothing left to do.
async fn install(cluster: &Cluster, group: &'static str, release: &'static str, definition: Value) {
    let installer = CrdInstaller::new(&cluster.client(), MANAGER, group).release(release);
    let definitions = [definition];
    let waiting = async {
        // Give the installer time to run under faults, because `settle` suspends them.
        tokio::time::sleep(Duration::from_secs(20)).await;
        cluster.settle(QUIET).await;
    };
    tokio::select! {
        () = installer.run(&definitions) => unreachable!(),
        () = waiting => {}
    }
}

#[test]
fn an_upgrade_adds_fields_and_a_rollback_keeps_them() {
    for group in [GROUP, OTHER_GROUP] {
        simulate(0..5, async |cluster| {
            install(cluster, group, "0.9.0", Widget::definition()).await;
            assert!(!stores_field(cluster, "size"));
            // This release changes nothing in the definition, so its generation stays the same.
            install(cluster, group, "0.10.0-rc.1", Widget::definition()).await;
            install(cluster, group, "0.10.0", with_field("size")).await;
            assert!(stores_field(cluster, "size"));
            // The rollback to 0.9.0 must not remove the new field.
            install(cluster, group, "0.9.0", Widget::definition()).await;
            assert!(stores_field(cluster, "size"));
            install(cluster, group, "0.11.0", with_field("weight")).await;
            assert!(stores_field(cluster, "weight"));
        });
    }
}

#[test]
fn an_earlier_build_of_the_same_release_keeps_the_fields_of_a_later_one() {
    simulate(0..3, async |cluster| {
        install(cluster, GROUP, "1.0.0", Widget::definition()).await;
        install(cluster, GROUP, "1.0.0", with_field("size")).await;
        assert!(stores_field(cluster, "size"));
        install(cluster, GROUP, "1.0.0", Widget::definition()).await;
        assert!(stores_field(cluster, "size"));
    });
}

#[test]
fn definitions_from_before_the_installer_are_upgraded() {
    // Earlier builds marked a CRD with either the label or the release annotation.
    let legacy_marks =
        [json!({"labels": {MANAGED_BY: MANAGER}}), json!({"annotations": {"example.com/release": "0.2.0"}})];
    for marks in legacy_marks {
        simulate(0..1, async |cluster| {
            cluster.create(CUSTOMRESOURCEDEFINITIONS, Widget::definition());
            cluster.patch(CUSTOMRESOURCEDEFINITIONS, "", NAME, &json!({"metadata": marks}));
            install(cluster, GROUP, "0.2.0", with_field("size")).await;
            assert!(stores_field(cluster, "size"));
        });
    }
}

#[test]
fn a_definition_that_someone_else_created_is_left_alone() {
    for group in [GROUP, OTHER_GROUP] {
        simulate(0..1, async |cluster| {
            let theirs = cluster.create(CUSTOMRESOURCEDEFINITIONS, with_field("theirs"));
            install(cluster, group, "1.0.0", with_field("ours")).await;
            assert_eq!(cluster.read(|objects| objects.get_json(CUSTOMRESOURCEDEFINITIONS, "", NAME)), Some(theirs));
        });
    }
}

#[test]
fn an_edit_is_reverted_only_in_the_installers_own_group() {
    for (group, is_reverted) in [(GROUP, true), (OTHER_GROUP, false)] {
        simulate(0..3, async |cluster| {
            install(cluster, group, "1.0.0", with_field("ours")).await;
            install(cluster, group, "1.1.0", with_field("ours")).await;
            cluster.patch(CUSTOMRESOURCEDEFINITIONS, "", NAME, &json!({"spec": with_field("theirs")["spec"]}));
            install(cluster, group, "1.1.0", with_field("ours")).await;
            assert_eq!((stores_field(cluster, "ours"), stores_field(cluster, "theirs")), (is_reverted, !is_reverted));
        });
    }
}

#[test]
fn a_deleted_definition_is_created_again() {
    simulate(0..5, async |cluster| {
        cluster.start_replicas(2, async |client| {
            CrdInstaller::new(&client, MANAGER, GROUP).run(&[Widget::definition()]).await;
        });
        for _ in 0..3 {
            cluster.wait_until("Widgets are served", || cluster.serves(Widget::RESOURCE)).await;
            cluster.sleep_up_to(Duration::from_secs(10)).await;
            cluster.delete(CUSTOMRESOURCEDEFINITIONS, "", NAME);
        }
        cluster.wait_until("Widgets are served", || cluster.serves(Widget::RESOURCE)).await;
    });
}
