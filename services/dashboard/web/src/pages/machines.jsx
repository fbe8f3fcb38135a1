// All machines, and what belongs to the control plane as a whole.

import { useState } from "preact/hooks";
import { kindOf, useRights } from "../api/cluster.js";
import { call, useCall, useMachines, useRole } from "../api/machines.js";
import { useAllowedList } from "../api/watch.js";
import { bytes, quantity } from "../model/format.js";
import { machineHealth } from "../model/health.js";
import {
  Age,
  Heading,
  Meter,
  Notice,
  ObjectLink,
  Prose,
  Forbidden,
  SearchField,
  Status,
  TableCard,
} from "../parts/basics.jsx";
import { useParameter } from "../router.js";
import { useLoad } from "../state.js";

/** So many machines are asked for their health, those first whose Nodes are not well. The others go by their Nodes. */
const MAX_POLLED_MACHINES = 30;
const POLL_INTERVAL_MS = 5000;

const UPGRADES = {
  UPGRADE_STATE_REBOOTING: ["warn", "Rebooting"],
  UPGRADE_STATE_TRIAL: ["warn", "On trial"],
  UPGRADE_STATE_PASSED: ["good", "Upgraded"],
  UPGRADE_STATE_ROLLED_BACK: ["bad", "Rolled back"],
};

export function Upgrade({ status }) {
  const [tone, word] = UPGRADES[status?.state] ?? [];
  return word ? (
    <>
      <Status tone={tone}>{word}</Status> <Prose>{status.message}</Prose>
    </>
  ) : null;
}

export const NeedsRole = () => (
  <Forbidden>
    Machines need a role of the machine API. Sign in with <code>cortenctl ui</code>.
  </Forbidden>
);

/** Makes a call on each of these machines. One that is slow holds up no other's answer. */
function useEach(machines, name) {
  const [answers, setAnswers] = useState({});
  const [waiting] = useState(new Set());
  const ask = async () => {
    for (const { address } of machines.filter(({ address }) => !waiting.has(address))) {
      waiting.add(address);
      call(address, name)
        .then(
          (data) => ({ data }),
          (error) => ({ error }),
        )
        .then((answer) => setAnswers((old) => ({ ...old, [address]: { data: old[address]?.data, ...answer } })))
        .finally(() => waiting.delete(address));
    }
  };
  useLoad(machines.length > 0 && ask, machines.map(({ address }) => address).join(), POLL_INTERVAL_MS);
  return ({ address }) => answers[address] ?? {};
}

/** Made once: `localeCompare` with options is many times slower, and each redraw sorts all machines. */
const NAMES = new Intl.Collator("en", { numeric: true });
const rank = ({ tone }) => (tone === "bad" ? 0 : tone === "warn" ? 1 : 2);
const worstFirst = (machines) => machines.toSorted((a, b) => rank(a) - rank(b) || NAMES.compare(a.name, b.name));

/** Joins the machines with their Nodes; a user may see either or both. It is off without `isWanted`. */
export function useFleet(isWanted, query = "") {
  const can = useRights("");
  const roster = useMachines();
  const nodes = useAllowedList(can, isWanted ? "nodes" : "");
  const usage = useAllowedList(can, isWanted ? "nodes.metrics.k8s.io" : "");
  const source = roster.off ? nodes : roster;
  const byName = (objects = []) => new Map(objects.map((object) => [object.metadata.name, object]));
  const [nodeOf, usageOf] = [byName(nodes.data), byName(usage.data)];
  const known = (isWanted && (roster.off ? [...nodeOf.keys()].map((name) => ({ name })) : roster.data)) || [];
  const all = known
    .filter(({ name, address = "" }) => `${name} ${address}`.includes(query))
    .map((machine) => ({ ...machine, node: nodeOf.get(machine.name), used: usageOf.get(machine.name)?.usage }))
    .map((machine) => ({ ...machine, ...machineHealth({}, machine.node) }));
  const asked = worstFirst(all)
    .filter(({ address }) => address)
    .slice(0, MAX_POLLED_MACHINES)
    .sort((a, b) => a.name.localeCompare(b.name));
  const [health, upgrade] = [useEach(asked, "Health"), useEach(asked, "UpgradeStatus")];
  const rows = all.map((machine) => ({
    ...machine,
    cause: "",
    ...machineHealth(health(machine), machine.node),
    upgrade: upgrade(machine).data,
  }));
  return {
    off: source.off || !isWanted,
    error: source.error,
    data: isWanted && source.data ? worstFirst(rows) : undefined,
    nodes,
  };
}

