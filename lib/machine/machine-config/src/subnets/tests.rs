use super::*;
use crate::Document;
use crate::tests::documents;

const DUAL: &str = "cluster: {network: {podSubnets: [10.244.0.0/16, 'fd00:10:244::/56'], \
                    serviceSubnets: [10.96.0.0/12, 'fd00:10:96::/112']}}";

fn config(patches: &[&str]) -> Config {
    let base = Document::read("c", &documents().controlplane).unwrap();
    let patched = patches.iter().fold(base, |document, patch| document.patch("p", patch).unwrap());
    crate::parse("c", patched.text()).unwrap()
}

/// Reads words such as `address=10.0.0.5/24 route=10.1.0.0/16 dns=10.0.0.1`.
fn observed(words: &str) -> Observed {
    let of = |kind: &str| -> Vec<String> {
        words.split(' ').filter_map(|word| word.strip_prefix(kind)).map(str::to_owned).collect()
    };
    Observed::new(&of("address="), &of("route="), &of("dns="))
}

fn described(patches: &[&str], words: &str) -> Vec<String> {
    overlaps(&config(patches), &observed(words)).iter().map(ToString::to_string).collect()
}

#[test]
fn subnets_and_specific_routes_overlap_but_summary_routes_do_not() {
    let services = "cluster.network.serviceSubnets: 10.96.0.0/12 overlaps";
    let pods = "cluster.network.podSubnets: 10.244.0.0/16 overlaps";
    let pods_v6 = "cluster.network.podSubnets: fd00:10:244::/56 overlaps";
    let (network, route) = ("a network of the machine", "a route of the machine");
    for (words, expected) in [
        ("address=10.0.2.15/24 address=10.5.0.11/24 address=fd00:5::b/64 dns=10.0.2.3", vec![]),
        ("route=0.0.0.0/0 route=0.0.0.0/1 route=10.0.0.0/8 route=::/0 route=fd00::/8 route=10.112.0.0/16", vec![]),
        ("address=10.100.0.7/24 route=10.100.0.0/24", vec![format!("{services} 10.100.0.0/24, {network}")]),
        (
            "address=10.1.0.7/8",
            vec![format!("{pods} 10.0.0.0/8, {network}"), format!("{services} 10.0.0.0/8, {network}")],
        ),
        ("address=fd00:10:244:1::7/64", vec![format!("{pods_v6} fd00:10:244:1::/64, {network}")]),
        ("route=10.244.9.0/24", vec![format!("{pods} 10.244.9.0/24, {route}")]),
        ("route=10.96.0.0/12", vec![format!("{services} 10.96.0.0/12, {route}")]),
        ("dns=10.97.0.53", vec![format!("{services} 10.97.0.53, a name server of the machine")]),
    ] {
        assert_eq!(described(&[DUAL], words), expected, "{words}");
    }
}

#[test]
fn each_configured_address_is_reported_with_its_field() {
    let bucket = "{endpoint: 'http://10.97.0.1:9000', bucket: abc, accessKey: a, secretKey: b}";
    let backups = format!("{{s3: {bucket}, encryptionKey: {}=}}", "A".repeat(43));
    // Each row has a field, its value, and the field in the message if that is another one.
    for (field, value, named) in [
        ("machine.network.interfaces", "[{interface: eth0, addresses: [10.97.0.1/24]}]", ""),
        ("machine.network.interfaces", "[{interface: eth0, vlans: [{vlanId: 7, addresses: [10.97.0.1/24]}]}]", ""),
        ("machine.network.interfaces", "[{interface: eth0, dhcp: true, routes: [{network: 10.97.0.0/24}]}]", ""),
        ("machine.network.nameservers", "['fd00:10:96::53']", ""),
        ("machine.network.extraHostEntries", "[{ip: 10.97.0.1, aliases: [nas]}]", ""),
        ("machine.network.bgp", "{asn: 65000, peers: [{address: 10.97.0.1, asn: 65001}]}", "machine.network.bgp.peers"),
        ("machine.kubelet.nodeIP", "10.97.0.1", ""),
        ("machine.proxy", "{httpsProxy: 'http://u:p@10.97.0.1:3128'}", ""),
        ("machine.time.servers", "['10.97.0.1:123', time.example.com]", ""),
        ("machine.registries.mirrors", "{docker.io: {endpoints: ['https://10.97.0.1/v2']}}", ""),
        ("machine.registries.config", "{'10.97.0.1:5000': {tls: {insecureSkipVerify: true}}}", ""),
        ("machine.layers", "[{name: zfs, source: 'https://10.97.0.1/zfs'}]", ""),
        ("machine.logging.destinations", "[{endpoint: 'udp://10.97.0.1:514'}]", ""),
        ("cluster.endpoint", "'https://[fd00:10:96::5]:6443'", ""),
        ("cluster.virtualIP.address", "10.97.0.1", ""),
        ("cluster.snapshots.s3", bucket, "cluster.snapshots.s3.endpoint"),
        ("cluster.storage.backups", &backups, "cluster.storage.backups.s3.endpoint"),
        ("cluster.telemetry.remoteWrite", "[{url: 'http://10.97.0.1:9090/api/v1/write'}]", ""),
        ("cluster.telemetry.alerts.alertmanagers", "[{url: 'http://10.97.0.1:9093'}]", ""),
        ("cluster.telemetry.alerts.webhooks", "[{url: 'http://10.97.0.1/hook'}]", ""),
        ("cluster.apiServer.extraArgs", "{oidc-issuer-url: 'https://10.97.0.1', oidc-client-id: a}", ""),
        ("cluster.apiServer.authenticationConfig", "{jwt: [{issuer: {url: 'https://10.97.0.1'}}]}", ""),
    ] {
        let patch = field.rsplit('.').fold(value.to_owned(), |inner, key| format!("{{{key}: {inner}}}"));
        let found = described(&[DUAL, &patch], "");
        let suffix = format!("({})", if named.is_empty() { field } else { named });
        assert!(found.len() == 1 && found[0].ends_with(&suffix), "{patch}: {found:?}");
    }
}

