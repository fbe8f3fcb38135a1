use std::collections::BTreeSet;

use device_api::{Class, Kind, Node};
use rand::prelude::*;

use super::*;
use crate::ledger::{LivePod, Observation};
use crate::testing::{card, claim, class, found, function, gpu, live_pod, settings, unhealthy, vfio, view_of};

fn reserve(view: &View, unit: &str, owner: &Owner, kind: RequestKind) -> Result<Ledger, AllocationError> {
    view.reserve(&[unit.to_owned()], owner, kind)
}

fn refusal(view: &View, unit: &str, owner: &Owner) -> String {
    reserve(view, unit, owner, RequestKind::Allocate).unwrap_err().to_string()
}

fn names(view: &View) -> Vec<&str> {
    view.units().map(|unit| unit.name).collect()
}

#[test]
fn neither_allocator_gets_what_the_other_has() {
    let view = view_of(&Settings::default(), &[gpu(1), gpu(2)], &[("gpu-1", Owner::Kubelet), ("gpu-2", claim("a"))]);
    assert_eq!(refusal(&view, "gpu-1", &claim("a")), "device gpu-1 is in use by a pod that is starting");
    assert_eq!(refusal(&view, "gpu-2", &Owner::Kubelet), "device gpu-2 is in use by ResourceClaim default/a");
    assert_eq!(refusal(&view, "gpu-2", &claim("b")), "device gpu-2 is in use by ResourceClaim default/a");
    assert_eq!(refusal(&view, "gpu-3", &claim("b")), "device gpu-3 is not offered on this node");
    assert_eq!(reserve(&view, "gpu-2", &claim("a"), RequestKind::Start).as_ref(), Ok(&view.ledger));
    let again = reserve(&view, "gpu-1", &Owner::Kubelet, RequestKind::Allocate).unwrap();
    assert_eq!(again.get("gpu-1").unwrap().serial, 3);
}

#[test]
fn a_card_and_its_functions_exclude_each_other() {
    let settings = settings(vec![class("cards", "virtualFunction < 0")]);
    let devices = [card(2), function(2, 0)];
    let view = view_of(&settings, &devices, &[("card-2-vf-0", claim("a"))]);
    let expected = "device card-2 overlaps card-2-vf-0, which is in use by ResourceClaim default/a";
    assert_eq!(refusal(&view, "card-2", &Owner::Kubelet), expected);
    let both = ["card-2".to_owned(), "card-2-vf-0".to_owned()];
    assert!(view_of(&settings, &devices, &[]).reserve(&both, &claim("a"), RequestKind::Start).is_err());
}

#[test]
fn a_held_device_keeps_its_class_and_outlasts_its_removal() {
    let ledger = view_of(&Settings::default(), &[gpu(1)], &[("gpu-1", Owner::Kubelet)]).ledger;
    let shared = settings(vec![Class { replicas: 2, ..class("shared", "true") }]);
    let view = View::new(&found(&shared, &[gpu(1), gpu(2)]), ledger.clone());
    assert_eq!(names(&view), ["gpu-1", "gpu-2-replica-0", "gpu-2-replica-1"]);
    assert_eq!(refusal(&view, "gpu-1", &Owner::Kubelet), "device gpu-1 is being removed from its device class");
    assert!(reserve(&view, "gpu-1", &Owner::Kubelet, RequestKind::Start).is_ok());

    let view = View::new(&found(&shared, &[unhealthy(gpu(1))]), ledger.clone());
    assert!(reserve(&view, "gpu-1", &Owner::Kubelet, RequestKind::Start).is_ok());
    let used = Device { used_by_machine: Some("it is mounted".into()), kind: Kind::Nvme, ..gpu(1) };
    let waiting =
        View::new(&found(&shared, &[Device { unavailable: Some("it waits".into()), ..gpu(1) }]), ledger.clone());
    assert!(reserve(&waiting, "gpu-1", &Owner::Kubelet, RequestKind::Start).is_ok());
    for (devices, expected) in [
        (vec![], "device gpu-1 is unhealthy: it has been removed"),
        (vec![Device { product: 7, ..gpu(1) }], "device gpu-1 is unhealthy: it has been removed"),
        (vec![unhealthy(Device { driver: None, ..gpu(1) })], "device gpu-1 is unhealthy: it is on fire"),
        (vec![Device { kind: Kind::Gpu, ..used.clone() }], "device gpu-1 is in use by the machine: it is mounted"),
        (vec![used], "device gpu-1 is in use by the machine: it is mounted"),
    ] {
        let view = View::new(&found(&shared, &devices), ledger.clone());
        assert_eq!(reserve(&view, "gpu-1", &Owner::Kubelet, RequestKind::Start).unwrap_err().to_string(), expected);
    }
}

