// The types that several scripts share. Only the type checker reads this file. The messages of the machine API are in
// `api/machine-api.d.ts`, which is generated from `machine.proto`.

import type * as apps from "kubernetes-types/apps/v1";
import type * as batch from "kubernetes-types/batch/v1";
import type * as core from "kubernetes-types/core/v1";
import type * as discovery from "kubernetes-types/discovery/v1";
import type * as meta from "kubernetes-types/meta/v1";
import type * as networking from "kubernetes-types/networking/v1";
import type * as policy from "kubernetes-types/policy/v1";
import type * as machine from "./api/machine-api.d.ts";

/** What `condition && value` yields if the condition does not hold. Hooks take it to mean "load nothing". */
export type Falsy = false | "" | 0 | null | undefined;

/** The colour of a status: green, yellow, red or grey. */
export type Tone = "good" | "warn" | "bad" | "idle";

/** The health of an object or a machine. `word` is the label of its badge, and `cause` is a sentence. */
export interface Health {
  tone: Tone;
  word?: string;
  cause?: string;
}

/** Why a request has failed. An `ApiError` has both fields; an error from the page's own code has neither. */
export interface LoadError extends Error {
  code?: number;
  isTransient?: boolean;
}

/** The state of a request. `data` and `error` are both missing while it loads. `off` means that none is made. */
export interface Result<T> {
  data?: T;
  error?: LoadError;
  off?: boolean;
}

/** A value that components can subscribe to with `useStore`. */
export interface Store<T> {
  get(): T;
  set(value: T): void;
  subscribe(listener: () => void): () => void;
}

/** The parameters of a URL's query. */
export type Query = Record<string, string | number | boolean | string[] | undefined>;

/** A resource that the API server serves, as discovery reports it. */
export interface Kind {
  /** The resource with its group, such as `deployments.apps`. */
  id: string;
  /** The kind, such as `Deployment`. */
  name: string;
  plural: string;
  group: string;
  apiVersion: string;
  /** The path of the group and version, such as `/apis/apps/v1`. */
  root: string;
  namespaced: boolean;
  verbs: string[];
  shortNames: string[];
  subresources: string[];
}

/** An RBAC rule, as a SelfSubjectRulesReview reports it. */
export interface ResourceRule {
  verbs: string[];
  apiGroups?: string[];
  resources?: string[];
  resourceNames?: string[];
}

/** Tells whether the user may apply a verb to the kind with this ID. `isKnown` is false while the rules load. */
export type Can = ((verb: string, id: string, name?: string) => boolean) & { isKnown: boolean };

/** Marks fields as present. Kubernetes declares nearly all as optional, also those that the API server always sets. */
type With<T, Fields extends keyof T> = T & Required<Pick<T, Fields>>;

export type Metadata = With<meta.ObjectMeta, "name" | "creationTimestamp">;
type Stored<T, Fields extends keyof T = never> = Omit<With<T, Fields>, "metadata"> & { metadata: Metadata };

export type Pod = Stored<core.Pod, "spec" | "status">;
export type Node = Stored<core.Node, "spec" | "status">;
export type Service = Stored<core.Service, "spec">;
export type Claim = Stored<core.PersistentVolumeClaim, "spec" | "status">;
export type KubeEvent = Stored<core.Event>;
export type NetworkPolicy = Stored<networking.NetworkPolicy, "spec">;
export type IngressClass = Stored<networking.IngressClass>;
export type EndpointSlice = Stored<discovery.EndpointSlice>;
export type CronJob = Stored<batch.CronJob, "spec">;
export type DisruptionBudget = Stored<policy.PodDisruptionBudget, "spec">;
export type Selector = meta.LabelSelector | Record<string, string>;

export interface Condition {
  type: string;
  status: string;
  reason?: string;
  message?: string;
  lastTransitionTime?: string;
}

/** An object of any kind. It declares the fields that the generic views read if they are present. */
export interface KubeObject {
  apiVersion?: string;
  kind?: string;
  metadata: Metadata;
  spec?: {
    replicas?: number;
    suspend?: boolean;
    selector?: Selector;
    template?: PodTemplate;
    jobTemplate?: { spec?: { template?: PodTemplate } };
    nodeName?: string;
    volumes?: core.Volume[];
    names?: { plural: string };
  };
  status?: { phase?: string; conditions?: Condition[] };
  data?: Record<string, string>;
  binaryData?: Record<string, string>;
}

/** The template of a workload, or a pod itself. */
export interface PodTemplate {
  metadata?: meta.ObjectMeta;
  spec?: core.PodSpec;
  status?: core.PodStatus;
}

/** A Deployment, ReplicaSet, StatefulSet, DaemonSet or Job. */
export interface Workload {
  metadata: Metadata;
  spec?: Pick<apps.DeploymentSpec, "replicas"> & Pick<batch.JobSpec, "backoffLimit" | "suspend">;
  status?: Pick<apps.DeploymentStatus, "replicas" | "readyReplicas"> &
    Partial<Pick<apps.DaemonSetStatus, "desiredNumberScheduled" | "currentNumberScheduled" | "numberReady">> &
    Pick<batch.JobStatus, "active" | "completionTime"> & { conditions?: Condition[] };
}

/** A ReplicaSet, which has its template under `spec`, or a ControllerRevision, which has it under `data`. */
export interface RevisionObject {
  metadata: Metadata;
  revision?: number;
  spec?: { template: PodTemplate & { $patch?: string } };
  data?: { spec: RevisionObject["spec"] };
}

