// Computes the map of a namespace, which `pages/map.jsx` draws. The map is a graph of boxes in four columns: routes
// lead to Services, Services to workloads, and workloads to their volumes and nodes. This file also describes in words
// which traffic the NetworkPolicies allow.

import { count, sum } from "./format.js";
import { nodeHealth, podHealth, toneOf, workloadOf, worst } from "./health.js";
import { backendsOf, ingressHealth } from "./ingress.js";
import { matches, toText } from "./selectors.js";

/** @import { NetworkPolicyPeer, NetworkPolicyPort } from "kubernetes-types/networking/v1" */
/** @import { IngressContext } from "./ingress.js" */
/** @import { Claim, Health, Metadata, NetworkPolicy, Node, Pod, Route, Service, Tone } from "../types.d.ts" */

const COLUMNS = { routes: 0, services: 1, workloads: 2, volumesAndNodes: 3 };

/**
 * @typedef {object} MapBox
 * @property {string} id
 * @property {number} column
 * @property {number} row Set by `arrange`.
 * @property {string} apiVersion
 * @property {string} kind
 * @property {string} name
 * @property {Tone} tone
 * @property {Set<string>} to The IDs of the boxes that this box leads to.
 * @property {string} [note]
 * @property {string} [cause] Why a route is not served.
 * @property {boolean} [isMissing] Another object refers to this one, but it does not exist.
 * @property {(Metadata & Health)[]} [pods] The pods of a workload.
 * @property {string[]} [ingress] What `allowed` returns for the workload's first pod.
 * @property {string[]} [egress]
 */

/** @param {NetworkPolicyPeer} peer */
function peerText({ ipBlock, podSelector, namespaceSelector }) {
  if (ipBlock) return ipBlock.cidr + (ipBlock.except?.length ? ` except ${ipBlock.except.join(", ")}` : "");
  const pods = podSelector && toText(podSelector);
  const namespaces = namespaceSelector && toText(namespaceSelector);
  const place = !namespaceSelector ? "this namespace" : namespaces ? `namespaces with ${namespaces}` : "any namespace";
  return `${pods ? `pods with ${pods}` : "all pods"} in ${place}`;
}

/** @param {{from?: NetworkPolicyPeer[], to?: NetworkPolicyPeer[], ports?: NetworkPolicyPort[]}} rule */
function ruleText({ from, to, ports }) {
  const peers = from ?? to;
  /** @param {NetworkPolicyPort} port */
  const port = ({ protocol = "TCP", port, endPort }) =>
    port ? `${port}${endPort ? `–${endPort}` : ""}/${protocol}` : protocol;
  const who = peers?.length ? peers.map(peerText).join("; ") : "any peer";
  return ports?.length ? `${who}, on ${ports.map(port).join(", ")}` : who;
}

/**
 * Describes each rule that allows traffic to or from a pod with these labels. Returns undefined if no policy isolates
 * the pod in that direction.
 * @param {NetworkPolicy[]} policies
 * @param {Record<string, string> | undefined} labels
 * @param {"Ingress" | "Egress"} direction
 */
export function allowed(policies, labels, direction) {
  const selecting = policies.filter(
    ({ spec }) => spec.policyTypes?.includes(direction) && matches(spec.podSelector ?? {}, labels),
  );
  if (!selecting.length) return undefined;
  const rules = selecting.flatMap(({ spec }) => (direction === "Ingress" ? spec.ingress : spec.egress) ?? []);
  return [...new Set(rules.map(ruleText))];
}

/**
 * Returns the names of the Services in its own namespace to which a route sends traffic.
 * @param {Route} route
 */
function servicesOf(route) {
  const { spec, metadata } = route;
  /** @param {{kind?: string, namespace?: string}} reference */
  const isLocalService = ({ kind = "Service", namespace = metadata.namespace }) =>
    kind === "Service" && namespace === metadata.namespace;
  const references = (spec.rules ?? []).flatMap((rule) => rule.backendRefs ?? []).filter(isLocalService);
  return [...backendsOf(route), ...references].map(({ name }) => name);
}

/**
 * Judges a route without regard to the boxes of its Services.
 * @param {Route} route
 * @param {IngressContext} context
 * @returns {Health}
 */
function routeHealth(route, context) {
  if (route.kind === "Ingress") return ingressHealth(route, context);
  const conditions = route.status?.parents?.flatMap((parent) => parent.conditions ?? []);
  if (conditions?.some(({ type, status }) => type === "Accepted" && status === "True")) return { tone: "good" };
  return { tone: "warn", word: "NotAccepted", cause: "No Gateway has accepted this route." };
}

/**
 * The objects of a namespace. A list is undefined if the user may not read it. References into such a list are shown
 * as `idle` instead of as missing.
 * @typedef {object} MapInput
 * @property {Route[]} [routes]
 * @property {Service[]} [services]
 * @property {Pod[]} [pods]
 * @property {Claim[]} [claims]
 * @property {Node[]} [nodes]
 * @property {NetworkPolicy[]} [policies]
 * @property {IngressContext} [ingressContext]
 */

/**
 * Returns the box of an object. If there is none yet, it is created with the fields `initial`.
 * @param {Map<string, MapBox>} boxes
 * @param {number} column
 * @param {{apiVersion?: string, kind: string, name: string}} reference
 * @param {Partial<MapBox>} [initial]
 */
function ensureBox(boxes, column, { apiVersion = "v1", kind, name }, initial) {
  // A pod can name any object as its owner, such as a Service. The prefix keeps the two boxes apart.
  const id = `${column === COLUMNS.workloads ? "pods of " : ""}${kind}/${name}`;
  const box = boxes.get(id) ?? { id, column, row: 0, apiVersion, kind, name, to: new Set(), tone: "idle", ...initial };
  boxes.set(id, box);
  return box;
}

