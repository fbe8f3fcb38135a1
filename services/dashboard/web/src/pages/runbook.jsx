// The runbook of an alert, from `docs/runbooks/`. The runbooks are part of the bundle, so that they can be read in an
// air-gapped cluster. This file is loaded on demand, together with all of them.

import runbooks from "runbooks:pages";
import { h } from "preact";
import { Card, Empty, Heading, Notice } from "../parts/basics.jsx";

/** @import { Markup, Tone } from "../types.d.ts" */

/**
 * @param {Markup} markup
 * @returns {import("preact").ComponentChildren}
 */
function render(markup) {
  if (typeof markup === "string") return markup;
  const [tag, content, attributes = {}] = markup;
  const children = content.map(render);
  if (tag === "notice") return <Notice tone={/** @type {Tone} */ (attributes.tone)}>{children}</Notice>;
  if (tag === "pre") return <pre tabIndex={0}>{children}</pre>;
  if (tag !== "table") return h(tag, attributes, children);
  return (
    <div class="scroll" tabIndex={0}>
      <table>{children}</table>
    </div>
  );
}

/** @param {{name: string}} props */
export const Runbook = ({ name }) => (
  <>
    <Heading title={name} above="Runbook" />
    {Object.hasOwn(runbooks, name) ? (
      <Card>
        <article class="runbook">{runbooks[name].map(render)}</article>
      </Card>
    ) : (
      <Empty>There is no runbook for this alert.</Empty>
    )}
  </>
);
