// The objects with which the page "Create" begins. Each can be created unchanged under the Pod Security level
// `baseline`. They are all named `example` and fit together: the Service selects the pods of the Deployment, the
// Ingress leads to the Service, and so on.

/** @import { Kind } from "../types.d.ts" */

const NAME = "example";
const labels = { app: NAME };
const resources = { requests: { cpu: "10m", memory: "32Mi" }, limits: { memory: "128Mi" } };
const webServer = {
  name: "web",
  image: "nginx:stable-alpine",
  ports: [{ name: "http", containerPort: 80 }],
  readinessProbe: { httpGet: { path: "/", port: "http" } },
  resources,
};
const task = { name: "task", image: "busybox:stable", command: ["date"], resources };
const job = { template: { spec: { restartPolicy: "Never", containers: [task] } } };
const claim = { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } };

/**
 * Each workload has its own label, so that no two selectors overlap.
 * @param {string} app
 * @param {object} container
 */
const pods = (app, container = webServer) => ({
  selector: { matchLabels: { app } },
  template: { metadata: { labels: { app } }, spec: { containers: [container] } },
});

/**
 * The fields after `metadata`, by the ID of the kind.
 * @type {Partial<Record<string, (namespace: string) => object>>}
 */
const TEMPLATES = {
  pods: () => ({ spec: { containers: [webServer] } }),
  "deployments.apps": () => ({ spec: { replicas: 1, ...pods(NAME) } }),
  "daemonsets.apps": () => ({ spec: pods(`${NAME}-daemonset`) }),
  "statefulsets.apps": () => ({
    spec: {
      replicas: 1,
      ...pods(`${NAME}-statefulset`, { ...webServer, volumeMounts: [{ name: "data", mountPath: "/data" }] }),
      volumeClaimTemplates: [{ metadata: { name: "data" }, spec: claim }],
    },
  }),
  "jobs.batch": () => ({ spec: job }),
  "cronjobs.batch": () => ({ spec: { schedule: "0 * * * *", jobTemplate: { spec: job } } }),
  services: () => ({ spec: { selector: labels, ports: [{ name: "http", port: 80, targetPort: "http" }] } }),
  "ingresses.networking.k8s.io": (namespace) => {
    const path = { path: "/", pathType: "Prefix", backend: { service: { name: NAME, port: { name: "http" } } } };
    // A host name belongs to the namespace that uses it first.
    const rule = { host: `${namespace}.example.com`, http: { paths: [path] } };
    return { spec: { ingressClassName: "corten", rules: [rule] } };
  },
  "networkpolicies.networking.k8s.io": () => ({
    spec: { podSelector: { matchLabels: labels }, policyTypes: ["Ingress"], ingress: [{ ports: [{ port: 80 }] }] },
  }),
  configmaps: () => ({ data: { key: "value" } }),
  secrets: () => ({ stringData: { key: "value" } }),
  persistentvolumeclaims: () => ({ spec: claim }),
  "horizontalpodautoscalers.autoscaling": () => ({
    spec: {
      scaleTargetRef: { apiVersion: "apps/v1", kind: "Deployment", name: NAME },
      minReplicas: 1,
      maxReplicas: 3,
      metrics: [
        { type: "Resource", resource: { name: "cpu", target: { type: "Utilization", averageUtilization: 80 } } },
      ],
    },
  }),
  "poddisruptionbudgets.policy": () => ({ spec: { maxUnavailable: 1, selector: { matchLabels: labels } } }),
  namespaces: () => ({}),
  serviceaccounts: () => ({}),
  "roles.rbac.authorization.k8s.io": () => ({
    rules: [{ apiGroups: [""], resources: ["pods"], verbs: ["get", "list", "watch"] }],
  }),
  "rolebindings.rbac.authorization.k8s.io": (namespace) => ({
    roleRef: { apiGroup: "rbac.authorization.k8s.io", kind: "Role", name: NAME },
    subjects: [{ kind: "ServiceAccount", name: NAME, namespace }],
  }),
};

/**
 * Returns a working example of a kind. Any other kind gets only its type and an empty name.
 * @param {Pick<Kind, "id" | "apiVersion" | "name" | "namespaced">} kind
 * @param {string} namespace
 */
export function templateOf({ id, apiVersion, name, namespaced }, namespace) {
  const fields = TEMPLATES[id]?.(namespace);
  const metadata = { name: fields ? NAME : "", ...(namespaced && { namespace }) };
  return { apiVersion, kind: name, metadata, ...fields };
}
