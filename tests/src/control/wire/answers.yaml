# The server's answers by path, apart from metrics and reviews.
/.well-known/openid-configuration: {issuer: "$hook", jwks_uri: "$hook/keys"}
/keys: {keys: []}
/extender/filter: {NodeNames: [bench-node-0, bench-node-1]}
/extender/prioritize: [{Host: bench-node-1, Score: 10}]
/extender/bind: {}
/apis/metrics.k8s.io/v1beta1:
  apiVersion: v1
  kind: APIResourceList
  groupVersion: metrics.k8s.io/v1beta1
  resources: [{name: pods, singularName: "", kind: PodMetrics, namespaced: true, verbs: [get, list]}]
# An adapter that has no metrics yet lists no resources.
/apis/custom.metrics.k8s.io/v1beta1:
  {apiVersion: v1, kind: APIResourceList, groupVersion: custom.metrics.k8s.io/v1beta1, resources: []}
/apis/custom.metrics.k8s.io/v1beta2:
  {apiVersion: v1, kind: APIResourceList, groupVersion: custom.metrics.k8s.io/v1beta2, resources: []}
/apis/external.metrics.k8s.io/v1beta1:
  {apiVersion: v1, kind: APIResourceList, groupVersion: external.metrics.k8s.io/v1beta1, resources: []}
/apis/wardle.example.com/v1:
  apiVersion: v1
  kind: APIResourceList
  groupVersion: wardle.example.com/v1
  resources:
  - {name: flunders, singularName: flunder, kind: Flunder, namespaced: true, verbs: [get]}
  - {name: flunders/scale, group: autoscaling, version: v1, kind: Scale, namespaced: true, verbs: [get, update]}
/apis/wardle.example.com/v1/namespaces/default/flunders/big/scale:
  apiVersion: autoscaling/v1
  kind: Scale
  metadata: {name: big, namespace: default, resourceVersion: "7"}
  spec: {replicas: 5}
  status: {replicas: 5, selector: app=big}
