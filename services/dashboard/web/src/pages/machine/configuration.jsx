import { useState } from "preact/hooks";
import { withRetries } from "../../api/http.js";
import { call, useCall } from "../../api/machines.js";
import { Button, Loaded, Notice } from "../../parts/basics.jsx";
import { showToast } from "../../parts/dialogs.jsx";
import { ConfigEditor } from "../../parts/on-demand.js";
import { Concealed } from "../object/secrets.jsx";
import { useLoad } from "../../state.js";

/** A change that can cut the machine off is undone unless somebody who still reaches it confirms. */
function Trial({ address, transition: { revision, timeoutSeconds }, onEnd }) {
  const status = useCall(address, "ConfigStatus", 2000);
  const send = (confirm) => call(address, "EndTrial", { confirm, revision });
  // The machine refuses a confirmation on a connection that is older than the change, and asks for another.
  const end = (confirm) =>
    (confirm ? withRetries(() => send(true)) : send(false)).then(
      () => (showToast(confirm ? "The configuration is kept" : "The configuration is undone"), onEnd()),
      (error) => showToast(error.message, "bad"),
    );
  const isInEffect = status.data?.revision === revision && !status.error;
  if (status.data && ![revision, "0"].includes(status.data.revision))
    return <Notice tone="bad">The trial has ended, and the change was undone.</Notice>;
  return (
    <Notice tone="warn">
      <p>The change is on trial. The machine undoes it after {timeoutSeconds} seconds unless you keep it.</p>
      <div class="row">
        <Button class="primary" disabled={!isInEffect} onClick={() => end(true)}>
          Keep it
        </Button>
        <Button onClick={() => end(false)}>Undo it</Button>
      </div>
    </Notice>
  );
}

function Editing({ address }) {
  // It is read once, since each reading is logged as that of a secret.
  const config = useLoad(() => call(address, "GetConfig"), address);
  const [applied, setApplied] = useState();
  const onApplied = (answer) => (setApplied(answer), config.reload());
  const isOnTrial = applied?.transition?.mode === "APPLY_MODE_TRY";
  return (
    <>
      {isOnTrial && <Trial address={address} transition={applied.transition} onEnd={() => onApplied()} />}
      {applied && !isOnTrial && <Notice tone="good">{applied.message}</Notice>}
      <Loaded of={config}>
        {({ stored }) => <ConfigEditor address={address} text={stored} onApplied={onApplied} />}
      </Loaded>
    </>
  );
}

export const Configuration = ({ address }) => (
  <Concealed why="The configuration has the keys of the cluster.">
    <Editing address={address} />
  </Concealed>
);
