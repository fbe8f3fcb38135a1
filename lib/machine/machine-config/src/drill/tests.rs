use super::*;
use crate::change::covers;
use crate::tests::documents;
use crate::{Drill, Effect, changes, parse, reference};

/// The fields that [`Document::for_drill`] gives another value.
const REPLACED: &str = "machine.token machine.ca cluster.name cluster.ca cluster.etcd.ca cluster.serviceAccount.key
    cluster.loadBalancer.disabled cluster.storage.backups.readOnly cluster.drill";

/// The fields that a drill inherits. A path that ends in `*` stands for all fields that begin with it.
const KEPT: &str = "version machine.type machine.install.disk machine.install.diskSelector.*
    machine.install.mirrorDisk machine.install.mirrorDiskSelector machine.volumes[].mirrorDiskSelector
    machine.systemDiskEncryption.* machine.volumes machine.volumes[].name machine.volumes[].diskSelector
    machine.network.hostname machine.network.nameservers machine.network.searchDomains
    machine.network.extraHostEntries* machine.network.firewall.* machine.devices.disabled
    machine.devices.defaultClasses machine.devices.nodeLabels machine.devices.classes machine.devices.classes[].name
    machine.devices.classes[].selector machine.devices.classes[].resourceName machine.devices.classes[].replicas
    machine.devices.classes[].network.mtu machine.devices.mig* machine.devices.sriov* machine.time.*
    machine.registries.* machine.runtimes machine.sysctls machine.kernel.* machine.layers* machine.sizing
    machine.watchdog.* machine.upgrade.trustedKeys cluster.endpoint cluster.allowSchedulingOnControlPlanes
    cluster.network.* cluster.proxy.disabled cluster.dns.disabled cluster.spiffe.disabled cluster.gateway.enabled
    cluster.gateway.hostOwnership cluster.etcd.extraArgs cluster.apiServer.denyExternalIPs
    cluster.apiServer.admissionControl cluster.apiServer.auditPolicy cluster.apiServer.encryptionConfiguration
    cluster.apiServer.authenticationConfig cluster.scheduler.config cluster.snapshots.disabled
    cluster.snapshots.schedule cluster.snapshots.retention cluster.storage.disabled cluster.storage.snapshotController
    cluster.storage.deletedVolumeRetention cluster.storage.backups.* cluster.telemetry.disabled
    cluster.telemetry.externalLabels cluster.telemetry.metricsAPIs.* cluster.telemetry.scrapePods.*
    cluster.telemetry.history.* cluster.telemetry.victoriaMetrics.enabled cluster.telemetry.alerts.disabled
    cluster.telemetry.logs.* cluster.dashboard.disabled cluster.dashboard.oidc.* machine.proxy.* machine.trustedRoots
    cluster.runtimeClasses.disabled machine.trim.* machine.swap.* machine.sysfs machine.network.ethtool*
    machine.runtime machine.nri.enabled machine.defaultRuntimeHandler";

fn secrets() -> Secrets {
    let pem = |label: &str, body: &str| format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
    let ca = |body| Authority { cert: pem("CERTIFICATE", body), key: pem("PRIVATE KEY", body) };
    Secrets {
        machine_ca: ca("BBBB"),
        cluster_ca: ca("CCCC"),
        etcd_ca: ca("DDDD"),
        service_account_key: pem("PRIVATE KEY", "EEEE"),
        encryption: Some(Secrets::encryption_with(&[9; 32])),
        token: "drill0.0123456789abcdef".into(),
    }
}

/// Merges the examples of the reference, except that of `cluster.drill`.
fn production(machine_type: &str) -> Document {
    let page = reference();
    let examples = page.split("```yaml\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let all = Document::read("c", &examples.collect::<Vec<_>>().join("---\n")).unwrap();
    let mut patch = json!({"machine": {"type": machine_type}, "cluster": {"drill": null}});
    if machine_type == "worker" {
        patch["cluster"]["snapshots"] = json!({"recoveryKey": null});
        patch["cluster"]["inlineManifests"] = Value::Null;
        patch["cluster"]["extraManifests"] = Value::Null;
    }
    all.patch("p", &patch.to_string()).unwrap()
}

#[test]
fn every_field_is_classified() {
    let page = reference();
    let paths: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("- **`")?.split('`').next()).collect();
    assert!(paths.len() > 200);
    for path in paths {
        let mut changed = REMOVED.iter().chain(FILTERED).copied().chain(REPLACED.split_whitespace());
        let keeps = |kept: &str| kept.strip_suffix('*').map_or(kept == path, |start| path.starts_with(start));
        let is_classified = changed.any(|field| covers(field, path)) || KEPT.split_whitespace().any(keeps);
        assert!(is_classified, "could a drill disturb production through {path}? Add it to REMOVED or KEPT");
    }
}

