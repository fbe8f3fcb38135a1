// The tab that runs a shell or another command in one of a pod's containers. `parts/screen.jsx` is the terminal itself.

import { SquareTerminal } from "lucide";
import { useState } from "preact/hooks";
import { pathOf } from "../../api/cluster.js";
import { json } from "../../api/http.js";
import { sentence } from "../../model/format.js";
import { Button, Card, Empty, Notice } from "../../parts/basics.jsx";
import { Screen } from "../../parts/on-demand.js";
import { withQuery } from "../../router.js";

/** @import { Note, ObjectTabProps, Pod } from "../../types.d.ts" */

const SHELL = ["sh", "-c", "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh"];

/**
 * Explains why the terminal has closed, from the Status that the server sends last.
 * @param {import("kubernetes-types/meta/v1").Status & {status?: string}} [status]
 * @returns {Note}
 */
function describeExit(status) {
  if (!status) return { tone: "warn", text: "The connection was closed." };
  if (status.status === "Success") return { tone: "idle", text: "The command has exited." };
  const message = status.message ?? "The command has failed";
  const hint = /executable file .*not found|no such file/i.test(message)
    ? " The image may have no shell. Enter the path of one of its binaries."
    : "";
  return { tone: "warn", text: sentence(message) + hint };
}

/** @param {ObjectTabProps} props */
export function Terminal({ kind, object }) {
  const { metadata, status } = /** @type {Pod} */ (object);
  // Each connection has a new `run` object, which is the key of its `Screen`.
  const [run, setRun] = useState(/** @type {{path: string} | undefined} */ (undefined));
  const [end, setEnd] = useState(/** @type {Note | undefined} */ (undefined));
  const pod = pathOf(kind, metadata.namespace, metadata.name);
  const all = [status.containerStatuses, status.initContainerStatuses, status.ephemeralContainerStatuses].flat();
  const running = all.flatMap((container) => (container?.state?.running ? [container.name] : []));
  /** @param {import("preact").TargetedSubmitEvent<HTMLFormElement>} event */
  const start = async (event) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    const container = String(form.get("container") ?? "");
    const command = String(form.get("command") ?? "");
    const words = command.match(/"[^"]*"|\S+/g)?.map((word) => word.replace(/^"(.*)"$/, "$1")) ?? SHELL;
    // A WebSocket cannot report a 401. An ordinary request comes first, which renews an expired token.
    await json(pod).catch(() => {});
    setEnd(undefined);
    setRun({ path: withQuery(`${pod}/exec`, { container, command: words, stdin: true, stdout: true, tty: true }) });
  };
  if (!running.length && !run)
    return (
      <Card>
        <Empty icon={SquareTerminal}>No container of this pod is running.</Empty>
      </Card>
    );
  return (
    <Card>
      <form class="toolbar" onSubmit={start}>
        <select name="container" aria-label="Container">
          {running.map((name) => (
            <option>{name}</option>
          ))}
        </select>
        <input
          name="command"
          aria-label="Command"
          placeholder="Command (default: a shell)"
          autocapitalize="none"
          spellcheck={false}
        />
        <Button type="submit" class="primary" icon={SquareTerminal}>
          {run ? "Connect again" : "Connect"}
        </Button>
        {run && <span class="muted">Shift+Tab leaves the terminal.</span>}
      </form>
      {end && <Notice tone={end.tone}>{end.text}</Notice>}
      {run && <Screen key={run} path={run.path} onEnd={(status) => setEnd(describeExit(status))} />}
    </Card>
  );
}