#[test]
fn what_the_configuration_replaces_or_the_cluster_owns_is_no_overlap() {
    let lan = "address=10.100.0.7/24 route=10.101.0.0/16 dns=10.100.0.1";
    let pod_route = "route=10.244.1.0/24";
    for (patch, words, count) in [
        ("{}", lan, 3),
        ("machine: {network: {nameservers: [192.0.2.1]}}", lan, 2),
        ("machine: {network: {interfaces: [{interface: eth0, dhcp: true}]}}", lan, 3),
        ("machine: {network: {interfaces: [{interface: eth0, addresses: [192.0.2.7/24]}]}}", lan, 0),
        ("machine: {network: {interfaces: [{interface: eth0, dhcp: true, addresses: [10.100.0.7/24]}]}}", lan, 3),
        ("machine: {certSANs: [10.96.0.1]}", "", 0),
        (DUAL, "address=fd00:10:96::a/128", 0),
        ("machine: {network: {extraHostEntries: [{ip: 10.96.0.50, aliases: [registry.images.svc]}]}}", "", 0),
        ("cluster: {loadBalancerPools: [{name: a, addresses: [10.97.0.0/24]}]}", "", 0),
        ("cluster: {network: {cni: {encapsulation: none}}}", pod_route, 0),
        ("cluster: {network: {cni: {name: none}}}", pod_route, 0),
        ("cluster: {network: {cni: {name: none}}}", "address=10.244.1.7/24", 1),
    ] {
        assert_eq!(described(&[patch], words).len(), count, "{patch}");
    }
}

#[test]
fn only_an_own_address_in_a_subnet_covers_the_machine() {
    for (words, expected) in [("address=10.100.0.7/24", true), ("address=10.1.0.7/8", false), ("dns=10.97.0.1", false)]
    {
        assert_eq!(overlaps(&config(&[]), &observed(words))[0].covers_the_machine(), expected, "{words}");
    }
}

#[test]
fn defaults_in_use_are_replaced_by_free_subnets() {
    use SubnetList::Services;
    let (all, own_pods) = (SubnetList::ALL.as_slice(), "cluster: {network: {podSubnets: [172.24.0.0/14]}}");
    // The last column has the pod and the Service subnet that the cluster ends up with.
    for (patch, unset, words, is_ipv6_only, expected) in [
        ("{}", all, "address=10.5.0.11/24 route=10.0.0.0/8", false, "10.244.0.0/16 10.96.0.0/12"),
        ("{}", all, "address=10.100.0.7/24", false, "10.244.0.0/16 172.24.0.0/16"),
        ("{}", all, "address=10.244.0.7/24 dns=172.24.0.1", false, "172.25.0.0/16 10.96.0.0/12"),
        ("{}", all, "address=10.1.0.7/8", false, "172.24.0.0/16 172.25.0.0/16"),
        ("{}", all, "address=10.100.0.7/24 route=172.16.0.0/12", false, "10.244.0.0/16 10.192.0.0/16"),
        ("{}", all, "address=10.100.0.7/24 route=0.0.0.0/1 route=128.0.0.0/1", false, "10.244.0.0/16 172.24.0.0/16"),
        (own_pods, &[Services], "address=10.100.0.7/24", false, "172.24.0.0/14 172.28.0.0/16"),
        ("{}", all, "address=2001:db8::7/64", true, "fd00:10:244::/56 fd00:10:96::/112"),
        ("{}", all, "address=fd00:10:96::7/64", true, "fd00:10:244::/56 fdc0:7e00::/112"),
        ("{}", all, "address=fd00:10::7/32", true, "fdc0:7e00::/56 fdc0:7e00:1::/112"),
        (own_pods, &[Services], "address=2001:db8::7/64", true, "172.24.0.0/14 10.96.0.0/12"),
    ] {
        let draft = config(&[patch]);
        let choices = choose(&draft.cluster, unset, &site_networks(&draft, &observed(words)), is_ipv6_only).unwrap();
        let chosen = config(&[patch, &Choice::patch(&choices)]);
        let subnets = SubnetList::ALL.map(|list| list.of(&chosen.cluster)[0].to_string());
        assert_eq!(subnets.join(" "), expected, "{words}");
        assert_eq!(overlaps(&chosen, &observed(words)), [], "{words}");
    }
}

#[test]
fn a_choice_and_the_lack_of_one_are_explained() {
    let draft = config(&[]);
    let choose = |words| choose(&draft.cluster, &SubnetList::ALL, &site_networks(&draft, &observed(words)), false);
    assert_eq!(
        choose("address=10.100.0.7/24").unwrap()[0].to_string(),
        "use 172.24.0.0/16 for Services, because the default subnet would hide 10.100.0.0/24, a network of the machine"
    );
    let error = choose("address=10.0.0.1/1 address=172.16.0.1/1").unwrap_err().to_string();
    assert!(error.starts_with("cluster.network.podSubnets: your network already uses"), "{error}");
}
