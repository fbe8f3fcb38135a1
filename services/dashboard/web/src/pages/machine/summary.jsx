// Two tabs of a machine's page: the overview with its facts, graphs, health checks and pods, and its certificates.

import { useRights } from "../../api/cluster.js";
import { useCall } from "../../api/machines.js";
import { useLatest } from "../../api/telemetry.js";
import { bytes, duration } from "../../model/format.js";
import { CHECK_TONES } from "../../model/health.js";
import { Card, Facts, Loaded, Meter, Prose, Status, TableCard } from "../../parts/basics.jsx";
import { Graphs, nodeGraphs } from "../../parts/graphs.jsx";
import { Upgrade } from "../machines.jsx";
import { Children } from "../object/related.jsx";

/** @import { HealthCheck, HealthResponse, HealthStatus, Usage } from "../../api/machine-api.d.ts" */
/** @import { MachineTabProps, Result } from "../../types.d.ts" */

/** @type {Partial<Record<HealthStatus, string>>} */
const RESULTS = { HEALTH_STATUS_OK: "Passed", HEALTH_STATUS_WARNING: "Warning", HEALTH_STATUS_FAILED: "Failed" };

/** @param {{health: Result<HealthResponse>, pick: (check: HealthCheck) => boolean}} props */
const Checks = ({ health, pick }) => (
  <TableCard
    title="Health"
    of={health}
    pick={({ checks }) => checks.filter(pick)}
    empty="No matching health check has run."
    columns={{
      Check: ({ name }) => name,
      Result: ({ status }) => <Status tone={CHECK_TONES[status]}>{RESULTS[status]}</Status>,
      Reason: ({ reason }) => <Prose>{reason}</Prose>,
    }}
  />
);

/** @param {Usage | undefined} usage */
const usageMeter = (usage) =>
  usage && (
    <Meter
      value={Number(usage.usedBytes)}
      total={Number(usage.totalBytes)}
      text={`${bytes(+usage.usedBytes)} of ${bytes(+usage.totalBytes)}`}
    />
  );

/** @param {MachineTabProps} props */
export function Summary({ name, address, health }) {
  const summary = useCall(address, "Summary", 5000);
  const upgrade = useCall(address, "UpgradeStatus", 2000).data;
  const version = useCall(address, "Version", 60_000).data;
  return (
    <>
      <Card>
        <Loaded of={summary}>
          {(machine) => (
            <Facts
              of={[
                ["Role", machine.role],
                ["Addresses", machine.network?.addresses.join(", ")],
                ["Version", machine.version + (upgrade?.slot ? `, slot ${upgrade.slot}` : "")],
                ["Kubernetes", version?.kubernetes],
                ["Kernel", version && `${version.kernel} (${version.arch})`],
                ["Uptime", duration(+machine.uptimeSeconds)],
                [
                  "CPU",
                  <Meter value={machine.cpuPercent} total={100} text={`${machine.cpuPercent}% of ${machine.cpus}`} />,
                ],
                ["Memory", usageMeter(machine.memory)],
                ["Data disk", usageMeter(machine.data)],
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

/**
 * Lists when certificates expire, from the machine's metrics. `label` is the metric's label that names each
 * certificate.
 * @param {{title: string, node: string, series: string, label: string}} props
 */
function ExpiryTable({ title, node, series, label }) {
  const query = { name: `corten_${series}_expiration_timestamp_seconds`, node, label: "job=machined" };
  /** @param {number} expiry */
  const secondsLeft = (expiry) => expiry - Date.now() / 1000;
  return (
    <TableCard
      title={title}
      of={useLatest(useRights(""), "", query, [label])}
      pick={(expiries) => [...expiries].sort((a, b) => a[1] - b[1])}
      empty="No samples yet."
      columns={{
        Name: ([name]) => name,
        Expires: ([, expiry]) => new Date(expiry * 1000).toLocaleDateString(),
        "Time left": ([, expiry]) => (
          <Status tone={secondsLeft(expiry) < 90 * 86_400 ? "bad" : "good"}>{duration(secondsLeft(expiry))}</Status>
        ),
      }}
    />
  );
}

/** @param {MachineTabProps} props */
export const Certificates = ({ name, health }) => (
  <>
    <Checks health={health} pick={(check) => /certificate|authorit|\bCAs?\b/.test(check.name)} />
    <ExpiryTable title="Certificate authorities (CAs)" node={name} series="authority" label="field" />
    <ExpiryTable title="Certificates" node={name} series="certificate" label="file" />
  </>
);
