// The tab with a machine's last boots, the reasons why they ended, and their logs from the kernel and the BMC.

import { useCall } from "../../api/machines.js";
import { Age, Card, Prose, Status, TableCard } from "../../parts/basics.jsx";

/** @import { MachineTabProps, Tone } from "../../types.d.ts" */

/** @type {Record<string, Tone>} */
const CAUSE_TONES = { running: "good", requested: "idle", upgrade: "idle", unknown: "warn" };

/** @param {MachineTabProps} props */
export function Boots({ address }) {
  const history = useCall(address, "Boots", 30_000);
  const newestFirst = [...(history.data?.boots ?? [])].reverse();
  return (
    <>
      <TableCard
        title="Boots"
        of={history}
        pick={() => newestFirst}
        empty="The machine has not recorded any boots."
        columns={{
          Boot: ({ number }) => number,
          Age: ({ startTime }) => <Age of={startTime} />,
          Version: ({ version }) => version,
          Cause: ({ cause }) => <Status tone={CAUSE_TONES[cause] ?? "bad"}>{cause}</Status>,
          Detail: ({ detail }) => <Prose>{detail}</Prose>,
        }}
      />
      {newestFirst.map(({ number, trace, bmcEvents }) => (
        <>
          <Log title={`Last kernel messages of boot ${number}`} text={trace} />
          <Log title={`BMC events of boot ${number}`} text={bmcEvents.join("\n")} />
        </>
      ))}
    </>
  );
}

/** @param {{title: string, text: string}} props */
const Log = ({ title, text }) =>
  text !== "" && (
    <Card title={title}>
      <pre class="scroll" tabIndex={0}>
        {text}
      </pre>
    </Card>
  );
