//! Defaults of pods and pod templates that the published schema does not contain.

use component_helpers::resource::{container_totals, resource_list};
use serde_json::{Map, Value, json};

use super::tree::{
    at, bool_at, default, default_int, each, has, int_at, items, map_at, object, remove, set, str_at, within,
};

/// Applies the PodSpec defaults and those that templates do not get.
pub fn set_defaults_pod(obj: &mut Value) {
    drop_old_init_containers(obj);
    let spec = object(obj, "spec");
    set_defaults_pod_spec(spec);
    // Applies on create and on update. Templates keep negative values.
    if int_at(spec, &["terminationGracePeriodSeconds"]).is_some_and(|seconds| seconds < 0) {
        set(spec, "terminationGracePeriodSeconds", 1);
    }
    default(spec, "enableServiceLinks", true);
    let host_network = bool_at(spec, &["hostNetwork"]);
    for list in ["containers", "initContainers"] {
        each(spec, list, |c| {
            requests_from_limits(c);
            if host_network {
                each(c, "ports", |p| {
                    if let Some(port) = int_at(p, &["containerPort"]) {
                        default_int(p, "hostPort", port);
                    }
                });
            }
        });
    }
}

/// Defaults a workload's template. Its `metadata` is always present, as in upstream's responses.
pub fn set_defaults_template(spec: &mut Value) {
    let template = object(spec, "template");
    object(template, "metadata");
    drop_old_init_containers(template);
    set_defaults_pod_spec(object(template, "spec"));
}

/// Removes the obsolete alpha and beta init container annotations.
fn drop_old_init_containers(owner: &mut Value) {
    within(owner, "metadata", |metadata| {
        within(metadata, "annotations", |annotations| {
            for version in ["alpha", "beta"] {
                for part in ["init-containers", "init-container-statuses"] {
                    remove(annotations, &format!("pod.{version}.kubernetes.io/{part}"));
                }
            }
        });
    });
}

/// Applies the defaults shared by pods and templates.
pub fn set_defaults_pod_spec(spec: &mut Value) {
    default(spec, "restartPolicy", "Always");
    default(spec, "dnsPolicy", "ClusterFirst");
    default(spec, "schedulerName", "default-scheduler");
    if !has(spec, "terminationGracePeriodSeconds") {
        set(spec, "terminationGracePeriodSeconds", 30);
    }
    object(spec, "securityContext");
    service_account_alias(spec);
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        each(spec, list, set_defaults_container);
    }
    each(spec, "volumes", set_defaults_volume);
}

/// Keeps `serviceAccountName` and its deprecated alias `serviceAccount` in sync.
pub fn service_account_alias(spec: &mut Value) {
    let name = match str_at(spec, &["serviceAccountName"]) {
        "" => str_at(spec, &["serviceAccount"]),
        name => name,
    }
    .to_owned();
    if !name.is_empty() {
        set(spec, "serviceAccountName", name.clone());
        set(spec, "serviceAccount", name);
    }
}

fn set_defaults_container(c: &mut Value) {
    let policy = pull_policy(str_at(c, &["image"]));
    default(c, "imagePullPolicy", policy);
    default(c, "terminationMessagePath", "/dev/termination-log");
    default(c, "terminationMessagePolicy", "File");
    object(c, "resources");
    each(c, "ports", |p| default(p, "protocol", "TCP"));
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        within(c, name, set_defaults_probe);
    }
    within(c, "lifecycle", |l| {
        for hook in ["postStart", "preStop"] {
            within(l, hook, |h| within(h, "httpGet", set_defaults_http_get));
        }
    });
    each(c, "env", |e| {
        within(e, "valueFrom", |from| {
            within(from, "fieldRef", |f| default(f, "apiVersion", "v1"));
            within(from, "resourceFieldRef", |f| default(f, "divisor", "0"));
        });
    });
}

fn set_defaults_probe(p: &mut Value) {
    for (field, value) in
        [("timeoutSeconds", 1), ("periodSeconds", 10), ("successThreshold", 1), ("failureThreshold", 3)]
    {
        default_int(p, field, value);
    }
    within(p, "httpGet", set_defaults_http_get);
    within(p, "grpc", |g| {
        if !has(g, "service") {
            set(g, "service", "");
        }
    });
}

fn set_defaults_http_get(h: &mut Value) {
    default(h, "path", "/");
    default(h, "scheme", "HTTP");
}