/**
 * Returns the fields of a box for a reference that `list` does not contain.
 * @param {object[] | undefined} list
 * @returns {Partial<MapBox>}
 */
const notFoundIn = (list) => (list ? { tone: "bad", note: "does not exist", isMissing: true } : {});

/**
 * Adds a pod to the box of its workload, and links that box to the pod's claims and node.
 * @param {Map<string, MapBox>} boxes
 * @param {Pod} pod
 * @param {MapInput} input
 */
function addPod(boxes, pod, { claims, nodes, policies = [] }) {
  const ingress = allowed(policies, pod.metadata.labels, "Ingress");
  const egress = allowed(policies, pod.metadata.labels, "Egress");
  const workload = ensureBox(boxes, COLUMNS.workloads, workloadOf(pod), { ingress, egress });
  const health = podHealth(pod);
  workload.pods ??= [];
  workload.pods.push({ ...pod.metadata, ...health });
  workload.tone = worst([workload.tone, health.tone]);
  workload.note = count(workload.pods.length, "pod");
  for (const volume of pod.spec.volumes ?? []) {
    const name = volume.persistentVolumeClaim?.claimName ?? (volume.ephemeral && `${pod.metadata.name}-${volume.name}`);
    if (!name) continue;
    const claim = ensureBox(
      boxes,
      COLUMNS.volumesAndNodes,
      { kind: "PersistentVolumeClaim", name },
      notFoundIn(claims),
    );
    workload.to.add(claim.id);
  }
  const { nodeName } = pod.spec;
  if (nodeName) {
    const node = nodes?.find(({ metadata }) => metadata.name === nodeName);
    const state = node && { tone: nodeHealth(node).tone, note: nodeHealth(node).word };
    workload.to.add(ensureBox(boxes, COLUMNS.volumesAndNodes, { kind: "Node", name: nodeName }, state).id);
  }
}

/**
 * Adds a Service, linked to the workloads whose pods it selects.
 * @param {Map<string, MapBox>} boxes
 * @param {Service} service
 * @param {MapBox[]} workloads
 */
function addService(boxes, { metadata, spec: { selector, ports = [] } }, workloads) {
  const note = ports.map(({ port }) => port).join(", ");
  const service = ensureBox(boxes, COLUMNS.services, { kind: "Service", name: metadata.name }, { note });
  if (!selector) return;
  let hasReadyPod = false;
  for (const { id, pods = [] } of workloads) {
    const selected = pods.filter(({ labels }) => matches(selector, labels));
    if (selected.length) service.to.add(id);
    if (selected.some(({ tone }) => tone === "good")) hasReadyPod = true;
  }
  service.tone = hasReadyPod ? "good" : "bad";
  if (!hasReadyPod) service.note = "no ready pod";
}

/**
 * Returns the boxes of the map. All pods of a workload share one box.
 * @param {MapInput} input
 */
export function graph(input) {
  const { routes = [], services, pods = [], claims = [], ingressContext = {} } = input;
  /** @type {Map<string, MapBox>} */
  const boxes = new Map();
  for (const { metadata, status, spec } of claims) {
    const note = `${status.capacity?.storage ?? spec.resources?.requests?.storage}, ${status.phase}`;
    const reference = { kind: "PersistentVolumeClaim", name: metadata.name };
    ensureBox(boxes, COLUMNS.volumesAndNodes, reference, { tone: toneOf(status.phase ?? ""), note });
  }
  for (const pod of pods) {
    if (pod.status.phase !== "Succeeded") addPod(boxes, pod, input);
  }
  const workloads = [...boxes.values()].filter((box) => box.pods);
  for (const service of services ?? []) addService(boxes, service, workloads);
  for (const route of routes) {
    const targets = servicesOf(route).map((name) =>
      ensureBox(boxes, COLUMNS.services, { kind: "Service", name }, notFoundIn(services)),
    );
    const hosts = route.spec.hostnames ?? route.spec.rules?.map(({ host }) => host).filter(Boolean) ?? [];
    const reference = { apiVersion: route.apiVersion, kind: route.kind, name: route.metadata.name };
    const health = routeHealth(route, ingressContext);
    const tone = worst([health.tone, ...targets.map(({ tone }) => tone)]);
    ensureBox(boxes, COLUMNS.routes, reference, {
      // Healthy Services do not show that anything serves the route.
      tone: tone === "good" ? health.tone : tone,
      cause: health.cause,
      note: [health.cause && health.word, hosts.join(", ")].filter(Boolean).join(" · "),
      to: new Set(targets.map(({ id }) => id)),
    });
  }
  return [...boxes.values()];
}

/**
 * Assigns each box a row near the mean row of the boxes that lead to it, so that few lines cross.
 * @param {MapBox[]} boxes
 */
export function arrange(boxes) {
  // Boxes to which nothing leads are sorted last, and take the next free rows.
  const noPreference = boxes.length;
  /** @param {MapBox} box */
  const preferredRow = (box) => {
    const sources = boxes.filter(({ to }) => to.has(box.id));
    return sources.length ? sum(sources, ({ row }) => row) / sources.length : noPreference;
  };
  for (const column of Object.values(COLUMNS)) {
    const inColumn = boxes.filter((box) => box.column === column).sort((a, b) => a.id.localeCompare(b.id));
    const candidates = inColumn.map((box) => ({ box, preferred: preferredRow(box) }));
    let next = 0;
    for (const { box, preferred } of candidates.sort((a, b) => a.preferred - b.preferred)) {
      box.row = preferred < noPreference ? Math.max(next, Math.floor(preferred)) : next;
      next = box.row + 1;
    }
  }
  return boxes;
}
