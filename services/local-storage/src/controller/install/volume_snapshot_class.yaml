shortNames: [vsclass, vsclasses]
additionalPrinterColumns:
- {name: Driver, type: string, jsonPath: .driver}
- {name: DeletionPolicy, type: string, jsonPath: .deletionPolicy}
- {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
schema:
  openAPIV3Schema:
    description: The way in which a driver takes snapshots.
    type: object
    required: [deletionPolicy, driver]
    properties:
      driver: {type: string}
      deletionPolicy: {type: string, enum: [Delete, Retain], description: Whether the data goes with its VolumeSnapshot.}
      parameters: {type: object, additionalProperties: {type: string}}
