apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: cacheindices.inferencecache.io
  # Deleting a definition would delete its resources.
  annotations: { helm.sh/resource-policy: keep }
spec:
  group: inferencecache.io
  scope: Cluster
  names: { kind: CacheIndex, plural: cacheindices, singular: cacheindex, shortNames: [ci] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Prefixes, type: integer, jsonPath: .status.prefixes.summary.total }
        - { name: Changed, type: date, jsonPath: .status.lastUpdated }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
      schema:
        openAPIV3Schema:
          description: The totals of the index. The leader of the nodes creates it and writes its status.
          type: object
          properties:
            spec: { type: object }
            status:
              type: object
              properties:
                lastUpdated: { type: string, format: date-time }
                observedServer: { type: string }
                prefixes:
                  type: object
                  properties:
                    summary:
                      type: object
                      properties:
                        total: { type: integer, format: int64 }
                        hot: { type: integer, format: int64 }
                replicas:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [id]
                  items:
                    type: object
                    required: [id]
                    properties:
                      id: { type: string }
                      tenant: { type: string }
                      cacheMemoryBytes: { type: integer, format: int64 }
                      hitRate: { type: string }
                      pressure: { type: string }
                      lastUpdate: { type: string, format: date-time }
                tenants:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [id]
                  items:
                    type: object
                    required: [id]
                    properties:
                      id: { type: string }
                      indexEntries: { type: integer, format: int64 }
                      memoryUsed: { type: integer, format: int64 }
                      hitRate: { type: string }
