# Policies by case and namespace. The namespaces x, y and z have the label `ns`, and their pods a, b and c the label
# `pod`. The port `web` is TCP 80 on a and TCP 81 on b; c has none. `stream` is UDP 81 on all.
deny all ingress:
  x: [{podSelector: {}}]
deny all egress:
  x: [{podSelector: {}, policyTypes: [Egress]}]
deny everything everywhere:
  x: [{podSelector: {}, policyTypes: [Ingress, Egress]}]
  "y": [{podSelector: {}, policyTypes: [Ingress, Egress]}]
  z: [{podSelector: {}, policyTypes: [Ingress, Egress]}]
allow all beside deny all:
  x: [{podSelector: {}, policyTypes: [Ingress, Egress]}, {podSelector: {}, ingress: [{}], egress: [{}]}]
pods of the own namespace:
  x: [{podSelector: {matchLabels: {pod: a}}, ingress: [{from: [{podSelector: {}}]}]}]
one namespace:
  x: [{podSelector: {}, ingress: [{from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: z}}}]}]}]
all namespaces, but no node:
  x: [{podSelector: {}, ingress: [{from: [{namespaceSelector: {}}]}], egress: [{to: [{namespaceSelector: {}}]}]}]
namespace and pod:
  x:
  - podSelector: {}
    ingress: [{from: [{namespaceSelector: {matchLabels: {ns: z}}, podSelector: {matchLabels: {pod: b}}}]}]
namespace or pod:
  x:
  - podSelector: {}
    ingress: [{from: [{namespaceSelector: {matchLabels: {ns: z}}}, {podSelector: {matchLabels: {pod: b}}}]}]
all other namespaces:
  x:
  - podSelector: {}
    ingress: [{from: [{namespaceSelector: {matchExpressions: [{key: ns, operator: NotIn, values: [x]}]}}]}]
policies add up:
  x: [{podSelector: {}, ingress: [{ports: [{port: 80}]}]}, {podSelector: {}, ingress: [{ports: [{port: 81}]}]}]
rules do not mix:
  x:
  - podSelector: {}
    ingress:
    - {from: [{podSelector: {matchLabels: {pod: b}}}], ports: [{port: 80}]}
    - {from: [{podSelector: {matchLabels: {pod: c}}}], ports: [{port: 81, protocol: UDP}]}
a list of ports:
  x: [{podSelector: {}, ingress: [{ports: [{port: 79}, {port: 81}, {port: 20480}]}]}]
a whole protocol:
  x: [{podSelector: {}, ingress: [{ports: [{protocol: UDP}]}]}]
SCTP opens neither TCP nor UDP:
  x: [{podSelector: {}, ingress: [{ports: [{protocol: SCTP, port: 80}]}]}]
ends of port ranges:
  x: [{podSelector: {}, ingress: [{ports: [{port: 1, endPort: 80}, {protocol: UDP, port: 81, endPort: 300}]}]}]
a named port of the pod:
  x: [{podSelector: {}, ingress: [{ports: [{port: web}]}]}]
named ports of the peers:
  x: [{podSelector: {}, policyTypes: [Egress], egress: [{ports: [{port: web}, {protocol: UDP, port: stream}]}]}]
both ends must agree:
  x: [{podSelector: {}, policyTypes: [Egress], egress: [{ports: [{port: 80}, {port: 81}]}]}]
  z: [{podSelector: {}, ingress: [{ports: [{port: 81}, {protocol: UDP}]}]}]
rules of a type that is not listed:
  x: [{podSelector: {}, policyTypes: [Ingress], ingress: [{}], egress: [{ports: [{port: 80}]}]}]
everything but pods:
  x:
  - podSelector: {}
    policyTypes: [Egress]
    egress:
    - to:
      - ipBlock: {cidr: 0.0.0.0/0, except: [10.244.0.0/16]}
      - ipBlock: {cidr: "::/0", except: ["fd00:10:244::/56"]}
one family:
  x: [{podSelector: {}, ingress: [{from: [{ipBlock: {cidr: "::/0"}}]}], egress: [{to: [{ipBlock: {cidr: 0.0.0.0/0}}]}]}]
an exception binds only its own block:
  x:
  - podSelector: {}
    ingress:
    - from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.244.0.0/16]}}, {ipBlock: {cidr: 10.244.0.0/29}}]