/** An Ingress, HTTPRoute or GRPCRoute. */
export interface Route {
  apiVersion: string;
  kind: string;
  metadata: Metadata;
  spec: {
    ingressClassName?: string;
    defaultBackend?: networking.IngressBackend;
    hostnames?: string[];
    rules?: (networking.IngressRule & { backendRefs?: { kind?: string; namespace?: string; name: string }[] })[];
  };
  status?: networking.IngressStatus & { parents?: { conditions?: Condition[] }[] };
}

export interface VolumeSnapshot {
  metadata: Metadata;
  spec: { source: { persistentVolumeClaimName?: string } };
  status?: { readyToUse?: boolean; restoreSize?: string; error?: { message?: string } };
}

export interface NodeMetrics {
  metadata: Metadata;
  usage: Record<string, string>;
}

/** The type of the objects of a kind, by the kind's ID. */
export interface Objects {
  pods: Pod;
  nodes: Node;
  services: Service;
  events: KubeEvent;
  persistentvolumeclaims: Claim;
  "deployments.apps": Workload;
  "statefulsets.apps": Workload;
  "daemonsets.apps": Workload;
  "jobs.batch": Workload;
  "replicasets.apps": RevisionObject;
  "controllerrevisions.apps": RevisionObject;
  "networkpolicies.networking.k8s.io": NetworkPolicy;
  "ingresses.networking.k8s.io": Route;
  "ingressclasses.networking.k8s.io": IngressClass;
  "endpointslices.discovery.k8s.io": EndpointSlice;
  "poddisruptionbudgets.policy": DisruptionBudget;
  "httproutes.gateway.networking.k8s.io": Route;
  "grpcroutes.gateway.networking.k8s.io": Route;
  "volumesnapshots.snapshot.storage.k8s.io": VolumeSnapshot;
  "nodes.metrics.k8s.io": NodeMetrics;
  "alerts.telemetry.corten.dev": machine.Alert & { metadata: Metadata };
}

export type ObjectOf<Id extends string> = Id extends keyof Objects ? Objects[Id] : KubeObject;

/** A column of the table that the API server prints for a kind. Only wide tables show a `priority` above 0. */
export interface ColumnDefinition {
  name: string;
  description?: string;
  priority?: number;
}

/** An object in a list. It has `cells` if the list was requested as a table. */
export interface Row<T = { metadata: Metadata }> {
  key: string;
  object: T;
  cells?: unknown[];
  /** A cache of the texts by which `parts/resource-table.jsx` sorts and searches. */
  texts?: Record<string, string>;
}

/** The state of a list that `api/watch.js` keeps up to date. */
export interface ListResult<T = { metadata: Metadata }> extends Result<T[]> {
  rows?: Row<T>[];
  columns?: ColumnDefinition[];
  /** More pages are being loaded. */
  isPartial?: boolean;
  /** The list was abandoned, because it has more than `maxObjects` objects. */
  exceedsLimit?: boolean;
}

/** A column of a resource table. `value` is the text to sort and filter by, and `show` is what the cell displays. */
export interface Column {
  name: string;
  description?: string;
  value(row: Row): string;
  show(row: Row): import("preact").ComponentChildren;
  /** A fixed width, in characters. */
  width?: number;
  /** The column has the object's state, which is displayed as a badge. */
  isStatus?: boolean;
}

/** What the page of an object passes to each of its tabs. */
export interface ObjectTabProps {
  kind: Kind;
  object: KubeObject;
  /** The object's row in the API server's table, and the columns of that table after the name. */
  row: Row;
  facts: Column[];
  can: Can;
  /** The selector of a workload or a Service, or an empty string, and the pods that it selects. */
  labelSelector: string;
  selected: ListResult<Pod>;
  /** The selected pods, or the object itself if it is a pod. */
  pods: Pod[];
  events: ListResult<KubeEvent>;
}

/** What the page of a machine passes to each of its tabs. */
export interface MachineTabProps {
  name: string;
  address: string;
  health: Result<machine.HealthResponse>;
}

/** What the dashboard's service tells a user who is not signed in. `oidc` says whether it has an OpenID provider. */
export interface ServerInfo {
  cluster: string;
  oidc: boolean;
}

/** A sample of a time series: Unix milliseconds, and the value. */
export type Point = [number, number];

export interface Series {
  labels: Record<string, string>;
  points: Point[];
}

/** A line of a log. `source` names the pod or container, if a view merges several. */
export interface LogLine {
  text: string;
  time?: string;
  source?: string;
}

/** A log that `read` yields in batches. An endless log is read again if it ends. */
export interface LogSource {
  read(signal: AbortSignal): AsyncIterable<LogLine[]>;
  isEndless?: boolean;
}

/** The result of a dry run, which the editor shows before it saves. */
export interface ReviewResult {
  before: string;
  after: string;
  notes: Note[];
  /** The label of the button that saves. */
  verb?: string;
  /** Two reviews with the same `effect` make the same change, so the user need not confirm the second. */
  effect?: string;
  save(): Promise<void>;
}

export interface Note {
  tone: Tone;
  text: string;
}

/** A part of a runbook: a text, or an element. The tag `notice` stands for the component `Notice`. */
export type Markup = string | [tag: string, children: Markup[], attributes?: Record<string, string | number>];

/** The parts of an OpenAPI v3 schema that the editor's help reads. */
export interface Schema {
  type?: string;
  description?: string;
  enum?: string[];
  properties?: Record<string, Schema>;
  additionalProperties?: Schema;
  items?: Schema;
  $ref?: string;
  allOf?: Schema[];
  "x-kubernetes-group-version-kind"?: { kind: string }[];
}

export interface OpenApiDocument {
  components?: { schemas: Record<string, Schema> };
}

export type FieldDescription = Schema & { fields: Record<string, Schema> };
