// The steps of the scenario `ui`, in their order.

import { readFileSync } from "node:fs";
import { run, signedIn } from "./browser.mjs";
import * as machines from "./machines.mjs";
import * as objects from "./objects.mjs";
import * as sessions from "./sessions.mjs";
import { kubectl } from "./site.mjs";
import * as volumes from "./volumes.mjs";
import * as workloads from "./workloads.mjs";

await run({
  async "an administrator signs in at the virtual IP"(shared) {
    await kubectl("apply -f -", readFileSync(new URL("shop.yaml", import.meta.url), "utf8"));
    shared.page = await signedIn();
  },
  "finds a failing pod, and reads its cause and log": workloads.findFailure,
  "looks at the map and the volumes": workloads.mapAndVolumes,
  "mends it in the editor, while somebody else changes it": workloads.mend,
  "scales, restarts and rolls back": workloads.scaleAndRollBack,
  "uses a terminal": workloads.terminal,
  "sorts, searches, creates and deletes, and sees markup as text": workloads.anyKind,
  "searches all kinds, and is told what is missing": objects.searchAllKinds,
  "is told that a list is still loading": objects.searchPartialList,
  "creates objects from the templates": objects.templates,
  "sees why an Ingress is not served": objects.unservedIngress,
  "runs, suspends and resumes a CronJob": objects.cronJob,
  "backs up, restores and undeletes a volume": volumes.recover,
  "looks at a machine, and changes its configuration": machines.lookAndConfigure,
  "sees why a BMC cannot be used": machines.powerAndRepair,
  "a user of one namespace does the same there": workloads.asTenant,
  "a viewer is offered no change": workloads.asViewer,
  "somebody signs in at the OpenID provider": sessions.provider,
  "links work once, and other origins never": sessions.refusals,
  "signing out and revoking end a session on all control planes": sessions.endings,
  "drains and reboots a machine": machines.drainAndReboot,
  "follows an upgrade": machines.upgrade,
  "the page's own machine goes off and comes back": machines.failOver,
  "an alert says what to do, and links to its runbook": workloads.alert,
  "a control plane serves the owner's certificate, and then nothing": machines.settings,
  "without an API server, the machines are still there": machines.withoutKubernetes,
});
