//! Metrics of volumes, by the name of the plugin that upstream has for their type.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;

use super::Mounted;
use crate::metrics::{STORAGE_OPERATION, VOLUMES};
use crate::pod::{Pod, Volume};

const DESIRED: &str = "desired_state_of_world";
const ACTUAL: &str = "actual_state_of_world";

/// `None` for a claim that is not resolved yet, and for a type that is not supported.
fn plugin(volume: &Volume, pv: Option<&Value>) -> Option<String> {
    // The driver of an inline volume is left out, since a tenant can make up any number of names.
    if let Some(driver) = pv.and_then(|pv| pv["spec"]["csi"]["driver"].as_str()) {
        return Some(format!("kubernetes.io/csi:{driver}"));
    }
    let has = |field: &str| volume.other.contains_key(field) || pv.is_some_and(|pv| pv["spec"][field].is_object());
    let plugins = [
        (volume.empty_dir.is_some(), "empty-dir"),
        (volume.host_path.is_some() || has("hostPath"), "host-path"),
        (volume.config_map.is_some(), "configmap"),
        (volume.secret.is_some(), "secret"),
        (volume.downward_api.is_some(), "downward-api"),
        (volume.projected.is_some(), "projected"),
        (volume.image.is_some(), "image"),
        (volume.csi.is_some(), "csi"),
        (has("nfs"), "nfs"),
        (has("iscsi"), "iscsi"),
        (has("local"), "local-volume"),
    ];
    plugins.iter().find(|(applies, _)| *applies).map(|(_, name)| format!("kubernetes.io/{name}"))
}

/// Records an attempt, begun at `start`, to set up a volume or to update its files.
pub fn observe_mount(volume: &Volume, pv: Option<&Value>, start: Instant, is_ok: bool) {
    if let Some(plugin) = plugin(volume, pv) {
        let status = if is_ok { "success" } else { "fail-unknown" };
        STORAGE_OPERATION.observe_since(["false", "volume_mount", status, &plugin], start);
    }
}

/// One pod's share of `volume_manager_total_volumes`, which counts until it is dropped.
#[derive(Debug, Default)]
pub struct CountedVolumes(Vec<(String, &'static str)>);

impl CountedVolumes {
    /// `claims` holds the PersistentVolumes by volume name, and `mounted` is `None` until all volumes are set up.
    pub fn new(pod: &Pod, claims: &HashMap<String, Arc<Value>>, mounted: Option<&Mounted>) -> Self {
        let states: &[&str] = if mounted.is_some() { &[DESIRED, ACTUAL] } else { &[DESIRED] };
        // A host path that no container uses is never set up.
        let wanted = pod.spec.volumes.iter().filter(|volume| mounted.is_none_or(|all| all.contains_key(&volume.name)));
        let plugins = wanted.filter_map(|volume| plugin(volume, claims.get(&volume.name).map(|pv| &**pv)));
        let counted = CountedVolumes(plugins.flat_map(|name| states.iter().map(move |s| (name.clone(), *s))).collect());
        counted.add(1);
        counted
    }

    fn add(&self, amount: i64) {
        self.0.iter().for_each(|(plugin, state)| VOLUMES.add([plugin, state], amount));
    }
}

impl Drop for CountedVolumes {
    fn drop(&mut self) {
        self.add(-1);
    }
}

#[cfg(test)]
mod tests {
    use daemon::metrics::Page;
    use serde_json::json;

    use super::*;
    use crate::volumes::Source;

    #[test]
    fn volumes_are_desired_then_actual_then_gone() {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        let pod = Pod::from_value(&json!({"metadata": {"name": "p"}, "spec": {"volumes": volumes}})).unwrap();
        let claims = HashMap::from([("v".to_owned(), Arc::new(json!({"spec": {"csi": {"driver": "counted"}}})))]);
        let counts = || {
            let mut page = Page::default();
            crate::metrics::write(&mut page, 0);
            let text = page.into_text();
            [DESIRED, ACTUAL].map(|state| {
                let labels = format!("{{plugin_name=\"kubernetes.io/csi:counted\",state=\"{state}\"}} ");
                text.lines().find_map(|line| line.split_once(&labels)?.1.parse().ok()).unwrap_or(0)
            })
        };
        let waiting = CountedVolumes::new(&pod, &claims, None);
        assert_eq!(counts(), [1, 0]);
        let ready = CountedVolumes::new(&pod, &claims, Some(&[("v".to_owned(), Source::Path("/v".into()))].into()));
        drop(waiting);
        assert_eq!(counts(), [1, 1]);
        drop(ready);
        assert_eq!(counts(), [0, 0]);
    }
}
