// Chromium, and what every step does with it.

import assert from "node:assert/strict";
import { existsSync, mkdirSync } from "node:fs";
import axe from "axe-core";
import { chromium } from "playwright-core";
import { cortenctl, eventually, origin, site, TIMEOUT } from "./site.mjs";

const DESKTOP = { width: 1440, height: 900 };
const executablePath = process.env.PATH.split(":")
  .map((folder) => `${folder}/chromium`)
  .find(existsSync);
const args = ["--disable-gpu", "--disable-quic"];
export const browser = await chromium.launch({ executablePath, args });
/** Whatever no step may cause: exceptions, violations of the content security policy, and requests to other hosts. */
const faults = [];
let latest;

/** Opens a tab in a new profile, which has clicked the warning about the certificate away. */
export async function newPage() {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: DESKTOP, locale: "en-GB" });
  context.setDefaultTimeout(TIMEOUT);
  context.on("page", (page) => {
    const isOurs = () => page.url().includes(":10443/");
    page.on("pageerror", (error) => faults.push(error.stack));
    page.on("console", (message) => {
      const isFault = message.type() === "error" && !/^Failed to load resource|^WebSocket conn/.test(message.text());
      if (isFault && isOurs()) faults.push(message.text());
    });
    page.on("request", (request) => {
      const isForeign = !request.isNavigationRequest() && new URL(request.url()).origin !== new URL(page.url()).origin;
      if (isForeign && isOurs()) faults.push(`a request to ${request.url()}`);
    });
  });
  latest = await context.newPage();
  return latest;
}

/** Chromium gives up a navigation when a link of its host comes or goes, as those of nodes do. */
export const visit = (page, path) =>
  eventually(() => page.goto(new URL(path, page.url().startsWith("https") ? page.url() : origin()).href));

/** `file` has the credentials of another than the first administrator. */
export async function signedIn(address, file) {
  const page = await newPage();
  await visit(page, await cortenctl(`dashboard --url ${origin(address)}`, file));
  await heading(page, "Overview");
  return page;
}

export const heading = (page, name) => page.getByRole("heading", { level: 1, name, exact: true }).waitFor();
export const see = (within, text) => within.getByText(text).filter({ visible: true }).first().waitFor();
export const gone = (within, text) => within.getByText(text).first().waitFor({ state: "hidden" });
export const press = (within, name) => within.getByRole("button", { name, exact: true }).click();
export const follow = (within, name) => within.getByRole("link", { name, exact: true }).first().click();
export const tab = (page, name) => follow(page.getByRole("navigation", { name: "Sections" }), name);
export const menu = (page, name) => follow(page.getByRole("navigation", { name: "Main" }), name);
export const row = (page, text) => page.getByRole("row").filter({ hasText: text }).first();

/** Machines in namespaces have this host's disk, which may be full enough for a warning. */
export const WELL = /^Ready$|^Needs attention$/;
export async function seeMachines(page) {
  for (const { address } of site.nodes) await see(row(page, address), WELL);
}

/** Presses a button, and the one of the same name in its question. */
export async function agree(page, name, value) {
  await press(page.getByRole("main"), name);
  const dialog = page.getByRole("dialog");
  if (value) await dialog.locator("input").fill(value);
  await dialog.locator("[type=submit]").click();
  await dialog.waitFor({ state: "hidden" });
}

/** Changes the text in the editor as a paste would. */
export async function retype(page, change) {
  const editor = page.getByRole("textbox", { name: "YAML" });
  await editor.focus();
  // Only the lines in view are in the document, but a copy has all.
  await page.keyboard.press("Control+a");
  const text = await editor.evaluate((element) => {
    const clipboardData = new DataTransfer();
    element.dispatchEvent(new ClipboardEvent("copy", { clipboardData, bubbles: true, cancelable: true }));
    return clipboardData.getData("text/plain");
  });
  await editor.evaluate((element, changed) => {
    const clipboardData = new DataTransfer();
    clipboardData.setData("text/plain", changed);
    element.dispatchEvent(new ClipboardEvent("paste", { clipboardData, bubbles: true, cancelable: true }));
  }, change(text));
}

/** Judges the view with axe-core in both themes and at a phone's width, and saves a picture of each. */
export async function inspect(page, name) {
  await gone(page, "Loading…");
  await page.mouse.move(0, 0);
  if (!(await page.evaluate("'axe' in window"))) await page.evaluate(axe.source);
  const judge = async (look, options) => {
    await page.screenshot({ path: `${site.screenshots}/${name}-${look}.png` });
    const { violations } = await page.evaluate((options) => axe.run({ ...options, preload: false }), options);
    const serious = violations.filter(({ impact }) => ["serious", "critical"].includes(impact));
    faults.push(
      ...serious.map(({ id, nodes }) => `${name}, ${look}: ${id} at ${nodes[0].html}: ${nodes[0].failureSummary}`),
    );
  };
  await judge("light", {});
  await page.emulateMedia({ colorScheme: "dark" });
  await page.waitForFunction(() => document.documentElement.style.colorScheme === "dark");
  await judge("dark", { runOnly: ["color-contrast"] });
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize({ width: 390, height: 800 });
  await page.screenshot({ path: `${site.screenshots}/${name}-phone.png` });
  await eventually(async () =>
    assert.ok(await page.evaluate("document.documentElement.scrollWidth <= 390"), `${name} is too wide`),
  );
  await page.setViewportSize(DESKTOP);
}

/** Runs the steps, which share one object, and ends the process. */
export async function run(steps) {
  mkdirSync(site.screenshots, { recursive: true });
  const shared = {};
  // An error in an event handler belongs to no step. By default, it would end the script without naming a cause.
  process.on("uncaughtException", (error) => faults.push(`the script has thrown ${error.stack}`));
  const noFaults = () => assert.ok(!faults.length, faults[0]);
  for (const [name, step] of Object.entries({ ...steps, "no fault was seen": noFaults })) {
    const start = Date.now();
    try {
      await step(shared);
    } catch (error) {
      const page = latest?.isClosed() ? shared.page : latest;
      await page?.screenshot({ path: `${site.screenshots}/failure.png` }).catch(() => {});
      const text = await page
        ?.locator("body")
        .innerText({ timeout: 5000 })
        .catch(() => "");
      console.log(`${error.stack}\n${faults.join("\n")}\n${page?.url()} shows:\n${text?.slice(0, 3000)}`);
      console.log(`FAILED ${name}: ${error.message.replace(/\s+/g, " ").slice(0, 400)}`);
      process.exit(1);
    }
    console.log(`${name} (${Math.round((Date.now() - start) / 1000)} s)`);
  }
  await browser.close();
  process.exit(0);
}
