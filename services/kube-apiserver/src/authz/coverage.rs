//! Whether the rules that a user holds cover those of a role. Pure.
//!
//! A rule grants the product of its lists, so a small role can stand for billions of permissions. Upstream lists them
//! all. Here a rule is broken down only if no single held rule covers it, and work and answer are bounded.

use super::rbac::{Resolved, Rule, covers_path, weight};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// Trying a held rule takes one step, and looking an item up in it takes the item's [`weight`].
const MAX_STEPS: usize = 2_000_000;
/// The weight of missing permissions that ends the search. Those of any built-in role fit.
const MAX_MISSING: usize = 10_000;
const MAX_MESSAGE_BYTES: usize = 32 << 10;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CoverageError {
    #[error("is attempting to grant RBAC permissions not currently held:\n{0}")]
    NotHeld(String),
    #[error(
        "is attempting to grant or holds too many RBAC permissions to check for escalation: use smaller roles, \
         or rules that each lie within one held rule, or ask for the verb \"escalate\" or \"bind\""
    )]
    TooLarge,
}

/// A rule or a part of it, in the order of [`Rule::lists`].
type Lists<'a> = [&'a [String]; 5];
type Held<'a> = [BTreeSet<&'a str>; 5];

/// Succeeds if `own` grants everything that `requested` does.
pub fn check(own: &Resolved<'_>, requested: &[Rule]) -> Result<(), CoverageError> {
    check_within(own, requested, MAX_STEPS)
}

fn check_within(own: &Resolved<'_>, requested: &[Rule], steps: usize) -> Result<(), CoverageError> {
    let held = own.rules.iter().map(|rule| rule.lists().map(|list| list.iter().map(String::as_str).collect()));
    let mut search = Search { held: held.collect(), last: 0, steps: Cell::new(steps), missing: Vec::new() };
    let finished = search.run(requested).is_some();
    match search.missing.is_empty() {
        true if finished => Ok(()),
        false if !own.incomplete => Err(CoverageError::NotHeld(describe(&search.missing, finished))),
        _ => Err(CoverageError::TooLarge),
    }
}

struct Search<'a> {
    held: Vec<Held<'a>>,
    /// The held rule that matched last. The next match is mostly the same or the following one.
    last: usize,
    /// The steps that are left.
    steps: Cell<usize>,
    missing: Vec<Lists<'a>>,
}

impl<'a> Search<'a> {
    /// Collects the missing permissions. `None` if a limit stops that.
    fn run(&mut self, requested: &'a [Rule]) -> Option<()> {
        let mut room = MAX_MISSING;
        for rule in requested {
            if self.holds(rule.lists())? {
                continue;
            }
            for piece in break_down(rule) {
                if !self.holds(piece)? {
                    self.missing.push(piece);
                    room = room.checked_sub(piece.into_iter().flatten().map(|item| weight(item)).sum())?;
                }
            }
        }
        Some(())
    }

    /// Tells whether a single held rule grants all of `wanted`. `None` if the steps run out.
    fn holds(&mut self, wanted: Lists<'_>) -> Option<bool> {
        for at in (self.last..self.held.len()).chain(0..self.last) {
            let covered = self.covers(&self.held[at], wanted);
            if !self.spend(1) {
                return None;
            }
            if covered {
                self.last = at;
                return Some(true);
            }
        }
        Some(false)
    }

    fn spend(&self, steps: usize) -> bool {
        self.steps.set(self.steps.get().saturating_sub(steps));
        self.steps.get() > 0
    }