#[test]
fn an_iommu_group_is_offered_once() {
    let settings = Settings::default();
    let devices = [vfio(gpu(1), 7), vfio(gpu(2), 7), vfio(gpu(3), 8)];
    assert_eq!(names(&view_of(&settings, &devices, &[])), ["gpu-1", "gpu-3"]);
    let ledger = view_of(&settings, &devices[1..], &[("gpu-2", Owner::Kubelet)]).ledger;
    assert_eq!(names(&View::new(&found(&settings, &devices), ledger)), ["gpu-2", "gpu-3"]);
}

#[test]
fn a_namespace_of_two_controllers_is_offered_once() {
    let node = Node { path: "/dev/nvme0n1".into(), major: 259, minor: 0, is_block: true };
    let controllers = [1, 2].map(|bus| Device { nodes: vec![node.clone()], ..gpu(bus) });
    let view = view_of(&settings(vec![class("disks", "true")]), &controllers, &[]);
    assert_eq!(names(&view), ["gpu-1"]);
    let expected = "it shares /dev/nvme0n1 with gpu-1, which is offered instead";
    assert_eq!(view.entries[1].withheld.as_ref().unwrap().to_string(), expected);
}

/// Returns `gpu-BUS` with the node that `gpu-NUMBER` usually has.
fn renumbered(bus: u8, number: u8) -> Device {
    Device { nodes: gpu(number).nodes, ..gpu(bus) }
}

fn rescan(view: &View, devices: &[Device]) -> View {
    View::new(&found(&Settings::default(), devices), view.ledger.clone())
}

fn after_start(view: &View, devices: &[Device], unit: &str, owner: &Owner) -> View {
    View::new(&found(&Settings::default(), devices), reserve(view, unit, owner, RequestKind::Start).unwrap())
}

fn problem<'a>(view: &'a View, unit: &str) -> Option<&'a str> {
    view.unit(unit).unwrap().device().problem.as_ref().map(|problem| problem.reason.as_str())
}

#[test]
fn the_numbers_of_a_removed_device_stay_with_its_pod() {
    let devices = [renumbered(2, 1)];
    let view = rescan(&view_of(&Settings::default(), &[gpu(1)], &[("gpu-1", Owner::Kubelet)]), &devices);
    assert_eq!(names(&view), ["gpu-1"]);
    let expected = "the pods that have gpu-1 can open its /dev/dri/renderD129";
    assert_eq!(view.entries[1].withheld.as_ref().unwrap().to_string(), expected);
    assert_eq!(names(&rescan(&View::default(), &devices)), ["gpu-2"]);
}

#[test]
fn nodes_that_are_meant_to_be_shared_withhold_nothing() {
    let node = |path: &str, minor| Node { path: format!("/dev/{path}"), major: 195, minor, is_block: false };
    let whole = |bus: u8| Device { nodes: vec![node("nvidia", bus.into()), node("nvidiactl", 255)], ..gpu(bus) };
    let instance = |id: u32| {
        let nodes = [whole(1).nodes, vec![node("nvidia-caps/nvidia-cap", 100 + id)]].concat();
        let name = format!("gpu-1-mig-{id}");
        let parent = Some("gpu-1".to_owned());
        Device { name, parent, profile: Some("1g.5gb".into()), nodes, ..gpu(1) }
    };
    let devices = [instance(1), instance(2), whole(2)];
    let view = view_of(&Settings::default(), &devices, &[("gpu-1-mig-1", claim("a")), ("gpu-2", claim("b"))]);
    assert_eq!(names(&view), ["gpu-1-mig-1", "gpu-1-mig-2", "gpu-2"]);
    assert!(view.entries.iter().all(Entry::is_accessible));
    let successor = Device { nodes: whole(1).nodes, ..gpu(3) };
    assert_eq!(names(&rescan(&view, &[whole(2), successor])), ["gpu-1-mig-1", "gpu-2"]);
}

#[test]
fn a_device_that_comes_back_changed_is_unhealthy_until_its_container_starts() {
    let serial = |text: &str, device: Device| Device { serial: Some(text.to_owned()), ..device };
    let with_partition = Device { nodes: [gpu(1).nodes, gpu(9).nodes].concat(), ..serial("a", gpu(1)) };
    let before = view_of(&Settings::default(), &[with_partition], &[("gpu-1", Owner::Kubelet)]);
    let changed = Some("it has been replaced or plugged in again");
    for (device, expected) in [
        (serial("a", gpu(1)), None),
        (gpu(1), None),
        (serial("b", gpu(1)), changed),
        (serial("a", renumbered(1, 2)), changed),
    ] {
        let devices = [device];
        let view = rescan(&before, &devices);
        assert_eq!(problem(&view, "gpu-1"), expected, "{devices:?}");
        let view = after_start(&view, &devices, "gpu-1", &Owner::Kubelet);
        assert_eq!(problem(&view, "gpu-1"), None, "{devices:?}");
        assert!(view.ledger.get("gpu-1").unwrap().nodes.iter().eq(&devices[0].nodes), "{devices:?}");
    }
}

