//! Tests of the harness itself, and of the parts of the crate `controller` that need an API server.
//!
//! `simulate` runs a test against a simulated API server that injects faults, once for each random seed in its range.

mod crd;
mod informers;

use std::sync::Arc;
use std::time::Duration;

use api_types::{CustomResource, Meta as _, Object as _, ObjectMeta, PrinterColumn, Resource, impl_object};
use client::Client;
use client::resource::{CONFIGMAPS, CUSTOMRESOURCEDEFINITIONS, NODES};
use controller::{Action, Api, Controller, Error, Informer, ObjectRef};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{Cluster, FaultCounts, Faults, schemas, simulate};

/// The simulated time without changes after which the cluster counts as settled.
const QUIET: Duration = Duration::from_secs(60);
const GROUP: &str = "example.com";

/// A kind for tests.
#[derive(Debug, Deserialize, JsonSchema)]
struct Widget {
    metadata: ObjectMeta,
    /// The desired state.
    spec: WidgetSpec,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct WidgetSpec {
    /// The color.
    color: Color,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum Color {
    Red,
    Green,
}

// The last argument makes Widgets namespaced.
impl_object!(Widget, Resource::new(GROUP, "v1", "widgets", "Widget", true));

impl CustomResource for Widget {
    const PRINTER_COLUMNS: &[PrinterColumn] = &[PrinterColumn::AGE];
}

#[derive(Debug, Deserialize, Serialize)]
struct ConfigMap {
    metadata: ObjectMeta,
}

impl_object!(ConfigMap, CONFIGMAPS);

fn create_widget(cluster: &Cluster, name: &str, color: &str) {
    cluster.create(Widget::RESOURCE, json!({"metadata": {"namespace": "ns", "name": name}, "spec": {"color": color}}));
}

/// Gives each Widget one ConfigMap, whose name is chosen by `name_for`.
async fn create_dependents(client: Client, name_for: fn(&Widget) -> String) {
    let widgets = Informer::<Widget>::builder(&client).start();
    let config_maps = Informer::<ConfigMap>::builder(&client).start();
    let reconcile = async |key: ObjectRef| {
        if let Some(widget) = widgets.get(&key.namespace, &key.name)
            && config_maps.by_owner_uid(widget.uid()).is_empty()
        {
            let mut metadata = ObjectMeta::named(name_for(&widget));
            metadata.namespace = key.namespace;
            metadata.owner_references.push(widget.owner_reference());
            Api::new(&client).create(&ConfigMap { metadata }).await?;
        }
        Ok::<_, Error>(Action::AwaitChange)
    };
    Controller::for_objects("dependents", &widgets).owns::<Widget, _>(&config_maps).workers(2).run(reconcile).await;
}

/// Checks that each Widget gets exactly one ConfigMap, and that a deleted ConfigMap is created again.
async fn dependents_scenario(cluster: &Cluster, name_for: fn(&Widget) -> String) {
    const WIDGETS: usize = 20;
    cluster.create(CUSTOMRESOURCEDEFINITIONS, Widget::definition());
    cluster.add_invariant(|objects| {
        assert!(
            objects.list_json(CONFIGMAPS).len() <= objects.list_json(Widget::RESOURCE).len(),
            "there are more ConfigMaps than Widgets"
        );
    });
    cluster.start_replicas(3, move |client| create_dependents(client, name_for));
    for number in 0..WIDGETS {
        create_widget(cluster, &format!("widget-{number}"), "Red");
        cluster.sleep_up_to(Duration::from_secs(5)).await;
    }
    cluster.wait_until("each Widget has a dependent", || cluster.list::<ConfigMap>().len() == WIDGETS).await;
    cluster.delete(CONFIGMAPS, "ns", cluster.list::<ConfigMap>()[0].name());
    cluster.settle(QUIET).await;
    assert_eq!(cluster.list::<ConfigMap>().len(), WIDGETS);
}

#[test]
fn an_idempotent_controller_converges_under_all_faults() {
    let counts = Arc::new(Mutex::new(Vec::new()));
    simulate(0..10, async |cluster| {
        dependents_scenario(cluster, |widget| widget.name().to_owned()).await;
        counts.lock().push(cluster.fault_counts());
    });
    let happened = |count: fn(&FaultCounts) -> usize| counts.lock().iter().any(|counts| count(counts) > 0);
    assert!(happened(|counts| counts.expired_watches) && happened(|counts| counts.failed_requests));
    assert!(happened(|counts| counts.conflicts) && happened(|counts| counts.lost_replies));
    assert!(happened(|counts| counts.leader_changes));
}

/// A name that differs for each attempt, as with `generateName`.
fn unique_name(widget: &Widget) -> String {
    static ATTEMPTS: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
    format!("{}-{}", widget.name(), ATTEMPTS.fetch_add(1, std::sync::atomic::Ordering::Relaxed))
}

/// With unique names, a retry on a stale cache creates a second ConfigMap, which violates the invariant.
#[test]
#[should_panic(expected = "a task has panicked")]
fn a_controller_that_trusts_its_cache_is_caught() {
    simulate(0..10, async |cluster| dependents_scenario(cluster, unique_name).await);
}

#[test]
fn a_write_based_on_a_stale_object_is_refused() {
    simulate(0..1, async |cluster| {
        cluster.set_faults(Faults::NONE);
        cluster.create(CUSTOMRESOURCEDEFINITIONS, Widget::definition());
        create_widget(cluster, "a", "Red");
        let api = Api::<Widget>::new(&cluster.client());
        let stale = api.get("ns", "a").await.unwrap().unwrap();
        let fresh = api.patch(&stale, json!({"spec": {"color": "Green"}})).await.unwrap();
        assert!(api.patch(&stale, json!({"spec": {"color": "Red"}})).await.unwrap_err().is_conflict());
        assert!(api.delete(&stale).await.unwrap_err().is_conflict());
        // The second delete succeeds too, although the object is already gone.
        api.delete(&fresh).await.unwrap();
        api.delete(&fresh).await.unwrap();
        assert!(api.get("ns", "a").await.unwrap().is_none());
    });
}

#[test]
fn a_derived_definition_is_valid_and_describes_its_type() {
    schemas::assert_valid_definition(&Widget::definition());
    schemas::assert_fields_are_defined::<Widget>(&Widget::definition());
    schemas::assert_fields_exist::<ConfigMap>();
}

#[test]
#[should_panic(expected = r#"Node has no fields ["spec.taints.efect"]"#)]
#[expect(dead_code, reason = "only the names of the fields are used")]
fn a_misspelt_field_is_found() {
    #[derive(Deserialize)]
    struct Node {
        metadata: ObjectMeta,
        spec: Option<Spec>,
    }
    #[derive(Deserialize)]
    struct Spec {
        unschedulable: bool,
        taints: Vec<Taint>,
    }
    #[derive(Deserialize)]
    struct Taint {
        key: String,
        efect: String,
    }
    impl_object!(Node, NODES);
    schemas::assert_fields_exist::<Node>();
}
