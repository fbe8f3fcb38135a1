# Definitions that use the features which published ones rely on.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: databases.corpus.example.com}
spec:
  group: corpus.example.com
  scope: Namespaced
  names: {kind: Database, plural: databases, shortNames: [db], categories: [corpus]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources:
      status: {}
      scale: {specReplicasPath: .spec.instances, statusReplicasPath: .status.instances}
    selectableFields: [{jsonPath: .spec.engine}]
    additionalPrinterColumns:
    - {name: Instances, type: integer, jsonPath: .spec.instances}
    - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            required: [engine]
            x-kubernetes-validations:
            - rule: "!has(self.standbys) || self.standbys < self.instances"
              messageExpression: "'at most %d standbys'.format([self.instances - 1])"
              fieldPath: .standbys
            properties:
              engine:
                type: string
                enum: [rows, columns]
                x-kubernetes-validations: [{rule: self == oldSelf, message: is immutable}]
              instances: {type: integer, format: int32, minimum: 1, maximum: 9, default: 1}
              standbys: {type: integer, minimum: 0}
              size:
                x-kubernetes-int-or-string: true
                anyOf: [{type: integer}, {type: string}]
                pattern: ^[0-9]+([KMG]i)?$
              retention:
                type: string
                format: duration
                x-kubernetes-validations: [{rule: "self >= duration('1m')"}]
              parameters: {type: object, maxProperties: 8, additionalProperties: {type: string, maxLength: 63}}
              secret:
                type: object
                x-kubernetes-map-type: atomic
                properties: {name: {type: string, default: ""}, seed: {type: string, format: byte}}
          status:
            type: object
            properties:
              instances: {type: integer}
              conditions:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status]
                  properties:
                    type: {type: string, enum: [Ready, Archiving]}
                    status: {type: string, enum: ["True", "False", Unknown]}
                    lastTransitionTime: {type: string, format: date-time}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: routes.corpus.example.com}
spec:
  group: corpus.example.com
  scope: Cluster
  names: {kind: Route, plural: routes}
  versions:
  - name: v1beta1
    served: true
    storage: false
    deprecated: true
    schema:
      openAPIV3Schema: &route
        type: object
        properties:
          spec:
            type: object
            oneOf: [{required: [backends]}, {required: [redirect]}]
            properties:
              hosts:
                type: array
                maxItems: 16
                x-kubernetes-list-type: set
                items: {type: string, maxLength: 253, pattern: '^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?$'}
              redirect: {type: string, format: uri}
              backends:
                type: array
                minItems: 1
                maxItems: 16
                x-kubernetes-validations:
                - {rule: "self.all(a, self.exists_one(b, a.name == b.name))", message: names must be unique}
                items:
                  type: object
                  required: [name]
                  properties:
                    name: {type: string, minLength: 1, maxLength: 63}
                    weight: {type: number, minimum: 0, default: 1}
                    secure: {type: boolean, nullable: true}
              options: {type: object, x-kubernetes-preserve-unknown-fields: true}
              template: {type: object, x-kubernetes-embedded-resource: true, x-kubernetes-preserve-unknown-fields: true}
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: *route}}
