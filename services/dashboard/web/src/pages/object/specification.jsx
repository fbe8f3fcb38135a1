// The card that shows the `spec` of an object of any kind as a nested list.

import { useState } from "preact/hooks";
import { clip } from "../../model/format.js";
import { Card } from "../../parts/basics.jsx";

/** @import { ComponentChildren } from "preact" */
/** @import { KubeObject } from "../../types.d.ts" */

const MAX_FIELDS = 500;
/** @param {unknown} value */
const isScalar = (value) => typeof value !== "object" || value === null;

/**
 * Renders a JSON value. `budget.left` counts down the fields that may still be rendered, which bounds the size of the
 * DOM.
 * @param {unknown} value
 * @param {{left: number}} budget
 * @returns {ComponentChildren}
 */
function fields(value, budget) {
  if (isScalar(value)) return clip(value === "" ? '""' : String(value), 300);
  if (Array.isArray(value) && value.every(isScalar)) return clip(value.map((item) => fields(item, budget)).join(", "));
  const items = [];
  for (const [name, inner] of Object.entries(/** @type {object} */ (value))) {
    budget.left--;
    if (budget.left < 0) break;
    items.push(
      Array.isArray(value) ? (
        <li class="item">{fields(inner, budget)}</li>
      ) : (
        <li>
          <span class="muted">{clip(name, 300)}</span> {fields(inner, budget)}
        </li>
      ),
    );
  }
  return <ul class={Array.isArray(value) ? "" : "fields"}>{items}</ul>;
}

/**
 * For a kind without a `spec`, such as a Role, it shows the other top-level fields. Secrets and ConfigMaps have a card
 * of their own.
 * @param {{object: KubeObject, isOpen: boolean}} props
 */
export function Specification({
  object: { apiVersion, kind, metadata, status, data, binaryData, spec, ...rest },
  isOpen,
}) {
  const [isShown, show] = useState(isOpen);
  const shown = spec ?? rest;
  const budget = { left: MAX_FIELDS };
  if (!Object.keys(shown).length || data) return null;
  return (
    <Card>
      <details open={isShown} onToggle={(event) => show(event.currentTarget.open)}>
        <summary>Specification</summary>
        {isShown && fields(shown, budget)}
        {budget.left < 0 && <p class="fields muted">See the YAML tab for the remaining fields.</p>}
      </details>
    </Card>
  );
}
