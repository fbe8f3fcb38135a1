// Unit tests of the pure functions in this directory. `cargo test -p dashboard` runs them.

import assert from "node:assert/strict";
import test from "node:test";
import { lexer } from "marked";
import { forEachConcurrently } from "./concurrency.js";
import { manualJob } from "./cron-job.js";
import { podsLeft } from "./drain.js";
import { bytes, duration, quantity, sortKey, title } from "./format.js";
import { conditionTone, podHealth, podRequest, toneOf } from "./health.js";
import { ingressContext, ingressHealth, withIngressStatus } from "./ingress.js";
import { readable } from "./log-line.js";
import { allowed, graph } from "./map.js";
import { merge, mergePatch } from "./merge.js";
import { allows } from "./rights.js";
import { toMarkup } from "./runbook.js";
import { pathAt } from "./schema.js";
import { isSearchable, searchGaps } from "./search.js";
import { matches } from "./selectors.js";
import { templateOf } from "./templates.js";
import { backupWarnings, newerDataWarnings, undeleteWarnings } from "./volumes.js";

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
    [{ conditions: [unschedulable] }, "The pod cannot be scheduled: 0/1 nodes are available: 1 Insufficient cpu."],
    [container(backOff, { terminated: { exitCode: 3 } }), "Container c keeps crashing: its last exit code was 3."],
    [
      container({ terminated: { exitCode: 0 } }),
      "Container c exits without an error, but is expected to keep running.",
    ],
    [
      container(backOff, { terminated: { reason: "OOMKilled" } }),
      "Container c keeps being killed: it exceeded its memory limit of 1Gi.",
    ],
    [
      container({ waiting: { reason: "ErrImagePull", message: "denied" } }),
      "The image i of container c cannot be pulled: denied.",
    ],
    [
      container({ waiting: { reason: "CreateContainerConfigError", message: "no key" } }),
      "Container c cannot start: no key.",
    ],
    [{ phase: "Pending" }, "The pod cannot start: no volume.", [{ type: "Warning", message: "no volume" }]],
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

test("an Ingress is green only if a controller and all backends serve it", () => {
  const namespace = "shop";
  const address = { loadBalancer: { ingress: [{ ip: "192.0.2.1" }] } };
  const ingress = ({ name = "web", port = { number: 80 }, status = address, ...spec } = {}) => ({
    kind: "Ingress",
    metadata: { namespace, name: "i" },
    spec: { ingressClassName: "corten", defaultBackend: { service: { name, port } }, ...spec },
    status,
  });
  const slice = (ready, namespace) => ({
    metadata: { namespace, labels: { "kubernetes.io/service-name": "web" } },
    endpoints: [{ conditions: { ready } }],
  });
  const lists = {
    classes: [{ metadata: { name: "corten" } }],
    services: [
      { metadata: { namespace, name: "web" }, spec: { selector: { app: "web" }, ports: [{ name: "http", port: 80 }] } },
      { metadata: { namespace, name: "outside" }, spec: { type: "ExternalName" } },
    ],
    slices: [slice(true, namespace)],
  };
  const annotations = { "ingressclass.kubernetes.io/is-default-class": "true" };
  const pods = [pod({ conditions: [{ type: "Ready", status: "True" }] })];
  for (const [want, change, otherLists] of [
    ["good Ready", {}],
    ["good Ready", { port: { name: "http" } }],
    ["good Ready", { name: "outside" }],
    ["good Ready", { ingressClassName: undefined }],
    ["good Ready", {}, { classes: undefined }],
    ["bad NoClass", { ingressClassName: "nginx" }],
    ["bad NoClass", { ingressClassName: undefined, status: {} }],
    ["warn NoAddress", { ingressClassName: undefined, status: {} }, { classes: [{ metadata: { annotations } }] }],
    ["warn NoAddress", { status: {} }, { classes: undefined }],
    ["bad NoService", { name: "typo", status: {} }],
    ["bad NoPort", { port: { number: 81 } }],
    ["bad NoEndpoints", {}, { slices: [slice(false, namespace), slice(true, "other")] }],
    ["idle Unchecked", {}, { slices: undefined }],
  ]) {
    const [object, context] = [ingress(change), ingressContext({ ...lists, ...otherLists })];
    const { tone, word } = ingressHealth(object, context);
    assert.equal(`${tone} ${word}`, want);
    const [{ cells }] = withIngressStatus({ rows: [{ object, cells: ["i", "corten"] }] }, context).rows;
    assert.equal(toneOf(cells[1]), tone, `the list, for ${want}`);
    const boxes = graph({ routes: [object], services: lists.services, pods, ingressContext: context });
    assert.equal(boxes.find(({ kind }) => kind === "Ingress").tone, tone, `the map, for ${want}`);
  }
});

