//! Renders the command line and the settings file of the service `local-storage`. The settings include the disk space
//! that the service must leave free, so that its volumes never make the kubelet evict pods.

use apimachinery::config_file::without_nulls;
use apimachinery::quantity::Quantity;
use component_flags::{CommandLine, KUBELET};
use machine_config::{Config, Kubelet, Role};
use serde::Deserialize;
use serde_json::{Value, json};
use storage_api::Settings;

use crate::host::files::Entry;
use crate::identity::credentials::Node;

const FILE: &str = "/etc/kubernetes/local-storage.json";
/// The kubelet's eviction signals for free space on the data disk, with their default hard thresholds.
const SIGNALS: [(&str, &str); 2] = [("nodefs.available", "10%"), ("imagefs.available", "15%")];

/// The fields of a KubeletConfiguration that decide when pods are evicted.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Eviction {
    eviction_hard: Value,
    eviction_soft: Value,
    merge_default_eviction_settings: bool,
}

/// Builds the arguments. The node agent uses the kubelet's identity, which the API server confines to this node. On a
/// control-plane machine, the controller has an identity of its own.
pub(super) fn args(config: &Config, node: &Node) -> Vec<String> {
    let mut args = vec![
        "--kubeconfig=/etc/kubernetes/kubelet.conf".to_owned(),
        format!("--node-name={}", node.hostname),
        format!("--config={FILE}"),
    ];
    if let Some(root) = config.machine.kubelet.extra_args.get("root-dir").and_then(|values| values.last()) {
        args.push(format!("--kubelet-root-dir={root}"));
    }
    if config.role != Role::Worker {
        args.push("--controller-kubeconfig=/etc/kubernetes/local-storage.conf".to_owned());
        args.push(format!("--metrics-bind-address=127.0.0.1:{}", telemetry_api::metrics_port::LOCAL_STORAGE));
    }
    if config.cluster.drill.is_some() {
        args.push("--drill".to_owned());
    }
    args
}

pub(super) fn file(config: &Config) -> Option<Entry> {
    let storage = &config.cluster.storage;
    if !storage.enabled {
        return None;
    }
    let (keep_free_percent, keep_free_bytes) = keep_free(&config.machine.kubelet);
    let settings = Settings {
        cluster_name: config.cluster.name.clone(),
        user_volumes: config.machine.volumes.iter().map(|volume| volume.name.clone()).collect(),
        keep_free_percent,
        keep_free_bytes,
        snapshot_controller: storage.snapshot_controller,
        deleted_volume_retention: storage.deleted_volume_retention,
        backups: storage.backups.clone(),
    };
    Some(Entry::secret(FILE, format!("{:#}\n", json!(settings))))
}

/// Returns the highest of the kubelet's disk eviction thresholds that are percentages, and the highest of those that
/// are sizes in bytes. Malformed thresholds are ignored here, since the kubelet itself rejects them.
fn keep_free(kubelet: &Kubelet) -> (u8, u64) {
    let mut fields = without_nulls(json!(kubelet.extra_config));
    // As in the kubelet, flags override the fields of the configuration file.
    let flags = kubelet.extra_args.iter().filter(|(name, _)| name.starts_with("eviction"));
    let flags = flags.flat_map(|(name, values)| values.iter().map(move |value| format!("--{name}={value}")));
    if let Ok(line) = CommandLine::new(KUBELET, std::iter::once("kubelet".to_owned()).chain(flags)) {
        line.override_fields(&mut fields);
    }
    let eviction: Eviction = serde_json::from_value(fields).unwrap_or_default();
    // Setting any hard threshold disables the kubelet's defaults, unless it is told to merge them.
    let has_defaults = eviction.eviction_hard.is_null() || eviction.merge_default_eviction_settings;
    let mut thresholds: Vec<&str> = Vec::new();
    for (signal, default) in SIGNALS {
        match eviction.eviction_hard[signal].as_str() {
            Some(hard) => thresholds.push(hard),
            None if has_defaults => thresholds.push(default),
            None => {}
        }
        thresholds.extend(eviction.eviction_soft[signal].as_str());
    }
    // The kubelet takes 100% to mean no threshold.
    thresholds.retain(|text| *text != "100%");
    let percent = thresholds.iter().copied().filter_map(parse_percent).max();
    let bytes = thresholds.iter().copied().filter_map(parse_bytes).max();
    (percent.unwrap_or_default(), bytes.unwrap_or_default())
}

/// Parses a threshold such as `2.5%`, and rounds it up.
fn parse_percent(threshold: &str) -> Option<u8> {
    let number = threshold.strip_suffix('%')?;
    Quantity::parse(number).ok()?.value().try_into().ok()
}

/// Parses a threshold such as `1Gi`.
fn parse_bytes(threshold: &str) -> Option<u64> {
    Quantity::parse(threshold).ok()?.value().try_into().ok()
}

#[cfg(test)]
mod tests {
    use machine_config::Document;

    use super::*;
    use crate::tests::{document, node};

    fn config(patch: &str) -> Config {
        Document::read("c", &document().0).unwrap().patch("p", patch).unwrap().check().unwrap()
    }

    #[test]
    fn the_space_to_keep_free_follows_the_eviction_thresholds() {
        // `expected` is the space to keep free, in percent and in bytes. Fractions of a percent are rounded up.
        for (kubelet, expected) in [
            ("", (15, 0)),
            // Setting any hard threshold disables the defaults.
            ("extraConfig: {evictionHard: {memory.available: 1Gi}}", (0, 0)),
            ("extraConfig: {evictionHard: {nodefs.available: 1Ki}, mergeDefaultEvictionSettings: true}", (15, 1024)),
            // 100% means no threshold.
            ("extraConfig: {evictionHard: {nodefs.available: 2.5%, imagefs.available: 100%}}", (3, 0)),
            ("extraArgs: {eviction-soft: nodefs.available<20%}", (20, 0)),
            (
                // The flag replaces the whole field.
                "extraArgs: {eviction-hard: nodefs.available<1k}, extraConfig: {evictionHard: {imagefs.available: 9%}}",
                (0, 1000),
            ),
        ] {
            let file = file(&config(&format!("machine: {{kubelet: {{{kubelet}}}}}"))).unwrap();
            let settings: Settings = serde_json::from_str(&file.content).unwrap();
            assert_eq!((settings.keep_free_percent, settings.keep_free_bytes), expected, "{kubelet}");
        }
    }

    #[test]
    fn the_service_is_told_of_a_drill() {
        let is_drill = |patch| args(&config(patch), &node()).contains(&"--drill".to_owned());
        assert!(is_drill("cluster: {drill: {}}") && !is_drill("{}"));
    }

    #[test]
    fn only_a_control_plane_runs_the_controller() {
        let has_controller = |config: &Config| args(config, &node()).iter().any(|arg| arg.starts_with("--controller"));
        assert!(has_controller(&config("{}")) && !has_controller(&Config { role: Role::Worker, ..config("{}") }));
        assert!(file(&config("cluster: {storage: {disabled: true}}")).is_none());
    }
}
