// The page "Map", which draws how traffic flows through a namespace: from Ingresses and routes through Services to
// pods, and on to their volumes and nodes. `model/map.js` computes the boxes.

import { Shield } from "lucide";
import { useState } from "preact/hooks";
import { kindOf, useNamespace, useRights } from "../api/cluster.js";
import { useIngressContext } from "../api/ingresses.js";
import { useAllowedList } from "../api/watch.js";
import { arrange, graph } from "../model/map.js";
import { required } from "../model/required.js";
import { Card, Empty, Heading, Icon, Loaded, ObjectLink, Prose, Forbidden, Table } from "../parts/basics.jsx";

/** @import { MapBox } from "../model/map.js" */
/** @import { ComponentChildren } from "preact" */
/** @import { Can, NetworkPolicy, Route } from "../types.d.ts" */

const HEADINGS = ["Ingresses and routes", "Services", "Pods", "Volumes and nodes"];
const WORDS = { good: "healthy", warn: "needs attention", bad: "failing", idle: "state unknown" };
// Vertical sizes are in pixels.
const ROW_PITCH = 78;
const BOX_HEIGHT = 62;
const TOP = 36;
// Horizontal sizes are in percent of the map's width.
const COLUMN_PITCH = 26.5;
const BOX_WIDTH = 20.5;
/** A workload's box has a coloured dot for each pod, up to this number. */
const MAX_DOTS = 8;
const MAX_BOXES = 400;

/**
 * Returns the IDs of a box and of all boxes that lead to it or that it leads to, directly or not.
 * @param {MapBox[]} boxes
 * @param {string} id
 */
function pathThrough(boxes, id) {
  const downstream = new Set([id]);
  const upstream = new Set([id]);
  const leftToRight = boxes.toSorted((a, b) => a.column - b.column);
  for (const box of leftToRight) {
    if (!downstream.has(box.id)) continue;
    for (const next of box.to) downstream.add(next);
  }
  for (const box of leftToRight.toReversed()) {
    if ([...box.to].some((next) => upstream.has(next))) upstream.add(box.id);
  }
  return new Set([...downstream, ...upstream]);
}

/** @param {{box: MapBox, namespace: string, isDim?: boolean, onHover: (id?: string) => void}} props */
function Box({ box, namespace, isDim, onHover }) {
  const { id, column, row, apiVersion, kind, name, note, tone, pods, to } = box;
  const place = {
    left: `${column * COLUMN_PITCH}%`,
    top: `${TOP + row * ROW_PITCH}px`,
    width: `${BOX_WIDTH}%`,
    height: `${BOX_HEIGHT}px`,
  };
  const hoverHandlers = {
    onMouseEnter: () => onHover(id),
    onMouseLeave: () => onHover(),
    onFocusIn: () => onHover(id),
    onFocusOut: () => onHover(),
  };
  return (
    <li
      class={`box ${tone} ${isDim ? "dim" : ""}`}
      style={place}
      title={box.cause ?? pods?.find(({ cause }) => cause)?.cause}
      {...hoverHandlers}
    >
      <b>{box.isMissing ? name : <ObjectLink {...{ apiVersion, kind, namespace, name }} />}</b>
      <span class="muted">{[kind === "PersistentVolumeClaim" ? "PVC" : kind, note].filter(Boolean).join(" · ")}</span>
      <span class="marks">
        {(box.ingress || box.egress) && <Icon of={Shield} />}
        {(pods ?? [box])
          .toSorted((a, b) => a.tone.localeCompare(b.tone))
          .slice(0, MAX_DOTS)
          .map((pod) => (
            <span class={`dot ${pod.tone}`} />
          ))}
      </span>
      <span class="hidden">
        {WORDS[tone]}
        {to.size > 0 && `; leads to ${[...to].join(", ")}`}
      </span>
    </li>
  );
}

/**
 * Draws the boxes and the lines between them. Hovering over a box highlights the paths through it.
 * @param {{boxes: MapBox[], namespace: string}} props
 */
