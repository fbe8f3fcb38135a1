shortNames: [vs]
subresources: {status: {}}
additionalPrinterColumns:
- {name: ReadyToUse, type: boolean, jsonPath: .status.readyToUse}
- {name: SourcePVC, type: string, jsonPath: .spec.source.persistentVolumeClaimName}
- {name: SourceSnapshotContent, type: string, jsonPath: .spec.source.volumeSnapshotContentName}
- {name: RestoreSize, type: string, jsonPath: .status.restoreSize}
- {name: SnapshotClass, type: string, jsonPath: .spec.volumeSnapshotClassName}
- {name: SnapshotContent, type: string, jsonPath: .status.boundVolumeSnapshotContentName}
- {name: CreationTime, type: date, jsonPath: .status.creationTime}
- {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
schema:
  openAPIV3Schema:
    description: The content of a claim at one moment. A new claim can name it as its dataSource.
    type: object
    required: [spec]
    properties:
      spec:
        type: object
        required: [source]
        properties:
          source:
            description: A claim in this namespace to copy, or a content that exists. It cannot change.
            type: object
            minProperties: 1
            maxProperties: 1
            properties:
              persistentVolumeClaimName: {type: string, maxLength: 253}
              volumeSnapshotContentName: {type: string, maxLength: 253}
            x-kubernetes-validations: [{rule: self == oldSelf, message: is immutable}]
          volumeSnapshotClassName:
            {type: string, minLength: 1, description: 'If it is left out, the default class of the driver.'}
      status:
        type: object
        properties:
          boundVolumeSnapshotContentName: {type: string}
          creationTime: {type: string, format: date-time, description: The moment whose content it has.}
          readyToUse: {type: boolean}
          restoreSize: {x-kubernetes-int-or-string: true, description: The least that a claim made from it must ask for.}
          error: {type: object, properties: {message: {type: string}, time: {type: string, format: date-time}}}
          volumeGroupSnapshotName: {type: string}
