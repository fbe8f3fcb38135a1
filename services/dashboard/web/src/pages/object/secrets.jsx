// The data of Secrets and ConfigMaps. Secret values are hidden until the user asks for them, since somebody else may
// see the screen.

import { Eye, EyeOff } from "lucide";
import { useState } from "preact/hooks";
import { decode, toBytes } from "../../api/machines.js";
import { bytes } from "../../model/format.js";
import { Button, Card, Empty, Icon } from "../../parts/basics.jsx";

/** @import { ComponentChildren } from "preact" */
/** @import { KubeObject } from "../../types.d.ts" */

/**
 * Renders its children only after the user has clicked a button. `why` says what is secret about them.
 * @param {{why: string, children: ComponentChildren}} props
 */
export function Concealed({ why, children }) {
  const [isShown, show] = useState(false);
  if (isShown) return children;
  return (
    <Card>
      <div class="empty">
        <Icon of={EyeOff} />
        <p>{why}</p>
        <Button icon={Eye} onClick={() => show(true)}>
          Reveal
        </Button>
      </div>
    </Card>
  );
}

/** @param {{name: string, value: string, isSecret: boolean}} props */
function Entry({ name, value, isSecret }) {
  const [isShown, show] = useState(!isSecret);
  return (
    <div class="entry">
      <div class="row">
        <h3>{name}</h3>
        {isSecret && <span class="muted">{bytes(toBytes(value).length)}</span>}
        {isSecret && (
          <Button
            class="small"
            icon={isShown ? EyeOff : Eye}
            aria-label={`${isShown ? "Hide" : "Show"} ${name}`}
            onClick={() => show(!isShown)}
          >
            {isShown ? "Hide" : "Show"}
          </Button>
        )}
      </div>
      {isShown && <pre tabIndex={0}>{isSecret ? decode(value) : value}</pre>}
    </div>
  );
}

/** @param {{object: KubeObject, isSecret: boolean}} props */
export function Data({ object: { data = {}, binaryData = {} }, isSecret }) {
  const binary = Object.entries(binaryData).map(([name, value]) => [
    name,
    `${bytes(toBytes(value).length)} of binary data`,
  ]);
  const entries = [...Object.entries(data), ...binary];
  return (
    <Card title="Data">
      {!entries.length && <Empty>There are no keys.</Empty>}
      {entries.map(([name, value]) => (
        <Entry key={name} name={name} value={value} isSecret={isSecret} />
      ))}
    </Card>
  );
}
