# An autoscaler's metric, the path that it must ask, and the answer.
- namespace: memory
  metric: {type: Resource, resource: {name: memory, target: {type: Utilization, averageUtilization: 50}}}
  path: pods
  items: &usage
  - metadata: {name: web-0}
    timestamp: "2020-01-01T00:00:00Z"
    window: 15s
    containers: [{name: main, usage: {memory: 30Mi}}, {name: debugger, usage: {memory: 10Mi}}]
- namespace: container
  metric:
    type: ContainerResource
    containerResource: {name: memory, container: main, target: {type: AverageValue, averageValue: 1Gi}}
  path: pods
  items: *usage
- namespace: container-missing
  metric:
    type: ContainerResource
    containerResource: {name: memory, container: other, target: {type: AverageValue, averageValue: 1Gi}}
  path: pods
  items: *usage
  fails: true
- namespace: pods
  metric:
    type: Pods
    pods:
      metric:
        name: "job:Requests_per_second"
        selector:
          matchLabels: {verb: GET, example.com/queue: A}
          matchExpressions:
          - {key: code, operator: NotIn, values: ["500", "404"]}
          - {key: one, operator: In, values: [x]}
          - {key: canary, operator: DoesNotExist}
          - {key: path, operator: Exists}
      target: {type: AverageValue, averageValue: "10"}
  path: pods/%2A/job:Requests_per_second
  # The last item of a pod wins.
  items: &twice
  - {describedObject: {name: web-0}, value: "1"}
  - {describedObject: {name: web-0}, value: 2500400u}
- namespace: pods-empty
  metric: {type: Pods, pods: {metric: {name: idle}, target: {type: AverageValue, averageValue: "10"}}}
  path: pods/%2A/idle
  items: []
  fails: true
- namespace: ingress
  metric:
    type: Object
    object:
      describedObject: {apiVersion: networking.k8s.io/v1, kind: Ingress, name: shop}
      metric: {name: requests-per-second, selector: {matchLabels: {q: A}}}
      target: {type: Value, value: "10"}
  path: ingresses.networking.k8s.io/shop/requests-per-second
  items: &one [{describedObject: {name: shop}, value: "7"}]
- namespace: own
  metric:
    type: Object
    object:
      describedObject: {apiVersion: v1, kind: Namespace, name: kube-system}
      metric: {name: Backlog}
      target: {type: AverageValue, averageValue: "10"}
  path: metrics/Backlog
  items: *one
- namespace: object-twice
  metric:
    type: Object
    object:
      describedObject: {apiVersion: v1, kind: Service, name: "a b?"}
      metric: {name: "hits#[1]"}
      target: {type: Value, value: "10"}
  path: services/a%20b%3F/hits%23%5B1%5D
  items: *twice
  fails: true
# As KEDA writes it. Its adapter finds the ScaledObject only in a selector of the form key=value.
- namespace: keda
  metric:
    type: External
    external:
      metric: {name: s0-rabbitmq-Orders, selector: {matchLabels: {scaledobject.keda.sh/name: Shop}}}
      target: {type: AverageValue, averageValue: "10"}
  path: s0-rabbitmq-orders
  items: [{metricName: any, value: "3"}, {metricName: any, value: 400u}]
- namespace: escaped
  metric:
    type: External
    external: {metric: {name: "pubsub.example.com|Größe (a+b=c,$@;&)"}, target: {type: Value, value: "10"}}
  path: pubsub.example.com%7Cgr%C3%B6%C3%9Fe%20%28a+b=c,$@;&%29
  items: [{metricName: any, value: "3"}]
- namespace: external-empty
  metric: {type: External, external: {metric: {name: queue}, target: {type: Value, value: "10"}}}
  path: queue
  items: []
  fails: true
