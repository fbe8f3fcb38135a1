// Evaluates and prints label selectors, both a LabelSelector and the plain map of labels that a Service has.

/** @import { LabelSelector, LabelSelectorRequirement } from "kubernetes-types/meta/v1" */
/** @import { Selector } from "../types.d.ts" */

/**
 * @param {Selector} selector
 * @returns {selector is LabelSelector}
 */
const isLabelSelector = (selector) =>
  typeof selector.matchLabels === "object" || typeof selector.matchExpressions === "object";

/**
 * @param {Selector} selector
 * @returns {LabelSelectorRequirement[]}
 */
function requirements(selector) {
  const { matchLabels, matchExpressions } = isLabelSelector(selector) ? selector : { matchLabels: selector };
  const equalities = Object.entries(matchLabels ?? {}).map(([key, value]) => ({
    key,
    operator: "In",
    values: [value],
  }));
  return [...equalities, ...(matchExpressions ?? [])];
}

/**
 * @param {Selector} selector
 * @param {Record<string, string>} labels
 */
export function matches(selector, labels = {}) {
  return requirements(selector).every(({ key, operator, values }) => {
    const hasLabel = Object.hasOwn(labels, key) && (!values?.length || values.includes(labels[key]));
    return operator === "In" || operator === "Exists" ? hasLabel : !hasLabel;
  });
}

/** @param {LabelSelectorRequirement} requirement */
function requirementText({ key, operator, values }) {
  switch (operator) {
    case "In":
      return values?.length === 1 ? `${key}=${values}` : `${key} in (${values})`;
    case "NotIn":
      return `${key} notin (${values})`;
    case "Exists":
      return key;
    case "DoesNotExist":
      return `!${key}`;
    default:
      return "";
  }
}

/**
 * Prints a selector in the syntax of the query parameter `labelSelector`.
 * @param {Selector} selector
 */
export const toText = (selector) => requirements(selector).map(requirementText).join(",");