#[test]
fn a_claim_keeps_all_numbers_that_its_containers_may_have() {
    let devices = [renumbered(1, 2)];
    let view = rescan(&view_of(&Settings::default(), &[gpu(1)], &[("gpu-1", claim("a"))]), &devices);
    let view = after_start(&view, &devices, "gpu-1", &claim("a"));
    assert!(problem(&view, "gpu-1").is_some());
    assert_eq!(names(&rescan(&view, &[renumbered(3, 1), renumbered(4, 2), gpu(5)])), ["gpu-1", "gpu-5"]);
}

#[test]
fn devices_may_swap_their_numbers_only_in_a_reboot() {
    let allocations = [("gpu-1", Owner::Kubelet), ("gpu-2", claim("a"))];
    let mut before = view_of(&Settings::default(), &[gpu(1), gpu(2)], &allocations);
    let devices = [renumbered(1, 2), renumbered(2, 3), renumbered(3, 1)];
    let refused = reserve(&rescan(&before, &devices), "gpu-1", &Owner::Kubelet, RequestKind::Start).unwrap_err();
    let expected = "device gpu-1 is unhealthy: the pods that have gpu-2 can open its /dev/dri/renderD130";
    assert_eq!(refused.to_string(), expected);

    before.ledger.set_boot_id("next");
    let mut view = rescan(&before, &devices);
    for (unit, owner) in &allocations {
        assert_eq!(names(&view), ["gpu-1", "gpu-2", "gpu-3"]);
        assert_eq!(problem(&view, unit), None);
        view = after_start(&view, &devices, unit, owner);
    }
    let mut ledger = view.ledger.clone();
    ledger.set_boot_id("next");
    assert_eq!(ledger, view.ledger);
}

/// A pod of the model. Its allocator acts on what it knew some time ago, so it may ask for anything.
struct Pod {
    name: String,
    owner: Owner,
    unit: String,
    resource: String,
    device: Arc<Device>,
    is_shared: bool,
    is_running: bool,
    /// The nodes with which its container has started.
    nodes: Vec<Node>,
    /// The kubelet does not list the devices of init containers.
    is_init: bool,
}

/// A node on which anything can happen, with the truth about its containers.
struct World {
    random: SmallRng,
    settings: Settings,
    devices: Vec<Device>,
    ledger: Ledger,
    pods: Vec<Pod>,
    now: u64,
    starts: usize,
}

fn all_devices() -> Vec<Device> {
    vec![gpu(1), gpu(2), vfio(gpu(3), 7), vfio(gpu(4), 7), card(5), function(5, 0), function(5, 1)]
}

impl World {
    fn view(&self) -> View {
        View::new(&found(&self.settings, &self.devices), self.ledger.clone())
    }

    fn step(&mut self, number: usize) {
        let pod = (!self.pods.is_empty()).then(|| self.random.random_range(0..self.pods.len()));
        match (self.random.random_range(0..40), pod) {
            (0..10, _) => self.admit(format!("pod-{number}")),
            (10..20, Some(pod)) => self.start(pod),
            (20..26, Some(pod)) => self.end(pod),
            (26..34, _) => self.observe(),
            (34..36, _) => self.replug(),
            (36..39, _) => self.restart(),
            (39, _) => self.cut_power(number),
            _ => {}
        }
        self.ledger = self.view().ledger;
    }

    /// Devices come and go, and the kernel gives GPUs whichever numbers are free.
    fn replug(&mut self) {
        let mut numbers = [1, 2, 3];
        numbers.shuffle(&mut self.random);
        self.devices = all_devices();
        for (device, number) in self.devices.iter_mut().take(2).zip(numbers) {
            device.nodes = gpu(number).nodes;
        }
        self.devices.retain(|_| self.random.random_bool(0.8));
    }

    fn admit(&mut self, name: String) {
        let view = self.view();
        let Some(unit) = view.units().choose(&mut self.random) else { return };
        let owner = if self.random.random() { Owner::Kubelet } else { claim(&name) };
        let resource = &unit.class.resource_name;
        if owner == Owner::Kubelet {
            // The kubelet's own accounting is correct within each resource.
            if self.pods.iter().any(|pod| pod.owner == owner && pod.unit == unit.name && pod.resource == *resource) {
                return;
            }
            let Ok(ledger) = reserve(&view, unit.name, &owner, RequestKind::Allocate) else { return };
            self.ledger = ledger;
        }
        let device = Arc::clone(&unit.entry.device);
        let is_shared = unit.class.replicas > 1;
        let unit = unit.name.to_owned();
        let resource = resource.clone();
        let is_init = self.random.random_bool(0.2);
        let nodes = Vec::new();
        self.pods.push(Pod { name, owner, unit, resource, device, is_shared, is_running: false, nodes, is_init });
    }

