//! VersionSkew holds back what this level has added, while an API server of an older level shares the store.
//!
//! That server returns stored objects as they are. But an update through it drops the fields that it does not know, and
//! fails on the values that it does not allow. New fields of a status need no row, since their writers set them again.

use api_resources::errors::ApiError;
use apimachinery::{level, names};
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::bootstrap::identity;
use crate::context::Context;

/// Something that the previous level loses, refuses or ignores.
struct Addition {
    /// Groups and plurals, each with the path at which `paths` begin.
    resources: &'static [(&'static str, &'static str, &'static str)],
    /// A `*` stands for each item of a list.
    paths: &'static [&'static str],
    is_new: fn(&Value) -> bool,
    name: &'static str,
}

const POD_SPECS: &[(&str, &str, &str)] = &[
    ("", "pods", "spec"),
    ("", "podtemplates", "template.spec"),
    ("", "replicationcontrollers", "spec.template.spec"),
    ("apps", "daemonsets", "spec.template.spec"),
    ("apps", "deployments", "spec.template.spec"),
    ("apps", "replicasets", "spec.template.spec"),
    ("apps", "statefulsets", "spec.template.spec"),
    ("batch", "cronjobs", "spec.jobTemplate.spec.template.spec"),
    ("batch", "jobs", "spec.template.spec"),
];

/// Each level replaces these rows with its own.
const ADDITIONS: &[Addition] = &[
    Addition {
        resources: POD_SPECS,
        paths: &["containers.*.restartPolicyRules.*.action", "initContainers.*.restartPolicyRules.*.action"],
        is_new: |action| action == "RestartAllContainers",
        name: "the action RestartAllContainers",
    },
    Addition {
        resources: POD_SPECS,
        paths: &["securityContext.seLinuxChangePolicy"],
        is_new: |policy| policy == "MountOption",
        name: "the seLinuxChangePolicy MountOption",
    },
    Addition {
        resources: &[("autoscaling", "horizontalpodautoscalers", "spec")],
        paths: &["minReplicas"],
        is_new: |replicas| replicas == 0,
        name: "minReplicas 0",
    },
    Addition {
        resources: &[("storage.k8s.io", "csidrivers", "spec")],
        paths: &["preventPodSchedulingIfMissing"],
        is_new: |prevents| prevents == true,
        name: "preventPodSchedulingIfMissing",
    },
    Addition {
        resources: &[("networking.k8s.io", "ingresses", "spec")],
        paths: &["defaultBackend.service.name", "rules.*.http.paths.*.backend.service.name"],
        is_new: |name| name.as_str().is_some_and(|name| !names::dns1035_label(name).is_empty()),
        name: "a backend whose name begins with a digit",
    },
    // Requests to the older server would evade the policy.
    Addition {
        resources: &[("admissionregistration.k8s.io", "mutatingadmissionpolicybindings", "spec")],
        paths: &["policyName"],
        is_new: |_| true,
        name: "a MutatingAdmissionPolicyBinding",
    },
];

/// Upstream has no such plugin. It asks administrators not to use a new feature before all servers have it.
pub struct VersionSkew;

impl Plugin for VersionSkew {
    fn name(&self) -> &'static str {
        "VersionSkew"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        let is_write = matches!(request.operation, Operation::Create | Operation::Update);
        let resource = (request.resource.group(), request.resource.plural());
        let mut verdict = Ok(());
        if is_write
            && let Some(name) = introduced(resource, request.object, request.old)
            && let Some(older) = identity::older_server(cx.state)
        {
            verdict = Err(ApiError::unavailable(format!(
                "{name} needs Kubernetes {} on all API servers, but {older} is older; try again when it is upgraded",
                level::RELEASE,
            )));
        }
        Box::pin(std::future::ready(verdict))
    }
}

/// Names an addition that `new` uses and `old` does not. An object that has one already can still be changed.
fn introduced(resource: (&str, &str), new: &Value, old: Option<&Value>) -> Option<&'static str> {
    ADDITIONS.iter().find_map(|addition| {
        let (.., root) = addition.resources.iter().find(|(group, plural, _)| (*group, *plural) == resource)?;
        let uses = |object| {
            addition.paths.iter().any(|path| any_at(object, root.split('.').chain(path.split('.')), addition.is_new))
        };
        (uses(new) && !old.is_some_and(uses)).then_some(addition.name)
    })
}

fn any_at<'p>(value: &Value, mut path: impl Iterator<Item = &'p str> + Clone, test: fn(&Value) -> bool) -> bool {
    match path.next() {
        None => test(value),
        Some("*") => value.as_array().into_iter().flatten().any(|item| any_at(item, path.clone(), test)),
        Some(field) => value.get(field).is_some_and(|inner| any_at(inner, path, test)),
    }
}

#[cfg(test)]
mod tests {
    use apimachinery::schema::Shape;
    use serde_json::json;

    use super::*;
    use crate::testing::REGISTRY;

    #[test]
    fn every_path_is_in_the_schema() {
        for addition in ADDITIONS {
            for (group, plural, root) in addition.resources {
                let res = REGISTRY.resources().iter().find(|res| (res.group(), res.plural()) == (group, plural));
                let top = Shape::Struct(res.and_then(|res| res.schema()).expect(plural));
                for path in addition.paths {
                    let end = root.split('.').chain(path.split('.')).try_fold(top, |shape, step| match shape {
                        Shape::List(element) if step == "*" => Some(element.shape()),
                        Shape::Struct(ty) => Some(ty.field(step)?.shape()),
                        _ => None,
                    });
                    assert!(end.is_some(), "{plural} {root}.{path}");
                }
            }
        }
    }

    #[test]
    fn only_the_first_use_of_an_addition_is_held_back() {
        let pod = |action| json!({"spec": {"containers": [{}, {"restartPolicyRules": [{"action": action}]}]}});
        let labelled = |policy| json!({"spec": {"securityContext": {"seLinuxChangePolicy": policy}}});
        let scaler = |replicas| json!({"spec": {"minReplicas": replicas}});
        let driver = |prevents| json!({"spec": {"preventPodSchedulingIfMissing": prevents}});
        let ingress = |name| json!({"spec": {"defaultBackend": {"service": {"name": name}}}});
        for (resource, before, after) in [
            (("", "pods"), pod("Restart"), pod("RestartAllContainers")),
            (("", "pods"), labelled("Recursive"), labelled("MountOption")),
            (("autoscaling", "horizontalpodautoscalers"), scaler(1), scaler(0)),
            (("storage.k8s.io", "csidrivers"), driver(false), driver(true)),
            (("networking.k8s.io", "ingresses"), ingress("web"), ingress("1web")),
        ] {
            for (new, old, is_held_back) in [
                (&before, None, false),
                (&after, None, true),
                (&after, Some(&before), true),
                (&after, Some(&after), false),
                (&before, Some(&after), false),
            ] {
                assert_eq!(introduced(resource, new, old).is_some(), is_held_back, "{new} after {old:?}");
            }
            assert_eq!(introduced(("example.com", resource.1), &after, None), None);
        }
    }
}
