# Scrapes every page of a Corten cluster from a pod, with the labels by which kube-prometheus's rules and dashboards
# select. The pod needs the rights of prometheus-rbac.yaml.
#
# Remove the jobs of services that are switched off, or they count as down. The gateway is off by default.
scrape_configs:
  # Every API server has the series of the whole cluster, so only one is asked.
  - job_name: kube-state-metrics
    <<: &client
      scrape_interval: 30s
      scrape_timeout: 25s
      scheme: https
      tls_config:
        ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
      authorization:
        credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token
    metrics_path: /metrics/kube-state
    static_configs:
      - targets: ["kubernetes.default.svc:443"]

  # The kubelet of every node.
  - job_name: kubelet
    <<: &kubelet
      <<: *client
      honor_labels: true
      kubernetes_sd_configs: &nodes
        - role: node
      relabel_configs:
        # What follows a slash only tells the pages of one job apart.
        - &job {source_labels: [job], regex: "(.+)/.+", target_label: job}
        - &path {source_labels: [__metrics_path__], target_label: metrics_path}
        - &node {source_labels: [__meta_kubernetes_node_name], target_label: node}
  - {<<: *kubelet, job_name: kubelet/cadvisor, metrics_path: /metrics/cadvisor}
  - {<<: *kubelet, job_name: kubelet/probes, metrics_path: /metrics/probes}
  - {<<: *kubelet, job_name: kubelet/slis, metrics_path: /metrics/slis}

  # The other services of every node, through the port of `telemetry`.
  - job_name: telemetry
    <<: &every-node
      <<: *client
      kubernetes_sd_configs: *nodes
      relabel_configs:
        - *path
        - *node
        - &port {source_labels: [__address__], regex: '(.+):\d+', replacement: "$1:10261", target_label: __address__}
  - {<<: *every-node, job_name: node-exporter, metrics_path: /metrics/node-exporter}
  - {<<: *every-node, job_name: machined, metrics_path: /metrics/machined}
  - {<<: *every-node, job_name: kube-proxy, metrics_path: /metrics/kube-proxy}
  - {<<: *every-node, job_name: coredns, metrics_path: /metrics/coredns}
  - {<<: *every-node, job_name: device-manager, metrics_path: /metrics/device-manager}
  - {<<: *every-node, job_name: gateway, metrics_path: /metrics/gateway}

  # The services of control planes, through the same port.
  - job_name: kube-etcd
    <<: &control-plane
      <<: *client
      kubernetes_sd_configs: &control-planes
        - role: node
          selectors: [{role: node, label: node-role.kubernetes.io/control-plane}]
      relabel_configs: [*job, *path, *node, *port]
    metrics_path: /metrics/kube-etcd
  - {<<: *control-plane, job_name: kube-scheduler, metrics_path: /metrics/kube-scheduler}
  - {<<: *control-plane, job_name: kube-scheduler/slis, metrics_path: /metrics/kube-scheduler/slis}
  - {<<: *control-plane, job_name: kube-controller-manager, metrics_path: /metrics/kube-controller-manager}
  - {<<: *control-plane, job_name: kube-controller-manager/slis, metrics_path: /metrics/kube-controller-manager/slis}
  - {<<: *control-plane, job_name: local-storage, metrics_path: /metrics/local-storage}
  - {<<: *control-plane, job_name: metal-controller-manager, metrics_path: /metrics/metal-controller-manager}

  - job_name: apiserver
    <<: &apiserver
      <<: *client
      kubernetes_sd_configs: *control-planes
      relabel_configs:
        - *job
        - *path
        - *node
        - {source_labels: [__address__], regex: '(.+):\d+', replacement: "$1:6443", target_label: __address__}
  - {<<: *apiserver, job_name: apiserver/slis, metrics_path: /metrics/slis}
