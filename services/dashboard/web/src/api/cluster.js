// Discovery and authorization: which kinds the API server serves, and what RBAC allows the user to do with them. The
// page uses the rules only to hide what would be forbidden. The API server still checks every request.

import { useParameter, ALL_NAMESPACES, recentNamespaces } from "../router.js";
import { persistentStore, store, useLoad, useStore } from "../state.js";
import { allows } from "../model/rights.js";
import { json, session } from "./http.js";
import { useRole } from "./machines.js";

/** @import { Can, Kind, ResourceRule } from "../types.d.ts" */

/**
 * @typedef {object} ClusterInfo
 * @property {Map<string, Kind>} kinds By ID. The map is empty until the API server has answered.
 * @property {string} [user]
 * @property {ResourceRule[]} rules The rules that apply in all namespaces.
 */

/**
 * @typedef {object} DiscoveredResource
 * @property {string} resource
 * @property {{kind: string}} [responseKind]
 * @property {string} scope
 * @property {string[]} [verbs]
 * @property {string[]} [shortNames]
 * @property {{subresource: string}[]} [subresources]
 */

/** @typedef {{version: string, resources?: DiscoveredResource[]}} DiscoveredVersion */

export const cluster = store(/** @type {ClusterInfo} */ ({ kinds: new Map(), rules: [] }));

/**
 * @param {string} group
 * @param {string} version
 * @param {DiscoveredResource} resource
 * @returns {Kind}
 */
function toKind(group, version, { resource, responseKind, scope, verbs, shortNames, subresources }) {
  return {
    id: group ? `${resource}.${group}` : resource,
    apiVersion: group ? `${group}/${version}` : version,
    root: group ? `/apis/${group}/${version}` : `/api/${version}`,
    group,
    plural: resource,
    name: responseKind?.kind ?? "",
    namespaced: scope === "Namespaced",
    verbs: verbs ?? [],
    shortNames: shortNames ?? [],
    subresources: (subresources ?? []).map(({ subresource }) => subresource),
  };
}

/**
 * Lists the kinds below `path` by aggregated discovery.
 * @param {"/api" | "/apis"} path
 * @param {AbortSignal} signal
 */
async function discover(path, signal) {
  const accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
  /** @type {{items?: {metadata: {name?: string}, versions: DiscoveredVersion[]}[]}} */
  const groups = await json(path, { accept, signal });
  const kinds = [];
  for (const { metadata, versions } of groups.items ?? []) {
    // The server lists the preferred version first. Here it comes last, so that it wins in the map of kinds.
    for (const { version, resources } of versions.toReversed()) {
      for (const resource of resources ?? []) kinds.push(toKind(metadata.name ?? "", version, resource));
    }
  }
  return kinds;
}

/**
 * Creates a review object, such as a SelfSubjectReview, and returns its status.
 * @template Status
 * @param {string} group
 * @param {string} kind
 * @param {object} [spec]
 * @returns {Promise<Status>}
 */
async function review(group, kind, spec) {
  const body = { apiVersion: `${group}/v1`, kind, spec };
  /** @type {{status: Status}} */
  const created = await json(`/apis/${group}/v1/${kind.toLowerCase()}s`, { method: "POST", body });
  return created.status;
}

/**
 * Returns the user's rules in a namespace. An authorization webhook cannot list its rules. In that case the page offers
 * every action, and the API server rejects those that are forbidden.
 * @param {string} namespace
 * @returns {Promise<ResourceRule[]>}
 */
async function rulesIn(namespace) {
  /** @type {{incomplete: boolean, resourceRules?: ResourceRule[]}} */
  const status = await review("authorization.k8s.io", "SelfSubjectRulesReview", { namespace });
  return status.incomplete ? [{ verbs: ["*"], apiGroups: ["*"], resources: ["*"] }] : (status.resourceRules ?? []);
}

/** @returns {Promise<{userInfo: {username: string}}>} */
const whoAmI = () => review("authentication.k8s.io", "SelfSubjectReview");

const lastUser = persistentStore("user", "");

/**
 * Refreshes `cluster`. Returns true, so that `useLoad` has data once this has succeeded.
 * @param {AbortSignal} signal
 */
