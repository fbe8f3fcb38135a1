//! Fields that the API has, but whose feature gates are off. A write drops them wherever their type occurs.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use apimachinery::schema::{Shape, TypeRef, builtin};
use serde_json::Value;

use super::Context;

/// Feature gates, each with its fields as `group.version.Type.field`, separated by spaces.
const TABLE: &[(&str, &str)] = &[
    ("APIServerWebhookAuthenticationToken", "authentication.v1.TokenRequestSpec.attestations"),
    (
        "AtomicWriteVolumeUserFields",
        "core.v1.ClusterTrustBundleProjection.user core.v1.ConfigMapVolumeSource.defaultUser \
         core.v1.DownwardAPIVolumeFile.user core.v1.DownwardAPIVolumeSource.defaultUser core.v1.KeyToPath.user \
         core.v1.PodCertificateProjection.user core.v1.ProjectedVolumeSource.defaultUser \
         core.v1.SecretVolumeSource.defaultUser core.v1.ServiceAccountTokenProjection.user",
    ),
    (
        "CSIVolumeHealth",
        "core.v1.PersistentVolumeClaimStatus.healthStatus core.v1.PodStatus.volumeHealth \
         storage.v1.CSINodeStatus.storageHealth",
    ),
    (
        "DRADerivedAttributes",
        "resource.v1.DeviceSubRequest.derivedAttributes resource.v1.ExactDeviceRequest.derivedAttributes",
    ),
    ("DRADeviceCompatibilityGroups", "resource.v1.DeviceCounterConsumption.compatibilityGroups"),
    (
        "DRAListTypeAttributes",
        "resource.v1.DeviceAttribute.bools resource.v1.DeviceAttribute.ints resource.v1.DeviceAttribute.strings \
         resource.v1.DeviceAttribute.versions",
    ),
    (
        "DRANodeAllocatableResources",
        "core.v1.PodStatus.nodeAllocatableResourceClaimStatuses resource.v1.Device.nodeAllocatableResources",
    ),
    (
        "DRAOptionalNodeOperations",
        "resource.v1.DeviceRequestAllocationResult.skipNodeOperations resource.v1.ResourceSliceSpec.skipNodeOperations",
    ),
    ("DRAPartitionableDevicesType", "resource.v1.ResourceSliceSpec.partitionTypeAttribute"),
    ("EmptyDirVolumeMode", "core.v1.EmptyDirVolumeSource.mode"),
    ("EvictionRequestAPI", "core.v1.PodSpec.evictionResponders"),
    ("GRPCContainerProbeTLS", "core.v1.GRPCAction.mode"),
    ("GenericWorkload", "core.v1.PodSpec.schedulingGroup"),
    ("H2CContainerProbe", "core.v1.HTTPGetAction.protocol"),
    ("ImageVolumeWithDigest", "core.v1.VolumeMountStatus.volumeStatus"),
    ("InPlacePodVerticalScalingSchedulerPreemption", "core.v1.NodeSpec.podPreemptionPolicy"),
    ("VolumeBindMountOptions", "core.v1.VolumeMount.bindMountOptions"),
    ("WorkloadWithJob", "batch.v1.JobSpec.scheduling"),
];

const TYPE_PREFIX: &str = "io.k8s.api.";

