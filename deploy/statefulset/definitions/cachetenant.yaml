apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: cachetenants.inferencecache.io
  # Deleting a definition would delete its resources.
  annotations: { helm.sh/resource-policy: keep }
spec:
  group: inferencecache.io
  scope: Namespaced
  names: { kind: CacheTenant, plural: cachetenants, singular: cachetenant, shortNames: [ct] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Tenant, type: string, jsonPath: .spec.tenantID }
        - { name: Entries, type: integer, jsonPath: .status.indexEntries }
        - { name: Quota, type: integer, jsonPath: .spec.quota.maxIndexEntries }
        - { name: Isolation, type: string, jsonPath: .spec.isolationMode }
        - { name: Ready, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Ready")].status' }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
      schema:
        openAPIV3Schema:
          description: The quota of a tenant. Of several with the same tenantID, the oldest valid one applies.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [tenantID]
              properties:
                tenantID:
                  type: string
                  minLength: 1
                  x-kubernetes-validations:
                    - rule: self != 'inferencecache.io/probe'
                      message: this tenant is reserved for the self-test of the server
                quota:
                  type: object
                  properties:
                    maxIndexEntries: { type: integer, format: int64, minimum: 0, description: Most prefixes in the index. }
                isolationMode: { type: string, enum: [Fairness], default: Fairness }
                crypto: { type: object, description: Reserved. }
            status:
              type: object
              properties:
                observedGeneration: { type: integer, format: int64 }
                indexEntries: { type: integer, format: int64 }
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: { type: string }
                      status: { type: string, enum: ["True", "False", Unknown] }
                      reason: { type: string }
                      message: { type: string }
                      observedGeneration: { type: integer, format: int64 }
                      lastTransitionTime: { type: string, format: date-time }
