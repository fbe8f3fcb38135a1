# The rights that prometheus.yaml needs, for a pod with the service account `prometheus` in the namespace `monitoring`.
apiVersion: v1
kind: Namespace
metadata:
  name: monitoring
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: prometheus
  namespace: monitoring
---
# The built-in role may list the nodes and read every page, which name the pods and workloads of all namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: prometheus-metrics-scraper
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:metrics-scraper
subjects:
  - kind: ServiceAccount
    name: prometheus
    namespace: monitoring
