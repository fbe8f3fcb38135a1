// Three-way merges and merge patches of JSON values. The editor uses them to apply a user's edits to an object that
// others have changed in the meantime.

/** `kubectl apply` keeps a copy of the object in this annotation. For a Secret, the copy includes its values. */
export const LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration";

/** @typedef {Record<string, unknown>} JsonObject */

/**
 * @param {unknown} value
 * @returns {value is JsonObject}
 */
const isMap = (value) => typeof value === "object" && value !== null && !Array.isArray(value);
/** @param {JsonObject[]} maps */
const allKeys = (...maps) => [...new Set(maps.flatMap((map) => Object.keys(map)))];
/**
 * Reads a field, but not an inherited one such as `constructor`.
 * @type {(map: JsonObject, key: string) => unknown}
 */
const field = (map, key) => (Object.hasOwn(map, key) ? map[key] : undefined);
/**
 * @param {unknown} value
 * @returns {value is {name: string}[]}
 */
const isNamedList = (value) => Array.isArray(value) && value.every((item) => item?.name);

/**
 * Compares two JSON values deeply.
 * @param {unknown} a
 * @param {unknown} b
 * @returns {boolean}
 */
export function equal(a, b) {
  if (Array.isArray(a) && Array.isArray(b))
    return a.length === b.length && a.every((item, index) => equal(item, b[index]));
  return isMap(a) && isMap(b) ? allKeys(a, b).every((key) => equal(field(a, key), field(b, key))) : a === b;
}

/**
 * Merges the changes from `base` to `mine` and from `base` to `theirs`. If both have changed the same field, `mine`
 * wins, and the field's path is appended to `conflicts`.
 * @param {unknown} base
 * @param {unknown} mine
 * @param {unknown} theirs
 * @param {string[]} conflicts
 * @returns {unknown}
 */
export function merge(base, mine, theirs, conflicts, path = "") {
  if (equal(base, mine) || equal(mine, theirs)) return theirs;
  if (equal(base, theirs)) return mine;
  const baseMap = base ?? {};
  if (isMap(baseMap) && isMap(mine) && isMap(theirs)) {
    const entries = [];
    for (const key of allKeys(baseMap, mine, theirs)) {
      const keyPath = path ? `${path}.${key}` : key;
      const value = merge(field(baseMap, key), field(mine, key), field(theirs, key), conflicts, keyPath);
      if (value !== undefined) entries.push([key, value]);
    }
    return Object.fromEntries(entries);
  }
  // A list of named items, such as containers, is merged item by item, unless an item was added, removed or moved.
  if (isNamedList(base) && isNamedList(mine) && isNamedList(theirs)) {
    /** @param {{name: string}[]} list */
    const names = (list) => list.map(({ name }) => name);
    if (equal(names(mine), names(base)) && equal(names(theirs), names(base))) {
      return base.map((item, index) => merge(item, mine[index], theirs[index], conflicts, `${path}[${item.name}]`));
    }
  }
  conflicts.push(path);
  return mine;
}

/**
 * Returns the merge patch (RFC 7386) that turns one map into another.
 * @param {unknown} from
 * @param {unknown} to
 * @returns {unknown}
 */
export function mergePatch(from, to) {
  if (!isMap(from) || !isMap(to)) return to ?? null;
  const changed = allKeys(from, to).filter((key) => !equal(field(from, key), field(to, key)));
  return Object.fromEntries(changed.map((key) => [key, mergePatch(field(from, key), field(to, key))]));
}