    fn covers(&self, own: &Held<'_>, [groups, resources, verbs, names, paths]: Lists<'_>) -> bool {
        let [own_groups, own_resources, own_verbs, own_names, own_paths] = own;
        let all = |list: &[String], has: &dyn Fn(&str) -> bool| list.iter().all(|it| self.spend(weight(it)) && has(it));
        let any_parent = |resource: &str| {
            resource.split_once('/').is_some_and(|(_, sub)| own_resources.contains(["*/", sub].concat().as_str()))
        };
        let has_prefix =
            |path: &str| own_paths.iter().take_while(|own| self.spend(weight(own))).any(|own| covers_path(own, path));
        (own_groups.contains("*") || all(groups, &|group| own_groups.contains(group)))
            && (own_resources.contains("*") || all(resources, &|it| own_resources.contains(it) || any_parent(it)))
            && (own_verbs.contains("*") || all(verbs, &|verb| own_verbs.contains(verb)))
            && all(paths, &|path| own_paths.contains(path) || has_prefix(path))
            && (own_names.is_empty()
                || (!names.is_empty() && paths.is_empty() && all(names, &|name| own_names.contains(name))))
    }
}

/// Splits a rule into pieces with one verb and one resource or path.
fn break_down(rule: &Rule) -> impl Iterator<Item = Lists<'_>> {
    const NONE: &[String] = &[];
    // Validation comes later. Without verbs, the loops would run through all pairs and yield nothing to count.
    let [groups, resources, verbs, names, paths] = if rule.verbs.is_empty() { [NONE; 5] } else { rule.lists() };
    let of_resources = pairs(groups, resources).flat_map(move |[group, resource]| {
        let names = names.chunks(1).chain(names.is_empty().then_some(NONE));
        verbs.chunks(1).flat_map(move |verb| names.clone().map(move |name| [group, resource, verb, name, NONE]))
    });
    of_resources.chain(pairs(paths, verbs).map(|[path, verb]| [NONE, NONE, verb, NONE, path]))
}

fn pairs<'a>(left: &'a [String], right: &'a [String]) -> impl Iterator<Item = [&'a [String]; 2]> {
    left.chunks(1).flat_map(move |a| right.chunks(1).map(move |b| [a, b]))
}

