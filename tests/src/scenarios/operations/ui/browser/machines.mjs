import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { agree, follow, gone, inspect, menu, press, retype, row, see, signedIn, tab, visit, WELL } from "./browser.mjs";
import { cortenctl, eventually, get, kubectl, origin, power, site, useApiServerOf } from "./site.mjs";

/** Answers the next call of the machine API with an error that a machine gives only at an unlucky moment. */
const failOnce = (page, call, status, message) =>
  page.route(`**/api/machines/${call}*`, (route) => route.fulfill({ status, json: { message } }), { times: 1 });

export async function lookAndConfigure({ page }) {
  const [{ name, address }] = site.nodes;
  await menu(page, "Machines");
  await see(row(page, address), "Control plane");
  await see(page, "Leader");
  await inspect(page, "machines");
  await follow(page, name);
  await see(page, "Passed");
  await page.locator(".plot").nth(3).waitFor();
  await inspect(page, "machine");
  await press(page, "Cordon");
  await see(page, "No new pods are scheduled on this Node.");
  assert.equal((await get(`node ${name}`)).spec.unschedulable, true);
  await failOnce(page, "Uncordon", 503, "the API server is not responding");
  await press(page, "Uncordon");
  await gone(page, "No new pods are scheduled on this Node.");
  await tab(page, "Hardware");
  await see(row(page, "eth0"), address);
  await inspect(page, "hardware");
  await tab(page, "Boots");
  await see(page, "running");
  await tab(page, "Certificates");
  await see(page, "dashboard.crt");
  await tab(page, "Services");
  await agree(page, "Restart cluster-dns");
  await inspect(page, "services");
  await follow(page, "machined");
  await see(page.getByRole("log"), 'ServiceRestart called by "admin"');
  await tab(page, "Configuration");
  await press(page, "Reveal");
  const changed = (change) => (text) => JSON.stringify(change(JSON.parse(text)), null, 2);
  await retype(
    page,
    changed((config) => ((config.cluster.dashboard.colour = "red"), config)),
  );
  await press(page, "Review changes");
  await see(page.getByRole("alert"), "cluster.dashboard.colour: unknown field");
  await press(page, "Discard");
  await retype(
    page,
    changed((config) => ((config.machine.network.nameservers = ["192.0.2.53"]), config)),
  );
  await press(page, "Review changes");
  await see(page, "machine.network.nameservers: added");
  await see(page.getByLabel("Difference"), "192.0.2.53");
  assert.doesNotMatch(await cortenctl(`-n ${name} get config`), /192\.0\.2\.53/);
  await press(page, "Apply");
  await failOnce(page, "EndTrial", 409, "the configuration has only just taken effect: confirm it again");
  await press(page, "Keep change");
  await see(page, "The change was kept.");
  assert.match(await cortenctl(`-n ${name} get config`), /192\.0\.2\.53/);
}

export async function powerAndRepair({ page }) {
  const spec = { macs: ["52:54:00:00:00:99"], bmc: { url: "ipmi://10.5.0.1", secretRef: { name: "forgotten" } } };
  const spare = { apiVersion: "metal.corten.dev/v1", kind: "Machine", metadata: { name: "spare" }, spec };
  await kubectl("create -f -", JSON.stringify(spare));
  await eventually(async () => assert.match(await cortenctl("machines"), /spare .*ipmi:.*forgotten/));
  await menu(page, "Machines");
  await see(row(page, spec.bmc.url), "forgotten");
  await see(row(page, "Running"), site.nodes[0].name);
  await follow(page, "spare");
  await see(page, /Power ?Control/i);
  await kubectl("delete machines.metal.corten.dev spare");
}

/** Lists the nodes, that with the virtual IP first. */
async function servingFirst(page) {
  const serving = await page.evaluate(async () => {
    const headers = { authorization: `Session ${JSON.parse(localStorage.session).sealed}` };
    return (await (await fetch("/api/machines/Version", { method: "POST", body: "{}", headers })).json()).hostname;
  });
  return [...site.nodes].sort((a, b) => (b.name === serving) - (a.name === serving));
}

/** A drain evicts only pods that have a controller. This pod's is its namespace, which does not replace it. */
function guardedPod(nodeName, uid) {
  const ownerReferences = [{ apiVersion: "v1", kind: "Namespace", name: "shop", uid, controller: true }];
  const metadata = { name: "guarded", labels: { app: "guarded" }, ownerReferences };
  const containers = [{ name: "web", image: "corten.local/test-web:v1" }];
  return { apiVersion: "v1", kind: "Pod", metadata, spec: { nodeName, containers } };
}

