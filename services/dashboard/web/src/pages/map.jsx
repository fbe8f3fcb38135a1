// A namespace from its Ingresses to its nodes.

import { Shield } from "lucide";
import { useState } from "preact/hooks";
import { kindOf, useNamespace, useRights } from "../api/cluster.js";
import { useAllowedList } from "../api/watch.js";
import { arrange, graph } from "../model/map.js";
import { Card, Empty, Heading, Icon, Loaded, ObjectLink, Prose, Forbidden, Table } from "../parts/basics.jsx";

const ROUTES = [
  "ingresses.networking.k8s.io",
  "httproutes.gateway.networking.k8s.io",
  "grpcroutes.gateway.networking.k8s.io",
];
const HEADINGS = ["Ingresses and routes", "Services", "Pods", "Volumes and nodes"];
const WORDS = { good: "well", warn: "needs attention", bad: "failing", idle: "state unknown" };
/** In pixels, and across in percent of the map. */
const [ROW, HEIGHT, TOP] = [78, 62, 36];
const [COLUMN, WIDTH] = [26.5, 20.5];
const DOTS = 8;
const MAX_BOXES = 400;

/** Returns the IDs of a box and of all before and behind it. */
function pathThrough(boxes, id) {
  const [down, up] = [new Set([id]), new Set([id])];
  const ordered = boxes.toSorted((a, b) => a.column - b.column);
  ordered.forEach((box) => down.has(box.id) && box.to.forEach((next) => down.add(next)));
  ordered.reverse().forEach((box) => [...box.to].some((next) => up.has(next)) && up.add(box.id));
  return new Set([...down, ...up]);
}

function Box({ box, namespace, isDim, onPoint }) {
  const { id, column, row, apiVersion, kind, name, note, tone, pods, to } = box;
  const place = { left: `${column * COLUMN}%`, top: `${TOP + row * ROW}px`, width: `${WIDTH}%`, height: `${HEIGHT}px` };
  const point = {
    onMouseEnter: () => onPoint(id),
    onMouseLeave: () => onPoint(),
    onFocusIn: () => onPoint(id),
    onFocusOut: () => onPoint(),
  };
  return (
    <li
      class={`box ${tone} ${isDim ? "dim" : ""}`}
      style={place}
      title={pods?.find(({ cause }) => cause)?.cause}
      {...point}
    >
      <b>{box.isMissing ? name : <ObjectLink {...{ apiVersion, kind, namespace, name }} />}</b>
      <span class="muted">
        {[kind === "PersistentVolumeClaim" ? "Volume" : kind, note].filter(Boolean).join(" · ")}
      </span>
      <span class="marks">
        {(box.ingress || box.egress) && <Icon of={Shield} />}
        {(pods ?? [box])
          .toSorted((a, b) => a.tone.localeCompare(b.tone))
          .slice(0, DOTS)
          .map((it) => (
            <span class={`dot ${it.tone}`} />
          ))}
      </span>
      <span class="hidden">
        {WORDS[tone]}
        {to.size > 0 && `; leads to ${[...to].join(", ")}`}
      </span>
    </li>
  );
}

function Drawing({ boxes, namespace }) {
  const [pointed, point] = useState();
  const lit = pointed && pathThrough(boxes, pointed);
  const byId = new Map(boxes.map((box) => [box.id, box]));
  const height = TOP + Math.max(...boxes.map(({ row }) => row)) * ROW + HEIGHT;
  const line = (from, to) => {
    const [x1, x2] = [from.column * COLUMN + WIDTH, to.column * COLUMN];
    const [y1, y2] = [from, to].map(({ row }) => TOP + row * ROW + HEIGHT / 2);
    const state = lit ? (lit.has(from.id) && lit.has(to.id) ? "lit" : "dim") : to.tone === "bad" ? "broken" : "";
    return <path class={state} d={`M${x1} ${y1}C${(x1 + x2) / 2} ${y1} ${(x1 + x2) / 2} ${y2} ${x2} ${y2}`} />;
  };
  return (
    <div class="scroll" tabIndex={0} role="group" aria-label="Map">
      <div class="map" style={{ height: `${height}px` }}>
        <svg viewBox={`0 0 100 ${height}`} preserveAspectRatio="none" aria-hidden="true">
          {boxes.flatMap((box) => [...box.to].map((id) => line(box, byId.get(id))))}
        </svg>
        {HEADINGS.map((heading, column) => [
          <h2 style={{ left: `${column * COLUMN}%` }}>{heading}</h2>,
          <ul>
            {boxes
              .filter((box) => box.column === column)
              .sort((a, b) => a.row - b.row)
              .map((box) => (
                <Box key={box.id} box={box} namespace={namespace} isDim={lit && !lit.has(box.id)} onPoint={point} />
              ))}
          </ul>,
        ])}
      </div>
    </div>
  );
}

function Policies({ boxes, policies }) {
  const cell = (rules) =>
    !rules ? (
      <span class="muted">anybody: no policy applies</span>
    ) : rules.length ? (
      rules.map((rule) => (
        <div>
          <Prose>{rule}</Prose>
        </div>
      ))
    ) : (
      "nobody"
    );
  return (
    <Card title="What NetworkPolicies allow">
      <Table
        label="What NetworkPolicies allow"
        items={policies.length ? boxes.filter(({ pods }) => pods) : []}
        empty="The namespace has no NetworkPolicy, so its pods can reach and be reached by anybody."
        columns={{
          "Pods of": ({ name }) => name,
          "Can be reached by": ({ ingress }) => cell(ingress),
          "Can connect to": ({ egress }) => cell(egress),
        }}
      />
    </Card>
  );
}

function Namespace({ namespace }) {
  const can = useRights(namespace);
  const of = (id) => useAllowedList(can, id, { namespace });
  const [pods, services, claims, nodes, policies] = [
    "pods",
    "services",
    "persistentvolumeclaims",
    "nodes",
    "networkpolicies.networking.k8s.io",
  ].map(of);
  const routes = ROUTES.flatMap((id) =>
    (of(id).data ?? []).map((route) => ({ ...route, apiVersion: kindOf(id).apiVersion, kind: kindOf(id).name })),
  );
  if (pods.off) return can.isKnown && <Forbidden>You may not list the pods of {namespace}.</Forbidden>;
  return (
    <Loaded of={pods}>
      {() => {
        const boxes = graph({
          routes,
          pods: pods.data,
          services: services.data,
          claims: claims.data,
          nodes: nodes.data,
          policies: policies.data,
        });
        if (!boxes.length) return <Empty>Nothing runs in the namespace {namespace}.</Empty>;
        if (boxes.length > MAX_BOXES)
          return <Empty>With {boxes.length} parts, this namespace is too large to draw.</Empty>;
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

function Choice() {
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
      {namespace ? <Namespace namespace={namespace} /> : <Choice />}
    </>
  );
}
