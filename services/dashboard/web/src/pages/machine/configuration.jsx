import { useState } from "preact/hooks";
import { call, useCall } from "../../api/machines.js";
import { Button, Loaded, Notice } from "../../parts/basics.jsx";
import { tell } from "../../parts/dialogs.jsx";
import { ConfigEditor } from "../../parts/on-demand.js";
import { Concealed } from "../object/secrets.jsx";
import { useLoad } from "../../state.js";

/**
 * The machine accepts a confirmation only on a connection that was opened after the change took effect. It answers an
 * earlier one with a conflict as soon as the change is in effect, so a second call is enough.
 */
async function endTrial(address, request) {
  try {
    await call(address, "EndTrial", request);
  } catch (error) {
    if (error.code !== 409) throw error;
    await call(address, "EndTrial", request);
  }
}

/** A change that can cut the machine off is undone unless somebody who still reaches it confirms. */
function Trial({ address, transition: { revision, timeoutSeconds }, onEnd }) {
  const status = useCall(address, "ConfigStatus", 2000);
  const end = (confirm) =>
    endTrial(address, { confirm, revision }).then(
      () => (tell(confirm ? "The configuration is kept" : "The configuration is undone"), onEnd()),
      (error) => tell(error.message, "bad"),
    );
  if (status.data && ![revision, "0"].includes(status.data.revision))
    return <Notice tone="bad">The trial has ended, and the change was undone.</Notice>;
  return (
    <Notice tone="warn">
      <p>The change is on trial. The machine undoes it after {timeoutSeconds} seconds unless you keep it.</p>
      <div class="row">
        <Button class="primary" disabled={!status.data || Boolean(status.error)} onClick={() => end(true)}>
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
