import { call, stream, toBytes, useCall, useRole } from "../../api/machines.js";
import { duration } from "../../model/format.js";
import { Button, Card, Prose, SearchField, Select, Status, TableCard } from "../../parts/basics.jsx";
import { confirm } from "../../parts/dialogs.jsx";
import { LogView, MAX_LINES, useLines } from "../../parts/log-view.jsx";
import { useParameter } from "../../router.js";

export function Services({ name: machine, address }) {
  const summary = useCall(address, "Summary", 3000);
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
        "Up for": ({ state, sinceMs }) => state === "Running" && duration(summary.data.uptimeSeconds - sinceMs / 1000),
        Restarts: ({ restarts }) => restarts,
        "Last exit": ({ detail }) => <Prose>{detail}</Prose>,
        Action:
          useRole("operator") &&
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

/** The machine sends a file in pieces of any length. */
async function* linesOf(address, service, signal) {
  const decoder = new TextDecoder();
  let rest = "";
  yield [];
  for await (const { bytes } of stream(address, "Logs", { service, follow: true, tailLines: MAX_LINES }, signal)) {
    const whole = (rest + decoder.decode(toBytes(bytes), { stream: true })).split("\n");
    rest = whole.pop();
    yield whole.map((text) => ({ text }));
  }
}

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