export async function drainAndReboot({ page }) {
  const [serving, node] = await servingFirst(page);
  await useApiServerOf(serving);
  await kubectl(
    "-n shop create -f -",
    JSON.stringify(guardedPod(node.name, (await get("namespace shop")).metadata.uid)),
  );
  await kubectl("-n shop wait --for=condition=Ready pod/guarded --timeout=90s");
  await kubectl("-n shop create poddisruptionbudget guard --selector=app=guarded --min-available=1");
  await visit(page, `/machines/${node.name}`);
  await agree(page, "Drain");
  await see(page, /\d pods? left, 1 blocked by a PodDisruptionBudget/);
  await row(page, "Blocked").getByRole("link", { name: "guard", exact: true }).waitFor();
  // The other pods leave meanwhile.
  await see(page, "1 pod left");
  await inspect(page, "drain");
  await kubectl("-n shop delete poddisruptionbudget guard");
  await see(page, `${node.name} is cordoned and drained`);
  await gone(page, "Draining");
  assert.equal(await kubectl(`-n shop get pods -o name --field-selector spec.nodeName=${node.name}`), "");
  await agree(page, "Reboot");
  await see(page, "Unreachable");
  // Nothing starts a node in namespaces again by itself.
  await power(node, false);
  await power(node, true);
  await see(page, "Cordoned");
  await press(page, "Uncordon");
  await gone(page, "No new pods are scheduled on this Node.");
  await menu(page, "Machines");
  await eventually(async () => assert.equal(await page.getByText("Healthy", { exact: true }).count(), 3));
}

/** A node in namespaces has no slots to upgrade, so the states are put into its answers. */
export async function upgrade({ page }) {
  let progress;
  await page.route("**/UpgradeStatus*", async (route) => {
    // A machine that has just rebooted may not answer yet. The page then asks again.
    const real = await route
      .fetch()
      .then((response) => response.json())
      .catch(() => undefined);
    await (real ? route.fulfill({ body: `${JSON.stringify({ ...real, ...progress })}\n` }) : route.abort());
  });
  progress = { state: "UPGRADE_STATE_TRIAL", message: "waiting for the kubelet" };
  await see(row(page, "On trial"), progress.message);
  progress = { state: "UPGRADE_STATE_PASSED", version: "9.9.9" };
  await see(row(page, "Upgraded"), progress.version);
  await page.unrouteAll({ behavior: "wait" });
}

export async function failOver({ page }) {
  await visit(page, "/machines");
  await see(page, "Leader");
  const [node, other] = await servingFirst(page);
  const direct = await signedIn(node.address);
  await menu(direct, "Config Maps");
  await row(direct, "kube-root-ca.crt").waitFor();
  await useApiServerOf(other);
  await power(node, false);
  await see(row(page, node.address), "Unreachable");
  await see(direct, "The control plane is not responding.");
  await eventually(() => kubectl("-n shop create configmap meanwhile"));
  await power(node, true);
  await row(direct, "meanwhile").waitFor();
  await gone(direct, "The control plane is not responding.");
  await direct.context().close();
  await see(row(page, node.address), WELL);
}

export async function settings({ page }) {
  const { name, address } = site.nodes.at(-1);
  const patch = (dashboard) => cortenctl(["-n", name, "patch", "-p", JSON.stringify({ cluster: { dashboard } })]);
  await assert.rejects(
    patch({ oidc: { clientID: "other" } }),
    /cluster\.dashboard.*no OpenID provider with the audience "other"/,
  );
  const [crt, key] = readFileSync("provider.pem", "utf8")
    .split(/(?=-----BEGIN [A-Z ]*KEY)/)
    .map(btoa);
  await patch({ name: "berlin.example.com", certificate: { crt, key } });
  assert.match(await cortenctl(`-n ${name} dashboard`), /^https:\/\/berlin\.example\.com:10443\/sign-in#/);
  const own = await page.context().newPage();
  await eventually(async () =>
    assert.equal((await (await own.goto(origin(address))).securityDetails()).subjectName, "provider"),
  );
  await patch({ disabled: true });
  await assert.rejects(cortenctl(`-n ${name} dashboard`), /switched off by cluster\.dashboard\.disabled/);
  assert.doesNotMatch(await cortenctl(`-n ${name} netstat --listening`), /:10443/);
}

export async function withoutKubernetes() {
  const [{ name, address }] = site.nodes;
  await cortenctl(`-n ${site.nodes.map((node) => node.name)} services stop kube-apiserver`);
  const page = await signedIn(address);
  await see(page, "The API server is not responding");
  await follow(row(page, address), name);
  await tab(page, "Services");
  await see(row(page, "kube-apiserver"), "Stopped");
}
