// All that an object asks for, whatever its kind.

import { useState } from "preact/hooks";
import { clip } from "../../model/format.js";
import { Card } from "../../parts/basics.jsx";

const MAX_FIELDS = 500;
const isPlain = (value) => typeof value !== "object" || value === null;

/** `budget.left` counts down the fields that may still be drawn. */
function fields(value, budget) {
  if (isPlain(value)) return clip(value === "" ? '""' : String(value), 300);
  if (Array.isArray(value) && value.every(isPlain)) return clip(value.map((item) => fields(item)).join(", "));
  const entry = ([name, inner]) =>
    budget.left-- > 0 &&
    (Array.isArray(value) ? (
      <li class="item">{fields(inner, budget)}</li>
    ) : (
      <li>
        <span class="muted">{clip(name, 300)}</span> {fields(inner, budget)}
      </li>
    ));
  return <ul class={Array.isArray(value) ? "" : "fields"}>{Object.entries(value).map(entry).filter(Boolean)}</ul>;
}

/** The data of Secrets and ConfigMaps has a card of its own. */
export function Specification({
  object: { apiVersion, kind, metadata, status, data, binaryData, spec, ...rest },
  isOpen,
}) {
  const [isShown, show] = useState(isOpen);
  const [shown, budget] = [spec ?? rest, { left: MAX_FIELDS }];
  if (!Object.keys(shown).length || data) return null;
  return (
    <Card>
      <details open={isShown} onToggle={(event) => show(event.target.open)}>
        <summary>Specification</summary>
        {isShown && fields(shown, budget)}
        {budget.left < 0 && <p class="fields muted">The rest is in its YAML.</p>}
      </details>
    </Card>
  );
}