function Drawing({ boxes, namespace }) {
  const [hovered, setHovered] = useState(/** @type {string | undefined} */ (undefined));
  const highlighted = hovered ? pathThrough(boxes, hovered) : undefined;
  const byId = new Map(boxes.map((box) => [box.id, box]));
  const height = TOP + Math.max(...boxes.map(({ row }) => row)) * ROW_PITCH + BOX_HEIGHT;
  /** @type {(from: MapBox, to: MapBox) => ComponentChildren} */
  const line = (from, to) => {
    const [x1, x2] = [from.column * COLUMN_PITCH + BOX_WIDTH, to.column * COLUMN_PITCH];
    const [y1, y2] = [from, to].map(({ row }) => TOP + row * ROW_PITCH + BOX_HEIGHT / 2);
    let state = to.tone === "bad" ? "broken" : "";
    if (highlighted) state = highlighted.has(from.id) && highlighted.has(to.id) ? "lit" : "dim";
    return <path class={state} d={`M${x1} ${y1}C${(x1 + x2) / 2} ${y1} ${(x1 + x2) / 2} ${y2} ${x2} ${y2}`} />;
  };
  return (
    <div class="scroll" tabIndex={0} role="group" aria-label="Map">
      <div class="map" style={{ height: `${height}px` }}>
        <svg viewBox={`0 0 100 ${height}`} preserveAspectRatio="none" aria-hidden="true">
          {boxes.flatMap((box) => [...box.to].map((id) => line(box, required(byId.get(id)))))}
        </svg>
        {HEADINGS.map((heading, column) => [
          <h2 style={{ left: `${column * COLUMN_PITCH}%` }}>{heading}</h2>,
          <ul>
            {boxes
              .filter((box) => box.column === column)
              .sort((a, b) => a.row - b.row)
              .map((box) => (
                <Box
                  key={box.id}
                  box={box}
                  namespace={namespace}
                  isDim={highlighted && !highlighted.has(box.id)}
                  onHover={setHovered}
                />
              ))}
          </ul>,
        ])}
      </div>
    </div>
  );
}

/** @param {{boxes: MapBox[], policies: NetworkPolicy[]}} props */
function Policies({ boxes, policies }) {
  /** @param {string[] | undefined} rules */
  const cell = (rules) =>
    !rules ? (
      <span class="muted">any peer (no policy applies)</span>
    ) : rules.length ? (
      rules.map((rule) => (
        <div>
          <Prose>{rule}</Prose>
        </div>
      ))
    ) : (
      "no peer"
    );
  return (
    <Card title="What NetworkPolicies allow">
      <Table
        label="What NetworkPolicies allow"
        items={policies.length ? boxes.filter(({ pods }) => pods) : []}
        empty="The namespace has no NetworkPolicy, so all traffic to and from its pods is allowed."
        columns={{
          Workload: ({ name }) => name,
          "Can be reached by": ({ ingress }) => cell(ingress),
          "Can connect to": ({ egress }) => cell(egress),
        }}
      />
    </Card>
  );
}

/**
 * Watches the routes of one kind. The items of a list lack their `apiVersion` and `kind`, so those are added.
 * @param {Can} can
 * @param {"ingresses.networking.k8s.io" | `${"http" | "grpc"}routes.gateway.networking.k8s.io`} id
 * @param {string} namespace
 * @returns {Route[]}
 */
function useRoutes(can, id, namespace) {
  const routes = useAllowedList(can, id, { namespace }).data ?? [];
  const kind = kindOf(id);
  return kind ? routes.map((route) => ({ ...route, apiVersion: kind.apiVersion, kind: kind.name })) : [];
}

/** @param {{namespace: string}} props */
function Namespace({ namespace }) {
  const can = useRights(namespace);
  const pods = useAllowedList(can, "pods", { namespace });
  const services = useAllowedList(can, "services", { namespace });
  const claims = useAllowedList(can, "persistentvolumeclaims", { namespace });
  const nodes = useAllowedList(can, "nodes", { namespace });
  const policies = useAllowedList(can, "networkpolicies.networking.k8s.io", { namespace });
  const routes = [
    ...useRoutes(can, "ingresses.networking.k8s.io", namespace),
    ...useRoutes(can, "httproutes.gateway.networking.k8s.io", namespace),
    ...useRoutes(can, "grpcroutes.gateway.networking.k8s.io", namespace),
  ];
  const ingressContext = useIngressContext(
    namespace,
    routes.some(({ kind }) => kind === "Ingress"),
  );
  if (pods.off) return can.isKnown && <Forbidden>You are not allowed to list the pods in {namespace}.</Forbidden>;
  return (
    <Loaded of={pods}>
      {() => {
        const boxes = graph({
          routes,
          ingressContext,
          pods: pods.data,
          services: services.data,
          claims: claims.data,
          nodes: nodes.data,
          policies: policies.data,
        });
        if (!boxes.length) return <Empty>Nothing runs in the namespace {namespace}.</Empty>;
        if (boxes.length > MAX_BOXES)
          return <Empty>With {boxes.length} objects, this namespace is too large to draw.</Empty>;
        return (
          <>
            <Card>
              <Drawing boxes={arrange(boxes)} namespace={namespace} />
            </Card>
            {policies.data && <Policies boxes={boxes} policies={policies.data} />}
          </>
        );
      }}
    </Loaded>
  );
}

function NamespaceChoice() {
  const listed = useAllowedList(useRights(""), "namespaces", { table: "Metadata" }).data ?? [];
  return (
    <Card title="Choose a namespace">
      <div class="chips">
        {listed.map(({ metadata: { name } }) => (
          <a class="button" href={`/map?namespace=${name}`}>
            {name}
          </a>
        ))}
      </div>
    </Card>
  );
}

export function NamespaceMap() {
  const [namespace] = useNamespace();
  return (
    <>
      <Heading title="Map" above={namespace && `Namespace ${namespace}`} />
      {namespace ? <Namespace namespace={namespace} /> : <NamespaceChoice />}
    </>
  );
}
