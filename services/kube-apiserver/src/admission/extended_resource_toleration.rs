//! Lets a pod that requests an extended resource tolerate the taint of that name, which keeps all other pods off the
//! nodes with such devices. Upstream: `plugin/pkg/admission/extendedresourcetoleration`.

use std::collections::BTreeSet;

use component_helpers::resource::is_extended_resource;
use serde_json::{Map, json};

use super::{AdmissionRequest, Plugin};
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{items, map_at, object, set, str_at};

pub struct ExtendedResourceToleration;

impl Plugin for ExtendedResourceToleration {
    fn name(&self) -> &'static str {
        "ExtendedResourceToleration"
    }

    fn is_enabled_by_default(&self) -> bool {
        false
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
        if !request.writes("", "pods") {
            return Ok(());
        }
        let spec = object(request.object, "spec");
        let containers = items(spec, &["containers"]).iter().chain(items(spec, &["initContainers"]));
        let requested =
            containers.filter_map(|container| map_at(container, &["resources", "requests"])).flat_map(Map::keys);
        let mut missing: BTreeSet<&str> =
            requested.map(String::as_str).filter(|name| is_extended_resource(name)).collect();
        let own = items(spec, &["tolerations"]);
        for toleration in own.iter().filter(|own| own["operator"] == "Exists" && own["effect"] == "NoSchedule") {
            missing.remove(str_at(toleration, &["key"]));
        }
        if !missing.is_empty() {
            let added = missing.iter().map(|key| json!({"key": key, "operator": "Exists", "effect": "NoSchedule"}));
            let all: Vec<_> = own.iter().cloned().chain(added).collect();
            set(spec, "tolerations", all);
        }
        Ok(())
    }
}
