use std::time::Duration;

use super::Settings;
use crate::{Problems, parse};

const PEM: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==";

/// Parses a worker's document with one more line, the fifth, in `machine`, and one more, the tenth, in `cluster`.
fn with(machine: &str, cluster: &str) -> Result<Settings, Problems> {
    let text = format!(
        "version: v1\nmachine:\n  type: worker\n  ca: {{crt: {PEM}}}\n  {machine}\n\
         cluster:\n  name: demo\n  endpoint: https://h:6443\n  ca: {{crt: {PEM}}}\n  {cluster}\n"
    );
    parse("c", &text).map(|config| config.machine.settings)
}

#[test]
fn defaults_need_no_section() {
    let settings = with("", "").unwrap();
    assert!(!settings.time.disabled && settings.time.servers.is_empty());
}

#[test]
fn the_watchdog_is_detected_unless_the_configuration_chooses() {
    use crate::WatchdogSource::{Detected, Device, Disabled, Ipmi};
    for (section, source, seconds) in [
        ("", Detected, 300),
        ("watchdog: {disabled: false}", Detected, 300),
        ("watchdog: {disabled: true, device: /dev/watchdog1}", Disabled, 300),
        ("watchdog: {device: ipmi}", Ipmi, 900),
        ("watchdog: {}", Device("/dev/watchdog0".to_owned()), 60),
        ("watchdog: {device: /dev/watchdog1, timeout: 2m}", Device("/dev/watchdog1".to_owned()), 120),
    ] {
        let watchdog = with(section, "").unwrap().watchdog;
        assert_eq!((watchdog.source, watchdog.timeout), (source, Duration::from_secs(seconds)), "{section}");
    }
}

#[test]
fn a_mirror_has_a_dial_timeout_of_one_second_by_default() {
    let line = "registries: {mirrors: {a: {endpoints: ['http://m']}, b: {endpoints: ['http://m'], dialTimeout: 8s}}}";
    let mirrors = with(line, "").unwrap().registries.mirrors;
    assert_eq!(["a", "b"].map(|name| mirrors[name].dial_timeout), [1, 8].map(Duration::from_secs));
}

#[test]
fn time_servers_may_have_a_port() {
    let time = with("time: {servers: [a.example, '192.0.2.1:1123', 'fd00::1', '[fd00::1]:5']}", "").unwrap().time;
    let servers: Vec<String> = time.servers.iter().map(ToString::to_string).collect();
    assert_eq!(servers, ["a.example:123", "192.0.2.1:1123", "[fd00::1]:123", "[fd00::1]:5"]);
}

#[test]
fn a_proxy_may_have_credentials_and_exceptions_of_every_form() {
    let entries = "['*', .A.example, '*.b.example', 'c:8443', 10.0.0.0/8, 'fd00::1', '[fd00::1]:80', 'fd00::/8']";
    let line = format!("proxy: {{httpsProxy: 'http://u:p%40ss@[fd00::1]:3128/', noProxy: {entries}}}");
    let proxy = with(&line, "").unwrap().proxy.unwrap();
    assert_eq!((proxy.http, proxy.no_proxy.len(), proxy.no_proxy[1].as_str()), (None, 8, ".a.example"));
}

