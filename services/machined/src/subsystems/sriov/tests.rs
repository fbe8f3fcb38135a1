//! Runs SR-IOV plans against a model of the kernel. The model fails the test for any step that the real kernel would
//! refuse or mishandle. PF stands for physical function, and "function" alone means a virtual function. An *entry* is
//! an item of `machine.devices.sriov`. A device is *held* while a pod or the machine itself uses it.
//!
//! In the expected text, a step that begins with a number applies to that virtual function: `0 vlan 9` puts function 0
//! into VLAN 9. Function `n` has the PCI address `0000:01:10.{2n}`. `override NAME` sets the function's
//! `driver_override`, `override off` clears it, and `override none` blocks all drivers. `driver default` lets the
//! kernel choose the driver, which is igbvf in this model. Problems call the PF "the card" or "it".

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::mem::discriminant;
use std::os::unix::fs::symlink;

use device_api::{Device, Sriov};
use machine_config::SriovCard;
use netlink::FunctionSetting::{Mac, SpoofCheck, Trust, Vlan};

use super::desired::{Record, jobs};
use super::executor;
use super::pf::{self, Function, PhysicalFunction};
use super::plan::{Holders, Step, plan};
use crate::machine::Machine;

const PF_ADDRESS: &str = "0000:01:00.0";

/// Parses the items of `machine.devices.sriov`, given in YAML's flow style.
fn entries(items: &str) -> Vec<SriovCard> {
    let document = machine_config::Document::read("c", &crate::tests::document().0).unwrap();
    let patched = document.patch("p", &format!("machine: {{devices: {{sriov: [{items}]}}}}")).unwrap();
    crate::config::ValidConfig::new(patched).unwrap().config.machine.devices.sriov.clone()
}

fn device(address: &str) -> Device {
    Device { address: address.to_owned(), sriov: Some(Sriov { count: 0, limit: 8 }), ..Device::default() }
}

struct Model {
    pf: PhysicalFunction,
    has_iommu: bool,
    holders: Holders,
    /// The settings that machined remembers having made. A test clears it to make them look like someone else's.
    record: Record,
    /// The text of a step that the PF refuses.
    refused: &'static str,
    /// The address of a device that a pod gets right after the next plan is made.
    taken: Option<&'static str>,
}

impl Model {
    fn new() -> Self {
        let pf = PhysicalFunction {
            has_driver: true,
            is_network: true,
            limit: 7,
            autoprobe: true,
            ..PhysicalFunction::default()
        };
        let pf = PhysicalFunction { address: PF_ADDRESS.to_owned(), link: Some(2), ..pf };
        let holders = Holders::Known(BTreeMap::new());
        Self { pf, has_iommu: true, holders, record: Record::new(), refused: "", taken: None }
    }

    /// Applies an entry with these fields, or no entry if `fields` is empty. Returns the steps and then the problems as
    /// text.
    fn settle(&mut self, fields: &str) -> String {
        let item = if fields.is_empty() { String::new() } else { format!("{{selector: sriov, {fields}}}") };
        let (mut pending, _problems) = jobs(&entries(&item), &[device(PF_ADDRESS)], &self.record);
        let Some(job) = pending.pop() else { return String::new() };
        let earlier = self.record.get(PF_ADDRESS).cloned().unwrap_or_default();
        let mut log = Vec::new();
        // Plan again after each batch of steps until no step is left. Three rounds must be enough.
        for _ in 0..3 {
            let plan = plan(&self.pf, &job.functions, &earlier, &self.holders);
            if plan.steps.is_empty() {
                self.record.insert(PF_ADDRESS.to_owned(), job.functions);
                log.extend(plan.reasons.iter().map(ToString::to_string));
                return log.join(", ");
            }
            if let Some(address) = self.taken.take() {
                self.hold(address);
            }
            if !self.perform(plan.steps.into(), &mut log) {
                return log.join(", ");
            }
        }
        panic!("no end of steps: {log:?}");
    }

