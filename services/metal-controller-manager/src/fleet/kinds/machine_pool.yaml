additionalPrinterColumns:
- {name: Machines, type: integer, jsonPath: .status.machines}
- {name: Unhealthy, type: integer, jsonPath: .status.unhealthy}
- {name: Repair, type: string, jsonPath: '.status.conditions[?(@.type=="RepairAllowed")].reason'}
- {name: Sleep After, type: string, jsonPath: .spec.sleepAfter}
- {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
schema:
  openAPIV3Schema:
    description: A group of Machines with one policy of repair.
    type: object
    required: [spec]
    properties:
      spec:
        description: The members and their policy.
        type: object
        required: [selector]
        x-kubernetes-validations:
        - rule: has(self.sleepAfter) || !(has(self.minOn) || has(self.maxOn))
          message: minOn and maxOn need sleepAfter
        - rule: '!has(self.minOn) || !has(self.maxOn) || self.minOn <= self.maxOn'
          message: minOn must not exceed maxOn
        properties:
          selector:
            description: Selects Machines by their own labels, not by those of their Nodes. An empty one selects all.
            type: object
            x-kubernetes-map-type: atomic
            properties:
              matchLabels: {type: object, additionalProperties: {type: string}, description: Labels that must be equal.}
              matchExpressions:
                description: Requirements that must all hold.
                type: array
                items:
                  type: object
                  required: [key, operator]
                  properties:
                    key: {type: string, description: The label.}
                    operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist], description: The test.}
                    values: {type: array, items: {type: string}, description: For In and NotIn.}
          patch:
            description: A patch of the first machine configuration of each member. A mapping, a list or text.
            x-kubernetes-preserve-unknown-fields: true
          install:
            description: How members are installed after a network boot.
            type: object
            properties:
              disk:
                description: Conditions that exactly one blank disk must meet. In texts, * matches anything.
                type: object
                minProperties: 1
                properties:
                  size: {type: string, description: 'Such as 480GB, or ">= 100GB, < 2TB".'}
                  serial: {type: string, description: Its serial number.}
                  model: {type: string, description: Its product name.}
                  wwid: {type: string, description: Its World Wide Identifier.}
                  type: {type: string, enum: [nvme, ssd, hdd, sd], description: Its kind.}
          sleepAfter:
            description: >-
              If present, a worker that is not needed for this long, such as 10m, is drained and switched off until
              pods need it.
            type: string
            pattern: '^[1-9][0-9]{0,3}[hms]([0-9]{1,2}[ms]){0,2}$'
          minOn: {type: integer, minimum: 0, description: The workers that are kept on even without pods.}
          maxOn: {type: integer, minimum: 0, description: No worker is woken for pods while this many are on.}
          repair:
            description: If present, a Machine whose Node stays unready is powered off, emptied and started again.
            type: object
            properties:
              after:
                description: How long the Node must be unready, such as 90s or 5m. It must exceed the time of a reboot.
                type: string
                pattern: '^[1-9][0-9]{0,3}[hms]([0-9]{1,2}[ms]){0,2}$'
                default: 5m
              maxUnhealthy:
                description: >-
                  Nothing is repaired while more Machines than this are unhealthy. A number, or a percentage of those
                  that should be running, which is rounded up.
                x-kubernetes-int-or-string: true
                pattern: '^(100|[1-9]?[0-9])%$'
                minimum: 0
                default: 25%
              retries:
                description: How often a repair that did not help is repeated, before the Machine is left off.
                type: integer
                minimum: 0
                maximum: 100
                default: 2
      status:
        description: What the controller has counted.
        type: object
        properties:
          machines: {type: integer, description: The Machines that it selects.}
          unhealthy: {type: integer, description: 'Those whose Node is not Ready, other than on purpose.'}
          conditions:
            description: RepairAllowed.
