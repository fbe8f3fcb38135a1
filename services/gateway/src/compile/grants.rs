//! Checks cross-namespace references against ReferenceGrants, with which a namespace permits such references.
//!
//! Each namespace has a budget that limits the work its objects may cause. Searching the grants is charged to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::Value;

use super::budget::{COMPARISON_COST, over_budget_problem};
use super::{Compiler, Problem, problem};
use crate::cluster::GROUP;

/// An index of the ReferenceGrants. The key consists of the namespace of the grant, and the kind and the namespace of
/// the objects from which the grant permits references.
pub(super) type Grants = BTreeMap<[String; 3], Vec<Arc<Value>>>;

impl Compiler<'_> {
    pub(super) fn index_grants(&mut self) {
        for grant in self.within_budget("ReferenceGrant") {
            if let Some(problem) = over_budget_problem(&grant) {
                self.warn(&grant, problem);
            }
            for from in tree::items(&grant, &["spec", "from"]).iter().filter(|from| from["group"] == GROUP) {
                let key = [meta::namespace(&grant), tree::str_at(from, &["kind"]), tree::str_at(from, &["namespace"])];
                self.grants.entry(key.map(str::to_owned)).or_default().push(Arc::clone(&grant));
            }
        }
    }

    /// Returns the namespace of the object that `reference` names, provided that the object `from` may refer to it.
    /// `kind` is the kind of the named object, which is in the core API group.
    pub(super) fn permitted<'r>(
        &mut self,
        from: &'r Value,
        kind: &str,
        reference: &'r Value,
    ) -> Result<&'r str, Problem> {
        let own = meta::namespace(from);
        let namespace = reference["namespace"].as_str().unwrap_or(own);
        if namespace == own {
            return Ok(own);
        }
        // Fail before the search if the namespace's budget is used up already.
        self.charge(from, 0)?;
        let name = tree::str_at(reference, &["name"]);
        let grants = self.grants.get(&[namespace, meta::kind(from), own].map(str::to_owned));
        let mut targets = grants.into_iter().flatten().flat_map(|grant| tree::items(grant, &["spec", "to"]));
        let cost = targets.clone().count() * COMPARISON_COST;
        let is_granted =
            targets.any(|to| to["group"] == "" && to["kind"] == kind && (to["name"].is_null() || to["name"] == name));
        self.charge(from, cost)?;
        if is_granted {
            return Ok(namespace);
        }
        Err(problem("RefNotPermitted", format!("no ReferenceGrant permits the reference to {kind} {namespace}/{name}")))
    }
}