#[test]
fn a_control_plane_gets_new_signers_and_keeps_the_encryption_keys() {
    let production = production("controlplane");
    let old = parse("c", production.text()).unwrap();
    let new = parse("d", production.for_drill(&secrets()).unwrap().text()).unwrap();
    let backups = old.cluster.storage.backups.clone().unwrap();
    assert_eq!(new.cluster.storage.backups, Some(storage_api::Backups { read_only: true, ..backups }));
    assert_eq!((new.cluster.name.as_str(), &new.cluster.drill), ("production-drill", &Some(Drill::default())));
    assert_eq!((old.cluster.manifests.len(), new.cluster.manifests.len()), (2, 0));
    let encryption = Secrets::of(old).unwrap().encryption;
    assert_eq!(Secrets::of(new), Some(Secrets { encryption, ..secrets() }));
}

#[test]
fn nothing_of_productions_surroundings_is_left() {
    for machine_type in ["controlplane", "worker"] {
        let patch = "machine: {kubelet: {extraArgs: {node_ip: 192.0.2.10}, extraConfig: {address: 192.0.2.10}}}\n\
            cluster: {apiServer: {extraArgs: {advertise-address: 192.0.2.10}}}";
        let production = production(machine_type).patch("p", patch).unwrap();
        let drill = production.for_drill(&secrets()).unwrap();
        let addresses = "192.0.2.10 192.0.2.240 192.168.50. 203.0.113. 02:00:00:00:00:01";
        let fields = "wipe accepted bgp netboot clusters/production logs.example prometheus alertmanager. pager";
        for word in addresses.split(' ').chain(fields.split(' ')) {
            assert!(production.text().contains(word) && !drill.text().contains(word), "{word}");
        }
        assert_eq!(drill.tree()["cluster"]["scheduler"], production.tree()["cluster"]["scheduler"]);
    }
}

#[test]
fn a_worker_gets_no_keys() {
    let drill = Document::read("w", &documents().worker).unwrap().for_drill(&secrets()).unwrap();
    assert_eq!(parse("d", drill.text()).unwrap().cluster.ca_cert, secrets().cluster_ca.cert);
    assert!(!drill.text().contains("key:"), "{}", drill.text());
    let drill = production("worker").for_drill(&secrets()).unwrap();
    for pointer in ["/machine/ca/key", "/cluster/ca/key", "/cluster/etcd", "/cluster/serviceAccount"] {
        assert_eq!(drill.tree().pointer(pointer), None);
    }
}

#[test]
fn an_empty_section_switches_the_drill_on_and_the_load_balancer_off() {
    let old = Document::read("c", &documents().worker).unwrap();
    for section in ["{}", "{namespaces: []}", "{namespaces: [shop, '*']}"] {
        let new = old.clone().patch("p", &format!("cluster: {{drill: {section}}}")).unwrap();
        let cluster = parse("c", new.text()).unwrap().cluster;
        assert!(cluster.drill.is_some() && cluster.load_balancer_pools.is_none());
        assert_eq!(changes(&old, &new).iter().map(|change| change.effect).collect::<Vec<_>>(), [Effect::Live]);
        assert_ne!(old.cluster_settings(), new.cluster_settings());
    }
}

#[test]
fn settings_that_would_disturb_production_are_refused() {
    let drill = production("controlplane").patch("p", "cluster: {drill: {namespaces: [a.b]}}").unwrap();
    let mut paths: Vec<_> = drill.check().unwrap_err().list.into_iter().map(|problem| problem.path).collect();
    paths.sort();
    let expected = [
        "cluster.drill.namespaces[0]",
        "cluster.loadBalancerPools",
        "cluster.machines.enabled",
        "cluster.snapshots.s3",
        "cluster.storage.backups",
        "machine.network.bgp",
    ];
    assert_eq!(paths, expected);
}
