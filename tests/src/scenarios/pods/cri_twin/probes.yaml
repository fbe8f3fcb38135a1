# The handlers of each container. Upstream finds no address for a hook of a pod in the host's network.
- livenessProbe: {httpGet: {port: $port, path: /plain}}
  readinessProbe: {grpc: {port: $port, service: shop}}
  lifecycle:
    postStart: {httpGet: {host: 127.0.0.1, port: $port, path: "started?a=b"}}
    preStop: {httpGet: {host: 127.0.0.1, port: $port, path: /stopping, scheme: HTTPS}}
- livenessProbe: {httpGet: {port: $port, path: /secure, scheme: HTTPS}}
  readinessProbe: {httpGet: {port: $port, path: /moved, httpHeaders: [{name: Authorization, value: Bearer a}]}}
  lifecycle:
    postStart: {httpGet: {host: 127.0.0.1, port: $port, path: /hook, httpHeaders: [{name: X-Why, value: start}]}}
- livenessProbe:
    httpGet:
      port: $port
      path: /headers
      httpHeaders:
      - {name: host, value: shop.example.com}
      - {name: user-agent, value: mine}
      - {name: Accept, value: text/plain}
      - {name: X-Twice, value: a}
      - {name: x-twice, value: b}
      - {name: X-Empty, value: ""}
  readinessProbe:
    httpGet: {port: $port, path: /bare, httpHeaders: [{name: User-Agent, value: ""}, {name: Accept, value: ""}]}
- livenessProbe: {httpGet: {port: $port, path: "/dots/../a/./b//c"}}
  readinessProbe: {httpGet: {port: $port, path: "/query?a='b'&c=%20+|[]#fragment"}}
- livenessProbe: {httpGet: {port: $port, path: "/escaped/a%2Fb/(c)*[d]!'"}}
  readinessProbe: {httpGet: {port: $port, path: "/unescaped/a%2Fb/(c) |\\ä"}}
- livenessProbe: {httpGet: {port: $port, path: "/100%?a"}}
  readinessProbe: {httpGet: {port: $port, path: "http://example.com/absolute"}}
- livenessProbe: {httpGet: {port: $port, path: "//host/relative"}}
  readinessProbe: {httpGet: {port: $port, path: "?only=query"}}
