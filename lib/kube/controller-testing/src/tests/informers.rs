//! Tests typed informers against a simulated API server, with the example kind `Widget`. The first argument of
//! `simulate` is the range of random seeds to run.

use controller::Change;

use super::*;

#[test]
fn a_cache_and_its_index_catch_up_after_lag_and_expired_watches() {
    simulate(0..5, async |cluster| {
        // Before each event, the watch expires with a chance of 20 percent.
        cluster.set_faults(Faults { expired_watches: 20, ..Faults::ALL });
        cluster.create(CUSTOMRESOURCEDEFINITIONS, Widget::definition());
        let widgets = Informer::<Widget>::builder(&cluster.client())
            .index(|widget| vec![format!("{:?}", widget.spec.color)])
            .start();
        // Randomly delete, recolor or create one of 8 Widgets.
        for _ in 0..60 {
            let name = cluster.random(8).to_string();
            let color = ["Red", "Green"][cluster.random(2)];
            if cluster.random(4) == 0 {
                cluster.delete(Widget::RESOURCE, "ns", &name);
            } else if !cluster.patch(Widget::RESOURCE, "ns", &name, &json!({"spec": {"color": color}})) {
                create_widget(cluster, &name, color);
            }
            cluster.sleep_up_to(Duration::from_secs(2)).await;
        }
        cluster.settle(QUIET).await;
        let stored = cluster.list::<Widget>();
        let red = stored.iter().filter(|widget| widget.spec.color == Color::Red);
        let mut cached: Vec<ObjectMeta> = widgets.by_index("Red").map(|widget| widget.metadata.clone()).collect();
        cached.sort_by(|a, b| a.name.cmp(&b.name));
        assert_eq!(cached, red.map(|widget| widget.metadata.clone()).collect::<Vec<_>>());
        assert_eq!(widgets.count(), stored.len());
    });
}

#[test]
fn an_object_from_a_later_release_is_reported_and_holds_up_no_other() {
    simulate(0..1, async |cluster| {
        cluster.set_faults(Faults::NONE);
        // A later release has added the color Blue, which this release's `Color` cannot deserialize.
        let mut later = Widget::definition();
        let color = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/color";
        later.pointer_mut(color).unwrap()["enum"] = json!(["Red", "Green", "Blue"]);
        cluster.create(CUSTOMRESOURCEDEFINITIONS, later);
        create_widget(cluster, "listed", "Blue");
        create_widget(cluster, "changed", "Red");
        let widgets = Informer::<Widget>::builder(&cluster.client()).start();
        let unreadable = || Vec::from_iter(widgets.unreadable().into_iter().map(|(object, _)| object.name));
        widgets.synced().await;
        assert_eq!((widgets.count(), unreadable()), (1, vec!["listed".to_owned()]));
        let (_, error) = widgets.unreadable().remove(0);
        assert!(error.contains("Blue"));

        // To subscribers, an object that becomes unreadable looks deleted.
        let mut changes = widgets.subscribe_from_now();
        cluster.patch(Widget::RESOURCE, "ns", "changed", &json!({"spec": {"color": "Blue"}}));
        assert!(matches!(changes.recv().await, Some(Change::Deleted(last)) if last.name() == "changed"));
        assert_eq!(unreadable(), ["changed", "listed"]);

        // An object is no longer reported once it is deleted or becomes readable.
        cluster.delete(Widget::RESOURCE, "ns", "changed");
        cluster.patch(Widget::RESOURCE, "ns", "listed", &json!({"spec": {"color": "Green"}}));
        widgets.wait_for("ns", "listed", |widget| widget.is_some()).await;
        assert!(unreadable().is_empty());
    });
}