/// A line of `machine`, and the beginning of its error after `machine.`.
const WRONG: &[(&str, &str)] = &[
    ("time: {servers: ['ntp://a']}", "time.servers[0]: \"ntp://a\" is not a host or host:port"),
    ("time: {servers: ['a:0']}", "time.servers[0]: \"a:0\" is not a host"),
    ("time: {servers: [a, 'a:123']}", "time.servers[1]: is listed twice"),
    ("time: {bootTimeout: soon}", "time.bootTimeout: \"soon\" is not a duration"),
    ("time: {bootTimeout: 2h}", "time.bootTimeout: \"2h\" must be from 0s to 1h0m0s"),
    ("time: {server: a}", "time.server: unknown field"),
    ("trim: {interval: 1s}", "trim.interval: \"1s\" must be from 1m0s to 2160h0m0s"),
    ("swap: {size: 1Gi}", "swap.type: is required"),
    ("swap: {type: disk, size: 1Gi}", "swap.type: \"disk\" is neither file nor zram"),
    ("swap: {type: zram, size: 1Mi}", "swap.size: \"1Mi\" is not a size from 64Mi to 1Ti"),
    ("sysfs: {/sys/a: '1'}", "sysfs./sys/a: is not a path relative to /sys"),
    ("sysfs: {a/control: on}", "sysfs.a/control: expected a string, found true"),
    (
        "env: {https_proxy: 'http://p'}",
        "env: is not supported; for http_proxy, https_proxy and no_proxy, set httpProxy",
    ),
    ("proxy: {noProxy: [a]}", "proxy: needs httpProxy or httpsProxy"),
    ("proxy: {httpsProxy: 'u:p@p:3128'}", "proxy.httpsProxy: is not of the form"),
    ("proxy: {httpsProxy: 'http://u:p@p/path'}", "proxy.httpsProxy: is not of the form"),
    ("proxy: {httpsProxy: 'https://u:p@p'}", "proxy.httpsProxy: must begin with http://"),
    ("proxy: {httpsProxy: 'http://u:a/b@p'}", "proxy.httpsProxy: has a user or password with special characters"),
    ("proxy: {httpsProxy: 'http://u:100%@p'}", "proxy.httpsProxy: has a user or password with special characters"),
    ("proxy: {httpsProxy: 'http://p', noProxy: ['a,b']}", "proxy.noProxy[0]: \"a,b\" is not one name"),
    ("trustedRoots: [YQ==]", "trustedRoots[0]: "),
    ("registries: {mirrors: {'https://a': {endpoints: ['https://b']}}}", "registries.mirrors.https://a: is not a reg"),
    ("registries: {mirrors: {'..': {endpoints: ['https://b']}}}", "registries.mirrors...: is not a registry's"),
    ("registries: {mirrors: {a.io: {}}}", "registries.mirrors.a.io.endpoints: is required"),
    ("registries: {mirrors: {a.io: {endpoints: []}}}", "registries.mirrors.a.io.endpoints: must not be empty"),
    ("registries: {mirrors: {a: {endpoints: [b]}}}", "registries.mirrors.a.endpoints[0]: is not of the form"),
    ("registries: {mirrors: {a: {endpoints: ['https://u:p@b']}}}", "registries.mirrors.a.endpoints[0]: is not of"),
    ("registries: {mirrors: {a: {endpoints: ['http://b', 'http://b']}}}", "registries.mirrors.a.endpoints[1]: is list"),
    (
        "defaultRuntimeHandler: kata",
        "defaultRuntimeHandler: \"kata\" is not crun, runc or a handler of machine.runtimes",
    ),
    ("runtimes: {A_b: {program: /a}}", "runtimes.A_b: is not a name"),
    ("runtimes: {a: {program: /a, shim: /b}}", "runtimes.a: needs either program or shim"),
    ("runtimes: {a: {shim: b}}", "runtimes.a.shim: \"b\" is not an absolute path"),
    ("registries: {config: {'*': {}}}", "registries.config.*: is not a registry's host"),
    ("registries: {config: {docker.io: {}, registry-1.docker.io: {}}}", "registries.config.registry-1.docker.io: is l"),
    ("registries: {config: {a: {auth: {username: u}}}}", "registries.config.a.auth: needs either username and"),
    ("registries: {config: {a: {auth: {identityToken: \"\\e\"}}}}", "registries.config.a.auth.identityToken: must not"),
    ("registries: {config: {a: {tls: {ca: '!'}}}}", "registries.config.a.tls.ca: is not base64"),
    ("sysctls: {swappiness: '1'}", "sysctls.swappiness: is not the name of a sysctl"),
    ("sysctls: {vm.//.x: '1'}", "sysctls.vm.//.x: is not the name of a sysctl"),
    ("sysctls: {vm.swappiness: on}", "sysctls.vm.swappiness: expected a string, found true"),
    ("kernel: {modules: [{name: -r}]}", "kernel.modules[0].name: \"-r\" is not a module name"),
    ("kernel: {modules: [{name: a, parameters: ['b=1 c=2']}]}", "kernel.modules[0].parameters[0]: \"b=1 c=2\" is not"),
    ("kernel: {modules: [{name: a-b}, {name: a_b}]}", "kernel.modules[1]: module \"a_b\" is listed twice"),
    ("kernel: {args: [quiet, init=/bin/sh]}", "kernel.args[1]: \"init=/bin/sh\" is not allowed: it would replace"),
    ("kernel: {args: [root=/dev/sda]}", "kernel.args[0]: \"root=/dev/sda\" is not allowed"),
    ("kernel: {args: ['--']}", "kernel.args[0]: \"--\" is not allowed"),
    ("kernel: {args: [-console]}", "kernel.args[0]: \"-console\" is not allowed: the image's arguments"),
    ("kernel: {args: [cgroup-disable=cpu]}", "kernel.args[0]: \"cgroup-disable=cpu\" is not allowed"),
    ("kernel: {args: [corten.maintenance]}", "kernel.args[0]: \"corten.maintenance\" is not allowed"),
    ("kernel: {args: [corten.grub.trial=1]}", "kernel.args[0]: \"corten.grub.trial=1\" is not allowed"),
    ("kernel: {args: [corten.serial=1]}", "kernel.args[0]: \"corten.serial=1\" is not allowed: the only value"),
    ("kernel: {args: [corten.config=/x]}", "kernel.args[0]: \"corten.config=/x\" is not allowed"),
    ("kernel: {args: [CORTEN_DRIVER=x]}", "kernel.args[0]: \"CORTEN_DRIVER=x\" is not allowed"),
    ("kernel: {args: ['quiet rdinit=/x']}", "kernel.args[0]: \"quiet rdinit=/x\" is not of the form"),
    ("kernel: {args: ['\"init=/x\"']}", "kernel.args[0]: \"\\\"init=/x\\\"\" is not of the form"),
    ("kernel: {args: [corten.verity=1]}", "kernel.args[0]: \"corten.verity=1\" is not allowed"),
    ("kernel: {signedAddon: TVo=}", "kernel.signedAddon: needs args"),
    ("kernel: {args: [a], signedAddon: '!'}", "kernel.signedAddon: is not base64"),
    ("layers: [{name: ../a, source: 'http://h/a'}]", "layers[0].name: \"../a\" is not"),
    ("layers: [{name: a, source: a.layer}]", "layers[0].source: is not of the form"),
    ("layers: [{name: a, source: 'oci://h/a:{arch}'}]", "layers[0].source: has a placeholder other than"),
    ("layers: [{name: a, source: 'https://u:p@h/a'}]", "layers[0].source: must not have credentials"),
    ("layers: [{name: a, source: 'oci://h/a'}, {name: a, source: 'oci://h/b'}]", "layers[1]: layer \"a\" is listed"),
    ("volumes: [{name: ../a, diskSelector: {type: hdd}}]", "volumes[0].name: \"../a\" is not a volume name"),
    ("volumes: [{name: a}]", "volumes[0].diskSelector: is required"),
    ("volumes: [{name: a, diskSelector: {}}]", "volumes[0].diskSelector: needs size, serial"),
    ("volumes: [{name: a, diskSelector: {size: 1TB}, wipe: true}]", "volumes[0].wipe: needs a diskSelector with"),
    ("volumes: [{name: a, diskSelector: {serial: 'S*'}, wipe: true}]", "volumes[0].wipe: needs a diskSelector with"),
    (
        "volumes: [{name: a, diskSelector: {wwid: b}}, {name: a, diskSelector: {wwid: c}}]",
        "volumes[1]: volume \"a\" is",
    ),
    ("kubelet: {extraArgs: {feature-gates: Fast=true}}", "kubelet.extraArgs.feature-gates: unrecognized feature gate"),
    ("kubelet: {extraConfig: {featureGates: {KMSv1: true}}}", "kubelet.extraConfig.featureGates.KMSv1: cannot"),
    ("kubelet: {extraConfig: {featureGates: {NodeSwap: 1}}}", "kubelet.extraConfig.featureGates.NodeSwap: expected"),
    ("sizing: {machined: {threads: 2}}", "sizing.machined: unknown field"),
    ("sizing: {kubelet: {cache: 1Gi}}", "sizing.kubelet.cache: unknown field"),
    ("sizing: {gateway: {threads: 0}}", "sizing.gateway.threads: 0 is not a whole number from 1 to 256"),
    ("sizing: {store: {memoryLimit: 1Mi}}", "sizing.store.memoryLimit: \"1Mi\" is not a size from 512Mi to 64Ti"),
    ("watchdog: {device: /dev/sda}", "watchdog.device: \"/dev/sda\" is not a watchdog device"),
    ("watchdog: {timeout: 1s}", "watchdog.timeout: \"1s\" must be from 10s to 1h0m0s"),
    ("logging: {destinations: [{endpoint: 'tcp://a'}]}", "logging.destinations[0].endpoint: is not of the form"),
    ("logging: {destinations: [{endpoint: 'udp://a:1', format: gelf}]}", "logging.destinations[0].format: \"gelf"),
];

