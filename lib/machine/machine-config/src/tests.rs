use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::{Authority, Documents, NewCluster, Role, Secrets, generate, parse};

fn pem(label: &str) -> String {
    format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n")
}

pub(crate) fn documents() -> Documents {
    let ca = Authority { cert: pem("CERTIFICATE"), key: pem("PRIVATE KEY") };
    let secrets = Secrets {
        machine_ca: ca.clone(),
        cluster_ca: ca.clone(),
        etcd_ca: ca,
        service_account_key: pem("RSA PRIVATE KEY"),
        encryption: Some(Secrets::encryption_with(&[7; 32])),
        token: "abcdef.0123456789abcdef".into(),
    };
    let cluster = NewCluster {
        name: "demo".into(),
        endpoint: "https://10.0.2.15:6443".into(),
        cert_sans: vec!["127.0.0.1".into()],
        install_disk: Some("/dev/sda".into()),
    };
    generate(&cluster, &secrets).unwrap()
}

#[test]
fn generated_documents_are_valid_and_the_worker_has_no_keys() {
    let docs = documents();
    let control_plane = parse("c", &docs.controlplane).unwrap();
    let Role::ControlPlane(own) = &control_plane.role else { panic!("not a control plane") };
    let rule = &own.api_server.encryption_configuration.as_ref().unwrap()["resources"][0];
    assert_eq!(rule["resources"][0], "secrets");
    assert_eq!(rule["providers"][0]["secretbox"]["keys"][0]["secret"], STANDARD.encode([7; 32]));
    assert_eq!(own.api_server.admission_control[0]["name"], "PodSecurity");
    assert_eq!(control_plane.cluster.endpoint.to_string(), "https://10.0.2.15:6443");
    assert_eq!(control_plane.cluster.api_service_ips()[0].to_string(), "10.96.0.1");
    assert_eq!(control_plane.cluster.dns_service_ips()[0].to_string(), "10.96.0.10");
    let worker = parse("w", &docs.worker).unwrap();
    assert_eq!(worker.role, Role::Worker);
    assert_eq!(worker.machine.install.unwrap().disk.device.as_deref(), Some("/dev/sda"));
    assert!(!docs.worker.contains("key:"), "{}", docs.worker);
}

/// A valid worker's document with room for a network section: the section starts at line 9.
pub(crate) fn worker(network: &str, cluster: &str) -> String {
    let crt = STANDARD.encode(pem("CERTIFICATE"));
    format!(
        "version: v1\nmachine:\n  type: worker\n  token: abcdef.0123456789abcdef\n  ca:\n    crt: {crt}\n  network:\n    hostname: n1\n{network}cluster:\n  name: demo\n  endpoint: https://h:6443\n  ca: {{crt: {crt}}}\n{cluster}"
    )
}

/// Additions to the network and cluster sections, with the error that each causes.
const PROBLEMS: &[(&str, &str, &str)] = &[
    (
        "  kubelet: {extraConfig: {maxPods: 50, resolvConf: /x}}\n",
        "",
        "config.yaml:9: machine.kubelet.extraConfig.resolvConf: is managed by the system and cannot be set: set machine.network.nameservers and searchDomains",
    ),
    (
        "    interfaces:\n      - interface: eth0\n        addresses: [\"10.0.0/24\"]\n",
        "",
        "config.yaml:11: machine.network.interfaces[0].addresses[0]: \"10.0.0/24\" is not an address with prefix",
    ),
    (
        "    interfaces:\n      - interface: eth0\n        dhpc: true\n",
        "",
        "config.yaml:11: machine.network.interfaces[0].dhpc: unknown field (known fields: deviceSelector, interface, dhcp, dhcpOptions, slaac, addresses, routes, mtu, vlans, bond, bridge)",
    ),
    (
        "    interfaces:\n      - interface: eth0\n        dhcp: \"yes\"\n",
        "",
        "config.yaml:11: machine.network.interfaces[0].dhcp: expected true or false, found a string",
    ),
    (
        "    interfaces:\n      - dhcp: true\n",
        "",
        "config.yaml:10: machine.network.interfaces[0].interface: is required",
    ),
    (
        "    interfaces:\n      - interface: eth0\n        routes:\n          - {network: 0.0.0.0/0, gateway: \"fd00::1\"}\n",
        "",
        "config.yaml:12: machine.network.interfaces[0].routes[0].gateway: fd00::1 and 0.0.0.0/0 have different address families",
    ),
    (
        "",
        "  loadBalancerPools: [{name: lan, addresses: [10.0.0.9-10.0.0.1]}]\n",
        "config.yaml:13: cluster.loadBalancerPools[0].addresses[0]: \"10.0.0.9-10.0.0.1\" is not a network, a range first-last or an address",
    ),
    (
        "",
        "  loadBalancerPools: [{name: lan, addresses: [10.0.0.9]}, {name: lan, addresses: []}]\n",
        "config.yaml:13: cluster.loadBalancerPools[1]: pool \"lan\" is listed twice",
    ),
    ("    nameservers: 1.1.1.1\n", "", "config.yaml:9: machine.network.nameservers: expected a list, found a string"),
    (
        "    nameservers:\n    - 53\n",
        "",
        "config.yaml:10: machine.network.nameservers[0]: expected a string, found the number 53 (put it in quotes)",
    ),
    (
        "",
        "  network:\n    podSubnets: [10.244.1.0/16]\n",
        "config.yaml:14: cluster.network.podSubnets[0]: \"10.244.1.0/16\" has host bits set (did you mean 10.244.0.0/16?)",
    ),
    (
        "",
        "  network: {podSubnets: [10.96.0.0/16]}\n",
        "config.yaml:13: cluster.network: the pod subnet 10.96.0.0/16 and the service subnet 10.96.0.0/12 overlap",
    ),
    (
        "",
        "  frobnicate: 1\n",
        "config.yaml:13: cluster.frobnicate: unknown field (known fields: name, endpoint, ca, etcd, serviceAccount, apiServer, controllerManager, scheduler, acceptedCAs, network, proxy, dns, spiffe, runtimeClasses, machines, drill, loadBalancer, gateway, allowSchedulingOnControlPlanes, loadBalancerPools, virtualIP, snapshots, storage, telemetry, dashboard, inlineManifests, extraManifests)",
    ),
];