export function MachineTable({ title, fleet, limit, aside }) {
  const has = (pick) => fleet.data?.some(pick);
  const share = (resource) =>
    has(({ used }) => used) &&
    (({ used, node }) =>
      used && node && <Meter value={quantity(used[resource])} total={quantity(node.status.capacity?.[resource])} />);
  const isControlPlane = ({ upgrade, node }) =>
    upgrade?.isControlPlane ?? (node && "node-role.kubernetes.io/control-plane" in (node.metadata.labels ?? {}));
  return (
    <TableCard
      title={title}
      of={fleet}
      aside={aside}
      pick={(rows) => rows.slice(0, limit)}
      empty="No machine matches."
      columns={{
        Name: ({ name, address }) =>
          address ? <a href={`/machines/${name}`}>{name}</a> : <ObjectLink kind="Node" name={name} />,
        Health: ({ tone, word, cause }) => (
          <>
            <Status tone={tone}>{word}</Status> {cause && <Prose>{cause}</Prose>}
          </>
        ),
        Role: (machine) => ({ true: "Control plane", false: "Worker" })[isControlPlane(machine)],
        Address: has(({ address }) => address) && (({ address }) => address),
        Processors: share("cpu"),
        Memory: share("memory"),
        Version: ({ upgrade, node }) => upgrade?.version ?? node?.status.nodeInfo?.osImage,
        Upgrade: has(({ upgrade }) => upgrade?.state in UPGRADES) && (({ upgrade }) => <Upgrade status={upgrade} />),
      }}
    />
  );
}

/** The Machine objects, which also know the servers that are off. Those with problems come first. */
function Power({ query, limit }) {
  const kind = kindOf("machines.metal.corten.dev");
  const pick = ({ machines }) =>
    machines
      .filter(({ name, bmc }) => `${name} ${bmc}`.includes(query))
      .map((machine) => ({ ...machine, tone: machine.problems.length ? "bad" : "good" }));
  return (
    <TableCard
      title="Power and repair"
      of={useCall(Boolean(kind) && "", "Fleet", 2 * POLL_INTERVAL_MS)}
      pick={(answer) => worstFirst(pick(answer)).slice(0, limit)}
      empty="No machine matches."
      columns={{
        Machine: ({ name }) => <ObjectLink apiVersion={kind.apiVersion} kind={kind.name} name={name} />,
        Phase: ({ phase }) => phase && <Status>{phase}</Status>,
        Power: ({ power }) => power,
        Pool: ({ pool }) => pool,
        BMC: ({ bmc }) => bmc,
        "Last operation": ({ lastOperation }) => lastOperation,
        Problems: ({ problems }) => <Prose>{problems.join("; ")}</Prose>,
      }}
    />
  );
}

function Store() {
  const [members, { data: status }] = [
    useCall("", "StoreMembers", POLL_INTERVAL_MS),
    useCall("", "StoreStatus", POLL_INTERVAL_MS),
  ];
  return (
    <>
      {status?.errors.map((error) => (
        <Notice tone="bad">The store says: {error}</Notice>
      ))}
      <TableCard
        title="Members of the store"
        of={members}
        pick={(answer) => answer.members.toSorted((a, b) => a.name.localeCompare(b.name))}
        aside={
          status && (
            <span class="muted">
              {bytes(Number(status.sizeBytes))}, revision {status.revision}
            </span>
          )
        }
        columns={{
          Name: ({ name }) => name || "(not started)",
          State: ({ healthy }) => (
            <Status tone={healthy ? "good" : "bad"}>{healthy ? "Healthy" : "Down or cut off"}</Status>
          ),
          Role: ({ id, learner }) => (learner ? "Learner" : id === status?.leader ? "Leader" : "Voter"),
          "Peer URL": ({ peerUrls }) => peerUrls.join(", "),
        }}
      />
    </>
  );
}

function Backups() {
  const backups = useCall(useRole("admin") && "", "StoreBackups", 60_000);
  return (
    <>
      {backups.data?.failures.map((failure) => (
        <Notice tone="bad">{failure}</Notice>
      ))}
      <TableCard
        title="Backups of the store"
        of={backups}
        pick={({ snapshots }) => snapshots.toReversed().slice(0, 10)}
        empty="This control plane has no scheduled snapshot yet."
        columns={{ Name: ({ name }) => name, Place: ({ place }) => place, Age: ({ time }) => <Age of={time} /> }}
      />
    </>
  );
}

export function Machines() {
  const LIMIT = 100;
  const [query, setQuery] = useParameter("search");
  const hasRole = useRole("reader");
  const fleet = useFleet(hasRole, query);
  return (
    <>
      <Heading title="Machines">
        {hasRole && <SearchField label="Search machines" value={query} onChange={setQuery} />}
      </Heading>
      {!hasRole ? (
        <NeedsRole />
      ) : (
        <>
          <MachineTable
            title="All machines"
            fleet={fleet}
            limit={LIMIT}
            aside={
              fleet.data?.length > LIMIT && (
                <span class="muted">
                  the first {LIMIT} of {fleet.data.length}
                </span>
              )
            }
          />
          <Power query={query} limit={LIMIT} />
          <Store />
          <Backups />
        </>
      )}
    </>
  );
}
