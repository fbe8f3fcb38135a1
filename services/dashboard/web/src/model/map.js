// The graph of a namespace, and what its NetworkPolicies allow.

import { count } from "./format.js";
import { nodeHealth, podHealth, toneOf, workloadOf, worst } from "./health.js";
import { matches, toText } from "./selectors.js";

function peerText({ ipBlock, podSelector, namespaceSelector }) {
  if (ipBlock) return ipBlock.cidr + (ipBlock.except?.length ? ` except ${ipBlock.except.join(", ")}` : "");
  const [pods, namespaces] = [podSelector, namespaceSelector].map((selector) => selector && toText(selector));
  const place = !namespaceSelector ? "this namespace" : namespaces ? `namespaces with ${namespaces}` : "any namespace";
  return `${pods ? `pods with ${pods}` : "all pods"} in ${place}`;
}

function ruleText(peers, ports) {
  const port = ({ protocol = "TCP", port, endPort }) =>
    port ? `${port}${endPort ? `–${endPort}` : ""}/${protocol}` : protocol;
  const who = peers?.length ? peers.map(peerText).join("; ") : "anybody";
  return ports?.length ? `${who}, on ${ports.map(port).join(", ")}` : who;
}

/** Lists what may pass in a direction, `Ingress` or `Egress`. Returns undefined if no policy isolates the pod. */
export function allowed(policies, labels, direction) {
  const own = policies.filter(
    ({ spec }) => spec.policyTypes?.includes(direction) && matches(spec.podSelector ?? {}, labels),
  );
  const rules = own.flatMap(({ spec }) => spec[direction.toLowerCase()] ?? []);
  return own.length ? [...new Set(rules.map((rule) => ruleText(rule.from ?? rule.to, rule.ports)))] : undefined;
}

function servicesOf({ spec, metadata }) {
  const rules = spec.rules ?? [];
  const backends = [
    spec.defaultBackend,
    ...rules.flatMap((rule) => rule.http?.paths ?? []).map((path) => path.backend),
  ];
  const isLocalService = ({ kind = "Service", namespace = metadata.namespace }) =>
    kind === "Service" && namespace === metadata.namespace;
  const references = rules.flatMap((rule) => rule.backendRefs ?? []).filter(isLocalService);
  return [...backends.map((backend) => backend?.service), ...references].filter(Boolean).map(({ name }) => name);
}

/**
 * Returns boxes as `{id, column, apiVersion, kind, name, note, tone, to}`, where `to` has the IDs that one leads to.
 * The pods of a workload share one. A list that the user may not read is undefined, and its members are `idle`.
 */
export function graph({ routes = [], services, pods = [], claims, nodes, policies = [] }) {
  const boxes = new Map();
  const box = (column, apiVersion, kind, name, more) => {
    // A pod can name anything as its owner.
    const id = `${column === 2 ? "pods of " : ""}${kind}/${name}`;
    if (!boxes.has(id)) boxes.set(id, { id, column, apiVersion, kind, name, to: new Set(), tone: "idle", ...more });
    return boxes.get(id);
  };
  const missing = (list) => list && { tone: "bad", note: "does not exist", isMissing: true };
  for (const { metadata, status, spec } of claims ?? []) {
    const note = `${status.capacity?.storage ?? spec.resources.requests.storage}, ${status.phase}`;
    box(3, "v1", "PersistentVolumeClaim", metadata.name, { tone: toneOf(status.phase), note });
  }
  for (const pod of pods.filter(({ status }) => status.phase !== "Succeeded")) {
    const { apiVersion, kind, name } = workloadOf(pod);
    const [ingress, egress] = ["Ingress", "Egress"].map((direction) =>
      allowed(policies, pod.metadata.labels, direction),
    );
    const own = box(2, apiVersion, kind, name, { pods: [], ingress, egress });
    own.pods.push({ ...pod.metadata, ...podHealth(pod) });
    Object.assign(own, { tone: worst([own.tone, own.pods.at(-1).tone]), note: count(own.pods.length, "pod") });
    for (const { persistentVolumeClaim: claim, ephemeral, name: volume } of pod.spec.volumes ?? []) {
      const used = claim?.claimName ?? (ephemeral && `${pod.metadata.name}-${volume}`);
      if (used) own.to.add(box(3, "v1", "PersistentVolumeClaim", used, missing(claims)).id);
    }
    const node = nodes?.find(({ metadata }) => metadata.name === pod.spec.nodeName);
    const state = node && { tone: nodeHealth(node).tone, note: nodeHealth(node).word };
    if (pod.spec.nodeName) own.to.add(box(3, "v1", "Node", pod.spec.nodeName, state).id);
  }
  const workloads = [...boxes.values()].filter(({ pods }) => pods);
  for (const { metadata, spec } of services ?? []) {
    const selected = ({ pods }) => pods.filter(({ labels }) => spec.selector && matches(spec.selector, labels));
    const isServed = workloads.flatMap(selected).some(({ tone }) => tone === "good");
    const ports = (spec.ports ?? []).map(({ port }) => port).join(", ");
    const state = !spec.selector
      ? { note: ports }
      : isServed
        ? { tone: "good", note: ports }
        : { tone: "bad", note: "no ready pod" };
    box(1, "v1", "Service", metadata.name, {
      ...state,
      to: new Set(workloads.filter((it) => selected(it).length).map(({ id }) => id)),
    });
  }
  for (const route of routes) {
    const targets = servicesOf(route).map((name) => box(1, "v1", "Service", name, missing(services)));
    const hosts = route.spec.hostnames ?? route.spec.rules?.map(({ host }) => host).filter(Boolean) ?? [];
    const state = {
      tone: worst(targets.map(({ tone }) => tone)),
      note: hosts.join(", "),
      to: new Set(targets.map(({ id }) => id)),
    };
    box(0, route.apiVersion, route.kind, route.metadata.name, state);
  }
  return [...boxes.values()];
}

/** Gives each box a `row`, near the mean of those that lead to it, so that few lines cross. */
export function arrange(boxes) {
  for (const column of [0, 1, 2, 3]) {
    const own = boxes.filter((box) => box.column === column).sort((a, b) => a.id.localeCompare(b.id));
    const wish = (box) => {
      const rows = boxes.filter(({ to }) => to.has(box.id)).map(({ row }) => row);
      return rows.length ? rows.reduce((a, b) => a + b) / rows.length : boxes.length;
    };
    let next = 0;
    for (const [box, wanted] of own.map((box) => [box, wish(box)]).sort((a, b) => a[1] - b[1])) {
      box.row = wanted < boxes.length ? Math.max(next, Math.floor(wanted)) : next;
      next = box.row + 1;
    }
  }
  return boxes;
}