#[test]
fn problems_name_line_and_path() {
    parse("config.yaml", &worker("", "")).unwrap();
    for (network, cluster, expected) in PROBLEMS {
        let found = parse("config.yaml", &worker(network, cluster)).unwrap_err().to_string();
        assert_eq!(&found, expected);
    }
}

#[test]
fn api_server_settings_pass_through_after_shape_check() {
    for (settings, expected) in [
        ("auditPolicy: [Metadata]", "auditPolicy: expected a mapping, found a list"),
        ("admissionControl: {}", "admissionControl: expected a list, found a mapping"),
        ("extraArgs: {--v: \"2\"}", "extraArgs.--v: is not a valid flag name (omit the leading dashes)"),
    ] {
        let found = parse("c", &worker("", &format!("  apiServer: {{{settings}}}\n"))).unwrap_err().to_string();
        assert_eq!(found, format!("c:13: cluster.apiServer.{expected}"));
    }
}

#[test]
fn numbers_and_booleans_parse_like_go() {
    let text = worker(
        "    interfaces: [{interface: eth0, dhcp: yes, mtu: 0x5dc}]\n  kubelet: {extraConfig: {maxPods: 0644, port: 0o644, seccompDefault: off}}\n",
        "",
    );
    let machine = parse("c", &text).unwrap().machine;
    let settings = &machine.network.interfaces[0].settings;
    assert_eq!((settings.dhcp.ipv4, settings.mtu), (true, Some(1500)));
    let extra: Vec<String> = machine.kubelet.extra_config.values().map(ToString::to_string).collect();
    assert_eq!(extra, ["420", "420", "false"]);
    let more = "  kubelet: {extraArgs: {v: 2, fail_swap_on: on, eviction-hard: '', cluster-dns: [a, b]}}\n  sysctls: {a.b: 1}\n";
    let machine = parse("c", &worker(more, "")).unwrap().machine;
    let flags = r#"{"cluster-dns": ["a", "b"], "eviction-hard": [""], "fail-swap-on": ["true"], "v": ["2"]}"#;
    assert_eq!(format!("{:?}", machine.kubelet.extra_args), flags);
    assert_eq!(machine.settings.kernel.sysctls["a.b"], "1");
}

