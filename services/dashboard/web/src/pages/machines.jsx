// The page "Machines": the health of all machines, their power state, and the members and backups of the store
// (Corten's etcd). The overview page reuses the table of machines.

import { useState } from "preact/hooks";
import { kindOf, useRights } from "../api/cluster.js";
import { call, useCall, useMachines, useRole } from "../api/machines.js";
import { useAllowedList } from "../api/watch.js";
import { bytes, quantity } from "../model/format.js";
import { machineHealth } from "../model/health.js";
import { required } from "../model/required.js";
import {
  Age,
  firstRowsNote,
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

/** @import { ComponentChildren } from "preact" */
/** @import { Calls, FleetMachine } from "../api/machine-api.d.ts" */
/** @import { FleetResponse, UpgradeState, UpgradeStatusResponse } from "../api/machine-api.d.ts" */
/** @import { Falsy, Health, ListResult, Metadata, Node, Result } from "../types.d.ts" */

/**
 * A machine, joined with its Node. Only a user with a role in the machine API sees the `address`.
 * @typedef {Health & {name: string, address?: string, node?: Node, used?: Record<string, string>}} MachineInfo
 */
/** @typedef {MachineInfo & {upgrade?: UpgradeStatusResponse}} MachineRow */

/** Only this many machines are polled, those with unhealthy Nodes first. The others show the health of their Nodes. */
const MAX_POLLED_MACHINES = 30;
const POLL_INTERVAL_MS = 5000;

/** @type {Partial<Record<UpgradeState, Health>>} */
const UPGRADES = {
  UPGRADE_STATE_REBOOTING: { tone: "warn", word: "Rebooting" },
  UPGRADE_STATE_TRIAL: { tone: "warn", word: "On trial" },
  UPGRADE_STATE_PASSED: { tone: "good", word: "Upgraded" },
  UPGRADE_STATE_ROLLED_BACK: { tone: "bad", word: "Rolled back" },
};

/** @param {{status?: UpgradeStatusResponse}} props */
export function Upgrade({ status }) {
  if (!status) return null;
  const { tone, word } = UPGRADES[status.state] ?? {};
  return word ? (
    <>
      <Status tone={tone}>{word}</Status> <Prose>{status.message}</Prose>
    </>
  ) : null;
}

export const NeedsRole = () => (
  <Forbidden>
    Access to machines requires a role in the machine API. Sign in with <code>cortenctl dashboard</code>.
  </Forbidden>
);

/**
 * Polls a call on each of these machines independently, so that a slow machine does not delay the others. Returns a
 * function that looks up a machine's latest result.
 * @template {keyof Calls} Name
 * @param {string[]} addresses
 * @param {Name} name
 * @returns {(machine: MachineInfo) => Result<Calls[Name]["response"]>}
 */
function useCallOnEach(addresses, name) {
  const [results, setResults] = useState(/** @type {Record<string, Result<Calls[Name]["response"]>>} */ ({}));
  const [inFlight] = useState(new Set());
  const poll = async () => {
    for (const address of addresses.filter((address) => !inFlight.has(address))) {
      inFlight.add(address);
      call(address, name)
        .then(
          (data) => ({ data }),
          (error) => ({ error }),
        )
        .then((result) => setResults((old) => ({ ...old, [address]: { data: old[address]?.data, ...result } })))
        .finally(() => inFlight.delete(address));
    }
  };
  useLoad(addresses.length > 0 && poll, addresses.join(), POLL_INTERVAL_MS);
  return ({ address = "" }) => results[address] ?? {};
}

/** `localeCompare` with options is many times slower than a collator, and each redraw sorts all machines. */
const NAMES = new Intl.Collator("en", { numeric: true });
/** @param {Health} health */
const rank = ({ tone }) => (tone === "bad" ? 0 : tone === "warn" ? 1 : 2);
/** @type {<T extends Health & {name: string}>(machines: T[]) => T[]} */
const worstFirst = (machines) => machines.toSorted((a, b) => rank(a) - rank(b) || NAMES.compare(a.name, b.name));
/** @type {<T extends {metadata: Metadata}>(objects?: T[]) => Map<string, T>} */
const byName = (objects = []) => new Map(objects.map((object) => [object.metadata.name, object]));

/**
 * Returns the machines whose name or address contains `query`, joined with their Nodes. A user may be allowed to see
 * the machines, the Nodes or both.
 * @param {{isEnabled: boolean, query?: string}} options
 * @returns {Result<MachineRow[]> & {nodes: ListResult<Node>}}
 */
export function useFleet({ isEnabled, query = "" }) {
  const can = useRights("");
  const machines = useMachines();
  const nodes = useAllowedList(can, isEnabled && "nodes");
  const usage = useAllowedList(can, isEnabled && "nodes.metrics.k8s.io");
  const source = machines.off ? nodes : machines;
  const nodeOf = byName(nodes.data);
  const usageOf = byName(usage.data);
  /** @type {{name: string, address?: string}[]} */
  const known = machines.off ? [...nodeOf.keys()].map((name) => ({ name })) : (machines.data ?? []);
  /** @type {MachineInfo[]} */
  const all = (isEnabled ? known : [])
    .filter(({ name, address = "" }) => `${name} ${address}`.includes(query))
    .map((machine) => ({ ...machine, node: nodeOf.get(machine.name), used: usageOf.get(machine.name)?.usage }))
    .map((machine) => ({ ...machine, ...machineHealth({}, machine.node) }));
  // Sorted by name, so that a change in a machine's health does not restart the polling.
  const polled = worstFirst(all)
    .filter(({ address }) => address)
    .slice(0, MAX_POLLED_MACHINES)
    .sort((a, b) => a.name.localeCompare(b.name))
    .map(({ address }) => required(address));
  const healthOf = useCallOnEach(polled, "Health");
  const upgradeOf = useCallOnEach(polled, "UpgradeStatus");
  const rows = all.map((machine) => ({
    ...machine,
    cause: "",
    ...machineHealth(healthOf(machine), machine.node),
    upgrade: upgradeOf(machine).data,
  }));
  return {
    off: source.off || !isEnabled,
    error: source.error,
    data: isEnabled && source.data ? worstFirst(rows) : undefined,
    nodes,
  };
}

/** @param {MachineRow} machine */
function roleOf({ upgrade, node }) {
  if (!upgrade && !node) return undefined;
  const labels = node?.metadata.labels ?? {};
  return (upgrade?.isControlPlane ?? "node-role.kubernetes.io/control-plane" in labels) ? "Control plane" : "Worker";
}

/** @param {{title: string, fleet: Result<MachineRow[]>, limit: number, aside?: ComponentChildren}} props */
export function MachineTable({ title, fleet, limit, aside }) {
  /** @param {(machine: MachineRow) => unknown} predicate */
  const has = (predicate) => fleet.data?.some(predicate);
  /** @type {(resource: string) => ((machine: MachineRow) => ComponentChildren) | Falsy} */
  const usageColumn = (resource) =>
    has(({ used }) => used) &&
    (({ used, node }) =>
      used && node && <Meter value={quantity(used[resource])} total={quantity(node.status.capacity?.[resource])} />);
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
        Role: roleOf,
        Address: has(({ address }) => address) && (({ address }) => address),
        CPU: usageColumn("cpu"),
        Memory: usageColumn("memory"),
        Version: ({ upgrade, node }) => upgrade?.version ?? node?.status.nodeInfo?.osImage,
        Upgrade:
          has(({ upgrade }) => upgrade && upgrade.state in UPGRADES) && (({ upgrade }) => <Upgrade status={upgrade} />),
      }}
    />
  );
}

