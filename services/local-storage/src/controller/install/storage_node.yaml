# See storage_api::NodeStatus.
subresources: {status: {}}
selectableFields: [{jsonPath: .spec.nodeName}]
additionalPrinterColumns:
- {name: Total, type: integer, jsonPath: '.status.disks[0].totalBytes', description: The bytes of DATA.}
- {name: Available, type: integer, jsonPath: '.status.disks[0].availableBytes', description: The room on DATA.}
- {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
schema:
  openAPIV3Schema:
    description: The disks on which a node offers volumes.
    type: object
    required: [spec]
    properties:
      spec: {type: object, required: [nodeName], properties: {nodeName: {type: string}}}
      status:
        type: object
        properties:
          disks:
            type: array
            maxItems: 256
            items:
              type: object
              properties:
                name: {type: string, maxLength: 64}
                totalBytes: {type: integer, minimum: 0}
                availableBytes: {type: integer, minimum: 0, description: The room for new volumes and snapshots.}
                failure: {type: string, maxLength: 1000}
