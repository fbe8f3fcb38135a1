//! Enforces `kubernetes.io/enforce-mountable-secrets`: pods may use only the `secrets` and `imagePullSecrets` that
//! their service account lists.

use std::collections::BTreeSet;

use apimachinery::meta;
use apimachinery::strconv::parse_bool;
use serde_json::Value;

use api_resources::strategy::tree::{at, items, str_at};

const ENFORCED: &str = "kubernetes.io/enforce-mountable-secrets";

/// Container lists to check on create, each with its name in messages.
pub const ON_CREATE: &[(&str, &str)] = &[("initContainers", "init container"), ("containers", "container")];
/// Container lists to check on an update of `ephemeralcontainers`.
pub const ON_UPDATE: &[(&str, &str)] = &[("ephemeralContainers", "ephemeral container")];

/// Describes the first secret reference that the account does not allow. Volumes and image pull secrets are checked
/// only on create.
pub fn forbidden_reference(pod: &Value, account: &Value, lists: &[(&str, &str)]) -> Option<String> {
    if meta::annotation(account, ENFORCED).and_then(parse_bool) != Some(true) {
        return None;
    }
    let named = |list: &str| -> BTreeSet<String> {
        items(account, &[list]).iter().map(|s| str_at(s, &["name"]).to_owned()).collect()
    };
    let secrets = named("secrets");
    let pulls = named("imagePullSecrets");
    let owner = meta::name(account);
    let not = |subject: String, kind: &str| {
        Some(format!("{subject} is not allowed because service account {owner} does not reference that {kind}"))
    };
    let is_create = lists == ON_CREATE;
    let volumes = items(pod, &["spec", "volumes"]).iter().filter(|_| is_create);
    for secret in volumes.filter_map(|v| Some(str_at(at(v, &["secret"])?, &["secretName"]))) {
        if !secrets.contains(secret) {
            return not(format!("volume with secret.secretName={secret:?}"), "secret");
        }
    }
    for (list, subject) in lists {
        for container in items(pod, &["spec", list]) {
            if let Some((by, secret)) =
                env_secrets(container).into_iter().find(|(_, secret)| !secrets.contains(*secret))
            {
                let name = str_at(container, &["name"]);
                return not(format!("{subject} {name} with {by} referencing secret.secretName={secret:?}"), "secret");
            }
        }
    }
    let mut requested = items(pod, &["spec", "imagePullSecrets"]).iter().filter(|_| is_create).enumerate();
    let (i, pull) = requested.find(|(_, pull)| !pulls.contains(str_at(pull, &["name"])))?;
    not(format!("imagePullSecrets[{i}].name={:?}", str_at(pull, &["name"])), "imagePullSecret")
}

/// Returns (reference, secret name) for each secret in a container's environment.
fn env_secrets(container: &Value) -> Vec<(String, &str)> {
    let one = |e| {
        Some((format!("envVar {}", str_at(e, &["name"])), str_at(at(e, &["valueFrom", "secretKeyRef"])?, &["name"])))
    };
    let all = |e| Some(("envFrom".to_owned(), str_at(at(e, &["secretRef"])?, &["name"])));
    let env = items(container, &["env"]).iter().filter_map(one);
    env.chain(items(container, &["envFrom"]).iter().filter_map(all)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_service_account_secrets_are_allowed() {
        let account = |value: &str| {
            json!({"metadata": {"name": "lim", "annotations": {ENFORCED: value}},
            "secrets": [{"name": "s"}], "imagePullSecrets": [{"name": "p"}]})
        };
        let env = |secret: &str| json!({"name": "X", "valueFrom": {"secretKeyRef": {"name": secret, "key": "k"}}});
        let table = [
            (
                json!({"volumes": [{"secret": {"secretName": "s"}}], "imagePullSecrets": [{"name": "p"}], "containers": [{"name": "a", "env": [env("s")]}]}),
                ON_CREATE,
                "",
            ),
            (
                json!({"volumes": [{"emptyDir": {}}, {"secret": {"secretName": "t"}}]}),
                ON_CREATE,
                "volume with secret.secretName=\"t\"",
            ),
            (
                json!({"containers": [{"name": "a", "env": [{"name": "Y", "value": ""}, env("t")]}]}),
                ON_CREATE,
                "container a with envVar X referencing secret.secretName=\"t\"",
            ),
            (
                json!({"initContainers": [{"name": "i", "envFrom": [{"secretRef": {"name": "t"}}]}]}),
                ON_CREATE,
                "init container i with envFrom referencing secret.secretName=\"t\"",
            ),
            (
                json!({"ephemeralContainers": [{"name": "e", "env": [env("t")]}]}),
                ON_UPDATE,
                "ephemeral container e with envVar X referencing secret.secretName=\"t\"",
            ),
            (json!({"volumes": [{"secret": {"secretName": "t"}}]}), ON_UPDATE, ""),
        ];
        for (spec, lists, want) in table {
            let pod = json!({"spec": spec});
            let want = (!want.is_empty())
                .then(|| format!("{want} is not allowed because service account lim does not reference that secret"));
            assert_eq!(forbidden_reference(&pod, &account("true"), lists), want, "{pod}");
            assert_eq!(forbidden_reference(&pod, &account("false"), lists), None);
        }
        let pod = json!({"spec": {"imagePullSecrets": [{"name": "p"}, {"name": "s"}]}});
        let want = "imagePullSecrets[1].name=\"s\" is not allowed because service account lim does not reference that imagePullSecret";
        assert_eq!(forbidden_reference(&pod, &account("true"), ON_CREATE).as_deref(), Some(want));
    }
}
