/** Applies the rules of a SelfSubjectRulesReview as RBAC does. */
export function allows(rules, { verb, group, resource, subresource, name }) {
  const has = (list, ...wanted) => list?.some((entry) => entry === "*" || wanted.includes(entry));
  const resources = subresource ? [`${resource}/${subresource}`, `*/${subresource}`] : [resource];
  return rules.some(
    (rule) =>
      has(rule.verbs, verb) &&
      has(rule.apiGroups, group) &&
      has(rule.resources, ...resources) &&
      (!rule.resourceNames?.length || rule.resourceNames.includes(name)),
  );
}
