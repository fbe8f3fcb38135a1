# LocalVolume and LocalSnapshot; see storage_api::Spec and Status. Nodes write the status, so its texts are bounded.
subresources: {status: {}}
selectableFields: [{jsonPath: .spec.nodeName}]
additionalPrinterColumns:
- {name: Namespace, type: string, jsonPath: .spec.claimRef.namespace}
- {name: For, type: string, jsonPath: .spec.claimRef.name}
- {name: Node, type: string, jsonPath: .spec.nodeName}
- {name: Disk, type: string, jsonPath: .spec.disk}
- {name: Format, type: string, jsonPath: .status.format}
- {name: Bytes, type: integer, jsonPath: .status.bytes}
- {name: Problem, type: string, jsonPath: .status.problem.reason}
- {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
schema:
  openAPIV3Schema:
    description: Data on a disk of one node. Deleting the object erases the data, once no claim is bound to it.
    type: object
    required: [spec]
    properties:
      spec:
        type: object
        required: [nodeName]
        properties:
          nodeName: {type: string, description: The node that holds the data.}
          claimRef:
            description: The PersistentVolumeClaim or VolumeSnapshot that it serves.
            type: object
            properties: {namespace: {type: string}, name: {type: string}, uid: {type: string}}
          disk: {type: string, description: 'DATA, or a name in machine.volumes.'}
          format: {type: string, enum: [ext4, xfs, block, directory]}
          sparse: {type: boolean, description: Its size is not reserved.}
          bytes: {type: integer, minimum: 0}
          source:
            description: Its first content.
            type: object
            minProperties: 1
            maxProperties: 1
            properties: {volume: {type: string}, snapshot: {type: string}, backup: {type: string}}
          persistentVolumeName: {type: string, description: The PersistentVolume that has it or had it last.}
          replaces: {type: string, description: The LocalVolume whose claim it is about to take over.}
          sealed: {type: boolean, description: No pod may start to use it.}
          scheduledBackups: {type: boolean, description: Follows the claim's label storage.corten.dev/backup.}
          backupRequest: {type: string, maxLength: 253, description: Any new value asks for one backup.}
          erase: {type: boolean, description: The order to the node to delete the data.}
      status:
        type: object
        properties:
          observedGeneration: {type: integer}
          created: {type: string, format: date-time}
          format: {type: string, enum: [ext4, xfs, block, directory]}
          bytes: {type: integer, minimum: 0}
          problem:
            type: object
            required: [reason, message]
            properties: {reason: {type: string, enum: [NoRoom, Lost, Failed]}, message: {type: string, maxLength: 1000}}
          backup:
            type: object
            properties:
              last: {type: string, maxLength: 1000, description: The newest backup that is complete and verified.}
              sentBytes: {type: integer, minimum: 0}
              request: {type: string, maxLength: 253}
              failure: {type: string, maxLength: 1000}
          erased: {type: boolean}
