//! Tests the limits on the work that one tenant can cause.

use gateway_class::NGINX_PREFIX;
use serde_json::{Value, json};

use super::Plan;

fn ingress(annotations: &[(&str, &str)]) -> Value {
    let annotations: Value = annotations.iter().map(|(name, text)| (format!("{NGINX_PREFIX}{name}"), *text)).collect();
    json!({"metadata": {"annotations": annotations}, "spec": {"rules": [{"host": "a.test"}]}})
}

fn names(start: &str, count: usize) -> String {
    (0..count).map(|number| format!("{start}{number}")).collect::<Vec<_>>().join(",")
}

#[test]
fn the_ingresses_of_a_host_share_its_limit_of_aliases() {
    let ingresses = ["a", "b", "a"].map(|start| ingress(&[("server-alias", names(start, 60).as_str())]));
    let plan = Plan::new(ingresses.iter().map(|object| (object, "nginx")));
    assert_eq!(plan.hosts["a.test"].aliases.len(), 100);
    assert_eq!(plan.ingresses.iter().map(|each| each.findings.len()).collect::<Vec<_>>(), [0, 1, 0]);
}

#[test]
fn too_many_headers_of_an_identity_close_the_ingress() {
    for (count, is_closed) in [(64, false), (65, true)] {
        let object = ingress(&[("auth-url", "http://b.test"), ("auth-response-headers", names("x", count).as_str())]);
        assert_eq!(Plan::new([(&object, "nginx")]).ingresses[0].is_closed, is_closed);
    }
}
