//! Default API Priority and Fairness configuration, as upstream has it. Pure data.

use serde_json::{Value, json};

/// Levels and schemas of these names have a fixed spec.
pub const MANDATORY: [&str; 2] = ["exempt", "catch-all"];

/// A limited level: name, shares, lendable percent and, if it queues, (queues, hand size, queue length limit).
type Limited = (&'static str, u32, u32, Option<(u32, u32, u32)>);

const LEVELS: [Limited; 7] = [
    ("catch-all", 5, 0, None),
    ("global-default", 20, 50, Some((128, 6, 50))),
    ("leader-election", 10, 0, Some((16, 4, 50))),
    ("node-high", 40, 25, Some((64, 6, 50))),
    ("system", 30, 33, Some((64, 6, 50))),
    ("workload-high", 40, 50, Some((128, 6, 50))),
    ("workload-low", 100, 90, Some((128, 6, 50))),
];

pub fn priority_levels() -> Vec<Value> {
    let limited = LEVELS.iter().map(|(name, shares, lendable, queues)| {
        let response = match queues {
            Some((queues, hand, length)) => {
                json!({"type": "Queue", "queuing": {"queues": queues, "handSize": hand, "queueLengthLimit": length}})
            }
            None => json!({"type": "Reject"}),
        };
        let body = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response});
        object("PriorityLevelConfiguration", name, json!({"type": "Limited", "limited": body}))
    });
    let exempt = json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}});
    std::iter::once(object("PriorityLevelConfiguration", "exempt", exempt)).chain(limited).collect()
}

/// Compact description of a default FlowSchema.
struct Schema {
    name: &'static str,
    level: &'static str,
    precedence: u32,
    /// Distinguisher method; if empty, all requests form one flow.
    distinguisher: &'static str,
    users: &'static [&'static str],
    groups: &'static [&'static str],
    /// Service accounts of kube-system.
    accounts: &'static [&'static str],
    scope: Scope,
}

enum Scope {
    Everything,
    /// Non-resource URLs, with the verb `get`.
    Paths(&'static [&'static str]),
    /// Resource rules as (verbs, group, resources, scope).
    Resources(&'static [(&'static [&'static str], &'static str, &'static [&'static str], ResourceScope)]),
}

#[derive(Clone, Copy, PartialEq)]
enum ResourceScope {
    /// Objects in any namespace.
    Namespaces,
    /// Cluster-scoped objects as well.
    Cluster,
}

const MANAGER: &str = "system:kube-controller-manager";
const SCHEDULER: &str = "system:kube-scheduler";
const EVERYBODY: &[&str] = &["system:unauthenticated", "system:authenticated"];
const ELECT: &[&str] = &["get", "create", "update"];
const LEASES: &str = "coordination.k8s.io";
const BASE: Schema = Schema {
    name: "",
    level: "",
    precedence: 0,
    distinguisher: "ByUser",
    users: &[],
    groups: &[],
    accounts: &[],
    scope: Scope::Everything,
};

const SCHEMAS: [Schema; 13] = [
    Schema { name: "exempt", level: "exempt", precedence: 1, distinguisher: "", groups: &["system:masters"], ..BASE },
    Schema {
        name: "probes",
        level: "exempt",
        precedence: 2,
        distinguisher: "",
        groups: EVERYBODY,
        scope: Scope::Paths(&["/healthz", "/readyz", "/livez"]),
        ..BASE
    },
    Schema {
        name: "system-leader-election",
        level: "leader-election",
        precedence: 100,
        users: &[MANAGER, SCHEDULER],
        accounts: &["*"],
        scope: Scope::Resources(&[(ELECT, LEASES, &["leases"], ResourceScope::Namespaces)]),
        ..BASE
    },
    Schema {
        name: "endpoint-controller",
        level: "workload-high",
        precedence: 150,
        users: &[MANAGER],
        accounts: &["endpoint-controller", "endpointslicemirroring-controller"],
        scope: Scope::Resources(&[(ELECT, "", &["endpoints"], ResourceScope::Namespaces)]),
        ..BASE
    },
    Schema {
        name: "workload-leader-election",
        level: "leader-election",
        precedence: 200,
        accounts: &["*"],
        scope: Scope::Resources(&[
            (ELECT, "", &["endpoints", "configmaps"], ResourceScope::Namespaces),
            (ELECT, LEASES, &["leases"], ResourceScope::Namespaces),
        ]),
        ..BASE
    },
    Schema {
        name: "system-node-high",
        level: "node-high",
        precedence: 400,
        groups: &["system:nodes"],
        scope: Scope::Resources(&[
            (&["*"], "", &["nodes", "nodes/status"], ResourceScope::Cluster),
            (&["*"], LEASES, &["leases"], ResourceScope::Namespaces),
        ]),
        ..BASE
    },
    Schema { name: "system-nodes", level: "system", precedence: 500, groups: &["system:nodes"], ..BASE },
    Schema {
        name: "kube-controller-manager",
        level: "workload-high",
        precedence: 800,
        distinguisher: "ByNamespace",
        users: &[MANAGER],
        ..BASE
    },
    Schema {
        name: "kube-scheduler",
        level: "workload-high",
        precedence: 800,
        distinguisher: "ByNamespace",
        users: &[SCHEDULER],
        ..BASE
    },
    Schema {
        name: "kube-system-service-accounts",
        level: "workload-high",
        precedence: 900,
        distinguisher: "ByNamespace",
        accounts: &["*"],
        ..BASE
    },
    Schema {
        name: "service-accounts",
        level: "workload-low",
        precedence: 9000,
        groups: &["system:serviceaccounts"],
        ..BASE
    },
    Schema { name: "global-default", level: "global-default", precedence: 9900, groups: EVERYBODY, ..BASE },
    Schema { name: "catch-all", level: "catch-all", precedence: 10_000, groups: EVERYBODY, ..BASE },
];

