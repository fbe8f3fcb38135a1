//! Tests the limits on the work that one tenant's Ingresses can cause. A [`Plan`] is the routing that results from the
//! ingress-nginx annotations, and its *findings* are the problems that are reported for an Ingress.

use gateway_class::NGINX_PREFIX;
use serde_json::{Value, json};

use super::Plan;

fn plan(ingresses: &[Value]) -> Plan<'_> {
    // The plan borrows its `Owners` and `Patterns`, so empty ones are leaked to outlive this function.
    Plan::new(ingresses.iter().map(|object| (object, "nginx")), Box::leak(Box::default()), Box::leak(Box::default()))
}

/// Builds an Ingress for the host `a.test`. The names of the annotations are given without the ingress-nginx prefix.
fn ingress(annotations: &[(&str, &str)]) -> Value {
    let annotations: Value = annotations.iter().map(|(name, text)| (format!("{NGINX_PREFIX}{name}"), *text)).collect();
    json!({"metadata": {"annotations": annotations}, "spec": {"rules": [{"host": "a.test"}]}})
}

/// Returns the comma-separated list `{prefix}0,{prefix}1,…` with `count` items.
fn names(prefix: &str, count: usize) -> String {
    (0..count).map(|number| format!("{prefix}{number}")).collect::<Vec<_>>().join(",")
}

#[test]
fn the_ingresses_of_a_host_share_its_limit_of_aliases() {
    // The second Ingress exceeds the limit of 100. The third repeats the first one's aliases, which adds nothing.
    let ingresses = ["a", "b", "a"].map(|prefix| ingress(&[("server-alias", names(prefix, 60).as_str())]));
    let plan = plan(&ingresses);
    assert_eq!(plan.hosts["a.test"].aliases.len(), 100);
    assert_eq!(plan.ingresses.iter().map(|each| each.findings.len()).collect::<Vec<_>>(), [0, 1, 0]);
}

#[test]
fn too_many_auth_response_headers_close_the_ingress() {
    // The limit is 64 headers. A closed Ingress answers all requests with status 500.
    for (count, is_closed) in [(64, false), (65, true)] {
        let object = ingress(&[("auth-url", "http://b.test"), ("auth-response-headers", names("x", count).as_str())]);
        assert_eq!(plan(&[object]).ingresses[0].is_closed, is_closed);
    }
}

#[test]
fn patterns_that_are_too_many_to_compare_go_after_the_restricted_paths() {
    // Ingress 0 has 200 regular expressions as paths, and Ingress 1 has 1,000 paths with an access restriction. The
    // planner checks whether a pattern could match a restricted path. Patterns that begin with `/open` cannot, and need
    // no search. The other patterns are searched against each path, which exceeds the limit `MAX_ORDER_STEPS`.
    for (prefix, is_over_budget) in [("/open", false), ("/", true)] {
        let mut ingresses = [ingress(&[("use-regex", "true")]), ingress(&[("denylist-source-range", "192.0.2.1")])];
        let paths = [names(&format!("{prefix}(first|second)/[a-z]+/page"), 200), names("/restricted/area", 1000)];
        for (ingress, paths) in ingresses.iter_mut().zip(paths) {
            ingress["spec"]["rules"][0]["http"]["paths"] = paths.split(',').map(|path| json!({"path": path})).collect();
        }
        let plan = plan(&ingresses);
        assert_eq!(plan.ingresses[0].findings.iter().any(|finding| finding.reason == "OverBudget"), is_over_budget);
        // The first location that matches wins, so patterns that could not be checked must come last.
        assert_eq!(plan.hosts["a.test"].locations.last().unwrap().ingress == 0, is_over_budget);
    }
}

/// The input is a path, and then one annotation on each line. The closure returns whether the Ingress was accepted.
#[test]
fn fuzz_ingress() {
    let seeds = [
        "/a(/|$)(.*)\nrewrite-target=/$2\nserver-alias=b.test,*.c.test\nproxy-body-size=8m\napp-root=/a",
        "/a/\nauth-url=https://b.test:8443/c?d=${host}\nauth-signin=/in\nallowlist-source-range=10.0.0.0/8,::1",
        "/\nenable-cors=true\ncors-allow-origin=https://*.test\naffinity=cookie\nlimit-rps=5",
    ];
    fuzzing::check_text(1000, &seeds, |text| {
        let annotations: Vec<_> = text.lines().skip(1).filter_map(|line| line.split_once('=')).collect();
        let mut object = ingress(&annotations);
        object["spec"]["rules"][0]["http"]["paths"] = json!([{"path": text.lines().next()}]);
        !Plan::new([(&object, "nginx")], &Default::default(), &Default::default()).ingresses[0].is_closed
    });
}
