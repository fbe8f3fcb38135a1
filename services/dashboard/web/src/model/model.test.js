// Unit tests of the pure functions in this directory. `cargo test -p dashboard` runs them.

import assert from "node:assert/strict";
import test from "node:test";
import { bytes, duration, quantity, sortKey, title } from "./format.js";
import { conditionTone, podHealth, podRequest } from "./health.js";
import { readable } from "./log-line.js";
import { allowed, graph } from "./map.js";
import { merge, mergePatch } from "./merge.js";
import { allows } from "./rights.js";
import { pathAt } from "./schema.js";

const pod = (status, spec) => ({
  metadata: { name: "p", labels: { app: "web" } },
  spec: {
    nodeName: "n",
    restartPolicy: "Always",
    containers: [{ name: "c", image: "i", resources: { limits: { memory: "1Gi" } } }],
    ...spec,
  },
  status: { phase: "Running", ...status },
});

test("a pod's problem is explained in one sentence", () => {
  const container = (state, lastState) => ({ containerStatuses: [{ name: "c", restartCount: 2, state, lastState }] });
  const backOff = { waiting: { reason: "CrashLoopBackOff" } };
  const unschedulable = {
    type: "PodScheduled",
    status: "False",
    message: "0/1 nodes are available: 1 Insufficient cpu. preemption: no",
  };
  for (const [status, want, events] of [
    [{ conditions: [{ type: "Ready", status: "True" }] }, undefined],
    [{ conditions: [unschedulable] }, "No node can take it: 0/1 nodes are available: 1 Insufficient cpu."],
    [
      container(backOff, { terminated: { exitCode: 3 } }),
      "Container c keeps crashing: it last ended with the exit code 3.",
    ],
    [container({ terminated: { exitCode: 0 } }), "Container c ends without an error, but is meant to run on."],
    [
      container(backOff, { terminated: { reason: "OOMKilled" } }),
      "Container c keeps being killed: it needs more than its memory limit of 1Gi.",
    ],
    [
      container({ waiting: { reason: "ErrImagePull", message: "denied" } }),
      "The image i of container c cannot be pulled: denied.",
    ],
    [
      container({ waiting: { reason: "CreateContainerConfigError", message: "no key" } }),
      "Container c cannot start: no key.",
    ],
    [{ phase: "Pending" }, "It cannot start: no volume.", [{ type: "Warning", message: "no volume" }]],
    [{ phase: "Failed", message: "The node was low on memory. " }, "The node was low on memory."],
  ]) {
    assert.equal(podHealth(pod(status), events).cause, want);
  }
});

test("sidecars add to a pod's request, and other init containers do not", () => {
  const of = (cpu, restartPolicy) => ({ restartPolicy, resources: { requests: { cpu } } });
  const request = (initContainers) => podRequest({ spec: { containers: [of("2")], initContainers } }, "cpu");
  assert.deepEqual([[of("1")], [of("1", "Always")], [of("1", "Always"), of("5")]].map(request), [2, 3, 6]);
});

test("edits survive the changes of others", () => {
  const base = { constructor: 1, replicas: 1, gone: 1, list: [{ name: "a", image: "1", port: 1 }] };
  const mine = { constructor: 1, replicas: 2, list: [{ name: "a", image: "2", port: 1 }] };
  const theirs = { constructor: 1, replicas: 3, gone: 1, added: 1, list: [{ name: "a", image: "1", port: 2 }] };
  const clashes = [];
  const merged = merge(base, mine, theirs, clashes);
  assert.deepEqual(
    [merged, clashes],
    [{ constructor: 1, replicas: 2, added: 1, list: [{ name: "a", image: "2", port: 2 }] }, ["replicas"]],
  );
  assert.deepEqual(mergePatch(theirs, merged), { replicas: 2, gone: null, list: merged.list });
});

