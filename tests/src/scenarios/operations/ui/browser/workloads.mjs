import assert from "node:assert/strict";
import {
  agree,
  follow,
  gone,
  heading,
  inspect,
  menu,
  newPage,
  press,
  retype,
  row,
  see,
  seeMachines,
  tab,
  visit,
} from "./browser.mjs";
import { eventually, get, kubectl, TIMEOUT } from "./site.mjs";

const CAUSE = "Container checkout exits without an error, but is expected to keep running.";
const MARKUP = "<b id=markup>bold</b>";
const deployment = (name) => `/resources/deployments.apps/shop/${name}`;
const checkout = () => get("-n shop deployment checkout");
const main = (page) => page.getByRole("main");

async function readCauseAndLog(page) {
  await row(page, CAUSE)
    .getByRole("link", { name: /^checkout-/ })
    .click();
  await see(page.getByRole("alert"), CAUSE);
  await tab(page, "Logs");
  await see(page.getByRole("log"), "ERROR cannot reach the database host=db attempt=3");
}

export async function findFailure({ page }) {
  await see(page, "Something is wrong");
  await seeMachines(page);
  await see(main(page), "Used");
  await row(page, CAUSE).waitFor();
  await inspect(page, "overview");
  await readCauseAndLog(page);
  await page.getByLabel("Previous containers").check();
  await see(page.getByRole("log"), "cannot reach the database");
  await tab(page, "Overview");
  await see(page, "BackOff");
  await inspect(page, "pod");
  await visit(page, `${deployment("web")}/logs`);
  const sources = () => page.getByRole("log").locator(".source").allTextContents();
  await eventually(async () => assert.equal(new Set(await sources()).size, 3));
  await inspect(page, "logs");
  await page.getByRole("searchbox").fill("listening");
  await eventually(async () => assert.equal((await sources()).length, 3));
}

export async function mapAndVolumes({ page }) {
  await visit(page, "/map?namespace=shop");
  const box = (text) => page.getByRole("listitem").filter({ hasText: text });
  await see(box("shop.example.com"), "failing; leads to Service/web, Service/checkout");
  await see(box("StatefulSet · 1 pod"), "healthy; leads to PersistentVolumeClaim/data-db-0, Node/");
  await see(row(page, "pods with app=checkout in this namespace, on 5432/TCP"), "no peer");
  await inspect(page, "map");
  await menu(page, "Volumes");
  await agree(page, "Take a snapshot of data-db-0", "before");
  await see(row(page, "before"), "Ready");
}

async function edit(page, change) {
  await tab(page, "YAML");
  await retype(page, change);
  await press(page, "Review changes");
}

const repaired = (text) => text.replace(/- env\n\s*- LINE/, "- serve");

export async function mend({ page }) {
  await visit(page, deployment("checkout"));
  await see(page.getByRole("alert"), CAUSE);
  await edit(page, (text) => repaired(text).replace("replicas: 1", "replikas: 1"));
  await see(page.getByRole("alert"), /^Unknown field "spec.replikas"\.$/);
  await retype(page, (text) => text.replace("replikas", "replicas"));
  await page.keyboard.press("Control+Home");
  await page.keyboard.press("ArrowDown");
  await see(page.getByRole("group", { name: "Field help" }), /REST resource/);
  await inspect(page, "editor");
  await press(page, "Review changes");
  await see(page.getByLabel("Difference"), "- serve");
  assert.deepEqual((await checkout()).spec.template.spec.containers[0].args, ["env", "LINE"]);
  await kubectl("-n shop set env deployment/checkout THEIRS=1");
  await press(page, "Save");
  await see(page, "Someone else has made a change since your review");
  await inspect(page, "difference");
  await press(page, "Save");
  await see(page, "Deployment checkout was saved");
  const [{ args, env }] = (await checkout()).spec.template.spec.containers;
  assert.deepEqual([args, env.at(-1).name], [["serve"], "THEIRS"]);
  await gone(page, CAUSE);
}

export async function scaleAndRollBack({ page }) {
  await visit(page, deployment("checkout"));
  await agree(page, "Scale", "2");
  await see(main(page), "2/2");
  const { template } = (await checkout()).spec;
  await agree(page, "Restart");
  await tab(page, "Revisions");
  await see(row(page, /^4/), "Current");
  await press(page, "Compare revision 3");
  await see(page.getByLabel("Difference"), "restartedAt");
  await inspect(page, "revisions");
  await agree(page, "Roll back to revision 3");
  assert.deepEqual((await checkout()).spec.template, template);
}

