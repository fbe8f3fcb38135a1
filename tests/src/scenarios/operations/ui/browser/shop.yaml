# It crashes for good, and so raises an alert in the end.
apiVersion: v1
kind: Pod
metadata: {name: report, namespace: default}
spec:
  containers: [{name: report, image: "corten.local/test-web:v1", args: [exit, "3"]}]
---
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop, labels: {app: web}}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: corten.local/test-web:v1
        ports: [{containerPort: 8080}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 5}
        resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 1Gi}}
---
# It prints a variable and ends, until somebody changes its arguments.
apiVersion: apps/v1
kind: Deployment
metadata: {name: checkout, namespace: shop, labels: {app: checkout}}
spec:
  selector: {matchLabels: {app: checkout}}
  template:
    metadata: {labels: {app: checkout}}
    spec:
      containers:
      - name: checkout
        image: corten.local/test-web:v1
        args: [env, LINE]
        env: [{name: LINE, value: '{"level":"error","msg":"cannot reach the database","host":"db","attempt":3}'}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - {name: db, image: "corten.local/test-web:v1", args: [hoard, /data/file, "20"], volumeMounts: [{name: data, mountPath: /data}]}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: invoices, namespace: shop}
spec:
  schedule: "0 0 29 2 *"
  jobTemplate:
    metadata: {labels: {app: invoices}}
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: invoices, image: "corten.local/test-web:v1", args: [exit, "0"]}]
---
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {selector: {app: web}, ports: [{port: 8080}]}}
- {apiVersion: v1, kind: Service, metadata: {name: checkout, namespace: shop}, spec: {selector: {app: checkout}, ports: [{port: 8080}]}}
- {apiVersion: v1, kind: Service, metadata: {name: db, namespace: shop}, spec: {selector: {app: db}, ports: [{port: 5432}]}}
- {apiVersion: v1, kind: Secret, metadata: {name: db, namespace: shop}, stringData: {password: correct-horse}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: editor, namespace: shop}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: viewer, namespace: shop}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop, namespace: shop}
spec:
  ingressClassName: corten
  rules:
  - host: shop.example.com
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 8080}}}}
      - {path: /checkout, pathType: Prefix, backend: {service: {name: checkout, port: {number: 8080}}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  policyTypes: [Ingress, Egress]
  ingress: [{from: [{podSelector: {matchLabels: {app: checkout}}}], ports: [{port: 5432}]}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: coupons.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Coupon, plural: coupons}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: [{name: Text, type: string, jsonPath: .spec.text}]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {text: {type: string, description: What the customer reads.}}}