test("rights are those of RBAC", () => {
  const rules = [
    { verbs: ["get"], apiGroups: [""], resources: ["pods"] },
    { verbs: ["*"], apiGroups: ["*"], resources: ["*/scale"], resourceNames: ["web"] },
  ];
  const scale = { verb: "patch", group: "apps", resource: "deployments", subresource: "scale" };
  const get = { verb: "get", group: "", resource: "pods" };
  const asked = [get, { ...get, subresource: "log" }, { ...scale, name: "web" }, scale];
  assert.deepEqual(
    asked.map((request) => allows(rules, request)),
    [true, false, true, false],
  );
});

test("policies isolate only the pods and directions that they name", () => {
  const from = [{ podSelector: { matchLabels: { app: "lb" } } }, { namespaceSelector: {} }];
  const spec = {
    podSelector: { matchLabels: { app: "web" } },
    policyTypes: ["Ingress"],
    ingress: [{ from, ports: [{ port: 80 }] }],
  };
  const want = ["pods with app=lb in this namespace; all pods in any namespace, on 80/TCP"];
  assert.deepEqual(allowed([{ spec }], { app: "web" }, "Ingress"), want);
  assert.equal(allowed([{ spec }], { app: "web" }, "Egress"), undefined);
  assert.equal(allowed([{ spec }], { app: "db" }, "Ingress"), undefined);
  assert.deepEqual(allowed([{ spec: { policyTypes: ["Egress"] } }], {}, "Egress"), []);
});

test("the map shows what is missing, unless the user cannot know", () => {
  const routes = [
    { kind: "Ingress", metadata: { name: "i" }, spec: { defaultBackend: { service: { name: "lost" } } } },
  ];
  const services = [{ metadata: { name: "web" }, spec: { selector: { app: "web" } } }];
  const pods = [pod({}, { volumes: [{ persistentVolumeClaim: { claimName: "v" } }] })];
  const boxes = graph({ routes, services, pods }).map(({ id, tone, to }) => [id, tone, ...to].join(" "));
  assert.deepEqual(boxes.sort(), [
    "Ingress/i bad Service/lost",
    "Node/n idle",
    "PersistentVolumeClaim/v idle",
    "Service/lost bad",
    "Service/web bad pods of Pod/p",
    "pods of Pod/p warn PersistentVolumeClaim/v Node/n",
  ]);
});

test("the path at the cursor goes through lists", () => {
  const lines = ["kind: Pod", "spec:", "  containers:", "  - name: a", "    env:", "      - name: b", "    image: i"];
  assert.deepEqual(pathAt(lines), ["spec", "containers", "image"]);
  assert.deepEqual(pathAt([...lines.slice(0, 6), "        val"]), ["spec", "containers", "env"]);
});

test("JSON lines are taken apart", () => {
  const line = '{"time":1,"level":"WARN","msg":"slow","ms":{"a":1}}';
  assert.deepEqual(readable(line), { level: "warn", message: "slow", fields: [["ms", '{"a":1}']] });
  assert.equal(readable("{not \x1b[31mjson").message, "{not json");
});

test("numbers and names", () => {
  assert.deepEqual(["250m", "1Gi", "1e3", "2", undefined].map(quantity), [0.25, 2 ** 30, 1000, 2, 0]);
  assert.deepEqual([bytes(0), bytes(1536), duration(90), duration(7300)], ["0 B", "1.5 KiB", "90s", "2h"]);
  assert.ok(
    sortKey("900Mi") < sortKey("1Gi") && sortKey("web-2") < sortKey("web-10") && sortKey("9s") < sortKey("1m5s"),
  );
  assert.equal(title({ name: "NetworkPolicy", plural: "networkpolicies" }), "Network Policies");
  assert.equal(title({ name: "CSIDriver", plural: "csidrivers" }), "CSI Drivers");
});

test("a claim that is in use is no reason to warn", () => {
  assert.equal(conditionTone({ type: "Unused", status: "False" }), "idle");
  assert.equal(conditionTone({ type: "PowerControl", status: "False", reason: "NoBMC" }), "idle");
  assert.equal(conditionTone({ type: "Blocked", status: "True", reason: "NoBMC" }), "bad");
  assert.equal(conditionTone({ type: "Ready", status: "False" }), "warn");
});