test("the search names the kinds that it has not covered", () => {
  const kind = (name) => ({ id: name, name, plural: `${name.toLowerCase()}s`, verbs: ["get", "list", "watch"] });
  const kinds = ["Pod", "Job", "Role", "Node", "Secret"].map(kind);
  const failed = { error: new Error("it timed out") };
  const lists = new Map(Object.entries({ Pod: { exceedsLimit: true }, Job: failed, Role: failed, Node: { rows: [] } }));
  assert.deepEqual(searchGaps(kinds, lists), [
    "Still loading 1 of 5 kinds.",
    "Could not list Pods: There are more than 10,000 objects.",
    "Could not list Jobs, Roles: It timed out.",
  ]);
  assert.deepEqual(searchGaps([kind("Node")], lists), []);
  assert.deepEqual([kind("Pod"), kind("Event"), { verbs: ["get", "list"] }].map(isSearchable), [true, false, false]);
});

test("concurrent work is limited, and stops when it is aborted", async () => {
  const stop = new AbortController();
  let [running, most, started] = [0, 0, 0];
  await forEachConcurrently(Array.from({ length: 100 }), stop.signal, async () => {
    most = Math.max(most, ++running);
    if (++started === 20) stop.abort();
    await new Promise(setImmediate);
    running--;
  });
  assert.deepEqual([most, started, running], [8, 20, 0]);
});

test("the templates fit together", () => {
  const of = (id) => templateOf({ id, namespaced: true }, "shop");
  const labels = ["deployments", "statefulsets", "daemonsets"].map(
    (id) => of(`${id}.apps`).spec.template.metadata.labels,
  );
  const { metadata, spec } = of("services");
  assert.deepEqual(
    labels.map((labels) => matches(spec.selector, labels)),
    [true, false, false],
  );
  const [{ backend }] = of("ingresses.networking.k8s.io").spec.rules[0].http.paths;
  assert.deepEqual(backend.service, { name: metadata.name, port: { name: spec.ports[0].name } });
  assert.deepEqual(of("coupons.example.com").metadata, { name: "", namespace: "shop" });
});

test("a manual Job belongs to its CronJob", () => {
  const jobTemplate = { metadata: { labels: { a: "1" }, annotations: { b: "2" } }, spec: { parallelism: 2 } };
  const { metadata, spec } = manualJob({ metadata: { name: "c", uid: "u" }, spec: { jobTemplate } });
  assert.deepEqual(spec, jobTemplate.spec);
  assert.deepEqual(metadata, {
    generateName: "c-manual-",
    labels: { a: "1" },
    annotations: { "cronjob.kubernetes.io/instantiate": "manual", b: "2" },
    ownerReferences: [{ apiVersion: "batch/v1", kind: "CronJob", name: "c", uid: "u", controller: true }],
  });
});

test("a drain is blocked by the budgets that the Eviction API enforces", () => {
  const budget = (status, spec, namespace = "shop") => ({
    metadata: { namespace, name: "b" },
    spec: { selector: { matchLabels: { app: "web" } }, ...spec },
    status: { disruptionsAllowed: 0, currentHealthy: 1, desiredHealthy: 1, ...status },
  });
  for (const [want, budgets, { kind = "ReplicaSet", phase = "Running", ready = "True", ...rest } = {}] of [
    ["Blocked", [budget()]],
    ["Blocked", [budget({}, { selector: {} })]],
    ["Blocked", [budget({ disruptionsAllowed: 1 }), budget({ disruptionsAllowed: 1 })]],
    ["Blocked", [budget({ currentHealthy: 0 })], { ready: "False" }],
    ["Not evicted yet", [budget()], { ready: "False" }],
    [
      "Not evicted yet",
      [budget({ currentHealthy: 0 }, { unhealthyPodEvictionPolicy: "AlwaysAllow" })],
      { ready: "False" },
    ],
    ["Not evicted yet", [budget({ disruptionsAllowed: 1 })]],
    ["Not evicted yet", [budget({}, { selector: undefined }), budget({}, {}, "other")]],
    ["Not evicted yet", [budget()], { phase: "Pending" }],
    ["Terminating", [budget()], { deletionTimestamp: "now" }],
    [undefined, [budget()], { kind: "DaemonSet" }],
    [undefined, [budget()], { ownerReferences: [] }],
    [undefined, [budget()], { phase: "Succeeded" }],
  ]) {
    const metadata = {
      namespace: "shop",
      labels: { app: "web" },
      ownerReferences: [{ kind, controller: true }],
      ...rest,
    };
    const status = { phase, conditions: [{ type: "Ready", status: ready }] };
    assert.equal(podsLeft([{ metadata, status }], budgets)[0]?.word, want, JSON.stringify([budgets, metadata, status]));
  }
});