    /// Performs the steps as the real executor does, and appends their text to `log`. Returns false if a step fails.
    fn perform(&mut self, mut steps: VecDeque<Step>, log: &mut Vec<String>) -> bool {
        let planned = self.pf.clone();
        let mut has_succeeded = true;
        while let Some(step) = steps.pop_front() {
            let text = step.to_string().replace("function ", "");
            if executor::is_disruptive(&planned, &step) && executor::is_held(&self.pf, &step, &self.holders) {
                executor::skip(&step, &mut steps);
            } else if text == self.refused {
                has_succeeded = false;
                log.push(format!("{text} fails"));
                executor::skip(&step, &mut steps);
            } else {
                self.apply(&step);
                log.push(text);
            }
        }
        has_succeeded
    }

    /// Changes the model as the kernel would. Each assertion names the kernel's error, or the harm of the step.
    fn apply(&mut self, step: &Step) {
        let pf = &mut self.pf;
        match step.clone() {
            Step::LinkUp => pf.is_up = true,
            Step::Autoprobe(on) => pf.autoprobe = on,
            Step::Count(0) => pf.functions.clear(),
            Step::Count(count) => {
                assert!(pf.functions.is_empty(), "EBUSY");
                assert!(pf.has_driver && count <= pf.limit.into(), "ENOENT or ERANGE");
                assert!(!pf.autoprobe, "drivers would bind before the settings are made");
                let function = |number: usize| Function {
                    address: format!("0000:01:10.{}", 2 * number),
                    settings: vec![Mac([0; 6]), Vlan(0), Trust(false), SpoofCheck(true)],
                    has_iommu: self.has_iommu,
                    ..Function::default()
                };
                pf.functions = (0..count).map(function).collect();
            }
            Step::Unbind(number) => drop(pf.functions[usize::from(number)].driver.take().unwrap()),
            Step::Set(number, setting) => {
                let function = &mut pf.functions[usize::from(number)];
                assert!(function.driver.is_none() || !matches!(setting, Mac(_)), "the driver would miss the address");
                *function.settings.iter_mut().find(|old| discriminant(*old) == discriminant(&setting)).unwrap() =
                    setting;
            }
            Step::Override(number, name) => pf.functions[usize::from(number)].driver_override = name,
            Step::Bind(number, _) => {
                let function = &mut pf.functions[usize::from(number)];
                assert!(pf.is_up || !pf.is_network, "the function would get a random address");
                assert!(pf.autoprobe || function.driver_override.is_some(), "ENODEV");
                assert!(function.has_iommu || function.driver_override.is_none(), "EINVAL");
                function.driver = Some(function.driver_override.clone().unwrap_or_else(|| "igbvf".to_owned()));
            }
        }
    }

    fn hold(&mut self, address: &str) {
        self.holders = Holders::Known([(address.to_owned(), "pod a/b".to_owned())].into());
    }
}

// The fields of frequently used entries.
const ONE: &str = "count: 1";
const MAC: &str = "count: 1, functions: [{number: 0, mac: '02:00:00:00:00:01'}]";
const VFIO: &str = "count: 1, driver: vfio-pci";
/// The steps that create one function on a PF whose link needs no change.
const CREATE_STEPS: &str = "autoprobe false, count 1, autoprobe true, 0 driver default";

