//! Caches PodDisruptionBudgets for preemption, which prefers to delete pods whose budgets still allow a disruption.

use std::collections::{HashMap, HashSet};

use apimachinery::selector::LabelSelector;

use crate::objects::BudgetObject;
use crate::pod::Pod;

#[derive(Clone, Debug)]
struct DisruptionBudget {
    namespace: Box<str>,
    selector: LabelSelector,
    disruptions_allowed: i64,
    disrupted_pods: HashSet<Box<str>>,
}

impl DisruptionBudget {
    /// Tells whether deleting the pod uses up one disruption. As upstream, preemption ignores budgets with an empty
    /// selector and pods without labels.
    fn protects(&self, pod: &Pod) -> bool {
        !pod.spec.labels.is_empty()
            && *self.namespace == *pod.spec.namespace
            && !self.selector.is_empty()
            && self.selector.matches(Some(&pod.spec.labels))
            // Pods in status.disruptedPods have already been subtracted from disruptionsAllowed.
            && !self.disrupted_pods.contains(&pod.name)
    }
}

/// All budgets by namespace and name.
#[derive(Debug, Default)]
pub struct DisruptionBudgets {
    budgets: HashMap<(Box<str>, Box<str>), DisruptionBudget>,
    version: u64,
}

impl DisruptionBudgets {
    /// Returns a number that changes with every update.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Adds or updates a budget.
    pub fn set(&mut self, object: &BudgetObject) {
        // A budget with an invalid selector protects no pod.
        let selector = LabelSelector::from_object(&object.spec.selector).unwrap_or_else(|_| LabelSelector::nothing());
        let budget = DisruptionBudget {
            namespace: object.metadata.namespace.clone(),
            selector,
            disruptions_allowed: object.status.disruptions_allowed,
            disrupted_pods: object.status.disrupted_pods.keys().map(|name| name.as_str().into()).collect(),
        };
        self.version += 1;
        self.budgets.insert((object.metadata.namespace.clone(), object.metadata.name.clone()), budget);
    }

    pub fn remove(&mut self, namespace: &str, name: &str) {
        self.version += 1;
        self.budgets.remove(&(namespace.into(), name.into()));
    }

    /// Tells for each pod whether deleting it violates a budget, assuming that all earlier pods in `pods` are deleted.
    pub fn violations<'p>(&self, pods: impl Iterator<Item = &'p Pod>) -> Vec<bool> {
        let mut remaining: Vec<(&DisruptionBudget, i64)> =
            self.budgets.values().map(|budget| (budget, budget.disruptions_allowed)).collect();
        let violates = |pod: &Pod| {
            let mut violated = false;
            for (_, allowed) in remaining.iter_mut().filter(|(budget, _)| budget.protects(pod)) {
                *allowed -= 1;
                violated |= *allowed < 0;
            }
            violated
        };
        pods.map(violates).collect()
    }
}