/// `Always` for `latest` and for images without a tag, as long as no digest pins them.
pub fn pull_policy(image: &str) -> &'static str {
    let (name, digest) = image.split_once('@').map_or((image, None), |(name, digest)| (name, Some(digest)));
    let last = name.rsplit('/').next().unwrap_or(name);
    // An unparsable image reference defaults to IfNotPresent.
    let part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let repository = last.split(':').next().unwrap_or(last);
    let named = repository.starts_with(part) && repository.chars().all(|c| part(c) || "._-".contains(c));
    match last.split_once(':') {
        Some((_, "latest")) if named => "Always",
        None if named && digest.is_none() => "Always",
        _ => "IfNotPresent",
    }
}

const SOURCES_WITH_MODE: [&str; 4] = ["secret", "configMap", "downwardAPI", "projected"];

fn set_defaults_volume(v: &mut Value) {
    let has_source = v.as_object().is_some_and(|m| m.iter().any(|(k, x)| k != "name" && !x.is_null()));
    if !has_source {
        set(v, "emptyDir", json!({}));
        return;
    }
    for source in SOURCES_WITH_MODE {
        within(v, source, |s| {
            if !has(s, "defaultMode") {
                set(s, "defaultMode", 420);
            }
        });
    }
    within(v, "downwardAPI", set_defaults_downward_api);
    within(v, "projected", |p| {
        each(p, "sources", |s| {
            within(s, "serviceAccountToken", |t| default(t, "expirationSeconds", 3600));
            within(s, "downwardAPI", set_defaults_downward_api);
        });
    });
    within(v, "hostPath", |h| {
        if !has(h, "type") {
            set(h, "type", "");
        }
    });
    within(v, "ephemeral", |e| {
        within(e, "volumeClaimTemplate", |t| default(object(t, "spec"), "volumeMode", "Filesystem"));
    });
    within(v, "image", |i| {
        let policy = pull_policy(str_at(i, &["reference"]));
        default(i, "pullPolicy", policy);
    });
}

fn set_defaults_downward_api(d: &mut Value) {
    each(d, "items", |i| {
        within(i, "fieldRef", |f| default(f, "apiVersion", "v1"));
        within(i, "resourceFieldRef", |f| default(f, "divisor", "0"));
    });
}

/// A limit without a request means a request of the same size.
fn requests_from_limits(c: &mut Value) {
    let Some(limits) = map_at(c, &["resources", "limits"]).cloned() else { return };
    if limits.is_empty() {
        return;
    }
    let requests = object(object(c, "resources"), "requests");
    for (name, quantity) in limits {
        if !has(requests, &name) {
            set(requests, &name, quantity);
        }
    }
}

/// Completes partially set pod-level resources. Huge page limits default to the containers' total; requests default to
/// the containers' total, or else to the pod's limits; other limits default to the total if every container has one.
///
/// Unlike the other defaults, it runs after admission, which may add containers.
pub(super) fn set_defaults_pod_resources(spec: &mut Value) {
    let given = |which| map_at(spec, &["resources", which]).is_some_and(|m| !m.is_empty());
    if !given("requests") && !given("limits") {
        return;
    }
    let requests = container_totals(spec, "requests");
    let mut limits = container_totals(spec, "limits");
    let pages = limits.clone();
    let containers = items(spec, &["containers"]).iter().chain(items(spec, &["initContainers"]));
    let containers = containers.chain(items(spec, &["ephemeralContainers"]));
    limits.retain(|name, _| containers.clone().all(|c| has(&c["resources"]["limits"], name)));
    let huge = |name: &str| name.starts_with("hugepages-");
    let shared = |name: &str| matches!(name, "cpu" | "memory");
    let own = object(spec, "resources");
    let pages = pages.iter().filter(|(name, _)| huge(name) && at(own, &["requests", name.as_str()]).is_none());
    let pages: Map<String, Value> = pages.map(|(name, amount)| (name.clone(), amount.to_string().into())).collect();
    fill(own, "limits", pages);
    let sums = requests.into_iter().filter(|(name, _)| shared(name));
    fill(own, "requests", sums.map(|(name, amount)| (name, amount.to_string().into())).collect());
    let is_supported = |name: &str| shared(name) || huge(name);
    let own_limits = map_at(own, &["limits"]).cloned().unwrap_or_default();
    fill(own, "requests", own_limits.into_iter().filter(|(name, _)| is_supported(name)).collect());
    let requests = resource_list(own.get("requests")).into_iter().filter(|(name, _)| is_supported(name));
    let raised = requests.filter_map(|(name, request)| {
        let total = limits.remove(&name)?;
        Some((name, if request.milli() > total.milli() { request } else { total }.to_string().into()))
    });
    fill(own, "limits", raised.collect());
}

