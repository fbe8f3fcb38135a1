import { useRights } from "../../api/cluster.js";
import { useCall } from "../../api/machines.js";
import { useLatest } from "../../api/telemetry.js";
import { bytes, duration } from "../../model/format.js";
import { CHECK_TONES } from "../../model/health.js";
import { Card, Facts, Loaded, Meter, Prose, Status, TableCard } from "../../parts/basics.jsx";
import { Graphs, nodeGraphs } from "../../parts/graphs.jsx";
import { Upgrade } from "../machines.jsx";
import { Children } from "../object/related.jsx";

const WORDS = { good: "Passes", warn: "Warns", bad: "Fails" };

const Checks = ({ health, pick }) => (
  <TableCard
    title="Health"
    of={health}
    pick={({ checks }) => checks.filter(pick)}
    empty="No such check has run."
    columns={{
      Check: ({ name }) => name,
      Result: ({ status }) => <Status tone={CHECK_TONES[status]}>{WORDS[CHECK_TONES[status]]}</Status>,
      Reason: ({ reason }) => <Prose>{reason}</Prose>,
    }}
  />
);

const use = (usage) =>
  usage && (
    <Meter
      value={usage.usedBytes}
      total={usage.totalBytes}
      text={`${bytes(+usage.usedBytes)} of ${bytes(+usage.totalBytes)}`}
    />
  );

export function Summary({ name, address, health }) {
  const [summary, upgrade] = [useCall(address, "Summary", 5000), useCall(address, "UpgradeStatus", 2000).data];
  const version = useCall(address, "Version", 60_000).data;
  return (
    <>
      <Card>
        <Loaded of={summary}>
          {(it) => (
            <Facts
              of={[
                ["Role", it.role],
                ["Addresses", it.network?.addresses.join(", ")],
                ["Version", it.version + (upgrade?.slot ? `, slot ${upgrade.slot}` : "")],
                ["Kubernetes", version?.kubernetes],
                ["Kernel", version && `${version.kernel} (${version.arch})`],
                ["Up for", duration(+it.uptimeSeconds)],
                ["Processors", <Meter value={it.cpuPercent} total={100} text={`${it.cpuPercent}% of ${it.cpus}`} />],
                ["Memory", use(it.memory)],
                ["Data disk", use(it.data)],
                [
                  "Last upgrade",
                  upgrade && upgrade.state !== "UPGRADE_STATE_UNSPECIFIED" && <Upgrade status={upgrade} />,
                ],
              ]}
            />
          )}
        </Loaded>
      </Card>
      <Graphs graphs={nodeGraphs(name)} subject={name} />
      <Checks health={health} pick={() => true} />
      <Children id="pods" fieldSelector={`spec.nodeName=${name}`} />
    </>
  );
}

function Ends({ title, node, series, label }) {
  const query = { name: `corten_${series}_expiration_timestamp_seconds`, node, label: "job=machined" };
  const left = (end) => end - Date.now() / 1000;
  return (
    <TableCard
      title={title}
      of={useLatest(useRights(""), "", query, label)}
      pick={(ends) => [...ends].sort((a, b) => a[1] - b[1])}
      empty="No samples yet."
      columns={{
        Name: ([name]) => name,
        Expires: ([, end]) => new Date(end * 1000).toLocaleDateString(),
        Left: ([, end]) => <Status tone={left(end) < 90 * 86_400 ? "bad" : "good"}>{duration(left(end))}</Status>,
      }}
    />
  );
}

export const Certificates = ({ name, health }) => (
  <>
    <Checks health={health} pick={(check) => /certificate|authorit/.test(check.name)} />
    <Ends title="Authorities" node={name} series="authority" label="field" />
    <Ends title="Certificates" node={name} series="certificate" label="file" />
  </>
);