/// A line of `cluster`, and the beginning of its error after `cluster.`.
const WRONG_IN_CLUSTER: &[(&str, &str)] = &[
    ("controllerManager: {extraArgs: {cluster-cidr: x}}", "controllerManager.extraArgs.cluster-cidr: is managed by"),
    ("scheduler: {extraArgs: {config: /x}}", "scheduler.extraArgs.config: is managed by the system"),
    ("apiServer: {extraArgs: {feature-gates: GenericWorkload=true}}", "apiServer.extraArgs.feature-gates: cannot set"),
    ("apiServer: {extraArgs: {runtime-config: apps/v1=false}}", "apiServer.extraArgs.runtime-config: cannot disable"),
    ("controllerManager: {extraArgs: {feature-gates: A=true}}", "controllerManager.extraArgs.feature-gates: unrecog"),
    ("scheduler: {extraArgs: {feature-gates: WatchList}}", "scheduler.extraArgs.feature-gates: missing bool value"),
    ("scheduler: {config: []}", "scheduler.config: expected a mapping, found a list"),
    ("scheduler: {config: {clientConnection: {kubeconfig: /x}}}", "scheduler.config: clientConnection.kubeconfig is"),
    (
        "apiServer: {authenticationConfig: {}, extraArgs: {oidc-client-id: x}}",
        "apiServer.authenticationConfig: cannot be combined with the flag oidc-client-id",
    ),
];

#[test]
fn wrong_values_are_reported_with_line_and_path() {
    let machine = WRONG.iter().map(|(line, error)| (with(line, ""), format!("c:5: machine.{error}")));
    let cluster = WRONG_IN_CLUSTER.iter().map(|(line, error)| (with("", line), format!("c:10: cluster.{error}")));
    for (outcome, expected) in machine.chain(cluster) {
        let problems = outcome.expect_err(&expected);
        assert!(problems.list.len() == 1 && problems.to_string().starts_with(&expected), "{problems}\n{expected}");
    }
}