/**
 * Lists the Machine objects, those with problems first. Unlike Nodes, they include the servers that are powered off.
 * @param {{query: string, limit: number}} props
 */
function Power({ query, limit }) {
  const kind = kindOf("machines.metal.corten.dev");
  /** @type {(response: FleetResponse) => (FleetMachine & Health)[]} */
  const pick = ({ machines }) =>
    machines
      .filter(({ name, bmc }) => `${name} ${bmc}`.includes(query))
      .map((machine) => ({ ...machine, tone: machine.problems.length ? "bad" : "good" }));
  return (
    <TableCard
      title="Power and remediation"
      of={useCall(Boolean(kind) && "", "Fleet", 2 * POLL_INTERVAL_MS)}
      pick={(response) => worstFirst(pick(response)).slice(0, limit)}
      empty="No machine matches."
      columns={{
        Machine: ({ name }) => <ObjectLink apiVersion={kind?.apiVersion} kind={kind?.name} name={name} />,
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

function StoreMembers() {
  const members = useCall("", "StoreMembers", POLL_INTERVAL_MS);
  const status = useCall("", "StoreStatus", POLL_INTERVAL_MS).data;
  return (
    <>
      {status?.errors.map((error) => (
        <Notice tone="bad">The store reports an error: {error}</Notice>
      ))}
      <TableCard
        title="Store (etcd) members"
        of={members}
        pick={(response) => response.members.toSorted((a, b) => a.name.localeCompare(b.name))}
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
            <Status tone={healthy ? "good" : "bad"}>{healthy ? "Healthy" : "Down or unreachable"}</Status>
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
        title="Store (etcd) snapshots"
        of={backups}
        pick={({ snapshots }) => snapshots.toReversed().slice(0, 10)}
        empty="This control plane node has not taken a scheduled snapshot yet."
        columns={{ Name: ({ name }) => name, Location: ({ place }) => place, Age: ({ time }) => <Age of={time} /> }}
      />
    </>
  );
}

export function Machines() {
  const LIMIT = 100;
  const [query, setQuery] = useParameter("search");
  const hasRole = useRole("reader");
  const fleet = useFleet({ isEnabled: hasRole, query });
  return (
    <>
      <Heading title="Machines">
        {hasRole && <SearchField label="Search machines" value={query} onChange={setQuery} />}
      </Heading>
      {!hasRole ? (
        <NeedsRole />
      ) : (
        <>
          <MachineTable title="All machines" fleet={fleet} limit={LIMIT} aside={firstRowsNote(fleet.data, LIMIT)} />
          <Power query={query} limit={LIMIT} />
          <StoreMembers />
          <Backups />
        </>
      )}
    </>
  );
}
