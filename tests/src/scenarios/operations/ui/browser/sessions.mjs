import assert from "node:assert/strict";
import { once } from "node:events";
import { request } from "node:https";
import { gone, heading, menu, newPage, press, row, see, seeMachines, signedIn, visit } from "./browser.mjs";
import { cortenctl, eventually, kubectl, origin, site } from "./site.mjs";

const PODS = "/api/kubernetes/api/v1/namespaces/shop/pods";
const sealed = (page) => page.evaluate(() => JSON.parse(localStorage.session).sealed);

/** Asks as a program would, which can set any header. */
async function status(page, address, path, session, { method = "GET", ...headers } = {}) {
  const options = {
    method,
    headers: { authorization: `Session ${session}`, ...headers },
    data: method === "POST" ? {} : undefined,
  };
  return (await page.request.fetch(origin(address) + path, options)).status();
}

export async function provider() {
  await kubectl("-n shop create rolebinding jane --clusterrole=view --user=oidc:jane");
  const page = await newPage();
  await visit(page, "/resources/pods?namespace=shop");
  await press(page, "Sign in with your organization");
  await page.getByPlaceholder("sub").fill("jane");
  const [answer] = await Promise.all([
    page.waitForResponse((it) => it.request().postData()?.includes("verifier")),
    press(page, "Authorize"),
  ]);
  const first = (await answer.json()).sealed;
  await row(page, "db-0").waitFor();
  await see(page, "oidc:jane");
  await eventually(async () => assert.equal(await status(page, undefined, PODS, first), 401));
  await menu(page, "Services");
  await row(page, "checkout").waitFor();
  assert.notEqual(await sealed(page), first);
  await visit(page, "/sign-in?state=foreign&code=foreign");
  await see(page, "This sign-in was not started in this tab.");
  await page.context().close();
}

export async function refusals({ page: admin }) {
  const [issuer, other] = site.nodes;
  const url = await cortenctl(`-n ${issuer.name} dashboard --url ${origin(other.address)}`);
  const page = await newPage();
  await visit(page, url);
  await heading(page, "Overview");
  for (const { address } of [other, issuer]) {
    await visit(page, "about:blank");
    await visit(page, url.replace(other.address, address));
    await see(page, "This link was already used or has expired");
  }
  await page.context().close();
  const session = await sealed(admin);
  for (const [want, ...request] of [
    [200, PODS, session],
    [401, PODS, session.slice(4)],
    [403, PODS, session, { origin: "https://example.com" }],
    [403, PODS, session, { origin: origin().replace("10443", "30000") }],
    [200, PODS, session, { "impersonate-user": "nobody" }],
    [404, "/api/machines/Kubeconfig", session, { method: "POST" }],
    [401, "/api/peers/ended", session, { method: "POST" }],
  ]) {
    await eventually(async () =>
      assert.equal(await status(admin, undefined, ...request), want, JSON.stringify([request[0], request[2]])),
    );
  }
  const policy = async (path) => (await admin.request.get(origin() + path)).headers()["content-security-policy"];
  assert.match(await policy("/"), /^default-src 'none'; script-src 'self';.*require-trusted-types-for 'script'/);
  assert.match(await policy(PODS), /sandbox/);
}

async function refusedEverywhere(page, session) {
  for (const { address } of site.nodes) {
    await eventually(async () => assert.equal(await status(page, address, PODS, session), 401));
  }
}

export async function endings() {
  const page = await signedIn();
  const session = await sealed(page);
  const headers = { authorization: `Session ${session}`, "content-type": "application/json" };
  const late = request(`${origin()}/api/kubernetes/api/v1/namespaces/shop/configmaps`, {
    method: "POST",
    headers,
    rejectUnauthorized: false,
  });
  const answered = once(late, "response").then(
    ([{ statusCode }]) => statusCode,
    () => 0,
  );
  late.write('{"metadata": {"name": "late"}');
  await row(page, site.nodes[0].address).waitFor();
  await press(page, "Sign out");
  await see(page, "You have signed out.");
  late.end("}");
  assert.notEqual(await answered, 201, "a request has outlasted its session");
  // A later step powers the server off, and a reset of this connection would then end the script.
  late.on("error", () => {}).destroy();
  await refusedEverywhere(page, session);
  await page.context().close();

  for (const role of ["reader", "admin"]) {
    const [name, file] = [`some-${role}`, `${process.cwd()}/${role}.yaml`];
    await cortenctl(`credentials create ${name} ${file} --roles ${role}`);
    const own = await signedIn(undefined, file);
    await seeMachines(own);
    const held = await sealed(own);
    if (role === "reader") {
      await visit(own, `/machines/${site.nodes[0].name}`);
      await see(own, "Passed");
      assert.deepEqual(await own.getByRole("main").getByRole("button").allTextContents(), []);
      assert.equal(await status(own, undefined, "/api/machines/Reboot", held, { method: "POST" }), 403);
      assert.equal(await status(own, undefined, PODS, held), 403);
    } else {
      // Only its watches can tell this view.
      await menu(own, "Pods");
      await row(own, "db-0").waitFor();
    }
    await cortenctl(`credentials revoke ${name}`);
    await see(own, `The credentials of "${name}" are revoked.`);
    await gone(own, "db-0");
    await refusedEverywhere(own, held);
    await own.context().close();
  }
}
