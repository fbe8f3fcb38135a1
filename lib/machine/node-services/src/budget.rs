//! Per-namespace budgets, which limit the resources that the objects of one namespace may use on each node.
//!
//! The services that enforce a budget define its size. This module has what they share: the Namespace label with which
//! an administrator scales the budgets, and the wording of Events. `docs/cluster/namespace-budgets.md` lists the
//! budgets.

/// The label of a Namespace whose value multiplies its budgets.
pub const LABEL: &str = "corten.dev/budget-factor";
/// New Events are refused while the store (Corten's replacement for etcd) uses at least this percentage of its quota,
/// so that Events cannot fill the store and block all other writes.
pub const STORE_PERCENT_FOR_EVENTS: i64 = 70;
/// The reason of Events about objects that a service ignores because their namespace is over its budget.
pub const REASON: &str = "OverBudget";

/// The value of [`LABEL`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Factor(f64);

impl Factor {
    /// The valid values, in words.
    pub const SYNTAX: &str = "a number from 0.01 to 10000";

    pub fn parse(label: &str) -> Option<Factor> {
        label.parse().ok().filter(|factor| (0.01..=10_000.0).contains(factor)).map(Factor)
    }

    /// Without a valid label, the factor is 1.
    pub fn of(label: Option<&str>) -> Factor {
        label.and_then(Factor::parse).unwrap_or(Factor(1.0))
    }

    pub fn times(self, limit: usize) -> usize {
        (self.0 * limit as f64) as usize
    }
}

/// Returns the message for an exceeded budget. `things` names the objects in the plural, such as "Services".
pub fn exceeded(things: &str) -> String {
    format!(
        "the {things} of this namespace exceed its budget on the nodes; an administrator can raise the budget with the \
         label {LABEL} on the Namespace"
    )
}