    fn start(&mut self, index: usize) {
        let view = self.view();
        let pod = &mut self.pods[index];
        let units = [pod.unit.clone()];
        let described = view.unit(&pod.unit).filter(|unit| unit.entry.is_accessible());
        let taken = match pod.owner {
            Owner::Kubelet => crate::plugin::reserve(&view, &pod.resource, &units, RequestKind::Start),
            // The container of a prepared claim starts again with whatever the CDI specification says.
            Owner::Claim { .. } if pod.is_running && described.is_some() && self.random.random::<bool>() => {
                Ok(view.ledger.clone())
            }
            Owner::Claim { .. } => view.reserve(&units, &pod.owner, RequestKind::Start),
        };
        if let Ok(ledger) = taken {
            (self.ledger, pod.is_running, self.starts) = (ledger, true, self.starts + 1);
            pod.nodes = described.unwrap().device().nodes.clone();
        }
    }

    fn end(&mut self, index: usize) {
        let pod = self.pods.swap_remove(index);
        if self.random.random_bool(0.9) {
            self.ledger.release_claim(&pod.name);
        }
    }

    fn observe(&mut self) {
        let has_restarted = self.random.random_bool(0.3);
        let mut observation = Observation { last_serial: self.ledger.last_serial(), ..Observation::default() };
        for pod in &self.pods {
            let mut live: LivePod = live_pod(&pod.name, &pod.name);
            let resources: BTreeSet<_> = [pod.resource.clone()].into();
            match pod.owner {
                Owner::Claim { .. } => live.claims = [pod.name.clone()].into(),
                Owner::Kubelet if pod.is_init => live.init_resources = resources,
                Owner::Kubelet => live.resources = resources,
            }
            if !live.resources.is_empty() && !has_restarted {
                let key = (pod.resource.clone(), pod.unit.clone());
                observation.listed.insert(key, ("default".to_owned(), pod.name.clone()));
            }
            observation.pods.push(live);
        }
        self.now += self.random.random_range(0..100);
        self.ledger.observe(&observation, self.now);
    }

    /// device-manager starts again, with other classes.
    fn restart(&mut self) {
        self.ledger = serde_json::from_str(&serde_json::to_string(&self.ledger).unwrap()).unwrap();
        let shared = Class { replicas: self.random.random_range(1..4), ..class("shared", "kind == 'gpu'") };
        let classes = [shared, class("cards", "sriov"), class("first", "address == '0000:01:00.0'")];
        self.settings = settings(classes.into_iter().filter(|_| self.random.random()).collect());
    }

    /// The ledger is not synced to the disk, so it may be lost together with all containers.
    fn cut_power(&mut self, boot: usize) {
        self.pods.iter_mut().for_each(|pod| pod.is_running = false);
        if self.random.random() {
            self.ledger = Ledger::default();
        }
        self.ledger.set_boot_id(&boot.to_string());
        self.replug();
    }

    fn clash(&self) -> Option<(&str, &str)> {
        let running: Vec<&Pod> = self.pods.iter().filter(|pod| pod.is_running).collect();
        let clashes = |a: &Pod, b: &Pod| {
            if a.device.name == b.device.name {
                return a.unit == b.unit || !a.is_shared || !b.is_shared;
            }
            if a.nodes.iter().any(|node| b.nodes.contains(node)) {
                return true;
            }
            let group = a.device.iommu_group;
            a.device.parent.as_ref() == Some(&b.device.name) || (group.is_some() && group == b.device.iommu_group)
        };
        let mut pairs = running.iter().flat_map(|a| running.iter().map(move |b| (*a, *b)));
        pairs.find(|(a, b)| a.name != b.name && clashes(a, b)).map(|(a, b)| (&*a.unit, &*b.unit))
    }
}

#[test]
fn no_history_gives_a_device_twice() {
    check_histories(100);
}

#[test]
#[ignore = "too slow for cargo verify; cargo long-runs runs it"]
fn soak_no_history_gives_a_device_twice() {
    check_histories(10_000);
}

fn check_histories(seeds: u64) {
    for seed in 0..seeds {
        let mut world = World {
            random: SmallRng::seed_from_u64(seed),
            settings: Settings::default(),
            devices: all_devices(),
            ledger: Ledger::default(),
            pods: Vec::new(),
            now: 0,
            starts: 0,
        };
        for step in 0..300 {
            world.step(step);
            assert_eq!(world.clash(), None, "seed {seed}, step {step}");
        }
        assert!(world.starts > 0, "seed {seed} shows nothing");
        world.pods.clear();
        (0..30).for_each(|_| world.observe());
        assert_eq!(world.ledger.iter().count(), 0, "seed {seed} leaks");
    }
}
