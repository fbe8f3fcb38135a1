// Label selectors.

/** Returns `[key, operator, values]` for each requirement. A Service's selector is the bare labels. */
function requirements(selector) {
  const isStructured = ["matchLabels", "matchExpressions"].some((field) => typeof selector[field] === "object");
  return [
    ...Object.entries((isStructured ? selector.matchLabels : selector) ?? {}).map(([key, value]) => [
      key,
      "In",
      [value],
    ]),
    ...((isStructured && selector.matchExpressions) || []).map(({ key, operator, values }) => [key, operator, values]),
  ];
}

export function matches(selector, labels = {}) {
  return requirements(selector).every(([key, operator, values]) => {
    const has = Object.hasOwn(labels, key) && (!values?.length || values.includes(labels[key]));
    return has === ["In", "Exists"].includes(operator);
  });
}

/** In the form of `labelSelector`. */
export function toText(selector) {
  const text = ([key, operator, values]) =>
    ({
      In: values?.length === 1 ? `${key}=${values}` : `${key} in (${values})`,
      NotIn: `${key} notin (${values})`,
      Exists: key,
      DoesNotExist: `!${key}`,
    })[operator];
  return requirements(selector).map(text).join(",");
}
