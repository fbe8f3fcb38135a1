// The tabs with a machine's system services, such as the kubelet, and with their logs.

import { call, stream, toBytes, useCall, useRole } from "../../api/machines.js";
import { duration } from "../../model/format.js";
import { Button, Card, Prose, SearchField, Select, Status, TableCard } from "../../parts/basics.jsx";
import { confirm } from "../../parts/dialogs.jsx";
import { LogView, MAX_LINES, useLines } from "../../parts/log-view.jsx";
import { useParameter } from "../../router.js";

/** @import { MachineTabProps } from "../../types.d.ts" */

/** @param {MachineTabProps} props */
export function Services({ name: machine, address }) {
  const summary = useCall(address, "Summary", 3000);
  const isOperator = useRole("operator");
  /** @param {string} name */
  const restart = (name) =>
    confirm({
      title: `Restart ${name} on ${machine}?`,
      verb: "Restart",
      run: () => call(address, "ServiceRestart", { name }).then(() => `${name} is restarting`),
    });
  return (
    <TableCard
      title="Services"
      of={summary}
      pick={({ services }) => services}
      columns={{
        Name: ({ name }) => <a href={`/machines/${machine}/logs?service=${name}`}>{name}</a>,
        State: ({ state }) => <Status>{state}</Status>,
        Uptime: ({ state, sinceMs }) =>
          state === "Running" && duration(Number(summary.data?.uptimeSeconds) - Number(sinceMs) / 1000),
        Restarts: ({ restarts }) => restarts,
        "Last exit": ({ detail }) => <Prose>{detail}</Prose>,
        Action:
          isOperator &&
          (({ name, state }) =>
            state === "Running" && (
              <Button class="small" aria-label={`Restart ${name}`} onClick={() => restart(name)}>
                Restart
              </Button>
            )),
      }}
    />
  );
}

/**
 * Follows the log of a service. The machine sends chunks that can end in the middle of a line or a character.
 * @param {string} address
 * @param {string} service
 * @param {AbortSignal} signal
 */
async function* linesOf(address, service, signal) {
  const decoder = new TextDecoder();
  let rest = "";
  // An empty batch replaces the spinner, even if the log has no lines.
  yield [];
  for await (const { bytes } of stream(address, "Logs", { service, follow: true, tailLines: MAX_LINES }, signal)) {
    const complete = (rest + decoder.decode(toBytes(bytes), { stream: true })).split("\n");
    rest = complete.pop() ?? "";
    yield complete.map((text) => ({ text }));
  }
}

/** @param {MachineTabProps} props */
export function Logs({ address }) {
  const [service, setService] = useParameter("service", "machined");
  const [query, setQuery] = useParameter("search");
  const names = useCall(address, "Summary", 60_000).data?.services.map(({ name }) => name) ?? [service];
  const lines = useLines(
    [{ read: (signal) => linesOf(address, service, signal), isEndless: true }],
    `${address} ${service}`,
  );
  return (
    <Card>
      <div class="toolbar">
        <Select label="Service" value={service} options={names} onChange={setService} />
        <SearchField label="Search these lines" value={query} onChange={setQuery} />
      </div>
      <LogView of={lines} query={query} />
    </Card>
  );
}
