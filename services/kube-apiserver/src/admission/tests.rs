use serde_json::{Value, json};

use super::{service_account, tolerations};

#[test]
fn pods_get_a_token_where_the_field_expects_it() {
    let mut pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b", "volumeMounts": [
        {"name": "own", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}]}]}});
    service_account::apply(&mut pod, &json!({"imagePullSecrets": [{"name": "s"}]}));
    let volume = &pod["spec"]["volumes"][0];
    let name = volume["name"].as_str().expect("name");
    assert!(name.starts_with("kube-api-access-") && name.len() == "kube-api-access-".len() + 5);
    assert_eq!(volume["projected"]["sources"][0]["serviceAccountToken"]["expirationSeconds"], 3607);
    assert_eq!(pod["spec"]["containers"][0]["volumeMounts"][0]["name"], name);
    assert_eq!(pod["spec"]["containers"][1]["volumeMounts"].as_array().map(Vec::len), Some(1));
    assert_eq!(pod["spec"]["imagePullSecrets"], json!([{"name": "s"}]));
    for (own, theirs) in [(json!(false), Value::Null), (Value::Null, json!(false)), (json!(false), json!(true))] {
        let mut pod = json!({"spec": {"automountServiceAccountToken": own, "containers": [{"name": "a"}]}});
        service_account::apply(&mut pod, &json!({"automountServiceAccountToken": theirs}));
        assert!(pod["spec"].get("volumes").is_none());
    }
}

#[test]
fn the_table_of_flags_lists_these_plugins() {
    use component_flags::admission::{PLUGINS as LISTED, State};
    let listed = LISTED.iter().filter(|(_, state)| matches!(state, State::On | State::Off | State::Required));
    let mut own: Vec<_> = super::PLUGINS.iter().map(|plugin| (plugin.name(), plugin.is_enabled_by_default())).collect();
    own.sort_unstable();
    assert_eq!(own, listed.map(|(name, state)| (*name, *state != State::Off)).collect::<Vec<_>>());
}

#[test]
fn upstreams_default_plugins_run_in_its_order() {
    // All but PodGroupProtection, whose API is off.
    let upstream = "NamespaceLifecycle LimitRanger ServiceAccount TaintNodesByCondition PodSecurity Priority \
        DefaultTolerationSeconds DefaultStorageClass StorageObjectInUseProtection PersistentVolumeClaimResize \
        RuntimeClass CertificateApproval CertificateSigning ClusterTrustBundleAttest CertificateSubjectRestriction \
        DefaultIngressClass PodTopologyLabels NodeDeclaredFeatureValidator PodResizeValidator MutatingAdmissionPolicy \
        MutatingAdmissionWebhook ValidatingAdmissionPolicy ValidatingAdmissionWebhook ResourceQuota";
    let mut own = super::PLUGINS.iter().filter(|plugin| plugin.is_enabled_by_default());
    for name in upstream.split(' ') {
        assert!(own.any(|plugin| plugin.name() == name), "{name}");
    }
}

#[test]
fn tolerations_are_added_once() {
    let mut pod = json!({"spec": {"tolerations": [{"key": "node.kubernetes.io/not-ready", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}]}});
    tolerations::apply(&mut pod, [30, 300]);
    tolerations::apply(&mut pod, [30, 300]);
    let list = pod["spec"]["tolerations"].as_array().expect("list");
    assert_eq!((list.len(), &list[0]["tolerationSeconds"], &list[1]["tolerationSeconds"]), (2, &json!(5), &json!(300)));
    let mut all = json!({"spec": {"tolerations": [{"operator": "Exists"}]}});
    tolerations::apply(&mut all, [30, 300]);
    assert_eq!(all["spec"]["tolerations"].as_array().map(Vec::len), Some(1));
}
