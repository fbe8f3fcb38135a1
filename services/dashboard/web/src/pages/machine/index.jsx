// The page of one machine: its heading with the actions, and the tabs, which are in the other files of this directory.

import { Power } from "lucide";
import { useRights } from "../../api/cluster.js";
import { call, useCall, useMachines, useRole } from "../../api/machines.js";
import { useList } from "../../api/watch.js";
import { machineHealth } from "../../model/health.js";
import { required } from "../../model/required.js";
import { Button, Empty, Heading, Loaded, Notice, Status, Tabs } from "../../parts/basics.jsx";
import { confirm } from "../../parts/dialogs.jsx";
import { DrainProgress } from "../../parts/drain.jsx";
import { NeedsRole } from "../machines.jsx";
import { NodeActions } from "../object/actions.jsx";
import { Boots } from "./boots.jsx";
import { Configuration } from "./configuration.jsx";
import { Hardware } from "./hardware.jsx";
import { Certificates, Summary } from "./summary.jsx";
import { Logs, Services } from "./services.jsx";

/** @import { MachineTabProps } from "../../types.d.ts" */

/** @param {{name: string, tab?: string}} props */
export function Machine({ name, tab = "overview" }) {
  const machines = useMachines();
  const address = machines.data?.find((machine) => machine.name === name)?.address;
  const health = useCall(address, "Health", 5000);
  const can = useRights("");
  const node = useList(can("get", "nodes", name) && "nodes", { name }).data?.[0];
  const isOperator = useRole("operator");
  const isAdmin = useRole("admin");
  /** @type {Record<string, import("preact").FunctionComponent<MachineTabProps>>} */
  const views = { Overview: Summary, Hardware, Services, Logs, Boots, Certificates };
  if (isAdmin) views.Configuration = Configuration;
  const current = Object.keys(views).find((label) => label.toLowerCase() === tab) ?? "Overview";
  const View = views[current];
  const { tone, word, cause } = machineHealth(health, node);
  const reboot = () =>
    confirm({
      title: `Reboot ${name}?`,
      text:
        "Its pods are unavailable during the reboot, unless you drain the Node first. A majority of the control " +
        "plane nodes must stay up.",
      verb: "Reboot",
      isDangerous: true,
      run: () => call(required(address), "Reboot").then(() => `${name} is rebooting`),
    });
  return (
    <>
      <Heading
        title={name}
        above={<a href="/machines">Machines</a>}
        beside={address && <Status tone={tone}>{word}</Status>}
      >
        {node && <NodeActions node={node} can={can} />}
        {address && isOperator && (
          <Button icon={Power} onClick={reboot}>
            Reboot
          </Button>
        )}
      </Heading>
      {machines.off ? (
        <NeedsRole />
      ) : (
        <Loaded of={machines}>
          {() =>
            !address ? (
              <Empty>The cluster has no machine with this name.</Empty>
            ) : (
              <>
                {cause && <Notice tone={tone}>{cause}</Notice>}
                {node && <DrainProgress node={node} />}
                <Tabs base={`/machines/${name}`} tabs={Object.keys(views)} current={current} />
                <View name={name} address={address} health={health} />
              </>
            )
          }
        </Loaded>
      )}
    </>
  );
}
