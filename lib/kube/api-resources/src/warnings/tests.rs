use super::*;
use crate::registry::Registry;
use serde_json::json;

fn warnings_of(group: &str, plural: &str, object: &Value, old: Option<&Value>) -> Vec<String> {
    on_write(Registry::builtin().lookup(group, "v1", plural).expect("a row"), None, object, old)
}

#[test]
fn every_row_is_a_resource() {
    assert!(TABLE.iter().all(|r| Registry::builtin().lookup(r.group, "v1", r.plural).is_some()));
    assert!(DEPRECATED.iter().all(|d| Registry::builtin().lookup(d.group, d.version, d.plural).is_some()));
    assert!(deprecation("", "v1", "endpoints").is_some() && deprecation("", "v1", "pods").is_none());
}

#[test]
fn unsupported_pod_features_warn() {
    let cases = [
        (
            json!({"containers": [{"name": "a", "env": [{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]}]}),
            vec![
                r#"spec.containers[0].env[1]: hides previous definition of "A", which may be dropped when using apply"#,
            ],
        ),
        (
            json!({"containers": [{"name": "a", "env": [{"name": "A", "value": "1"}, {"name": "A", "value": "$(A)2"}]}]}),
            vec![],
        ),
        (
            json!({"nodeSelector": {"beta.kubernetes.io/os": "linux"}}),
            vec![r#"spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use "kubernetes.io/os" instead"#],
        ),
        (
            json!({"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [{"key": "node-role.kubernetes.io/master"}]}]}}}}),
            vec![
                r#"spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].key: node-role.kubernetes.io/master is use "node-role.kubernetes.io/control-plane" instead"#,
            ],
        ),
        (
            json!({"containers": [{"name": "a", "resources": {"requests": {"memory": "0.5", "cpu": "0.5"}}}]}),
            vec![
                r#"spec.containers[0].resources.requests[memory]: fractional byte value "500m" is invalid, must be an integer"#,
            ],
        ),
        (
            json!({"terminationGracePeriodSeconds": -1}),
            vec![
                "spec.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be treated as 1",
            ],
        ),
        (
            json!({"hostAliases": [{"ip": "1.1.1.1"}, {"ip": "1.1.1.1"}], "imagePullSecrets": [{"name": "a"}, {"name": "a"}, {}]}),
            vec![
                r#"spec.hostAliases[1].ip: duplicate ip "1.1.1.1""#,
                r#"spec.imagePullSecrets[1].name: duplicate name "a""#,
                r#"spec.imagePullSecrets[2].name: invalid empty name """#,
            ],
        ),
        (
            json!({"containers": [{"name": "a", "ports": [{"containerPort": 80, "protocol": "TCP"}, {"containerPort": 80, "protocol": "UDP"}]},
                {"name": "b", "ports": [{"containerPort": 80, "protocol": "TCP"}, {"containerPort": 80, "protocol": "TCP", "hostPort": 80}]}]}),
            vec![
                "spec.containers[1].ports[0]: duplicate port definition with spec.containers[0].ports[0]",
                "spec.containers[1].ports[1]: overlapping port definition with spec.containers[0].ports[0]",
                "spec.containers[1].ports[1]: overlapping port definition with spec.containers[1].ports[0]",
            ],
        ),
        (
            json!({"volumes": [{"name": "v", "gitRepo": {}}, {"name": "w", "storageos": {}}]}),
            vec![
                "spec.volumes[0].gitRepo: deprecated in v1.11, and disabled by default in v1.33+",
                "spec.volumes[1].storageOS: deprecated in v1.22, non-functional in v1.25+",
            ],
        ),
    ];
    for (spec, want) in cases {
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        assert_eq!(warnings_of("", "pods", &pod, None), want);
        assert!(warnings_of("", "pods", &pod, Some(&pod)).is_empty(), "not when it changes");
    }
}

#[test]
fn terms_without_a_selector_match_nothing() {
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"affinity": {"podAffinity": {REQUIRED: [{"topologyKey": "a"}]}}}});
    let want = "spec.affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].labelSelector: a null labelSelector results in matching no pod";
    assert_eq!(warnings_of("", "pods", &pod, None), [want]);
}

#[test]
fn ignored_annotations_warn() {
    let annotated = json!({"metadata": {"name": "p", "annotations": {"scheduler.alpha.kubernetes.io/critical-pod": "",
        "container.seccomp.security.alpha.kubernetes.io/c": "x"}}, "spec": {"containers": [{"name": "c"}]}});
    assert_eq!(
        warnings_of("", "pods", &annotated, None),
        [
            r#"metadata.annotations[scheduler.alpha.kubernetes.io/critical-pod]: non-functional in v1.16+; use the "priorityClassName" field instead"#,
            r#"metadata.annotations[container.seccomp.security.alpha.kubernetes.io/c]: non-functional in v1.27+; use the "seccompProfile" field instead"#,
        ]
    );
}

#[test]
fn template_profile_annotations_warn() {
    let set = |name: &str, fields: Value| {
        let annotations = json!({"container.apparmor.security.beta.kubernetes.io/c": "unconfined"});
        let mut spec = json!({"containers": [{"name": name}]});
        spec.as_object_mut().expect("a map").extend(fields.as_object().cloned().unwrap_or_default());
        json!({"metadata": {"name": "web"}, "spec": {"template": {"metadata": {"annotations": annotations}, "spec": spec}}})
    };
    let common = json!({"securityContext": {"appArmorProfile": {"type": "RuntimeDefault"}}});
    let want = r#"spec.template.metadata.annotations[container.apparmor.security.beta.kubernetes.io/c]: deprecated since v1.30; use the "appArmorProfile" field instead"#;
    assert_eq!(warnings_of("apps", "deployments", &set("c", json!({})), None), [want]);
    assert!(warnings_of("apps", "deployments", &set("other", json!({})), None).is_empty());
    assert!(warnings_of("apps", "deployments", &set("c", common), None).is_empty());
}

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

#[test]
fn templates_warn_only_on_change() {
    let web = |generation: i64| json!({"metadata": {"name": "web", "generation": generation}, "spec": {"template": {"spec": {"terminationGracePeriodSeconds": -1}}}});
    let want = "spec.template.spec.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be treated as 1";
    assert_eq!(warnings_of("apps", "deployments", &web(1), None), [want]);
    assert_eq!(warnings_of("apps", "deployments", &web(2), Some(&web(1))), [want]);
    assert!(warnings_of("apps", "deployments", &web(1), Some(&web(1))).is_empty());
    let name = json!({"metadata": {"name": "a.b"}, "spec": {}});
    let start = "metadata.name: this is used in Pod names and hostnames, which can result in surprising behavior; a DNS label is recommended: [";
    assert!(warnings_of("batch", "cronjobs", &name, None)[0].starts_with(start));
    let registry = Registry::builtin();
    let res = registry.lookup("apps", "v1", "deployments").expect("a row");
    assert!(on_write(res, Some("status"), &web(1), None).is_empty(), "not by the status");
}

#[test]
fn warnings_for_other_kinds() {
    let cases = [
        (
            "networking.k8s.io",
            "ingresses",
            json!({"metadata": {"annotations": {"kubernetes.io/ingress.class": "x"}}}),
            vec![
                r#"annotation "kubernetes.io/ingress.class" is deprecated, please use 'spec.ingressClassName' instead"#,
            ],
        ),
        (
            "",
            "services",
            json!({"spec": {"type": "ClusterIP", "clusterIP": "None", "sessionAffinity": "ClientIP", "externalName": "x"}}),
            vec![
                "spec.SessionAffinity is ignored for headless services",
                r#"spec.externalName is ignored when spec.type is not "ExternalName""#,
            ],
        ),
        (
            "",
            "services",
            json!({"spec": {"type": "ClusterIP", "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "externalIPs": ["1.2.3.004", "::ffff:1.2.3.4", "2001:DB8::1", "2001:db8::1"]}}),
            vec![
                r#"spec.externalIPs[0]: non-standard IP address "1.2.3.004" is invalid: use "1.2.3.4""#,
                r#"spec.externalIPs[1]: non-standard IP address "::ffff:1.2.3.4" is invalid: use "1.2.3.4""#,
                r#"spec.externalIPs[2]: IPv6 address "2001:DB8::1" should be in RFC 5952 canonical format ("2001:db8::1")"#,
                "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
            ],
        ),
        (
            "",
            "persistentvolumeclaims",
            json!({"spec": {"resources": {"requests": {"storage": "1500m"}}}}),
            vec![r#"spec.resources.requests[storage]: fractional byte value "1500m" is invalid, must be an integer"#],
        ),
        (
            "",
            "endpoints",
            json!({"subsets": [{"addresses": [{"ip": "01.2.3.4"}]}]}),
            vec![r#"subsets[0].addresses[0].ip: non-standard IP address "01.2.3.4" is invalid: use "1.2.3.4""#],
        ),
        (
            "",
            "endpoints",
            json!({"metadata": {"labels": {"endpoints.kubernetes.io/managed-by": "endpoint-controller"}}, "subsets": [{"addresses": [{"ip": "01.2.3.4"}]}]}),
            vec![],
        ),
        ("", "configmaps", json!({}), vec![]),
    ];
    for (group, plural, object, want) in cases {
        assert_eq!(warnings_of(group, plural, &object, None), want, "{plural}");
    }
}
