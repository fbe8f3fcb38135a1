use device_api::{Settings, Share};

use crate::tests::worker;
use crate::{Devices, Function, Problems, parse};

fn read(section: &str) -> Result<Devices, Problems> {
    parse("c", &worker(&format!("  devices: {section}\n"), "")).map(|config| config.machine.devices)
}

fn class(fields: &str) -> String {
    format!("{{classes: [{{name: a, selector: sriov, {fields}}}]}}")
}

/// Expects of each section exactly one problem, on one line, whose path continues `prefix`.
fn assert_refused(section: impl Fn(&str) -> String, prefix: &str, table: &[(&str, &str, &str)]) {
    for (part, path, message) in table {
        let found = read(&section(part)).expect_err(part).to_string();
        let is_named = found.starts_with(&format!("c:9: machine.devices.{prefix}{path}: ")) && !found.contains('\n');
        assert!(is_named && found.contains(message), "{part}: {found}");
    }
}

#[test]
fn an_empty_section_is_like_none() {
    assert_eq!(read("{}").unwrap(), parse("c", &worker("", "")).unwrap().machine.devices);
    let off = read("{disabled: true, defaultClasses: false, nodeLabels: false}").unwrap();
    assert!(!off.enabled && !off.settings.default_classes && !off.settings.node_labels);
}

#[test]
fn classes_get_their_defaults_and_survive_the_file() {
    let pools = "{subnet: 192.168.5.0/24}, {subnet: 'fd00:5::/120', addressesPerNode: all, gateway: 'fd00:5::1'}";
    let settings = read(&class(&format!("network: {{pools: [{pools}], routes: ['fd00:9::/64']}}"))).unwrap().settings;
    let class = &settings.classes[0];
    assert_eq!((class.resource_name.as_str(), class.replicas), ("corten.dev/a", 1));
    let pools: Vec<_> = class.network.pools.iter().map(|pool| (format!("{:?}", pool.range), pool.share)).collect();
    assert_eq!(pools[0], ("(192.168.5.1, 192.168.5.254)".to_owned(), Share::PerNode(16)));
    assert_eq!(pools[1], ("(fd00:5::1, fd00:5::ff)".to_owned(), Share::Whole));
    assert_eq!(serde_json::from_str::<Settings>(&serde_json::to_string(&settings).unwrap()).unwrap(), settings);
}

#[test]
fn a_class_may_take_the_names_of_a_default_one() {
    read("{classes: [{name: nvidia-gpu, selector: render, resourceName: nvidia.com/gpu, replicas: 4}]}").unwrap();
}

#[test]
fn functions_keep_their_overrides_apart() {
    let functions = "[{number: 1, mac: '02:00:00:00:0A:ff', vlan: 0}]";
    let section = format!("{{sriov: [{{selector: sriov, count: 2, vlan: 7, trust: true, functions: {functions}}}]}}");
    let card = read(&section).unwrap().sriov.remove(0);
    assert_eq!(card.defaults, Function { vlan: Some(7), trust: Some(true), ..Function::default() });
    assert_eq!(card.functions[&1], Function { mac: Some([2, 0, 0, 0, 10, 255]), vlan: Some(0), ..Function::default() });
}

#[test]
fn wrong_classes_name_their_field() {
    let long = format!("{{name: {}, selector: sriov}}", "a".repeat(41));
    let pool =
        |share| format!("selector: sriov, network: {{pools: [{{subnet: 10.5.0.0/24, addressesPerNode: {share}}}]}}");
    let pair = |share| format!("{{name: a, {}}}, {{name: b, {}}}", pool(8), pool(share));
    read(&format!("{{classes: [{}]}}", pair(8))).unwrap();
    let table = [
        (long.as_str(), "[0].name", "at most 40"),
        ("{name: A, selector: sriov}", "[0].name", "is not a class name"),
        ("{name: a}", "[0].selector", "is required"),
        ("{name: a, selector: vendr == ''}", "[0].selector", "selector: 1:1: undeclared reference to 'vendr'"),
        ("{name: a, selector: vendor == 4318}", "[0].selector", "no matching overload"),
        ("{name: a, selector: sriov &&}", "[0].selector", "Syntax error"),
        ("{name: a, selector: vendor}", "[0].selector", "must evaluate to bool, not string"),
        ("{name: a, selector: sriov}, {name: a, selector: rdma}", "[1]", "device class \"a\" is listed twice"),
        (
            "{name: a, selector: sriov}, {name: b, selector: rdma, resourceName: corten.dev/a}",
            "[1]",
            "device class \"a\" already has the resource name corten.dev/a",
        ),
        (&pair(4), "[1].network.pools[0]", "overlaps a pool of device class \"a\""),
    ];
    assert_refused(|items| format!("{{classes: [{items}]}}"), "classes", &table);
    let table = [
        ("resourceName: gpu", "resourceName", "is not the name of an extended resource"),
        ("resourceName: example.com/a b", "resourceName", "is not the name of an extended resource"),
        ("resourceName: x.kubernetes.io/gpu", "resourceName", "reserves"),
        ("resourceName: requests.example.com/gpu", "resourceName", "reserves"),
        ("resourceName: example.com/a, network: {}", "resourceName", "cannot be combined with network"),
        ("replicas: 0", "replicas", "from 1 to 64"),
        ("replicas: 2, network: {}", "replicas", "cannot be combined with network"),
        ("network: {routes: [10.9.0.0/16]}", "network.routes[0]", "needs a pool with a gateway"),
    ];
    assert_refused(class, "classes[0].", &table);
    assert_refused(str::to_owned, "", &[("{extraArgs: {config: /x}}", "extraArgs.config", "managed")]);
}

