//! Reports the budgets that a namespace is about to exhaust: to its clients as a warning, and to the alert
//! NamespaceBudgetAlmostExhausted as a metric.

use daemon::metrics::{Family, Page};
use node_services::budget::LABEL;

use super::namespace_budget::NamespaceBudget;
use super::{Plugin, gateway_budget, is_enabled_in, namespace_budget};
use crate::context::Context;
use crate::state::State;

/// Writes get a warning from this percentage of a budget on.
const WARNING_PERCENT: usize = 80;

/// The part of one budget that a namespace uses.
#[derive(Debug, PartialEq)]
pub(super) struct Usage {
    namespace: String,
    things: String,
    ratio: f64,
}

impl Usage {
    /// Returns `None` below half of the budget, so that thousands of small namespaces add no series.
    pub(super) fn if_notable(namespace: &str, things: &str, used: usize, limit: usize) -> Option<Usage> {
        let ratio = used as f64 / limit as f64;
        (ratio >= 0.5).then(|| Usage { namespace: namespace.to_owned(), things: things.to_owned(), ratio })
    }
}

pub(super) fn warn_if_nearly_full(cx: &Context<'_>, things: &str, used: usize, limit: usize) {
    if let Some(text) = warning(things, used, limit) {
        cx.warn(text);
    }
}

/// The text has no exact figure, so that a client that writes many objects shows it only once.
fn warning(things: &str, used: usize, limit: usize) -> Option<String> {
    (used > limit / 100 * WARNING_PERCENT).then(|| {
        format!(
            "the {things} of this namespace use more than {WARNING_PERCENT} % of their budget, beyond which new ones \
             are refused; an administrator can multiply it with the label {LABEL} of the Namespace"
        )
    })
}

pub fn write_metrics(page: &mut Page, state: &State) {
    let name = page.family(Family::gauge(
        "corten_namespace_budget_usage_ratio",
        "Fraction of a budget that a namespace uses. Absent below 0.5.",
    ));
    let is_enabled = |plugin: &dyn Plugin| is_enabled_in(plugin, state);
    let mut all = Vec::new();
    if is_enabled(&NamespaceBudget) {
        all.extend(namespace_budget::usage(state));
    }
    if is_enabled(&gateway_budget::GatewayBudget) && state.config.enable_gateway {
        all.extend(gateway_budget::usage(state));
    }
    for Usage { namespace, things, ratio } in all {
        page.sample(name, &[("budget", &things), ("namespace", &namespace)], ratio);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metric_and_then_the_warning_come_before_the_limit() {
        for (used, ratio, is_warned) in [(499, None, false), (800, Some(0.8), false), (801, Some(0.801), true)] {
            assert_eq!(Usage::if_notable("ci", "pods", used, 1000).map(|usage| usage.ratio), ratio);
            assert_eq!(warning("pods", used, 1000).is_some(), is_warned, "{used}");
        }
    }
}
