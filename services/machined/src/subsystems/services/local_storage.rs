//! Renders the command line and the settings file of the service `local-storage`. The settings include the disk space
//! that the service must leave free, so that its volumes never make the kubelet evict pods.

use machine_config::{Config, Role};
use serde_json::json;
use storage_api::Settings;

use crate::config::eviction::keep_free;
use crate::host::files::Entry;
use crate::identity::credentials::Node;

const FILE: &str = "/etc/kubernetes/local-storage.json";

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
