// Brings somebody's edits onto an object that others have changed meanwhile.

/** The annotation in which `kubectl apply` repeats an object, also the values of a Secret. */
export const LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration";

const isMap = (value) => typeof value === "object" && value !== null && !Array.isArray(value);
const keys = (...maps) => [...new Set(maps.flatMap(Object.keys))];
const own = (map, key) => (Object.hasOwn(map, key) ? map[key] : undefined);

export function equal(a, b) {
  if (Array.isArray(a) && Array.isArray(b)) return a.length === b.length && a.every((item, at) => equal(item, b[at]));
  return isMap(a) && isMap(b) ? keys(a, b).every((key) => equal(own(a, key), own(b, key))) : a === b;
}

/** A three-way merge. Where both have changed a field, `mine` wins, and its path is added to `clashes`. */
export function merge(base, mine, theirs, clashes, path = "") {
  if (equal(base, mine) || equal(mine, theirs)) return theirs;
  if (equal(base, theirs)) return mine;
  const sides = [base ?? {}, mine, theirs];
  if (sides.every(isMap)) {
    const field = (key) => [key, merge(...sides.map((side) => own(side, key)), clashes, path ? `${path}.${key}` : key)];
    return Object.fromEntries(
      keys(...sides)
        .map(field)
        .filter(([, value]) => value !== undefined),
    );
  }
  // Such as containers, if nobody has added or moved one.
  const names = (list) => Array.isArray(list) && list.every((item) => item?.name) && list.map((item) => item.name);
  if (names(base) && sides.every((side) => equal(names(side), names(base)))) {
    return base.map(({ name }, at) => merge(...sides.map((side) => side[at]), clashes, `${path}[${name}]`));
  }
  clashes.push(path);
  return mine;
}

/** Returns the merge patch (RFC 7386) that turns one map into another. */
export function mergePatch(from, to) {
  if (!isMap(from) || !isMap(to)) return to ?? null;
  const changed = keys(from, to).filter((key) => !equal(own(from, key), own(to, key)));
  return Object.fromEntries(changed.map((key) => [key, mergePatch(own(from, key), own(to, key))]));
}
