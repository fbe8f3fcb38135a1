// Steps that find and create objects, and that use the views of Ingresses and CronJobs.

import assert from "node:assert/strict";
import { agree, follow, gone, heading, inspect, menu, press, retype, row, see, visit } from "./browser.mjs";
import { eventually, get, kubectl } from "./site.mjs";

const main = (page) => page.getByRole("main");

/** Holds back the requests that match `url` until the returned function is called. */
async function hold(page, url) {
  const { promise, resolve } = Promise.withResolvers();
  await page.route(url, (route) => promise.then(() => route.fallback()));
  return resolve;
}

export async function searchAllKinds({ page }) {
  await visit(page, "/map?namespace=shop");
  await heading(page, "Map");
  const release = await hold(page, "**/namespaces/shop/secrets?*");
  await page.route("**/configmaps?*", (route) => route.fulfill({ status: 503, json: { message: "it is down" } }));
  await page.keyboard.press("/");
  await page.locator("input[type=search]:focus").waitFor();
  await page.keyboard.type("db");
  await see(
    page,
    /The results are incomplete\.\s+Still loading 1 of \d+ kinds\.\s+Could not list Config Maps: It is down/,
  );
  for (const kind of ["StatefulSet", "NetworkPolicy", "PersistentVolumeClaim"]) await see(row(page, kind), "db");
  release();
  await see(row(page, "Secret"), "db");
  await inspect(page, "search");
  await page.unrouteAll({ behavior: "wait" });
  await press(page, "Refresh");
  await page.getByRole("searchbox").fill("statefulset db");
  await follow(row(page, "StatefulSet"), "db");
  await see(main(page), "Stateful Sets in shop");
}

export async function searchPartialList({ page }) {
  // The first page has one pod, and the rest of the list arrives later.
  await page.route(/\/shop\/pods\?(?!.*continue=).*limit=500/, (route) =>
    route.fallback({ url: route.request().url().replace("limit=500", "limit=1") }),
  );
  const release = await hold(page, /\/shop\/pods\?.*continue=/);
  await visit(page, "/resources/pods?namespace=shop&search=db-0");
  await see(page, "The list is still loading, so these results are incomplete.");
  await see(page, "Nothing matches so far.");
  release();
  await row(page, "db-0").waitFor();
  await gone(page, "still loading");
  await page.unrouteAll({ behavior: "wait" });
}

const TEMPLATES = [
  "namespaces",
  "serviceaccounts",
  "roles.rbac.authorization.k8s.io",
  "rolebindings.rbac.authorization.k8s.io",
  "configmaps",
  "secrets",
  "persistentvolumeclaims",
  "pods",
  "deployments.apps",
  "statefulsets.apps",
  "daemonsets.apps",
  "jobs.batch",
  "cronjobs.batch",
  "services",
  "ingresses.networking.k8s.io",
  "networkpolicies.networking.k8s.io",
  "horizontalpodautoscalers.autoscaling",
  "poddisruptionbudgets.policy",
];

/** The cluster has no internet, so the test image stands in for the public ones. */
const offline = (text) =>
  text
    .replace(/( +)image: nginx.*/, '$1image: corten.local/test-web:v1\n$1args: [serve, --port, "80"]')
    .replace(/( +)image: busybox.*\n.*command:\n.*/, "$1image: corten.local/test-web:v1\n$1args: [env]");

/** Navigates without loading the page again. */
const go = (page, url) =>
  page.evaluate((url) => {
    history.pushState(null, "", url);
    dispatchEvent(new PopStateEvent("popstate"));
  }, url);

export async function templates({ page }) {
  let all = "";
  for (const id of TEMPLATES) {
    await go(page, `/create/${id}?namespace=example`);
    await page.getByRole("textbox", { name: "YAML" }).waitFor();
    // The texts are collected, and then created together from the last editor.
    await retype(page, (text) => {
      assert.match(text, /^ {2}name: example$/m, id);
      all += `---\n${offline(text)}`;
      return id === TEMPLATES.at(-1) ? all : text;
    });
    if (id !== TEMPLATES.at(-1)) await go(page, "/nowhere").then(() => heading(page, "Not found"));
  }
  await press(page, "Review changes");
  await press(page, "Create");
  await see(page, `${TEMPLATES.length} objects created`);
  await eventually(async () => {
    const { items } = await get("-n example pods");
    const isDone = ({ status }) => status.phase === "Succeeded" || status.containerStatuses?.[0].ready;
    const owners = items.filter(isDone).map(({ metadata }) => metadata.ownerReferences?.[0].kind ?? "none");
    assert.deepEqual([...new Set(owners)].sort(), ["DaemonSet", "Job", "ReplicaSet", "StatefulSet", "none"]);
  });
}

/** Uses the Ingress of the templates, and then deletes them. */
export async function unservedIngress({ page }) {
  const patch = (spec) => kubectl(["-n", "example", "patch", "ingress", "example", "-p", JSON.stringify({ spec })]);
  const green = () => main(page).locator(".status.good");
  await visit(page, "/resources/ingresses.networking.k8s.io?namespace=example");
  await see(green(), "Ready");
  await patch({ defaultBackend: { service: { name: "typo", port: { number: 80 } } } });
  await see(row(page, "example"), "NoService");
  // From here on, the backends are healthy.
  await patch({ defaultBackend: null, ingressClassName: "nginx" });
  await see(row(page, "example"), "NoClass");
  const cause = "No controller serves this Ingress: the IngressClass nginx does not exist.";
  await follow(main(page), "example");
  await see(page.getByRole("alert"), cause);
  assert.equal(await green().count(), 0);
  await menu(page, "Map");
  await see(page.locator(".box.bad"), "Ingress · NoClass");
  await menu(page, "Overview");
  await see(page.locator(".verdict.bad"), "1 Ingress failing");
  await see(row(page, cause), "example");
  await kubectl("delete namespace example --wait=false");
}

export async function cronJob({ page }) {
  const isSuspended = async () => (await get("-n shop cronjob invoices")).spec.suspend;
  await visit(page, "/resources/cronjobs.batch/shop/invoices");
  await agree(page, "Suspend");
  await see(page, "This CronJob is suspended");
  assert.equal(await isSuspended(), true);
  await agree(page, "Run now");
  await see(row(page, "invoices-manual-"), "Complete");
  const [job] = (await get("-n shop jobs -l app=invoices")).items;
  assert.equal(job.metadata.annotations["cronjob.kubernetes.io/instantiate"], "manual");
  await agree(page, "Resume");
  await gone(page, "This CronJob is suspended");
  assert.equal(await isSuspended(), false);
  // A drain leaves finished pods in place, and a later step expects an empty node.
  await kubectl("-n shop delete jobs -l app=invoices");
}
