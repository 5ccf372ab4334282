# The policy of the tenant whose id is the namespace, and the quota of another tenant.
apiVersion: inferencecache.io/v1alpha1
kind: CachePolicy
metadata: { name: default }
spec:
  evictionTTL: 1h
  # These two govern only the gRPC call LookupRoute, not the proxy or the endpoint picker.
  minimumMatchedTokens: 256
  affinityRouting: Disabled
---
apiVersion: inferencecache.io/v1alpha1
kind: CacheTenant
metadata: { name: acme }
spec:
  tenantID: acme
  quota: { maxIndexEntries: 100 }