export async function terminal({ page }) {
  await visit(page, "/resources/pods/shop/db-0/terminal");
  await press(page, "Connect");
  await see(page, "The image may have no shell");
  await page.getByLabel("Command").fill("/test-web env HOSTNAME");
  await press(page, "Connect again");
  await see(page, "The command has exited.");
  await see(page.locator(".xterm-rows"), "db-0");
  await page.getByLabel("Command").fill("/test-web echo");
  await press(page, "Connect again");
  await page.locator(".screen[data-state=open]").waitFor();
  await page.keyboard.type("hello\n");
  // Once from the terminal's echo, and once from the program.
  await see(page.locator(".xterm-rows"), /hello\s*hello/);
  await inspect(page, "terminal");
  await page.keyboard.press("Control+d");
  await see(page, "The command has exited.");
}

export async function anyKind({ page }) {
  await visit(page, "/resources/pods?namespace=*");
  await row(page, "db-0").waitFor();
  await inspect(page, "pods");
  await page.keyboard.press("/");
  await page.keyboard.type("app=web");
  await press(page, "Name");
  await press(page, "Name");
  await page.reload();
  const names = () => page.locator("tbody a").allTextContents();
  const web = (await get("-n shop pods -l app=web")).items.map(({ metadata }) => metadata.name);
  await eventually(async () => assert.deepEqual((await names()).sort(), web));
  assert.equal(
    await page.getByRole("columnheader", { name: "Name", exact: true }).getAttribute("aria-sort"),
    "descending",
  );
  await page.getByLabel("Namespace", { exact: true }).selectOption("shop");
  await menu(page, "All kinds");
  await inspect(page, "kinds");
  await follow(page, "Coupons");
  await see(page, "There are no Coupons in the namespace shop.");
  await follow(page, "Create");
  await retype(page, (text) => `${text.replace('""', "spring")}spec: {text: "${MARKUP}"}\n`);
  await see(page.getByRole("group", { name: "Field help" }), "Field help");
  await press(page, "Review changes");
  await press(page, "Create");
  await heading(page, "spring");
  const { uid } = (await get("-n shop coupon spring")).metadata;
  const involvedObject = { apiVersion: "example.com/v1", kind: "Coupon", namespace: "shop", name: "spring", uid };
  const event = {
    apiVersion: "v1",
    kind: "Event",
    metadata: { name: "e" },
    involvedObject,
    reason: "Seen",
    message: MARKUP,
  };
  await kubectl("-n shop create -f -", JSON.stringify(event));
  await see(row(page, "Seen"), MARKUP);
  await see(page.getByRole("definition"), MARKUP);
  assert.equal(await page.locator("#markup").count(), 0);
  await agree(page, "Delete");
  await see(page, "There are no Coupons");
  await visit(page, "/resources/secrets/shop/db");
  await see(page, "password");
  assert.doesNotMatch(await page.content(), /correct-horse|Y29ycmVjdC1ob3JzZQ/);
  await press(page, "Show password");
  await see(page, "correct-horse");
  await tab(page, "YAML");
  await see(page, "The YAML contains the Secret's values.");
  await kubectl("-n shop create configmap texts --from-literal=a=yes --from-literal=b=0644");
  await visit(page, "/resources/configmaps/shop/texts");
  await edit(page, (text) =>
    text.replace("\ndata:", "\ndata:\n  c: .\n  d: e2\n  e: 12:30\n  f: 12345678901234567890"),
  );
  await see(page.getByRole("alert"), "The number in the field f is too large");
  await retype(page, (text) => text.replace(/\n  f: .*/, ""));
  await press(page, "Review changes");
  await press(page, "Save");
  await see(page, "ConfigMap texts was saved");
  assert.deepEqual((await get("-n shop configmap texts")).data, { a: "yes", b: "0644", c: ".", d: "e2", e: "12:30" });
}

