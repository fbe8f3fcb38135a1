//! Limits the memory that one namespace's Ingresses, Gateways and routes may use in the gateway, the reverse proxy that
//! runs on each node. This budget also bounds the time to rebuild the routing table.
//!
//! All figures are estimates in bytes that depend only on the objects, so that all nodes and the API server reach the
//! same decision. A label on a Namespace multiplies its default budget.

use std::collections::BTreeMap;

use apimachinery::{meta, tree};
use node_services::budget::{Factor, LABEL};
pub use node_services::budget::{REASON, exceeded};
use serde_json::Value;

const DEFAULT_BYTES: usize = 32 << 20;
/// The kinds that have a budget, each with a divisor: objects of the kind may use the namespace's budget divided by
/// that number.
const KINDS: [(&str, usize); 6] =
    [("Ingress", 1), ("Gateway", 1), ("HTTPRoute", 1), ("GRPCRoute", 4), ("TLSRoute", 4), ("ReferenceGrant", 4)];
/// The cost of a Gateway's listener. It is high because each listener also occupies a port on every node, and the
/// gateway has only about 4,000 such ports.
const LISTENER_BYTES: usize = 64 << 10;
/// The overhead of a host name or an annotation, in addition to its text.
const ENTRY_BYTES: usize = 1 << 10;

/// The budgets of all namespaces, in bytes. Only namespaces with the budget label have an entry.
#[derive(Clone, Debug, Default)]
pub struct Budgets(BTreeMap<String, usize>);

impl Budgets {
    pub fn new<'a>(namespaces: impl IntoIterator<Item = &'a Value>) -> Budgets {
        let mut budgets = BTreeMap::new();
        for namespace in namespaces {
            if let Some(label) = meta::label(namespace, LABEL)
                && let Some(factor) = Factor::parse(label)
            {
                budgets.insert(meta::name(namespace).to_owned(), factor.times(DEFAULT_BYTES));
            }
        }
        Budgets(budgets)
    }

    pub fn of(&self, namespace: &str) -> usize {
        self.0.get(namespace).copied().unwrap_or(DEFAULT_BYTES)
    }

    /// Returns the bytes that all objects of a kind may use in a namespace, as estimated by [`weigh`]. Returns `None`
    /// for a kind that has no limit.
    pub fn of_kind(&self, namespace: &str, kind: &str) -> Option<usize> {
        KINDS.iter().find(|(name, _)| *name == kind).map(|(_, divisor)| self.of(namespace) / divisor)
    }
}

/// Adds up costs per namespace and compares each total with the namespace's budget.
#[derive(Debug, Default)]
pub struct Meter {
    budgets: Budgets,
    spent: BTreeMap<String, usize>,
}

impl Meter {
    pub fn new(budgets: &Budgets) -> Meter {
        Meter { budgets: budgets.clone(), spent: BTreeMap::new() }
    }

    /// Adds a cost. Returns false once the namespace's total exceeds its budget.
    pub fn charge(&mut self, namespace: &str, bytes: usize) -> bool {
        let spent = self.spent.entry(namespace.to_owned()).or_default();
        *spent = spent.saturating_add(bytes);
        *spent <= self.budgets.of(namespace)
    }
}

/// Estimates the bytes that an object uses in the gateway once it is decoded and compiled into the routing table.
pub fn weigh(object: &Value) -> usize {
    let entries = crate::claims::names(object).len() + meta::annotations(object).map_or(0, |all| all.len());
    let listeners = tree::items(object, &["spec", "listeners"]).len();
    let parts: usize = ["metadata", "spec", "data"].iter().map(|field| size(&object[field])).sum();
    // `parts` includes the managed fields, which the gateway decodes but does not keep. Only a quarter of their size is
    // charged.
    let discount = size(&object["metadata"]["managedFields"]) / 4 * 3;
    parts - discount + entries * ENTRY_BYTES + listeners * LISTENER_BYTES
}

/// Estimates the bytes of a decoded JSON value.
fn size(value: &Value) -> usize {
    // Even the smallest map allocates a whole B-tree node of this size.
    const NODE: usize = 640;
    // A string value is parsed and copied several times. A key is counted only twice.
    const COPIES: usize = 8;
    let content = match value {
        Value::Object(fields) => NODE + fields.iter().map(|(key, value)| key.len() * 2 + size(value)).sum::<usize>(),
        Value::Array(items) => items.iter().map(size).sum(),
        Value::String(text) => text.len() * COPIES,
        _ => 0,
    };
    size_of::<Value>() + content
}