#[test]
fn wrong_pools_and_routes_name_their_field() {
    let table = [
        ("10.5.0.1/24", ".subnet", "has host bits set"),
        ("10.5.0.0/31", ".subnet", "at most /30"),
        ("'::/0'", ".subnet", "is not a network of hosts"),
        ("10.5.0.0/24, range: 10.5.0.9", ".range", "is not a range"),
        ("10.5.0.0/24, range: 10.5.0.9-10.5.0.8", ".range", "is not a range"),
        ("10.5.0.0/24, range: 10.5.0.9-10.5.0.255", ".range", "hosts, 10.5.0.1-10.5.0.254"),
        ("10.5.0.0/24, range: '10.5.0.9-fd00::1'", ".range", "is not within"),
        ("10.5.0.0/24, gateway: 10.5.1.1", ".gateway", "is not within"),
        ("10.5.0.0/24, addressesPerNode: many", ".addressesPerNode", "neither a number nor `all`"),
        ("10.5.0.0/24, addressesPerNode: 0", ".addressesPerNode", "from 1 to"),
        ("10.5.0.0/28", "", "the range has 14 addresses, but addressesPerNode is 16"),
        ("10.5.0.0/24, range: 10.5.0.1-10.5.0.1, addressesPerNode: all, gateway: 10.5.0.1", "", "but the gateway"),
    ];
    let pool = |rest: &str| class(&format!("network: {{pools: [{{subnet: {rest}}}]}}"));
    assert_refused(pool, "classes[0].network.pools[0]", &table);
    assert_refused(pool, "classes[0]", &[("10.244.7.0/24", "", "overlaps 10.244.0.0/16 of cluster.network")]);
    let table = [
        ("{subnet: 10.5.0.0/16}]", "pools[1]", "the subnets 10.5.0.0/24 and 10.5.0.0/16 overlap"),
        ("{subnet: 'fd00::/64'}], mtu: 1000", "mtu", "from 1280 to"),
        ("{subnet: 'fd00::/64'}], routes: ['fd01::/64']", "routes[0]", "a gateway of the same family"),
        ("], routes: [0.0.0.0/0]", "routes[0]", "is a default route"),
        ("], routes: [10.5.0.0/25]", "routes[0]", "needs no route"),
    ];
    let network =
        |rest: &str| class(&format!("network: {{pools: [{{subnet: 10.5.0.0/24, gateway: 10.5.0.1}}, {rest}}}"));
    assert_refused(network, "classes[0].network.", &table);
}

#[test]
fn wrong_functions_name_their_field() {
    let mac = "mac: '02:00:00:00:00:01'";
    let table = [
        ("vlan: 4095", "[0].vlan", "from 0 to 4094"),
        ("driver: ../x", "[0].driver", "is not the name of a driver"),
        (mac, "[0].mac", "unknown field"),
        ("functions: [{number: 2}]", "[0].functions[0].number", "2 is not below count (2)"),
        ("functions: [{number: 1}, {number: 1}]", "[0].functions[1].number", "function 1 is listed twice"),
        ("functions: [{number: 0, mac: '02:00:00:00:00'}]", "[0].functions[0].mac", "is not a MAC address"),
        ("functions: [{number: 0, mac: '03:00:00:00:00:01'}]", "[0].functions[0].mac", "is not a unicast address"),
        (&format!("functions: [{{number: 0, {mac}}}, {{number: 1, {mac}}}]"), "[0].functions[1].mac", "another"),
        ("trust: true}, {selector: sriov, count: 1", "[1].selector", "is the selector of an earlier item"),
    ];
    assert_refused(|rest| format!("{{sriov: [{{selector: sriov, count: 2, {rest}}}]}}"), "sriov", &table);
}

#[test]
fn mig_profiles_must_fit_a_gpu() {
    let mig = |profiles: &str| format!("{{mig: [{{selector: render, profiles: [{profiles}]}}]}}");
    read(&mig("3g.40gb, 1g.10gb+me, 1g.24gb-me, 2g.48gb+me.all")).unwrap();
    let table = [
        ("3g40gb", "[0]", "is not a MIG profile"),
        ("8g.80gb", "[0]", "is not a MIG profile"),
        ("1g.10gb+", "[0]", "is not a MIG profile"),
        ("4g.40gb, 4g.40gb", "", "need 8 slices"),
    ];
    assert_refused(mig, "mig[0].profiles", &table);
}
