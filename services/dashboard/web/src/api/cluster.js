// What the cluster serves, and what the user may do with it.

import { useParameter, ALL_NAMESPACES, recentNamespaces } from "../router.js";
import { persistentStore, store, useLoad, useStore } from "../state.js";
import { allows } from "../model/rights.js";
import { json, session } from "./http.js";
import { useRole } from "./machines.js";

/** `{kinds, user, rules}`; the rules are those that hold in the whole cluster. Empty while the API server is down. */
export const cluster = store({ kinds: new Map(), rules: [] });

async function discover(path, signal) {
  const accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
  const groups = (await json(path, { accept, signal })).items ?? [];
  const of = (group, version, { resource, responseKind, scope, verbs, shortNames, subresources }) => ({
    id: group ? `${resource}.${group}` : resource,
    apiVersion: group ? `${group}/${version}` : version,
    root: group ? `/apis/${group}/${version}` : `/api/${version}`,
    group,
    plural: resource,
    name: responseKind?.kind,
    namespaced: scope === "Namespaced",
    verbs: verbs ?? [],
    shortNames: shortNames ?? [],
    subresources: (subresources ?? []).map(({ subresource }) => subresource),
  });
  // The preferred version comes first, and is to win.
  return groups.flatMap(({ metadata, versions }) =>
    versions
      .toReversed()
      .flatMap(({ version, resources }) => (resources ?? []).map((it) => of(metadata.name ?? "", version, it))),
  );
}

const review = async (group, kind, spec) => {
  const body = { apiVersion: `${group}/v1`, kind, spec };
  return (await json(`/apis/${group}/v1/${kind.toLowerCase()}s`, { method: "POST", body })).status;
};

/** If a webhook decides, its rules are unknown. Everything is offered then, and the server refuses. */
async function rulesIn(namespace) {
  const status = await review("authorization.k8s.io", "SelfSubjectRulesReview", { namespace });
  return status.incomplete ? [{ verbs: ["*"], apiGroups: ["*"], resources: ["*"] }] : (status.resourceRules ?? []);
}

const lastUser = persistentStore("user", "");

export async function loadCluster(signal) {
  const [core, others, who, rules] = await Promise.all([
    discover("/api", signal),
    discover("/apis", signal),
    review("authentication.k8s.io", "SelfSubjectReview"),
    // No namespace can have this name, so none adds rules of its own.
    rulesIn(ALL_NAMESPACES),
  ]);
  const kinds = new Map([...core, ...others].filter((kind) => kind.name).map((kind) => [kind.id, kind]));
  const next = { kinds, user: who.userInfo.username, rules };
  if (lastUser.get() !== next.user) recentNamespaces.set([]);
  lastUser.set(next.user);
  const text = ({ kinds, ...rest }) => JSON.stringify([[...kinds.values()], rest]);
  if (text(next) !== text(cluster.get())) cluster.set(next);
  return true;
}

/** Takes an ID such as `deployments.apps`. Returns undefined if the cluster does not serve it. */
export const kindOf = (id) => cluster.get().kinds.get(id);

export function kindNamed(apiVersion, name) {
  const group = apiVersion?.includes("/") ? apiVersion.split("/")[0] : "";
  return [...cluster.get().kinds.values()].find((kind) => kind.group === group && kind.name === name);
}

export function pathOf(kind, namespace, name) {
  const scope = kind.namespaced && namespace ? `/namespaces/${encodeURIComponent(namespace)}` : "";
  return `${kind.root}${scope}/${kind.plural}${name ? `/${encodeURIComponent(name)}` : ""}`;
}

const RULES_CACHE_TTL_MS = 30_000;
const reviews = new Map();

function cachedRules(namespace) {
  const key = `${session.get()?.since} ${namespace}`;
  if (!reviews.has(key)) {
    reviews.set(key, rulesIn(namespace));
    reviews.get(key).then(
      () => setTimeout(() => reviews.delete(key), RULES_CACHE_TTL_MS),
      () => reviews.delete(key),
    );
  }
  return reviews.get(key);
}

/**
 * Returns `can(verb, id, name)` for a namespace, or for all if it is empty. An ID may end in a subresource, as in
 * `pods/log`. `can.isKnown` is false until the namespace's rules have arrived.
 */
export function useRights(namespace) {
  const everywhere = useStore(cluster).rules;
  const own = useLoad(namespace && (() => cachedRules(namespace)), namespace, 2 * RULES_CACHE_TTL_MS);
  const can = (verb, id, name) => {
    const [base, subresource] = id.split("/");
    const kind = kindOf(base);
    const rules = (kind?.namespaced && own.data) || everywhere;
    return Boolean(kind) && allows(rules, { verb, group: kind.group, resource: kind.plural, subresource, name });
  };
  return Object.assign(can, { isKnown: own.off || Boolean(own.data ?? own.error) });
}

/** Returns the chosen namespace, which is empty for all, and a function to choose another. */
export function useNamespace() {
  const { user } = useStore(cluster);
  const seesAll = [useRights("")("list", "pods"), useRole("reader")].includes(true);
  const own = user?.match(/^system:serviceaccount:([^:]+):/)?.[1] ?? "default";
  const recent = useStore(recentNamespaces).find((name) => seesAll || name !== ALL_NAMESPACES);
  const [name, choose] = useParameter("namespace", recent ?? (seesAll ? ALL_NAMESPACES : own));
  return [name === ALL_NAMESPACES ? "" : name, choose];
}