test("a restore warns of a backup that may be the wrong one", () => {
  // Each backup is CLUSTER:VOLUME, oldest first, and the chosen one has a star. The PVC has the volume `bound`.
  for (const [text, ...want] of [
    ["own:bound own:bound*"],
    ["own:bound* drill:x"],
    ["own:bound* own:bound", /newer backup, from 1/],
    ["drill:x*", /Its cluster is drill/],
    [":x*", /Its cluster is unknown/],
    ["own:bound own:x*", /from a copy of this cluster.* from 0/],
    ["own:x own:bound*", /another volume, whose last backup is from 0/],
    ["unknown:x own:bound*", /another volume/],
  ]) {
    const backups = text.split(" ").map((word, time) => {
      const [cluster, volume] = word.replace("*", "").split(":");
      const id = `n/shop/data/${volume}/${time}`;
      return { id, time, cluster, claim: { name: "data" }, ofBoundVolume: volume === "bound", word };
    });
    const chosen = backups.find(({ word }) => word.endsWith("*"));
    const warnings = backupWarnings(chosen, { backups, cluster: "own" });
    assert.equal(warnings.length, want.length, `${text}: ${warnings}`);
    for (const [index, pattern] of want.entries()) assert.match(warnings[index], pattern);
    assert.match(backupWarnings(chosen, { backups, cluster: "" })[0], /may not be from this cluster/);
  }
});

test("a restore and an undelete warn of newer data on a disk", () => {
  const claim = { namespace: "shop", name: "a" };
  const problem = "run `cortenctl volumes bind shop/a --volume new`";
  const volumes = [
    { claim, problem },
    { claim: { ...claim, name: "b" }, problem },
    { claim, problem: "it is lost" },
  ];
  assert.deepEqual(newerDataWarnings(claim, volumes), [`There may be newer data: ${problem}`]);
  const deleted = [
    { claim, name: "old", record: '{"replacedBy":"new"}' },
    { claim, name: "new", record: "" },
  ];
  assert.match(undeleteWarnings(deleted[0], deleted).join(), /replaced by new.*another deleted volume: new/);
  assert.deepEqual(undeleteWarnings(deleted[1], [deleted[1]]), []);
});

test("a runbook links only to other runbooks, and has no markup from text", () => {
  const show = (node) =>
    typeof node === "string"
      ? node
      : `${node[0]}${Object.values(node[2] ?? {}).map((value) => `=${value}`)}{${node[1].map(show).join("")}}`;
  for (const [markdown, want] of [
    ["# A\n\n## Meaning\n\n`a<b` &\n**c**", "h2{Meaning}p{code{a<b} & strong{c}}"],
    ["[B](B.md#impact) [C](C.md)", "p{a=/runbooks/B{B} C (code{docs/runbooks/C.md})}"],
    ["[disks](../storage/disks.md#replace)", "p{disks (code{docs/storage/disks.md})}"],
    ["[x](javascript:alert(1)) <b>", "p{x (javascript:alert(1)) <b>}"],
    ["> [!WARNING]\n> Data is `lost`.", "notice=warn{p{Data is code{lost}.}}"],
    ["2. a\n\n   ```sh\n   b\n   ```", "ol=2{li{p{a}pre{b}}}"],
    ["| a |\n|---|\n| b |", "table{thead{tr{th=a{a}}}tbody{tr{td=a{b}}}}"],
  ]) {
    assert.equal(toMarkup(lexer(markdown), ["A", "B"]).map(show).join(""), want);
  }
});
