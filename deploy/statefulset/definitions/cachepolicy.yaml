apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: cachepolicies.inferencecache.io
  # Deleting a definition would delete its resources.
  annotations: { helm.sh/resource-policy: keep }
spec:
  group: inferencecache.io
  scope: Namespaced
  names: { kind: CachePolicy, plural: cachepolicies, singular: cachepolicy, shortNames: [cpol] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Eviction, type: string, jsonPath: .spec.eviction }
        - { name: Ready, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Ready")].status' }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
      schema:
        openAPIV3Schema:
          description: The policy of the tenant whose id is the namespace. Of several, the oldest valid one applies.
          type: object
          properties:
            spec:
              type: object
              default: {}
              properties:
                eviction: { type: string, enum: [LRU, LFU], default: LRU }
                evictionTTL: { type: string, description: "Time to live of entries, such as 30m or 1h30m." }
                minimumPrefixTokens: { type: integer, format: int32, minimum: 0 }
                minimumMatchedTokens: { type: integer, format: int32, minimum: 0, default: 64 }
                routingFloorScore: { type: string, pattern: '^[0-9]{1,8}(\.[0-9]{1,6})?$', default: "0.1" }
                lookupTimeoutMs: { type: integer, format: int32, minimum: 0 }
                affinityRouting: { type: string, enum: [Enabled, Disabled], default: Enabled }
                strategy:
                  type: object
                  properties:
                    enableChainMatching: { type: boolean, default: true }
                    requireChain: { type: boolean, default: false }
                    enableTenantHot: { type: boolean, default: true }
                  x-kubernetes-validations:
                    - rule: "!self.requireChain || self.enableChainMatching"
                      message: requireChain needs enableChainMatching
            status:
              type: object
              properties:
                observedGeneration: { type: integer, format: int64 }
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
