use super::*;

const GPU: &str = "example.com/gpu";

fn listed(devices: &[(&str, bool, Option<i64>)]) -> Pool {
    let mut pool = Pool::default();
    pool.resources.insert(GPU.into(), Resource::default());
    let one = |(id, healthy, node): &(&str, bool, Option<i64>)| api::Device {
        id: (*id).into(),
        health: if *healthy { "Healthy" } else { "Unhealthy" }.into(),
        topology: node.map(|id| api::TopologyInfo { nodes: vec![api::NumaNode { id }] }),
    };
    pool.list(GPU, 0, devices.iter().map(one).collect());
    pool
}

fn needed(container: &str, count: usize) -> DeviceRequest<'_> {
    DeviceRequest { uid: "u", container, resource: GPU, count }
}

fn ids(text: &str) -> Ids {
    text.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn capacity_tracks_health_and_plugin_registration() {
    let mut pool = listed(&[("a", true, None), ("b", false, None)]);
    let numbers = |pool: &Pool, now| {
        let (capacity, allocatable) = pool.amounts(now);
        (capacity[GPU].clone(), allocatable[GPU].clone())
    };
    assert_eq!(numbers(&pool, 0), ("2".into(), "1".into()));
    pool.mark_disconnected(GPU, 7, 100);
    assert_eq!(numbers(&pool, 100), ("2".into(), "1".into()), "updates from a stale registration are ignored");
    pool.mark_disconnected(GPU, 0, 100);
    assert_eq!(numbers(&pool, 100), ("2".into(), "0".into()));
    assert_eq!(numbers(&pool, 100 + GRACE), ("0".into(), "0".into()));
}

#[test]
fn allocated_devices_have_the_health_that_their_plugin_lists() {
    let mut pool = listed(&[("a", true, None), ("b", false, None)]);
    pool.record_allocation(&needed("x", 3), &ids("a b unplugged"), Vec::new());
    let health = |pool: &Pool| pool.health(&pool.allocations[0]).into_values().collect::<Vec<_>>();
    assert_eq!(health(&pool), [Health::Healthy, Health::Unhealthy, Health::Unhealthy]);
    assert!(!pool.awaits(GPU, 0));
    pool.mark_disconnected(GPU, 0, 100);
    assert_eq!(health(&pool), [Health::Unknown; 3]);
    assert_eq!([100, 100 + GRACE].map(|now| pool.awaits(GPU, now)), [true, false]);
}

#[test]
fn allocation_failures_use_upstream_messages() {
    let mut pool = listed(&[("a", true, None), ("b", true, None), ("c", false, None)]);
    pool.record_allocation(&needed("first", 1), &ids("a"), Vec::new());
    let refusal =
        |pool: &Pool, needed: DeviceRequest<'_>| pool.choose(&needed, &Ids::new(), None).unwrap_err().to_string();
    assert_eq!(
        refusal(&pool, needed("second", 2)),
        "requested number of devices unavailable for example.com/gpu. Requested: 2, Available: 1"
    );
    assert_eq!(
        refusal(&pool, needed("first", 2)),
        r#"pod "u" container "first" changed request for resource "example.com/gpu" from 1 to 2"#
    );
    assert_eq!(pool.choose(&needed("first", 1), &Ids::new(), None).unwrap(), None, "the device is already allocated");
    let other = DeviceRequest { resource: "example.com/x", ..needed("second", 1) };
    assert_eq!(refusal(&pool, other), "cannot allocate unregistered device example.com/x");
    pool.mark_disconnected(GPU, 0, 0);
    let unhealthy = "no healthy devices present; cannot allocate unhealthy devices example.com/gpu";
    assert_eq!(refusal(&pool, needed("first", 1)), unhealthy);
    assert!(pool.remove_stale(&|_| false) && pool.allocations.is_empty());
}

#[test]
fn devices_are_picked_by_alignment_then_preference() {
    let pool = listed(&[("a", true, Some(0)), ("b", true, Some(1)), ("c", true, Some(1)), ("d", true, None)]);
    for (count, reusable, nodes, preferred, expected) in [
        (1, "", None, "", "a"),
        (1, "", None, "c", "c"),
        (1, "", Some([1]), "", "b"),
        (1, "", Some([1]), "c a", "c"),
        (2, "", Some([1]), "a d", "b c"),
        (3, "", Some([1]), "d", "b c d"),
        (3, "", Some([1]), "", "a b c"),
        (2, "c", None, "", "a c"),
        (1, "c d", None, "", "c"),
    ] {
        let choice = pool.choose(&needed("x", count), &ids(reusable), nodes.map(NumaMask::of)).unwrap().unwrap();
        assert_eq!(choice.pick(&ids(preferred)), ids(expected), "{count} {reusable} {nodes:?} {preferred}");
    }
}

#[test]
fn preferred_allocation_uses_aligned_devices_if_sufficient() {
    let pool = listed(&[("a", true, Some(0)), ("b", true, Some(1)), ("c", true, Some(1))]);
    let question = |count| {
        pool.choose(&needed("x", count), &Ids::new(), Some(NumaMask::of([1])))
            .unwrap()
            .unwrap()
            .preferred_allocation_args()
    };
    assert_eq!(question(1), (ids("b c"), ids("")));
    assert_eq!(question(3), (ids("a b c"), ids("b c")));
}

#[test]
fn hints_list_numa_nodes_with_enough_devices() {
    let mut pool = listed(&[("a", true, Some(0)), ("b", true, Some(1)), ("c", true, Some(1))]);
    let all = NumaMask::of([0, 1]);
    let hints = |pool: &Pool, container: &str, count| -> Vec<(u64, bool)> {
        let found = pool.hints(&needed(container, count), &Ids::new(), all).unwrap();
        found.iter().map(|h| (h.nodes.unwrap().0, h.preferred)).collect()
    };
    assert_eq!(hints(&pool, "x", 1), [(1, true), (2, true), (3, false)]);
    assert_eq!(hints(&pool, "x", 2), [(2, true), (3, false)]);
    pool.record_allocation(&needed("y", 1), &ids("b"), Vec::new());
    assert_eq!(hints(&pool, "x", 2), [(3, false)]);
    assert_eq!(hints(&pool, "y", 1), [(2, true), (3, false)], "hints cover only the allocated device");
    assert!(listed(&[("a", true, None)]).hints(&needed("x", 1), &Ids::new(), all).is_none());
}
