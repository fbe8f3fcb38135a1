additionalPrinterColumns:
- {name: Phase, type: string, jsonPath: .status.phase}
- {name: Accepted, type: boolean, jsonPath: .spec.accepted}
- {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
- {name: Power, type: string, jsonPath: .status.power.state}
- {name: Pool, type: string, jsonPath: .status.pool}
- {name: Identity, type: string, jsonPath: '.status.conditions[?(@.type=="Identified")].reason'}
- {name: BMC, type: string, jsonPath: '.status.conditions[?(@.type=="PowerControl")].reason'}
- {name: Blocked, type: string, jsonPath: '.status.conditions[?(@.type=="Blocked")].reason'}
- {name: Autoscaler, type: string, jsonPath: .status.autoscaler.reason}
- {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
- {name: Reason, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
- {name: Cause, type: string, priority: 1, jsonPath: .status.lastOperation.cause}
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
          accepted:
            description: Lets the cluster install the server on a disk without data, and make it a worker.
            type: boolean
          patch:
            description: A patch of its first machine configuration, after that of its pool. A mapping, a list or text.
            x-kubernetes-preserve-unknown-fields: true
          erase:
            description: >-
              The order to erase one disk and install on it: its serial number or WWID, or its path if it has neither.
              Each text counts once, also if it is refused because of a Node. For a new order, append #2, #3 and so on.
            type: string
            minLength: 1
            maxLength: 300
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
              Off, and otherwise leaves its power to repairs, installations and the autoscaler.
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
          phase:
            description: Discovered, Available (without a Node), Installing, Running, Asleep, Fenced or Failed.
            type: string
          nodeName: {type: string, description: 'Its Node, if that exists and runs on this hardware.'}
          pool: {type: string, description: The MachinePool that selects it.}
          controlPlane: {type: boolean, description: 'Whether it counts towards the quorum, even without a Node.'}
          provisioning:
            description: Its way from network boot to a Node. Each step is written here before it is taken.
            type: object
            properties:
              step:
                description: How far it has come.
                type: string
                enum: [Discovered, Booting, Installing, Joining, Provisioned, Failed]
              since: {type: string, format: date-time, description: When the step began.}
              reason: {type: string, description: 'What it waits for, or what has failed, in one word.'}
              message: {type: string, description: The same for people.}
              address: {type: string, description: Where it was last found.}
              fingerprint: {type: string, description: 'Of its certificate in maintenance mode, as on its console.'}
              awaitsNode: {type: boolean, description: 'It is installed, and may have a configuration and a token.'}
              hadNode: {type: boolean, description: 'If true, only spec.erase installs it again.'}
              erasing: {type: string, description: The spec.erase that is being carried out.}
              erasingOn: {type: string, description: The fingerprint of the only boot in which that may erase data.}
              spentOrders: {type: array, items: {type: string}, description: The values of spec.erase that are used up.}
          inventory:
            description: What the server last reported in maintenance mode.
            type: object
            properties:
              model: {type: string, description: Vendor and product.}
              uuid: {type: string, description: Its SMBIOS UUID.}
              processors: {type: integer, description: The number of logical processors.}
              memoryBytes: {type: integer, format: int64, description: The memory that Linux can use.}
              cards:
                description: Up to 64 network cards.
                type: array
                items:
                  type: object
                  properties:
                    name: {type: string, description: The name of its link.}
                    mac: {type: string, description: Its permanent address.}
                    driver: {type: string, description: Its kernel driver.}
                    state: {type: string, description: 'up, no-carrier or down.'}
              disks:
                description: Up to 128 disks.
                type: array
                items:
                  type: object
                  properties:
                    device: {type: string, description: Its path in that boot.}
                    sizeBytes: {type: integer, format: int64, description: Its size.}
                    type: {type: string, description: 'nvme, ssd, hdd, sd or cd.'}
                    model: {type: string, description: Its product name.}
                    serial: {type: string, description: Its serial number.}
                    wwid: {type: string, description: Its World Wide Identifier.}
                    contents: {type: string, description: 'What is on it, or blank.'}
          autoscaler:
            description: What the autoscaler wants, and why. Only in a pool with sleepAfter.
            type: object
            properties:
              sleep: {type: boolean, description: 'It has been drained, and is to be off.'}
              since: {type: string, format: date-time, description: When the reason last changed.}
              reason: {type: string, description: 'Unneeded, Draining, Asleep, Waking, or what keeps it as it is.'}
              message: {type: string, description: The same for people.}
          lastNode:
            description: Its Node before it went to sleep, by which pods are judged until the next one is complete.
            type: object
            properties:
              uid: {type: string, description: The UID of that Node.}
              restored: {type: boolean, description: The next Node has been given the labels and taints.}
              labels: {type: object, additionalProperties: {type: string}, description: Its labels.}
              allocatable: {type: object, additionalProperties: {type: string}, description: Its resources for pods.}
              declaredFeatures: {type: array, items: {type: string}, description: The features of its kubelet.}
              kubeletVersion: {type: string, description: The version of its kubelet.}
              taints:
                description: Its taints, without those that tell of a passing state.
                type: array
                items: {type: object, x-kubernetes-preserve-unknown-fields: true}
              resourceSlices:
                description: The specs of its ResourceSlices.
                type: array
                items: {type: object, x-kubernetes-preserve-unknown-fields: true}
              csiDrivers:
                description: The drivers of its CSINode.
                type: array
                items: {type: object, x-kubernetes-preserve-unknown-fields: true}
              storageCapacities:
                description: Its CSIStorageCapacities.
                type: array
                items: {type: object, x-kubernetes-preserve-unknown-fields: true}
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
              cause: {type: string, enum: [Repair, Request, Sleep, Install], description: Request is spec.power.}
              step:
                description: How far it has come.
                type: string
                enum: [ShuttingDown, PoweringOff, Fenced, Asleep, PoweringOn, Succeeded, Cancelled, Failed]
              since: {type: string, format: date-time, description: When the step began.}
              attempts: {type: integer, format: int32, minimum: 0, description: The number of repairs in a row.}
              erase: {type: string, description: The spec.erase for which the server was started.}
          conditions:
            description: Ready, Identified and PowerControl; and Blocked, which says why a step is not taken.
