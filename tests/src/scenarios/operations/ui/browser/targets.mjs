// The steps of the scenario `ui_long` and of `cargo benchmark dashboard`. Figures are printed, and not judged.

import { setTimeout as sleep } from "node:timers/promises";
import { menu, row, run, see, seeMachines, signedIn, visit } from "./browser.mjs";
import { cortenctl, eventually, kubectl, site } from "./site.mjs";

const [{ address }] = site.nodes;
const [NAMESPACES, PODS, NODES, TABS] = [5, 10_000, 5000, 10];

function figure(name, value, target) {
  console.log(`  ${name}: ${Math.round(value)} (target ${target})`);
}

/** In kB, once the allocator has returned what it frees. */
async function memory() {
  await sleep(8000);
  return (
    JSON.parse(await cortenctl("processes -o json")).find(({ name }) => name === "dashboard").anonymousBytes / 1000
  );
}

/** No scheduler takes it. */
function pod(number) {
  const env = ["A", "B", "C", "D"].map((name) => ({ name, value: "some value" }));
  const readinessProbe = { httpGet: { path: "/", port: 8080 } };
  const container = (name) => ({
    name,
    image: "corten.local/test-web:v1",
    env,
    readinessProbe,
    resources: { requests: { cpu: "10m" } },
  });
  const metadata = {
    name: `web-${number}`,
    namespace: `many-${number % NAMESPACES}`,
    labels: { app: "web", tier: "front" },
  };
  return {
    apiVersion: "v1",
    kind: "Pod",
    metadata,
    spec: { schedulerName: "none", containers: ["web", "proxy"].map(container) },
  };
}

/** No machine is behind it. */
function node(number) {
  const addresses = [{ type: "InternalIP", address: `127.1.${number >> 8}.${number & 255}` }];
  const status = { addresses, conditions: [{ type: "Ready", status: "True" }] };
  return { apiVersion: "v1", kind: "Node", metadata: { name: `absent-${number}` }, status };
}

async function create(count, make) {
  for (let first = 0; first < count; first += 1000) {
    const items = Array.from({ length: 1000 }, (_, at) => make(first + at));
    await kubectl("create --validate=false -o name -f -", JSON.stringify({ apiVersion: "v1", kind: "List", items }));
  }
}

const median = (values) => [...values].sort((a, b) => a - b)[values.length >> 1];

await run({
  async memory(shared) {
    figure("kB of anonymous memory, idle", await memory(), 5000);
    shared.page = await signedIn(address);
    await seeMachines(shared.page);
    const first = await memory();
    const others = [];
    // Each in a profile of its own, since tabs that share their connections cost less.
    while (others.length < TABS) {
      others.push(await signedIn(address));
      await seeMachines(others.at(-1));
    }
    figure("kB for a further browser on the overview", ((await memory()) - first) / TABS, 200);
    await Promise.all(others.map((page) => page.context().close()));
    await menu(shared.page, "All kinds");
  },
  async "10,000 pods"() {
    for (let number = 0; number < NAMESPACES; number++) {
      await kubectl(`create namespace many-${number}`);
      await eventually(() => kubectl(`-n many-${number} get serviceaccount default`));
    }
    await create(PODS, pod);
  },
  async list({ page }) {
    await page.addInitScript(() => {
      window.longTasks = [];
      new PerformanceObserver((list) => longTasks.push(...list.getEntries().map(({ duration }) => duration))).observe({
        type: "longtask",
      });
      new MutationObserver(() => {
        if (document.querySelector("tbody a")) window.usable ??= performance.now();
        if (document.querySelector(".count")?.textContent === "10,000") window.whole ??= performance.now();
      }).observe(document, { childList: true, subtree: true, characterData: true });
    });
    const times = [];
    for (let round = 0; round < 5; round++) {
      await visit(page, `/resources/pods?namespace=*`);
      await see(page, /^10,000$/);
      times.push(await page.evaluate("[usable, whole]"));
    }
    figure("ms from navigation to the first rows", median(times.map(([usable]) => usable)), 1000);
    console.log(`  ms until all are loaded: ${Math.round(median(times.map(([, whole]) => whole)))}`);
    const long = await page.getByRole("group", { name: "Pods" }).evaluate(async (list) => {
      const frame = () => new Promise(requestAnimationFrame);
      await frame().then(frame);
      longTasks.length = 0;
      for (let step = 0; step < 300; step++) await frame().then(() => list.scrollBy(0, step % 2 ? 120 : 2000));
      list.scrollTo(0, 0);
      return longTasks.length;
    });
    figure("long tasks in 300 frames of scrolling", long, 0);
  },
  async changes({ page }) {
    await row(page, "web-0").waitFor();
    // From before the request that makes the change, to the frame that shows it.
    const delay = (number) =>
      page.evaluate(
        async (body) => {
          const headers = {
            authorization: `Session ${JSON.parse(localStorage.session).sealed}`,
            "content-type": "application/json",
          };
          const start = performance.now();
          await fetch("/api/kubernetes/api/v1/namespaces/many-0/pods", {
            method: "POST",
            headers,
            body: JSON.stringify(body),
          });
          while (!document.querySelector(`a[href$=${body.metadata.name}]`)) await new Promise(requestAnimationFrame);
          return performance.now() - start;
        },
        { ...pod(0), metadata: { name: `added-${number}` } },
      );
    const delays = [];
    while (delays.length < 9) delays.push(await delay(delays.length));
    figure("ms until a change shows, the median", median(delays), 200);
    console.log(`  ms for the slowest: ${Math.round(Math.max(...delays))}`);
  },
  async "too many pods for the overview"({ page }) {
    await visit(page, "/?namespace=*");
    await see(page, "more than 10,000 pods");
    await visit(page, "/?namespace=many-1");
    await see(page, /2,000 pods, none failing|Failing workloads/);
  },
  async "5,000 machines"({ page }) {
    await create(NODES, node);
    const start = Date.now();
    await visit(page, "/machines");
    await see(page, `the first 100 of ${NODES + 1}`);
    console.log(`  ms until they are counted: ${Date.now() - start}`);
    await see(page, /^Not ready$/);
    const blocked = await page.evaluate(async () => {
      longTasks.length = 0;
      await new Promise((resolve) => setTimeout(resolve, 10_000));
      return [Math.max(0, ...longTasks), longTasks.reduce((a, b) => a + b, 0)];
    });
    figure("ms of the longest task while their Nodes fail", blocked[0], 500);
    console.log(`  ms of long tasks in 10 s: ${Math.round(blocked[1])}`);
    await page.getByLabel("Search machines").fill(address);
    await seeMachines(page);
  },
});
