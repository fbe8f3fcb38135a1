shortNames: [vsc, vscs]
subresources: {status: {}}
additionalPrinterColumns:
- {name: ReadyToUse, type: boolean, jsonPath: .status.readyToUse}
- {name: RestoreSize, type: integer, jsonPath: .status.restoreSize}
- {name: DeletionPolicy, type: string, jsonPath: .spec.deletionPolicy}
- {name: Driver, type: string, jsonPath: .spec.driver}
- {name: VolumeSnapshotClass, type: string, jsonPath: .spec.volumeSnapshotClassName}
- {name: VolumeSnapshot, type: string, jsonPath: .spec.volumeSnapshotRef.name}
- {name: VolumeSnapshotNamespace, type: string, jsonPath: .spec.volumeSnapshotRef.namespace}
- {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
schema:
  openAPIV3Schema:
    description: A snapshot as its driver knows it. It is to a VolumeSnapshot what a PersistentVolume is to a claim.
    type: object
    required: [spec]
    properties:
      spec:
        type: object
        required: [deletionPolicy, driver, source, volumeSnapshotRef]
        properties:
          deletionPolicy: {type: string, enum: [Delete, Retain], description: Whether the data goes with the object.}
          driver: {type: string}
          source:
            description: The driver's name for a volume to copy, or for a snapshot that exists. It cannot change.
            type: object
            minProperties: 1
            maxProperties: 1
            properties: {volumeHandle: {type: string}, snapshotHandle: {type: string}}
            x-kubernetes-validations: [{rule: self == oldSelf, message: is immutable}]
          sourceVolumeMode: {type: string}
          volumeSnapshotClassName: {type: string}
          volumeSnapshotRef:
            description: The only VolumeSnapshot that may be bound to it.
            type: object
            required: [name, namespace]
            x-kubernetes-map-type: atomic
            properties:
              apiVersion: {type: string}
              kind: {type: string}
              namespace: {type: string}
              name: {type: string}
              uid: {type: string}
              resourceVersion: {type: string}
              fieldPath: {type: string}
      status:
        type: object
        properties:
          snapshotHandle: {type: string}
          creationTime: {type: integer, format: int64, description: In nanoseconds since 1970.}
          readyToUse: {type: boolean}
          restoreSize: {type: integer, format: int64, minimum: 0, description: In bytes.}
          error: {type: object, properties: {message: {type: string}, time: {type: string, format: date-time}}}
          volumeGroupSnapshotHandle: {type: string}
