//! `/metrics/resources`: the requests and limits of each unfinished pod (KEP-1748).

use std::collections::BTreeMap;
use std::sync::Arc;

use daemon::metrics::{Family, Page};
use scheduler_framework::pod::Pod;
use scheduler_framework::resource::Resource;
use scheduler_framework::spec::Spec;

/// Renders the page. Of two entries for one pod, as while it is being bound, the later one counts.
pub fn render(pods: &[Arc<Pod>]) -> String {
    type Read = fn(&Spec) -> &Resource;
    let families: [(Family, Read); 2] = [
        (Family::gauge("kube_pod_resource_limit", "Limits of the whole pod, by resource."), |spec| &spec.limits),
        (
            Family::gauge("kube_pod_resource_request", "Requests that the scheduler counts for the pod, by resource."),
            |spec| &spec.requests,
        ),
    ];
    let pods: BTreeMap<_, _> = pods.iter().map(|pod| ((&*pod.spec.namespace, &*pod.name), pod)).collect();
    let mut page = Page::default();
    for (family, read) in families {
        page.family(family);
        for ((namespace, name), pod) in &pods {
            for (resource, unit, amount) in amounts(read(&pod.spec)) {
                let labels = [
                    ("namespace", *namespace),
                    ("node", &pod.node_name),
                    ("pod", name),
                    ("priority", &pod.spec.priority.to_string()),
                    ("resource", resource),
                    ("scheduler", &pod.spec.scheduler_name),
                    ("unit", unit),
                ];
                page.sample(family.name, &labels, amount);
            }
        }
    }
    page.into_text()
}

/// Lists name, unit and amount of the resources that are not zero.
fn amounts(resource: &Resource) -> impl Iterator<Item = (&str, &str, f64)> {
    let standard = [
        ("cpu", "cores", resource.milli_cpu as f64 / 1000.0),
        ("memory", "bytes", resource.memory as f64),
        ("ephemeral-storage", "bytes", resource.ephemeral_storage as f64),
    ];
    let unit = |name: &str| if name.starts_with("hugepages-") { "bytes" } else { "" };
    let others = resource.scalar_resources.iter().map(move |(name, amount)| (&**name, unit(name), *amount as f64));
    standard.into_iter().chain(others).filter(|(.., amount)| *amount > 0.0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::from_json;

    #[test]
    fn a_pod_counts_once_with_its_effective_amounts() {
        let container = json!({"resources": {"requests": {"cpu": "250m", "a.b/c": "1"}, "limits": {"memory": "1Ki"}}});
        let pending = from_json(json!({"metadata": {"namespace": "n", "name": "p"}, "spec": {
            "containers": [container, container],
            "initContainers": [{"resources": {"limits": {"memory": "3Ki"}}}],
            "overhead": {"cpu": "1", "memory": "1"},
        }}));
        let assumed = Arc::new(pending.assigned_to("one"));
        let page = render(&[Arc::new(Pod::clone(&pending)), assumed]);
        let expected = [
            ("limit", "memory", "bytes", "3073"),
            ("request", "cpu", "cores", "1.5"),
            ("request", "memory", "bytes", "1"),
            ("request", "a.b/c", "", "2"),
        ]
        .map(|(family, resource, unit, amount)| {
            let pod = r#"namespace="n",node="one",pod="p",priority="0""#;
            let rest = format!(r#"resource="{resource}",scheduler="default-scheduler",unit="{unit}""#);
            format!("kube_pod_resource_{family}{{{pod},{rest}}} {amount}")
        });
        assert_eq!(page.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(), expected);
    }
}