async function withToken(account, role) {
  await kubectl(`-n shop create rolebinding ${account} --clusterrole=${role} --serviceaccount=shop:${account}`);
  const page = await newPage();
  await visit(page, "/");
  await page.getByLabel("Token").fill("wrong");
  await press(page, "Sign in");
  await see(page, "The API server does not accept this token.");
  if (role === "edit") await inspect(page, "sign-in");
  await page.getByLabel("Token").fill(await kubectl(`-n shop create token ${account}`));
  await press(page, "Sign in");
  await see(main(page), "Namespace shop");
  return page;
}

export async function asTenant() {
  const broken = [
    { op: "replace", path: "/spec/template/spec/containers/0/args", value: ["env", "LINE"] },
    { op: "replace", path: "/spec/strategy", value: { type: "Recreate" } },
    { op: "replace", path: "/spec/replicas", value: 1 },
  ];
  await kubectl(["-n", "shop", "patch", "deployment", "checkout", "--type=json", "-p", JSON.stringify(broken)]);
  const page = await withToken("editor", "edit");
  await readCauseAndLog(page);
  await visit(page, deployment("checkout"));
  await edit(page, repaired);
  await press(page, "Save");
  await see(page, "Deployment checkout was saved");
  await agree(page, "Scale", "2");
  assert.equal((await checkout()).spec.replicas, 2);
  await menu(page, "Overview");
  await see(page, "Everything is healthy");
  await page.locator(".plot").first().waitFor();
  await inspect(page, "tenant");
  await terminal({ page });
  await menu(page, "Volumes");
  await see(row(page, "data-db-0"), /\d MiB/);
  await inspect(page, "volumes");
  const offered = await page.getByRole("navigation", { name: "Main" }).getByRole("link").allTextContents();
  assert.deepEqual(
    ["Secrets", "Machines", "Nodes"].map((name) => offered.includes(name)),
    [true, false, false],
  );
  await visit(page, "/machines");
  await see(page, "Access to machines requires a role in the machine API.");
  await visit(page, "/resources/pods");
  await page.getByLabel("Namespace", { exact: true }).selectOption("Another namespace…");
  await page.getByRole("dialog").getByLabel("Namespace").fill("default");
  await press(page, "Go");
  await see(page, 'cannot list resource "pods" in API group "" in the namespace "default"');
  await kubectl("-n shop delete serviceaccount editor");
  await see(page, "Your token is no longer valid.");
  await page.context().close();
}

export async function asViewer() {
  const page = await withToken("viewer", "view");
  await visit(page, deployment("web"));
  await page.locator(".plot").first().waitFor();
  await inspect(page, "deployment");
  await tab(page, "YAML");
  await see(page, "You have read-only access to this object.");
  assert.deepEqual(await main(page).getByRole("button").allTextContents(), []);
  await visit(page, "/resources/cronjobs.batch/shop/invoices");
  await see(page.getByRole("navigation", { name: "Sections" }), "YAML");
  assert.deepEqual(await page.locator(".heading button").allTextContents(), []);
  await visit(page, "/search?search=db");
  await see(row(page, "StatefulSet"), "db");
  await page.getByText(/^Not searched: \d+ kinds/).click();
  await see(page.locator("details"), "Secrets");
  await visit(page, "/resources/pods/shop/db-0");
  await see(page.getByRole("navigation", { name: "Sections" }), "Logs");
  assert.equal(await page.getByRole("link", { name: /^(Terminal|Secrets)$/ }).count(), 0);
  await page.context().close();
}

export async function alert({ page }) {
  await visit(page, "/?namespace=*");
  // The fifth restart comes after two and a half minutes.
  await page
    .getByRole("group", { name: "Alerts" })
    .getByText("kubectl -n default logs report")
    .waitFor({ timeout: 2 * TIMEOUT });
  await see(page, /alerts? firing/);
  await inspect(page, "alerts");
  const link = row(page, "kubectl -n default logs report").getByRole("link", { name: /^Open the runbook of / });
  const name = (await link.getAttribute("href")).split("/").pop();
  await link.click();
  await heading(page, name);
  await page.getByRole("heading", { name: "Mitigation" }).waitFor();
  await inspect(page, "runbook");
  await visit(page, "/resources/alerts.telemetry.corten.dev?namespace=*");
  await follow(main(page), name);
  await heading(page, name);
  await kubectl("delete pod report --wait=false");
}