pub fn flow_schemas() -> Vec<Value> {
    SCHEMAS.iter().map(Schema::object).collect()
}

impl Schema {
    fn object(&self) -> Value {
        let users = self.users.iter().map(|u| json!({"kind": "User", "user": {"name": u}}));
        let groups = self.groups.iter().map(|g| json!({"kind": "Group", "group": {"name": g}}));
        let account =
            |a: &&str| json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": a}});
        let subjects: Vec<Value> = users.chain(groups).chain(self.accounts.iter().map(account)).collect();
        let mut rule = self.scope.rules();
        rule["subjects"] = json!(subjects);
        let mut spec = json!({"matchingPrecedence": self.precedence, "priorityLevelConfiguration": {"name": self.level}, "rules": [rule]});
        if !self.distinguisher.is_empty() {
            spec["distinguisherMethod"] = json!({"type": self.distinguisher});
        }
        object("FlowSchema", self.name, spec)
    }
}

impl Scope {
    fn rules(&self) -> Value {
        match self {
            Scope::Everything => json!({
                "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": true}],
                "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
            }),
            Scope::Paths(paths) => json!({"nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": paths}]}),
            Scope::Resources(rules) => {
                let one = |(verbs, group, resources, reach): &(_, _, _, ResourceScope)| {
                    let mut rule =
                        json!({"verbs": verbs, "apiGroups": [group], "resources": resources, "namespaces": ["*"]});
                    if *reach == ResourceScope::Cluster {
                        rule["clusterScope"] = json!(true);
                    }
                    rule
                };
                json!({"resourceRules": rules.iter().map(one).collect::<Vec<Value>>()})
            }
        }
    }
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// Returns the required spec of a mandatory object. `spec.exempt` is taken from `spec`, since administrators may change
/// it.
pub fn fixed_spec(kind: &str, name: &str, spec: &Value) -> Option<Value> {
    let all = if kind == "FlowSchema" { flow_schemas() } else { priority_levels() };
    let found = all.into_iter().find(|o| o["metadata"]["name"] == name && MANDATORY.contains(&name))?;
    let mut fixed = found["spec"].clone();
    if let (Some(own), true) = (spec.get("exempt").filter(|e| e.is_object()), fixed.get("exempt").is_some()) {
        fixed["exempt"] = own.clone();
    }
    Some(fixed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::flow;

    #[test]
    fn defaults_are_valid_and_complete() {
        let kinds = [(&flow::FLOW_SCHEMA, flow_schemas()), (&flow::PRIORITY_LEVEL, priority_levels())];
        for (kind, objects) in kinds {
            for object in objects {
                let mut defaulted = object.clone();
                (kind.defaults)(&mut defaulted);
                assert_eq!(defaulted, object, "as stored, so that a restart writes nothing");
                assert_eq!(kind.validate_create(&object), [], "{object}");
            }
        }
    }

    #[test]
    fn mandatory_specs_are_fixed() {
        let mut exempt = json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 5, "lendablePercent": 50}});
        assert_eq!(fixed_spec("PriorityLevelConfiguration", "exempt", &exempt), Some(exempt.clone()));
        exempt["type"] = json!("Limited");
        assert_ne!(fixed_spec("PriorityLevelConfiguration", "exempt", &exempt), Some(exempt));
        assert_eq!(fixed_spec("FlowSchema", "probes", &json!({})), None);
    }
}