/// The fields of the earlier entry, a change to the model, the fields of the next entry, and the steps and problems
/// that the next entry must cause. Empty fields mean that the PF has no entry.
type Case = (&'static str, fn(&mut Model), &'static str, &'static str);

fn check(cases: &[Case]) {
    for (before, event, after, expected) in cases {
        let mut model = Model::new();
        model.settle(before);
        event(&mut model);
        assert_eq!(model.settle(after), *expected, "from {before:?} to {after:?}");
    }
}

#[test]
fn the_link_is_set_up_first_and_drivers_are_bound_last() {
    check(&[
        ("", |_| {}, ONE, "link up, autoprobe false, count 1, autoprobe true, 0 driver default"),
        (
            "",
            |m| m.pf.is_up = true,
            "count: 2, vlan: 9, trust: true, driver: vfio-pci, \
             functions: [{number: 0, mac: '02:00:00:00:00:01', vlan: 0, spoofCheck: false, driver: igbvf}]",
            "autoprobe false, count 2, 0 mac 02:00:00:00:00:01, 0 trust true, 0 spoofCheck false, 0 override igbvf, \
             1 vlan 9, 1 trust true, 1 override vfio-pci, autoprobe true, 0 driver igbvf, 1 driver vfio-pci",
        ),
        // The count must go to 0 first, which loses the MAC address.
        (
            "count: 2, functions: [{number: 0, mac: '02:00:00:00:00:01'}]",
            |_| {},
            MAC,
            "count 0, autoprobe false, count 1, 0 mac 02:00:00:00:00:01, autoprobe true, 0 driver default",
        ),
        // The PF's driver was unbound, which removed the functions.
        (
            ONE,
            |m| {
                m.pf.has_driver = false;
                m.pf.functions = Vec::new();
            },
            ONE,
            "it has no driver",
        ),
        // The PF's driver is bound again, but the functions are still gone.
        (ONE, |m| m.pf.functions.clear(), ONE, CREATE_STEPS),
        (
            "",
            |m| {
                m.pf.is_network = false;
                m.pf.link = None;
            },
            ONE,
            CREATE_STEPS,
        ),
        // machined was killed after it had created the function, but before it had bound a driver.
        (
            ONE,
            |m| {
                m.pf.autoprobe = false;
                m.pf.functions[0].driver = None;
            },
            ONE,
            "autoprobe true, 0 driver default",
        ),
    ]);
}

#[test]
fn only_differences_are_touched() {
    check(&[
        (MAC, |_| {}, MAC, ""),
        (VFIO, |m| m.record.clear(), VFIO, ""),
        (ONE, |_| {}, "count: 1, driver: igbvf, vlan: 0, spoofCheck: true", ""),
        (ONE, |_| {}, "count: 1, vlan: 9", "0 vlan 9"),
        (ONE, |_| {}, MAC, "0 unbind, 0 mac 02:00:00:00:00:01, 0 driver default"),
        (ONE, |_| {}, VFIO, "0 unbind, 0 override vfio-pci, 0 driver vfio-pci"),
        // The module was unloaded.
        (VFIO, |m| m.pf.functions[0].driver = None, VFIO, "0 driver vfio-pci"),
    ]);
}

#[test]
fn only_our_own_settings_are_undone() {
    check(&[
        (ONE, |_| {}, "", "count 0"),
        (ONE, |m| m.record.clear(), "", ""),
        (MAC, |_| {}, ONE, "0 unbind, 0 mac 00:00:00:00:00:00, 0 driver default"),
        (
            "count: 1, vlan: 9, trust: true, spoofCheck: false",
            |_| {},
            ONE,
            "0 vlan 0, 0 trust false, 0 spoofCheck true",
        ),
        ("count: 1, vlan: 9", |m| m.record.clear(), ONE, ""),
        (VFIO, |_| {}, ONE, "0 unbind, 0 override off, 0 driver default"),
        (VFIO, |m| m.record.clear(), ONE, ""),
    ]);
}

#[test]
fn functions_in_use_stay_as_they_are() {
    let hold = |model: &mut Model| model.hold("0000:01:10.0");
    let mac = "mac cannot change while function 0 (0000:01:10.0) is held by pod a/b";
    let count = "count cannot change while function 0 (0000:01:10.0) is held by pod a/b";
    check(&[
        (ONE, hold, "count: 2", count),
        (ONE, hold, "", count),
        (ONE, hold, MAC, mac),
        (MAC, hold, ONE, mac),
        (ONE, hold, VFIO, "driver cannot change while function 0 (0000:01:10.0) is held by pod a/b"),
        (
            "count: 2",
            hold,
            "count: 2, vlan: 9",
            "1 vlan 9, vlan cannot change while function 0 (0000:01:10.0) is held by pod a/b",
        ),
        // Unlike the settings above, `trust` may change while the function is held.
        (ONE, hold, "count: 1, trust: true", "0 trust true"),
        ("", |m| m.hold(PF_ADDRESS), ONE, "count cannot change while the physical function is held by pod a/b"),
        (
            ONE,
            |m| m.pf.functions[0].in_other_netns = true,
            "",
            "count cannot change while function 0 (0000:01:10.0) is held by another network namespace",
        ),
        (
            ONE,
            |m| m.holders = Holders::Unknown,
            "",
            "count cannot change while function 0 (0000:01:10.0) is held by a pod, which must be assumed while \
             device-manager does not answer",
        ),
        // The first functions can be created even while the holders are unknown, since no function is removed.
        (
            "",
            |m| {
                m.pf.is_up = true;
                m.holders = Holders::Unknown;
            },
            ONE,
            CREATE_STEPS,
        ),
    ]);
}

#[test]
fn functions_that_the_machine_or_another_device_plugin_may_use_are_not_changed() {
    let own = |model: &mut Model| model.pf.functions[0].is_used_by_machine = true;
    let count = "count cannot change while function 0 (0000:01:10.0) is held by the machine's own network";
    let disabled = |model: &mut Model| model.holders = Holders::Unmanaged;
    check(&[
        (ONE, own, "count: 2", count),
        (ONE, own, "", count),
        (ONE, own, VFIO, "driver cannot change while function 0 (0000:01:10.0) is held by the machine's own network"),
        // With device-manager disabled, only a function that is bound to vfio-pci counts as held.
        (ONE, disabled, VFIO, "0 unbind, 0 override vfio-pci, 0 driver vfio-pci"),
        (
            VFIO,
            disabled,
            "",
            "count cannot change while function 0 (0000:01:10.0) is held by a pod, which must be assumed while \
             machine.devices is disabled",
        ),
    ]);
}

#[test]
fn a_function_that_a_pod_gets_after_planning_is_not_changed() {
    let take = |model: &mut Model| model.taken = Some("0000:01:10.2");
    check(&[
        ("count: 2", take, ONE, "count cannot change while function 1 (0000:01:10.2) is held by pod a/b"),
        (
            "count: 2",
            take,
            "count: 2, vlan: 9",
            "0 vlan 9, vlan cannot change while function 1 (0000:01:10.2) is held by pod a/b",
        ),
        (
            "count: 2",
            take,
            "count: 2, driver: vfio-pci",
            "0 unbind, 0 override vfio-pci, 0 driver vfio-pci, \
             driver cannot change while function 1 (0000:01:10.2) is held by pod a/b",
        ),
        (
            "",
            |m| m.taken = Some(PF_ADDRESS),
            ONE,
            "link up, autoprobe false, count cannot change while the physical function is held by pod a/b",
        ),
    ]);
}

#[test]
fn a_refused_step_stops_only_its_own_function() {
    check(&[
        // Function 0 has no driver yet. It is blocked from getting one, because it would run without its VLAN.
        (
            "",
            |m| {
                m.pf.is_up = true;
                m.refused = "0 vlan 9";
            },
            "count: 2, vlan: 9",
            "autoprobe false, count 2, 0 vlan 9 fails, 0 override none, 1 vlan 9, autoprobe true, 1 driver default",
        ),
        ("count: 2", |m| m.refused = "0 vlan 9", "count: 2, vlan: 9", "0 vlan 9 fails, 1 vlan 9"),
        ("count: 2", |m| m.refused = "count 0", ONE, "count 0 fails"),
        // An earlier refusal has left the override `none`, which blocks all drivers. Now the PF accepts the setting.
        (
            ONE,
            |m| {
                m.pf.functions[0].driver = None;
                m.pf.functions[0].driver_override = Some("none".to_owned());
            },
            "count: 1, vlan: 9",
            "0 vlan 9, 0 override off, 0 driver default",
        ),
    ]);
}

#[test]
fn impossible_entries_say_why() {
    check(&[
        // The limit of the bound driver (7) applies, not the limit in the device inventory (8).
        (ONE, |_| {}, "count: 8", "count is 8, but it can have only 7 functions"),
        ("", |m| m.pf.link = None, ONE, "its interface is not on the machine"),
        ("", |m| m.pf.is_network = false, MAC, "it is not a NIC, so mac, vlan, trust and spoofCheck do not apply"),
        (
            "",
            |m| {
                m.pf.is_up = true;
                m.has_iommu = false;
            },
            VFIO,
            "autoprobe false, count 1, 0 override vfio-pci, autoprobe true, \
             function 0: driver vfio-pci needs an IOMMU; turn it on in the firmware",
        ),
    ]);
}

#[test]
fn a_card_needs_exactly_one_entry() {
    // The selector `sriov` matches the cards a and b. `render` matches only GPUs, so none of the three devices.
    let items = r#"{selector: sriov, count: 1}, {selector: 'address == "b"', count: 2}, {selector: render, count: 3}"#;
    let (jobs, problems) = jobs(&entries(items), &[device("a"), device("b"), Device::default()], &Record::new());
    assert_eq!(jobs.iter().map(|job| job.address.as_str()).collect::<Vec<_>>(), ["a"]);
    let expected = [
        "machine.devices.sriov[1]: device b: entry 0 selects it too, so it is left as it is",
        "machine.devices.sriov[2]: selector matches no device that can have virtual functions",
    ];
    assert_eq!(problems.iter().map(ToString::to_string).collect::<Vec<_>>(), expected);
}

#[test]
fn functions_are_read_from_sysfs() {
    let root = tempfile::tempdir().unwrap();
    let paths = Machine::new(root.path().to_owned()).paths;
    let first = "0000:01:10.0";
    let second = "0000:01:10.2";
    for (address, name, content) in [
        (PF_ADDRESS, "sriov_totalvfs", "7\n"),
        (PF_ADDRESS, "net/eth1/ifindex", "3\n"),
        // The lowest bit is IFF_UP.
        (PF_ADDRESS, "net/eth1/flags", "0x1003\n"),
        (first, "driver_override", "(null)\n"),
        (second, "driver_override", "vfio-pci\n"),
    ] {
        let file = pf::directory(&paths, address).join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    }
    // An empty `net` directory means that the interface is in another network namespace.
    fs::create_dir(pf::directory(&paths, first).join("net")).unwrap();
    symlink(format!("../{first}"), pf::directory(&paths, PF_ADDRESS).join("virtfn0")).unwrap();
    symlink(format!("../{second}"), pf::directory(&paths, PF_ADDRESS).join("virtfn1")).unwrap();
    // The last argument lists the indexes of the interfaces that have an IP address.
    let pf = PhysicalFunction::from_sysfs(&paths, PF_ADDRESS, &[3]);
    assert_eq!((pf.limit, pf.link, pf.is_up), (7, Some(3), true));
    let functions = [
        Function { address: first.to_owned(), in_other_netns: true, ..Function::default() },
        Function { address: second.to_owned(), driver_override: Some("vfio-pci".to_owned()), ..Function::default() },
    ];
    assert_eq!(pf.functions, functions);

    let interface = pf::directory(&paths, first).join("net/eth2");
    fs::create_dir(&interface).unwrap();
    fs::write(interface.join("ifindex"), "4\n").unwrap();
    let is_used =
        |addressed| PhysicalFunction::from_sysfs(&paths, PF_ADDRESS, addressed).functions[0].is_used_by_machine;
    // The machine uses the function if the function's interface (index 4) has an address, or is part of a bond.
    assert!(!is_used(&[3]) && is_used(&[3, 4]));
    symlink("../bond0", interface.join("upper_bond0")).unwrap();
    assert!(is_used(&[]));
}