export async function loadCluster(signal) {
  const [core, others, who, rules] = await Promise.all([
    discover("/api", signal),
    discover("/apis", signal),
    whoAmI(),
    // No namespace can have this name, so the result has only the cluster-wide rules.
    rulesIn(ALL_NAMESPACES),
  ]);
  const kinds = new Map([...core, ...others].filter((kind) => kind.name).map((kind) => [kind.id, kind]));
  const next = { kinds, user: who.userInfo.username, rules };
  if (lastUser.get() !== next.user) recentNamespaces.set([]);
  lastUser.set(next.user);
  // Setting the store renders the whole page again, so do it only after a change.
  /** @param {ClusterInfo} info */
  const serialize = ({ kinds, ...rest }) => JSON.stringify([[...kinds.values()], rest]);
  if (serialize(next) !== serialize(cluster.get())) cluster.set(next);
  return true;
}

/**
 * Takes an ID such as `deployments.apps`. Returns undefined if the cluster does not serve it.
 * @param {string} id
 */
export const kindOf = (id) => cluster.get().kinds.get(id);

/**
 * Finds a kind by the `apiVersion` and `kind` of an object or a reference. Only the group must match, not the version.
 * @param {string | undefined} apiVersion
 * @param {string | undefined} name
 */
export function kindNamed(apiVersion, name) {
  const group = apiVersion?.includes("/") ? apiVersion.split("/")[0] : "";
  return [...cluster.get().kinds.values()].find((kind) => kind.group === group && kind.name === name);
}

/**
 * Returns the API path of a collection or, with `name`, of an object.
 * @param {Kind} kind
 * @param {string} [namespace]
 * @param {string} [name]
 */
export function pathOf(kind, namespace, name) {
  const scope = kind.namespaced && namespace ? `/namespaces/${encodeURIComponent(namespace)}` : "";
  return `${kind.root}${scope}/${kind.plural}${name ? `/${encodeURIComponent(name)}` : ""}`;
}

const RULES_CACHE_TTL_MS = 30_000;
/** @type {Map<string, Promise<ResourceRule[]>>} */
const rulesCache = new Map();

/** @param {string} namespace */
function cachedRules(namespace) {
  const key = `${session.get()?.since} ${namespace}`;
  let rules = rulesCache.get(key);
  if (!rules) {
    rules = rulesIn(namespace);
    rulesCache.set(key, rules);
    rules.then(
      () => setTimeout(() => rulesCache.delete(key), RULES_CACHE_TTL_MS),
      () => rulesCache.delete(key),
    );
  }
  return rules;
}

/**
 * Returns the function `can(verb, id, name)` for a namespace, or for the whole cluster if `namespace` is empty. The ID
 * of the kind may end in a subresource, as in `pods/log`.
 * @param {string | undefined} namespace
 * @returns {Can}
 */
export function useRights(namespace) {
  const clusterWide = useStore(cluster).rules;
  const inNamespace = useLoad(namespace && (() => cachedRules(namespace)), namespace, 2 * RULES_CACHE_TTL_MS);
  /** @type {(verb: string, id: string, name?: string) => boolean} */
  const can = (verb, id, name) => {
    const [base, subresource] = id.split("/");
    const kind = kindOf(base);
    if (!kind) return false;
    const rules = (kind.namespaced && inNamespace.data) || clusterWide;
    return allows(rules, { verb, group: kind.group, resource: kind.plural, subresource, name });
  };
  return Object.assign(can, { isKnown: inNamespace.off || Boolean(inNamespace.data ?? inNamespace.error) });
}

/**
 * Returns the chosen namespace, which is empty for all, and a function to choose another.
 * @returns {[string, (name: string) => void]}
 */
export function useNamespace() {
  const { user } = useStore(cluster);
  const can = useRights("");
  const isMachineReader = useRole("reader");
  const seesAll = can("list", "pods") || isMachineReader;
  const homeNamespace = user?.match(/^system:serviceaccount:([^:]+):/)?.[1] ?? "default";
  const recent = useStore(recentNamespaces).find((name) => seesAll || name !== ALL_NAMESPACES);
  const [name, choose] = useParameter("namespace", recent ?? (seesAll ? ALL_NAMESPACES : homeNamespace));
  return [name === ALL_NAMESPACES ? "" : name, choose];
}