/// Adds the quantities that are not set yet.
fn fill(resources: &mut Value, which: &str, amounts: Map<String, Value>) {
    for (name, amount) in amounts {
        default(object(resources, which), &name, amount);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use component_helpers::qos::QosClass;

    #[test]
    fn pull_policies() {
        for (image, want) in [
            ("nginx", "Always"),
            ("nginx:latest", "Always"),
            ("nginx:1.2", "IfNotPresent"),
            ("localhost:5000/nginx", "Always"),
            ("localhost:5000/nginx:v1", "IfNotPresent"),
            ("nginx@sha256:aa", "IfNotPresent"),
            ("nginx:latest@sha256:aa", "Always"),
            ("Nginx", "IfNotPresent"),
        ] {
            assert_eq!(pull_policy(image), want, "{image}");
        }
    }

    #[test]
    fn a_minimal_pod_is_filled_in() {
        let mut p = json!({"spec": {"containers": [{"name": "a", "image": "x:1",
            "ports": [{"containerPort": 80}],
            "readinessProbe": {"httpGet": {"port": 80}},
            "resources": {"limits": {"cpu": "1"}}}],
            "volumes": [{"name": "e"}, {"name": "c", "configMap": {"name": "c"}},
                {"name": "p", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]}});
        set_defaults_pod(&mut p);
        assert_eq!(
            p["spec"],
            json!({
                "restartPolicy": "Always", "dnsPolicy": "ClusterFirst", "schedulerName": "default-scheduler",
                "terminationGracePeriodSeconds": 30, "securityContext": {}, "enableServiceLinks": true,
                "containers": [{"name": "a", "image": "x:1", "imagePullPolicy": "IfNotPresent",
                    "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
                    "ports": [{"containerPort": 80, "protocol": "TCP"}],
                    "readinessProbe": {"httpGet": {"port": 80, "path": "/", "scheme": "HTTP"}, "timeoutSeconds": 1,
                        "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3},
                    "resources": {"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}}],
                "volumes": [{"name": "e", "emptyDir": {}}, {"name": "c", "configMap": {"name": "c", "defaultMode": 420}},
                    {"name": "p", "projected": {"defaultMode": 420, "sources": [{"serviceAccountToken": {"path": "t", "expirationSeconds": 3600}}]}}]
            })
        );
        let once = p.clone();
        set_defaults_pod(&mut p);
        assert_eq!(p, once, "defaulting twice changes nothing");
    }

    #[test]
    fn pod_level_resources() {
        let container =
            json!({"resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "1", "hugepages-2Mi": "4Mi"}}});
        for (own, want, class) in [
            (
                json!({"limits": {"cpu": "2", "memory": "1Gi"}}),
                json!({"limits": {"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "8Mi"},
                    "requests": {"cpu": "200m", "memory": "1Gi", "hugepages-2Mi": "8Mi"}}),
                "Burstable",
            ),
            (
                json!({"limits": {"cpu": "2", "memory": "1Gi"}, "requests": {"cpu": "2", "hugepages-2Mi": "8Mi"}}),
                json!({"limits": {"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "8Mi"},
                    "requests": {"cpu": "2", "memory": "1Gi", "hugepages-2Mi": "8Mi"}}),
                "Guaranteed",
            ),
            (
                json!({"requests": {"memory": "1Gi", "hugepages-2Mi": "10Mi"}}),
                json!({"limits": {"cpu": "2", "hugepages-2Mi": "10Mi"},
                    "requests": {"cpu": "200m", "memory": "1Gi", "hugepages-2Mi": "10Mi"}}),
                "Burstable",
            ),
            (json!({}), json!({}), "Burstable"),
        ] {
            let mut spec = json!({"containers": [container, container], "resources": own});
            set_defaults_pod_resources(&mut spec);
            assert_eq!(spec["resources"], want);
            assert_eq!(QosClass::of(&json!({"spec": spec})).as_str(), class);
        }
    }
}