/// Formats pieces as upstream does: sorted, and those of resources merged if they differ only in their verb.
fn describe(pieces: &[Lists<'_>], complete: bool) -> String {
    let mut merged = BTreeMap::new();
    for &[group, resource, verb, name, path] in pieces {
        let key = (group, resource, name, path, (!path.is_empty()).then_some(verb));
        let rule = merged.entry(key).or_insert_with(|| Rule {
            verbs: Vec::new(),
            api_groups: group.to_vec(),
            resources: resource.to_vec(),
            resource_names: name.to_vec(),
            non_resource_urls: path.to_vec(),
        });
        if path.is_empty() || rule.verbs.is_empty() {
            rule.verbs.extend_from_slice(verb);
        }
    }
    let mut lines: Vec<String> = merged.values().map(Rule::to_string).collect();
    lines.sort_unstable();
    let mut text = lines.join("\n");
    if !complete || text.len() > MAX_MESSAGE_BYTES {
        text.truncate(text.floor_char_boundary(MAX_MESSAGE_BYTES));
        text.push_str("\n(truncated)");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_resources::strategy::tree::items;
    use serde_json::{Value, json};

    fn held(rules: &[Rule]) -> Resolved<'_> {
        Resolved { rules: rules.iter().collect(), incomplete: false }
    }

    /// Parses the rules of a role.
    fn rules(role: &Value) -> Vec<Rule> {
        items(role, &["rules"]).iter().map(Rule::from_object).collect()
    }

    #[test]
    fn privilege_escalation_is_denied() {
        let rule = |verbs: Value, groups: Value, resources: Value, names: Value| json!({"verbs": verbs, "apiGroups": groups, "resources": resources, "resourceNames": names});
        let own = rules(&json!({"rules": [
            rule(json!(["get", "list"]), json!([""]), json!(["pods", "*/status"]), json!([])),
            rule(json!(["get"]), json!([""]), json!(["secrets"]), json!(["a"])),
            rule(json!(["get"]), json!([""]), json!(["secrets"]), json!(["b"])),
            {"verbs": ["get"], "nonResourceURLs": ["/healthz/*"]}]}));
        let table = [
            (rule(json!(["get"]), json!([""]), json!(["pods"]), json!([])), true),
            (rule(json!(["get"]), json!([""]), json!(["pods"]), json!(["x"])), true),
            (rule(json!(["get", "delete"]), json!([""]), json!(["pods"]), json!([])), false),
            (rule(json!(["get"]), json!(["apps"]), json!(["pods"]), json!([])), false),
            (rule(json!(["get"]), json!([""]), json!(["nodes/status"]), json!([])), true),
            (rule(json!(["get"]), json!([""]), json!(["pods/log"]), json!([])), false),
            (rule(json!(["*"]), json!([""]), json!(["pods"]), json!([])), false),
            (rule(json!(["get"]), json!([""]), json!(["secrets"]), json!([])), false),
            (rule(json!(["get"]), json!([""]), json!(["secrets"]), json!(["a", "b"])), true),
            (rule(json!(["get"]), json!([""]), json!(["secrets"]), json!(["a", "c"])), false),
            (json!({"verbs": ["get"], "nonResourceURLs": ["/healthz/x"]}), true),
            (json!({"verbs": ["get"], "nonResourceURLs": ["/metrics"]}), false),
        ];
        for (requested, ok) in table {
            let missing = check(&held(&own), &rules(&json!({"rules": [requested]})));
            assert_eq!(missing.is_ok(), ok, "{requested}: {missing:?}");
        }
    }

    #[test]
    fn missing_permissions_are_compacted() {
        let requested = rules(&json!({"rules": [
            {"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods", "bindings"]},
            {"verbs": ["watch"], "apiGroups": [""], "resources": ["bindings"]},
            {"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a", "b"]},
            {"verbs": ["get", "put"], "nonResourceURLs": ["/x"]}]}));
        let own = rules(&json!({"rules": [
            {"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]},
            {"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a"]}]}));
        let want = [
            r#"{APIGroups:[""], Resources:["bindings"], Verbs:["get" "list" "watch"]}"#,
            r#"{APIGroups:[""], Resources:["pods"], Verbs:["list"]}"#,
            r#"{APIGroups:[""], Resources:["secrets"], ResourceNames:["b"], Verbs:["get"]}"#,
            r#"{NonResourceURLs:["/x"], Verbs:["get"]}"#,
            r#"{NonResourceURLs:["/x"], Verbs:["put"]}"#,
        ];
        assert_eq!(check(&held(&own), &requested), Err(CoverageError::NotHeld(want.join("\n"))));
    }

    /// Grants 160,000 permissions.
    fn wide() -> Rule {
        let list = || (0..20).map(|n| format!("x{n}")).collect();
        Rule { verbs: list(), api_groups: list(), resources: list(), resource_names: list(), ..Rule::default() }
    }

    #[test]
    fn work_is_bounded_and_small_if_one_rule_covers() {
        let within = |own: &[Rule]| check_within(&held(own), &[wide()], 1000);
        assert_eq!(within(&[wide()]), Ok(()));
        assert_eq!(within(&Rule::everything()), Ok(()));
        let halves: Vec<_> = wide().verbs.chunks(10).map(|verbs| Rule { verbs: verbs.to_vec(), ..wide() }).collect();
        assert_eq!(within(&halves), Err(CoverageError::TooLarge));
        assert_eq!(check(&Resolved { incomplete: true, ..held(&[]) }, &[wide()]), Err(CoverageError::TooLarge));

        let many: Vec<_> =
            (0..200).map(|n| Rule { api_groups: vec![n.to_string()], ..Rule::everything()[0].clone() }).collect();
        assert_eq!(check_within(&held(&many), &many, 1000), Ok(()), "binding a role that one holds is linear");
    }

    #[test]
    fn a_refusal_is_short() {
        for rule in [wide(), Rule { api_groups: vec!["é".repeat(MAX_MESSAGE_BYTES)], ..wide() }] {
            let text = check(&held(&[]), &[rule]).expect_err("nothing is held").to_string();
            assert!(text.ends_with("(truncated)") && text.len() < MAX_MESSAGE_BYTES + 100, "{}", text.len());
        }
    }
}