#[test]
fn settings_are_accepted_reported_or_refused() {
    let base = crate::Document::read("c", &documents().controlplane).unwrap();
    for (patch, expected) in [
        ("machine: {certSANs: ['*.K8s.example'], network: {hostname: Node1.lab.example}}", ""),
        ("machine: {certSANs: ['a.*.example']}", "is neither a DNS name nor an IP address"),
        ("machine: {network: {hostname: 192.0.2.1}}", "is not a DNS name"),
        ("machine: {kubelet: {extraConfig: {authorization: {mode: Webhook}, readOnlyPort: 0}}}", ""),
        ("machine: {kubelet: {extraConfig: {authorization: {mode: AlwaysAllow}}}}", "authorization.mode: is managed"),
        ("machine: {kubelet: {extraConfig: {authorization: 1}}}", "authorization: expected a mapping"),
        ("machine: {kubelet: {extraConfig: {maxPod: 1}}}", "maxPod: unknown field (did you mean maxPods?)"),
        ("machine: {kubelet: {extraConfig: {maxPods: '1'}}}", "maxPods: expected a whole number"),
        ("machine: {kubelet: {extraConfig: {registryPullQPS: 9}}}", "warning: machine.kubelet.extraConfig.registry"),
        ("machine: {kubelet: {extraArgs: {anonymous-auth: [false, true]}}}", "anonymous-auth: is managed"),
        ("machine: {kubelet: {extraArgs: {register-with-taints: 'a:NoExecute,b=c'}}}", ": b=c is not a taint"),
        ("machine: {kubelet: {extraArgs: {node-labels: node-role.kubernetes.io/a=}}}", "use `kubectl label`"),
        ("cluster: {etcd: {extraArgs: {client-cert-auth: true, auto-tls: false}}}", ""),
        ("cluster: {etcd: {extraArgs: {peer-crl-file: /x}}}", "p:1: cluster.etcd.extraArgs.peer-crl-file: is not sup"),
        ("cluster: {proxy: {extraArgs: {proxy-mode: ipvs}}}", "p:1: cluster.proxy.extraArgs.proxy-mode: ipvs is not"),
        ("cluster: {proxy: {disabled: true, extraArgs: {proxy-mode: ipvs}}}", "warning: cluster.proxy.extraArgs"),
        ("cluster: {proxy: {disabled: true}}", ""),
        ("machine: {network: {firewall: {default: drop}}}", ""),
        (
            "{machine: {network: {firewall: {default: drop}}}, cluster: {proxy: {disabled: true}}}",
            "warning: machine.network.firewall: does not filter node ports",
        ),
        ("machine: {sizing: {cluster-dns: {cache: 1Gi, memoryLimit: 1Gi}}}", "cluster-dns: cache is not smaller"),
        ("machine: {sizing: {cluster-dns: {cache: 1Gi, memoryLimit: 2Gi}}}", ""),
        ("cluster: {apiServer: {admissionControl: [{name: PodSecurty}]}}", "(did you mean PodSecurity?)"),
        ("cluster: {apiServer: {admissionControl: [{name: EventRateLimit}]}}", "[0]: has no effect until the flag"),
    ] {
        let outcome = base.clone().patch("p", patch).unwrap().validate(crate::read::document);
        let found = outcome.map_or_else(|problems| problems.to_string(), |config| config.warnings.concat());
        assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{patch}: {found}");
    }
}

#[test]
fn single_values() {
    let good = worker("", "");
    for (from, to, expected) in [
        ("version: v1", "version: v2", "c:1: version: \"v2\" is not a supported version (v1)"),
        (
            "type: worker",
            "type: controller",
            "c:3: machine.type: \"controller\" is not a machine type (controlplane or worker)",
        ),
        (
            "hostname: n1",
            "hostname: N_1",
            "c:8: machine.network.hostname: \"N_1\" is not a host name (lower-case letters, digits and dashes, at most 63)",
        ),
        ("https://h:6443", "h:6443", "c:11: cluster.endpoint: \"h:6443\" is not of the form https://host:port"),
        (
            "https://h:6443",
            "https://[::1]:6443x",
            "c:11: cluster.endpoint: \"https://[::1]:6443x\" is not of the form https://host:port",
        ),
        (
            "abcdef.0123456789abcdef",
            "short",
            "c:4: machine.token: must be a bootstrap token from `cortenctl token create` (abcdef.0123456789abcdef)",
        ),
        ("ca: {crt: ", "ca: {crt: A", "c:12: cluster.ca.crt: is not base64"),
    ] {
        assert_eq!(good.matches(from).count(), 1, "{from}");
        assert_eq!(parse("c", &good.replace(from, to)).unwrap_err().to_string(), expected);
    }
}

#[test]
fn control_plane_requires_keys_and_reports_all_errors() {
    let text = worker("", "").replace("type: worker", "type: controlplane");
    let found = parse("c", &text).unwrap_err();
    let paths: Vec<_> = found.list.iter().map(|p| p.path.as_str()).collect();
    assert_eq!(paths, ["machine.ca.key", "cluster.etcd", "cluster.serviceAccount", "cluster.ca.key"]);
}

#[test]
fn broken_yaml_names_the_line() {
    let found = parse("c", "version: v1\nmachine: [\n").unwrap_err();
    assert!(found.to_string().starts_with("c:") && found.to_string().contains("not valid YAML"), "{found}");
    let twice = parse("c", "version: v1\nversion: v1\n").unwrap_err().to_string();
    assert!(twice.starts_with("c:2: not valid YAML"), "{twice}");
    assert!(parse("c", "").is_err());
    assert!(parse("c", "- a\n").unwrap_err().to_string().contains("expected a mapping, found a list"));
}

#[test]
fn arguments_of_generate_are_checked_by_name() {
    let ca = Authority { cert: pem("CERTIFICATE"), key: pem("PRIVATE KEY") };
    let secrets = Secrets {
        machine_ca: ca.clone(),
        cluster_ca: ca.clone(),
        etcd_ca: ca,
        service_account_key: pem("PRIVATE KEY"),
        encryption: Some(Secrets::encryption_with(&[7; 32])),
        token: "abcdef.0123456789abcdef".into(),
    };
    let cluster =
        NewCluster { name: "Demo".into(), endpoint: "https://h:1".into(), cert_sans: vec![], install_disk: None };
    assert_eq!(generate(&cluster, &secrets).unwrap_err().to_string(), "name: \"Demo\" is not a DNS name");
}

#[test]
fn fuzz_machine_config() {
    let docs = documents();
    fuzzing::check_text(500, &[docs.controlplane, docs.worker], |text| {
        parse("fuzz", text).map_err(|problems| problems.to_string()).is_ok()
    });
}
