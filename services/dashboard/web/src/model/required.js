// An assertion for values that the type checker takes to be optional.

/**
 * Returns `value`, which the caller knows to be present, such as the element of a mounted component.
 * @template T
 * @param {T | null | undefined} value
 * @returns {T}
 */
export function required(value) {
  if (value === null || value === undefined) throw new TypeError("A required value is missing.");
  return value;
}
