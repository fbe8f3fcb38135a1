// The tab on which an administrator edits a machine's configuration.

import { useState } from "preact/hooks";
import { withRetries } from "../../api/http.js";
import { call, useCall } from "../../api/machines.js";
import { Button, Loaded, Notice } from "../../parts/basics.jsx";
import { showToast } from "../../parts/dialogs.jsx";
import { ConfigEditor } from "../../parts/on-demand.js";
import { Concealed } from "../object/secrets.jsx";
import { useLoad } from "../../state.js";

/** @import { ApplyConfigResponse, Transition } from "../../api/machine-api.d.ts" */
/** @import { MachineTabProps } from "../../types.d.ts" */

/**
 * Offers to keep or undo a change that is on trial. A machine applies a change that could make it unreachable only on
 * trial, and rolls it back unless a client confirms it in time.
 * @param {{address: string, transition: Transition, onEnd: () => void}} props
 */
function Trial({ address, transition: { revision, timeoutSeconds }, onEnd }) {
  const status = useCall(address, "ConfigStatus", 2000);
  // The machine rejects a confirmation over a connection that is older than the change, so it is retried.
  const keep = () => withRetries(() => call(address, "EndTrial", { confirm: true, revision }));
  const undo = () => call(address, "EndTrial", { confirm: false, revision });
  /** @type {(request: Promise<unknown>, message: string) => Promise<void>} */
  const report = (request, message) =>
    request.then(
      () => {
        showToast(message);
        onEnd();
      },
      (error) => showToast(error.message, "bad"),
    );
  const isInEffect = status.data?.revision === revision && !status.error;
  if (status.data && ![revision, "0"].includes(status.data.revision))
    return <Notice tone="bad">The trial timed out, and the change was rolled back.</Notice>;
  return (
    <Notice tone="warn">
      <p>The change is on trial. The machine rolls it back after {timeoutSeconds} seconds unless you keep it.</p>
      <div class="row">
        <Button class="primary" disabled={!isInEffect} onClick={() => report(keep(), "The change was kept")}>
          Keep change
        </Button>
        <Button onClick={() => report(undo(), "The change was rolled back")}>Roll back</Button>
      </div>
    </Notice>
  );
}

/** @param {{address: string}} props */
function Editing({ address }) {
  // The configuration is not polled, since the machine logs each read as an access to secrets.
  const config = useLoad(() => call(address, "GetConfig"), address);
  const [applied, setApplied] = useState(/** @type {ApplyConfigResponse | undefined} */ (undefined));
  /** @param {ApplyConfigResponse} [response] */
  const onApplied = (response) => {
    setApplied(response);
    config.reload();
  };
  const trial = applied?.transition?.mode === "APPLY_MODE_TRY" ? applied.transition : undefined;
  return (
    <>
      {trial && <Trial address={address} transition={trial} onEnd={() => onApplied()} />}
      {applied && !trial && <Notice tone="good">{applied.message}</Notice>}
      <Loaded of={config}>
        {({ stored }) => <ConfigEditor address={address} text={stored} onApplied={onApplied} />}
      </Loaded>
    </>
  );
}

/** @param {MachineTabProps} props */
export const Configuration = ({ address }) => (
  <Concealed why="The configuration contains the cluster's private keys.">
    <Editing address={address} />
  </Concealed>
);
