import { SquareTerminal } from "lucide";
import { useState } from "preact/hooks";
import { pathOf } from "../../api/cluster.js";
import { json } from "../../api/http.js";
import { sentence } from "../../model/format.js";
import { Button, Card, Empty, Notice } from "../../parts/basics.jsx";
import { Screen } from "../../parts/on-demand.js";
import { withQuery } from "../../router.js";

const SHELL = ["sh", "-c", "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh"];

function ending(status) {
  if (!status) return ["warn", "The connection was closed."];
  if (status.status === "Success") return ["idle", "The command has ended."];
  const hint = /executable file not found|no such file/.test(status.message)
    ? " The image may have no shell: name one of its programs."
    : "";
  return ["warn", sentence(status.message) + hint];
}

export function Terminal({ kind, object: { metadata, status } }) {
  const [run, setRun] = useState();
  const [end, setEnd] = useState();
  const pod = pathOf(kind, metadata.namespace, metadata.name);
  const all = [status.containerStatuses, status.initContainerStatuses, status.ephemeralContainerStatuses].flat();
  const running = all.filter((it) => it?.state?.running).map(({ name }) => name);
  const start = async (event) => {
    event.preventDefault();
    const { container, command } = Object.fromEntries(new FormData(event.target));
    const words = command.match(/"[^"]*"|\S+/g)?.map((word) => word.replace(/^"(.*)"$/, "$1")) ?? SHELL;
    // A WebSocket does not tell why it is refused, so an expired token is renewed by another request.
    await json(pod).catch(() => {});
    setEnd();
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
          placeholder="Command; by default a shell"
          autocapitalize="none"
          spellcheck={false}
        />
        <Button type="submit" class="primary" icon={SquareTerminal}>
          {run ? "Connect again" : "Connect"}
        </Button>
        {run && <span class="muted">Shift+Tab leaves the terminal.</span>}
      </form>
      {end && <Notice tone={end[0]}>{end[1]}</Notice>}
      {run && <Screen key={run} path={run.path} onEnd={(status) => setEnd(ending(status))} />}
    </Card>
  );
}
