// The step that recovers the data of a volume.

import assert from "node:assert/strict";
import { inspect, press, row, see, visit } from "./browser.mjs";
import { get, kubectl } from "./site.mjs";

const inVault = (line, input) => kubectl(`-n vault ${line}`, input);
const write = (text) => inVault(`exec user -- /test-web write /data/note ${text}`);
const read = () => inVault("exec user -- /test-web cat /data/note");
const stopPod = () => inVault("delete pod user");

async function startPod() {
  const volumeMounts = [{ name: "data", mountPath: "/data" }];
  const spec = {
    containers: [{ name: "user", image: "corten.local/test-web:v1", args: ["sleep"], volumeMounts }],
    volumes: [{ name: "data", persistentVolumeClaim: { claimName: "notes" } }],
  };
  await inVault("create -f -", JSON.stringify({ apiVersion: "v1", kind: "Pod", metadata: { name: "user" }, spec }));
  await inVault("wait --for=condition=Ready pod/user --timeout=90s");
}

/** Presses a button of the page, fills in its dialog's field, and submits it. */
async function submit(page, name, value) {
  await page.getByRole("main").getByRole("button", { name }).click();
  const dialog = page.getByRole("dialog");
  if (value) await dialog.locator("input").fill(value);
  await dialog.locator("[type=submit]").click();
  return dialog;
}

async function finish(dialog) {
  await dialog.locator(".notice.good").waitFor();
  await press(dialog, "Close");
}

export async function recover({ page }) {
  await kubectl("create namespace vault");
  const spec = { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "64Mi" } } };
  const claim = { apiVersion: "v1", kind: "PersistentVolumeClaim", metadata: { name: "notes" }, spec };
  await inVault("create -f -", JSON.stringify(claim));
  await startPod();
  await write("first");
  await visit(page, "/volumes?namespace=vault");
  await finish(await submit(page, "Back up now: notes"));
  await see(row(page, "this cluster"), "current");
  await write("second");

  // Neither a copy nor a restore may overwrite a volume that is in use.
  const dialog = await submit(page, /^Restore a copy of notes/, "notes");
  await see(dialog.getByRole("alert"), "The PVC notes already exists.");
  await dialog.locator("input").fill("copy");
  await press(dialog, "Restore copy");
  await finish(dialog);
  await see(row(page, /^copy/), "Pending");
  await submit(page, /^Restore notes/, "wrong");
  await dialog.locator("input:invalid").waitFor();
  await dialog.locator("input").fill("notes");
  await press(dialog, "Restore");
  await see(dialog.getByRole("alert"), "user");
  assert.equal(await read(), "second");
  await stopPod();
  await press(dialog, "Restore");
  await finish(dialog);
  await startPod();
  assert.equal(await read(), "first");
  const { items } = await get("localvolumes");
  assert.equal(items.filter(({ spec }) => spec.claimRef.namespace === "vault" && spec.released).length, 1);

  await write("third");
  await stopPod();
  await inVault("delete pvc notes");
  await page.reload();
  await page.getByRole("button", { name: "Undelete vault/notes" }).waitFor();
  await inspect(page, "backups");
  await finish(await submit(page, "Undelete vault/notes", "notes"));
  await startPod();
  assert.equal(await read(), "third");
  await kubectl("delete namespace vault --wait=false");
}