/// The ways from a value to the disabled fields below it, so that a write looks at nothing else.
enum Route {
    /// A disabled field, with its gate.
    Disabled(&'static str),
    Fields(Vec<(&'static str, Arc<Route>)>),
    /// The elements of a list or the values of a map.
    Each(Arc<Route>),
}

/// By the name of the type. `None` if no disabled field is below it.
type Routes = HashMap<&'static str, Option<Arc<Route>>>;

static ROUTES: LazyLock<Routes> = LazyLock::new(|| {
    let fields = TABLE.iter().flat_map(|(gate, fields)| fields.split(' ').map(move |field| (field, *gate)));
    let gates = fields.filter_map(|(field, gate)| Some((field.rsplit_once('.')?, gate))).collect();
    let mut routes = Routes::new();
    builtin().types().for_each(|ty| drop(route(ty.shape(), &gates, &mut routes)));
    routes.retain(|_, route| route.is_some());
    routes.shrink_to_fit();
    routes
});

fn route(shape: Shape<'static>, gates: &HashMap<(&str, &str), &'static str>, known: &mut Routes) -> Option<Arc<Route>> {
    let ty = match shape {
        Shape::Struct(ty) => ty,
        Shape::List(element) | Shape::Map(element) => {
            return route(element.shape(), gates, known).map(|below| Arc::new(Route::Each(below)));
        }
        _ => return None,
    };
    if let Some(found) = known.get(ty.name()) {
        return found.clone();
    }
    // Ends the recursion in types that contain themselves, none of which has a disabled field.
    known.insert(ty.name(), None);
    let name = ty.name().trim_start_matches(TYPE_PREFIX);
    let fields = ty.fields().filter_map(|field| match gates.get(&(name, field.name())) {
        Some(gate) => Some((field.name(), Arc::new(Route::Disabled(gate)))),
        None => Some((field.name(), route(field.shape(), gates, known)?)),
    });
    let fields: Vec<_> = fields.collect();
    let found = (!fields.is_empty()).then(|| Arc::new(Route::Fields(fields)));
    known.insert(ty.name(), found.clone());
    found
}

impl Route {
    /// Tells whether the value has a field of the gate.
    fn uses(&self, value: &Value, gate: &str) -> bool {
        match (self, value) {
            (Self::Disabled(own), _) => *own == gate,
            (Self::Fields(fields), _) => {
                fields.iter().any(|(name, below)| value.get(name).is_some_and(|value| below.uses(value, gate)))
            }
            (Self::Each(below), Value::Array(list)) => list.iter().any(|value| below.uses(value, gate)),
            (Self::Each(below), Value::Object(map)) => map.values().any(|value| below.uses(value, gate)),
            (Self::Each(_), _) => false,
        }
    }

    /// Removes the disabled fields for which `keep` says no. It gets the gate and the name of the field.
    fn retain(&self, value: &mut Value, keep: &mut dyn FnMut(&'static str, &'static str) -> bool) {
        match (self, value) {
            (Self::Fields(fields), Value::Object(map)) => {
                for (name, below) in fields {
                    match (&**below, map.get_mut(*name)) {
                        (Self::Disabled(gate), Some(_)) if !keep(gate, name) => drop(map.remove(*name)),
                        (below, Some(value)) => below.retain(value, keep),
                        (_, None) => {}
                    }
                }
            }
            (Self::Each(below), Value::Array(list)) => list.iter_mut().for_each(|value| below.retain(value, keep)),
            (Self::Each(below), Value::Object(map)) => map.values_mut().for_each(|value| below.retain(value, keep)),
            _ => {}
        }
    }
}

/// Drops the disabled fields of an object of a built-in type, and warns of each. Those of a gate that `old` already
/// uses stay, so that nothing is lost which another API server has stored.
pub fn drop_disabled_fields(cx: &Context<'_>, ty: TypeRef<'_>, new: &mut Value, old: Option<&Value>) {
    let Some(Some(route)) = ROUTES.get(ty.name()) else { return };
    let mut decided = HashMap::new();
    route.retain(new, &mut |gate, field| {
        *decided.entry((gate, field)).or_insert_with(|| {
            let is_in_use = old.is_some_and(|old| route.uses(old, gate));
            if !is_in_use {
                cx.warn(format!("the field {field:?} is dropped, because the feature gate {gate} is off"));
            }
            is_in_use
        })
    });
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use apimachinery::defaults;
    use serde_json::json;

    use super::*;
    use crate::strategy::User;

    /// Returns what is left of `new`, and the warnings.
    fn written(version: &str, kind: &str, mut new: Value, old: Option<&Value>) -> (Value, Vec<String>) {
        let warnings = parking_lot::Mutex::default();
        let user = User { name: "", uid: "", groups: &[], extra: &BTreeMap::new() };
        let cx = Context { user, now: "", warnings: &warnings };
        drop_disabled_fields(&cx, builtin().of(version, kind).unwrap(), &mut new, old);
        (new, warnings.into_inner())
    }

    #[test]
    fn every_disabled_field_exists_and_can_be_absent() {
        for path in TABLE.iter().flat_map(|(_, fields)| fields.split(' ')) {
            let (ty, name) = path.rsplit_once('.').unwrap();
            let field = builtin().named(&format!("{TYPE_PREFIX}{ty}")).and_then(|ty| ty.field(name));
            assert!(field.is_some_and(|field| defaults::unset(field).is_none_or(Value::is_null)), "{path}");
        }
    }

    #[test]
    fn disabled_fields_are_dropped_at_any_depth() {
        let job = |spec: Value| json!({"spec": {"jobTemplate": {"spec": {"template": {"spec": spec}}}}});
        let sent = job(json!({"volumes": [{"emptyDir": {"mode": 511}}, {"emptyDir": {"mode": 1}}],
            "initContainers": [{"lifecycle": {"preStop": {"httpGet": {"port": 1, "protocol": "HTTP2"}}}}]}));
        let kept = job(json!({"volumes": [{"emptyDir": {}}, {"emptyDir": {}}],
            "initContainers": [{"lifecycle": {"preStop": {"httpGet": {"port": 1}}}}]}));
        let (left, warnings) = written("batch/v1", "CronJob", sent, None);
        assert_eq!((left, warnings.len()), (kept, 2));
        let slice = |attribute: Value| json!({"spec": {"devices": [{"attributes": {"ints": attribute}}]}});
        let (left, _) = written("resource.k8s.io/v1", "ResourceSlice", slice(json!({"int": 1, "ints": [1]})), None);
        assert_eq!(left, slice(json!({"int": 1})));
    }

    #[test]
    fn the_fields_of_a_gate_that_is_in_use_stay() {
        let old = json!({"spec": {"volumes": [{"secret": {"defaultUser": 1}}]}});
        let volumes = json!([{"configMap": {"items": [{"user": 2}]}}]);
        let new = json!({"spec": {"volumes": volumes, "evictionResponders": [{"name": "a"}]}});
        let (left, warnings) = written("v1", "Pod", new, Some(&old));
        assert_eq!(left, json!({"spec": {"volumes": volumes}}));
        let warning = "the field \"evictionResponders\" is dropped, because the feature gate EvictionRequestAPI is off";
        assert_eq!(warnings, [warning]);
    }
}
