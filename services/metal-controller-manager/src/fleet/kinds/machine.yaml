additionalPrinterColumns:
- {name: Phase, type: string, jsonPath: .status.phase}
- {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
- {name: Power, type: string, jsonPath: .status.power.state}
- {name: Pool, type: string, jsonPath: .status.pool}
- {name: Identity, type: string, jsonPath: '.status.conditions[?(@.type=="Identified")].reason'}
- {name: BMC, type: string, jsonPath: '.status.conditions[?(@.type=="PowerControl")].reason'}
- {name: Blocked, type: string, jsonPath: '.status.conditions[?(@.type=="Blocked")].reason'}
- {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
- {name: Step, type: string, priority: 1, jsonPath: .status.lastOperation.step}
- {name: URL, type: string, priority: 1, jsonPath: .spec.bmc.url}
schema:
  openAPIV3Schema:
    description: A server. It has the name of its Node, and outlives it.
    type: object
    properties:
      spec:
        description: Which server this is, and how its power is controlled.
        type: object
        default: {}
        properties:
          macs:
            description: >-
              The permanent addresses of its network cards, in lower case. While empty, they are taken from the Node.
            type: array
            maxItems: 64
            items: {type: string, pattern: '^([0-9a-f]{2}:){5}[0-9a-f]{2}$'}
          uuid:
            description: Its SMBIOS UUID, in lower case. While absent, it is taken from the Node.
            type: string
            pattern: '^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$'
          bmc:
            description: The controller that switches the server on and off.
            type: object
            required: [url]
            properties:
              url:
                description: 'redfish://HOST[:PORT][/redfish/v1/Systems/ID], ipmi://HOST[:PORT] or wol://BROADCAST.'
                type: string
                maxLength: 512
                pattern: '^(redfish|ipmi|wol)://[^@ ]+$'
              secretRef:
                description: A Secret in the namespace corten-machines, with the keys username and password.
                type: object
                required: [name]
                properties:
                  name: {type: string, maxLength: 253, description: The name of the Secret.}
              fingerprint:
                description: >-
                  The SHA-256 of a Redfish BMC's certificate. Without it, the condition PowerControl shows the one seen.
                type: string
                maxLength: 128
          power:
            description: >-
              Off shuts the server down and keeps it off. On starts it whenever it is found off. Auto starts it after
              Off, and otherwise leaves its power to repairs.
            type: string
            enum: [Auto, 'On', 'Off']
            default: Auto
          paused:
            description: Stops all orders to the BMC and all changes of the Node, even in the middle of a repair.
            type: boolean
      status:
        description: What the controller has seen and done.
        type: object
        properties:
          phase: {type: string, description: 'Available (without a Node), Running, Asleep, Fenced or Failed.'}
          nodeName: {type: string, description: 'Its Node, if that exists and runs on this hardware.'}
          pool: {type: string, description: The MachinePool that selects it.}
          controlPlane: {type: boolean, description: 'Whether it counts towards the quorum, even without a Node.'}
          hardware:
            description: What its Node last reported.
            type: object
            properties:
              architecture: {type: string, description: Such as amd64.}
              cpu: {type: string, description: The number of processors.}
              memory: {type: string, description: The memory as a quantity.}
          power:
            description: What the BMC reports.
            type: object
            properties:
              state: {type: string, description: 'On, Off, Changing or Unknown.'}
              readTime: {type: string, format: date-time, description: Renewed on a change and every ten minutes.}
              contradicted:
                description: The BMC reported Off while the Node stayed Ready. It is not believed until it reports On.
                type: boolean
          lastOperation:
            description: The current or last power cycle. Each step is written here before it is taken.
            type: object
            required: [cause, step, since, attempts]
            properties:
              cause: {type: string, enum: [Repair, Request], description: Request stands for spec.power.}
              step:
                description: How far it has come.
                type: string
                enum: [ShuttingDown, PoweringOff, Fenced, PoweringOn, Succeeded, Cancelled, Failed]
              since: {type: string, format: date-time, description: When the step began.}
              attempts: {type: integer, format: int32, minimum: 0, description: The number of repairs in a row.}
          conditions:
            description: Ready, Identified and PowerControl; and Blocked, which says why a step is not taken.
