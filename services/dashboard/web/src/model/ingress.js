// Judges whether traffic to an Ingress arrives anywhere. An Ingress has no conditions, so the verdict is derived from
// its IngressClass, its address, and the Services and EndpointSlices of its backends.

/** @import { IngressServiceBackend } from "kubernetes-types/networking/v1" */
/** @import { EndpointSlice, Health, IngressClass, ListResult, Route, Service } from "../types.d.ts" */

export const INGRESSES = "ingresses.networking.k8s.io";

/**
 * The objects on which Ingresses depend. A field is undefined while its list is unknown. Keys are `NAMESPACE/NAME`.
 * @typedef {object} IngressContext
 * @property {IngressClass[]} [classes]
 * @property {Map<string, Service>} [services]
 * @property {Set<string>} [readyServices] The Services that have a ready endpoint.
 */

/**
 * @param {{classes?: IngressClass[], services?: Service[], slices?: EndpointSlice[]}} lists
 * @returns {IngressContext}
 */
export function ingressContext({ classes, services, slices }) {
  // The API defines a missing condition as ready.
  const ready = slices?.filter(({ endpoints }) => endpoints?.some(({ conditions }) => conditions?.ready !== false));
  /** @param {EndpointSlice} slice */
  const serviceOf = ({ metadata }) => `${metadata.namespace}/${metadata.labels?.["kubernetes.io/service-name"]}`;
  return {
    classes,
    services: services && new Map(services.map((it) => [`${it.metadata.namespace}/${it.metadata.name}`, it])),
    readyServices: ready && new Set(ready.map(serviceOf)),
  };
}

/**
 * Returns the Services and ports to which an Ingress sends traffic.
 * @param {Route} ingress
 */
export function backendsOf({ spec }) {
  const paths = (spec.rules ?? []).flatMap((rule) => rule.http?.paths ?? []);
  return [spec.defaultBackend, ...paths.map(({ backend }) => backend)].flatMap((backend) => backend?.service ?? []);
}

/**
 * Reports that no controller serves an Ingress, or returns undefined if one does.
 * @param {Route} ingress
 * @param {IngressClass[] | undefined} classes
 * @returns {Health | undefined}
 */
function controllerProblem({ metadata, spec, status }, classes) {
  const hasAddress = Boolean(status?.loadBalancer?.ingress?.length);
  const name = spec.ingressClassName ?? metadata.annotations?.["kubernetes.io/ingress.class"];
  /** @param {IngressClass} candidate */
  const isChosen = ({ metadata }) =>
    name ? metadata.name === name : metadata.annotations?.["ingressclass.kubernetes.io/is-default-class"] === "true";
  const chosen = classes?.find(isChosen);
  // An address can outlast its controller, so it does not excuse a missing IngressClass. The exception is an Ingress
  // without `ingressClassName`, which some controllers serve without any IngressClass.
  if (classes && !chosen && (spec.ingressClassName || !hasAddress)) {
    const why = name ? `the IngressClass ${name} does not exist` : "it names no IngressClass, and none is the default";
    return { tone: "bad", word: "NoClass", cause: `No controller serves this Ingress: ${why}.` };
  }
  if (hasAddress) return undefined;
  const controller = chosen?.spec?.controller ? `the controller ${chosen.spec.controller}` : "its controller";
  return { tone: "warn", word: "NoAddress", cause: `The Ingress has no address. Check that ${controller} is running.` };
}

/**
 * @param {string | undefined} namespace
 * @param {IngressServiceBackend} backend
 * @param {IngressContext} context
 * @returns {Health | undefined}
 */
function backendProblem(namespace, { name, port }, { services, readyServices }) {
  if (!services) return undefined;
  const key = `${namespace}/${name}`;
  const spec = services.get(key)?.spec;
  if (!spec) return { tone: "bad", word: "NoService", cause: `The backend Service ${name} does not exist.` };
  if (spec.type === "ExternalName") return undefined;
  if (port && !spec.ports?.some((it) => (port.name ? it.name === port.name : it.port === port.number))) {
    const cause = `The backend Service ${name} has no port ${port.name || port.number}.`;
    return { tone: "bad", word: "NoPort", cause };
  }
  if (!readyServices || readyServices.has(key)) return undefined;
  return { tone: "bad", word: "NoEndpoints", cause: `The backend Service ${name} has no ready endpoints.` };
}

/**
 * An Ingress is `good` only if it is known to have both a controller and working backends.
 * @param {Route} ingress
 * @param {IngressContext} context
 * @returns {Health}
 */
export function ingressHealth(ingress, context) {
  const problems = [
    controllerProblem(ingress, context.classes),
    ...backendsOf(ingress).map((backend) => backendProblem(ingress.metadata.namespace, backend, context)),
  ];
  const problem = problems.find((it) => it?.tone === "bad") ?? problems.find(Boolean);
  if (problem) return problem;
  return context.services && context.readyServices
    ? { tone: "good", word: "Ready" }
    : { tone: "idle", word: "Unchecked" };
}

/**
 * Adds the column Status after the name to a table of whole Ingresses, since the API server prints none.
 * @param {ListResult} list
 * @param {IngressContext} context
 * @returns {ListResult}
 */
export function withIngressStatus(list, context) {
  const rows = list.rows?.map(({ key, object, cells = [] }) => {
    const { word } = ingressHealth(/** @type {Route} */ (object), context);
    return { key, object, cells: cells.toSpliced(1, 0, word) };
  });
  return { ...list, rows, columns: list.columns?.toSpliced(1, 0, { name: "Status" }) };
}
