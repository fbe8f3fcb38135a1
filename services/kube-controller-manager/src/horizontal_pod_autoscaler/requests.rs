//! The requests for metrics. They have upstream's bytes, since adapters are tested with nothing else, and some of them
//! take a selector apart by hand. Pure.

use client::{Resource, query_string};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

pub(super) const CUSTOM_GROUP: &str = "custom.metrics.k8s.io";
/// The versions of that group that we can read. They differ only in fields that an autoscaler does not use.
const CUSTOM_VERSIONS: [&str; 2] = ["v1beta1", "v1beta2"];
/// The characters that Go escapes in a segment of a path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

/// What a custom metric describes.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    /// The pods of a label selector.
    Pods(&'a str),
    /// An object of this resource and name.
    Object(Resource<'a>, &'a str),
}

/// Chooses among the served versions of [`CUSTOM_GROUP`], which come in order of preference.
pub(super) fn custom_version(served: &[String]) -> Option<&str> {
    served.iter().map(String::as_str).find(|version| CUSTOM_VERSIONS.contains(version))
}

pub(super) fn resource(namespace: &str, selector: &str) -> String {
    target(&["metrics.k8s.io", "v1beta1", "namespaces", namespace, "pods"], selector, "")
}

pub(super) fn custom(version: &str, namespace: &str, subject: Subject<'_>, metric: &str, selector: &str) -> String {
    let below = |rest: &[&str], labels| {
        target(&[&[CUSTOM_GROUP, version, "namespaces", namespace], rest, &[metric]].concat(), labels, selector)
    };
    match subject {
        Subject::Pods(labels) => below(&["pods", "*"], labels),
        // The name is ignored, so that nobody learns the metrics of another namespace.
        Subject::Object(Resource { group: "", kind: "Namespace", .. }, _) => below(&["metrics"], ""),
        Subject::Object(Resource { group: "", plural, .. }, name) => below(&[plural, name], ""),
        Subject::Object(Resource { group, plural, .. }, name) => below(&[&format!("{plural}.{group}"), name], ""),
    }
}

/// The metric takes the place of a resource, whose name client-go puts in lower case.
pub(super) fn external(namespace: &str, metric: &str, selector: &str) -> String {
    target(&["external.metrics.k8s.io", "v1beta1", "namespaces", namespace, &metric.to_lowercase()], selector, "")
}

fn target(segments: &[&str], labels: &str, metric_labels: &str) -> String {
    let path: Vec<_> = segments.iter().map(|segment| utf8_percent_encode(segment, ESCAPED).to_string()).collect();
    let query = query_string(&[("labelSelector", labels), ("metricLabelSelector", metric_labels)]);
    format!("/apis/{}{}", path.join("/"), query.replace("%20", "+"))
}

#[cfg(test)]
mod tests {
    use client::resource::{DEPLOYMENTS, NAMESPACES, PODS};

    use super::*;

    #[test]
    fn targets_are_upstreams() {
        let of = |subject, metric, selector| {
            custom("v1beta1", "n", subject, metric, selector).replace("/apis/custom.metrics.k8s.io/v1beta1/", "")
        };
        let table = [
            (resource("n", "a in (b)"), "/apis/metrics.k8s.io/v1beta1/namespaces/n/pods?labelSelector=a+in+%28b%29"),
            (external("n", "A|b c?", ""), "/apis/external.metrics.k8s.io/v1beta1/namespaces/n/a%7Cb%20c%3F"),
            (
                of(Subject::Pods("a=b"), "Job:rate", "q=A"),
                "namespaces/n/pods/%2A/Job:rate?labelSelector=a%3Db&metricLabelSelector=q%3DA",
            ),
            (of(Subject::Object(PODS, "p"), "m", ""), "namespaces/n/pods/p/m"),
            (of(Subject::Object(DEPLOYMENTS, "d"), "m", ""), "namespaces/n/deployments.apps/d/m"),
            (of(Subject::Object(NAMESPACES, "other"), "m", "q"), "namespaces/n/metrics/m?metricLabelSelector=q"),
            (of(Subject::Object(PODS, "../../x"), "m", ""), "namespaces/n/pods/..%2F..%2Fx/m"),
        ];
        for (target, expected) in table {
            assert_eq!(target, expected);
        }
    }

    #[test]
    fn the_first_known_version_is_asked() {
        let table = [("v1beta1 v1beta2", Some("v1beta1")), ("v1 v1beta2 v1beta1", Some("v1beta2")), ("v1", None)];
        for (served, expected) in table {
            let served: Vec<String> = served.split(' ').map(str::to_owned).collect();
            assert_eq!(custom_version(&served), expected);
        }
    }
}
