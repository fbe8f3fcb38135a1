# Settings as users of Talos, k3s and kubeadm and readers of the CIS benchmark have them.
machine:
  certSANs: ["*.k8s.example"]
  network:
    hostname: e2esettings-1.lab.example
  kubelet:
    extraArgs:
      anonymous-auth: false
      cloud-provider: external
      kube-reserved: cpu=200m,memory=100Mi
      max-pods: 250
      protect-kernel-defaults: true
      read-only-port: 0
      register-with-taints: [a=b:PreferNoSchedule, a=c:PreferNoSchedule]
      rotate-server-certificates: true
      tls-min-version: VersionTLS13
    extraConfig:
      authorization: {mode: Webhook}
      clusterDNS: [169.254.20.10]
      maxPods: 50
cluster:
  apiServer:
    admissionControl:
      - name: PodNodeSelector
        configuration: {podNodeSelectorPluginConfig: {clusterDefaultNodeSelector: kubernetes.io/os=linux}}
    extraArgs:
      default-not-ready-toleration-seconds: 30
      default-unreachable-toleration-seconds: 40
      disable-admission-plugins: RuntimeClass
      enable-admission-plugins: PodNodeSelector
      profiling: false
      service-account-extend-token-expiration: false
      service-account-jwks-uri: https://keys.example/jwks
      service-account-max-token-expiration: 2h
      tls-min-version: VersionTLS13
  controllerManager:
    extraArgs: {cloud-provider: external, kube-api-qps: 100, use-service-account-credentials: true}
  scheduler:
    extraArgs: {leader-elect-lease-duration: 22s, profiling: "False"}
  etcd:
    extraArgs: {client-cert-auth: true, listen-metrics-urls: "http://0.0.0.0:2381"}
  proxy:
    extraArgs: {ipvs-strict-arp: true}
