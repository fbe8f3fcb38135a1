// Evaluates RBAC rules in the browser, so that the page offers only the actions that the user may take.

/** @import { ResourceRule } from "../types.d.ts" */

/**
 * Tells whether the rules of a SelfSubjectRulesReview allow a request.
 * @param {ResourceRule[]} rules
 * @param {{verb: string, group: string, resource: string, subresource?: string, name?: string}} request
 */
export function allows(rules, { verb, group, resource, subresource, name }) {
  /** @type {(list: string[] | undefined, ...wanted: string[]) => boolean | undefined} */
  const has = (list, ...wanted) => list?.some((entry) => entry === "*" || wanted.includes(entry));
  const resources = subresource ? [`${resource}/${subresource}`, `*/${subresource}`] : [resource];
  return rules.some(
    (rule) =>
      has(rule.verbs, verb) &&
      has(rule.apiGroups, group) &&
      has(rule.resources, ...resources) &&
      (!rule.resourceNames?.length || (name !== undefined && rule.resourceNames.includes(name))),
  );
}
